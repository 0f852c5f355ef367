"""Keeps a client connected to a local node, and restores its subscriptions after a reconnect."""

import contextlib
import logging
import math
import random
from collections.abc import Awaitable, Coroutine
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from plumtree_quic.client.access_errors import why_closed
from plumtree_quic.client.driver import Driver
from plumtree_quic.client.frames import socket_of, sockets_in
from plumtree_quic.client.session import Call, Later, Link, Waiters, wake
from plumtree_quic.errors import LinkError, PlumtreeError, TimedOut

if TYPE_CHECKING:
    from plumtree_quic.api.message import Message
    from plumtree_quic.client.feed import Feed

logger = logging.getLogger("plumtree_quic")

# Initial and maximum reconnect backoff.
_PAUSE_S, _PAUSE_MAX_S = 0.02, 0.5
# A node that sends no hello within this time is stopped or blocked, so try another one.
_HELLO_S = 5.0
# A starting node creates its files before it grants group access, so permission errors are retried
# for this long. A client that has connected before retries until its call times out, because
# systemd makes the directory inaccessible throughout a node's startup.
_CLOSED_S = 0.25
# The node enforces each call's timeout, and its error is more specific than ours, so allow it this
# much extra time.
_GRACE_S = 0.5
# How long the store may take to write an acknowledgment.
_ACK_S = 30.0
# How long `close` waits for in-flight acknowledgments.
_LAST_ACKS_S = 5.0


class Connection:
    """A client's logical connection, which spans successive sessions and nodes until `close`.

    Whichever caller is waiting makes the next connection attempt, so no caller depends on another.

    Args:
        directory: the state directory, which several nodes may share.
        timeout_s: how long the node may take to accept a subscription.
        driver: performs the socket I/O.
        previous: the connection that this one replaces.
    """

    def __init__(
        self, directory: str, timeout_s: float, driver: Driver, previous: "Connection | None"
    ) -> None:
        socket_of(directory)  # raises ConfigError
        self.driver = driver
        self.timeout_s = timeout_s
        self.is_open = True
        self._directory = Path(directory)
        self._was_admitted: bool = previous is not None and previous._was_admitted
        # The newest session. Sessions with draining nodes stay open to finish calls and acks.
        self._link: Link | None = None
        self._changed: Waiters = set()
        self._feeds: dict[Feed, Call | None] = {}
        self._callers = 0
        self._untried: list[Path] = []
        self._dial_at, self._hello_by, self._pause_s = -math.inf, math.inf, _PAUSE_S
        self._why = "no response"
        # When every socket started denying permission, and one of those sockets.
        self._denied: tuple[float, Path] | None = None

    async def close(self) -> None:
        """Wait for in-flight acknowledgments, then `abort`."""
        deadline = self.driver.now() + _LAST_ACKS_S
        try:
            for call in [
                pending for session in self.driver.sockets for pending in session.calls.values()
            ]:
                while call.op == "ack" and not call.is_done and self.driver.now() < deadline:
                    await self.driver.wait(call.waiters, deadline)
        finally:
            self.abort()

    def abort(self) -> None:
        """Close all subscriptions and disconnect."""
        for feed in tuple(self._feeds):
            self.end(feed)
        self.disconnect()

    def disconnect(self) -> None:
        """Close all sessions permanently. Another connection can take over the subscriptions."""
        self.is_open = False
        for session in tuple(self.driver.sockets):
            self.driver.flush(session)
            session.close("the client was closed")
        self._link = None
        self._wake_all()

    # --- connecting -------------------------------------------------------------------------------

    async def reach(self, deadline: float) -> Link:
        """Return a session that accepts calls, connecting if necessary.

        Raises LinkError if there is none by `deadline`, or if permission is denied. With an
        infinite `deadline`, permission errors are retried too.
        """
        if (session := self._usable()) is not None:
            return session
        if not self._callers and not self._feeds:
            self._dial_at, self._pause_s, self._denied = -math.inf, _PAUSE_S, None
        self._callers += 1
        try:
            while self.is_open:
                due_at, now = self.maintain(), self.driver.now()
                if (session := self._usable()) is not None:
                    return session
                is_denied = self._denied is not None and now >= self._denied[0] + _CLOSED_S
                if now >= deadline or (
                    is_denied and not self._was_admitted and deadline < math.inf
                ):
                    break
                await self.driver.wait(self._changed, min(due_at, deadline))
        finally:
            self._callers -= 1
        raise self._unreachable()

    def _usable(self) -> Link | None:
        session = self._link
        is_usable = (
            session is not None and session.is_open and session.has_hello and not session.is_leaving
        )
        return session if is_usable else None

    def _unreachable(self) -> LinkError:
        if not self.is_open:
            return LinkError("this client was closed; nothing was sent")
        if leaving := [session.path for session in self.driver.sockets if session.is_leaving]:
            return LinkError(f"the node at {leaving[0]} is leaving; nothing was sent")
        if self._denied is not None:
            return LinkError(why_closed(self._denied[1]))
        return LinkError(
            f"cannot reach a node at {socket_of(self._directory)} ({self._why}), and nothing "
            f"was sent: start one with `plumtree-quic node --state-dir {self._directory}`"
        )

    def maintain(self) -> float:
        """Make the next connection attempt if it is due, and return when to call this again."""
        if self._usable() is not None or not self.is_open:
            return math.inf
        session, now = self._link, self.driver.now()
        if session is not None and session.is_open and not session.has_hello:
            if now < self._hello_by:
                return self._hello_by
            session.close("no response")
        if not self._untried:
            if now < self._dial_at:
                return self._dial_at
            self._dial_at = now + self._pause_s
            self._pause_s = min(2 * self._pause_s, _PAUSE_MAX_S)
            connected = {other.path for other in self.driver.sockets}
            self._untried = [path for path in sockets_in(self._directory) if path not in connected]
            # A random choice spreads clients across the nodes.
            random.shuffle(self._untried)
        denied_at, self._denied = self._denied[0] if self._denied else now, None
        is_denied = True
        while self._untried:
            session = Link(self._untried.pop(), self.driver.flush_soon, self._on_link)
            try:
                self.driver.connect(session)
            except OSError as error:
                self._why = error.strerror or str(error)
                is_denied = is_denied and isinstance(error, PermissionError)
                self._denied = (denied_at, session.path) if is_denied else None
            else:
                self._link, self._hello_by, self._denied = session, now + _HELLO_S, None
                return self._hello_by
        return self._dial_at

    def _on_link(self, session: Link) -> None:
        if session.is_open:
            self._was_admitted, self._untried, self._pause_s = True, [], _PAUSE_S
            for feed in tuple(self._feeds):
                self._subscribe(session, feed)
        elif session in self.driver.sockets:
            self.driver.disconnect(session)
            self._why = session.reason
            lost = [feed for feed, call in self._feeds.items() if call and call.link is session]
            for feed in lost:
                self._feeds[feed] = None
            for feed in self._feeds:
                feed.discard(lambda message: _link_of(message) is session)
            if lost and self.is_open:
                text = "lost the connection to %s; %d subscriptions may miss messages until a node "
                self._warn("client.lost", text + "is back", session.path, len(lost))
        self._wake_all()

    def _wake_all(self) -> None:
        wake(self._changed)
        for feed in self._feeds:
            wake(feed.waiters)

    def _warn(self, event: str, text: str, *values: object) -> None:
        self.driver.log(partial(logger.warning, text, *values, extra={"event": event}))

    async def keep(self) -> None:
        """Reconnect whenever there are subscriptions, until the connection is closed."""
        while self.is_open:
            try:
                if self._feeds:
                    await self.reach(self.driver.now() + self.timeout_s)
            except LinkError as error:
                if self.is_open and not all(feed.has_begun for feed in self._feeds):
                    self._warn("client.waits", "a subscription is waiting for a node: %s", error)
                while self.is_open and self._feeds and (due_at := self.maintain()) < math.inf:
                    await self.driver.wait(self._changed, due_at)
            else:
                await self.driver.wait(self._changed, math.inf)

    # --- calls ----------------------------------------------------------------------------------

    async def call(self, fields: dict[str, Any], payload: bytes, timeout_s: float) -> Call:
        """Make a call and wait for it with `wait_call`, failing over if the node is leaving."""
        deadline = self.driver.now() + timeout_s
        while True:
            session = self._usable() or await self.reach(deadline)
            fields["timeout"] = max(0.001, round(deadline - self.driver.now(), 3))
            try:
                return await self.finish(session.start(fields, payload), deadline)
            except Later:
                wake(self._changed)

    async def finish(self, call: Call, deadline: float) -> Call:
        """Wait until `call` completes or has an item to read. Canceling the wait cancels the call.

        Raises:
            CallNotStarted, LinkError: the node never started the call.
            ReplyLost: the connection was lost during the call.
            PlumtreeError: the call timed out or failed on the node.
        """
        driver, session = self.driver, call.link
        deadline = max(deadline, driver.now()) + _GRACE_S
        try:
            while not (call.is_done or call.items):
                if driver.now() < deadline:
                    await driver.wait(call.waiters, deadline)
                elif call.sent_through:
                    text = f"the node at {session.path} timed out; the call may still be executed"
                    session.cancel(call, TimedOut(text))
                else:
                    text = (
                        f"the node at {session.path} is not accepting more calls; nothing was sent"
                    )
                    session.cancel(call, LinkError(text))
        except BaseException:
            session.cancel(call)
            raise
        if call.error is not None and not call.items:
            raise call.error.with_traceback(None)
        return call

    # --- subscriptions --------------------------------------------------------------------------

    def follow(self, feed: "Feed") -> None:
        """Subscribe `feed` now, or as soon as a node is available."""
        if not self.is_open:
            feed.end()
        elif feed.is_open and feed not in self._feeds:
            self._feeds[feed], feed.log = None, self.driver.log
            if (session := self._usable()) is not None:
                self._subscribe(session, feed)
            wake(self._changed)

    async def begin(self, feed: "Feed") -> None:
        """Subscribe `feed`, and wait until the node has accepted the subscription."""
        if feed in self._feeds or feed.is_over():
            return
        deadline = self.driver.now() + self.timeout_s
        try:
            while feed.is_open:
                await self.reach(deadline)
                self.follow(feed)
                if (call := self._feeds.get(feed)) is not None:
                    with contextlib.suppress(Later):
                        await self.finish(call, deadline)
                        return
            feed.is_over()  # raises the error that closed the feed
        except BaseException:
            if (call := self._feeds.pop(feed, None)) is not None:
                call.link.cancel(call)
            raise

    def _subscribe(self, session: Link, feed: "Feed") -> None:
        if (old_call := self._feeds[feed]) is not None:
            # The old node is leaving. Ignore its messages, but don't cancel: acks must still work.
            old_call.on_change = lambda call: call.items.clear()
        if feed.has_begun:
            feed.interrupt()
        try:
            call = session.start({"op": "subscribe", **feed.fields()})
        except PlumtreeError as error:
            self.end(feed, error)
            return
        self._feeds[feed], call.on_change = call, partial(self._deliver, feed)
        feed.unsubscribe, feed.confirm = (
            partial(session.cancel, call),
            partial(session.confirm, call),
        )

    def _deliver(self, feed: "Feed", call: Call) -> None:
        if call.error is None:
            feed.take_frames(call.items, partial(_Ack, self, call))
        elif isinstance(call.error, Later) or not call.link.is_open:
            self._wake_all()
        else:
            self.end(feed, call.error)
        if not feed.is_open:
            self._feeds.pop(feed, None)

    async def wait_for(self, feed: "Feed", deadline: float) -> bool:
        """Wait until `feed` has an item or closes. Return False on timeout or disconnect."""
        is_expired = False
        while not feed.pending and feed.is_open:
            if is_expired or not self.is_open:
                return False
            # Even a timeout of 0 reads the socket once.
            is_expired = self.driver.now() >= deadline
            await self.driver.wait(feed.waiters, min(deadline, self.maintain()))
        return True

    def end(self, feed: "Feed", error: PlumtreeError | None = None) -> None:
        """Close a subscription."""
        self._feeds.pop(feed, None)
        feed.end(error)

    def end_soon(self, feed: "Feed") -> None:
        """Close a subscription from any thread, or from a finalizer."""
        if feed.is_open:
            self.driver.call_soon(partial(self.end, feed))


def _link_of(message: "Message") -> Link | None:
    """Return the only session on which `message` can be acknowledged, if it needs an ack."""
    ack = message._acknowledge
    return ack._subscription.link if isinstance(ack, _Ack) else None


class _Ack:
    """Implements one message's `ack`. As on a node, repeated calls send nothing more."""

    __slots__ = ("_call", "_connection", "_place", "_subscription")

    def __init__(self, connection: Connection, subscription: Call, cursor: int) -> None:
        self._connection = connection
        self._subscription = subscription
        self._place = cursor
        self._call: Call | None = None

    def __call__(self) -> Awaitable[None]:
        return self._connection.driver.execute(self._start)

    def _start(self) -> Coroutine[Any, Any, None]:
        # Start the call synchronously, so that it is sent before the subscription is canceled.
        if self._call is None:
            fields = {"op": "ack", "subscription": self._subscription.number, "place": self._place}
            self._call = self._subscription.link.start(fields)
        return self._finish(self._call)

    async def _finish(self, call: Call) -> None:
        await self._connection.finish(call, self._connection.driver.now() + _ACK_S)
