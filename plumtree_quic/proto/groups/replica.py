"""The protocol of one replica in a queue group.

Every replica receives every message, and keeps it until some replica has handled it. A message's
owner is chosen by rendezvous hashing over its key. Replicas send each other reports, and follow
these rules:

1. Start a message only if you own it, it is not done, and no replica reports its key as running.
2. After any change of the replicas (a new view), start nothing until each one has confirmed that
   view. A replica confirms only after it has added you, and sent you all that it knows.
3. To leave, announce it, finish the running calls, and pass on your backlog. If all replicas are
   leaving, they keep working.
4. When a replica fails, restarts or falls silent, mark its share as taken over.
5. Announce a taken-over message before you start it. If that replica fails too, drop the message,
   because it may be what kills them.
6. After the process was stalled, begin a new view.

Why no message runs twice: of two replicas, the one with the lower score starts a message only
before it knows the other, or after the other has announced that it is leaving. In both cases, the
later one first reads a report that lists the message as done or running. Two simultaneous joiners
learn of each other from an existing replica, and two first replicas from the member list.
"""

from collections import Counter
from collections.abc import Sequence
from math import inf
from typing import Protocol

import attrs

from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.groups import MAX_REPLICAS, Process, Report
from plumtree_quic.proto.groups.backlog import Backlog, Entry, Parcel
from plumtree_quic.proto.groups.ownership import owner_of
from plumtree_quic.proto.groups.peer import Peer
from plumtree_quic.proto.groups.schedule import Schedule

# Lets replicas that start together find each other in the member list.
STARTUP_DELAY_S = 0.5
SWEEP_INTERVAL_S = 1.0
STALL_S = 3.0
SILENCE_S = 30.0
# Gossip and the next report have this long before a bundle is forwarded to a replica that lacks it.
FORWARD_DELAY_S = 1.0
# Replicas reject older forwarded bundles.
MAX_BACKLOG_AGE_S = 86_400.0


class Members(Protocol):
    """What a replica needs to know about the cluster."""

    def local(self) -> tuple[NodeId, int]:
        """Return this node's ID and epoch."""

    def advertisers(self) -> Sequence[Process]:
        """Return the live and authorized members that advertise the group, oldest first."""

    def resolve(self, process: Process) -> NodeId | None:
        """Return the ID of a process, if it is live and may be a replica."""

    def is_gone(self, process: Process) -> bool:
        """Whether a process is known to have ended, or may not be a replica."""

    def may_read(self, member: NodeId, topic: str) -> bool:
        """Whether the policy allows the member to read the topic."""


@attrs.define(eq=False, repr=False)
class Replica:
    """One replica. After any input, call `take` until it returns None, and recheck `deadline`.

    Args:
        max_messages, max_bytes: the limits of the backlog.
        memory_s: how long an idle stream is remembered. It must exceed the age of any gossip.

    Attributes:
        counts: the messages that were "handled" and "taken_over" here, and those dropped for
            "overflow", as "poison", or "abandoned".
        is_ready: whether the first view was confirmed.
        is_standby: whether the group is full, so that this replica does nothing.
        version: increases with each change that a leaving replica must pass on.
    """

    _members: Members
    _concurrency: int
    _max_messages: int
    _max_bytes: int
    _memory_s: float
    backlog: Backlog = attrs.field(factory=Backlog)
    peers: dict[Process, Peer] = attrs.field(factory=dict)
    counts: Counter[str] = attrs.field(factory=Counter)
    is_ready: bool = False
    is_standby: bool = False
    is_leaving: bool = False
    version: int = 0
    _view: int = 1
    _counter: int = 0
    _starts_at: float = inf
    _has_started: bool = False
    _active_at: float = inf
    _sweep_at: float = -inf
    _candidates: dict[str, list[NodeId]] = attrs.field(factory=dict)  # by topic
    _schedule: Schedule = attrs.field(init=False)
    _is_schedule_stale: bool = False

    def __attrs_post_init__(self) -> None:
        self._schedule = Schedule(self._concurrency)

    # --- lifecycle --------------------------------------------------------------------------------

    def start(self, now: float) -> None:
        """Join the group. Call this once the node has the member list."""
        self._starts_at = now + STARTUP_DELAY_S

    def leave(self) -> None:
        """Begin to hand over."""
        self.is_leaving = True
        self.new_view()

    @property
    def waiting_count(self) -> int:
        """The number of this replica's own messages that have not started. Thread-safe."""
        if not self._is_schedule_stale:
            return self._schedule.waiting_count
        local_id, running = self._members.local()[0], self._schedule.running
        entries = list(self.backlog.entries)
        return sum(entry.owner == local_id and entry not in running for entry in entries)

    @property
    def has_informed_all(self) -> bool:
        """Whether the other replicas have this leaving replica's last results and its backlog."""
        return all(peer.informed_version == self.version for peer in self.active_peers())

    def active_peers(self) -> list[Peer]:
        """Return the other replicas, except silent ones."""
        return [peer for peer in self.peers.values() if not peer.is_silent]

    # --- messages ---------------------------------------------------------------------------------

    def receive(self, parcel: Parcel, now: float, *, is_forwarded: bool = False) -> None:
        """Add a parcel with messages for the group."""
        if self.is_standby:
            return
        local_id, stream = self._members.local()[0], parcel.stream
        for entry in self.backlog.add(parcel, now):
            entry.owner = self._owner_of(entry)
            if entry.owner == local_id:
                self._schedule.add(entry)
                self._is_schedule_stale |= is_forwarded  # it may be older than others of its key
        for first, last in self.backlog.streams[stream].received.within(1, parcel.last)[-1:]:
            for peer in self.active_peers():
                peer.unsent_received[stream].add(first, last)
        while len(self.backlog.entries) > self._max_messages or self.backlog.size > self._max_bytes:
            self._drop_oldest("overflow", now)

    def skip(self, stream: Process, first: int, last: int, now: float) -> None:
        """Note messages on other topics."""
        self.backlog.mark_done(stream, first, last, now)

    def take(self, now: float) -> tuple[Entry, bool] | None:
        """Return a message to handle now, and whether it was taken over."""
        self._check_stall(now)
        peers = self.active_peers()
        if not self._has_started or any(peer.confirmed_view != self._view for peer in peers):
            return None
        self.is_ready = True
        schedule = self._current_schedule()
        delivered = min((peer.delivered_counter for peer in peers), default=inf)
        entry = schedule.take(self.backlog, delivered, self._counter + 1)
        if schedule.claims and next(reversed(schedule.claims.values())) > self._counter:
            self._hurry()
        return None if entry is None else (entry, schedule.running[entry])

    def finish(self, entry: Entry, now: float, *, is_handled: bool) -> None:
        """End a message from `take`. If it was not handled, it stays in the backlog."""
        if is_handled:
            self.counts["handled"] += 1
            self.counts["taken_over"] += self._schedule.running[entry]
            self._mark_done(entry.stream, entry.seq, now)
        else:
            self._is_schedule_stale = True
        self._schedule.finish(entry)
        self.version += 1
        if self.is_leaving or not is_handled:
            self._hurry()

    def _mark_done(self, stream: Process, seq: int, now: float) -> int:
        for peer in self.active_peers():
            peer.unsent_done[stream].add(seq, seq)
        return self.backlog.mark_done(stream, seq, seq, now)

    def _drop_oldest(self, reason: str, now: float) -> None:
        entry = self.backlog.oldest
        assert entry is not None
        self.counts[reason] += self._mark_done(entry.stream, entry.seq, now)

    def _owner_of(self, entry: Entry) -> NodeId | None:
        if (candidates := self._candidates.get(entry.topic)) is None:
            is_leaving = {peer.node_id: peer.is_leaving for peer in self.active_peers()}
            is_leaving[self._members.local()[0]] = self.is_leaving
            may_read = self._members.may_read
            readers = [each for each in is_leaving if each and may_read(each, entry.topic)]
            candidates = [each for each in readers if not is_leaving[each]] or readers
            self._candidates[entry.topic] = candidates
        return owner_of(entry.key, candidates)

    def _current_schedule(self) -> Schedule:
        if self._is_schedule_stale:
            self._is_schedule_stale, local_id = False, self._members.local()[0]
            self._schedule.reset(each for each in self.backlog.entries if each.owner == local_id)
        return self._schedule

    # --- views ------------------------------------------------------------------------------------

    def new_view(self) -> None:
        """Reassign the backlog, and wait for fresh reports. Also call this for a new policy."""
        self._view += 1
        self.version += 1
        self._candidates.clear()
        for entry in self.backlog.entries:
            entry.owner = self._owner_of(entry)
        self._is_schedule_stale = True
        self._update_remote_keys()
        self._hurry()

    def _hurry(self) -> None:
        for peer in self.peers.values():
            peer.is_urgent = True

    def _update_remote_keys(self) -> None:
        reports = (peer.latest for peer in self.active_peers() if peer.latest)
        self._schedule.set_remote(each for report in reports for each in report.running)

    def _check_stall(self, now: float) -> None:
        if now - self._active_at > STALL_S:
            for peer in self.peers.values():
                peer.heard_at = now
            self.new_view()
        self._active_at = now

    def _add_peer(self, process: Process, now: float) -> bool:
        is_local = process[0] == member_key(self._members.local()[0])
        is_full = len(self.peers) >= 2 * MAX_REPLICAS  # views of a full group can differ
        if process in self.peers or is_local or is_full or self._members.is_gone(process):
            return False
        self.peers[process] = peer = Peer(self._members.resolve(process), now)
        peer.queue_sets(self.backlog)
        return True

    def _update_peers(self, now: float) -> None:
        """Add and remove peers according to the member list, and begin a view if any changed."""
        members, has_changed = self._members, False
        advertisers = members.advertisers()[:MAX_REPLICAS]
        if not self._has_started and now >= self._starts_at:
            local_id, epoch = members.local()
            is_admitted = bool(self.peers) or (member_key(local_id), epoch) in advertisers
            if not is_admitted and not self.is_standby:
                self.backlog, self._is_schedule_stale = Backlog(), True
            self._has_started, has_changed = is_admitted, is_admitted
            self.is_standby = not is_admitted
        if self._has_started:
            has_changed |= any([self._add_peer(each, now) for each in advertisers])  # noqa: C419
        reports = [peer.latest for peer in self.active_peers() if peer.latest]
        listed = {each for report in reports for each in report.replicas}.union(advertisers)
        for process, peer in list(self.peers.items()):
            node_id = members.resolve(process)
            is_gone = members.is_gone(process) or (node_id is None and peer.node_id is not None)
            if is_gone or not (peer.latest or process in listed):
                self._take_over(self.peers.pop(process), now)
            elif not peer.is_silent and now - peer.heard_at > SILENCE_S:
                self._take_over(peer, now)
            elif peer.node_id != node_id:
                peer.node_id = node_id
            else:
                continue
            has_changed = True
        if has_changed:
            self.new_view()

    def _take_over(self, peer: Peer, now: float) -> None:
        if peer.is_silent:
            return
        peer.is_silent = True
        for each in peer.latest.running if peer.latest else ():
            if each.is_taken_over and not peer.is_leaving:
                self.counts["poison"] += self._mark_done(each.stream, each.seq, now)
            else:
                self.backlog.mark_taken_over(each.stream, each.seq, each.seq)
        for entry in self.backlog.entries:
            if entry.owner == peer.node_id:
                self.backlog.mark_taken_over(entry.stream, entry.seq, entry.seq)

    # --- reports ----------------------------------------------------------------------------------

    def accepts(self, sender: NodeId, report: Report) -> bool:
        """Whether a report is from a live replica, and meant for this process."""
        process = (member_key(sender), report.epoch)
        has_capacity = process in self.peers or len(self.peers) < 2 * MAX_REPLICAS
        local_id, epoch = self._members.local()
        is_replica = sender != local_id and self._members.resolve(process) == sender
        return is_replica and has_capacity and report.receiver_epoch == epoch

    def on_report(self, sender: NodeId, report: Report, now: float) -> None:
        """Apply a report that passed `accepts`. Pass its bundles to `receive` first."""
        self._check_stall(now)
        process, backlog = (member_key(sender), report.epoch), self.backlog
        has_changed = self._add_peer(process, now)
        peer = self.peers[process]
        peer.on_heard(now)
        peer.received.merge(report.received + report.done)
        for stream, _ in report.received + report.done + report.taken_over:
            state = backlog.streams[stream]
            state.is_shared, state.updated_at = True, now
        for stream, ranges in report.done:
            for first, last in ranges:
                backlog.mark_done(stream, first, last, now)
        for stream, ranges in report.taken_over:
            for first, last in ranges:
                backlog.mark_taken_over(stream, first, last)
        previous = peer.latest
        if previous is not None and report.counter <= previous.counter:
            return
        has_changed |= peer.is_silent or peer.is_leaving != report.is_leaving
        has_changed |= peer.node_id is None
        for named in set(report.replicas).difference(previous.replicas if previous else ()):
            # If it has just left, the sender has newer results than this report shows.
            has_changed |= self._add_peer(named, now) or self._members.is_gone(named)
        needs_all = peer.is_silent or previous is None or previous.view != report.view
        peer.node_id, peer.is_silent = sender, False
        peer.latest = attrs.evolve(report, received=(), done=(), taken_over=(), bundles=())
        if report.confirms == self._view:
            peer.confirmed_view = self._view
        if needs_all:
            peer.queue_sets(backlog)
            self._forward(peer, inf, now)
        if has_changed:
            self.new_view()
        self._update_remote_keys()

    def on_sent(self, receiver: NodeId, report: Report, now: float, *, is_delivered: bool) -> None:
        """Note whether a report from `advance` was accepted."""
        if (peer := self.peers.get((member_key(receiver), report.receiver_epoch))) is not None:
            peer.finish_report(report, now, is_delivered=is_delivered)

    def on_excluded(self, receiver: NodeId) -> None:
        """Stop waiting for a member that does not accept this node as a replica."""
        for peer in self.active_peers():
            if peer.node_id == receiver:
                peer.is_silent = True
                self.new_view()

    def _forward(self, peer: Peer, arrived_before: float, now: float) -> None:
        """Queue the parcels that the peer lacks, if it may read their messages."""
        if (node_id := peer.node_id) is None:
            return
        may_read = self._members.may_read
        parcels = (
            parcel
            for parcel in self.backlog.parcels_outside(peer.received)
            if parcel.arrived_at < arrived_before
            and any(may_read(node_id, entry.topic) for entry in parcel.entries.values())
        )
        peer.queue_parcels(parcels, now)

    @property
    def deadline(self) -> float:
        """When to call `advance`. Also call it when the member list has changed."""
        starts_at = inf if self._has_started or self.is_standby else self._starts_at
        return min(self._sweep_at, starts_at, *(peer.due_at for peer in self.peers.values()))

    def advance(self, now: float) -> list[tuple[NodeId, Report]]:
        """Return the reports to send. Pass the outcome of each to `on_sent`."""
        self._check_stall(now)
        self._update_peers(now)
        if now >= self._sweep_at:
            self._sweep(now)
        if self.is_leaving and not self._schedule.running:
            for peer in self.active_peers():
                if peer.flushed_version != self.version:
                    peer.flushed_version, peer.is_urgent = self.version, True
                    self._forward(peer, inf, now)
        reports, epoch = [], self._members.local()[1]
        for (_, receiver_epoch), peer in self.peers.items():
            if peer.node_id is not None and peer.due_at <= now:
                self._counter += 1
                base = Report(
                    epoch=epoch,
                    receiver_epoch=receiver_epoch,
                    counter=self._counter,
                    view=self._view,
                    is_leaving=self.is_leaving,
                    running=self._current_schedule().listing(),
                    replicas=tuple(
                        process
                        for process, each in self.peers.items()
                        if each.latest and not each.is_silent
                    ),
                )
                reports.append((peer.node_id, peer.start_report(base, now)))
        return reports

    def _sweep(self, now: float) -> None:
        self._sweep_at = now + SWEEP_INTERVAL_S
        self._candidates.clear()  # publishers choose the topics, so this must not grow
        while (oldest := self.backlog.oldest) and oldest.arrived_at < now - MAX_BACKLOG_AGE_S:
            self._drop_oldest("abandoned", now)
        expired = self.backlog.expire(now - self._memory_s)
        for peer in self.peers.values():
            for stream in expired:
                peer.received.pop(stream, None)
            if peer.latest and not peer.is_silent:
                self._forward(peer, now - FORWARD_DELAY_S, now)
