"""Runs a node as a service: `Node.run` and `Node.lifespan`."""

import asyncio
import contextlib
import gc
import signal
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any

from plumtree_quic import structs
from plumtree_quic.concurrency.fork import check_not_importing_main, is_disowned, setup_lock
from plumtree_quic.concurrency.loop_thread import running_loop
from plumtree_quic.concurrency.signals import restored_in_children
from plumtree_quic.concurrency.stepping import call_main
from plumtree_quic.concurrency.tasks import spawn
from plumtree_quic.concurrency.threads import finish_in_thread, wait_shielded
from plumtree_quic.concurrency.user_code import (
    check_function,
    current_call,
    discard,
    is_awaitable,
    isolate,
)
from plumtree_quic.config import Settings
from plumtree_quic.config.arguments import invalid_argument
from plumtree_quic.errors import JoinError, LocalProtocolError, NodeClosed, NotCovered
from plumtree_quic.node.resources import Lifespan, Resources, check_lifespan
from plumtree_quic.observe.callback_health import HealthIssue
from plumtree_quic.runtime.state import NodeState
from plumtree_quic.runtime.supervisor import SupervisedTask

if TYPE_CHECKING:
    from plumtree_quic.admin.server import AdminServer
    from plumtree_quic.node.lifecycle import NodeRuntime
    from plumtree_quic.node.node import Node

Main = Coroutine[Any, Any, object] | Callable[[], Awaitable[object]]
"""The application's main coroutine, or a function that returns it."""


@structs.define(eq=False)
class AdminService:
    """Tracks which admin server (control socket, health probes, metrics) serves a node.

    Attributes:
        settings: the settings that the node was created from, or None.
        has_own_server: whether the application created its own `AdminServer`.
        serves_clients: whether a server for local clients has been created.
        automatic: the server that `run` or `lifespan` starts if the application has none.
        on_leave: called when an operator runs `plumtree-quic leave`.
        socket_issues: why the deleted Unix sockets cannot be restored, for `Node.health`.
    """

    settings: Settings | None = None
    has_own_server: bool = False
    serves_clients: bool = False
    automatic: "AdminServer | None" = None
    on_leave: Callable[[], None] = lambda: None
    socket_issues: tuple[HealthIssue, ...] = ()

    async def create_automatic(self, node: "Node") -> "AdminServer | None":
        """Create the configured admin servers, unless the application runs its own."""
        if self.settings is None or self.has_own_server:
            return None
        return await finish_in_thread(partial(_create_server, node, self.settings), "admin-start")

    async def close_automatic(self) -> None:
        """Close the automatic server, even if this call is cancelled."""
        server = self.automatic
        self.automatic = None
        if server is not None:
            await wait_shielded(spawn(server.close()), 1.0)


def _create_server(node: "Node", settings: Settings) -> "AdminServer":
    """Create the automatic server. This blocks: importing aiohttp takes about half a second."""
    with setup_lock:
        from plumtree_quic.admin.server import AutomaticServer

        return AutomaticServer(node, settings)


@contextlib.asynccontextmanager
async def _serving(node: "Node", state: NodeState, service: AdminService) -> AsyncIterator[None]:
    """Run the node. The admin servers close last, so `plumtree-quic leave` can await shutdown."""
    has_started = False
    was_new = state.phase == "new"
    # Before the node starts, because imports in a thread still compete with it for the GIL.
    server = await service.create_automatic(node)
    if was_new and state.phase == "closed":
        raise NodeClosed("the node was shut down during startup")
    try:
        async with node:
            has_started = True
            if server is not None and not service.has_own_server:
                service.automatic = server
                await server.start()
            yield
    except (JoinError, NotCovered) as error:
        # A service that is told to stop has not failed, and its log reports the unsent messages.
        # The callers raise the error about lost jobs, unless they have another.
        if error is not state.unsent_error and error is not state.stranded_error:
            raise
    finally:
        if has_started and not is_disowned(node):
            await service.close_automatic()


@contextlib.asynccontextmanager
async def lifespan(node: "Node", state: NodeState, service: AdminService) -> AsyncIterator[None]:
    """See `Node.lifespan`."""
    leave_requested = asyncio.Event()

    async def leave_on_request() -> None:
        await leave_requested.wait()
        # An application that runs its own server handles `AdminServer.leave_asked` itself.
        if (server := service.automatic) is not None:
            await node.leave()
            await node.shutdown()
            # The web server owns the process, so do not exit. Health probes now report failure.
            if server.control is not None:
                await server.control.close()

    async with _serving(node, state, service):
        service.on_leave = leave_requested.set
        leave_task = SupervisedTask("leave command", leave_on_request)
        try:
            while not state.work_allowed.is_set():
                state.driver()  # fails the web server's startup if the node has stopped
                if state.is_stopping:
                    raise NodeClosed("the node was stopped before its shared maps had loaded")
                await state.peer_waiters.wait()
            yield
        finally:
            leave_task.cancel()
    if state.stranded_error is not None:
        raise state.stranded_error.with_traceback(None)


def run(node: "Node", runtime: "NodeRuntime", main: Main | None, lifespan: Lifespan | None) -> None:
    """See `Node.run`."""
    try:
        if main is not None and not is_awaitable(main):
            check_function("main", main)
        if lifespan is not None:
            check_lifespan(lifespan)
        check_not_importing_main()  # before `lifespan` acquires anything
        if threading.current_thread() is not threading.main_thread():
            raise LocalProtocolError(
                "call run() in the main thread, which is the only one that receives signals; "
                "in other threads, use `async with`"
            )
        if running_loop() is not None:
            raise LocalProtocolError(
                "run() cannot be called from a running event loop: use `async with` instead"
            )
        with restored_in_children():
            error = asyncio.run(_run(node, runtime, main, lifespan))
        if error is not None:
            raise error
    finally:
        discard(main)


async def _run(
    node: "Node", runtime: "NodeRuntime", main: Main | None, lifespan: Lifespan | None
) -> BaseException | None:
    """Handle the signals, and serve within `lifespan`. Return the exception to raise, if any."""
    loop = asyncio.get_running_loop()
    stop_event = asyncio.Event()
    resources = Resources(lifespan, node.config.shutdown_timeout)

    def on_signal() -> None:
        stop_event.set()
        resources.cancel_entry()
        # Restore the default handler, so that a second Ctrl-C exits immediately.
        loop.remove_signal_handler(signal.SIGINT)

    for signum in (signal.SIGTERM, signal.SIGINT):
        # Shells start background jobs with SIGINT ignored. Respect that.
        if signal.getsignal(signum) is not signal.SIG_IGN:
            loop.add_signal_handler(signum, on_signal)
    # A container may start this process with SIGTERM blocked, because the kernel discards signals
    # that PID 1 has no handler for. The handler is now installed, so unblock SIGTERM.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
    runtime.admin.on_leave = stop_event.set
    serve = partial(_serve, node, runtime, main, stop_event, resources.node_timeout_s)
    error = await resources.hold(serve, runtime.shutdown_elapsed_s)
    return error or runtime.state.stranded_error


async def _serve(
    node: "Node",
    runtime: "NodeRuntime",
    main: Main | None,
    stop_event: asyncio.Event,
    shutdown_timeout_s: float,
) -> BaseException | None:
    """Run until the node closes, `main` finishes, or `stop_event` is set. Return main's error."""
    async with _serving(node, runtime.state, runtime.admin):
        if not runtime.state.is_live():
            return None  # A subscriber closed the node while the servers were starting.
        # Objects created by imports are never freed, so exclude them from garbage collection.
        # Otherwise every full collection would pause the loop for 50 to 150 ms.
        gc.freeze()
        context = isolate(runtime.context)
        shutdown = runtime.running().shutdown
        shutdown.timeout_s = shutdown_timeout_s
        stopped = spawn(stop_event.wait())
        closed = spawn(node.wait_closed())
        stop_tasks: list[asyncio.Task[Any]] = [stopped]
        if main is not None:
            main_task = spawn(call_main(context, _await_main, main, runtime.state))
            shutdown.main = (main_task, context[current_call])
            stop_tasks.append(main_task)
        await asyncio.wait([*stop_tasks, closed], return_when=asyncio.FIRST_COMPLETED)
        if main is not None and not shutdown.has_cancelled_main:
            # `main` itself may have closed the node, so let it finish.
            await asyncio.wait(stop_tasks, return_when=asyncio.FIRST_COMPLETED)
        was_stopped = stop_event.is_set() or shutdown.has_cancelled_main
        stopped.cancel()
        closed.cancel()
    if main is None or not main_task.done() or main_task.cancelled():
        return None
    _, error = main_task.result()
    if error is None and not was_stopped:
        return runtime.state.unsent_error
    return None if isinstance(error, asyncio.CancelledError) else error


async def _await_main(main: Main, state: NodeState) -> None:
    await state.work_allowed.wait()
    awaitable = main() if callable(main) else main
    if not is_awaitable(awaitable):
        raise invalid_argument("main", main, "an `async def`, or its coroutine")
    await awaitable
