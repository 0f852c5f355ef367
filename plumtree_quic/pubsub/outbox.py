"""What the queues' outbox may do to a broadcast: reject it, or make it wait.

queues/job_store/ implements both protocols.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Protocol


class CapacityLimit(Protocol):
    """Rejects the jobs of declared groups that do not fit."""

    def reserve(
        self,
        topic: str,
        payloads: Sequence[bytes],
        headers: bytes,
        on_sequenced: Callable[[int, int], None] | None,
    ) -> AbstractContextManager[Callable[[int, int], None] | None]:
        """Hold room while a broadcast runs, or raise. Yields a wrapper of `on_sequenced`."""


class CapacityWait(Protocol):
    """Holds back the jobs of other durable groups. `is_active` is False if no topic must wait."""

    is_active: bool

    def must_wait(self, topic: str, ticket: float = ...) -> bool:
        """Return whether a broadcast must await `wait_for_room`. Lower tickets go first."""

    def describe(self, topic: str) -> str:
        """Return why a broadcast on `topic` waits."""

    async def wait_for_room(self, topic: str, ticket: int) -> None:
        """Wait until there is room, and no call with a lower ticket is waiting."""
