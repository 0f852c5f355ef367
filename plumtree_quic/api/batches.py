"""Reading a subscription in batches, shared by `Node` and the clients."""

from collections.abc import AsyncIterator, Awaitable, Callable

from plumtree_quic.config.arguments import check_count

# One full bundle of small messages. Larger batches save no more CPU.
DEFAULT_BATCH_SIZE = 1_024


def check_batch_size(max_size: object) -> int:
    """Validate the argument of `batches`. Raises ConfigError."""
    return check_count("max_size", max_size, 1, "message")


class AsyncBatches[T](AsyncIterator[list[T]]):
    """Yields the results of `read(max_size)`.

    Unlike an async generator, it can still be read after a read was canceled or `on_gap` raised.
    """

    def __init__(self, read: Callable[[int], Awaitable[list[T]]], max_size: int) -> None:
        self._read = read
        self._max_size = check_batch_size(max_size)

    async def __anext__(self) -> list[T]:
        return await self._read(self._max_size)
