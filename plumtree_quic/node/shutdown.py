"""The shutdown order of a node. docs/embedding.md lists the same steps.

1. Stop taking new work, and tell the peers.
2. Let handlers finish, and subscribers work off their queues.
3. Reject broadcasts, and flush those that were accepted.
4. Leave the cluster.
5. Close.

`leave` runs steps 1 to 4, and `shutdown` step 5. Without `leave`, `shutdown` cancels the handlers
and skips steps 3 and 4. `drain` runs steps 1 to 3 and does not touch the subscribers.

The steps run in tasks of their own, so cancelling a caller does not interrupt them.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterator
from math import inf
from typing import TYPE_CHECKING

import attrs

from plumtree_quic.errors import NodeClosed
from plumtree_quic.node.delivery import Delivery
from plumtree_quic.node.driver import Driver
from plumtree_quic.node.functions import Call, Outcome, current_call
from plumtree_quic.node.joining import Joining
from plumtree_quic.node.stores import close_store
from plumtree_quic.node.threads import outlast

if TYPE_CHECKING:
    from plumtree_quic.node.life import Life

logger = logging.getLogger("plumtree_quic")

# Deadlines, as shares of `shutdown_timeout` from the start of step 1.
LAST_CALL_BY = 0.6
WORK_BY = 0.7
FLUSH_BY = 0.85
CLOSE_AT = 0.9
END_BY = 0.97
# The longest that single waits take, as shares too.
DRAIN_HANDLERS = 0.25
FLUSH = 0.5
LEAVE = 0.25
GOAWAY = 0.1
GRACE = 0.1
LATE_CLOSE = 0.25

POLL_S = 0.005
# How long a message may wait in its publisher and in relays, on top of a round trip. A guess.
IN_FLIGHT_S = 0.05
# `shutdown` waits at most this long for the file of known peers.
PEERS_LAST_WRITE_S = 1.0


@attrs.define(eq=False)
class Shutdown:
    """Stops one started node.

    Attributes:
        main: the application's main task under `Node.run`, once cancelled. Step 2 waits for it.
        closed_by: the call of a user function that asked for step 5, if any.
    """

    _life: "Life"
    _driver: Driver
    _delivery: Delivery
    _joining: Joining
    _timeout_s: float
    main: tuple[asyncio.Task[Outcome], Call | None] | None = None
    closed_by: Call | None = None
    _began_at: float = inf
    _leaving: asyncio.Task[None] | None = None
    _closing: asyncio.Task[None] | None = None
    _is_flushed: bool = False
    _is_aborted: bool = False
    # Calls of user functions that wait for the shutdown, and when it stops waiting for them.
    _callers: list[tuple[Call, float]] = attrs.field(factory=list)

    # --- entry points ---------------------------------------------------------------------------

    async def drain(self) -> bool:
        """See `Node.drain`."""
        with self._as_caller():
            if (stopping := self._leaving or self._closing) is not None:
                await asyncio.wait([stopping])
                return self._is_flushed
            began_at = time.monotonic()
            self._stop_taking_work()
            try:
                await self._wait(self._busy_handlers, began_at + DRAIN_HANDLERS * self._timeout_s)
                self._life.handlers.log_unanswered(self._is_waited_for)
            finally:
                self._life.accepts_broadcasts = False
            return await self._flush(began_at + FLUSH * self._timeout_s)

    async def leave(self) -> None:
        """See `Node.leave`."""
        with self._as_caller():
            if self._leaving is None and self._closing is None:
                self._stop_taking_work()
                self._began_at = time.monotonic()
                self._leaving = asyncio.create_task(self._leave(), name="leave")
            await _complete(self._leaving or self._closing)

    async def close(self) -> None:
        """See `Node.shutdown`."""
        with self._as_caller():
            if self._closing is None:
                self._stop_taking_work()
                self._began_at = min(self._began_at, time.monotonic())
                self.closed_by = current_call.get()
                self._closing = asyncio.create_task(self._close(), name="shutdown")
            try:
                await _complete(self._closing)
            finally:
                # An event loop that ends may have cancelled the task before its first step.
                if self._closing.done() and self._life.state != "closed":
                    await self._release()

    def abort(self) -> None:
        """Close at once, without steps 1 to 4."""
        self._is_aborted = True
        self._began_at = min(self._began_at, time.monotonic())
        self._life.subscribers.stop()
        if self._leaving is not None:
            self._leaving.cancel()
        if self._closing is None:
            self._closing = asyncio.create_task(self._close(), name="shutdown")

    # --- the steps ------------------------------------------------------------------------------

    async def _leave(self) -> None:
        await self._finish_handlers()
        await self._finish_subscribers()
        self._is_flushed = await self._flush(min(self._in(FLUSH), self._at(FLUSH_BY)))
        driver = self._driver
        if self._life.joins_itself and not driver.counters.links_up:
            self._joining.tell_silent()
        driver.leave()
        await self._wait_for_peers(min(self._in(LEAVE), self._at(CLOSE_AT)))

    async def _close(self) -> None:
        life = self._life
        try:
            if self._leaving is None:
                life.handlers.close([call for call, _ in self._callers])
                await self._finish_subscribers()
            else:
                # The application may call `shutdown` long after `leave`.
                self._began_at = max(self._began_at, self._in(LATE_CLOSE - 1))
                await asyncio.wait([self._leaving])
            await self._wait(self._busy, self._at(CLOSE_AT))
            if life.handlers.names:
                deadline = min(self._in(GOAWAY), self._at(CLOSE_AT))
                await self._wait(lambda: not life.goaway.announce(), deadline)
        finally:
            await self._release()

    def _stop_taking_work(self) -> None:
        """Step 1."""
        life = self._life
        if life.state == "running":
            life.state = "draining"
            life.handlers.withdraw()
            if life.handlers.names:
                life.goaway.announce()

    async def _finish_handlers(self) -> None:
        """Step 2 begins. Subscribers still get new messages: a handler may wait for one."""
        deadline = self._at(LAST_CALL_BY)
        await self._wait(lambda: self._busy_handlers() or self._busy_main(), deadline)
        if self._life.subscribers:
            # They also get what is in flight, and what the node has accepted and not delivered.
            rtt_s = max((link.path().rtt_s for link in self._driver.endpoint.links()), default=0.0)
            await self._wait(lambda: rtt_s, min(self._began_at + rtt_s + IN_FLIGHT_S, deadline))
            await self._wait(self._early, deadline)
            await self._driver.farewell.wait_until_stored(deadline - time.monotonic())

    async def _finish_subscribers(self) -> None:
        """The rest of step 2."""
        life = self._life
        life.subscribers.close()
        await self._wait(self._busy, self._at(LAST_CALL_BY))
        life.subscribers.stop()
        life.handlers.reject_waiting()
        await self._wait(self._busy, self._at(WORK_BY))
        life.handlers.log_unanswered(self._is_waited_for)
        life.accepts_broadcasts = False

    async def _flush(self, deadline: float) -> bool:
        """Step 3. Return whether the accepted broadcasts are safe."""
        await self._wait(self._early, deadline)
        if not self._life.is_live():
            return False
        return await self._wait_for_peers(deadline) and self._life.is_live() and not self._unheard()

    async def _release(self) -> None:
        """Step 5. It completes even if its task is cancelled."""
        life, driver = self._life, self._driver
        self._log_unsent()
        life.state = "closed"
        if self._leaving is not None:
            self._leaving.cancel()
        callers = [call for call, _ in self._callers]
        life.handlers.close(callers)
        life.subscribers.cancel(callers)
        for task in life.tasks:
            task.cancel()
        end_by = max(self._at(END_BY), self._in(END_BY - CLOSE_AT))
        try:
            await driver.close(min(1.0, (end_by - time.monotonic()) / 2))
        finally:
            try:
                if life.store is not None:
                    await close_store(life.store, max(0.0, end_by - time.monotonic()))
            finally:
                self._end_waiting_calls()
                life.place.free()
                try:
                    # Cancelled functions clean up. A thread cannot be cancelled.
                    while self._busy() and time.monotonic() < end_by:  # noqa: ASYNC110
                        await asyncio.sleep(POLL_S)
                    life.handlers.log_unfinished(self._is_waited_for)
                finally:
                    life.loop = None
                    life.closed.set()
                if life.keeper is not None:
                    left_s = min(PEERS_LAST_WRITE_S, end_by - time.monotonic())
                    await outlast(life.keeper.task, left_s)

    def _end_waiting_calls(self) -> None:
        """End all subscriptions, and fail all calls that still wait."""
        life = self._life
        self._driver.ledger.give_up()
        self._delivery.end(life.conflict)
        life.peers.wake()
        life.events.end(life.conflict)
        error = life.conflict or NodeClosed("the node was shut down")
        life.direct.fail(error)
        life.requests.fail(error)

    # --- running work ---------------------------------------------------------------------------

    @contextlib.contextmanager
    def _as_caller(self) -> Iterator[None]:
        """If a user function is the caller, let the shutdown not wait for it."""
        call = current_call.get()
        if call is None:
            yield
            return
        # A function that has only started a task for this may not await it, and may return soon.
        caller = (call, -inf if call.is_executing else self._in(GRACE))
        self._callers.append(caller)
        try:
            yield
        finally:
            self._callers.remove(caller)

    def _is_waited_for(self, call: Call | None) -> bool:
        now = time.monotonic()
        return not any(each is call and since <= now for each, since in self._callers)

    def _busy_handlers(self) -> bool:
        return any(map(self._is_waited_for, self._life.handlers.calls()))

    def _busy_main(self) -> bool:
        main = self.main
        return main is not None and not main[0].done() and self._is_waited_for(main[1])

    def _busy(self) -> bool:
        subscribers = self._life.subscribers.calls()
        return self._busy_handlers() or any(map(self._is_waited_for, subscribers))

    # --- accepted broadcasts --------------------------------------------------------------------

    def _early(self) -> int:
        """Return how many broadcasts wait until the node has joined."""
        early = self._life.broadcaster.early
        return 0 if early is None else early.waiting

    def _unheard(self) -> int:
        """Return how many broadcasts no other member has, because the node has not joined."""
        is_alone = self._life.conflict is None and self._joining.is_in_vain
        return self._early() + (self._driver.counters.messages_accepted if is_alone else 0)

    async def _wait_for_peers(self, deadline: float) -> bool:
        driver, timeout_s = self._driver, max(0.0, deadline - time.monotonic())
        if await driver.farewell.wait(timeout_s):
            return True
        late = driver.farewell.unacknowledged()
        if late and not driver.closed:
            logger.warning(
                "after %.3g s not all that was sent is acknowledged by %s",
                timeout_s,
                ", ".join(late[:5]) + (f" and {len(late) - 5} more" if len(late) > 5 else ""),
                extra={"event": "node.unacknowledged", "peers": len(late)},
            )
        elif driver.core.published.unsure() is not None and not driver.closed:
            logger.warning(
                "after %.3g s no other member is known to have our last messages",
                timeout_s,
                extra={"event": "node.unacknowledged", "peers": 0},
            )
        return False

    def _log_unsent(self) -> None:
        if unsent := self._driver.farewell.unsent():
            logger.warning("shut down with %d bytes unsent", unsent, extra={"event": "node.unsent"})
        if unheard := self._unheard():
            logger.warning(
                "%d messages of this node have reached no other member: it ended before it joined",
                unheard,
                extra={"event": "node.unsent", "messages": unheard},
            )

    # --- time -----------------------------------------------------------------------------------

    def _at(self, share: float) -> float:
        return self._began_at + share * self._timeout_s

    def _in(self, share: float) -> float:
        return time.monotonic() + share * self._timeout_s

    async def _wait(self, is_busy: Callable[[], object], deadline: float) -> None:
        """Poll, which costs the paths of messages and requests nothing."""
        while not self._is_aborted and self._life.state != "closed" and is_busy():
            if (left_s := deadline - time.monotonic()) <= 0:
                return
            await asyncio.sleep(min(POLL_S, left_s))


async def _complete(task: asyncio.Task[None] | None) -> None:
    """Wait for `task`, and raise its error. If this call is cancelled, it raises only then."""
    assert task is not None
    await outlast(task, inf)
    if not task.cancelled():
        task.result()
