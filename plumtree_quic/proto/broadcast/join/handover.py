"""Leaves a stopping node's backlogs, and what it keeps for others, to one running neighbor.

The node names the bundles to keep, and repeats that until the neighbor has them all, so the
neighbor (custody.py) needs no timer. With a backlog, the first request comes when the stop begins,
to gain time for the copies. The final one also names the backlogs that it entrusts to the neighbor,
which accepts even if it cannot copy everything, because the next process reports what it lacks.
"""

from collections.abc import Iterable
from itertools import islice
from math import inf

import attrs

from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.intervals import Intervals, to_ranges
from plumtree_quic.messages.absences import (
    MAX_HANDED_ON,
    MAX_KEPT_RANGES,
    Absence,
    Keep,
    KeepReply,
    Purpose,
    Unread,
)
from plumtree_quic.proto.broadcast.join.absences import RETURN_WINDOW_S, Absences, Stop
from plumtree_quic.proto.broadcast.join.custody import Custody, Unclaimed
from plumtree_quic.proto.broadcast.join.restart import RestartRecovery
from plumtree_quic.proto.broadcast.links import TreeLink, TreeLinks
from plumtree_quic.proto.broadcast.missing import StreamKey
from plumtree_quic.proto.broadcast.streams import StreamTable
from plumtree_quic.proto.effects import Effect, Send

# Each request fetches up to MAX_GRAFT_REPLY_BYTES, and the next one queues behind those bundles.
ASK_INTERVAL_S = 0.02
# A neighbor that has not answered for this long, plus four round trips, loses its turn. So does
# the copying, if no bundle has arrived for twice as long.
SILENCE_S = 0.5
# A neighbor that was last heard this much earlier than another one is asked after it. Not tuned.
STALE_S = 2.0
# A subscriber that is less far behind is likely to finish during the stop.
MIN_LAG_S = 1.0


@attrs.define(eq=False, repr=False)
class Handover:
    """The side of a handover that leaves.

    Attributes:
        check_at: when to call `check`; inf unless a request is in progress.
        is_accepted: whether a neighbor has accepted the final request.
    """

    _absences: Absences
    _custody: Custody
    _recovery: RestartRecovery
    _streams: StreamTable
    _links: TreeLinks
    check_at: float = attrs.field(default=inf, init=False)
    is_accepted: bool = attrs.field(default=False, init=False)
    _request: Keep | None = attrs.field(default=None, init=False)
    _handed_on: list[Absence] = attrs.field(factory=list, init=False)
    # The neighbor whose turn it is, and what it still lacked when it last made progress.
    _peer: NodeId | None = attrs.field(default=None, init=False)
    _missing_count: float = attrs.field(default=inf, init=False)
    _progress_at: float = attrs.field(default=inf, init=False)
    _is_answered: bool = attrs.field(default=False, init=False)
    _first_choices: list[NodeId | None] = attrs.field(factory=list, init=False)
    # When each neighbor was last given a turn; inf if it has refused.
    _asked_at: dict[NodeId, float] = attrs.field(factory=dict, init=False)

    def begin(self, now: float, effects: list[Effect]) -> None:
        """Start copying what is likely to be handed over, if a subscriber will delay the stop."""
        if (unread_s := self._custody.unread_s()) < MIN_LAG_S:
            return
        stops = [*self._absences.waiting(now), *self._catching_up(now)]
        owed = [self._absences.owed(each, now) for each in stops]
        streams = self._streams.by_key.items()
        owed.append({key: Intervals.of(each.cached_since(now - unread_s)) for key, each in streams})
        if ranges := self._held(owed):
            self._start(Keep(is_final=False, ranges=ranges, entrusted=()), now, effects)

    def send_absence(self, frame: Absence, now: float, effects: list[Effect]) -> None:
        """Tell the neighbors where this node stops. A later call corrects this one."""
        assert frame.node_id is not None
        self._absences.on_reported(frame, frame.node_id, now)
        copier = next(iter(self._staying(takes_custody=False)), None)
        must_copy = bool(frame.backlogs) and not self._staying(takes_custody=True)
        for link in self._links.by_peer.values():
            is_copier = must_copy and link is copier
            effects.append(Send(link.peer, attrs.evolve(frame, must_copy=is_copier)))

    def finish(self, now: float, effects: list[Effect]) -> None:
        """Make the final request, unless there is nothing to hand over."""
        self._custody.is_leaving = True
        own = self._absences.get(self._streams.local.origin.key)
        entrusted = [each for each in self._custody.entrusted.values() if not each.is_claimed]
        waiting = (each for each in self._absences.waiting(now) if each is not own and each.node_id)
        stops = list(islice(dict.fromkeys([*entrusted, *waiting]), MAX_HANDED_ON))
        self._handed_on = [self._absences.to_frame(each, now, Purpose.HAND_ON) for each in stops]
        owed = [self._absences.owed(each, now) for each in (*stops, *self._catching_up(now))]
        entrusted = entrusted[:MAX_HANDED_ON]
        if own is not None:
            # The neighbors get the messages that this node misses from their publishers.
            owed.insert(0, to_ranges(each for backlog in own.backlogs for each in backlog.unread))
            entrusted += [own] if own.backlog_size else []
        processes = tuple((each.member, each.epoch) for each in entrusted)
        request = Keep(is_final=True, ranges=self._held(owed), entrusted=processes)
        self._request = None
        self.check_at = inf
        if request.ranges or processes or stops:
            self._start(request, now, effects)

    def _catching_up(self, now: float) -> dict[Stop, NodeId]:
        """Return the stops whose successors are neighbors, and may still be fetching."""
        ended = [
            each for each in self._absences.waiting(now, RETURN_WINDOW_S) if each.ended_at < inf
        ]
        peers = [each.peer for each in self._staying(takes_custody=True)] if ended else []
        return {
            stop: peer
            for stop in ended
            for peer in peers
            if (
                member_key(peer) == stop.member
                if stop.next_epoch
                else peer.identity == stop.identity
            )
            # A member confirms its catch-up only for a short outage, and not for its backlogs.
            if stop.backlog_size
            or not stop.returned_at < stop.stopped_at + self._recovery.ttl_s
            or self._recovery.behind_since(peer, now) < now
        }

    def _held(self, owed: Iterable[dict[StreamKey, Intervals]]) -> tuple[Unread, ...]:
        """Return the owed messages that are in the cache."""
        held = to_ranges(
            Unread(key, *part)
            for ranges in owed
            for key, seqs in ranges.items()
            if (stream := self._streams.by_key.get(key)) is not None
            for span in seqs.ranges()
            for part in stream.cached.held.within(*span)
        )
        entries = (Unread(key, *span) for key, seqs in held.items() for span in seqs.ranges())
        return tuple(islice(entries, MAX_KEPT_RANGES))

    # --- requests ---------------------------------------------------------------------------------

    def _start(self, request: Keep, now: float, effects: list[Effect]) -> None:
        self._request = request
        # A successor needs the messages anyway, and an earlier choice has made the first copies.
        has_copies = self._peer is not None and self._missing_count < inf
        self._first_choices = [
            *self._catching_up(now).values(),
            *([self._peer] if has_copies else []),
        ]
        self._asked_at = {}
        self._ask_next(now, effects)

    def _ask_next(self, now: float, effects: list[Effect]) -> None:
        assert self._request is not None
        links = self._staying(takes_custody=True)
        links = [each for each in links if self._asked_at.get(each.peer, 0.0) < inf]
        links.sort(key=lambda each: [*self._first_choices, each.peer].index(each.peer))
        # A stop that has waited in vain for a crashed neighbor has no time left to try that one.
        active_at = max((each.last_active_at for each in links), default=now)
        links.sort(key=lambda each: each.last_active_at < active_at - STALE_S)
        link = min(links, key=lambda each: self._asked_at.get(each.peer, -inf), default=None)
        if link is None:
            self._peer = None
            self.check_at = inf
            return
        self._peer = link.peer
        self._asked_at[link.peer] = self._progress_at = now
        self._missing_count = inf
        effects += [Send(link.peer, each) for each in self._handed_on]
        self._ask(link, now, effects)

    def _ask(self, link: TreeLink, now: float, effects: list[Effect]) -> None:
        assert self._request is not None
        effects.append(Send(link.peer, self._request))
        self._is_answered = False
        self.check_at = now + SILENCE_S + 4 * link.rtt_s

    def on_reply(self, link: TreeLink, frame: KeepReply, now: float, effects: list[Effect]) -> None:
        """Handle a neighbor's answer, even if its turn has passed."""
        request = self._request
        if request is None or request.is_final != frame.is_final or link.peer not in self._asked_at:
            return
        self.is_accepted |= frame.is_final and frame.is_accepted
        if not frame.is_accepted:
            self._asked_at[link.peer] = inf
        if link.peer != self._peer or self.check_at == inf:
            return
        if not frame.is_accepted:
            self._ask_next(now, effects)
            return
        if frame.missing_count < self._missing_count:
            self._missing_count = frame.missing_count
            self._progress_at = now
        is_stuck = now - self._progress_at > 2 * (SILENCE_S + 4 * link.rtt_s)
        self._is_answered = True
        self.check_at = now + ASK_INTERVAL_S if frame.missing_count and not is_stuck else inf

    def check(self, now: float, effects: list[Effect]) -> None:
        """Repeat the request, or give the next neighbor its turn."""
        link = None if self._peer is None else self._links.by_peer.get(self._peer)
        if link is not None and self._is_answered:
            self._ask(link, now, effects)
        elif (
            link is not None
            and self._missing_count < inf
            and link in self._staying(takes_custody=True)
        ):
            self.check_at = now + SILENCE_S  # on a slow link, the request waits behind the copies
        else:
            self._ask_next(now, effects)

    def _staying(self, *, takes_custody: bool) -> list[TreeLink]:
        """Return the links to the members that are not known to be leaving, oldest first."""
        running = self._absences.running_members()
        return [
            link
            for link in self._links.by_peer.values()
            if link.takes_custody == takes_custody and member_key(link.peer) in running
        ]

    # --- the outcome ------------------------------------------------------------------------------

    @property
    def has_old_neighbor(self) -> bool:
        """Whether a neighbor of 0.10.0 stays, which keeps an absence but cannot acknowledge it."""
        return bool(self._staying(takes_custody=False))

    def stranded(self, now: float, *, is_durable: bool) -> list[Unclaimed]:
        """Return what no running node keeps for the stopped members, once this one has closed."""
        request = self._request
        if self.is_accepted and request is not None:
            for process in request.entrusted:
                self._custody.entrusted.pop(process, None)
        has_asked = request is not None and request.is_final
        was_needless = not has_asked and bool(self._staying(takes_custody=True))
        has_holder = self.is_accepted or was_needless or self.has_old_neighbor
        return list(self._custody.stranded(now, has_holder=has_holder, is_durable=is_durable))
