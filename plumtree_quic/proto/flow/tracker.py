"""Tracks which members have received this node's messages.

This drives backpressure in `broadcast()` (controller.py), delivery receipts, and the handoff at
shutdown of messages that no other member may have. coverage.py runs the queries, and lag_notices.py
notifies lagging members.
"""

from collections.abc import Callable, Sequence

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.messages import Behind, Bundle, Coverage, CoverageWanted, Lane, Range
from plumtree_quic.proto.broadcast.plumtree import Plumtree
from plumtree_quic.proto.effects import Effect, FellBehind, LeftBehind, Push
from plumtree_quic.proto.flow.controller import Flow
from plumtree_quic.proto.flow.coverage import ASKED_IDS_MAX, Counting, Poll
from plumtree_quic.proto.flow.lag_notices import Notices
from plumtree_quic.proto.flow.receivers import Living


class Published:
    """Connects flow control, coverage queries and lag notices to Plumtree.

    Args:
        members: returns the other live members.
        peer_count: returns their number.
        node_id_of: returns the node ID for a member key, if known.
        is_durable: returns whether (origin, epoch, first, last) is in the store, if there is one.

    Attributes:
        flow: decides when `broadcast()` must wait.
    """

    def __init__(
        self,
        me: MemberKey,
        epoch: int,
        config: PlumtreeConfig,
        plumtree: Plumtree,
        *,
        members: Callable[[], list[Living]],
        others: Callable[[], int],
        name_of: Callable[[MemberKey], NodeId | None],
        is_safe: Callable[[MemberKey, int, int, int], bool],
    ) -> None:
        self._epoch = epoch
        self._broadcasts = plumtree
        self._others = others
        self._name_of = name_of
        self._is_safe = is_safe
        self._counting = Counting(me, self._has, self._links)
        self._notices = Notices(me, self._links)
        self.flow = Flow(
            members,
            plumtree.trees.publishers,
            config.message_cache_ttl,
            plumtree.links.longest_round_trip_s,
        )
        # When a local message last went unpushed or may have been lost with a link, and the
        # sequence number up to which some other member is known to have everything.
        self._doubted_at: float | None = None
        self._sure_through = 0

    def _has(
        self, origin: MemberKey, epoch: int, first: int, last: int, include_baseline: bool
    ) -> bool:
        """Return whether a range is received and durable, optionally counting the join baseline."""
        streams = self._broadcasts.streams
        is_received = (
            streams.seen_through(origin, epoch, first) >= last
            if include_baseline
            else streams.has(origin, epoch, first, last)
        )
        return is_received and self._is_safe(origin, epoch, first, last)

    def _links(self, origin: MemberKey, wide: bool) -> Sequence[NodeId]:
        """Return the peers to forward a query to: all if `wide`, else the origin's eager peers."""
        if wide:
            return list(self._broadcasts.links.by_peer)
        return self._broadcasts.trees.pushes(origin)

    # --- unreplicated messages ------------------------------------------------------------------

    def sent(self, bundle: Bundle, effects: list[Effect], now: float) -> None:
        """Record a published bundle, given the effects of broadcasting it."""
        if not any(type(effect) is Push for effect in effects) and self._others():
            self._doubted_at = now
        lane = Lane.BULK if bundle.is_chunk else Lane.GOSSIP
        self.flow.sent(lane, bundle.first, bundle.last, len(bundle.raw), now)

    def doubt(self, now: float) -> None:
        """Record the loss of a link that may have been carrying local messages."""
        self._doubted_at = now

    def unsure(self) -> Range | None:
        """Return a range of local messages that may exist on no other member.

        These were only announced because all links were congested, or were lost with a link. The
        range fits in one query. Returns None if there are none, or if all other members joined
        later and so treat them as old.
        """
        at_risk_since = self._doubted_at
        if at_risk_since is None:
            return None
        if self._others() <= self._broadcasts.sync.joined_since(at_risk_since):
            return None
        span = self._broadcasts.streams.own_cached(self._sure_through + 1)
        return span and (span[0], min(span[1], span[0] + ASKED_IDS_MAX - 1))

    def sure(self, last: int) -> None:
        """Record that some member has the `unreplicated` messages up to `last`."""
        self._sure_through = last

    # --- queries --------------------------------------------------------------------------------

    def ask(
        self, epoch: int, seq: int, last: int, timeout_s: float, now: float, *, wide: bool
    ) -> tuple[int, list[Effect]]:
        """Query which members have a local message, including all of its chunks.

        Returns the round number that `Covered` will carry, and the effects.
        """
        return self._counting.ask(epoch, seq, last, timeout_s, now, wide=wide)

    def ask_everybody(self, timeout_s: float, now: float) -> tuple[Poll, list[Effect]]:
        """Query whether every required member has all published messages.

        A member that just restarted also needs the messages confirmed during its outage, which may
        remain only in this node's cache.
        """
        span = self.flow.under_way()
        required = self.flow.audience.required(now)
        # Nodes on wire version 1.1 never confirm messages that predate their join.
        recovering = self._broadcasts.arrival.absences.lacking(now) if self.flow.is_quick else []
        restarted = self.flow.audience.among(map(member_key, recovering))
        if restarted and (cached := self._broadcasts.streams.own_cached(1)):
            span = (cached[0], self._broadcasts.streams.own.seen.highest)
        if span is None:
            return Poll(set(), is_over=True), []
        poll = Poll(required | restarted)
        return poll, self._counting.ask_for(poll, self._epoch, span, timeout_s, now, wide=True)

    def _ask_flow(self, now: float) -> list[Effect]:
        effects: list[Effect] = []
        for query in self.flow.due(now):
            span = (query.run.first, query.run.last)
            effects += self._counting.ask_for(
                query, self._epoch, span, query.within_s, now, wide=query.wide
            )
        return effects

    def receive(
        self, peer: NodeId, frame: CoverageWanted | Coverage | Behind, now: float
    ) -> list[Effect]:
        """Handle a coverage query, a coverage reply or a lag notice."""
        match frame:
            case CoverageWanted():
                return self._counting.on_wanted(peer, frame, now)
            case Coverage():
                return self._tell_left(self._counting.on_answer(peer, frame, now))
            case Behind():
                return self._on_behind(peer, frame)

    # --- members --------------------------------------------------------------------------------

    def left_behind(self) -> list[NodeId]:
        """Return the members that this node no longer waits for."""
        return list(self.flow.audience.behind.values())

    def vanished(self, key: MemberKey, now: float) -> list[Effect]:
        """Stop waiting for a suspect, dead or departed member."""
        if not self.flow.vanished(key):
            return []
        return self._tell_left(self._counting.look_again(now))

    def link_down(self, peer: NodeId, now: float) -> list[Effect]:
        """Stop waiting for replies from `peer`."""
        return self._tell_left(self._counting.link_down(peer, now))

    def _tell_left(self, effects: list[Effect]) -> list[Effect]:
        """Append lag notices for any MemberLagging events in `effects`."""
        lagging = [effect.node_id for effect in effects if type(effect) is LeftBehind]
        if not lagging:
            return effects
        return effects + self._notices.tell(self._epoch, self.flow.lacked, lagging)

    def _on_behind(self, peer: NodeId, frame: Behind) -> list[Effect]:
        is_listed, effects = self._notices.on_behind(peer, frame)
        origin = self._name_of(frame.origin)
        # Ignore the notice if this node already has all the messages.
        seen_through = self._broadcasts.streams.seen_through(frame.origin, frame.epoch, 1)
        if is_listed and origin is not None and seen_through < frame.seq:
            effects.append(FellBehind(origin))
        return effects

    # --- timers ---------------------------------------------------------------------------------

    def next_deadline(self) -> float:
        """Return when `advance` should next be called, or inf if idle."""
        deadline = self.flow.next_deadline()
        check_at = self._counting.next_deadline() if self._counting.is_counting else None
        return deadline if check_at is None else min(deadline, check_at)

    def advance(self, now: float) -> list[Effect]:
        """Run the timers that are due at `now`."""
        effects: list[Effect] = []
        check_at = self._counting.next_deadline()
        if check_at is not None and check_at <= now:
            effects += self._tell_left(self._counting.advance(now))
        if self.flow.next_deadline() <= now:
            effects += self._tell_left(self._ask_flow(now))
        return effects
