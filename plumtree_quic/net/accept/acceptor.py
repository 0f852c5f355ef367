"""Admission control for incoming connections: address validation, connection limits, rate limits.

A client must first validate its address by echoing a Retry token. No state is kept until then.
"""

import os
from collections import OrderedDict
from collections.abc import Callable

import attrs

from plumtree_quic.config.addresses import Address
from plumtree_quic.net.accept.filter import DatagramHeader
from plumtree_quic.net.accept.retry import RetryTokens
from plumtree_quic.net.engine import CONNECTION_ID_BYTES
from plumtree_quic.net.interface import Counters
from plumtree_quic.net.link import Link
from plumtree_quic.net.settings import NetSettings
from plumtree_quic.rates import TokenBucket

RETRIES_PER_S = 5_000.0
ADDRESS_HANDSHAKES_PER_S = 20.0
ADDRESS_BURST = 100.0
SOCKET_HANDSHAKES_PER_S = 200.0
SOCKET_BURST = 400.0
MAX_TRACKED_ADDRESSES = 4_096


class AcceptBudget:
    """Rate limits Retry packets overall, and handshakes both overall and per address."""

    def __init__(self) -> None:
        self._retries = TokenBucket(RETRIES_PER_S, RETRIES_PER_S)
        self._all_handshakes = TokenBucket(SOCKET_HANDSHAKES_PER_S, SOCKET_BURST)
        # Bounded by LRU eviction.
        self._addresses: OrderedDict[str, TokenBucket] = OrderedDict()

    def may_send_retry(self, now: float) -> bool:
        """Whether another Retry may be sent. Not limited per address: addresses can be spoofed."""
        return self._retries.take(now)

    def may_accept(self, host: str, now: float) -> bool:
        """Whether `host`, whose address has been validated, may start another handshake."""
        bucket = self._addresses.get(host)
        if bucket is None:
            bucket = self._addresses[host] = TokenBucket(ADDRESS_HANDSHAKES_PER_S, ADDRESS_BURST)
            if len(self._addresses) > MAX_TRACKED_ADDRESSES:
                self._addresses.popitem(last=False)
        else:
            self._addresses.move_to_end(host)
        return bucket.take(now) and self._all_handshakes.take(now)


@attrs.define(eq=False, repr=False)
class Acceptor:
    """Admits incoming connections within the limits, and tracks the half-open ones (in setup).

    `on_limit` is called with the refused client's address and the limit's name.
    """

    _settings: NetSettings
    _counters: Counters
    _on_limit: Callable[[Address, str], None]
    # The creation time of 0 is a placeholder. It only makes the token key's first rotation early.
    _tokens: RetryTokens = attrs.field(factory=lambda: RetryTokens(0.0))
    _budget: AcceptBudget = attrs.field(factory=AcceptBudget)
    _half_open: dict[Link, None] = attrs.field(factory=dict)
    # Open incoming connections per host, whether half-open or established.
    _connections_per_host: dict[str, int] = attrs.field(factory=dict)

    def make_retry(
        self, header: DatagramHeader, address: Address, packet_bytes: int, now: float
    ) -> bytes | None:
        """Return the Retry for an Initial packet without a token, or None if rate limited."""
        if not self._budget.may_send_retry(now):
            return None
        self._counters.retries += 1
        return self._tokens.make_retry(
            address,
            destination_cid=header.destination_cid,
            source_cid=header.source_cid,
            retry_cid=os.urandom(CONNECTION_ID_BYTES),
            packet_bytes=packet_bytes,
            now=now,
        )

    def admit(
        self, header: DatagramHeader, address: Address, link_count: int, now: float
    ) -> tuple[bytes, float, int] | None:
        """Decide whether to accept an Initial packet that carries a token.

        `link_count` is the endpoint's number of connections, incoming and outgoing.

        Returns:
            None if the connection is refused. Otherwise the original Destination Connection ID, the
            RTT measured by the Retry in seconds, and the size of the datagram that triggered it.
        """
        tokens = self._tokens
        original_cid = tokens.check(header.token, address, header.destination_cid, now)
        if original_cid is None:
            self._counters.bad_tokens += 1
            return None
        exceeded_limit = self._find_exceeded_limit(address, link_count, now)
        if exceeded_limit is not None:
            self._counters.over_budget += 1
            self._on_limit(address, exceeded_limit)
            return None
        tokens.spend(header.token, now)
        return original_cid, tokens.rtt_s, tokens.packet_bytes

    def _find_exceeded_limit(self, address: Address, link_count: int, now: float) -> str | None:
        """Return the name of the limit that another connection from `address` would exceed."""
        settings = self._settings
        # On loopback all nodes share one address, so per-address limits do not apply.
        loopback = settings.loopback
        if len(self._half_open) >= settings.max_half_open:
            return "half-open connections"
        if not loopback:
            half_open_from_host = sum(link.initial_host == address[0] for link in self._half_open)
            if half_open_from_host >= settings.max_half_open // 2:
                # Reserve the other half for other hosts.
                return "half-open connections per address"
        if link_count >= settings.max_links:
            return "links"
        if (
            self._connections_per_host.get(address[0], 0) >= settings.max_links_per_address
            and not loopback
        ):
            return "links per address"
        # Checked last so that a refused connection consumes no rate limit token. This matters
        # because a ClientHello may span several datagrams, each of which is checked separately.
        if settings.rate_limits and not loopback and not self._budget.may_accept(address[0], now):
            return "handshakes per second"
        return None

    def add(self, link: Link) -> None:
        """Track a newly accepted connection."""
        self._half_open[link] = None
        self._connections_per_host[link.initial_host] = (
            self._connections_per_host.get(link.initial_host, 0) + 1
        )

    def clear_half_open(self, link: Link) -> None:
        """Stop counting `link` as half-open, because it is established or has ended."""
        self._half_open.pop(link, None)

    def remove(self, link: Link) -> None:
        """Stop tracking an accepted connection."""
        self._half_open.pop(link, None)
        host = link.initial_host
        self._connections_per_host[host] -= 1
        if not self._connections_per_host[host]:
            del self._connections_per_host[host]
