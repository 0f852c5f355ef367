"""Cancels a coroutine at its n-th suspension, so that a test can cover every await in a call."""

import asyncio


class CancelledAt:
    """Wraps `coroutine`, and cancels the awaiting task at suspension `number`.

    `happened` is False if the coroutine finished before that.
    """

    def __init__(self, number, coroutine):
        self.happened = False
        self._remaining = number
        self._coroutine = coroutine

    def __await__(self):
        steps, error = self._coroutine.__await__(), None
        while True:
            try:
                awaited = steps.send(None) if error is None else steps.throw(error)
            except StopIteration as end:
                return end.value
            self._remaining -= 1
            if self._remaining == 0:
                self.happened = True
                asyncio.current_task().cancel()
            try:
                yield awaited
                error = None
            except BaseException as raised:
                error = raised


async def cancel_at(number, coroutine):
    """Run `coroutine`, cancel it at suspension `number`, and return whether it got that far."""

    async def run():
        await attempt

    attempt = CancelledAt(number, coroutine)
    await asyncio.gather(asyncio.create_task(run()), return_exceptions=True)
    return attempt.happened
