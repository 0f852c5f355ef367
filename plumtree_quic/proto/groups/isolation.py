"""Keeps a node's other groups idle while a suspect runs, because a crash ends their calls too."""

from math import inf

import attrs

# How long one call can delay other groups. It may be stuck, or be waiting for one of them.
MAX_DELAY_S = 30.0


@attrs.define(eq=False, repr=False)
class Isolation:
    """A lease that the groups of one node share. A group that waits tries again at its next sweep.

    Attributes:
        started_at: when each running call of any group started.
        is_enabled: false once the node stops. A crash then makes no message poison.
    """

    started_at: dict[object, float] = attrs.field(factory=dict)
    is_enabled: bool = True
    _holder: object = None
    _expires_at: float = -inf

    def excludes(self, group: object, now: float) -> bool:
        """Whether a group must start nothing, because another one holds the lease."""
        return self.is_enabled and now < self._expires_at and group is not self._holder

    def acquire(self, group: object, now: float) -> None:
        """Exclude the other groups. Their running calls continue."""
        self._holder = group
        self._expires_at = now + MAX_DELAY_S

    def must_wait(self, now: float) -> bool:
        """Whether a suspect must wait for a running call."""
        return self.is_enabled and any(now < at + MAX_DELAY_S for at in self.started_at.values())

    def release(self, group: object) -> None:
        """End the lease, if this group holds it."""
        if group is self._holder:
            self._expires_at = -inf
