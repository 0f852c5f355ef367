"""Moves the retries of a group without keys to replicas that have not tried them (rule 15).

A failed message keeps its slot during the backoff, which paces a group in an outage. When its retry
is due, a borrower releases it to the owner, and the owner lends it (see loans.py) to a replica that
has not failed on it in this round. If there is none, it runs at the owner, which begins a round.

A batch leaves no slot free, so a replica also reserves one retry for each of its slots, and starts
these before its own messages. It returns those that have had no slot for MAX_WAIT_S. A replica that
has started nothing for as long is slow. It may hang, so ordinary retries do not wait for it.

A broken owner would use up its retries long before slow calls end elsewhere, but it looks like one
whose retries are about to succeed. So while its calls keep failing, only a message's last attempt
waits, without a slot, for an untried replica that is not on probation. If those are all slow for
LAST_WAIT_S, the owner runs one such attempt itself, in case it has recovered or they hang.

`Report.retries` tells the others of each released message. A count is only a hint: if it is lost,
the message gets more attempts, but each replica's own count still ends them.
"""

from collections.abc import Callable, Iterable, Sequence
from math import inf

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.messages.groups import Process, Retry, Suspicion
from plumtree_quic.queues.protocol.replica.assigner import Assigner
from plumtree_quic.queues.protocol.replica.backlog import Backlog, Entry
from plumtree_quic.queues.protocol.replica.loans import Loans
from plumtree_quic.queues.protocol.replica.members import ReplicaContext
from plumtree_quic.queues.protocol.replica.ownership import owner_of
from plumtree_quic.queues.protocol.replica.peer import IDLE_INTERVAL_S, PeerReplica
from plumtree_quic.queues.protocol.replica.schedule import Schedule
from plumtree_quic.queues.protocol.replica.slots import LAST_WAIT_S, MAX_WAIT_S

# A replica that has been quiet for longer may be blocked, or have crashed.
QUIET_S = IDLE_INTERVAL_S + 0.5


@attrs.define(eq=False, repr=False)
class Retries:
    """The retries of one replica. In every method, `peers` are the other active replicas.

    Args:
        may_share, is_staying: see `Loans`.
        max_early: how many rows to keep for messages that have yet to arrive.

    Attributes:
        is_used: whether any message has failed. Until then, `route` need not be called.
        early: those rows. A report can overtake the message, or come before its forwarded bundle.
    """

    _members: ReplicaContext
    _schedule: Schedule
    _assigner: Assigner
    _loans: Loans
    _may_share: Callable[[], bool]
    _is_staying: Callable[[], bool]
    _max_early: int
    is_used: bool = False
    early: dict[tuple[Process, int], Retry] = attrs.field(factory=dict)
    # When a last attempt last waited for a replica that was not slow, or ran here instead.
    _hopeful_at: float = -inf

    def on_failed(self, entry: Entry) -> None:
        """Note a failed attempt that is not the last. A second one here begins a round."""
        local_id = self._members.local()[0]
        self.is_used = True
        entry.attempts += 1
        entry.tried = (local_id,) if local_id in entry.tried else (*entry.tried, local_id)

    # --- choosing a replica -----------------------------------------------------------------------

    def can_move(
        self, backlog: Backlog, entry: Entry, peers: Sequence[PeerReplica], now: float
    ) -> bool:
        """Whether a running message should be released, now that its retry is due."""
        entry.retry_at = now
        if not self._assigner.has_other_owner(entry):
            untried = self._find_untried(backlog, entry, peers, now)
            return bool(self._choose(entry, untried) or self._must_wait(entry, untried))
        # The owner may have tried it, but passes it on.
        owner = self._assigner.owner_of(entry)
        may_release = self._is_staying() if self._loans.probation.is_failing else self._may_share()
        return may_release and any(
            peer.node_id == owner and _takes_retries(peer, now)
            for peer in peers
            if peer.latest and (self._is_at_risk(entry) or not peer.latest.is_slow)
        )

    def route(self, backlog: Backlog, peers: Sequence[PeerReplica], now: float) -> None:
        """Lend the messages that are next, and have failed here. Call this before `take`."""
        schedule = self._schedule
        local_id = self._members.local()[0]
        while (entry := schedule.peek(backlog)) and local_id in entry.tried:
            schedule.moving.appendleft(schedule.pop())
        kept = []
        while schedule.moving:
            entry = schedule.moving[0]
            is_pending = not (entry.is_done or entry.is_asleep)
            untried = self._find_untried(backlog, entry, peers, now) if is_pending else []
            if self._is_overdue(entry, untried, now):
                untried = []
            if peer := self._choose(entry, untried):
                self._loans.lend_to(peer, schedule.moving.popleft(), backlog)
            elif self._must_wait(entry, untried):
                schedule.moving.rotate(-1)  # the next one may go to a replica that this has tried
                break
            else:
                if is_pending:
                    entry.tried = ()
                kept.append(schedule.moving.popleft())
        schedule.put_back(kept)

    def _is_at_risk(self, entry: Entry) -> bool:
        """Whether a message would probably fail for good if it ran here."""
        return self._loans.probation.is_failing and self._loans.is_last_attempt(entry)

    def _is_overdue(self, entry: Entry, untried: Sequence[PeerReplica], now: float) -> bool:
        """Whether a retry has waited long enough, so that it runs here. Notes that it does."""
        if not self._is_at_risk(entry):
            return now > entry.retry_at + MAX_WAIT_S
        reports = filter(None, (peer.latest for peer in untried))
        has_hope = any(each.is_sound and not each.is_slow for each in reports)
        is_overdue = not has_hope and now > max(entry.retry_at, self._hopeful_at) + LAST_WAIT_S
        if has_hope or is_overdue:
            self._hopeful_at = now
        return is_overdue

    def _find_untried(
        self, backlog: Backlog, entry: Entry, peers: Sequence[PeerReplica], now: float
    ) -> list[PeerReplica]:
        if backlog.suspicion_of(entry) > Suspicion.TAKEN_OVER or not self._is_staying():
            return []
        untried = (peer for peer in peers if peer.node_id not in entry.tried)
        willing = (peer for peer in untried if _takes_retries(peer, now))
        return [peer for peer in willing if self._loans.can_run(peer, entry)]

    def _choose(self, entry: Entry, untried: Sequence[PeerReplica]) -> PeerReplica | None:
        """Prefer a replica that asks for a probe, and then one with a free slot.

        A replica on probation would never succeed again if it saw only attempts that tend to fail,
        such as first ones. A last attempt is no probe.
        """
        is_last = self._loans.is_last_attempt(entry)
        may_be_slow = self._is_at_risk(entry)
        ranks: dict[tuple[bool, bool], dict[NodeId, PeerReplica]] = {}
        for peer in untried if self._may_share() else ():
            report = peer.latest
            assert report is not None
            assert peer.node_id is not None
            loan_count = self._loans.unanswered_count(peer)
            is_suitable = (report.is_sound or not is_last) and (may_be_slow or not report.is_slow)
            if is_suitable and report.retry_slots > loan_count:
                rank = (not report.is_sound, report.free_slots > loan_count)
                ranks.setdefault(rank, {})[peer.node_id] = peer
        best = ranks[max(ranks)] if ranks else {}
        borrower = owner_of(entry.key, best)
        return None if borrower is None else best[borrower]

    def _must_wait(self, entry: Entry, untried: Sequence[PeerReplica]) -> bool:
        """During a change of replicas, any attempt waits, because new messages do so too."""
        if not any(peer.latest and peer.latest.is_sound for peer in untried):
            return False
        is_failing = self._loans.probation.is_failing
        return self._is_at_risk(entry) or (is_failing and not self._may_share())

    # --- reports ----------------------------------------------------------------------------------

    def tell(self, entry: Entry, peers: Iterable[PeerReplica]) -> None:
        """Queue a message's attempts and time for the replicas that may read it."""
        row = Retry(entry.stream, entry.seq, entry.attempts, entry.due_ms)
        for peer in peers:
            if peer.takes_retries and peer.may_read(entry):
                peer.unsent_retries[entry.stream, entry.seq] = row

    def tell_all(self, backlog: Backlog, peer: PeerReplica) -> None:
        """Queue the failed messages for a new replica, which would try them all at once."""
        for entry in backlog.all_entries() if self.is_used else ():
            if entry.attempts:
                self.tell(entry, [peer])

    def on_row(self, backlog: Backlog, sender: NodeId, row: Retry, now: float, now_ms: int) -> None:
        """Apply a row of `Report.retries`."""
        self.is_used = True
        if (entry := backlog.find(row.stream, row.seq)) is not None:
            if row.attempts > entry.attempts and sender not in entry.tried:
                entry.tried += (sender,)
            self._apply(backlog, entry, row, now, now_ms)
        elif len(self.early) < self._max_early and not backlog.has_received(row.stream, row.seq):
            self.early[row.stream, row.seq] = row

    def on_arrival(
        self, backlog: Backlog, entries: Iterable[Entry], now: float, now_ms: int
    ) -> None:
        """Apply the early rows of new messages."""
        for entry in entries:
            if row := self.early.pop((entry.stream, entry.seq), None):
                self._apply(backlog, entry, row, now, now_ms)

    def _apply(self, backlog: Backlog, entry: Entry, row: Retry, now: float, now_ms: int) -> None:
        if entry.is_done or self._schedule.is_listed(entry):
            return
        entry.attempts = max(entry.attempts, row.attempts)
        entry.retry_at = now
        if row.due_ms > max(entry.due_ms, now_ms):
            backlog.put_to_sleep(entry, row.due_ms)

    def trim(self, backlog: Backlog) -> None:
        """Forget the early rows of messages that were finished or declined before they arrived."""
        self.early = {key: row for key, row in self.early.items() if not backlog.has_received(*key)}


def _takes_retries(peer: PeerReplica, now: float) -> bool:
    return peer.takes_retries and now < peer.heard_at + QUIET_S
