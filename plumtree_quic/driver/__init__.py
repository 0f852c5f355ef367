"""Connects the protocol core to the transport, the store and the clock."""

import importlib
from typing import Any

# In 0.1.0, `plumtree_quic.driver` was a module that exported these names. They have since moved.
_MOVED_NAMES = {
    "Counters": "driver.counters.Counters",
    "Driver": "driver.driver.Driver",
    "Sink": "driver.context.DriverListener",
    "advertised_address": "config.addresses.advertised_address",
}


def __getattr__(name: str) -> Any:
    if name not in _MOVED_NAMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    module, _, attribute = _MOVED_NAMES[name].rpartition(".")
    return getattr(importlib.import_module(f"plumtree_quic.{module}"), attribute)
