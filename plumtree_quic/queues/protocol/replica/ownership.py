"""Rendezvous hashing (Thaler and Ravishankar, 1998). Releases must agree, so it never changes."""

from collections.abc import Collection
from functools import lru_cache
from hashlib import blake2b

from plumtree_quic.ids import NodeId

MAX_CACHED_PREFIXES = 1_024


def owner_of(key: bytes, candidates: Collection[NodeId]) -> NodeId | None:
    """Return the candidate with the highest score. Removing another one does not change it."""
    if len(candidates) == 1:
        return next(iter(candidates))
    owner = None
    best_score = b""
    for node_id in candidates:
        state = _hash_prefix(node_id).copy()
        state.update(key)
        if (score := state.digest()) > best_score:
            owner = node_id
            best_score = score
    return owner


@lru_cache(MAX_CACHED_PREFIXES)
def _hash_prefix(node_id: NodeId) -> blake2b:
    return blake2b(node_id.encode() + b"\0", digest_size=8)
