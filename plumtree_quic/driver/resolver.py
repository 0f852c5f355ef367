"""Looks up names of other nodes, so that nothing else waits for a slow nameserver.

`loop.getaddrinfo` would take a thread of the loop's default executor. The application needs these
threads, and `asyncio.run` and the interpreter wait for them at their end. One dead nameserver
blocks such a thread for 5 s, two for 10 s and more. Here each name has a daemon thread.
"""

import logging
import socket
import threading
from collections import deque
from collections.abc import Callable, Hashable

import attrs

from plumtree_quic.config.addresses import Address
from plumtree_quic.driver.clocks import Loop
from plumtree_quic.errors import LinkError

logger = logging.getLogger("plumtree_quic")

# Log a name without an answer after this time, and go on waiting. glibc asks the next nameserver
# after 5 s.
SLOW_S = 4.0
SLOW_TOLD_EVERY_S = 60.0
# The most names that are looked up at once. Other members choose how many names they send.
THREADS_MAX = 32
# A name can have many addresses (a headless service): the node uses at most this many of them.
ADDRESSES_PER_NAME_MAX = 16

Found = list[Address] | LinkError


@attrs.define(eq=False)
class Lookup:
    """The names that one node looks up.

    Args:
        loop: the event loop that gets the answers.
        family: `socket.AF_INET` for a node that can reach only IPv4, or `socket.AF_UNSPEC`.
        on_slow: called with a name without an answer after SLOW_S, and with an error that says so.
    """

    _loop: Loop
    _family: int
    _on_slow: Callable[[str, LinkError], None]
    # The callers of each name that has no answer yet.
    _callers: dict[str, dict[Hashable, Callable[[Found], None]]] = attrs.field(factory=dict)
    _queue: deque[str] = attrs.field(factory=deque)
    _threads: int = 0
    _told_at: float = float("-inf")
    _closed: bool = False

    def find(
        self, name: str, caller: Hashable, then: Callable[[Found], None], *, urgent: bool = False
    ) -> None:
        """Call `then` with the addresses of `name` ("host:port"), or with the reason for none.

        A caller that asks for the same name again before its answer gets one call, not two.

        urgent: look it up before other waiting names.
        """
        callers = self._callers.get(name)
        if callers is not None:
            callers[caller] = then
            return
        self._callers[name] = {caller: then}
        (self._queue.appendleft if urgent else self._queue.append)(name)
        self._start_next()

    def close(self) -> None:
        """Call nobody any more. Threads that wait for a nameserver end by themselves."""
        self._closed = True
        self._callers.clear()
        self._queue.clear()

    def _start_next(self) -> None:
        while self._queue and self._threads < THREADS_MAX:
            name = self._queue.popleft()
            thread = threading.Thread(
                target=self._ask, args=(name,), name=f"dns {name:.60}", daemon=True
            )
            try:
                thread.start()
            except RuntimeError as error:
                # The process cannot start another thread.
                self._loop.call_soon(self._answer, name, _unresolved(name, error))
                continue
            self._threads += 1
            self._loop.call_at(self._loop.time() + SLOW_S, self._look_at, name, thread)

    def _ask(self, name: str) -> None:
        """Look up a name. Runs in a thread."""
        found = resolve(name, self._family)
        try:
            self._loop.call_soon_threadsafe(self._on_answer, name, found)
        except RuntimeError:
            # The loop has ended, so nobody needs the answer.
            return

    def _on_answer(self, name: str, found: Found) -> None:
        self._threads -= 1
        self._answer(name, found)
        if not self._closed:
            self._start_next()

    def _answer(self, name: str, found: Found) -> None:
        for then in self._callers.pop(name, {}).values():
            then(found)

    def _look_at(self, name: str, thread: threading.Thread) -> None:
        if self._closed or name not in self._callers or not thread.is_alive():
            return
        error = LinkError(
            f"{name} has no address after {SLOW_S:g} s: a nameserver does not answer (look at "
            "/etc/resolv.conf); still waiting for it"
        )
        now = self._loop.time()
        if now - self._told_at >= SLOW_TOLD_EVERY_S:
            self._told_at = now
            logger.warning("%s", error, extra={"event": "dns.slow", "address": name})
        self._on_slow(name, error)


def resolve(name: str, family: int) -> Found:
    """Return the addresses of "host:port", from the system. May take long. Never raises."""
    host, _, port = name.rpartition(":")
    try:
        answers = socket.getaddrinfo(host, int(port), family=family, type=socket.SOCK_DGRAM)
    except Exception as error:
        # Another node may have sent any text, and the resolver raises many kinds of errors for
        # texts that are no names.
        return _unresolved(name, error)
    found = dict.fromkeys((str(each[4][0]), int(port)) for each in answers)
    return list(found)[:ADDRESSES_PER_NAME_MAX] or _unresolved(name, OSError("no address"))


def _unresolved(name: str, error: Exception) -> LinkError:
    why = getattr(error, "strerror", None) or str(error) or type(error).__name__
    return LinkError(f"{name} does not resolve to an address: {why}")
