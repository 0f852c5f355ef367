"""Strangers: which hosts may open a connection, and how many of them at a time.

A host first proves with a Retry token that it receives packets at its address. Nothing is kept of
a host that has not.

How often strangers may make this node answer or build a connection.
"""

import os
from collections import OrderedDict
from collections.abc import Callable

import attrs

from plumtree_quic.config.addresses import Address
from plumtree_quic.net.accept.filter import Verdict
from plumtree_quic.net.accept.retry import RetryTokens
from plumtree_quic.net.engine import CONNECTION_ID_BYTES
from plumtree_quic.net.interface import Counters
from plumtree_quic.net.link import Link
from plumtree_quic.net.settings import NetSettings
from plumtree_quic.rates import TokenBucket

RETRIES_PER_S = 5_000.0
ADDRESS_PER_S, ADDRESS_BURST = 20.0, 100.0
SOCKET_PER_S, SOCKET_BURST = 200.0, 400.0
ADDRESSES_MAX = 4_096


class AcceptBudget:
    """Limits answers and handshakes, for all strangers and for each address.

    The table of addresses is bounded: the address that was unseen for longest goes first.
    """

    def __init__(self) -> None:
        self._retries = TokenBucket(RETRIES_PER_S, RETRIES_PER_S)
        self._socket = TokenBucket(SOCKET_PER_S, SOCKET_BURST)
        self._addresses: OrderedDict[str, TokenBucket] = OrderedDict()

    def may_retry(self, now: float) -> bool:
        """Whether one more Retry may be sent. No address pays for it, because it may be forged."""
        return self._retries.take(now)

    def may_accept(self, host: str, now: float) -> bool:
        """Whether `host`, which has proved its address, gets one more handshake."""
        bucket = self._addresses.get(host)
        if bucket is None:
            bucket = self._addresses[host] = TokenBucket(ADDRESS_PER_S, ADDRESS_BURST)
            if len(self._addresses) > ADDRESSES_MAX:
                self._addresses.popitem(last=False)
        else:
            self._addresses.move_to_end(host)
        return bucket.take(now) and self._socket.take(now)


@attrs.define(eq=False)
class Strangers:
    """Admits connections within limits, and counts those whose peers have not greeted.

    Args:
        settings: the limits.
        counters: takes retries, bad tokens and connections over a limit.
        tell_limit: takes an address, the limit that it met, and the time.
    """

    _settings: NetSettings
    _counters: Counters
    _tell_limit: Callable[[Address, str, float], None]
    # These keys are replaced when the first host comes.
    _tokens: RetryTokens = attrs.field(factory=lambda: RetryTokens(0.0))
    _budget: AcceptBudget = attrs.field(factory=AcceptBudget)
    _half_open: dict[Link, None] = attrs.field(factory=dict)
    # All connections that were accepted and still exist, greeted or not.
    _per_host: dict[str, int] = attrs.field(factory=dict)

    def make_retry(
        self, verdict: Verdict, address: Address, packet_bytes: int, now: float
    ) -> bytes | None:
        """Return the answer to a first packet without a token, or None above the rate."""
        if not self._budget.may_retry(now):
            return None
        self._counters.retries += 1
        return self._tokens.make_retry(
            address,
            destination_cid=verdict.destination_cid,
            source_cid=verdict.source_cid,
            retry_cid=os.urandom(CONNECTION_ID_BYTES),
            packet_bytes=packet_bytes,
            now=now,
        )

    def admit(
        self, verdict: Verdict, address: Address, links: int, now: float
    ) -> tuple[bytes, float, int] | None:
        """Judge a first packet with a token.

        Args:
            verdict: the packet's connection IDs and its token.
            address: where the packet came from.
            links: how many connections the endpoint has, whoever dialled.
            now: monotonic seconds.

        Returns:
            The connection ID that the host chose at first, the round trip of its Retry in seconds,
            and the size of the packet that the Retry answered. None: no connection.
        """
        tokens = self._tokens
        original_cid = tokens.check(verdict.token, address, verdict.destination_cid, now)
        if original_cid is None:
            self._counters.bad_tokens += 1
            return None
        limit = self._find_limit(address, links, now)
        if limit is not None:
            self._counters.over_budget += 1
            self._tell_limit(address, limit, now)
            return None
        tokens.spend(verdict.token, now)
        return original_cid, tokens.trip_s, tokens.packet_bytes

    def _find_limit(self, address: Address, links: int, now: float) -> str | None:
        """Return which limit forbids one more connection from `address`."""
        settings = self._settings
        # On loopback all nodes share one address, so limits per address would hit honest nodes.
        loopback = settings.loopback
        if len(self._half_open) >= settings.half_open_max:
            return "half-open connections"
        if not loopback:
            same = sum(link.first_host == address[0] for link in self._half_open)
            if same >= settings.half_open_max // 2:
                # The other half stays free for other hosts.
                return "half-open connections of one address"
        if links >= settings.links_max:
            return "links"
        if self._per_host.get(address[0], 0) >= settings.links_per_address_max and not loopback:
            return "links of one address"
        # Last, because it spends budget: each datagram of a rejected ClientHello comes here.
        if settings.rate_limits and not loopback and not self._budget.may_accept(address[0], now):
            return "handshakes a second"
        return None

    def add(self, link: Link) -> None:
        """Count a connection that was accepted."""
        self._half_open[link] = None
        self._per_host[link.first_host] = self._per_host.get(link.first_host, 0) + 1

    def note_greeted(self, link: Link) -> None:
        """The peer of `link` has greeted, or the link has ended: it is not half-open any more."""
        self._half_open.pop(link, None)

    def remove(self, link: Link) -> None:
        """Forget a connection that was accepted."""
        self._half_open.pop(link, None)
        host = link.first_host
        self._per_host[host] -= 1
        if not self._per_host[host]:
            del self._per_host[host]
