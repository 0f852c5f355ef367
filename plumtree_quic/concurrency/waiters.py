"""A minimal condition variable for asyncio, without a lock."""

import asyncio


class Waiters:
    """Lets coroutines wait for a state change, after which each rechecks its own condition."""

    def __init__(self) -> None:
        self.futures: dict[asyncio.Future[None], None] = {}

    async def wait(self, timeout_s: float | None = None) -> None:
        """Wait for the next `wake`, or until `timeout_s` expires."""
        future = asyncio.get_running_loop().create_future()
        self.futures[future] = None
        try:
            if timeout_s is None:
                await future
            else:
                await asyncio.wait([future], timeout=timeout_s)
        finally:
            self.futures.pop(future, None)

    def wake(self) -> None:
        """Wake all waiters."""
        for future in self.futures:
            if not future.done():
                future.set_result(None)
        self.futures.clear()
