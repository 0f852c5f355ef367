"""`fake_nodes`: in-memory nodes for unit tests, with immediate message delivery."""

import asyncio
import time
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from weakref import finalize

from plumtree_quic.concurrency.loop_thread import running_loop
from plumtree_quic.concurrency.user_code import current_call
from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.config.arguments import check_count, check_flag, invalid_argument
from plumtree_quic.driver.driver import make_driver
from plumtree_quic.errors import CauseLog, LocalProtocolError, TimedOut
from plumtree_quic.node.node import Node, runtime_of
from plumtree_quic.security.certs import DevCa
from plumtree_quic.security.pki.credentials import QuicConfig
from plumtree_quic.sim.faults import NetworkConditions
from plumtree_quic.store.memory import MemoryStore
from plumtree_quic.testing.convergence import (
    message_differences,
    metadata_differences,
    skip_baseline,
)
from plumtree_quic.testing.names import TRUST_DOMAIN, PolicyRef, initial_names
from plumtree_quic.testing.sim_transport import World

MAX_NODES = 26  # one per letter
DELIVERY_TIMEOUT_S = 10.0
"""How long a broadcast waits for subscribers."""
# A wait polls this many times without sleeping, then once every POLL_INTERVAL_S.
IMMEDIATE_POLLS = 100
POLL_INTERVAL_S = 0.001
IDEAL_NETWORK = NetworkConditions(latency_s=(0.0, 0.0), jitter_s=0.0)


def fake_nodes(count: int = 2, *, policy: PolicyRef = None, store: bool = False) -> list[Node]:
    """Return `count` started, connected nodes for unit tests.

    The nodes are named "a", "b", "c" and so on. They use no sockets, and you do not have to provide
    certificates or call `shutdown`. `broadcast` returns only after the subscribers
    (`Node.subscriber`) on all nodes have processed the message, or raises TimedOut after 10 s. A
    broadcast from inside a subscriber or handler does not wait. `policy` is as for `cluster`.
    With `store`, each node has a `MemoryStore`, which `Node.keep_for` requires.

    Raises:
        LocalProtocolError: no event loop is running in this thread.
    """
    if check_count("count", count, 0, "nodes") > MAX_NODES:
        raise invalid_argument("count", count, f"at most {MAX_NODES} nodes")
    check_flag("store", store)
    if running_loop() is None:
        raise LocalProtocolError(
            "fake_nodes() needs a running event loop: call it in an `async def`, like "
            "asyncio.run(test())"
        )
    world = World(0, IDEAL_NETWORK)
    finalize(world, CauseLog().close)  # fake nodes need no shutdown
    nodes = list[Node]()
    token = make_driver.set(world.make_driver)
    try:
        for name in initial_names(count, policy):
            _start(name, world, nodes, policy, MemoryStore() if store else None)
    finally:
        make_driver.reset(token)
    return nodes


def _start(
    name: str, world: World, nodes: list[Node], policy: PolicyRef, store: MemoryStore | None
) -> None:
    """Start a node, connect it to `nodes`, and append it to that list."""
    identity, _, instance = name.partition("#")
    node = Node(
        _credentials(identity),
        PlumtreeConfig.lan(),
        listen="127.0.0.1:0",
        policy=policy,
        store=store,
        instance=instance or None,
    )
    try:
        # For a simulated node without files, `start` never suspends.
        node.start().send(None)
    except StopIteration:
        pass
    runtime = runtime_of(node)
    driver = runtime.running().driver
    driver.publisher.skip_tree_forming()
    driver.dialer.dial_seeds([other.address for other in nodes])
    world.clock.run_ready()
    skip_baseline(node)
    nodes.append(node)
    runtime.before_request = lambda: _wait_for_metadata(nodes)
    runtime.broadcaster.after_send = lambda: _wait_for_subscribers(nodes)


@cache
def _ca() -> DevCa:
    return DevCa.make(Path(), TRUST_DOMAIN)


@cache
def _credentials(name: str) -> QuicConfig:
    cert, key = _ca().issue_pem(name)
    return QuicConfig.from_pem(cert=cert, key=key, ca=_ca().pem)


async def _wait_for_metadata(nodes: Sequence[Node]) -> None:
    """Wait until all nodes know each other's handlers."""
    await _wait_converged(
        lambda: metadata_differences(_running_nodes(nodes)), "the request was not sent:"
    )


async def _wait_for_subscribers(nodes: Sequence[Node]) -> None:
    """Wait until all nodes have the same messages, and their subscribers have returned."""
    if current_call.get() is None:  # a subscriber that broadcasts would wait for itself
        prefix = "the message was sent, but"
        await _wait_converged(lambda: message_differences(_running_nodes(nodes)), prefix)


def _running_nodes(nodes: Sequence[Node]) -> list[Node]:
    return [node for node in nodes if runtime_of(node).state.loop is not None]


async def _wait_converged(find_differences: Callable[[], Sequence[str]], error_prefix: str) -> None:
    """Wait until `check` reports no differences, or raise TimedOut."""
    deadline = time.monotonic() + DELIVERY_TIMEOUT_S
    poll_count = 0
    while differences := find_differences():
        if time.monotonic() >= deadline:
            raise TimedOut(f"{error_prefix} {'; '.join(differences)}")
        poll_count += 1
        await asyncio.sleep(0 if poll_count < IMMEDIATE_POLLS else POLL_INTERVAL_S)
