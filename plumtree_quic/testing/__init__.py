"""Test helpers for applications: clusters of real nodes with network fault injection.

::

    async with cluster(3) as net:
        a, b, c = net
        with net.partition(a):
            await b.broadcast(b"a does not receive this")
        await net.converged()

The library never imports this package.
"""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from plumtree_quic.testing.clusters import BlockingNet, Net, cluster
    from plumtree_quic.testing.fakes import fake_nodes
    from plumtree_quic.testing.faults import Fault
    from plumtree_quic.testing.virtual_time import run_in_virtual_time

__all__ = ["BlockingNet", "Fault", "Net", "cluster", "fake_nodes", "run_in_virtual_time"]

# Imported lazily, because pytest loads this package's plugin on every run.
_LAZY_EXPORTS = {
    "BlockingNet": "plumtree_quic.testing.clusters",
    "Fault": "plumtree_quic.testing.faults",
    "Net": "plumtree_quic.testing.clusters",
    "cluster": "plumtree_quic.testing.clusters",
    "fake_nodes": "plumtree_quic.testing.fakes",
    "run_in_virtual_time": "plumtree_quic.testing.virtual_time",
}

if not TYPE_CHECKING:  # otherwise a type checker would accept any attribute name

    def __getattr__(name: str) -> Any:
        if name not in _LAZY_EXPORTS:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(importlib.import_module(_LAZY_EXPORTS[name]), name)
