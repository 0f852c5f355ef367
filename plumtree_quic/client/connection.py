"""Keeps a client connected to a node of its host, and restores its subscriptions on a new node."""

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

# The pauses between two attempts to reach a node that is not there.
_PAUSE_S, _PAUSE_MAX_S = 0.02, 0.5
# A node that says nothing for so long is stopped or blocked. Another one may answer.
_HELLO_S = 5.0
# A starting node makes its files before it opens them to a group. So a closed socket may still open
# to this user, but not after this time. A client that had a connection waits for the next one as
# long as its call may: systemd closes the directory for the whole start of a node.
_CLOSED_S = 0.25
# A node ends each call in time, and its error says more than ours. So wait this much longer for it.
_GRACE_S = 0.5
# A store may take this long to write an acknowledgement.
_ACK_S = 30.0
# A client that closes waits this long for acknowledgements that are on their way.
_LAST_ACKS_S = 5.0


class Connection:
    """A client's connection to one node after another, until `close`.

    Whichever caller is waiting makes the next connection attempt, so none depends on another.

    Args:
        directory: the state directory. Several nodes may share it.
        timeout_s: how long the node may take to begin a subscription.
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
        # The newest link. Links to nodes that are leaving stay open for their calls and acks.
        self._link: Link | None = None
        self._changed: Waiters = set()
        self._feeds: dict[Feed, Call | None] = {}
        self._callers = 0
        self._untried: list[Path] = []
        self._dial_at, self._hello_by, self._pause_s = -math.inf, math.inf, _PAUSE_S
        self._why = "it does not answer"
        # Since when this user has had no permission for any socket, and one of these sockets.
        self._denied: tuple[float, Path] | None = None

    async def close(self) -> None:
        """Wait for acknowledgements that are on their way, then `abort`."""
        end_by = self.driver.now() + _LAST_ACKS_S
        try:
            for call in [each for link in self.driver.sockets for each in link.calls.values()]:
                while call.op == "ack" and not call.is_done and self.driver.now() < end_by:
                    await self.driver.wait(call.waiters, end_by)
        finally:
            self.abort()

    def abort(self) -> None:
        """End all subscriptions, and disconnect."""
        for feed in tuple(self._feeds):
            self.end(feed)
        self.disconnect()

    def disconnect(self) -> None:
        """Close all links for good. Another connection can take over the subscriptions."""
        self.is_open = False
        for link in tuple(self.driver.sockets):
            self.driver.flush(link)
            link.close("the client was closed")
        self._link = None
        self._wake_all()

    # --- the node -------------------------------------------------------------------------------

    async def reach(self, end_by: float) -> Link:
        """Return a link that accepts calls.

        Raises LinkError if there is none by `end_by`, or if this user may not connect. With an
        infinite `end_by` it waits for permission, too.
        """
        if (link := self._usable()) is not None:
            return link
        if not self._callers and not self._feeds:
            self._dial_at, self._pause_s, self._denied = -math.inf, _PAUSE_S, None
        self._callers += 1
        try:
            while self.is_open:
                due_at, now = self.maintain(), self.driver.now()
                if (link := self._usable()) is not None:
                    return link
                is_denied = self._denied is not None and now >= self._denied[0] + _CLOSED_S
                if now >= end_by or (is_denied and not self._was_admitted and end_by < math.inf):
                    break
                await self.driver.wait(self._changed, min(due_at, end_by))
        finally:
            self._callers -= 1
        raise self._unreachable()

    def _usable(self) -> Link | None:
        link = self._link
        is_usable = link is not None and link.is_open and link.has_hello and not link.is_leaving
        return link if is_usable else None

    def _unreachable(self) -> LinkError:
        if not self.is_open:
            return LinkError("this client was closed; nothing was sent")
        if leaving := [each.path for each in self.driver.sockets if each.is_leaving]:
            return LinkError(f"the node at {leaving[0]} is leaving; nothing was sent")
        if self._denied is not None:
            return LinkError(why_closed(self._denied[1]))
        return LinkError(
            f"no node answers at {socket_of(self._directory)} ({self._why}), and nothing "
            f"was sent: start one with `plumtree-quic node --state-dir {self._directory}`"
        )

    def maintain(self) -> float:
        """Make the next connection attempt if it is due. Return when to call this again."""
        if self._usable() is not None or not self.is_open:
            return math.inf
        link, now = self._link, self.driver.now()
        if link is not None and link.is_open and not link.has_hello:
            if now < self._hello_by:
                return self._hello_by
            link.close("it does not answer")
        if not self._untried:
            if now < self._dial_at:
                return self._dial_at
            self._dial_at = now + self._pause_s
            self._pause_s = min(2 * self._pause_s, _PAUSE_MAX_S)
            leaving = {each.path for each in self.driver.sockets}
            self._untried = [each for each in sockets_in(self._directory) if each not in leaving]
            # Programs choose at random, and so share the nodes' work.
            random.shuffle(self._untried)
        denied_at, self._denied = self._denied[0] if self._denied else now, None
        is_denied = True
        while self._untried:
            link = Link(self._untried.pop(), self.driver.flush_soon, self._on_link)
            try:
                self.driver.connect(link)
            except OSError as error:
                self._why = error.strerror or str(error)
                is_denied = is_denied and isinstance(error, PermissionError)
                self._denied = (denied_at, link.path) if is_denied else None
            else:
                self._link, self._hello_by, self._denied = link, now + _HELLO_S, None
                return self._hello_by
        return self._dial_at

    def _on_link(self, link: Link) -> None:
        if link.is_open:
            self._was_admitted, self._untried, self._pause_s = True, [], _PAUSE_S
            for feed in tuple(self._feeds):
                self._subscribe(link, feed)
        elif link in self.driver.sockets:
            self.driver.disconnect(link)
            self._why = link.reason
            lost = [feed for feed, call in self._feeds.items() if call and call.link is link]
            for feed in lost:
                self._feeds[feed] = None
            for feed in self._feeds:
                feed.discard(lambda each: _link_of(each) is link)
            if lost and self.is_open:
                text = "lost the connection to %s; %d subscriptions may miss messages until a node "
                self._warn("client.lost", text + "is back", link.path, len(lost))
        self._wake_all()

    def _wake_all(self) -> None:
        wake(self._changed)
        for feed in self._feeds:
            wake(feed.waiters)

    def _warn(self, event: str, text: str, *values: object) -> None:
        self.driver.log(partial(logger.warning, text, *values, extra={"event": event}))

    async def keep(self) -> None:
        """Reconnect for as long as there are subscriptions, until the connection is closed."""
        while self.is_open:
            try:
                if self._feeds:
                    await self.reach(self.driver.now() + self.timeout_s)
            except LinkError as error:
                if self.is_open and not all(each.has_begun for each in self._feeds):
                    self._warn("client.waits", "a subscription waits for its node: %s", error)
                while self.is_open and self._feeds and (due_at := self.maintain()) < math.inf:
                    await self.driver.wait(self._changed, due_at)
            else:
                await self.driver.wait(self._changed, math.inf)

    # --- calls ----------------------------------------------------------------------------------

    async def call(self, fields: dict[str, Any], payload: bytes, timeout_s: float) -> Call:
        """Make a call, on the next node if this one is leaving. Return as `finish` does."""
        end_by = self.driver.now() + timeout_s
        while True:
            link = self._usable() or await self.reach(end_by)
            fields["timeout"] = max(0.001, round(end_by - self.driver.now(), 3))
            try:
                return await self.finish(link.start(fields, payload), end_by)
            except Later:
                wake(self._changed)

    async def finish(self, call: Call, end_by: float) -> Call:
        """Wait until `call` has an answer or a reply. Cancelling this cancels the call.

        Raises:
            Later, LinkError: the node has not begun the call.
            ReplyLost: the connection ended during the call.
            TimedOut, and others: the call failed at the node.
        """
        driver, link = self.driver, call.link
        end_by = max(end_by, driver.now()) + _GRACE_S
        try:
            while not (call.is_done or call.items):
                if driver.now() < end_by:
                    await driver.wait(call.waiters, end_by)
                elif call.sent_through:
                    text = f"the node at {link.path} has not answered in time; it may do so later"
                    link.cancel(call, TimedOut(text))
                else:
                    text = f"the node at {link.path} takes no more calls; nothing was sent"
                    link.cancel(call, LinkError(text))
        except BaseException:
            link.cancel(call)
            raise
        if call.error is not None and not call.items:
            raise call.error.with_traceback(None)
        return call

    # --- subscriptions --------------------------------------------------------------------------

    def follow(self, feed: "Feed") -> None:
        """Subscribe now, or as soon as there is a node."""
        if not self.is_open:
            feed.end()
        elif feed.is_open and feed not in self._feeds:
            self._feeds[feed], feed.log = None, self.driver.log
            if (link := self._usable()) is not None:
                self._subscribe(link, feed)
            wake(self._changed)

    async def begin(self, feed: "Feed") -> None:
        """Subscribe, and wait until the node has accepted that."""
        if feed in self._feeds or feed.is_over():
            return
        end_by = self.driver.now() + self.timeout_s
        try:
            while feed.is_open:
                await self.reach(end_by)
                self.follow(feed)
                if (call := self._feeds.get(feed)) is not None:
                    with contextlib.suppress(Later):
                        await self.finish(call, end_by)
                        return
            feed.is_over()  # raises the error that ended it
        except BaseException:
            if (call := self._feeds.pop(feed, None)) is not None:
                call.link.cancel(call)
            raise

    def _subscribe(self, link: Link, feed: "Feed") -> None:
        if (earlier := self._feeds[feed]) is not None:
            # Its node is leaving. Discard further messages, but do not cancel: acks still count.
            earlier.on_change = lambda call: call.items.clear()
        if feed.has_begun:
            feed.interrupt()
        try:
            call = link.start({"op": "subscribe", **feed.fields()})
        except PlumtreeError as error:
            self.end(feed, error)
            return
        self._feeds[feed], call.on_change = call, partial(self._deliver, feed)
        feed.unsubscribe, feed.confirm = partial(link.cancel, call), partial(link.confirm, call)

    def _deliver(self, feed: "Feed", call: Call) -> None:
        if call.error is None:
            feed.take_frames(call.items, partial(_Ack, self, call))
        elif isinstance(call.error, Later) or not call.link.is_open:
            self._wake_all()
        else:
            self.end(feed, call.error)
        if not feed.is_open:
            self._feeds.pop(feed, None)

    async def wait_for(self, feed: "Feed", end_by: float) -> bool:
        """Wait until `feed` has an item or has ended. Return False at `end_by`, or when closed."""
        is_late = False
        while not feed.pending and feed.is_open:
            if is_late or not self.is_open:
                return False
            # Even a timeout of 0 reads the socket once.
            is_late = self.driver.now() >= end_by
            await self.driver.wait(feed.waiters, min(end_by, self.maintain()))
        return True

    def end(self, feed: "Feed", error: PlumtreeError | None = None) -> None:
        """End a subscription."""
        self._feeds.pop(feed, None)
        feed.end(error)

    def end_soon(self, feed: "Feed") -> None:
        """End a subscription from any thread, or from a finalizer."""
        if feed.is_open:
            self.driver.call_soon(partial(self.end, feed))


def _link_of(message: "Message") -> Link | None:
    """Return the only link on which `message` can be acknowledged, if it needs an ack."""
    ack = message._acknowledge
    return ack._subscription.link if isinstance(ack, _Ack) else None


class _Ack:
    """The `ack` of one message. As at a node, a second call sends nothing more."""

    __slots__ = ("_call", "_connection", "_place", "_subscription")

    def __init__(self, connection: Connection, subscription: Call, place: int) -> None:
        self._connection = connection
        self._subscription = subscription
        self._place = place
        self._call: Call | None = None

    def __call__(self) -> Awaitable[None]:
        return self._connection.driver.execute(self._start)

    def _start(self) -> Coroutine[Any, Any, None]:
        # At once, so that it is sent before the end of the subscription.
        if self._call is None:
            fields = {"op": "ack", "subscription": self._subscription.number, "place": self._place}
            self._call = self._subscription.link.start(fields)
        return self._finish(self._call)

    async def _finish(self, call: Call) -> None:
        await self._connection.finish(call, self._connection.driver.now() + _ACK_S)
