"""Moves the retries of a group without keys to replicas that have not tried them (rule 15).

A failed message keeps its slot during the backoff, which paces a group in an outage. When its retry
is due, a borrower releases it to the owner, and the owner lends it (see loans.py) to a replica that
has not failed on it in this round. If there is none, it runs at the owner, which begins a round.

A batch leaves no slot free, so a replica also reserves one retry for each of its slots, and starts
these before its own messages. It returns those that have had no slot for MAX_WAIT_S. A replica that
has started nothing for as long may hang, so it gets retries only from one whose calls keep failing.

Such a failing owner would use up its retries long before slow calls end elsewhere. Its retries
therefore wait without a slot, also through a change of replicas, while an untried replica is not on
probation. It runs one of them itself after each MAX_WAIT_S without a call, in case it has recovered
or the others hang.

`Report.retries` tells the others of each released message. A count is only a hint: if it is lost,
the message gets more attempts, but each replica's own count still ends them.
"""

from collections.abc import Callable, Iterable, Sequence
from math import inf

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.messages.groups import Process, Retry, Suspicion
from plumtree_quic.proto.groups.assigner import Assigner
from plumtree_quic.proto.groups.backlog import Backlog, Entry
from plumtree_quic.proto.groups.loans import Loans
from plumtree_quic.proto.groups.members import Members
from plumtree_quic.proto.groups.ownership import owner_of
from plumtree_quic.proto.groups.peer import IDLE_INTERVAL_S, Peer
from plumtree_quic.proto.groups.schedule import Schedule
from plumtree_quic.proto.groups.slots import MAX_WAIT_S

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

    _members: Members
    _schedule: Schedule
    _assigner: Assigner
    _loans: Loans
    _may_share: Callable[[], bool]
    _is_staying: Callable[[], bool]
    _max_early: int
    is_used: bool = False
    early: dict[tuple[Process, int], Retry] = attrs.field(factory=dict)
    # When a call last failed here, or a retry was kept here for lack of any other call.
    _probed_at: float = -inf

    def on_failed(self, entry: Entry, now: float) -> None:
        """Note a failed attempt that is not the last. A second one here begins a round."""
        local_id = self._members.local()[0]
        self.is_used = True
        self._probed_at = now
        entry.attempts += 1
        entry.tried = (local_id,) if local_id in entry.tried else (*entry.tried, local_id)

    # --- choosing a replica -----------------------------------------------------------------------

    def can_move(self, backlog: Backlog, entry: Entry, peers: Sequence[Peer], now: float) -> bool:
        """Whether a running message should be released, now that its retry is due."""
        entry.retry_at = now
        if not self._assigner.has_other_owner(entry):
            untried = self._find_untried(backlog, entry, peers, now)
            return bool(self._choose(entry, untried) or self._must_wait(untried))
        # The owner may have tried it, but passes it on.
        owner = self._assigner.owner_of(entry)
        is_failing = self._loans.probation.is_failing
        may_release = self._is_staying() if is_failing else self._may_share()
        return may_release and any(
            peer.node_id == owner and _takes_retries(peer, now)
            for peer in peers
            if peer.latest and (is_failing or not peer.latest.is_slow)
        )

    def route(self, backlog: Backlog, peers: Sequence[Peer], now: float) -> None:
        """Lend the messages that are next, and have failed here. Call this before `take`."""
        schedule = self._schedule
        local_id = self._members.local()[0]
        while (entry := schedule.peek(backlog)) and local_id in entry.tried:
            schedule.moving.append(schedule.pop())
        kept = []
        while schedule.moving:
            entry = schedule.moving[0]
            is_movable = not (entry.is_done or entry.is_asleep or self._is_probe(entry, now))
            untried = self._find_untried(backlog, entry, peers, now) if is_movable else []
            if peer := self._choose(entry, untried):
                self._loans.lend_to(peer, schedule.moving.popleft(), backlog)
            elif self._must_wait(untried):
                if any(map(self._has_room, peers)):
                    schedule.moving.rotate(-1)  # the next one may go to a replica that this tried
                break
            else:
                if not entry.is_asleep:
                    entry.tried = ()
                kept.append(schedule.moving.popleft())
        schedule.put_back(kept)

    def _is_probe(self, entry: Entry, now: float) -> bool:
        """Whether a retry has waited long enough, so that it runs here. Notes that it does."""
        is_too_soon = self._loans.probation.is_failing and now < self._probed_at + MAX_WAIT_S
        if is_too_soon or now < entry.retry_at + MAX_WAIT_S:
            return False
        self._probed_at = now
        return True

    def _find_untried(
        self, backlog: Backlog, entry: Entry, peers: Sequence[Peer], now: float
    ) -> list[Peer]:
        if backlog.suspicion_of(entry) > Suspicion.TAKEN_OVER or not self._is_staying():
            return []
        untried = (peer for peer in peers if peer.node_id not in entry.tried)
        willing = (peer for peer in untried if _takes_retries(peer, now))
        return [peer for peer in willing if self._loans.can_run(peer, entry)]

    def _has_room(self, peer: Peer) -> bool:
        latest = peer.latest
        if latest is None or (latest.is_slow and not self._loans.probation.is_failing):
            return False
        return latest.retry_slots > self._loans.unanswered_count(peer)

    def _choose(self, entry: Entry, untried: Sequence[Peer]) -> Peer | None:
        """Prefer replicas that are not on probation, and then those with a free slot."""
        ranks: dict[tuple[bool, bool], dict[NodeId, Peer]] = {}
        for peer in filter(self._has_room, untried) if self._may_share() else ():
            assert peer.latest is not None
            assert peer.node_id is not None
            is_idle = peer.latest.free_slots > self._loans.unanswered_count(peer)
            ranks.setdefault((peer.latest.is_sound, is_idle), {})[peer.node_id] = peer
        best = ranks[max(ranks)] if ranks else {}
        borrower = owner_of(entry.key, best)
        return None if borrower is None else best[borrower]

    def _must_wait(self, untried: Sequence[Peer]) -> bool:
        is_any_sound = any(peer.latest and peer.latest.is_sound for peer in untried)
        return is_any_sound and self._loans.probation.is_failing

    # --- reports ----------------------------------------------------------------------------------

    def tell(self, entry: Entry, peers: Iterable[Peer]) -> None:
        """Queue a message's attempts and time for the replicas that may read it."""
        row = Retry(entry.stream, entry.seq, entry.attempts, entry.due_ms)
        for peer in peers:
            if peer.takes_retries and peer.may_read(entry):
                peer.unsent_retries[entry.stream, entry.seq] = row

    def tell_all(self, backlog: Backlog, peer: Peer) -> None:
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


def _takes_retries(peer: Peer, now: float) -> bool:
    return peer.takes_retries and now < peer.heard_at + QUIET_S
