"""Detects small messages, to which large payloads yield (publish/pacing.py). No I/O."""

from math import inf

from plumtree_quic import structs
from plumtree_quic.messages.direct import DirectKind

_CALLS = (DirectKind.CALL, DirectKind.REQUEST)


@structs.define
class SmallTraffic:
    """When a node last sent or received a small message on any link, since links share its CPU."""

    seen_at: float = -inf
    _has_small_call: bool = False

    def on_direct(self, kind: DirectKind, now: float) -> None:
        """Record a direct frame in either direction.

        An RPC counts only if a small reply follows a small call. Otherwise, large calls would yield
        to their own replies, and large replies to their own calls.
        """
        if kind in _CALLS:
            self._has_small_call = True
        elif kind is DirectKind.LARGE_REPLY:
            self._has_small_call = False
        elif kind is DirectKind.MESSAGE or (kind is DirectKind.REPLY and self._has_small_call):
            self._has_small_call = False
            self.seen_at = now
