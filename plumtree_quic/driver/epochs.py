"""Decides when a running node must replace its start epoch. No I/O.

The epoch is the wall clock at the start. Peers reject an epoch that is more than a day in the
future, and take one that is below the node's last epoch for an outdated process. Each decision
waits for a peer's hello, because a node cannot tell a corrected clock from one that has gone wrong.
"""

from collections.abc import Callable, Iterable

import attrs

from plumtree_quic.messages import Hello
from plumtree_quic.proto.membership.members import EPOCH_AHEAD_MS

# Smaller steps of the wall clock are within the tolerance of signatures.
STEP_S = 60.0


@attrs.define(eq=False)
class Epochs:
    """What one node knows about its wall clock since the start.

    Attributes:
        stepped_s: the sum of the clock's steps since the epoch was chosen; positive is forward.
        abandoned: the last epoch that was replaced for being in the future.
    """

    _wall_ms: Callable[[], int]
    stepped_s: float = 0.0
    abandoned: int | None = None

    def latest(self, hello: Hello) -> int:
        """Return the highest epoch that this node's clock or the peer's allows."""
        return max(self._wall_ms(), hello.record.signed_at) + EPOCH_AHEAD_MS

    def correct(self, epoch: int, hello: Hello, members: Iterable[int]) -> int | None:
        """Return a new epoch if `epoch` came from a wrong clock, or None to keep it.

        members: the epochs of the other members that this node knows.
        """
        latest, yours, wall_ms = self.latest(hello), hello.yours, self._wall_ms()
        if epoch > latest:
            if any(each <= latest for each in members):
                # That member keeps its table, and would ignore a lower epoch of this node.
                return None
            self.abandoned = epoch
        elif yours is not None and yours.epoch == self.abandoned and yours.epoch < wall_ms:
            # The abandoned epoch was right, and both clocks were wrong then.
            self.abandoned = None
        elif self.stepped_s <= STEP_S or any(members):
            # A member's clock also steps forward after its virtual machine was paused.
            return None
        self.stepped_s = 0.0
        return wall_ms
