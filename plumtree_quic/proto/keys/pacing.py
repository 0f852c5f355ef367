"""Keeps the key requests and replies on each link within the peer's quota.

The fetcher limits the open requests per origin, but one link can carry those of all origins, and
each reply makes room for the next request.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from math import inf

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.messages.keys import KeyRef, KeyRequest
from plumtree_quic.proto.effects import Effect, Send
from plumtree_quic.rates import TokenBucket

# (per second, burst), below the quotas of KeyRequest and KeyReply (driver/auth/quota.py). The burst
# covers all single-topic keys of a cluster (driver/auth/sealer.py).
KEYS_PER_S = (1_800.0, 10_000.0)
# Queued requests are sent in batches at this interval.
FLUSH_INTERVAL_S = 0.05


@attrs.define(eq=False, repr=False)
class KeyPacer:
    """Queues the requests that exceed a link's rate. Call `pace` again at `deadline`.

    Args:
        is_linked: returns whether there is a link to a peer.
    """

    _is_linked: Callable[[NodeId], bool]
    deadline: float = attrs.field(default=inf, init=False)
    _limits: dict[NodeId, TokenBucket] = attrs.field(
        factory=lambda: defaultdict(lambda: TokenBucket(*KEYS_PER_S)), init=False
    )
    _queues: dict[NodeId, dict[KeyRef, None]] = attrs.field(factory=dict, init=False)

    def link_down(self, peer: NodeId) -> None:
        """Forget a link. The fetcher repeats its requests on the next one."""
        self._limits.pop(peer, None)
        self._queues.pop(peer, None)

    def pace(
        self, effects: Iterable[Effect], is_wanted: Callable[[KeyRef], bool], now: float
    ) -> list[Effect]:
        """Queue the key requests in `effects`. Return those that are due, and the other effects."""
        others: list[Effect] = []
        for effect in effects:
            match effect:
                case Send(peer, KeyRequest(origin, key_id)):
                    if self._is_linked(peer):
                        self._queues.setdefault(peer, {})[origin, key_id] = None
                case _:
                    others.append(effect)
        return self._flush(is_wanted, now) + others

    def _flush(self, is_wanted: Callable[[KeyRef], bool], now: float) -> list[Effect]:
        effects: list[Effect] = []
        for peer, queue in list(self._queues.items()):
            limit = self._limits[peer]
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
