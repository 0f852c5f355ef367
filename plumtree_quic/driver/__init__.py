"""Connects the protocol core to the transport, the store and the clock."""

import importlib
from typing import Any

# In 0.1.0, `plumtree_quic.driver` was a module with these names.
_RELEASED = {
    "Counters": "driver.counters",
    "Driver": "driver.driver",
    "Sink": "driver.driver",
    "advertised_address": "config.addresses",
}


def __getattr__(name: str) -> Any:
    if name not in _RELEASED:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"plumtree_quic.{_RELEASED[name]}"), name)
