"""An event loop in a thread of its own, and calls from other threads that wait for its results."""

import asyncio
import threading
from collections.abc import Coroutine
from concurrent.futures import CancelledError, Future
from typing import Any, TypeVar

from plumtree_quic.concurrency.user_code import blocked_call, current_call
from plumtree_quic.errors import LocalProtocolError, NodeClosed

_T = TypeVar("_T")


class LoopThread:
    """Runs an event loop in a new thread, until `stop`.

    Attributes:
        loop: the event loop.
    """

    loop: asyncio.AbstractEventLoop

    def __init__(self) -> None:
        started: Future[None] = Future()
        self._thread = threading.Thread(
            target=lambda: asyncio.run(self._run(started)), name="plumtree-quic", daemon=True
        )
        self._thread.start()
        started.result()

    async def _run(self, started: "Future[None]") -> None:
        self.loop, self._end = asyncio.get_running_loop(), asyncio.Event()
        started.set_result(None)
        await self._end.wait()

    def stop(self) -> None:
        """Cancel what still runs on the loop, and wait for the end of the thread."""
        self.loop.call_soon_threadsafe(self._end.set)
        self._thread.join()


def wait_for(loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, _T]) -> _T:
    """Run `work` on `loop`, and return its result to this thread. Ctrl-C cancels `work`.

    Raises:
        LocalProtocolError: this thread runs `loop`, which would stand still for ever.
        NodeClosed: the loop has ended.
    """
    if running_loop() is loop:
        work.close()
        raise LocalProtocolError(
            "this call would block the event loop on which the node runs: `await` the same method "
            "of the Node here, or make this call in another thread (asyncio.to_thread)"
        )
    token = blocked_call.set(current_call.get())
    try:
        future = asyncio.run_coroutine_threadsafe(work, loop)
    except RuntimeError:
        work.close()
        raise NodeClosed("the event loop of the node has ended")
    finally:
        blocked_call.reset(token)
    try:
        return future.result()
    except CancelledError:
        raise NodeClosed("the event loop of the node ended during this call")
    finally:
        future.cancel()  # does nothing but after Ctrl-C
        # It holds the error, whose traceback holds this frame. So what the caller drops would stay
        # until the next garbage collection.
        del future


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop that runs in this thread, or None."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None
