"""The aioquic packet engine, which also performs the handshake for every other engine.

factory.py creates a connection. It starts as a `Handshake` (handshake.py, tls.py) and is then taken
over by an engine. `AioquicEngine` (engine.py) builds on connection.py, which hardens aioquic
against malicious peers, and adds key updates (keys.py), a fast path (fast_read.py, fast_write.py),
received packet tracking (ack_ranges.py), stream reassembly (reassembly.py), loss recovery
(recovery.py) and congestion control (congestion.py).
"""

from plumtree_quic.net.engine.private_names import check_aioquic_names

try:
    from aioquic.quic.packet import encode_quic_retry

    from plumtree_quic.net.engine.aioquic.engine import AioquicEngine
    from plumtree_quic.net.engine.aioquic.factory import accept, dial
    from plumtree_quic.net.engine.aioquic.handshake import take_over
except ImportError, AttributeError:
    check_aioquic_names()  # raises a better error if aioquic has changed
    raise

__all__ = [
    "AioquicEngine",
    "accept",
    "dial",
    "encode_quic_retry",
    "take_over",
    "unavailable_reason",
]


def unavailable_reason() -> str:
    """Return an empty string (available): without a working aioquic, a node does not start."""
    return ""
