"""Lets an owner without a free slot lend waiting messages to replicas that have one (rule 12).

Only groups without `key` lend, so each message is its own key. Every report offers the sender's
free slots. A loan is in exactly one report, and the borrower decides on reading it: it claims the
message, or never will. The lender treats the message as running there until a complete report shows
that the borrower has seen that report or a later one. From then on, rule 1 applies, so a refusal
needs no field of its own: the message is neither running nor done.

A loan does not change the owner. A replica that becomes the owner has begun a view, which the
borrower must confirm. If the borrower claimed the message before it saw that view, its confirmation
lists the message as running or done. Afterward, it refuses the loans of each lender that has not
heard from it since. A lender that has heard from it knows of the new owner, or is leaving, and so
does not lend that message.

A message waits for its owner, although another replica has a free slot, in these cases:

- It has waited for less than one round trip to the free replica.
- The owner's calls take less than SLOW_CALL_S, and it has waited for less than LONG_WAIT_S. If the
  calls are also shorter than a round trip, nothing is lent.
- The owner has free slots, but is paused for `on_gap` or a suspect.
- Either replica is leaving.
- It is a suspect. A hung call can delay it until that call ends.
- The free replica is paused, or on probation (probation.py).
- The free replica receives private messages that the owner may not read. It then hides its free
  slots from the owner, because they would reveal who runs those messages.
- It is behind MAX_SKIPPED others that no free replica may read or has received, or behind one whose
  owner the replicas disagree on.

A borrower that crashes or blocks its event loop delays its unanswered loans until it answers or is
declared failed. An owner whose calls block its event loop cannot exchange reports meanwhile, so it
lends little or nothing.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from math import inf
from typing import NamedTuple

import attrs

from plumtree_quic.messages.groups import Report, Running, Suspicion
from plumtree_quic.queues.protocol.replica.assigner import Assigner
from plumtree_quic.queues.protocol.replica.backlog import Backlog, Entry
from plumtree_quic.queues.protocol.replica.members import ReplicaContext
from plumtree_quic.queues.protocol.replica.ownership import owner_of
from plumtree_quic.queues.protocol.replica.peer import PeerReplica
from plumtree_quic.queues.protocol.replica.probation import Probation
from plumtree_quic.queues.protocol.replica.schedule import Schedule, describe
from plumtree_quic.queues.protocol.replica.slots import LAST_WAIT_S, MAX_WAIT_S

# Shorter calls free their slots more cheaply than reports could move a message.
SLOW_CALL_S = 0.02
# After this wait, a message is also lent from behind shorter calls, if they outlast a round trip.
LONG_WAIT_S = 1.0
# Bounds the search for a message that a replica with a free slot can take.
MAX_SKIPPED = 100
# A search that leaves slots free delays the next by this much per skipped message, to save CPU.
SKIP_DELAY_S = 0.01


class Terms(NamedTuple):
    """The fields of a `Report` that concern loans."""

    borrows: bool = False
    is_overloaded: bool = False
    free_slots: int = 0
    seen: int = 0
    lent: tuple[Running, ...] = ()
    takes_retries: bool = False
    is_sound: bool = False
    is_slow: bool = False
    retry_slots: int = 0


@attrs.define(eq=False)
class _Account:
    """The state of lending between this replica and one peer.

    Attributes:
        loans: those that it has yet to answer, with their report's counter, or inf if unsent.
        offered_count: the slots that were free at the last report to it, less its loans since.
        withholds_slots: whether the next report offers it no slot, because it would lend a refused
            message again at once. `offered_count` includes them, so no urgent report follows.
        unreadable: a private message that it may not read. If there is one, reports to it hide this
            replica's load, which would reveal who runs such a message.
    """

    loans: dict[Running, float] = attrs.field(factory=dict)
    offered_count: int = 0
    withholds_slots: bool = False
    unreadable: Entry | None = None


@attrs.define(eq=False, repr=False)
class Loans:
    """Both sides of one replica's loans.

    Args:
        may_share: whether the replica may lend and borrow now.
        is_staying: whether it may do so once its view is confirmed and its backlog is assigned.
        is_paused: whether its calls are paused, so that it may not borrow.
        counts: receives the messages that were "lent" and "borrowed".
        max_attempts: see `Replica`. With only one, it gets no retries from others.

    Attributes:
        due_at: when to call `lend` again, even without any input.
        lent_at: when a message was last lent.
    """

    _members: ReplicaContext
    _schedule: Schedule
    _assigner: Assigner
    _may_share: Callable[[], bool]
    _is_staying: Callable[[], bool]
    _is_paused: Callable[[], bool]
    _counts: Counter[str]
    _max_attempts: float = 1
    probation: Probation = attrs.field(factory=Probation)
    due_at: float = inf
    lent_at: float = -inf
    _accounts: defaultdict[PeerReplica, _Account] = attrs.field(
        factory=lambda: defaultdict(_Account)
    )
    # When the first message that waits for a slot arrived.
    _waiting_since: float = inf
    _may_skip_at: float = -inf
    # The last report from before this replica, or any other, began a view.
    _counter_before_view: int = 0
    _has_private: bool = False

    # --- lending ----------------------------------------------------------------------------------

    def lend(self, backlog: Backlog, peers: Iterable[PeerReplica], now: float) -> None:
        """Fill the slots that `peers` have offered, if messages wait for one here."""
        schedule = self._schedule
        self.due_at = self._waiting_since = inf
        if not (schedule.lacks_slots and self._may_share()):
            return
        free = {peer.node_id: peer for peer in peers if peer.node_id and self._has_slot(peer)}
        skipped: list[Entry] = []
        while (entry := schedule.peek(backlog)) and free and len(skipped) < MAX_SKIPPED:
            is_suspect = backlog.suspicion_of(entry) > Suspicion.TAKEN_OVER
            # A retry goes back to a replica that has failed on it only if this one may hang.
            avoided = entry.tried if entry.tried and self._is_recent_retry(entry, now) else ()
            lend_at = {
                node_id: self._lend_at(entry.arrived_at, peer)
                for node_id, peer in free.items()
                if not (is_suspect or node_id in avoided) and self.can_run(peer, entry)
            }
            if not lend_at:
                if now < self._may_skip_at:
                    break
                skipped.append(schedule.pop())
                continue
            # The hash spreads the loans of several owners over the borrowers.
            borrower = owner_of(entry.key, [each for each, at in lend_at.items() if at <= now])
            if borrower is None:
                self.due_at = min(lend_at.values())
                break
            peer = free[borrower]
            self.lent_at = now
            schedule.has_lent = True
            self.lend_to(peer, schedule.pop(), backlog)
            if not self._has_slot(peer):
                del free[borrower]
        schedule.put_back(skipped)
        if skipped and free:
            self._may_skip_at = now + SKIP_DELAY_S * len(skipped)
        if entry is not None:
            self._waiting_since = entry.arrived_at

    def is_last_attempt(self, entry: Entry) -> bool:
        """Whether a message has no retry left after its next attempt."""
        return entry.attempts + 1 >= self._max_attempts

    def _is_recent_retry(self, entry: Entry, now: float) -> bool:
        return now < entry.retry_at + (LAST_WAIT_S if self.is_last_attempt(entry) else MAX_WAIT_S)

    def lend_to(self, peer: PeerReplica, entry: Entry, backlog: Backlog) -> None:
        """Lend a message that has left the schedule's queue."""
        self._schedule.set_aside(entry)
        row = describe(entry, backlog.suspicion_of(entry), entry.attempts)
        self._accounts[peer].loans[row] = inf
        peer.is_urgent = True

    def unanswered_count(self, peer: PeerReplica) -> int:
        """Return how many loans a peer's last report does not reflect."""
        return len(self._accounts[peer].loans)

    def _has_slot(self, peer: PeerReplica) -> bool:
        # A replica that has yet to accept a report may be blocked, and would delay the loan.
        if (
            peer.latest is None
            or peer.is_silent
            or not peer.latest.free_slots
            or peer.has_report_in_flight
        ):
            return False
        return peer.latest.free_slots > len(self._accounts[peer].loans)

    def can_run(self, peer: PeerReplica, entry: Entry) -> bool:
        """Whether a peer has a message, may read it, and would continue its count of attempts."""
        if peer.node_id is None or (entry.attempts and not peer.takes_retries):
            return False
        if not (self._members.may_read(peer.node_id, entry.topic) and peer.may_read(entry)):
            return False
        # Gossip reaches all replicas at about the same time, so assume that it has a new message.
        is_new = entry.arrived_at >= peer.heard_at and not peer.has_declined(entry)
        return is_new or not peer.lacks(entry.stream, entry.seq, entry.seq)

    def _lend_at(self, arrived_at: float, peer: PeerReplica) -> float:
        """Return when a loan becomes worthwhile. A slot here may become free in its round trip."""
        slots = self._schedule.slots
        slow_at = slots.slow_at(SLOW_CALL_S)
        if slots.last_call_s > peer.round_trip_s:
            slow_at = min(slow_at, arrived_at + LONG_WAIT_S)
        return max(slow_at, arrived_at + peer.round_trip_s)

    def on_answer(self, backlog: Backlog, peer: PeerReplica, seen: int) -> None:
        """End the loans that a complete report has answered. Apply its other fields first."""
        loans = self._accounts[peer].loans
        for row in [each for each, counter in loans.items() if counter <= seen]:
            del loans[row]
            is_done = backlog.find(row.stream, row.seq) is None
            self._counts["lent"] += is_done or row.key_digest in peer.running_keys

    def unanswered_keys(self, peers: Iterable[PeerReplica]) -> set[bytes]:
        """Return the key digests of the messages that `peers` may have claimed without a report."""
        return {row.key_digest for peer in peers for row in self._accounts[peer].loans}

    def close_account(self, peer: PeerReplica) -> Iterable[Running]:
        """Forget a peer that has failed, and return the loans that it may have started."""
        return self._accounts.pop(peer, _Account()).loans

    # --- borrowing --------------------------------------------------------------------------------

    def on_attempt(self, entry: Entry, now: float, *, has_failed: bool) -> None:
        """Note the outcome of a call."""
        began_at = self._schedule.slots.taken.get(entry, now)
        job = (entry.stream, entry.seq)
        self.probation.on_attempt(job, now, has_failed=has_failed, began_at=began_at)

    def _slots_for(self, peer: PeerReplica, now: float) -> int:
        """Return how many messages this replica would borrow from `peer`."""
        count = self.probation.allowance(self._schedule.borrowable_count, now)
        if not count or self._accounts[peer].unreadable:
            return 0
        return count if self._may_share() and not self._is_paused() else 0

    def _is_sound_for(self, peer: PeerReplica) -> bool:
        """See `Report.is_sound`."""
        if self._max_attempts == 1 or self.probation.is_active or self._accounts[peer].unreadable:
            return False
        return self._is_staying() and not self._is_paused()

    def _retry_slots_for(self, peer: PeerReplica, now: float) -> int:
        if self._is_sound_for(peer) and self._may_share():
            return self._schedule.retry_room
        return self._slots_for(peer, now)

    def offer_slots(self, peers: Iterable[PeerReplica], now: float) -> None:
        """Hasten the reports to overloaded replicas that know of no free slot here."""
        for peer in peers:
            if peer.latest and peer.latest.is_overloaded and not peer.is_urgent:
                is_unaware = self._accounts[peer].offered_count <= 0
                peer.is_urgent = is_unaware and self._slots_for(peer, now) > 0

    def borrow(
        self, backlog: Backlog, lender: PeerReplica, report: Report, next_counter: int, now: float
    ) -> None:
        """Claim the messages that a report lends, if possible. Apply its other fields first."""
        account = self._accounts[lender]
        account.offered_count -= len(report.lent)
        is_current = report.seen > self._counter_before_view
        for row in report.lent:
            if row.attempts:
                has_room = self._retry_slots_for(lender, now) > 0
            else:  # this replica's own messages go first
                has_room = self._slots_for(lender, now) > 0 and not self._schedule.peek(backlog)
            if not (is_current and has_room):
                lender.is_urgent = True
            elif self._claim(backlog, lender, row, next_counter, now):
                self._counts["borrowed"] += 1
                self.probation.on_borrowed((row.stream, row.seq), now)
            else:
                lender.is_urgent = account.withholds_slots = True

    def _claim(
        self, backlog: Backlog, lender: PeerReplica, row: Running, next_counter: int, now: float
    ) -> bool:
        entry = backlog.find(row.stream, row.seq)
        if entry is None or self._assigner.owner_of(entry) != lender.node_id:
            return False
        if not self._members.may_read(self._members.local()[0], entry.topic):
            return False
        level = max(backlog.suspicion_of(entry), Suspicion(row.is_taken_over))
        # Reports to a lender that may not read the message would not list it as running.
        is_safe = level <= Suspicion.TAKEN_OVER and lender.may_read(entry)
        if not (is_safe and self._schedule.borrow(entry, level, next_counter, now)):
            return False
        entry.attempts = max(entry.attempts, row.attempts)
        if entry.is_asleep:
            backlog.wake(entry)  # the owner's clock decides
            entry.arrived_at = now
        return True

    # --- reports and views ------------------------------------------------------------------------

    def terms_for(self, peer: PeerReplica, counter: int, now: float) -> Terms:
        """Return the fields of the report with this counter. An interim one has no use for them."""
        if peer.latest is None or not peer.latest.borrows or peer.has_report_in_flight:
            return Terms(borrows=True, takes_retries=self._max_attempts > 1)
        account = self._accounts[peer]
        lent = tuple(row for row, sent_in in account.loans.items() if sent_in == inf)
        account.loans.update(dict.fromkeys(lent, counter))
        free_slots = self._slots_for(peer, now)
        account.offered_count = free_slots
        is_sound = self._is_sound_for(peer)
        retry_slots = self._retry_slots_for(peer, now) if is_sound else free_slots
        if account.withholds_slots:
            account.withholds_slots = False
            free_slots = 0
            retry_slots = 0
        is_waiting = self._waiting_since < inf and account.unreadable is None
        return Terms(
            borrows=True,
            is_overloaded=is_waiting and self._lend_at(self._waiting_since, peer) <= now,
            free_slots=free_slots,
            seen=peer.latest.counter,
            lent=lent,
            takes_retries=self._max_attempts > 1,
            is_sound=is_sound,
            is_slow=is_sound and self._schedule.slots.is_slow(now),
            retry_slots=retry_slots,
        )

    def on_view(self, counter: int) -> None:
        """Note that some replica has begun a view after this one's report with `counter`."""
        self._counter_before_view = counter

    def cancel_unsent(self) -> None:
        """Drop the loans that are in no report yet, since their messages may have another owner."""
        for account in self._accounts.values():
            account.loans = {row: each for row, each in account.loans.items() if each < inf}

    # --- private messages -------------------------------------------------------------------------

    def on_private(self, entries: Sequence[Entry], peers: Iterable[PeerReplica]) -> None:
        """Note new messages, some of which may be private."""
        self._has_private = True
        for peer in peers:
            account = self._accounts[peer]
            account.unreadable = account.unreadable or _find_unreadable(entries, peer)

    def check_reader(self, backlog: Backlog, peer: PeerReplica, *, is_new: bool) -> None:
        """Find out what a new peer may not read, or one whose permissions have grown."""
        account = self._accounts[peer]
        entry = account.unreadable
        # A new reader never gets the messages from before it was one.
        is_outdated = entry is not None and entry.is_done and peer.may_read_any([entry.topic])
        if is_outdated or (is_new and self._has_private):
            account.unreadable = _find_unreadable(backlog.all_entries(), peer)


def _find_unreadable(entries: Iterable[Entry], peer: PeerReplica) -> Entry | None:
    return next((each for each in entries if not peer.may_read(each)), None)
