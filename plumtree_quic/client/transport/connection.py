"""Keeps a client connected to a local node, and restores its subscriptions after a reconnect.

A `Session` is one socket connection to one node, and starts with a hello from that node. Each
subscription is a long-running call on a session, and fills a `SubscriptionQueue`.
"""

import contextlib
import copy
import logging
import math
import os
import random
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from plumtree_quic.client.protocol.frames import (
    SOCKET_NAME,
    ClientFrame,
    client_socket_path,
    sockets_in,
)
from plumtree_quic.client.protocol.reports import REPORT_INTERVAL_S, Reporter
from plumtree_quic.client.protocol.session import (
    CallNotStarted,
    ClientCall,
    Session,
    WaiterSet,
    wake,
)
from plumtree_quic.client.transport.access_errors import explain_permission_error
from plumtree_quic.client.transport.acks import Ack, AckSender, ack_session
from plumtree_quic.client.transport.client_io import ClientIO
from plumtree_quic.concurrency.bursts import BurstDetector
from plumtree_quic.concurrency.paths import AbsolutePath
from plumtree_quic.errors import LinkError, PlumtreeError, ReplyLost, TimedOut
from plumtree_quic.instance_dirs import start_advice

if TYPE_CHECKING:
    from plumtree_quic.client.protocol.subscription_queue import SubscriptionQueue

logger = logging.getLogger("plumtree_quic")

_MIN_RECONNECT_DELAY_S = 0.02
_MAX_RECONNECT_DELAY_S = 0.5
# A node that sends no hello within this time is suspended or hung, so start over.
_HELLO_TIMEOUT_S = 5.0
# After this long without a hello, try the next node too. The first one to answer wins.
_NEXT_NODE_DELAY_S = 1.0
# A starting node creates its files before it grants group access, so permission errors are retried
# for this long. A client that has connected before keeps retrying until its call times out, because
# under systemd the directory is inaccessible for as long as a node is starting.
_PERMISSION_RETRY_S = 0.25
# The node enforces each call's timeout and reports a more specific error, so the client waits this
# much longer.
_TIMEOUT_GRACE_S = 0.5
# How long `close` waits for in-flight calls of these kinds.
_OPS_TO_FINISH = ("ack", "report")
_CLOSE_TIMEOUT_S = 5.0
# It waits longer while the node reads a backlog, at more than a socket holds in each such period.
_MIN_CLOSE_PROGRESS_BYTES = 1 << 20


class Connection:
    """A client's logical connection, which spans successive sessions and nodes until `close`.

    Any waiting caller may make the next connection attempt, so no caller depends on another.

    Args:
        directory: the state directory, which several nodes may share.
        timeout_s: how long the node may take to accept a subscription.
        io: performs the socket I/O.
        previous: the connection that this one replaces.
    """

    def __init__(
        self,
        directory: AbsolutePath,
        timeout_s: float,
        io: ClientIO,
        previous: "Connection | None",
    ) -> None:
        client_socket_path(directory.given)  # raises ConfigError if the path is too long
        self.io = io
        self.timeout_s = timeout_s
        self.is_open = True
        self.reporter = Reporter()
        self._acks = AckSender(io, self.wait_call)
        self.bursts = BurstDetector()
        self._directory = Path(directory)
        self._has_connected: bool = previous is not None and previous._has_connected
        # The last session to answer. Older ones, to leaving nodes, still finish calls and acks.
        self._session: Session | None = None
        self._waiters: WaiterSet = {}
        # Each subscription's queue, and its `subscribe` call if it has one.
        self._queues: dict[SubscriptionQueue, ClientCall | None] = {}
        self._waiting_callers = 0
        self._untried_paths: list[Path] = []
        self._next_attempt_at = -math.inf
        self._connected_at = -math.inf
        # The socket file of each open session, which tells its node from a successor on that path.
        self._file_ids: dict[Session, object] = {}
        self._backoff_s = _MIN_RECONNECT_DELAY_S
        self._last_error = "no response"
        # The latest session that ended without a hello, as long as its node is still listening.
        self._refused_session: Session | None = None
        # While every socket denies permission: (time of the first denial, path of one such socket).
        self._permission_denied: tuple[float, Path] | None = None

    async def close(self) -> None:
        """Call `finish`, then `abort`."""
        try:
            await self.finish()
        finally:
            self.abort()

    async def finish(self) -> None:
        """Call `end_subscribers`, and wait for the node's answers to that and to the last acks."""
        deadline = self.io.now() + _CLOSE_TIMEOUT_S
        self.end_subscribers()
        calls = [call for session in self.io.sockets for call in session.calls.values()]
        for call in calls:
            while call.op in _OPS_TO_FINISH and not call.is_done and self.io.now() < deadline:
                unsent_bytes = len(call.session.outgoing)
                await self.io.wait(call.waiters, deadline)
                if unsent_bytes - len(call.session.outgoing) > _MIN_CLOSE_PROGRESS_BYTES:
                    deadline = self.io.now() + _CLOSE_TIMEOUT_S

    def end_subscribers(self) -> None:
        """Hand over or report what the subscribers have not finished, and report their losses."""
        self._acks.flush()
        self.reporter.send(self._session, is_last=True)
        self.reporter.sources.clear()

    def abort(self) -> None:
        """Close all subscriptions and disconnect."""
        for queue in tuple(self._queues):
            self.close_subscription(queue)
        self.disconnect()

    def disconnect(self) -> None:
        """Close all sessions permanently. A new `Connection` can take over the subscriptions."""
        self.is_open = False
        self.reporter.sources.clear()
        self._acks.flush()
        for session in tuple(self.io.sockets):
            self.io.flush(session)
            session.close("the client was closed")
        self._session = None
        self._wake_all()

    def is_shared(self) -> bool:
        """Return whether further nodes have had sockets in subdirectories of the directory."""
        return sockets_in(self._directory) != [self._directory / SOCKET_NAME]

    # --- connecting -------------------------------------------------------------------------------

    async def get_session(self, deadline: float) -> Session:
        """Return a session that accepts calls, connecting if necessary.

        Raises LinkError if there is none by `deadline`, or if permission is denied. With an
        infinite `deadline`, permission errors are retried too.
        """
        if (session := self._usable_session()) is not None:
            return session
        if not self._waiting_callers and not self._queues:
            self._next_attempt_at = -math.inf
            self._backoff_s = _MIN_RECONNECT_DELAY_S
            self._permission_denied = None
        self._waiting_callers += 1
        try:
            while self.is_open:
                retry_at = self.try_connect()
                now = self.io.now()
                if (session := self._usable_session()) is not None:
                    return session
                is_denied = (
                    self._permission_denied
                    and now >= self._permission_denied[0] + _PERMISSION_RETRY_S
                )
                retries_denials = self._has_connected or deadline == math.inf
                if now >= deadline or (is_denied and not retries_denials):
                    break
                await self.io.wait(self._waiters, min(retry_at, deadline))
        finally:
            self._waiting_callers -= 1
        raise self._unreachable_error()

    def _usable_session(self) -> Session | None:
        session = self._session
        if session is None or not session.is_open or session.is_leaving or session.is_frozen:
            return None
        return session

    def _unreachable_error(self) -> LinkError:
        if not self.is_open:
            return LinkError("this client was closed; nothing was sent")
        if frozen_paths := [session.path for session in self.io.sockets if session.is_frozen]:
            return LinkError(f"the node at {frozen_paths[0]} is not responding; nothing was sent")
        if leaving_paths := [session.path for session in self.io.sockets if session.is_leaving]:
            return LinkError(f"the node at {leaving_paths[0]} is leaving; nothing was sent")
        if self._permission_denied is not None:
            return LinkError(explain_permission_error(self._permission_denied[1]))
        if (refused := self._refused_session) is not None and os.path.exists(refused.path):
            return LinkError(
                f"the node at {refused.path} did not accept this client ({refused.close_reason}), "
                "and nothing was sent: see the node's log"
            )
        return LinkError(
            f"cannot reach a node at {self._directory / SOCKET_NAME} ({self._last_error}), "
            f"and nothing was sent: {start_advice(self._directory)}"
        )

    def try_connect(self) -> float:
        """Make the next connection attempt if it is due, and return when to call this again."""
        if self._usable_session() is not None or not self.is_open:
            return math.inf
        now = self.io.now()
        silent_sessions = [session for session in self.io.sockets if not session.has_hello]
        wait_s = _NEXT_NODE_DELAY_S if self._untried_paths else _HELLO_TIMEOUT_S
        if silent_sessions and now < self._connected_at + wait_s:
            return self._connected_at + wait_s
        if not self._untried_paths:
            for session in silent_sessions:
                session.close("no response")
            if now < self._next_attempt_at:
                return self._next_attempt_at
            self._next_attempt_at = now + self._backoff_s
            self._backoff_s = min(2 * self._backoff_s, _MAX_RECONNECT_DELAY_S)
            in_use = self._file_ids.values()
            self._untried_paths = [
                path for path in sockets_in(self._directory) if _file_id(path) not in in_use
            ]
            # A random choice spreads clients across the nodes.
            random.shuffle(self._untried_paths)
        denied_at = self._permission_denied[0] if self._permission_denied else now
        self._permission_denied = None
        all_denied = True
        while self._untried_paths:
            session = Session(
                self._untried_paths.pop(),
                self.io.flush_soon,
                self._on_session_change,
                self.io.now,
            )
            file_id = _file_id(session.path)
            try:
                self.io.connect(session)
            except OSError as error:
                self._last_error = error.strerror or str(error)
                if self._refused_session and self._refused_session.path == session.path:
                    self._refused_session = None
                all_denied = all_denied and isinstance(error, PermissionError)
                self._permission_denied = (denied_at, session.path) if all_denied else None
            else:
                self._file_ids[session] = file_id
                self._permission_denied = None
                self._connected_at = now
                return now + _NEXT_NODE_DELAY_S
        return self._next_attempt_at

    def _on_session_change(self, session: Session) -> None:
        if session.is_open and session.is_frozen:
            # Keep the session until another node answers. If this one resumes first, the
            # subscriptions miss nothing.
            self._warn("client.lost", "the node at %s is not responding", session.path)
            if self._usable_session() is not None:
                session.close("no response")
        elif session.is_open:
            self._session = session
            for other in tuple(self.io.sockets):
                if other.is_frozen or not other.has_hello:
                    other.close("no response")
            self._has_connected = True
            self._untried_paths = []
            self._backoff_s = _MIN_RECONNECT_DELAY_S
            self._refused_session = None
            for queue, call in tuple(self._queues.items()):
                if call is None or call.session is not session or call.error is not None:
                    self._subscribe(session, queue)
        elif session in self.io.sockets:
            self.io.disconnect(session)
            self._file_ids.pop(session, None)
            self._last_error = session.close_reason
            if not session.has_hello:
                self._refused_session = session
            lost_queues = [
                queue for queue, call in self._queues.items() if call and call.session is session
            ]
            for queue in lost_queues:
                self._queues[queue] = None
            for queue in self._queues:
                queue.buffer.discard(lambda message: ack_session(message) is session)
            if lost_queues and self.is_open:
                text = "lost the connection to %s; %d subscriptions are waiting for a node"
                self._warn("client.lost", text, session.path, len(lost_queues))
        self._wake_all()

    def _wake_all(self) -> None:
        wake(self._waiters)
        for queue in self._queues:
            wake(queue.waiters)

    def _warn(self, event: str, text: str, *values: object) -> None:
        self.io.log(partial(logger.warning, text, *values, extra={"event": event}))

    async def keep_connected(self) -> None:
        """Reconnect whenever there are subscriptions, and send reports, until `close`."""
        self._acks.may_queue = True
        try:
            await self._keep_connected()
        finally:  # the process may be about to exit
            self._acks.may_queue = False
            self._acks.flush()

    async def _keep_connected(self) -> None:
        while self.is_open:
            try:
                if self._queues:
                    await self.get_session(self.io.now() + self.timeout_s)
            except LinkError as error:
                if self.is_open and not all(queue.has_started for queue in self._queues):
                    self._warn("client.waits", "a subscription is waiting for a node: %s", error)
                while self.is_open and self._queues and (retry_at := self.try_connect()) < math.inf:
                    await self.io.wait(self._waiters, retry_at)
            else:
                self.reporter.send(self._session)
                interval_s = REPORT_INTERVAL_S if self.reporter.sources else math.inf
                await self.io.wait(self._waiters, self.io.now() + interval_s)

    # --- calls ----------------------------------------------------------------------------------

    async def call(self, fields: dict[str, Any], payload: bytes, timeout_s: float) -> ClientCall:
        """Make a call and wait with `wait_call`. Fails over if the node never started the call."""
        deadline = self.io.now() + timeout_s
        while True:
            session = self._usable_session() or await self.get_session(deadline)
            fields["timeout"] = max(0.001, round(deadline - self.io.now(), 3))
            try:
                return await self.wait_call(session.start(fields, payload), deadline)
            except CallNotStarted:
                wake(self._waiters)

    async def wait_call(self, call: ClientCall, deadline: float) -> ClientCall:
        """Wait until `call` completes or has a frame in `items`. Canceling this cancels the call.

        Raises:
            CallNotStarted, LinkError: the node never started the call.
            ReplyLost: the connection was lost during the call.
            PlumtreeError: the call timed out or failed on the node.
        """
        io = self.io
        session = call.session
        deadline = max(deadline, io.now()) + _TIMEOUT_GRACE_S
        try:
            while not (call.is_done or call.items):
                if io.now() < deadline:
                    await io.wait(call.waiters, deadline)
                elif call.end_position:  # the call has left the send queue
                    text = f"the node at {session.path} timed out; the call may still be executed"
                    session.cancel(call, TimedOut(text))
                elif call.wait_reason:
                    session.cancel(call, call.wait_error())
                else:
                    text = f"the node at {session.path} is busy or not responding"
                    session.cancel(call, LinkError(f"{text}; nothing was sent"))
        except BaseException:
            session.cancel(call)
            raise
        if call.error is not None and not call.items:
            raise copy.copy(call.error)  # `call` must not keep the traceback, which refers to it
        return call

    # --- subscriptions --------------------------------------------------------------------------

    def add_subscription(self, queue: "SubscriptionQueue") -> None:
        """Start the subscription that fills `queue`, now or as soon as a node is available."""
        if not self.is_open:
            queue.close()
        elif queue.is_open and queue not in self._queues:
            self._queues[queue] = None
            queue.buffer.log = self.io.log
            if (session := self._usable_session()) is not None:
                self._subscribe(session, queue)
            wake(self._waiters)

    async def open_subscription(self, queue: "SubscriptionQueue") -> None:
        """Start the subscription that fills `queue`, and wait until the node has accepted it."""
        if queue in self._queues or queue.check_closed():
            return
        deadline = self.io.now() + self.timeout_s
        try:
            while queue.is_open:
                await self.get_session(deadline)
                self.add_subscription(queue)
                if (call := self._queues.get(queue)) is not None:
                    # Subscribing again is safe: the first attempt was canceled or disconnected.
                    with contextlib.suppress(CallNotStarted, ReplyLost):
                        await self.wait_call(call, deadline)
                        return
            queue.check_closed()  # raises the error that closed the queue
        except BaseException:
            if (call := self._queues.pop(queue, None)) is not None:
                call.session.cancel(call)
            raise

    def _subscribe(self, session: Session, queue: "SubscriptionQueue") -> None:
        if (old_call := self._queues[queue]) is not None and not queue.options.name:
            old_call.session.cancel(old_call)
        elif old_call is not None:
            # The old node is leaving. Ignore its messages, but keep the subscription open there,
            # because acks for messages already delivered still need it.
            old_call.on_change = lambda call: call.items.clear()
        if queue.has_started:
            queue.interrupt()
        try:
            call = session.start({"op": "subscribe", **queue.subscribe_fields()})
        except PlumtreeError as error:
            self.close_subscription(queue, error)
            return
        self._queues[queue] = call
        call.on_change = partial(self._deliver, queue)
        queue.on_loss = partial(self.reporter.report_loss, session)
        queue.unsubscribe = partial(session.cancel, call)
        queue.grant_credit = partial(session.grant_credit, call)

    def _deliver(self, queue: "SubscriptionQueue", call: ClientCall) -> None:
        if call.error is None:
            answer = call.response[0]
            if reason := answer.pop("dead_letter_error", None):
                self.io.log(partial(queue.on_dead_letter_error, reason))
            queue.on_accepted(call.session.node_id, answer)
            queue.put_frames(call.items, partial(Ack, self._acks, call))
            if call.session.is_leaving:
                self._wake_all()  # another node may be able to take over
        elif isinstance(call.error, CallNotStarted) or not call.session.is_open:
            self._wake_all()
        else:
            self.close_subscription(queue, call.error)
        if not queue.is_open:
            self._queues.pop(queue, None)

    async def wait_readable(self, queue: "SubscriptionQueue", deadline: float) -> bool:
        """Wait until `queue` has an item or closes. Return False on timeout or disconnect."""
        is_expired = False
        while not queue.pending and queue.is_open:
            if is_expired or not self.is_open:
                return False
            # Even a timeout of 0 reads the socket once.
            is_expired = self.io.now() >= deadline
            await self.io.wait(queue.waiters, min(deadline, self.try_connect()))
        return True

    def close_subscription(
        self, queue: "SubscriptionQueue", error: PlumtreeError | None = None
    ) -> None:
        """Close a subscription."""
        self._acks.flush()  # the node accepts them only while the subscription is open
        self._queues.pop(queue, None)
        queue.close(error)

    def can_park(self, queue: "SubscriptionQueue") -> bool:
        """Whether a node would keep a subscription for the client's next process."""
        call = self._queues.get(queue)
        is_active = call is not None and call.error is None and queue.is_open
        return bool(call and is_active and call.session.has_succession and queue.function)

    def park(
        self,
        queue: "SubscriptionQueue",
        returned: Iterable[ClientFrame],
        on_failure: Callable[[], None] | None,
    ) -> None:
        """See `Session.park`. `finish` waits for the node only if there is an `on_failure`."""
        call = self._queues[queue]
        assert call is not None
        call.session.park(call, returned)
        self.close_subscription(queue)
        if on_failure is not None:
            # The node answers once it has read the frames above, unless it can no longer report.
            barrier = call.session.start({"op": "report"})
            barrier.on_change = lambda _: on_failure() if barrier.error else None

    def close_subscription_soon(self, queue: "SubscriptionQueue") -> None:
        """Close a subscription from any thread, or from a finalizer."""
        if queue.is_open:
            self.io.call_soon(partial(self.close_subscription, queue))


def _file_id(path: Path) -> object:
    """Return a value that changes when the file at `path` is replaced."""
    try:
        status = path.stat()
    except OSError:
        return path
    return status.st_dev, status.st_ino
