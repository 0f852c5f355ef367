"""Connects resume/ to the protocol: what a stopping node has, and what it tells its neighbors."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from math import inf
from typing import TYPE_CHECKING

import attrs

from plumtree_quic import wire
from plumtree_quic.ids import MemberKey
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.absences import MAX_POSITIONS, Absence, Backlog, Unread
from plumtree_quic.messages.signed import Bundle
from plumtree_quic.proto.broadcast.join.checkpoints import first_unlisted, make_checkpoint
from plumtree_quic.proto.broadcast.join.custody import Unclaimed
from plumtree_quic.proto.broadcast.join.positions import most_recent
from plumtree_quic.proto.broadcast.join.refetch import Successor
from plumtree_quic.proto.broadcast.plumtree import REPAIR_WINDOW_S, Plumtree
from plumtree_quic.proto.effects import Effect, Send
from plumtree_quic.store.contract import StreamKey

if TYPE_CHECKING:
    from plumtree_quic.driver.components import Components


@attrs.define(eq=False, repr=False)
class Restarts:
    """Both ends of a restart of one driver."""

    _driver: "Components"
    _on_history: Callable[[Bundle], None] = lambda _: None
    _successor: Successor | None = None
    _unread_s: Callable[[], float] = lambda: -inf
    _stopped_ms: float = inf
    _sent: Absence | None = None

    def attach(self, broadcasts: Plumtree) -> None:
        """Connect a protocol core. A node that corrects its epoch replaces its first one."""
        broadcasts.refetcher.successor = self._successor
        broadcasts.custody.unread_s = self._unread_s
        broadcasts.baseline.stopped_ms = self._stopped_ms
        broadcasts.baseline.on_history = self._on_history

    def _run[T](self, step: Callable[[float, list[Effect]], T]) -> T:
        effects: list[Effect] = []
        now = self._driver.loop.time()
        result = step(now, effects)
        if effects:
            self._driver.perform(effects, now)
            self._driver.schedule_turn()
        return result

    # --- running ----------------------------------------------------------------------------------

    def set_successor(self, successor: Successor) -> None:
        """Let `successor` decide what to fetch of what an earlier process has missed."""
        self._successor = successor
        self.attach(self._driver.core.broadcasts)

    def resume_after(self, stopped_ms: int) -> None:
        """See `JoinBaseline.stopped_ms`. Call this before the first link is up."""
        self._stopped_ms = stopped_ms
        self.attach(self._driver.core.broadcasts)

    def watch_history(self, on_history: Callable[[Bundle], None]) -> None:
        """See `JoinBaseline.on_history`."""
        self._on_history = on_history
        self.attach(self._driver.core.broadcasts)

    def outstanding(self) -> dict[StreamKey, Intervals]:
        """See `Refetcher.outstanding`."""
        return self._driver.core.broadcasts.refetcher.outstanding()

    def keep_unread(self, unread_s: Callable[[], float]) -> None:
        """See `Custody.unread_s`."""
        self._unread_s = unread_s
        self.attach(self._driver.core.broadcasts)

    @property
    def claim_window_s(self) -> float:
        """See `Absences`."""
        return self._driver.core.broadcasts.baseline.absences.claim_window_s

    @property
    def has_unclaimed(self) -> bool:
        """Whether `pop_unclaimed` has work."""
        return bool(self._driver.core.broadcasts.custody.unclaimed(self._driver.loop.time()))

    def pop_unclaimed(self) -> list[Unclaimed]:
        """Return and count the backlogs that no process has claimed in time."""
        return self._count(self._run(self._driver.core.broadcasts.custody.pop_unclaimed))

    def _count(self, losses: list[Unclaimed]) -> list[Unclaimed]:
        self._driver.core.broadcasts.counters.messages_unclaimed += sum(size for _, size in losses)
        return losses

    # --- the position -----------------------------------------------------------------------------

    def seen(self, held: Iterable[tuple[MemberKey, int, int]] = ()) -> dict[StreamKey, Intervals]:
        """Return a snapshot of the messages that have been passed to the subscriptions.

        It leaves out the bundles and large messages that begin at `held`.
        """
        streams = self._driver.core.broadcasts.streams.by_key
        seen = {key: each.seen.copy() for key, each in streams.items()}
        for key, seqs in seen.items():
            if self._driver.persistence.is_uncommitted(key):
                seqs.remove(streams[key].stored.highest + 1, seqs.highest)
        for origin, epoch, seq in held:
            if (known := streams.get((origin, epoch))) is not None:
                cached = known.cached.find(seq)
                last = known.seen.highest if cached is None else cached.last
                seen[known.key].remove(seq, max(last, self.last_chunk(known.key, seq)))
        return seen

    def arrived_since(self, seen: Mapping[StreamKey, Intervals]) -> list[Unread]:
        """Return the retained messages that are not in an earlier result of `seen`."""
        return [
            Unread(key, *part)
            for key, stream in self._driver.core.broadcasts.streams.by_key.items()
            for span in stream.available_ranges()
            for part in (seen.get(key) or Intervals()).missing(*span)
            if not stream.baseline.covers(*part)
        ]

    def last_chunk(self, stream: StreamKey, seq: int) -> int:
        """Return the last sequence number of a message, or `seq` if it is no longer cached."""
        known = self._driver.core.broadcasts.streams.by_key.get(stream)
        cached = None if known is None else known.cached.find(seq)
        if cached is None or not cached.is_chunk:
            return seq
        return wire.parse_bundle(cached.raw).chunk_range[1]

    def first_missed(self, outage: Mapping[StreamKey, Intervals]) -> dict[StreamKey, int]:
        """Return where a node that stops now resumes in each stream. `outage` is its last one.

        Gaps that no peer offers to fill do not count, because they are reported as lost.
        """
        broadcasts = self._driver.core.broadcasts
        now = self._driver.loop.time()
        self._driver.perform(broadcasts.stop_refetching(now), now)
        outstanding = self.outstanding()
        counted = broadcasts.lost_ends.counted()
        lasts = {key: each.seen.highest for key, each in broadcasts.streams.by_key.items()}
        positions = {}
        for key, last in (dict.fromkeys([*outstanding, *counted], 0) | lasts).items():
            seqs = outstanding.get(key) or Intervals()
            firsts = [max(last, seqs.highest, counted.get(key, 0)) + 1]
            if key in outage:
                firsts += [first for first, _ in seqs.within(outage[key].lowest, seqs.highest)]
            if key in outage and (known := broadcasts.streams.by_key.get(key)) is not None:
                start = max(outage[key].lowest - 1, known.settled_through, counted.get(key, 0)) + 1
                if (unseen := known.seen.end_of(start) + 1) <= outage[key].highest:
                    firsts.append(unseen)
            # The other outstanding messages are backlogs, which have their own positions.
            offered = broadcasts.first_offered(key)
            if seqs.highest < offered < inf and not self._is_history(key, int(offered), now):
                firsts.append(int(offered))
            positions[key] = min(firsts)
        return positions

    def _is_history(self, key: StreamKey, seq: int, now: float) -> bool:
        """Whether a peer has announced a message from the baseline, too late for it to be new."""
        broadcasts = self._driver.core.broadcasts
        known = broadcasts.streams.by_key.get(key)
        is_disputed = known is not None and known.disputed and known.disputed.covers(seq, seq)
        return bool(is_disputed) and now - broadcasts.baseline.established_at > REPAIR_WINDOW_S

    def first_repeated(self, first_missed: Mapping[StreamKey, int]) -> dict[StreamKey, int]:
        """Return the first seen message of each stream that the next process may get again."""
        origins = self._driver.core.broadcasts.streams.origins.values()
        firsts = (each for origin in origins for each in first_unlisted(origin, first_missed))
        return {stream.key: first for stream, first in firsts if first <= stream.seen.highest}

    def first_after_baseline(self) -> dict[StreamKey, int]:
        """Like `first_missed`, for a node that has delivered nothing."""
        streams = self._driver.core.broadcasts.streams.by_key
        return {key: each.baseline.highest + 1 for key, each in streams.items()}

    # --- stopping ---------------------------------------------------------------------------------

    def begin_handover(self) -> None:
        """See `Handover.begin`."""
        self._run(self._driver.core.broadcasts.handover.begin)

    def send_absence(
        self,
        first_missed: Mapping[StreamKey, int],
        backlogs: Sequence[Backlog],
        topics: Sequence[str],
        *,
        is_durable: bool,
    ) -> bool:
        """Tell the neighbors where this node stops, or what has changed. Return whether it can."""
        core = self._driver.core
        broadcasts = core.broadcasts
        if not broadcasts.baseline.is_set:
            return False
        known = most_recent(broadcasts.streams.by_key.values(), MAX_POSITIONS)
        keys = [each.key for each in known if each.key in first_missed]
        keys += [key for key in first_missed if key not in broadcasts.streams.by_key]
        frame = Absence(
            member=core.key,
            epoch=core.record.epoch,
            age_ms=0,
            is_exact=True,
            positions=tuple(
                Unread(key, first_missed[key], first_missed[key] - 1)
                for key in keys[:MAX_POSITIONS]
            ),
            backlogs=tuple(backlogs),
            node_id=core.local_id,
            topics=tuple(topics),
            is_durable=is_durable,
        )
        if frame != self._sent:
            self._sent = frame
            self._run(lambda now, effects: broadcasts.handover.send_absence(frame, now, effects))
        return True

    def send_checkpoint(self, first_missed: Mapping[StreamKey, int]) -> None:
        """Tell the neighbors which messages this node has delivered."""
        broadcasts = self._driver.core.broadcasts
        if (checkpoint := make_checkpoint(broadcasts.streams, first_missed)).entries:
            sends = [Send(peer, checkpoint) for peer in broadcasts.links.by_peer]
            self._driver.perform(sends, self._driver.loop.time())

    def finish_handover(self) -> None:
        """See `Handover.finish`."""
        self._run(self._driver.core.broadcasts.handover.finish)

    def is_handing_over(self) -> bool:
        """Whether a neighbor has yet to answer, or is still copying."""
        return self._driver.core.broadcasts.handover.check_at < inf

    @property
    def has_custodian(self) -> bool:
        """Whether a neighbor has accepted this node's backlogs."""
        return self._driver.core.broadcasts.handover.is_accepted

    @property
    def has_old_neighbor(self) -> bool:
        """See `Handover.has_old_neighbor`."""
        return self._driver.core.broadcasts.handover.has_old_neighbor

    def pop_stranded(self, *, is_durable: bool) -> list[Unclaimed]:
        """Return and count what no running node keeps for the stopped members."""
        handover = self._driver.core.broadcasts.handover
        return self._count(handover.stranded(self._driver.loop.time(), is_durable=is_durable))
