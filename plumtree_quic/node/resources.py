"""Holds a service's resources around its node: the `lifespan` argument of `Node.run`."""

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager

from plumtree_quic.concurrency.canceler import Canceler
from plumtree_quic.concurrency.user_code import check_function, discard, name_of
from plumtree_quic.errors import ConfigError

logger = logging.getLogger("plumtree_quic")

Lifespan = Callable[[], AbstractAsyncContextManager[object]]
"""Returns an async context manager that opens and closes the application's resources."""

# The share of `shutdown_timeout` that is left for the exit, even if a call hangs.
EXIT_SHARE = 0.1
# An exit that is overdue is canceled again after this long, because each resource can hang in turn.
CANCEL_INTERVAL_S = 0.05

_HINT = "must return an async context manager: decorate it with @contextlib.asynccontextmanager"


def check_lifespan(lifespan: object) -> None:
    """Raise ConfigError if `lifespan` is clearly not a `Lifespan`."""
    if isinstance(lifespan, AbstractAsyncContextManager):
        raise ConfigError("lifespan is a context manager: pass the function that returns it")
    if inspect.isasyncgenfunction(lifespan) or inspect.isgeneratorfunction(lifespan):
        raise ConfigError(f"lifespan: {name_of(lifespan)} {_HINT}")
    check_function("lifespan", lifespan)


class Resources:
    """Enters and exits a lifespan in the task that created this object, as anyio requires.

    Attributes:
        node_timeout_s: the part of `shutdown_timeout` that the node itself may use.
    """

    def __init__(self, lifespan: Lifespan | None, timeout_s: float) -> None:
        self._lifespan = lifespan
        self._timeout_s = timeout_s
        self.node_timeout_s = timeout_s if lifespan is None else (1 - EXIT_SHARE) * timeout_s
        # What an interrupted entry has already opened gets the whole timeout to close.
        self._entry_canceler = Canceler(repeat_s=timeout_s)
        self._exit_canceler = Canceler(repeat_s=CANCEL_INTERVAL_S)
        self._is_entering = False

    def cancel_entry(self) -> None:
        """Interrupt the entry, if it is in progress. It may be waiting for a database."""
        if self._is_entering:
            self._entry_canceler.start(0.0)

    async def hold(
        self,
        serve: Callable[[], Awaitable[BaseException | None]],
        elapsed_s: Callable[[], float],
    ) -> BaseException | None:
        """Await `serve` within the lifespan, and return the error that the program ends with.

        Args:
            serve: runs the node, and returns or raises its error, which the lifespan then sees.
            elapsed_s: returns how much of the timeout the node's shutdown has used.
        """
        if self._lifespan is None:
            return await serve()
        manager: object = self._lifespan()
        if not isinstance(manager, AbstractAsyncContextManager):
            discard(manager)
            raise ConfigError(f"lifespan: {name_of(self._lifespan)} {_HINT}")
        error: BaseException | None = None
        self._is_entering = True
        try:
            async with manager:
                self._is_entering = False
                self._entry_canceler.close()
                try:
                    if not self._entry_canceler.is_started and (error := await serve()):
                        raise error
                except BaseException as raised:
                    error = raised
                    raise
                finally:
                    left_s = self._timeout_s - elapsed_s()
                    self._exit_canceler.start(max(left_s, EXIT_SHARE * self._timeout_s))
        except asyncio.CancelledError:
            if self._exit_canceler.count:
                logger.warning(
                    "the lifespan had not exited within shutdown_timeout, and was canceled",
                    extra={"event": "main.unfinished"},
                )
            elif not self._entry_canceler.count:
                raise
            return error
        except BaseException as raised:
            return raised  # a task cannot end with SystemExit without stopping the loop
        finally:
            self._exit_canceler.close()
            if self._is_entering:
                self._is_entering = False
                self._entry_canceler.close()
        return None
