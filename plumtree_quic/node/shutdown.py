"""The shutdown order of a node. docs/embedding.md lists the same steps.

1. Stop taking new work, and tell the peers.
2. Let handlers finish, and subscribers process their backlog.
3. Reject broadcasts, and flush those that were accepted.
4. Leave the cluster.
5. Close.

`leave` runs steps 1 to 4, and `shutdown` step 5. Without `leave`, `shutdown` cancels the handlers
and skips steps 3 and 4. `drain` runs steps 1 to 3 and does not touch the subscribers.

The steps run in tasks of their own, so cancelling a caller does not interrupt them. Cancelling
these tasks, as a second Ctrl-C does, closes the node at once.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterator
from math import inf
from typing import TYPE_CHECKING

import attrs

from plumtree_quic.concurrency.threads import outlast
from plumtree_quic.concurrency.user_code import Call, Outcome, blocked_call, current_call
from plumtree_quic.driver.driver import Driver
from plumtree_quic.errors import NodeClosed
from plumtree_quic.node.join import Joining
from plumtree_quic.node.pubsub.bookmark import set_bookmark
from plumtree_quic.node.pubsub.delivery import Delivery
from plumtree_quic.store.factory import close_store

if TYPE_CHECKING:
    from plumtree_quic.node.lifecycle import Life

logger = logging.getLogger("plumtree_quic")

# Deadlines, as shares of `shutdown_timeout` from the start of step 1.
LAST_CALL_BY = 0.6
WORK_BY = 0.7
FLUSH_BY = 0.85
CLOSE_BY = 0.9
END_BY = 0.97
# The longest that single waits take, as shares too.
DRAIN_HANDLERS_MAX = 0.25
FLUSH_MAX = 0.5
LEAVE_MAX = 0.25
GOAWAY_MAX = 0.1
GRACE_MAX = 0.1

POLL_S = 0.005
# `shutdown` waits at most this long for the file of known peers.
PEERS_LAST_WRITE_S = 1.0
# How long a message may wait in its publisher and in relays, on top of a round trip. A guess.
IN_FLIGHT_S = 0.05


@attrs.define(eq=False)
class Shutdown:
    """Stops one started node.

    Attributes:
        main: the application's main task under `Node.run`. Step 1 cancels it, unless it is the
            caller, and step 2 waits for its cleanup.
        has_cancelled_main: whether that has happened.
    """

    _life: "Life"
    _driver: Driver
    _delivery: Delivery
    _joining: Joining
    _timeout_s: float
    main: tuple[asyncio.Task[Outcome], Call | None] | None = None
    has_cancelled_main: bool = False
    _began_at: float = inf
    _left_at: float | None = None
    _leaving: asyncio.Task[None] | None = None
    _closing: asyncio.Task[None] | None = None
    # The first arrival number that subscribers have not got.
    _cut_at: int | None = None
    _is_flushed: bool = False
    _is_aborted: bool = False
    _is_interrupted: bool = False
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
                await self._wait(
                    self._busy_handlers, began_at + DRAIN_HANDLERS_MAX * self._timeout_s
                )
                self._life.handlers.log_unanswered(self._is_waited_for)
            finally:
                self._life.accepts_broadcasts = False
            return await self._flush(began_at + FLUSH_MAX * self._timeout_s)

    async def leave(self) -> None:
        """See `Node.leave`."""
        self._cancel_main(current_call.get())
        with self._as_caller():
            if self._leaving is None and self._closing is None:
                self._stop_taking_work()
                self._began_at = time.monotonic()
                self._leaving = asyncio.create_task(self._leave(), name="leave")
                self._leaving.add_done_callback(self._on_left)
            await _complete(self._leaving or self._closing)

    async def close(self) -> None:
        """See `Node.shutdown`."""
        self._cancel_main(current_call.get())
        with self._as_caller():
            if self._closing is None:
                self._stop_taking_work()
                self._began_at = min(self._began_at, time.monotonic())
                if self._left_at is not None:
                    # The time between `leave` and this call does not count.
                    self._began_at += time.monotonic() - self._left_at
                self._closing = asyncio.create_task(self._close(), name="shutdown")
            try:
                await _complete(self._closing)
            finally:
                # An event loop that ends may have cancelled the task before its first step.
                if self._closing.done() and self._life.state != "closed":
                    self._is_interrupted = True
                    await self._release()

    def abort(self) -> None:
        """Close at once, without steps 1 to 4."""
        self._is_aborted = True
        self._began_at = min(self._began_at, time.monotonic())
        self._life.subscribers.stop()
        self._cancel_main(None)
        if self._leaving is not None:
            self._leaving.cancel()
        if self._closing is None:
            self._closing = asyncio.create_task(self._close(), name="shutdown")

    async def wait_closed(self) -> None:
        """See `Node.wait_closed`."""
        with self._as_caller():
            await self._life.closed.wait()

    # --- the steps ------------------------------------------------------------------------------

    async def _leave(self) -> None:
        await asyncio.sleep(0)  # An eager task would run in the middle of its caller.
        await self._finish_handlers()
        await self._finish_subscribers()
        self._is_flushed = await self._flush(
            min(self._from_now(FLUSH_MAX), self._deadline(FLUSH_BY))
        )
        driver = self._driver
        if self._life.joins_itself and not driver.counters.links_up:
            self._joining.tell_silent()
        driver.leave()
        await self._wait_for_peers(min(self._from_now(LEAVE_MAX), self._deadline(CLOSE_BY)))

    def _on_left(self, task: asyncio.Task[None]) -> None:
        self._left_at = time.monotonic()
        if task.cancelled() and not self._is_aborted:
            self._is_aborted = self._is_interrupted = True
            self._life.subscribers.stop()

    async def _close(self) -> None:
        life = self._life

        def has_calls_in_flight() -> bool:
            life.goaway.announce()  # on links that have come up since step 1
            return life.goaway.has_in_flight()

        try:
            await asyncio.sleep(0)  # as in `_leave`
            if self._leaving is None:
                life.handlers.close([call for call, _ in self._callers])
                await self._finish_subscribers()
            else:
                await asyncio.wait([self._leaving])
            await self._wait(self._busy, self._deadline(CLOSE_BY))
            if life.handlers.names:
                await self._wait(
                    has_calls_in_flight, min(self._from_now(GOAWAY_MAX), self._deadline(CLOSE_BY))
                )
        except asyncio.CancelledError:
            self._is_interrupted = True
            raise
        finally:
            await self._release()

    def _stop_taking_work(self) -> None:
        """Step 1."""
        life = self._life
        if life.state == "running":
            life.state = "draining"
            life.handlers.withdraw()
            life.subscribers.hurry()
            if life.handlers.names:
                life.goaway.announce()

    def _cancel_main(self, caller: Call | None) -> None:
        if self.main and not self.has_cancelled_main and self.main[1] is not caller:
            self.has_cancelled_main = True
            self.main[0].cancel()

    async def _finish_handlers(self) -> None:
        """Step 2 begins. Subscribers still get new messages: a handler may wait for one."""
        deadline = self._deadline(LAST_CALL_BY)
        await self._wait(lambda: self._busy_handlers() or self._busy_main(), deadline)
        if self._life.subscribers:
            # They also get what is in flight, and what the node has accepted and not delivered.
            rtt_s = max((link.path().rtt_s for link in self._driver.endpoint.links()), default=0.0)
            await self._wait(lambda: rtt_s, min(self._began_at + rtt_s + IN_FLIGHT_S, deadline))
            await self._wait(self._queued_before_join, deadline)
            await self._driver.farewell.wait_until_stored(deadline - time.monotonic())

    async def _finish_subscribers(self) -> None:
        """The rest of step 2."""
        life = self._life
        self._cut_at = max(map(self._delivery.position, life.subscribers.transient()), default=None)
        life.subscribers.close()
        deadline = self._deadline(LAST_CALL_BY)
        await self._wait(lambda: life.finish_clients() or self._busy(), deadline)
        life.subscribers.stop()
        life.handlers.reject_waiting()
        await self._wait(self._busy, self._deadline(WORK_BY))
        life.handlers.log_unanswered(self._is_waited_for)
        life.accepts_broadcasts = False

    async def _flush(self, deadline: float) -> bool:
        """Step 3. Return whether the accepted broadcasts are safe."""
        await self._wait(self._queued_before_join, deadline)
        if not self._life.is_live():
            return False
        return (
            await self._wait_for_peers(deadline)
            and self._life.is_live()
            and not self._unreplicated()
        )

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
        end_by = max(self._deadline(END_BY), self._from_now(END_BY - CLOSE_BY))
        try:
            await driver.close(min(1.0, (end_by - time.monotonic()) / 2))
        finally:
            try:
                if life.store is not None:
                    if self._cut_at is not None:
                        set_bookmark(life.store, self._cut_at)
                    await close_store(life.store, max(0.0, end_by - time.monotonic()))
            finally:
                self._end_waiting_calls()
                life.links_closed.set()
                try:
                    # Cancelled functions clean up. A thread cannot be cancelled.
                    if not self._is_interrupted:
                        await _poll(self._busy, end_by)
                    self._log_unfinished()
                    if life.keeper is not None:
                        left_s = min(PEERS_LAST_WRITE_S, end_by - time.monotonic())
                        await outlast(life.keeper.task, left_s)
                finally:
                    life.place.free()
                    life.loop = None
                    life.closed.set()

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
        is_blocked = call.task_id == id(asyncio.current_task()) or blocked_call.get() is call
        # Otherwise the function has started a task for this, and may or may not await that.
        caller = (call, -inf if is_blocked else self._from_now(GRACE_MAX))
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
        if main is None or not self.has_cancelled_main:
            return False
        return not main[0].done() and self._is_waited_for(main[1])

    def _busy(self) -> bool:
        subscribers = self._life.subscribers.calls()
        return (
            self._busy_handlers() or self._busy_main() or any(map(self._is_waited_for, subscribers))
        )

    def _log_unfinished(self) -> None:
        self._life.handlers.log_unfinished(self._is_waited_for)
        if self._busy_main():
            logger.warning(
                "main had not finished its cleanup when the node closed; raise shutdown_timeout",
                extra={"event": "main.unfinished"},
            )

    # --- accepted broadcasts --------------------------------------------------------------------

    def _queued_before_join(self) -> int:
        """Return how many broadcasts wait until the node has joined."""
        early = self._life.broadcaster.early
        return 0 if early is None else early.waiting

    def _unreplicated(self) -> int:
        """Return how many broadcasts no other member has, because the node has not joined."""
        is_alone = self._life.conflict is None and self._joining.is_in_vain
        return self._queued_before_join() + (
            self._driver.counters.messages_accepted if is_alone else 0
        )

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
        if unreplicated := self._unreplicated():
            logger.warning(
                "%d messages of this node have reached no other member: it ended before it joined",
                unreplicated,
                extra={"event": "node.unsent", "messages": unreplicated},
            )

    # --- time -----------------------------------------------------------------------------------

    def _deadline(self, share: float) -> float:
        return self._began_at + share * self._timeout_s

    def _from_now(self, share: float) -> float:
        return time.monotonic() + share * self._timeout_s

    async def _wait(self, is_busy: Callable[[], object], deadline: float) -> None:
        await _poll(lambda: not self._is_aborted and self._life.is_live() and is_busy(), deadline)


async def _poll(is_busy: Callable[[], object], deadline: float) -> None:
    """Wait while `is_busy`. Polling keeps the shutdown off the hot path."""
    while is_busy():
        if (left_s := deadline - time.monotonic()) <= 0:
            return
        await asyncio.sleep(min(POLL_S, left_s))


async def _complete(task: asyncio.Task[None] | None) -> None:
    """Wait for `task`, and raise its error. If this call is cancelled, it raises only then."""
    assert task is not None
    await outlast(task, inf)
    if not task.cancelled():
        task.result()
