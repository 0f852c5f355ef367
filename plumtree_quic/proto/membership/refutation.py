"""Refutation of suspicions, and this node's other announcements about itself (alive, left)."""

from collections.abc import Callable

from plumtree_quic.ids import MemberKey, member_key
from plumtree_quic.messages import Fact, MemberState, Record, Row
from plumtree_quic.proto.effects import Effect, Superseded
from plumtree_quic.proto.membership.context import Shared
from plumtree_quic.proto.membership.dissemination import News
from plumtree_quic.proto.membership.members import INCARNATION_STEP_MAX
from plumtree_quic.rates import TokenBucket

MakeFact = Callable[[MemberKey, int, int, MemberState], Fact]
"""Builds and signs a state update from (subject, epoch, incarnation, state)."""

# Rate limit on incarnation increases caused by unverified claims. It keeps the increase over a
# record's lifetime within INCARNATION_STEP_MAX, so that a peer that was offline that long still
# accepts this node's updates.
REFUTED_BURST = 256.0
REFUTED_EVERY_S = 2.0


class OwnWord:
    """Maintains this node's own record, incarnation and state updates.

    Args:
        context: shared SWIM state.
        disseminator: spreads this node's updates.
        make_record: builds and signs this node's record for a given incarnation.
        make_update: builds and signs a state update.

    Attributes:
        has_left: the node has announced that it is leaving, and makes no further announcements.
    """

    def __init__(
        self,
        context: Shared,
        disseminator: News,
        make_record: Callable[[int], Record],
        make_update: MakeFact,
    ) -> None:
        self._table = context.table
        self._health = context.health
        self._counters = context.counters
        self._timer = context.timer
        self._news = disseminator
        self._make_record = make_record
        self._make_fact = make_update
        interval_s = min(REFUTED_EVERY_S, context.config.suspicion_timeout / 3)
        self._rises = TokenBucket(1 / interval_s, REFUTED_BURST)
        self._refute_at: float | None = None
        self._renew_at: float | None = None
        self.has_left = False

    def start(self, now: float) -> None:
        """Sign the initial ALIVE update, which is sent on every new link."""
        self._speak(MemberState.ALIVE)
        self._renew_later(now)

    def leave(self, now: float) -> None:
        """Announce that this node is leaving. This is final for the epoch."""
        self.has_left = True
        self._news.add(self._speak(MemberState.LEFT), None, now, urgent=True)

    def renew(self, now: float) -> None:
        """Sign a new record and ALIVE update with the current key."""
        self._say_alive(1, now, urgent=False)
        self._renew_later(now)

    def advance(self, now: float) -> None:
        """Renew the record halfway to its expiry, and send any rate-limited refutation."""
        if self._renew_at is not None and self._renew_at <= now:
            self.renew(now)
        if self._refute_at is not None and self._refute_at <= now:
            self.refute(self._table.own_row.incarnation, now)

    def deadlines(self) -> list[float]:
        """Return the times at which `advance` has work to do."""
        return [when for when in (self._renew_at, self._refute_at) if when is not None]

    # --- claims about this node -------------------------------------------------------------------

    def on_record(self, record: Record | None, now: float) -> list[Effect]:
        """Check a peer's copy of this node's record. A later epoch supersedes this process."""
        local = self._table.own_row
        if record is None or member_key(record.node_id) != local.key:
            return []
        if record.epoch > local.epoch:
            return [Superseded(record.epoch, next(iter(record.addresses), ""))]
        if record.epoch == local.epoch and record.incarnation > local.incarnation:
            self.refute(record.incarnation, now, proved=True)
        return []

    def on_fact(self, update: Fact, now: float) -> Fact | None:
        """Refute a SUSPECT vote against this node. For a stale vote, return the latest update."""
        local = self._table.own_row
        if update.state is not MemberState.SUSPECT or update.epoch > local.epoch:
            return None
        if (
            update.epoch == local.epoch
            and update.incarnation >= local.incarnation
            and not self.has_left
        ):
            self.refute(update.incarnation, now)
            return None
        return local.spoken

    def on_farewell(self, update: Fact) -> list[Effect]:
        """Detect a LEFT update signed by another process with this node's ID.

        The cause is a stolen key or a misconfigured instance. All members accept the update until
        this node restarts. Updates from earlier epochs are ignored.
        """
        is_irrelevant = (
            update.state is not MemberState.LEFT or update.epoch < self._table.own_row.epoch
        )
        if is_irrelevant or self.has_left or self._table.is_ahead(update.epoch):
            return []
        return [Superseded(update.epoch, has_left=True)]

    def on_row(self, entry: Row, now: float) -> bool:
        """Refute a push-pull entry that lists this node as suspect or dead.

        Return True if it lists this node as left. The caller must then fetch the signed update.
        """
        local = self._table.own_row
        is_suspected = entry.state in (MemberState.SUSPECT, MemberState.DEAD)
        if is_suspected and entry.epoch == local.epoch and entry.incarnation >= local.incarnation:
            self.refute(entry.incarnation, now)
        return entry.state is MemberState.LEFT and entry.epoch >= local.epoch and not self.has_left

    def refute(self, incarnation: int, now: float, *, proved: bool = False) -> None:
        """Announce ALIVE with an incarnation higher than `incarnation`.

        Set `verified` if this node signed that incarnation itself. This bypasses the rate limit.
        """
        lag = incarnation - self._table.own_row.incarnation
        if self.has_left or lag > INCARNATION_STEP_MAX:
            return
        step = max(lag, 0) + 1
        if not proved and not self._may_rise(step, now):
            return
        self._refute_at = None
        self._counters.refutations += 1
        self._health.refuted(now)
        self._say_alive(step, now, urgent=True)

    def _may_rise(self, step: int, now: float) -> bool:
        """Whether the rate limit allows an unverified claim to raise the incarnation by `step`.

        A peer can cheaply repeat a suspicion or invent an incarnation. Without a limit, members
        that missed the intermediate steps would reject this node's updates. A suspicion of the
        current incarnation is always refuted, possibly after a delay shorter than its timeout.
        """
        if self._rises.take(now, step):
            return True
        if step == 1 and self._refute_at is None:
            # Add a millisecond so that rounding does not cause a second wait.
            available_at = now + (1.0 - self._rises.level) / self._rises.rate
            self._refute_at = self._timer.set(available_at + 0.001)
        return False

    # --- announcements ----------------------------------------------------------------------------

    def _say_alive(self, step: int, now: float, *, urgent: bool) -> None:
        local = self._table.own_row
        self._table.renew(local, self._make_record(local.incarnation + step))
        self._news.add(self._speak(MemberState.ALIVE), None, now, urgent=urgent)

    def _speak(self, state: MemberState) -> Fact:
        local = self._table.own_row
        update = self._make_fact(local.key, local.epoch, local.incarnation, state)
        local.spoken, local.relayed = update, local.rank
        return update

    def _renew_later(self, now: float) -> None:
        self._renew_at = self._timer.set(now + max(1.0, self._table.own_valid_s() / 2))
