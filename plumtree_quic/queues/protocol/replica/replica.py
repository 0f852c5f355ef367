"""The protocol of one replica in a queue group.

Every replica receives every message, and keeps it until some replica has handled it. A message's
owner is chosen by rendezvous hashing over its key, among the replicas that have not declined it.
Replicas send each other reports, and follow these rules:

1. Start a message only if you own it, it is not done, and no replica reports its key as running.
   A message that waits for a retry counts as running, even if it has no slot. See slots.py.
2. After any change of the replicas (a new view), start nothing until each one has confirmed that
   view. A replica confirms only after it has added you, and sent you all that it knows, apart from
   the results that a third replica sends you itself. If you are joining, it first waits for the
   messages that were in transit when you joined (your horizon), or sets barriers at them. See
   horizon.py and spares.py.
3. Forward a message to each replica that lacks it. If you cannot decrypt or accept a forwarded
   message, decline it for good. You do not know its key, so start no later message until it is
   done. Its holders tell you if it is delayed, and until when. If no replica or job store holds it
   any longer, report it as lost. If you take a declined message, first wait for the earlier ones of
   its key. If a barrier holds it back for long, the others promise not to start declined messages
   in their current views, and the decliner goes on.
4. To leave, announce it, finish the running calls, and give back those that fail. Stay until a
   remaining replica holds each message, and report the others as lost. If all replicas that can
   handle a message are leaving, they keep working, and the last to stop reports. See handover.py.
5. When a replica fails, restarts or falls silent, mark its share as taken over. Remove the marks if
   the same process returns.
6. Announce a taken-over message before you start it. If you fail too, it is a suspect, which is
   announced again and runs alone, while the node's other groups pause too (isolation.py). If you
   fail while it is announced as running alone, it is poison, and is not started again.
7. After the process was stalled, begin a new view.
8. In a durable group, give job stores RECOVERY_S to call before you start, unless another replica
   is already working, or the group has never run. If their barriers are still moving then, wait
   until MAX_RECOVERY_S. Start no message behind a job store's barrier. Pass on barriers, and lift
   them only once you have forwarded the earlier messages. If all replicas are leaving, start
   nothing while there is a barrier, unless messages would be lost. A job store with marks counts in
   rule 6.
9. While a message waits for a process's earlier ones or behind a fresh barrier, start no later
   message with its key, for a few seconds at most. See reservations.py.
10. When a durable group's backlog is nearly full, ignore the gossip of the streams that a live
    publisher or keeper has declared. It offers those messages from its outbox, as there is room.
    Other outboxes can evict jobs, so ignore their gossip only if it does not fit. The same goes
    for forwarded messages. Set a barrier at the first that is missing, since a job store learns of
    that only later. Let gossip fill only RESUME_SHARE behind it. If over CLOGGED_SHARE waits behind
    barriers all the same, the backlog is clogged: ignore them. While you join, the jobs that an
    outbox has must not displace those that only replicas have, so exceed the limits if necessary.
11. Ignore the gossip of declared jobs from before you started, unless their publisher is still
    running. Job stores offer those that are owed. If the group names keepers, hold the other such
    jobs until one has said which are finished. See queues/replica/history.py, skipped.py and
    held.py.
12. In a group without keys, lend waiting messages to replicas with free slots if yours are taken.
    A borrower claims a message at once or never, and then reports it like its own. See loans.py.
13. In a durable group, leave the jobs to a version with other topics while that has the turn. Apply
    rule 8 again when you take over. See versions.py.
14. Start no message that is asleep. It has no slot and no key meanwhile. Among those of its key,
    it counts as published when it is due (`Entry.time_ms`). See sleepers.py.
15. In a group without keys, leave a retry to a replica that has not tried it. See retries.py.

Why no message runs twice: of two replicas, the one with the lower score starts a message only
before it knows the other, after the other has announced that it is leaving, or after the other has
declined the message. In the first two cases, the later one first reads a report that lists the
message as done or running. In the third, the other has never held the message and never will. Two
simultaneous joiners learn of each other from an existing replica, and two first replicas from the
member list. An owner does not start a message that it has lent, unless the borrower has refused it
or given it back. A later owner first needs the borrower's confirmation, which lists the message if
it was claimed. After that confirmation, the borrower refuses the former owner's loan.

Why no message waits forever: its owner is sent it, and then either holds it or declines it. Each
decline removes one candidate, and a replica that holds the message never declines it. A replica
waits for a declined message only if its holder waits for none, and may read one of its possible
topics. The holder waits only for earlier messages. If they disagree on which is earlier, the holder
stops waiting after DEADLOCK_S. A message whose holders may no longer read it has no owner, and is
kept for MAX_BACKLOG_AGE_S in case the policy is corrected. A plain group gives up on any message
at that age.

Every reason why a job may not start is below. A new wait, timer or report field needs a reason why
none of these can serve.

Rule  The job waits for         Until                                    At most
----  ------------------------  ---------------------------------------  ------------------------
      the node                  it is ready, and has its maps            no limit
      its feed                  its key, chunks and predecessors arrive  see pubsub/fifo.py
1     a slot, or its key        a call ends, or it is lent               `timeout` per attempt
1     a slot for its retry      a call ends                              `timeout` per attempt
2     other new replicas        they can be in the member list           STARTUP_DELAY_S
2, 7  a view                    each replica confirms it or fails        SILENCE_S of silence
2     the horizon               those messages arrive                    horizon.TIMEOUT_S
3     its owner to have it      it is forwarded or declined              SILENCE_S of silence
3     a declined message        it is done, or has no holder             the holder's calls
3     a decliner's call         it is done                               DEADLOCK_S if both stall
3     any reader                the policy is corrected                  MAX_BACKLOG_AGE_S
4, 8  a replica that stays      one starts                               no limit
5     its failed owner          it restarts or is declared dead          SILENCE_S
6     its announcement          the replicas have it                     SILENCE_S of silence
6, 8  its announcement          the job stores with marks have it        witnesses.MAX_WAIT_S
6     a suspect                 the suspect ends                         isolation.patience_s
6     its turn as a suspect     other calls end                          see isolation.py
8     job stores to call        RECOVERY_S has passed, and none sends    MAX_RECOVERY_S
8     a barrier                 the earlier jobs arrive                  BARRIER_TIMEOUT_S idle
9     a reserved key            the earlier message is released          2 * MAX_RESERVATION_S
10    room                      the backlog is below ROOM_SHARE          the backlog's calls
10    a deferred predecessor    it arrives, or the backlog is clogged    BARRIER_TIMEOUT_S of room
11    a job store               one offers it                            no limit
11    its skipped predecessors  a job store sends or clears them         BARRIER_TIMEOUT_S
11    a keeper                  one has sent its results                 held.MAX_HOLD_S
12    a borrower                it answers the loan                      SILENCE_S of silence
13    another version           its last replica has stopped             no limit
14    its time                  this replica's wall clock reaches it     the delay, or an hour
15    an untried replica        one has a slot                           see retries.py
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache, partial
from itertools import islice
from math import ceil, inf
from operator import attrgetter

import attrs

from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.groups import (
    MAX_REPLICAS,
    MAX_REPORT_RANGES,
    ForwardedBundle,
    Mark,
    Positions,
    Process,
    Report,
    Suspicion,
)
from plumtree_quic.messages.job_stores import MAX_KEPT_S
from plumtree_quic.messages.signed import Range
from plumtree_quic.queues.protocol.replica import failures, horizon, sleepers, spares
from plumtree_quic.queues.protocol.replica.assigner import SLICE_MESSAGES, Assigner
from plumtree_quic.queues.protocol.replica.backlog import Backlog, Declined, Entry, Parcel
from plumtree_quic.queues.protocol.replica.barriers import BARRIER_TIMEOUT_S, Barriers
from plumtree_quic.queues.protocol.replica.forwarder import FORWARD_DELAY_S, MAX_BACKLOG_AGE_S
from plumtree_quic.queues.protocol.replica.handover import Handover
from plumtree_quic.queues.protocol.replica.holders import (
    count_lost_hidden,
    delayed_and_declined,
    queue_hidden,
    requeue_declined,
    settle_declined,
    trim_hidden,
)
from plumtree_quic.queues.protocol.replica.isolation import Isolation
from plumtree_quic.queues.protocol.replica.key_check import KeyCheck
from plumtree_quic.queues.protocol.replica.loans import Loans, Terms
from plumtree_quic.queues.protocol.replica.members import (
    Arrivals,
    InTransit,
    IsKept,
    ReplicaContext,
)
from plumtree_quic.queues.protocol.replica.peer import PeerReplica
from plumtree_quic.queues.protocol.replica.reservations import MAX_RESERVATION_S
from plumtree_quic.queues.protocol.replica.retries import Retries
from plumtree_quic.queues.protocol.replica.schedule import Schedule, describe
from plumtree_quic.queues.protocol.replica.slots import Slots
from plumtree_quic.queues.protocol.replica.spares import Spares
from plumtree_quic.queues.protocol.replica.witnesses import Witnesses

# Lets replicas that start together find each other in the member list.
STARTUP_DELAY_S = 0.5
SWEEP_INTERVAL_S = 1.0
STALL_S = 3.0
SILENCE_S = 30.0
# A declined message stops waiting for its turn if its decliner and its holder both stall this long.
DEADLOCK_S = 5.0
# How long the first replicas of a durable group wait for job stores; see rule 8. The keepers' calls
# cannot end this wait: any publisher may be the only one to know that their jobs are done.
RECOVERY_S = 2.0
# Different publishers' messages can be put in order only once all have arrived.
MAX_RECOVERY_S = 8.0
RECOVERY_POLL_S = 0.05
# How often a leaving replica checks that job stores still have the due jobs that it leaves asleep.
LEFT_ASLEEP_POLL_S = 0.25
# The messages of a key keep their order across publishers if they are published this far apart.
KEY_ORDER_S = 0.5
# A durable group remembers an idle stream's results for as long as its publisher could offer the
# jobs again. Beyond the first number of streams it does so for a day, and beyond the second, only
# for as long as any other group.
MAX_OLD_STREAMS = 5_000
MAX_IDLE_STREAMS = 50_000
# Job stores fill only this share of the backlog, which leaves space for new messages.
ROOM_SHARE = 0.5
# Rule 10 begins at the first share, which leaves space for what other replicas forward. It ends at
# the second, which the backlog reaches only once the job stores have caught up.
DEFER_SHARE = 0.9
RESUME_SHARE = 0.25
# If more than this waits behind barriers, job stores have too little room to send the earlier jobs.
CLOGGED_SHARE = (RESUME_SHARE + ROOM_SHARE) / 2
# For each stream of a plain group. A durable one lists as many as its backlog can have, because it
# may finish all of that while a job store is away.
MAX_DROPPED_RANGES = 8_192

_delivered_counter_of = attrgetter("delivered_counter")


@attrs.define(eq=False, repr=False)
class Replica:
    """One replica.

    After any input, call `resume`, then `take` until it returns None, then `lend`. Finally, recheck
    `deadline`.

    Args:
        max_messages, max_bytes: the limits of the backlog.
        memory_s: how long an idle stream is remembered. It must exceed the age of any gossip.
        is_keyed: whether messages can share a key.
        is_fifo: whether each publisher's messages must start in order.
        arrivals: None if messages are never in transit.
        is_durable: whether job stores hold the group's jobs.
        is_kept: whether a job store offers a stream's messages again, or reports their loss.
        isolation: shared by all groups of the node.
        is_in_outbox: whether a live publisher or keeper holds a stream's jobs until there is room.
        is_declared: whether that publisher or keeper has declared the group.
        has_history: whether job stores can have jobs or results from before this replica.
        outlives_publisher: whether a stream's messages are still kept if its publisher stops.
        on_drop: receives each message that is dropped from the backlog, and the reason. The message
            is still asleep if it was before.
        add_spares: passes the spare bundles of a replica that is gone to `receive`.
        max_retrying: how many messages may wait for a retry without a slot.
        is_paused: whether `take` will not be called for a while.
        max_attempts: `retries` + 1, or inf with `retry_for`.
        wall_ms: returns the Unix time in milliseconds.

    Attributes:
        counts: the messages that were "handled", "taken_over", "lent" and "borrowed" here, and the
            dropped ones by reason: "overflow", "poison", "abandoned" or "declined".
        is_recovering: whether it still waits for job stores to call.
        is_ready: whether the first view was confirmed.
        is_standby: whether the group is full, so that this replica does nothing.
        blocked_since: since when work has waited for a declined message, or inf.
        ownerless_topic: the topic of the oldest message, if no replica can handle it.
        version: increases with each change that a leaving replica must pass on.
        finished_at: when a message was last finished, here or at another replica.
        last_handled: the same without the dropped messages, and when that message had arrived.
        is_overflowing: whether jobs that are not declared have had to wait in their outbox, since
            the backlog was last below ROOM_SHARE.
    """

    _members: ReplicaContext
    _concurrency: int
    _max_messages: int
    _max_bytes: int
    _memory_s: float
    _is_keyed: bool = False
    _is_fifo: bool = False
    _arrivals: Arrivals | None = None
    _is_durable: bool = False
    _is_kept: IsKept = lambda *_: False
    _isolation: Isolation = attrs.field(factory=Isolation)
    _is_in_outbox: Callable[[Process], bool] = lambda _: False
    _is_declared: Callable[[Process], bool] = lambda _: False
    _has_history: Callable[[], bool] = lambda: True
    _outlives_publisher: Callable[[Process], bool] = lambda _: False
    _on_drop: Callable[[Entry, str], None] = lambda *_: None
    _add_spares: Callable[[NodeId, Sequence[ForwardedBundle], float], None] = lambda *_: None
    _max_retrying: int = 0
    _is_paused: Callable[[], bool] = lambda: False
    _max_attempts: float = 1
    _wall_ms: Callable[[], int] = lambda: 0
    is_recovering: bool = attrs.field(init=False)
    loans: Loans = attrs.field(init=False)
    spares: Spares = attrs.field(init=False)
    backlog: Backlog = attrs.field(factory=Backlog)
    witnesses: Witnesses = attrs.field(factory=Witnesses)
    peers: dict[Process, PeerReplica] = attrs.field(factory=dict)
    counts: Counter[str] = attrs.field(factory=Counter)
    is_ready: bool = False
    is_standby: bool = False
    is_leaving: bool = False
    blocked_since: float = inf
    ownerless_topic: str | None = None
    version: int = 0
    finished_at: float = -inf
    last_handled: tuple[float, float] | None = None
    is_overflowing: bool = False
    _recovered_at: float = inf
    _recovery_began_at: float | None = None
    _view: int = 1
    _counter: int = 0
    _starts_at: float = inf
    _has_started: bool = False
    _is_stopped: bool = False
    _is_deferring: bool = False
    _is_clogged: bool = False
    # By how much the backlog may exceed its limits, until it first fits after joining (rule 10).
    _extra_count: int = 0
    _extra_bytes: int = 0
    # The first and last deferred message still awaited, and since when a job store could send them.
    _deferred: dict[Process, tuple[int, int, float]] = attrs.field(factory=dict)
    _active_at: float = inf
    _progress_at: float = -inf
    _sweep_at: float = -inf
    _horizon_check_at: float = inf
    _wake_at: float = inf
    # Since this Unix time, it leaves new jobs with keys to the next replica. See `_wake_due`.
    _wakes_until_ms: float = inf
    _own_horizon: dict[Process, int] = attrs.field(factory=dict)
    # For each publisher, the epoch and number of the latest message that has bypassed FIFO order.
    _forwarded: dict[MemberKey, tuple[int, int]] = attrs.field(factory=dict)
    _key_check: KeyCheck = attrs.field(factory=KeyCheck)
    _schedule: Schedule = attrs.field(init=False)
    _assigner: Assigner = attrs.field(init=False)
    _handover: Handover = attrs.field(init=False)
    _retries: Retries = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.is_recovering = self._is_durable
        self.spares = Spares(self._max_messages, self._max_bytes)
        self._schedule = Schedule(Slots(self._concurrency, self._max_retrying), self._isolation)
        barriers = Barriers(lambda origin, at: self.backlog.last_sent_before(origin, *at))
        self._assigner = Assigner(self._members, self._schedule, self._is_keyed, barriers)
        self._handover = Handover(self._assigner, self._is_kept, self._is_durable)
        self.loans = Loans(
            members=self._members,
            schedule=self._schedule,
            assigner=self._assigner,
            may_share=self._may_share,
            is_staying=self._is_staying,
            is_paused=self._is_paused,
            counts=self.counts,
            max_attempts=self._max_attempts,
        )
        self._retries = Retries(
            members=self._members,
            schedule=self._schedule,
            assigner=self._assigner,
            loans=self.loans,
            may_share=self._may_share,
            is_staying=self._is_staying,
            max_early=self._max_messages,
        )

    # --- joining and leaving ----------------------------------------------------------------------

    def start(self, now: float) -> None:
        """Join the group. Call this once the node has the member list."""
        self._starts_at = now + STARTUP_DELAY_S

    def leave(self, now: float) -> None:
        """Begin to hand over."""
        self.is_leaving = True
        self._update_reservations(now)
        self._isolation.is_enabled = False
        self.new_view()
        self._handover.begin(self._view, now)

    def ignore_later_messages(self, now: float, held_back: Iterable[Parcel]) -> None:
        """See `Handover.ignore_later_messages`."""
        self._handover.ignore_later_messages(self.backlog, held_back, now)
        if self._is_keyed and self._is_durable:
            self._wakes_until_ms = min(self._wakes_until_ms, self._wall_ms())

    def stop_calls(self) -> None:
        """Note that `take` will not be called again."""
        self._is_stopped = True
        self._update_stop_rank()

    def _update_stop_rank(self) -> None:
        if not (self.is_leaving and self._is_stopped) or self._schedule.running:
            return
        peers = self.active_peers()
        if self._handover.update_stop_rank(peers, self._view + 1):
            self.new_view()

    def may_stop(self, held_back: Iterable[Parcel], now: float, *, is_stopped: bool) -> bool:
        """See `Handover.may_stop`."""
        return self._handover.may_stop(
            self.backlog,
            self.active_peers(),
            self._needed(held_back),
            now,
            version=self.version,
            finished_at=self.finished_at,
            is_stopped=is_stopped,
        )

    def end_handover(self, now: float) -> None:
        """See `Handover.end`."""
        self._handover.end(now)

    def count_lost(
        self, in_transit: Iterable[InTransit], is_taken: Callable[[Entry], bool] = lambda _: False
    ) -> int:
        """See `Handover.count_lost`. A standby replica would not have kept what is in transit."""
        expected = () if self.is_standby else in_transit
        return self._handover.count_lost(self.backlog, self.active_peers(), expected, is_taken)

    def hold(self, must_wait: Callable[[Entry], bool] | None) -> None:
        """Start none of these messages, or take over from another version if it is None."""
        if self.is_holding != (must_wait is not None):
            self._report_now()
        self._assigner.must_wait = must_wait
        self._assigner.restart()
        if must_wait is None:
            self.is_recovering = True
            self._recovery_began_at = None
            self._recovered_at = inf

    @property
    def is_holding(self) -> bool:
        """Whether another version has the turn."""
        return self._assigner.must_wait is not None

    @property
    def is_working(self) -> bool:
        """Whether it waits neither for job stores nor for another version."""
        return not (self.is_recovering or self.is_holding)

    @property
    def is_version_working(self) -> bool:
        """Whether this replica works, or another that stays."""
        return self.is_working or any(
            peer.latest and not (peer.latest.is_recovering or peer.is_leaving)
            for peer in self.active_peers()
        )

    @property
    def has_started(self) -> bool:
        """Whether the node has had the member list for a moment, and the replica has joined."""
        return self._has_started

    @property
    def process(self) -> Process:
        """This replica."""
        local_id, epoch = self._members.local()
        return member_key(local_id), epoch

    def alive(self) -> set[Process]:
        """Return this replica, and the active ones that it has heard from."""
        peers = self.peers.items()
        return {self.process, *(each for each, peer in peers if peer.latest and not peer.is_silent)}

    def active_peers(self) -> list[PeerReplica]:
        """Return the other replicas, except silent ones."""
        return [peer for peer in self.peers.values() if not peer.is_silent]

    @property
    def awaits_large_message(self) -> bool:
        """Whether another replica is still receiving a large message that this one has missed."""
        return any(peer.defers_readiness for peer in self.active_peers())

    def has_other_owner(self, entry: Entry) -> bool:
        """Whether another replica would handle a message if this one gave it back."""
        return self._assigner.has_other_owner(entry)

    def is_held_elsewhere(self, entry: Entry) -> bool:
        """Whether another replica has a message, and has not declined it."""
        return any(
            not each.lacks(entry.stream, entry.seq, entry.seq) for each in self.active_peers()
        )

    # --- messages ---------------------------------------------------------------------------------

    @property
    def waiting_count(self) -> int:
        """How many of this replica's own messages have not started, at most. Thread-safe."""
        if self._assigner.is_busy:
            return max(0, len(self.backlog.entries) - len(self._schedule.running))
        return self._schedule.waiting_count + self._assigner.reservations.parked_count

    @property
    def has_lent(self) -> bool:
        """See `Schedule`. Thread-safe."""
        return self._schedule.has_lent

    def needs(self, stream: Process, first: int, last: int) -> bool:
        """Whether any of these messages is missing. While joining, other replicas supply them."""
        return self.is_ready and self.received_through(stream, first) < last

    def received_through(self, stream: Process, seq: int) -> int:
        """Return the last of the consecutive received messages from `seq`, or seq - 1."""
        state = self.backlog.streams.get(stream)
        return seq - 1 if state is None else state.received.end_of(seq)

    def is_gap(self, stream: Process, first: int, last: int) -> bool:
        """Like `needs`, but false for the messages of the horizon that are yet to be forwarded."""
        is_missed = first <= self._own_horizon.get(stream, 0)
        if is_missed and self._assigner.barriers.holds(stream, last):
            return False
        if any(last <= peer.horizon_at_merge.get(stream, 0) for peer in self.active_peers()):
            return False  # that replica gets them in order, or reports them
        return self.needs(stream, first, last)

    def _needed(self, parcels: Iterable[Parcel]) -> Iterator[Parcel]:
        return (each for each in parcels if self.needs(each.stream, each.first, each.last))

    def defer(self, parcel: Parcel, now: float) -> bool:
        """Return whether a parcel from gossip is left to its job store. If not, call `receive`."""
        stream = parcel.stream
        is_too_late = self.is_leaving and self._handover.is_too_late(parcel, self.active_peers())
        if is_too_late and self._is_in_outbox(stream) and not self._outlives_publisher(stream):
            return True  # or a stopping publisher would count it as taken, and raise no error
        self._is_deferring = not self.room(RESUME_SHARE if self._is_deferring else DEFER_SHARE)
        would_clog = parcel.stream in self._deferred and not self.room(RESUME_SHARE)
        is_full = would_clog or (self._is_deferring and self._is_declared(parcel.stream))
        is_full = is_full or self.would_overflow(len(parcel.entries), parcel.size)
        return is_full and self._leave_to_job_store(parcel, now)

    def defer_if_full(self, parcel: Parcel, now: float) -> bool:
        """Like `defer`, for a forwarded parcel. Its sender has it, and forwards it again."""
        is_full = self.would_overflow(len(parcel.entries), parcel.size)
        return is_full and self._leave_to_job_store(parcel, now)

    def would_overflow(self, count: int, size: int) -> bool:
        """Whether these messages do not fit in the backlog now, but would in an empty one.

        A bundle cannot be split, so one with more jobs than the limit fits in a half-empty backlog.
        """
        if size > self._max_bytes:
            return False
        if count > self._max_messages:
            return not self.room(ROOM_SHARE) or self._is_overfull(0, size)
        return self._is_overfull(count, size)

    def _leave_to_job_store(self, parcel: Parcel, now: float) -> bool:
        if not self._is_in_outbox(stream := parcel.stream):
            return False
        self.backlog.streams[stream].updated_at = now
        self.is_overflowing |= not self._is_declared(stream)
        if self._is_keyed:
            first, last, since = self._deferred.get(stream, (parcel.first, parcel.last, now))
            self._deferred[stream] = min(first, parcel.first), max(last, parcel.last), since
        return True

    def _trim_deferred(self, now: float) -> None:
        """Forget the deferred messages that have arrived, or that nobody sends despite room."""
        for stream, (first, last, since) in list(self._deferred.items()):
            missing = self.received_through(stream, first) + 1
            if missing <= last and (missing > first or not self.room(ROOM_SHARE)):
                self._deferred[stream] = missing, last, now
            elif missing > last or now > since + BARRIER_TIMEOUT_S:
                del self._deferred[stream]

    def receive(
        self, parcel: Parcel, now: float, *, is_forwarded: bool = False, held_s: float = 0.0
    ) -> None:
        """Add a parcel with messages for the group, which FIFO order has held back for `held_s`."""
        if self.is_standby:
            return
        self._handover.on_parcel(parcel)
        if self.peers and parcel.first <= self.backlog.streams[parcel.stream].received.highest:
            for peer in self.peers.values():
                peer.forwarder.on_late_parcel(parcel)
        entries = self.backlog.add(parcel, now)
        if parcel.has_delays or self._retries.early:
            self._delay(entries, now)
        if parcel.keys and not self._is_keyed:
            self.loans.on_private(entries, self.peers.values())
        barriers = self._assigner.barriers
        is_reserved = parcel.stream[0] in self._assigner.reservations.active
        is_late = is_forwarded or (self._is_keyed and held_s > KEY_ORDER_S and not is_reserved)
        if is_forwarded and self._is_fifo and self._is_keyed:
            origin, epoch = parcel.stream
            position = (epoch, parcel.first)
            self._forwarded[origin] = max(position, self._forwarded.get(origin, position))
        elif forwarded := self._forwarded.get(parcel.stream[0]):
            is_late |= (parcel.stream[1], parcel.first) < forwarded
        if is_late and entries and not barriers.holds(parcel.stream, entries[0].seq):
            self._assigner.restart()  # they may be older than others of their key
        else:
            self._assigner.add(entries)
        self._share_received(parcel.stream, parcel.first, parcel.last)
        if self._is_durable and self._is_keyed and self._has_unaware_decliner(entries):
            self.new_view()  # it must wait for these again before they start
        if parcel.size > self._max_bytes:  # dropping older messages would not make it fit
            for entry in [each for each in entries if not each.is_done]:
                self._drop(entry, "overflow", now)
        self._drop_overflow(parcel, len(entries), now)
        if barriers.active and not self._has_room_to_wait():
            self._update_barriers(now)
        elif is_reserved:
            self._update_reservations(now)

    def _drop_overflow(self, parcel: Parcel, added_count: int, now: float) -> None:
        if added_count and not self.is_ready and self._is_in_outbox(parcel.stream):
            self._extra_count = min(self._max_messages, self._extra_count + added_count)
            self._extra_bytes = min(self._max_bytes, self._extra_bytes + parcel.size)
        if added_count > self._max_messages and self._is_in_outbox(parcel.stream):
            return  # see `would_overflow`
        while self._is_overfull(-self._extra_count, -self._extra_bytes) and self.backlog.oldest:
            self._drop(self.backlog.oldest, "overflow", now)

    def _has_unaware_decliner(self, entries: Sequence[Entry]) -> bool:
        """Whether a reader of their topic has declined new messages, and cannot see their keys."""
        return any(
            peer.has_declined(each) and not peer.may_read(each) and peer.may_read_any([each.topic])
            for peer in self.peers.values()
            if peer.declined
            for each in entries
        )

    def reserve_keys(self, parcel: Parcel, first_seen_at: float, now: float) -> None:
        """Note a parcel that FIFO order holds back, and when its stream's first bundle arrived."""
        expires_at = first_seen_at + MAX_RESERVATION_S
        if self._is_keyed and now < expires_at:
            for entry in parcel.entries.values():
                if self._is_waiting(entry.stream, entry.seq):
                    self._assigner.reservations.add(entry, expires_at)

    def _is_waiting(self, stream: Process, seq: int) -> bool:
        # Without job stores, the last replicas would lose what they have not started in time.
        if self.is_leaving and (not self._is_durable or self._are_own_messages_at_risk()):
            return False
        # A wait for room reserves no key, which would hold up the jobs that must make that room.
        if stream in self._deferred:
            return False
        if self.received_through(stream, seq) < seq:
            return True
        if not self.room(ROOM_SHARE):
            return False
        barriers = self._assigner.barriers
        entries = self.backlog.between(stream, seq, seq)
        return barriers.holds(stream, seq) or any(map(barriers.holds_delayed, entries))

    def _update_reservations(self, now: float) -> None:
        self._assigner.update_reservations(self._is_waiting, now)

    def wait_behind(
        self, held_back: Iterable[Parcel], now: float, awaited: Positions = ()
    ) -> set[MemberKey]:
        """Keep forwarded and offered messages from overtaking those that are in transit here.

        A new replica or a job store can send a publisher's later messages without its earlier ones,
        which are incomplete, held back for FIFO order, deferred or `awaited`. Returns the
        publishers that are held up. While there are any, call this at each `advance`.
        """
        positions = [(each.stream, each.first) for each in self._needed(held_back)]
        positions += awaited
        self._trim_deferred(now)
        positions += [(stream, first) for stream, (first, _, _) in self._deferred.items()]
        if self._is_fifo and self._arrivals is not None:
            streams = self.backlog.streams
            positions += [
                (stream, seq)
                for stream, seq in self._arrivals.incomplete()
                if not (stream in streams and streams[stream].received.covers(seq, seq))
            ]
        barriers = tuple(sorted(positions)) if self._is_keyed else ()
        if self._assigner.barriers.set(self.process, barriers, now):
            self._update_barriers(now)
        return {origin for (origin, _), _ in barriers}

    def _is_overfull(self, added_count: int = 0, added_bytes: int = 0) -> bool:
        backlog = self.backlog
        count = len(backlog.entries) + len(backlog.asleep.entries) + added_count
        return count > self._max_messages or backlog.size + added_bytes > self._max_bytes

    def decline(self, sender: NodeId, report: Report, forwarded: Declined) -> None:
        """Decline what `receive` did not get of a bundle in `report`. Call after `on_report`."""
        self.decline_from((member_key(sender), report.epoch), forwarded)

    def decline_from(self, holder: Process, forwarded: Declined) -> None:
        """Like `decline`, for a bundle in an earlier report. Its holder may be gone by now."""
        stream = forwarded.stream
        span = (forwarded.first, forwarded.last)
        peer = self.peers.get(holder)
        for held in [span] if peer is None else peer.held(stream, *span):
            for first, last in self.backlog.streams[stream].received.missing(*held):
                self.backlog.decline(forwarded._replace(first=first, last=last))
                self._share_received(stream, first, last)
                self._report_now()

    def _share_received(self, stream: Process, first: int, last: int) -> None:
        if not (peers := self.active_peers()):
            return
        state = self.backlog.streams[stream]
        # The whole last range includes bundles on other topics, which keeps the peer's set compact.
        received = state.received.within(min(first, state.received.start_of(last)), last)
        declined = state.declined.within(first, last)
        for peer in peers:
            peer.unsent_declined.add(stream, declined)
            peer.unsent_received.add(stream, received)

    def skip(self, stream: Process, first: int, last: int, now: float) -> None:
        """Note messages on other topics."""
        self.backlog.streams[stream].updated_at = now
        self.backlog.mark_done(stream, first, last)

    def take(self, now: float) -> tuple[Entry, Suspicion] | None:
        """Return a message to handle now, or to give up if it is poison."""
        self._check_stall(now)
        peers = self.active_peers()
        schedule = self._schedule
        if not self._may_work(peers):
            return None
        self.is_ready = True
        if self._assigner.barriers.active and self._may_leave_backlog():
            return None  # the barrier can hide an earlier message of any key
        declined = self._check_declined(now) if self.backlog.declined else None
        if self._retries.is_used:
            self._retries.route(self.backlog, peers, now)
        was_withholding = schedule.is_withheld is not None
        entry = schedule.take(
            self.backlog,
            declined,
            self._delivered_counter(peers, now),
            self._counter + 1,
            now,
            is_complete=not self._assigner.is_busy,
        )
        if was_withholding and schedule.is_withheld is None:
            self.new_view()  # the decliners stop, and report the keys that they are running
        self._send_awaited(now)
        if entry is None:
            self.loans.offer_slots(peers, now)
            return None
        return entry, schedule.running[entry]

    def lend(self, now: float) -> None:
        """Lend the messages for which there is no slot, and the retries that have failed here."""
        if self._retries.is_used:
            self._retries.route(self.backlog, self.active_peers(), now)
        if not self._is_keyed:
            self.loans.lend(self.backlog, self.peers.values(), now)

    def _is_staying(self) -> bool:
        return not (self.is_leaving or self._is_stopped or self.is_holding)

    def _may_share(self) -> bool:
        is_settled = self._is_staying() and not self._assigner.is_busy
        return is_settled and self._may_work(self.active_peers())

    def rest(self, entry: Entry) -> bool:
        """See `Schedule.rest`."""
        return self._schedule.rest(entry)

    def request_slot(self, entry: Entry) -> None:
        """Note that a resting message's retry is due, so that `resume` returns it."""
        self._schedule.slots.due[entry] = None

    def resume(self, now: float) -> list[Entry]:
        """See `Schedule.resume`."""
        delivered = self._delivered_counter(self.active_peers(), now)
        resumed = self._schedule.resume(delivered, self._counter + 1, now)
        self._send_awaited(now)
        return resumed

    @property
    def is_group_stopping(self) -> bool:
        """Whether all replicas are leaving."""
        return self.is_leaving and all(peer.is_leaving for peer in self.active_peers())

    def _may_leave_backlog(self) -> bool:
        held = (stream for stream, state in self.backlog.streams.items() if state.parcels.held)
        is_all_kept = self.is_group_stopping and all(map(self._is_kept, held))
        return is_all_kept and not self._are_own_messages_at_risk()

    def _are_own_messages_at_risk(self) -> bool:
        """Whether the replicas have published messages whose only job stores stop with them."""
        streams = self.backlog.streams
        return self.is_group_stopping and any(
            each in streams and streams[each].parcels.held and not self._outlives_publisher(each)
            for each in (self.process, *self.peers)
        )

    def leaves_backlog_to_job_stores(self, now: float) -> bool:
        """Whether a lasting barrier has ended the work.

        Job stores send nothing to a leaving replica.
        """
        barriers = self._assigner.barriers
        return bool(barriers.active) and not barriers.is_moving(now) and self._may_leave_backlog()

    def _delivered_counter(self, peers: Sequence[PeerReplica], now: float) -> float:
        """Return the newest announcement that all replicas and witnesses have received."""
        delivered = min(map(_delivered_counter_of, peers), default=inf)
        if self.witnesses:
            delivered = min(delivered, self.witnesses.delivered_counter(now))
        return delivered

    def _send_awaited(self, now: float) -> None:
        """Hasten the announcement that the schedule waits for."""
        counter = self._schedule.awaited_counter
        if counter > self._counter:
            self._report_now()
        if self.witnesses:
            self.witnesses.wait_for(counter, now)

    def _check_declined(self, now: float) -> Declined | None:
        """Count the declined messages that are lost. Return the oldest that holds up later ones."""
        lost_count, holders = settle_declined(self.backlog, self.active_peers(), self._is_kept)
        self.counts["declined"] += lost_count
        may_deadlock = any(peer.latest and peer.latest.is_waiting for peer in holders)
        is_awaited = self._is_keyed and holders and not may_deadlock
        oldest = self.backlog.declined[0] if is_awaited else None
        may_wait = self._assigner.barriers.may_wait_for(oldest, now)
        return oldest if may_wait or not self._are_declined_withheld() else None

    def _are_declined_withheld(self) -> bool:
        """Whether no declined message can overlap with a call here."""
        return all(
            peer.latest and peer.latest.is_withholding
            for peer in self.peers.values()
            if not peer.is_silent
        )

    def _update_withholding(self) -> None:
        """Promise to start no declined message, in case a barrier keeps a decliner waiting."""
        schedule = self._schedule
        peers = self.active_peers()
        if not any(peer.latest and peer.latest.is_waiting for peer in peers):
            if schedule.is_withheld:
                schedule.is_withheld = None
                self._report_now()
            return
        # Without room, this replica ignores the barriers that the others have.
        may_have_barrier = self._assigner.barriers.active or not self.room(ROOM_SHARE)
        if schedule.is_withheld or not may_have_barrier or self._assigner.is_busy:
            return
        if not any(self._is_declined(entry) for entry, _ in schedule.listing()):
            schedule.is_withheld = self._is_declined
            self._report_now()

    def _is_declined(self, entry: Entry) -> bool:
        return any(peer.has_declined(entry) for peer in self.peers.values() if peer.declined)

    def finish(self, entry: Entry, now: float, *, is_handled: bool) -> None:
        """End a message from `take`. If it was not handled, it stays in the backlog."""
        level = self._schedule.running[entry]
        self._schedule.finish(entry, self._counter + 1, now)
        self._key_check.finished.append(entry)
        if self._is_declined(entry):
            self._progress_at = now
        self.version += 1
        if not is_handled:
            # If it is left to another replica and that one leaves too, it may run here again.
            entry.is_given_back = self.is_leaving and not self.has_other_owner(entry)
            mark = Mark(entry.stream, None, Suspicion.TAKEN_OVER)
            readers = [peer for peer in self.active_peers() if peer.may_read(entry)]
            self.share_mark(mark, [(entry.seq, entry.seq)], readers)
            self._assigner.restart()
        elif level is Suspicion.POISON:
            self.counts["poison"] += 1
            self._mark_done(entry, now)
        else:
            self.counts["handled"] += 1
            self.counts["taken_over"] += level is not Suspicion.NONE
            self._mark_done(entry, now)
        if self.is_leaving or not is_handled or self._schedule.awaited_counter > self._counter:
            self._report_now()

    def _mark_done(self, entry: Entry, now: float) -> None:
        self.finished_at = now
        if entry.is_dropped:
            self.backlog.mark_dropped(entry.stream, entry.seq, entry.seq)
        else:
            self.last_handled = now, entry.arrived_at
            if entry.is_dead_lettered:
                self.backlog.streams[entry.stream].dead_lettered.add(entry.seq, entry.seq)
        for peer in self.active_peers():
            queue = peer.unsent_done if peer.may_read(entry) else peer.delayed_done
            queue[entry.stream].add(entry.seq, entry.seq)
        self.skip(entry.stream, entry.seq, entry.seq, now)

    def _drop(self, entry: Entry, reason: str, now: float) -> None:
        self.counts[reason] += 1
        self._on_drop(entry, reason)
        entry.is_dropped = True
        self._mark_done(entry, now)

    def share_mark(self, mark: Mark, ranges: Sequence[Range], peers: Sequence[PeerReplica]) -> None:
        """Mark messages, and tell these replicas."""
        for first, last in ranges:
            self.backlog.mark(mark, first, last)
        for peer in peers:
            peer.queue_mark(mark, ranges)

    # --- sleeping messages and retries (see sleepers.py and retries.py) ---------------------------

    def has_room_to_sleep(self, share: float = sleepers.MAX_SHARE) -> bool:
        """Whether the sleeping messages use less than this share of the backlog."""
        asleep = self.backlog.asleep
        is_few = len(asleep.entries) < share * self._max_messages
        return is_few and asleep.size < share * self._max_bytes

    def _delay(self, entries: Sequence[Entry], now: float) -> None:
        """Put the new messages to sleep that are not due yet."""
        now_ms = self._wall_ms()
        for entry in [each for each in entries if each.due_ms > now_ms]:
            has_room = self.has_room_to_sleep()
            self.backlog.put_to_sleep(entry, entry.due_ms)
            if not has_room:
                self._drop(entry, "overflow", now)
        self._retries.on_arrival(self.backlog, entries, now, now_ms)
        self._update_wake_at(now)

    def _update_wake_at(self, now: float) -> None:
        next_ms = self.backlog.asleep.next_ms
        wait_s = (next_ms - self._wall_ms()) / 1000
        is_left_asleep = wait_s <= 0 and next_ms > self._wakes_until_ms
        self._wake_at = now + (LEFT_ASLEEP_POLL_S if is_left_asleep else wait_s)

    def _wake_due(self, now: float) -> None:
        """Schedule a slice of the messages whose time has come."""
        due: list[Entry] = []
        for entry in islice(self._due_sleepers(), SLICE_MESSAGES):
            self.backlog.wake(entry)
            entry.retry_at = now
            if not self.is_leaving:  # or the hand-over would not be responsible for it
                entry.arrived_at = now
            due.append(entry)
        self._assigner.add(due)
        self._update_wake_at(now)

    def _due_sleepers(self) -> Iterator[Entry]:
        """Yield the messages to wake. Wake each before asking for the next.

        A job could overtake a new one of its key that this replica leaves to the next. It then
        stays asleep, unless it would be lost.
        """
        now_ms = self._wall_ms()
        asleep = self.backlog.asleep
        while entry := asleep.first_due(min(now_ms, self._wakes_until_ms)):
            yield entry
        if asleep.first_due(now_ms) is None:
            return
        is_kept = cache(self._outlives_group)
        at_risk = (
            entry
            for entry, parcel in asleep.entries.items()
            if entry.due_ms <= now_ms and not (parcel.is_declared or is_kept(entry.stream))
            if not self.backlog.streams[entry.stream].is_kept(entry.seq)
        )
        yield from sorted(at_risk, key=attrgetter("time_ms", "stream", "seq"))

    def _outlives_group(self, stream: Process) -> bool:
        """Whether a job store offers a stream's jobs again after all replicas have stopped."""
        is_replica = stream == self.process or stream in self.peers
        return self._outlives_publisher(stream) if is_replica else self._is_kept(stream)

    def _unblock_declining_peers(self, now: float) -> None:
        """Keep the delayed jobs that a peer has declined from holding up its earlier ones."""
        for peer in self.active_peers():
            is_waiting = peer.latest is not None and peer.latest.is_waiting
            entries = delayed_and_declined(self.backlog, peer) if is_waiting else ()
            if peer.takes_due_times:
                peer.tell_due_times(entries)
                continue
            for entry in [each for each in entries if each.is_asleep]:
                self._drop(entry, "declined", now)

    def on_failed(self, entry: Entry, now: float) -> None:
        """Note a failed attempt that is not the last."""
        self.loans.on_attempt(entry, now, has_failed=True)
        if not self._is_keyed:
            self._retries.on_failed(entry)

    def can_move(self, entry: Entry, now: float) -> bool:
        """Whether to `release` a running message, now that its retry is due."""
        if self._is_keyed or entry.is_done:
            return False
        return self._retries.can_move(self.backlog, entry, self.active_peers(), now)

    def release(self, entry: Entry, now: float, due_ms: int) -> None:
        """Instead of `finish`, leave a message's next attempt to its owner, at a Unix time or 0."""
        self._schedule.finish(entry, self._counter + 1, now)
        self.version += 1
        self._report_now()
        if entry.is_done:
            return
        if due_ms:
            self.backlog.put_to_sleep(entry, due_ms)
            self._update_wake_at(now)
        elif self._assigner.owner_of(entry) == self._members.local()[0]:
            self._schedule.requeue(entry)
        self._retries.tell(entry, self.active_peers())

    # --- job stores (see answers.py) --------------------------------------------------------------

    def room(self, share: float, added_bytes: int = 0) -> int:
        """Return how many messages may be added before this share of the backlog is used.

        The share is one of the space that sleeping messages leave, since they make no room soon.
        """
        backlog = self.backlog
        asleep = backlog.asleep
        if backlog.size - asleep.size + added_bytes >= share * (self._max_bytes - asleep.size):
            return 0
        limit = ceil(share * (self._max_messages - len(asleep.entries)))
        return max(0, limit - len(backlog.entries))

    def share_done(self, stream: Process, ranges: Sequence[Range], now: float) -> None:
        """Note what earlier replicas have done, and tell the others."""
        state = self.backlog.streams[stream]
        state.is_shared = True
        for first, last in [span for each in ranges for span in state.done.missing(*each)]:
            self.skip(stream, first, last, now)
            for peer in self.active_peers():
                peer.unsent_done[stream].add(first, last)

    def share_on_disk(self, stream: Process) -> None:
        """Note that a restarted publisher still has a stream. It asks only one replica."""
        state = self.backlog.streams.get(stream)
        if state is not None and not state.is_on_disk:
            state.is_on_disk = True
            for peer in self.active_peers():
                peer.unsent_received.add(stream, state.received.ranges())

    def share_kept(self, stream: Process, first: int, last: int) -> None:
        """Note that a keeper has asked about messages. It asks only one replica."""
        state = self.backlog.streams.get(stream)
        if state and state.extend_kept(first, last) and (seq := state.parcels.held.highest):
            self._share_received(stream, seq, seq)

    def set_barriers(self, caller: NodeId, barriers: Positions, now: float) -> None:
        """Replace a job store's barriers. Without keys, there is no order to preserve."""
        if not self._is_keyed:
            return
        # A replica that has left can no longer lift the barriers that it passed on for this caller.
        has_changed = self._assigner.barriers.supersede(member_key(caller), self._members.has_left)
        has_changed |= self._assigner.barriers.set(caller, barriers, now)
        if has_changed:
            self.version += 1
            self._update_barriers(now)
            self._report_now()

    def _update_barriers(self, now: float) -> None:
        barriers = self._assigner.barriers
        previous = barriers.active
        self._assigner.update_barriers(now, has_room=self._has_room_to_wait())
        if previous and not barriers.active and self._is_durable and self.is_group_stopping:
            self._assigner.restart()  # the released messages can precede others that have waited
        self._update_reservations(now)

    def _has_room_to_wait(self) -> bool:
        """Whether barriers apply. Job stores get room again as the jobs before them finish.

        Unless gossip is deferred anyway, one slow key must not hold up its publisher's new jobs.
        """
        will_have_room = self._deferred and not (self._is_clogged or self.is_leaving)
        return self.room(1.0 if will_have_room else ROOM_SHARE) > 0

    def _check_clogged(self) -> None:
        count, size = self._assigner.barriers.load_behind(self.backlog)
        self._is_clogged = max(count / self._max_messages, size / self._max_bytes) > CLOGGED_SHARE

    def announce(self) -> tuple[int, Iterable[tuple[Entry, Suspicion]]]:
        """Return the counter for an answer, and the running and claimed messages."""
        self._counter += 1
        return self._counter, self._schedule.listing()

    def _check_recovery(self, now: float) -> None:
        peers = self.active_peers()
        # While a replica that has crashed is still a member, job stores may be calling that one.
        if self._is_confirmed(peers):
            wait_s = RECOVERY_S if self._has_history() else 0.0
            self._recovered_at = min(self._recovered_at, now + wait_s)
            working = [peer for peer in peers if peer.latest and not peer.latest.is_recovering]
            if working:
                self._recovered_at = now
            # Job stores send nothing to a leaving replica, so it may lack part of the backlog.
            if self._recovery_began_at is None and all(peer.is_leaving for peer in working):
                self._recovery_began_at = now
        if now < self._recovered_at:
            return
        self._update_barriers(now)
        began_at = self._recovery_began_at
        may_wait = began_at is not None and now < began_at + MAX_RECOVERY_S
        if may_wait and self._assigner.barriers.is_moving(now):
            self._recovered_at = now + RECOVERY_POLL_S
        else:
            self.is_recovering = False
            self._recovered_at = inf
            self._report_now()

    # --- views ------------------------------------------------------------------------------------

    def new_view(self) -> None:
        """Reassign the backlog, and wait for fresh reports."""
        self._view += 1
        self.version += 1
        self._assigner.set_view(
            self._view,
            self.active_peers(),
            is_leaving=self.is_leaving,
            stop_rank=self._handover.stop_rank,
        )
        self.loans.on_view(self._counter)
        self.loans.cancel_unsent()
        self._update_remote_keys()
        self._report_now()

    def on_policy_changed(self, new_topics: tuple[str, ...]) -> None:
        """Begin a view. If topics have become readable, later messages wait for the hidden ones."""
        peers = self.active_peers()
        for peer in peers:
            peer.forwarder.reconsider()
        self.backlog.restore_declined()
        if new_topics:
            queue_hidden(self.backlog, peers, new_topics)
        self.new_view()

    def _is_confirmed(self, peers: Sequence[PeerReplica]) -> bool:
        return self._has_started and not [
            each for each in peers if each.confirmed_view != self._view
        ]

    def _may_work(self, peers: Sequence[PeerReplica]) -> bool:
        return not self.is_recovering and self._is_confirmed(peers)

    def _report_now(self) -> None:
        for peer in self.peers.values():
            peer.is_urgent = True

    def _update_remote_keys(self) -> None:
        peers = self.active_peers()
        running = {key for each in peers for key in each.running_keys}
        self._schedule.set_remote_keys(running | self.loans.unanswered_keys(peers))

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
        self.peers[process] = PeerReplica(self._members, self._members.resolve(process), now)
        return True

    def _update_peers(self, now: float) -> None:
        """Add and remove peers according to the member list, and begin a view if any changed."""
        members = self._members
        has_changed = False
        advertisers = members.advertisers()[:MAX_REPLICAS]
        if not self._has_started and now >= self._starts_at:
            local_id, epoch = members.local()
            is_admitted = bool(self.peers) or (member_key(local_id), epoch) in advertisers
            if not is_admitted and not self.is_standby:
                self.backlog = Backlog()
            self._has_started = has_changed = is_admitted
            self.is_standby = not is_admitted
        if self._has_started:
            has_changed |= any([self._add_peer(each, now) for each in advertisers])  # noqa: C419
        reports = [peer.latest for peer in self.active_peers() if peer.latest]
        listed = {each for report in reports for each in report.replicas}.union(advertisers)
        for process, peer in list(self.peers.items()):
            node_id = members.resolve(process)
            is_gone = members.is_gone(process) or (node_id is None and peer.node_id is not None)
            if is_gone or not (peer.latest or process in listed):
                self._take_over(process, self.peers.pop(process), now)
            elif not peer.is_silent and now - peer.heard_at > SILENCE_S:
                self._take_over(process, peer, now)
            elif peer.node_id != node_id:
                peer.node_id = node_id
            else:
                continue
            has_changed = True
        if has_changed:
            self.new_view()

    def _take_over(self, process: Process, peer: PeerReplica, now: float) -> None:
        loans = self.loans.close_account(peer)
        if not peer.is_silent:
            peer.is_silent = True
            others = self.active_peers()
            self.backlog.restore_declined()
            if peer.stranded or self.spares:
                self._take_over_stranded(process, peer, others, now)
            # Job stores, and a replica that has left, report their own losses.
            if not (self._is_durable or self._members.has_left(process)):
                self.counts["declined"] += count_lost_hidden(self.backlog, peer, others)
            for mark, seqs in failures.marks_for(process, peer, self.backlog, loans).items():
                self.share_mark(mark, seqs.ranges(), others)
        # Its last results may have reached only some replicas.
        for other in self.peers.values():
            other.are_sets_wanted |= not peer.has_handed_over

    def _take_over_stranded(
        self, process: Process, peer: PeerReplica, others: Sequence[PeerReplica], now: float
    ) -> None:
        if (arrivals := self._arrivals) is None or peer.node_id is None:
            return
        in_transit = spares.find_in_transit(others, arrivals)
        self._add_spares(peer.node_id, self.spares.take(process, in_transit), now)
        if not self._is_durable:
            self.counts["declined"] += spares.count_lost(self.backlog, peer, others, arrivals)

    # --- reports from other replicas --------------------------------------------------------------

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
        process = (member_key(sender), report.epoch)
        has_changed = self._add_peer(process, now)
        peer = self.peers[process]
        peer.on_heard(now)
        if peer.declined and (report.running or report.done):
            self._progress_at = now
        if self._key_check.disagrees(report, self.backlog):
            peer.disagreed_at = now
        self._merge_sets(sender, peer, report, now)
        if report.retries and self._is_keyed:
            self.backlog.delay_declined(report.retries)
        elif report.retries:
            for row in report.retries:
                self._retries.on_row(self.backlog, sender, row, now, self._wall_ms())
            self._update_wake_at(now)
        previous = peer.latest
        if previous is not None and report.counter <= previous.counter:
            return
        is_new = previous is None or peer.is_silent
        has_changed |= peer.is_silent or peer.is_leaving != report.is_leaving
        has_changed |= peer.node_id is None or peer.stop_rank != report.stop_rank
        named_before = previous.replicas if previous else ()
        if report.replicas != named_before:
            peer.recent_replicas = named_before + report.replicas
        for named in sorted(set(report.replicas).difference(named_before)):
            # If it has just left, the sender has newer results than this report shows.
            has_changed |= self._add_peer(named, now) or self._members.is_gone(named)
        peer.node_id = sender
        peer.is_silent = False
        peer.latest = attrs.evolve(report, received=(), done=(), taken_over=(), bundles=())
        if report.defers_readiness or report.confirms:  # otherwise, it is still forwarding
            peer.defers_readiness = report.defers_readiness
        peer.set_running(report.running, is_complete=bool(report.confirms))
        if report.confirms and report.seen:
            self.loans.on_answer(self.backlog, peer, report.seen)
        self.loans.check_reader(self.backlog, peer, is_new=is_new)
        if report.confirms == self._view:
            peer.confirmed_view = self._view
            peer.are_sets_wanted = False
        if is_new:
            self.backlog.clear_marks(process)
            peer.queue_marks(self.backlog)
            self._retries.tell_all(self.backlog, peer)
        # An older process can subscribe late, and then has missed the earlier messages too.
        is_joining = report.is_starting or bool(report.horizon)
        if previous is None and self.is_ready and not is_joining and report.epoch < self.process[1]:
            peer.horizon_at_merge = dict(self._horizon())
        self._set_horizon(peer, report, now, is_first=previous is None)
        if is_new or previous is None or previous.view != report.view:
            self.loans.on_view(self._counter)
            if is_new or report.wants_sets:
                peer.queue_sets(self.backlog)
            requeue_declined(self.backlog, peer)
            peer.told_due_times.clear()
            peer.is_urgent = True
            peer.flush_delayed()
            peer.queue_parcels(self.backlog, now, now)
        if has_changed:
            self.new_view()
        self._update_remote_keys()
        barriers = self._assigner.barriers
        if barriers.set(process, report.barriers, now, may_lift=bool(report.confirms)):
            self._update_barriers(now)
        if self.is_recovering:
            self._check_recovery(now)
        if report.lent and not self._is_keyed:
            self.loans.borrow(self.backlog, peer, report, self._counter + 1, now)

    def _merge_sets(self, sender: NodeId, peer: PeerReplica, report: Report, now: float) -> None:
        backlog = self.backlog
        idle_s = dict(report.idle)
        on_disk = set(report.on_disk)
        kept = dict(report.kept)
        peer.received.merge(report.received)
        peer.received.merge(report.done)
        peer.declined.merge(report.declined)
        for stream, _ in report.received + report.done:
            state = backlog.streams[stream]
            state.is_shared = True
            state.is_on_disk |= stream in on_disk
            if stream in kept:
                state.extend_kept(*kept[stream])
            # Without the age, replicas that come and go would keep a stream alive forever.
            state.updated_at = max(state.updated_at, now - idle_s.get(stream, 0))
        # The sender may leave without meeting the replicas that it does not name.
        unnamed = [
            other
            for process, other in self.peers.items()
            if other is not peer and not other.is_silent and process not in report.replicas
        ]
        # The sender may have merged these ranges, so they apply only to its new results.
        dropped = {stream: Intervals.of(ranges) for stream, ranges in report.dropped}
        letters = {stream: Intervals.of(ranges) for stream, ranges in report.dead_lettered}
        for stream, ranges in report.done:
            if unnamed or stream in dropped or stream in letters:
                done = backlog.streams[stream].done
                new = [span for each in ranges for span in done.missing(*each)]
                for other in unnamed:
                    other.unsent_done.add(stream, new)
                if stream in dropped:
                    for span in [part for each in new for part in dropped[stream].within(*each)]:
                        backlog.mark_dropped(stream, *span)
                if stream in letters:
                    for span in [part for each in new for part in letters[stream].within(*each)]:
                        backlog.streams[stream].dead_lettered.add(*span)
            if entries := backlog.mark_all_done(stream, ranges):
                self.finished_at = now
                failed = dropped.get(stream)
                if not (failed and all(failed.covers(each.seq, each.seq) for each in entries)):
                    self.last_handled = now, entries[0].arrived_at
                self._echo_to_non_readers(entries)
        for stream, ranges in report.declined:
            for first, last in ranges:
                self._assigner.on_declined(sender, backlog.between(stream, first, last))
                # It cannot tell which of these are on other topics.
                peer.delayed_done.add(stream, backlog.streams[stream].done.within(first, last))
        for mark, ranges in failures.marks_in(report, self.alive()):
            for first, last in ranges:
                backlog.mark(mark, first, last)

    def _echo_to_non_readers(self, done: Sequence[Entry]) -> None:
        """Repeat results to non-readers, which hides the replica that owned each message."""
        for entry in [each for each in done if each.audience is not None]:
            for peer in self.active_peers():
                if not peer.may_read(entry):
                    peer.delayed_done[entry.stream].add(entry.seq, entry.seq)

    def _set_horizon(
        self, peer: PeerReplica, report: Report, now: float, *, is_first: bool
    ) -> None:
        last = report.horizon
        if last or (is_first and self.is_ready):
            # A restarted replica has yet to learn of the messages of its downtime.
            last = tuple(sorted((*last, *self._assigner.reservations.positions)))
        if last and self._arrivals is not None:
            peer.horizon = horizon.Horizon(dict(last), now)
            self._horizon_check_at = now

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

    # --- periodic work ----------------------------------------------------------------------------

    @property
    def deadline(self) -> float:
        """When to call `advance`. Also call it when the member list has changed."""
        if self._assigner.is_busy and self._may_work(self.active_peers()):
            return -inf
        starts_at = inf if self._has_started or self.is_standby else self._starts_at
        at = min(
            starts_at,
            self._sweep_at,
            self._horizon_check_at,
            self._recovered_at,
            self._wake_at,
            self.loans.due_at,
        )
        for peer in self.peers.values():
            at = min(at, peer.due_at)
        return at

    def advance(self, now: float) -> list[tuple[NodeId, Report]]:
        """Return the reports to send. Pass the outcome of each to `on_sent`."""
        self._check_stall(now)
        self._update_peers(now)
        self._update_stop_rank()
        if now >= self._sweep_at:
            self._sweep(now)
        if self._wake_at < inf:  # the wall clock may have jumped
            self._wake_due(now)
        if now >= self._horizon_check_at:
            self._check_horizons(now)
        if self.is_recovering:
            self._check_recovery(now)
        if self._assigner.is_busy and self._may_work(self.active_peers()):
            self._assigner.advance(self.backlog)
        if self.is_leaving and not self._schedule.running:
            self._handover.flush(self.backlog, self.active_peers(), self.version, now)
        self.lend(now)
        return [
            (peer.node_id, self._start_report(process, peer, now))
            for process, peer in self.peers.items()
            if peer.node_id is not None and peer.due_at <= now
        ]

    def _start_report(self, receiver: Process, peer: PeerReplica, now: float) -> Report:
        self._counter += 1
        needs_horizon = self._has_started and not (self.is_ready or peer.has_horizon)
        if needs_horizon:
            self._own_horizon = dict(self._horizon())
        listing = self._schedule.listing()
        barriers = peer.horizon.barriers if self._is_fifo and self._is_keyed else ()
        has_room = self._has_room_to_wait()
        terms = Terms() if self._is_keyed else self.loans.terms_for(peer, self._counter, now)
        base = Report(
            epoch=self._members.local()[1],
            receiver_epoch=receiver[1],
            counter=self._counter,
            view=self._view,
            is_leaving=self.is_leaving,
            running=tuple(
                describe(entry, level) for entry, level in listing if peer.may_read(entry)
            ),
            replicas=tuple(
                process
                for process, each in self.peers.items()
                if each.latest and not each.is_silent
            ),
            is_starting=not self._has_started,
            wants_sets=peer.are_sets_wanted,
            horizon=tuple(self._own_horizon.items()) if needs_horizon else (),
            sample=self._key_check.sample_for(peer, self.backlog) if self._is_keyed else (),
            is_recovering=not self.is_working,
            is_withholding=self._schedule.is_withheld is not None,
            is_waiting=bool(self.backlog.declined),
            takes_due_times=self._is_keyed,
            defers_readiness=peer.horizon.defers_readiness,
            stop_rank=self._handover.stop_rank,
            stranded=peer.own_stranded,
            # Without room here, the job store sends nothing and would never lift them.
            barriers=self._assigner.barriers.to_pass_on(barriers) if has_room else (),
            **terms._asdict(),
        )
        return peer.start_report(base, self.backlog, now)

    def _horizon(self) -> Positions:
        return tuple(self._arrivals.horizon()[:MAX_REPORT_RANGES]) if self._arrivals else ()

    def _check_horizons(self, now: float) -> None:
        self._horizon_check_at = inf
        for peer in [each for each in self.peers.values() if each.horizon.awaited]:
            assert self._arrivals is not None
            lacking = partial(self._lacking, peer)
            if peer.horizon.update(self._arrivals, lacking, self._is_kept, now):
                peer.is_urgent = True
                peer.queue_parcels(self.backlog, now, now)
                self._handover.on_horizon_advanced(now)
            spares.offer(peer, self.backlog, self._arrivals)
            self._horizon_check_at = min(self._horizon_check_at, peer.horizon.next_check_at(now))

    def _lacking(self, peer: PeerReplica, stream: Process, first: int, last: int) -> list[Range]:
        """Return the parts of a range that neither this replica nor `peer` has received."""
        gaps = peer.received[stream].missing(first, last)
        state = self.backlog.streams.get(stream)
        return [part for gap in gaps for part in state.received.missing(*gap)] if state else gaps

    def _sweep(self, now: float) -> None:
        self._sweep_at = now + SWEEP_INTERVAL_S
        while (oldest := self.backlog.oldest) and oldest.arrived_at < now - MAX_BACKLOG_AGE_S:
            if self._is_durable and not self._assigner.is_ownerless(oldest):
                break
            self._drop(oldest, "abandoned", now)
        self.ownerless_topic = (
            oldest.topic if oldest and self._assigner.is_ownerless(oldest) else None
        )
        self._assigner.trim(self.backlog)
        if self._retries.early:
            self._retries.trim(self.backlog)
        if self._schedule.reserved and self._schedule.expire_reserved(now):
            self._report_now()
        if self._is_keyed:
            self._unblock_declining_peers(now)
        # These cannot start, and would keep their slots from the retries that the pause waits for.
        if self._schedule.claims and self._is_paused():
            self._assigner.restart()
        delivered = self._delivered_counter(self.active_peers(), now)
        self._schedule.update_isolation(delivered, self._counter + 1, now)
        self._send_awaited(now)
        self.is_overflowing &= not self.room(ROOM_SHARE)
        if self.is_ready and not self._is_overfull():
            self._extra_count = 0
            self._extra_bytes = 0
        self._check_clogged()
        self._update_barriers(now)
        self._update_withholding()
        if not self._schedule.predecessors or any(map(self._is_declined, self._schedule.running)):
            self._progress_at = now
        elif now - self._progress_at > DEADLOCK_S:
            self._schedule.predecessors.clear()
        awaited = self._check_declined(now)
        is_blocked = awaited and not (awaited.delay_ms and awaited.time_ms > self._wall_ms())
        self.blocked_since = min(self.blocked_since, now) if is_blocked else inf
        trim_hidden(self.backlog, list(self.peers.values()), self._max_messages)
        self.spares.sweep(self.backlog, self.alive())
        self.backlog.trim_ownerless()
        self.backlog.trim_dropped(self._max_messages if self._is_durable else MAX_DROPPED_RANGES)
        memory_s = self._memory_s
        if self._is_durable and (count := len(self.backlog.streams)) <= MAX_IDLE_STREAMS:
            memory_s += MAX_KEPT_S if count <= MAX_OLD_STREAMS else MAX_BACKLOG_AGE_S
        expired = self.backlog.expire(now - memory_s)
        for origin, (epoch, _) in list(self._forwarded.items()):
            if (origin, epoch) not in self.backlog.streams:
                del self._forwarded[origin]
        for peer in self.peers.values():
            peer.sweep(self.backlog, expired)
            if peer.latest and not peer.is_silent:
                peer.queue_parcels(self.backlog, now - FORWARD_DELAY_S, now)
