"""A time limit for code whose cleanup can hang too, which `asyncio.timeout` would not end.

asyncio is imported on first use, because a blocking client loads this module without needing it.
"""

lazy import asyncio


class Canceler:
    """Cancels the task that created it, and again every `repeat_s` seconds until `close`.

    Attributes:
        count: how often it has canceled the task.
    """

    def __init__(self, *, repeat_s: float) -> None:
        task = asyncio.current_task()
        assert task is not None
        self.count = 0
        self._task = task
        self._repeat_s = repeat_s
        self._timer: asyncio.TimerHandle | None = None

    @property
    def is_started(self) -> bool:
        """Whether `start` has been called."""
        return self._timer is not None

    def start(self, delay_s: float) -> None:
        """Cancel the task after `delay_s`, unless this was already started."""
        if self._timer is None:
            self._timer = self._task.get_loop().call_later(delay_s, self._cancel)

    def _cancel(self) -> None:
        self.count += 1
        self._task.cancel()
        self._timer = self._task.get_loop().call_later(self._repeat_s, self._cancel)

    def close(self) -> None:
        """Withdraw these cancellation requests, but not those of a shutdown."""
        if self._timer is not None:
            self._timer.cancel()
        for _ in range(self.count):
            self._task.uncancel()
