"""Lets coroutines wait until something has changed."""

import asyncio


class Waiters:
    """Coroutines that wait for the same change, and look again when it has come.

    Attributes:
        futures: one for each of them.
    """

    def __init__(self) -> None:
        self.futures: list[asyncio.Future[None]] = []

    async def wait(self, timeout_s: float | None = None) -> None:
        """Return at the next `wake`, or after `timeout_s`."""
        future = asyncio.get_running_loop().create_future()
        self.futures.append(future)
        try:
            if timeout_s is None:
                await future
            else:
                await asyncio.wait([future], timeout=timeout_s)
        finally:
            if future in self.futures:
                self.futures.remove(future)

    def wake(self) -> None:
        """Let all who wait go on."""
        for future in self.futures:
            if not future.done():
                future.set_result(None)
        self.futures.clear()
