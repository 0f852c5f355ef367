"""The packet engine qh3: its core, in Rust, carries the packets after aioquic's handshake.

qh3 comes with the extra `turbo`. Importing this file loads nothing of it.
"""

import functools

from plumtree_quic.net.engine import Carriage, Engine, Handover, aioquic

__all__ = ["shortcoming", "take_over"]

INSTALL = "pip install 'plumtree-quic[turbo]'"


@functools.cache
def shortcoming() -> str:
    """Why the core cannot be used in this process, or an empty string."""
    try:
        from plumtree_quic.net.engine.qh3 import core
    except ImportError:
        return f"qh3 is not installed ({INSTALL})"
    found = core.installed_version()
    if found != core.VERSION:
        return f"qh3 {found} is installed, and {core.VERSION} is needed ({INSTALL})"
    from plumtree_quic.net.engine.qh3 import selftest as trial

    fault = trial.fault()
    return f"qh3 {found} failed its self-test: {fault}" if fault else ""


def take_over(handover: Handover, carriage: Carriage, now: float) -> Engine:
    """Let the core carry the packets of a connection whose handshake is complete."""
    if "%" in handover.address[0]:
        # The core reads no address with a zone, like fe80::1%eth0.
        return aioquic.take_over(handover, carriage, now)
    from plumtree_quic.net.engine.qh3.engine import CoreEngine

    return CoreEngine(handover, carriage, now)
