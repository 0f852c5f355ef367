"""Refutation of suspicions, and this node's other announcements about itself (ALIVE, LEFT).

The node signs two things: state updates, and its record. Both carry its epoch and SWIM incarnation.
"""

from collections.abc import Callable
from math import inf

from plumtree_quic.ids import MemberKey, member_key
from plumtree_quic.messages.membership import MemberEntry
from plumtree_quic.messages.signed import MemberState, Record, StateUpdate
from plumtree_quic.proto.effects import Effect, Superseded
from plumtree_quic.proto.membership.context import SwimContext
from plumtree_quic.proto.membership.dissemination import Disseminator
from plumtree_quic.proto.membership.members import MAX_INCARNATION_STEP
from plumtree_quic.rates import TokenBucket

UpdateFactory = Callable[[MemberKey, int, int, MemberState], StateUpdate]
"""Builds and signs a state update from (target, epoch, incarnation, state)."""

# Rate limit on incarnation increases caused by peers' unverified claims. It keeps the total
# increase during one record lifetime within MAX_INCARNATION_STEP, so that a peer that was offline
# for that long still accepts this node's updates.
REFUTATION_BURST = 256.0
REFUTATION_INTERVAL_S = 2.0


class LocalMember:
    """Maintains this node's own record, incarnation and state updates.

    Args:
        make_record: builds and signs this node's record for a given incarnation.

    Attributes:
        has_left: the node has announced that it is leaving, and makes no further announcements.
        previous_epoch: the epoch of an earlier process with this node's ID, if a peer knew one.
    """

    def __init__(
        self,
        context: SwimContext,
        disseminator: Disseminator,
        make_record: Callable[[int], Record],
        make_update: UpdateFactory,
    ) -> None:
        self._table = context.table
        self._health = context.health
        self._counters = context.counters
        self._timer = context.timer
        self._disseminator = disseminator
        self._make_record = make_record
        self._make_update = make_update
        interval_s = min(REFUTATION_INTERVAL_S, context.config.suspicion_timeout / 3)
        self._incarnation_budget = TokenBucket(1 / interval_s, REFUTATION_BURST)
        self._refute_at = inf
        self._renew_at = inf
        self.has_left = False
        self.previous_epoch: int | None = None

    def start(self, now: float) -> None:
        """Sign the initial ALIVE update, which is sent on every new link."""
        self._sign_update(MemberState.ALIVE)
        self._schedule_renewal(now)

    def leave(self, now: float) -> None:
        """Announce that this node is leaving. This is final for the epoch."""
        self.has_left = True
        self._disseminator.add(self._sign_update(MemberState.LEFT), None, now, urgent=True)

    def renew(self, now: float) -> None:
        """Sign a new record and ALIVE update with the current key."""
        self._announce_alive(1, now, urgent=False)
        self._schedule_renewal(now)

    def advance(self, now: float) -> None:
        """Renew the record halfway to its expiry, and send any refutation that was deferred."""
        if self._renew_at <= now:
            self.renew(now)
        if self._refute_at <= now:
            self.refute(self._table.local_member.incarnation, now)

    def deadlines(self) -> list[float]:
        """Return the times at which `advance` has work to do."""
        return [self._renew_at, self._refute_at]

    def on_record(self, record: Record | None, now: float) -> list[Effect]:
        """Check a peer's copy of this node's record for another epoch or a later incarnation."""
        local = self._table.local_member
        if record is None or member_key(record.node_id) != local.key:
            return []
        if record.epoch > local.epoch:
            return [Superseded(record.epoch, next(iter(record.addresses), ""))]
        if record.epoch < local.epoch:
            self.previous_epoch = self.previous_epoch or record.epoch
        elif record.incarnation > local.incarnation:
            self.refute(record.incarnation, now, verified=True)
        return []

    def on_update(self, update: StateUpdate, now: float) -> StateUpdate | None:
        """Refute a SUSPECT vote against this node.

        If the vote is stale or this node has left, instead return its latest update as a reply.
        """
        local = self._table.local_member
        if update.state is not MemberState.SUSPECT or update.epoch > local.epoch:
            return None
        if self.has_left or (update.epoch, update.incarnation) < local.rank:
            return local.self_update
        self.refute(update.incarnation, now)
        return None

    def on_left(self, update: StateUpdate) -> list[Effect]:
        """Detect a LEFT update signed by another process with this node's ID.

        The cause is a stolen private key or a duplicate instance name. All members then consider
        this node gone until it restarts. Updates from earlier epochs are ignored.
        """
        if update.state is not MemberState.LEFT or update.epoch < self._table.local_member.epoch:
            return []
        if self.has_left or self._table.is_future_epoch(update.epoch):
            return []
        return [Superseded(update.epoch, has_left=True)]

    def on_entry(self, entry: MemberEntry, now: float) -> bool:
        """Refute a peer's unsigned member table entry that lists this node as SUSPECT or DEAD.

        Return True if the entry says LEFT. The caller must then fetch the signed update.
        """
        local = self._table.local_member
        is_suspected = entry.state in (MemberState.SUSPECT, MemberState.DEAD)
        if is_suspected and entry.epoch == local.epoch and entry.incarnation >= local.incarnation:
            self.refute(entry.incarnation, now)
        return entry.state is MemberState.LEFT and entry.epoch >= local.epoch and not self.has_left

    def refute(self, incarnation: int, now: float, *, verified: bool = False) -> None:
        """Announce ALIVE with an incarnation higher than `incarnation`.

        If `verified`, the incarnation comes from a record that this node itself signed, and the
        rate limit does not apply.
        """
        incarnation_gap = incarnation - self._table.local_member.incarnation
        if self.has_left or incarnation_gap > MAX_INCARNATION_STEP:
            return
        step = max(incarnation_gap, 0) + 1
        if not verified and not self._may_increment(step, now):
            return
        self._refute_at = inf
        self._counters.refutations += 1
        self._health.on_refutation(now)
        self._announce_alive(step, now, urgent=True)

    def _may_increment(self, step: int, now: float) -> bool:
        """Whether the rate limit allows an unverified claim to raise the incarnation by `step`.

        A peer can cheaply repeat a suspicion or invent an incarnation. Without a limit, the total
        could exceed MAX_INCARNATION_STEP, and members that missed the steps in between would reject
        this node's updates. A suspicion of the current incarnation is still always refuted, at
        worst after a delay shorter than the suspicion timeout.
        """
        if self._incarnation_budget.take(now, step):
            return True
        if step == 1 and self._refute_at == inf:
            budget = self._incarnation_budget
            available_at = now + (1.0 - budget.level) / budget.rate
            # Add a millisecond so that rounding does not cause a second wait.
            self._refute_at = self._timer.set(available_at + 0.001)
        return False

    def _announce_alive(self, step: int, now: float, *, urgent: bool) -> None:
        local = self._table.local_member
        self._table.replace_record(local, self._make_record(local.incarnation + step))
        self._disseminator.add(self._sign_update(MemberState.ALIVE), None, now, urgent=urgent)

    def _sign_update(self, state: MemberState) -> StateUpdate:
        local = self._table.local_member
        update = self._make_update(local.key, local.epoch, local.incarnation, state)
        local.self_update = update
        local.relayed_rank = local.rank
        return update

    def _schedule_renewal(self, now: float) -> None:
        self._renew_at = self._timer.set(now + max(1.0, self._table.local_record_ttl_s() / 2))
