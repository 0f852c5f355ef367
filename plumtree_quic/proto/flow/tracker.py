"""Finds out which members have what this node has published.

Three things depend on that: `broadcast()` waits for slow members (flow.py), receipts say who has a
message, and a node that ends hands on what perhaps no other member has. coverage.py asks, and
notices.py tells members that this node publishes on without them.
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
    """The messages that one node publishes, and who has them.

    Args:
        me: the key of this node; `epoch`: its own epoch.
        config: see PlumtreeConfig.
        broadcasts: pushes them.
        members: returns the other living members; others: their number.
        name_of: returns the member with a key, if it is known.
        is_safe: whether (origin, epoch, first, last) is in this node's store, if it has one.

    Attributes:
        flow: says when `broadcast()` has to wait.
    """

    def __init__(
        self,
        me: MemberKey,
        epoch: int,
        config: PlumtreeConfig,
        broadcasts: Plumtree,
        *,
        members: Callable[[], list[Living]],
        others: Callable[[], int],
        name_of: Callable[[MemberKey], NodeId | None],
        is_safe: Callable[[MemberKey, int, int, int], bool],
    ) -> None:
        self._epoch = epoch
        self._broadcasts = broadcasts
        self._others = others
        self._name_of = name_of
        self._is_safe = is_safe
        self._counting = Counting(me, self._has, self._links)
        self._notices = Notices(me, self._links)
        self.flow = Flow(
            members,
            broadcasts.trees.publishers,
            config.message_cache_ttl,
            broadcasts.links.longest_round_trip_s,
        )
        # When a message last found no link with room, or was lost with a link; and the number up to
        # which other members are known to have everything.
        self._doubted_at: float | None = None
        self._sure_through = 0

    def _has(self, origin: MemberKey, epoch: int, first: int, last: int, past: bool) -> bool:
        """Whether this node has these messages; past: or does not want them, for they are old."""
        streams = self._broadcasts.streams
        has = (
            streams.seen_through(origin, epoch, first) >= last
            if past
            else streams.has(origin, epoch, first, last)
        )
        return has and self._is_safe(origin, epoch, first, last)

    def _links(self, origin: MemberKey, wide: bool) -> Sequence[NodeId]:
        """The links on which questions about `origin` go on; wide: all links."""
        if wide:
            return list(self._broadcasts.links.by_peer)
        return self._broadcasts.trees.pushes(origin)

    # --- messages that perhaps no other member has ----------------------------------------------

    def sent(self, bundle: Bundle, effects: list[Effect], now: float) -> None:
        """`bundle` was published, with these effects."""
        if not any(type(each) is Push for each in effects) and self._others():
            self._doubted_at = now
        lane = Lane.BULK if bundle.is_chunk else Lane.GOSSIP
        self.flow.sent(lane, bundle.first, bundle.last, len(bundle.raw), now)

    def doubt(self, now: float) -> None:
        """A link broke that may have carried messages of this node."""
        self._doubted_at = now

    def unsure(self) -> Range | None:
        """The first and the last of our own messages that perhaps no other member has.

        No link had room for them, so they were only announced, or their link broke. The range is no
        longer than one question may be. None if there are none, or if all other members have joined
        since: for them these messages are old.
        """
        doubted_at = self._doubted_at
        if doubted_at is None:
            return None
        if self._others() <= self._broadcasts.sync.joined_since(doubted_at):
            return None
        run = self._broadcasts.streams.own_cached(self._sure_through + 1)
        return run and (run[0], min(run[1], run[0] + ASKED_IDS_MAX - 1))

    def sure(self, last: int) -> None:
        """Some member has all that `unsure` returned, up to `last`."""
        self._sure_through = last

    # --- questions ------------------------------------------------------------------------------

    def ask(
        self, epoch: int, seq: int, last: int, within_s: float, now: float, *, wide: bool
    ) -> tuple[int, list[Effect]]:
        """Ask who has a message of this node, with all its pieces.

        Returns the round that `Covered` will name.
        """
        return self._counting.ask(epoch, seq, last, within_s, now, wide=wide)

    def ask_everybody(self, within_s: float, now: float) -> tuple[Poll, list[Effect]]:
        """Ask each member that this node waits for whether it has all that was published.

        A member that has just restarted also needs what the others have confirmed without it, and
        this node's cache may be the only one that has it.
        """
        run = self.flow.under_way()
        required = self.flow.audience.required(now)
        # Nodes of version 1.1 never confirm messages that are older than they are.
        lacking = self._broadcasts.arrival.absences.lacking(now) if self.flow.is_quick else []
        back = self.flow.audience.among(map(member_key, lacking))
        if back and (cached := self._broadcasts.streams.own_cached(1)):
            run = (cached[0], self._broadcasts.streams.own.seen.highest)
        if run is None:
            return Poll(set(), is_over=True), []
        poll = Poll(required | back)
        return poll, self._counting.ask_for(poll, self._epoch, run, within_s, now, wide=True)

    def _ask_flow(self, now: float) -> list[Effect]:
        effects: list[Effect] = []
        for question in self.flow.due(now):
            run = (question.run.first, question.run.last)
            effects += self._counting.ask_for(
                question, self._epoch, run, question.within_s, now, wide=question.wide
            )
        return effects

    def receive(
        self, peer: NodeId, message: CoverageWanted | Coverage | Behind, now: float
    ) -> list[Effect]:
        """A peer asks, answers, or tells members that a publisher goes on without them."""
        match message:
            case CoverageWanted():
                return self._counting.on_wanted(peer, message, now)
            case Coverage():
                return self._tell_left(self._counting.on_answer(peer, message, now))
            case Behind():
                return self._on_behind(peer, message)

    # --- members --------------------------------------------------------------------------------

    def left_behind(self) -> list[NodeId]:
        """The members that this node publishes on without."""
        return list(self.flow.audience.behind.values())

    def vanished(self, key: MemberKey, now: float) -> list[Effect]:
        """A member is accused, dead or gone: no question waits for it any more."""
        if not self.flow.vanished(key):
            return []
        return self._tell_left(self._counting.look_again(now))

    def link_down(self, peer: NodeId, now: float) -> list[Effect]:
        """The link to `peer` is down, so it will not answer."""
        return self._tell_left(self._counting.link_down(peer, now))

    def _tell_left(self, effects: list[Effect]) -> list[Effect]:
        """Tell members that were just left behind."""
        left = [each.node_id for each in effects if type(each) is LeftBehind]
        if not left:
            return effects
        return effects + self._notices.tell(self._epoch, self.flow.lacked, left)

    def _on_behind(self, peer: NodeId, message: Behind) -> list[Effect]:
        is_named, effects = self._notices.on_behind(peer, message)
        origin = self._name_of(message.origin)
        # The notice may be wrong: this node does not lack what it has seen.
        seen_through = self._broadcasts.streams.seen_through(message.origin, message.epoch, 1)
        if is_named and origin is not None and seen_through < message.seq:
            effects.append(FellBehind(origin))
        return effects

    # --- time -----------------------------------------------------------------------------------

    def next_deadline(self) -> float:
        """When `advance` has work; inf for never."""
        when = self.flow.next_deadline()
        answer_at = self._counting.next_deadline() if self._counting.is_counting else None
        return when if answer_at is None else min(when, answer_at)

    def advance(self, now: float) -> list[Effect]:
        """Answer and ask what is due at `now`."""
        effects: list[Effect] = []
        answer_at = self._counting.next_deadline()
        if answer_at is not None and answer_at <= now:
            effects += self._tell_left(self._counting.advance(now))
        if self.flow.next_deadline() <= now:
            effects += self._tell_left(self._ask_flow(now))
        return effects
