"""Keeps the key requests and replies on each link within the peer's quota.

The fetcher limits the open requests per origin, but one link can carry those of all origins, and
each reply makes room for the next request.
"""

from collections.abc import Callable, Iterable
from math import inf

import attrs

from plumtree_quic import structs
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.keys import KeyRef, KeyRequest
from plumtree_quic.proto.effects import Effect, Send
from plumtree_quic.rates import TokenBucket

# (per second, burst), below the quotas of KeyRequest and KeyReply (driver/auth/quota.py). The burst
# covers all single-topic keys of a cluster (driver/auth/sealer.py).
KEYS_PER_S = (1_800.0, 10_000.0)
# Peers before this wire version have quotas of (200, 2,000), and do not pace their own requests.
FAST_KEYS_VERSION = (1, 8)
SLOW_KEYS_PER_S = (190.0, 1_700.0)
# Queued requests are sent in batches at this interval.
FLUSH_INTERVAL_S = 0.05


@structs.define(eq=False)
class _Link:
    """One link's rate limits. `replies` is None if the peer paces its requests."""

    requests: TokenBucket
    replies: TokenBucket | None


@attrs.define(eq=False, repr=False)
class KeyPacer:
    """Queues the requests that exceed a link's rate. Call `pace` again at `deadline`.

    Args:
        version_of: returns the wire version of the link to a peer, or None if there is no link.
    """

    _version_of: Callable[[NodeId], tuple[int, int] | None]
    deadline: float = attrs.field(default=inf, init=False)
    _links: dict[NodeId, _Link] = attrs.field(factory=dict, init=False)
    _queues: dict[NodeId, dict[KeyRef, None]] = attrs.field(factory=dict, init=False)

    def link_down(self, peer: NodeId) -> None:
        """Forget a link. The fetcher repeats its requests on the next one."""
        self._links.pop(peer, None)
        self._queues.pop(peer, None)

    def pace(
        self, effects: Iterable[Effect], is_wanted: Callable[[KeyRef], bool], now: float
    ) -> list[Effect]:
        """Queue the key requests in `effects`. Return those that are due, and the other effects."""
        others: list[Effect] = []
        for effect in effects:
            match effect:
                case Send(peer, KeyRequest(origin, key_id)):
                    if self._link(peer) is not None:
                        self._queues.setdefault(peer, {})[origin, key_id] = None
                case _:
                    others.append(effect)
        return self._flush(is_wanted, now) + others

    def may_reply(self, peer: NodeId, now: float) -> bool:
        """Return whether to answer a request, and if so count it. The peer repeats the others."""
        link = self._link(peer)
        return link is not None and (link.replies is None or link.replies.take(now))

    def _flush(self, is_wanted: Callable[[KeyRef], bool], now: float) -> list[Effect]:
        effects: list[Effect] = []
        for peer, queue in list(self._queues.items()):
            limit = self._links[peer].requests
            while queue:
                ref = next(iter(queue))
                if is_wanted(ref):
                    if not limit.take(now):
                        break
                    effects.append(Send(peer, KeyRequest(*ref)))
                del queue[ref]
            if not queue:
                del self._queues[peer]
        self.deadline = now + FLUSH_INTERVAL_S if self._queues else inf
        return effects

    def _link(self, peer: NodeId) -> _Link | None:
        if peer not in self._links and (version := self._version_of(peer)) is not None:
            if version < FAST_KEYS_VERSION:
                link = _Link(TokenBucket(*SLOW_KEYS_PER_S), TokenBucket(*SLOW_KEYS_PER_S))
            else:
                link = _Link(TokenBucket(*KEYS_PER_S), None)
            self._links[peer] = link
        return self._links.get(peer)
