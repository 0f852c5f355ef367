"""DNS resolution on daemon threads, so that a slow nameserver blocks nothing else.

`loop.getaddrinfo` would occupy the loop's default executor. The application needs those threads,
and both `asyncio.run` and the interpreter wait for them on exit. A lookup blocks its thread for 5 s
if one nameserver is down, and for 10 s or more if two are.
"""

import encodings.idna  # noqa: F401 - getaddrinfo would load it late, perhaps after setuid
import logging
import socket
import threading
from collections import deque
from collections.abc import Callable, Hashable
from contextlib import suppress

import attrs

from plumtree_quic.config.addresses import Address
from plumtree_quic.driver.clocks import Loop
from plumtree_quic.errors import LinkError
from plumtree_quic.rates import Throttle

logger = logging.getLogger("plumtree_quic")

# Log a lookup that takes longer than this, and keep waiting. glibc's own timeout is 5 s.
SLOW_S = 4.0
SLOW_LOG_INTERVAL_S = 60.0
# Maximum concurrent lookups. A limit is needed because peers can supply any number of names.
MAX_THREADS = 32
# A name can have many addresses, like a Kubernetes headless service. This many fill a DNS response.
MAX_ADDRESSES_PER_NAME = 4_096

LookupResult = list[Address] | LinkError


@attrs.define(eq=False, repr=False)
class Resolver:
    """Resolves host names for one node. Callbacks run on `loop`.

    Args:
        family: `socket.AF_INET` for an IPv4-only node, otherwise `socket.AF_UNSPEC`.
        on_slow: called with the name and an error if a lookup is still pending after SLOW_S.
    """

    _loop: Loop
    _family: int
    _on_slow: Callable[[str, LinkError], None]
    # For each name that is being resolved, one callback per caller.
    _callbacks: dict[str, dict[Hashable, Callable[[LookupResult], None]]] = attrs.field(
        factory=dict
    )
    _queue: deque[str] = attrs.field(factory=deque)
    _thread_count: int = 0
    _throttle: Throttle = attrs.field(factory=lambda: Throttle(SLOW_LOG_INTERVAL_S))
    _closed: bool = False

    def lookup(
        self,
        name: str,
        caller: Hashable,
        callback: Callable[[LookupResult], None],
        *,
        urgent: bool = False,
    ) -> None:
        """Resolve `name` ("host:port"), and pass its addresses or a LinkError to `callback`.

        Repeated requests by the same `caller` for a pending name result in a single callback. An
        `urgent` name goes to the front of the queue.
        """
        callbacks = self._callbacks.get(name)
        if callbacks is not None:
            callbacks[caller] = callback
            return
        self._callbacks[name] = {caller: callback}
        if urgent:
            self._queue.appendleft(name)
        else:
            self._queue.append(name)
        self._start_next()

    def close(self) -> None:
        """Drop all pending callbacks. Threads blocked on a nameserver exit on their own."""
        self._closed = True
        self._callbacks.clear()
        self._queue.clear()

    def _start_next(self) -> None:
        while self._queue and self._thread_count < MAX_THREADS:
            name = self._queue.popleft()
            thread = threading.Thread(
                target=self._run_lookup, args=(name,), name=f"dns {name:.60}", daemon=True
            )
            try:
                thread.start()
            except RuntimeError as error:
                # The process cannot start another thread.
                self._loop.call_soon(self._notify, name, _unresolved(name, error))
                continue
            self._thread_count += 1
            self._loop.call_at(self._loop.time() + SLOW_S, self._check_slow, name, thread)

    def _run_lookup(self, name: str) -> None:
        """Resolve `name`. Runs on a worker thread."""
        result = resolve(name, self._family)
        # A RuntimeError means that the loop is closed, so the result is no longer needed.
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._on_result, name, result)

    def _on_result(self, name: str, result: LookupResult) -> None:
        self._thread_count -= 1
        self._notify(name, result)
        if not self._closed:
            self._start_next()

    def _notify(self, name: str, result: LookupResult) -> None:
        for callback in self._callbacks.pop(name, {}).values():
            callback(result)

    def _check_slow(self, name: str, thread: threading.Thread) -> None:
        if self._closed or name not in self._callbacks or not thread.is_alive():
            return
        error = LinkError(
            f"DNS lookup of {name} is still pending after {SLOW_S:g} s: a nameserver is not "
            "responding (check /etc/resolv.conf)"
        )
        if self._throttle.allow(self._loop.time()):
            logger.warning("%s", error, extra={"event": "dns.slow", "address": name})
        self._on_slow(name, error)


def resolve(name: str, family: int) -> LookupResult:
    """Resolve "host:port" with the system resolver. Blocks, and never raises."""
    host, _, port = name.rpartition(":")
    try:
        infos = socket.getaddrinfo(host, int(port), family=family, type=socket.SOCK_DGRAM)
    except Exception as error:
        # A peer can send any string, and getaddrinfo raises many different exception types.
        return _unresolved(name, error)
    addresses = dict.fromkeys((str(info[4][0]), int(port)) for info in infos)
    return list(addresses)[:MAX_ADDRESSES_PER_NAME] or _unresolved(name, OSError("no address"))


def _unresolved(name: str, error: Exception) -> LinkError:
    reason = getattr(error, "strerror", None) or str(error) or type(error).__name__
    return LinkError(f"{name} does not resolve to an address: {reason}")
