"""Finds the owner of each message, and passes this replica's own messages to its schedule.

After a change of the replicas, the backlog is reassigned in slices, oldest first. Work resumes
after the first slice, however large the backlog is.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import filterfalse, islice
from math import inf

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.messages.groups import Process
from plumtree_quic.queues.protocol.replica.backlog import Backlog, Entry
from plumtree_quic.queues.protocol.replica.barriers import Barriers
from plumtree_quic.queues.protocol.replica.members import ReplicaContext
from plumtree_quic.queues.protocol.replica.ownership import owner_of
from plumtree_quic.queues.protocol.replica.peer import PeerReplica
from plumtree_quic.queues.protocol.replica.reservations import Reservations, in_publishing_order
from plumtree_quic.queues.protocol.replica.schedule import Schedule

# About 10 ms of hashing with ten replicas.
SLICE_MESSAGES = 1_000


@attrs.define(eq=False, repr=False)
class Assigner:
    """Fills `schedule`. Call `advance` while `is_busy`.

    Attributes:
        arrived_by: messages that arrive later than this are not scheduled.
        must_wait: while another version has the turn, tells the messages that are not scheduled.
    """

    _members: ReplicaContext
    _schedule: Schedule
    _is_keyed: bool
    barriers: Barriers
    reservations: Reservations = attrs.field(factory=Reservations)
    arrived_by: float = inf
    must_wait: Callable[[Entry], bool] | None = None
    _view: int = 1
    _peers: dict[NodeId, PeerReplica] = attrs.field(factory=dict)
    _is_leaving: bool = False
    _stop_ranks: dict[NodeId, int] = attrs.field(factory=dict)
    # The readers that stay and those that are leaving, by topic.
    _candidates: dict[str, tuple[list[NodeId], list[NodeId]]] = attrs.field(factory=dict)
    # The newest message of each key that a replica with declined messages owns.
    _last_remote_by_key: dict[bytes, Entry] = attrs.field(factory=dict)
    _is_stale: bool = True
    _snapshot: Iterator[Entry] | None = None
    _arrivals: deque[Entry] = attrs.field(factory=deque)

    @property
    def is_busy(self) -> bool:
        """Whether the schedule is incomplete."""
        return self._is_stale or self._snapshot is not None or bool(self._arrivals)

    def set_view(
        self, view: int, peers: Iterable[PeerReplica], *, is_leaving: bool, stop_rank: int = 0
    ) -> None:
        """Set the replicas, and start over."""
        self._view = view
        self._peers = {peer.node_id: peer for peer in peers if peer.node_id is not None}
        self._is_leaving = is_leaving
        self._stop_ranks = {node_id: peer.stop_rank for node_id, peer in self._peers.items()}
        self._stop_ranks[self._members.local()[0]] = stop_rank
        self._candidates.clear()
        self.restart()

    def restart(self) -> None:
        """Rebuild the schedule, because it has the wrong messages or the wrong order."""
        self._is_stale = True
        self._snapshot = None
        self._arrivals.clear()
        self._last_remote_by_key.clear()
        self._schedule.clear()
        self.barriers.clear_parked()
        self.reservations.clear_parked()

    def add(self, entries: Iterable[Entry]) -> None:
        """Append messages that have just arrived."""
        if not self.is_busy:
            self._assign(entries)
        elif not self._is_stale:
            self._arrivals.extend(entries)

    def update_barriers(self, now: float, *, has_room: bool) -> None:
        """Schedule the messages that no longer wait for a job store."""
        self._assign(in_publishing_order(self.barriers.update(now, has_room=has_room)))

    def update_reservations(self, is_waiting: Callable[[Process, int], bool], now: float) -> None:
        """Schedule the messages whose keys are no longer reserved."""
        self._assign(self.reservations.update(is_waiting, now), may_park=False)

    def advance(self, backlog: Backlog) -> None:
        """Assign the next slice."""
        if self._is_stale:
            self._is_stale = False
            self._snapshot = backlog.in_publishing_order()
        entries = list(islice(self._snapshot or (), SLICE_MESSAGES))
        if len(entries) < SLICE_MESSAGES:
            self._snapshot = None
        while self._arrivals and len(entries) < SLICE_MESSAGES:
            entries.append(self._arrivals.popleft())
        self._assign(entries)

    def _assign(self, entries: Iterable[Entry], *, may_park: bool = True) -> None:
        local_id = self._members.local()[0]
        for entry in entries if self.must_wait is None else filterfalse(self.must_wait, entries):
            if entry.is_done or entry.is_asleep or entry.arrived_at > self.arrived_by:
                continue
            owner = self.owner_of(entry)
            if owner == local_id:
                is_any_waiting = self.barriers.active or self.reservations.active
                if is_any_waiting and may_park and self._park(entry):
                    continue
                self._schedule.add(entry)
                if self._last_remote_by_key:
                    self._find_predecessor(entry)
            elif self._is_keyed and owner in self._peers and self._peers[owner].declined:
                self._last_remote_by_key[entry.key] = entry

    def _park(self, entry: Entry) -> bool:
        """Keep a message outside the schedule if it is behind a barrier, or its key is reserved."""
        if not self.barriers.park(entry):
            return self.reservations.park(entry)
        if (until := self.barriers.fresh_until.get(entry.stream[0])) is not None:
            self.reservations.add(entry, until)
        return True

    def _find_predecessor(self, entry: Entry) -> None:
        """Make a declined message wait for the earlier ones of its key, which the decliner runs."""
        earlier = self._last_remote_by_key.get(entry.key)
        peer = self._peers.get(earlier.owner) if earlier and earlier.owner else None
        if not (earlier and peer and peer.has_declined(entry)):
            return
        # The decliner starts nothing later than this.
        if earlier.time_ms <= (entry.time_ms if peer.takes_due_times else entry.sent_at):
            self._schedule.predecessors[entry] = earlier

    def trim(self, backlog: Backlog) -> None:
        """Free memory. Call this periodically."""
        self._candidates.clear()  # publishers choose the topics, so this must not grow
        if len(self._last_remote_by_key) > len(backlog.entries):
            self._last_remote_by_key = {
                key: each for key, each in self._last_remote_by_key.items() if not each.is_done
            }
        # Dropped messages stay in the schedule until their turn, which may never come.
        waiting_count = self._schedule.waiting_count + self.barriers.parked_count
        if waiting_count > 1.06 * len(backlog.entries) + SLICE_MESSAGES:
            self.restart()

    def on_declined(self, replica: NodeId, entries: Iterable[Entry]) -> None:
        """Reassign those of these messages that `replica` owned."""
        owned = [entry for entry in entries if entry.owner == replica]
        for entry in owned:
            entry.view = 0
        if owned:
            self.restart()

    def owner_of(self, entry: Entry) -> NodeId | None:
        """Return the replica that should handle a message, or None if none may read it."""
        if entry.view != self._view:
            entry.view = self._view
            entry.owner = self._choose(entry, self._stop_ranks)
        return entry.owner

    def is_ownerless(self, entry: Entry) -> bool:
        """Whether no replica can handle a message."""
        return self._choose(entry, self._stop_ranks) is None

    def has_other_owner(self, entry: Entry) -> bool:
        """Whether a message belongs to another replica. A leaving one rarely needs to hash."""
        staying, _ = self._candidates.get(entry.topic) or self._find_candidates(entry.topic)
        if self._is_leaving and staying and not any(each.declined for each in self._peers.values()):
            return True
        return self.owner_of(entry) not in (None, self._members.local()[0])

    def would_own_without_rank(self, entry: Entry) -> bool:
        """Whether a message belongs to this replica, for peers that do not know its stop rank."""
        local_id = self._members.local()[0]
        return self._choose(entry, self._stop_ranks | {local_id: 0}) == local_id

    def _choose(self, entry: Entry, ranks: Mapping[NodeId, int]) -> NodeId | None:
        staying, leaving = self._candidates.get(entry.topic) or self._find_candidates(entry.topic)
        owner = owner_of(entry.key, staying or _last_to_stop(leaving, ranks))
        peer = None if owner is None else self._peers.get(owner)
        if peer is None or not peer.has_declined(entry):
            return owner
        unable = {
            node_id
            for node_id, each in self._peers.items()
            if each.has_declined(entry) or each.latest is None
        }
        able = [each for each in staying if each not in unable]
        able = able or _last_to_stop([each for each in leaving if each not in unable], ranks)
        return owner_of(entry.key, able)

    def _find_candidates(self, topic: str) -> tuple[list[NodeId], list[NodeId]]:
        is_leaving = {node_id: peer.is_leaving for node_id, peer in self._peers.items()}
        is_leaving[self._members.local()[0]] = self._is_leaving
        readers = [each for each in is_leaving if self._members.may_read(each, topic)]
        staying = [each for each in readers if not is_leaving[each]]
        leaving = [each for each in readers if is_leaving[each]]
        self._candidates[topic] = staying, leaving
        return staying, leaving


def _last_to_stop(leaving: list[NodeId], ranks: Mapping[NodeId, int]) -> list[NodeId]:
    """Return the replicas that are still working, or else those that stopped last."""
    if working := [each for each in leaving if not ranks.get(each)]:
        return working
    highest = max((ranks[each] for each in leaving), default=0)
    return [each for each in leaving if ranks[each] == highest]
