"""What this node says about itself: it is alive, it leaves, or an accusation of it is wrong."""

from collections.abc import Callable

from plumtree_quic.ids import MemberKey, member_key
from plumtree_quic.messages import Fact, MemberState, Record, Row
from plumtree_quic.proto.effects import Effect, Superseded
from plumtree_quic.proto.membership.context import Shared
from plumtree_quic.proto.membership.dissemination import News
from plumtree_quic.proto.membership.members import INCARNATION_STEP_MAX
from plumtree_quic.rates import TokenBucket

MakeFact = Callable[[MemberKey, int, int, MemberState], Fact]
"""Makes and signs a fact of a subject, epoch, incarnation and state."""

# How far unproved claims of others may raise the own incarnation: at once, and then one at a time.
# A node that was away for as long as a record lives is then at most INCARNATION_STEP_MAX behind, so
# it still believes this node.
REFUTED_BURST = 256.0
REFUTED_EVERY_S = 2.0


class OwnWord:
    """The own record and facts of one node.

    Args:
        shared: of its settings this uses `suspicion_timeout`.
        news: passes the node's facts on.
        make_record: makes and signs the node's record with a given incarnation.
        make_fact: see `MakeFact`.

    Attributes:
        has_left: the node has said that it leaves; it says nothing more.
    """

    def __init__(
        self,
        shared: Shared,
        news: News,
        make_record: Callable[[int], Record],
        make_fact: MakeFact,
    ) -> None:
        self._table = shared.table
        self._health = shared.health
        self._counters = shared.counters
        self._timer = shared.timer
        self._news = news
        self._make_record = make_record
        self._make_fact = make_fact
        every_s = min(REFUTED_EVERY_S, shared.config.suspicion_timeout / 3)
        self._rises = TokenBucket(1 / every_s, REFUTED_BURST)
        self._refute_at: float | None = None
        self._renew_at: float | None = None
        self.has_left = False

    def start(self, now: float) -> None:
        """Say that this node is alive, to every link that comes up."""
        self._speak(MemberState.ALIVE)
        self._renew_later(now)

    def leave(self, now: float) -> None:
        """Say that this node leaves, for good in this epoch."""
        self.has_left = True
        self._news.add(self._speak(MemberState.LEFT), None, now, urgent=True)

    def renew(self, now: float) -> None:
        """Make a new record, and speak again under the key that the node signs with now."""
        self._say_alive(1, now, urgent=False)
        self._renew_later(now)

    def advance(self, now: float) -> None:
        """Renew a record that is half way to its `valid_until`; refute what had to wait."""
        if self._renew_at is not None and self._renew_at <= now:
            self.renew(now)
        if self._refute_at is not None and self._refute_at <= now:
            self.refute(self._table.own_row.incarnation, now)

    def deadlines(self) -> list[float]:
        """When `advance` has something to do."""
        return [when for when in (self._renew_at, self._refute_at) if when is not None]

    # --- what others say of this node -------------------------------------------------------------

    def on_record(self, record: Record | None, now: float) -> list[Effect]:
        """Look at what others hold for this node's newest record.

        If it is of a later start than this process, this process must stop.
        """
        own = self._table.own_row
        if record is None or member_key(record.node_id) != own.key:
            return []
        if record.epoch > own.epoch:
            return [Superseded(record.epoch, next(iter(record.addresses), ""))]
        if record.epoch == own.epoch and record.incarnation > own.incarnation:
            self.refute(record.incarnation, now, proved=True)
        return []

    def on_fact(self, fact: Fact, now: float) -> Fact | None:
        """Refute an accusation of this node. Returns the answer to one that is refuted already."""
        own = self._table.own_row
        if fact.state is not MemberState.SUSPECT or fact.epoch > own.epoch:
            return None
        if fact.epoch == own.epoch and fact.incarnation >= own.incarnation and not self.has_left:
            self.refute(fact.incarnation, now)
            return None
        return own.spoken

    def on_farewell(self, fact: Fact) -> list[Effect]:
        """Another process says that this node leaves: a thief of its key, or a sibling by mistake.

        All members believe it until this node starts again. The farewell of an earlier life has an
        older epoch, and changes nothing.
        """
        is_old = fact.state is not MemberState.LEFT or fact.epoch < self._table.own_row.epoch
        if is_old or self.has_left or self._table.is_ahead(fact.epoch):
            return []
        return [Superseded(fact.epoch, has_left=True)]

    def on_row(self, row: Row, now: float) -> bool:
        """Refute the row of a table that has this node as suspect or dead.

        Return whether it has this node as one that left. The peer must show the farewell.
        """
        own = self._table.own_row
        is_doubted = row.state in (MemberState.SUSPECT, MemberState.DEAD)
        if is_doubted and row.epoch == own.epoch and row.incarnation >= own.incarnation:
            self.refute(row.incarnation, now)
        return row.state is MemberState.LEFT and row.epoch >= own.epoch and not self.has_left

    def refute(self, incarnation: int, now: float, *, proved: bool = False) -> None:
        """Speak above `incarnation`, at which others hold this node for silent.

        proved: this node has signed that incarnation itself.
        """
        behind = incarnation - self._table.own_row.incarnation
        if self.has_left or behind > INCARNATION_STEP_MAX:
            return
        rise = max(behind, 0) + 1
        if not proved and not self._may_rise(rise, now):
            return
        self._refute_at = None
        self._counters.refutations += 1
        self._health.refuted(now)
        self._say_alive(rise, now, urgent=True)

    def _may_rise(self, rise: int, now: float) -> bool:
        """Whether the own incarnation may rise by `rise` now, on the mere word of others.

        An accuser can repeat itself for nothing, or name an incarnation that never was. If the node
        always rose above it, members that missed the steps between would not believe it any more.
        An accusation of the incarnation that the node has is always answered, soon enough for any
        suspicion.
        """
        if self._rises.take(now, rise):
            return True
        if rise == 1 and self._refute_at is None:
            # A little later than the token is earned, so that rounding causes no second wait.
            earned_at = now + (1.0 - self._rises.level) / self._rises.rate
            self._refute_at = self._timer.set(earned_at + 0.001)
        return False

    # --- speaking -------------------------------------------------------------------------------

    def _say_alive(self, rise: int, now: float, *, urgent: bool) -> None:
        own = self._table.own_row
        self._table.renew(own, self._make_record(own.incarnation + rise))
        self._news.add(self._speak(MemberState.ALIVE), None, now, urgent=urgent)

    def _speak(self, state: MemberState) -> Fact:
        own = self._table.own_row
        fact = self._make_fact(own.key, own.epoch, own.incarnation, state)
        own.spoken, own.relayed = fact, own.rank
        return fact

    def _renew_later(self, now: float) -> None:
        self._renew_at = self._timer.set(now + max(1.0, self._table.own_valid_s() / 2))
