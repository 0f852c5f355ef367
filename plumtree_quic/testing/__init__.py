"""Test helpers for applications: clusters of real nodes with network fault injection.

::

    async with cluster(3) as net:
        a, b, c = net
        with net.partition(a):
            await b.broadcast(b"a does not receive this")
        await net.converged()

The library never imports this package.
"""

# Lazy, because pytest loads this package's plugin on every run.
lazy from plumtree_quic.testing.clusters import BlockingNet, Net, cluster
lazy from plumtree_quic.testing.fakes import fake_nodes
lazy from plumtree_quic.testing.faults import Fault
lazy from plumtree_quic.testing.virtual_time import run_in_virtual_time

__all__ = ["BlockingNet", "Fault", "Net", "cluster", "fake_nodes", "run_in_virtual_time"]
