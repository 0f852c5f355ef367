"""Small clusters in virtual time, for startup and shutdown tests."""

import contextlib
import functools

import pytest

from plumtree_quic import JoinError, PlumtreeConfig
from plumtree_quic.testing import cluster, run_in_virtual_time

TIMEOUT_S = PlumtreeConfig.lan().shutdown_timeout


def in_virtual_time(test):
    """Run an `async def` test in virtual time."""

    @functools.wraps(test)
    def run(*args, **options):
        run_in_virtual_time(test(*args, **options), seed=1)

    return run


async def start(net, name, **handlers):
    """Add a running member with these handlers."""
    node = net.node(name)
    for handler_name, function in handlers.items():
        node.handler(handler_name, function)
    await node.start()
    await net.converged()
    return node


@contextlib.asynccontextmanager
async def pair():
    """Yield the network, a node that keeps running, and a node for the test to stop."""
    async with cluster(1) as net:
        yield net, net[0], await start(net, "shop")


def state_of(node, observer):
    return next(each.state for each in observer.members() if each.node_id == node.id)


def events(caplog, name):
    """Return the messages of the log records with this event."""
    return [each.getMessage() for each in caplog.records if getattr(each, "event", "") == name]


@contextlib.asynccontextmanager
async def fails_unsent():
    """Expect the error of a node that stops with broadcasts, and has never joined."""
    with pytest.raises(JoinError, match="reached no other member"):
        yield
