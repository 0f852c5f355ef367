"""Gives some simulated nodes a wall clock that is ahead or behind."""

import contextlib
from unittest import mock

import attrs

from plumtree_quic.driver.clocks import wall_ms
from plumtree_quic.driver.driver import Driver
from plumtree_quic.node.lifecycle import NodeRuntime
from plumtree_quic.testing import sim_transport


@contextlib.contextmanager
def skew_clocks(offsets_s):
    """Shift the epochs and signing times of the nodes with these names that start in the block."""
    new_epoch = NodeRuntime._new_epoch

    def offset_ms(node_id):
        return int(1000 * offsets_s.get(node_id.identity.name, 0))

    def skewed_epoch(lifecycle, recovered):
        return new_epoch(lifecycle, recovered) + offset_ms(lifecycle.state.node_id)

    def skewed_driver(keys, config, *, machine, **settings):
        machine = attrs.evolve(machine, wall_ms=lambda: wall_ms() + offset_ms(keys.node_id))
        return Driver(keys, config, machine=machine, **settings)

    with (
        mock.patch.object(NodeRuntime, "_new_epoch", skewed_epoch),
        mock.patch.object(sim_transport, "Driver", skewed_driver),
    ):
        yield
