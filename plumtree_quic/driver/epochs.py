"""Decides when a running node must replace its epoch because its clock was wrong. No I/O.

The epoch is the wall clock time at startup. Peers reject an epoch more than a day in the future,
and they treat an epoch lower than the node's previous epoch as that of a stale process. The epoch
is corrected only when a peer's Hello frame arrives, because a node cannot tell on its own whether a
clock step made its clock right or wrong.
"""

from collections.abc import Callable, Iterable

import attrs

from plumtree_quic.ids import MemberKey
from plumtree_quic.messages.link import Hello
from plumtree_quic.proto.membership.members import MAX_EPOCH_SKEW_MS

# Smaller wall clock steps are within the clock skew that signatures tolerate.
MIN_CLOCK_STEP_S = 60.0
MAX_EPOCH_STEP_MS = 1_000


def epoch_after(previous: int, clock_epoch: int) -> int:
    """Return an epoch above `previous`, for a process whose clock has given it `clock_epoch`.

    The step depends on the clock, because two processes can both take `previous` for the last
    epoch. With the same one, the messages of the second would count as duplicates.
    """
    if clock_epoch > previous:
        return clock_epoch
    return previous + 1 + (previous - clock_epoch) % MAX_EPOCH_STEP_MS


@attrs.define(eq=False, repr=False)
class EpochCorrector:
    """Tracks wall clock steps and corrects a node's epoch.

    Attributes:
        stepped_s: the net clock step since the epoch was chosen. Positive is forward.
        abandoned_epoch: the last epoch that was replaced because it was in the future.
        late_members: the members whose records were expired before the last step. If the clock
            steps in the middle of a turn, the node accepts such a record before it notices the
            step, while that member still rejects this node's epoch.
    """

    _wall_ms: Callable[[], int]
    stepped_s: float = 0.0
    abandoned_epoch: int | None = None
    late_members: set[MemberKey] = attrs.field(factory=set)

    def max_valid_epoch(self, hello: Hello) -> int:
        """Return the highest epoch that is valid by either this node's clock or the peer's."""
        return max(self._wall_ms(), hello.record.signed_at) + MAX_EPOCH_SKEW_MS

    def correct(self, epoch: int, hello: Hello, member_epochs: Iterable[int]) -> int | None:
        """Return a new epoch if `epoch` came from a wrong clock, or None to keep it.

        `member_epochs` holds the epochs of the other known members.
        """
        # `hello.receiver_record` is the peer's record of this node.
        max_epoch = self.max_valid_epoch(hello)
        record = hello.receiver_record
        wall_ms = self._wall_ms()
        if epoch > max_epoch:
            if any(other <= max_epoch for other in member_epochs):
                # A member with a correct clock knows this epoch, and would ignore a lower one.
                return None
            self.abandoned_epoch = epoch
        elif record is not None and record.epoch == self.abandoned_epoch and record.epoch < wall_ms:
            # The abandoned epoch was right after all: this clock and the peer's were both behind.
            self.abandoned_epoch = None
        elif self.stepped_s <= MIN_CLOCK_STEP_S or any(member_epochs):
            # Keep the epoch unless the clock stepped forward and no other member is known. A step
            # alone is no proof of a wrong epoch, since resuming a paused VM also steps the clock.
            return None
        self.stepped_s = 0.0
        self.late_members.clear()
        return wall_ms
