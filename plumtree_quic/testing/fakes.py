"""`fake_nodes`: nodes for unit tests, which hand each other their messages at once."""

import asyncio
import time
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path

from plumtree_quic.concurrency.loop_thread import running_loop
from plumtree_quic.concurrency.user_code import current_call
from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.config.arguments import check_count, refuse
from plumtree_quic.driver.driver import make_driver
from plumtree_quic.errors import LocalProtocolError, TimedOut
from plumtree_quic.node.node import Node, driver_of, hold_calls, loop_of
from plumtree_quic.security.certs import DevCa
from plumtree_quic.security.credentials import QuicConfig
from plumtree_quic.sim.faults import Weather
from plumtree_quic.testing.convergence import in_messages, in_records, skip_greeting
from plumtree_quic.testing.sim_transport import World

NODES_MAX = 26
SETTLED_WITHIN_S = 10.0
"""A broadcast waits this long for subscribers."""
# The first looks follow each other at once, the others so much later.
LOOKS_AT_ONCE = 100
LOOK_EVERY_S = 0.001
NO_WEATHER = Weather(latency_s=(0.0, 0.0), jitter_s=0.0)


def fake_nodes(count: int = 2) -> list[Node]:
    """Return `count` nodes for unit tests, which have started and know each other.

    They have no sockets, and need no certificates. When `broadcast` returns, the functions of
    `Node.subscriber` have returned on all nodes, too; after 10 s it raises TimedOut. A broadcast of
    a subscriber or a handler does not wait for that. The nodes are called "a", "b", "c" and so on,
    and need no `shutdown`.

    Raises:
        LocalProtocolError: no event loop runs here.
    """
    if check_count("count", count, 0, "nodes") > NODES_MAX:
        raise refuse("count", count, f"at most {NODES_MAX} nodes")
    if running_loop() is None:
        raise LocalProtocolError(
            "fake_nodes() needs a running event loop: call it in an `async def`, like "
            "asyncio.run(test())"
        )
    world, nodes = World(0, NO_WEATHER), list[Node]()
    before = make_driver.set(world.make_driver)
    try:
        for number in range(count):
            _start(chr(ord("a") + number), world, nodes)
    finally:
        make_driver.reset(before)
    return nodes


def _start(name: str, world: World, others: list[Node]) -> None:
    """Start a node, link it with the others, and add it to them."""
    node = Node(_credentials(name), PlumtreeConfig.lan(), listen="127.0.0.1:0")
    try:
        # Without a store it awaits nothing.
        node.start().send(None)
    except StopIteration:
        pass
    driver = driver_of(node)
    assert driver is not None
    driver.publisher.skip_forming()
    driver.dialler.dial_seeds([each.address for each in others])
    world.clock.run_ready()
    skip_greeting(node)
    others.append(node)
    hold_calls(
        node,
        meet=lambda: _wait_for_records(others),
        settle=lambda: _wait_for_subscribers(others),
    )


@cache
def _ca() -> DevCa:
    return DevCa.make(Path(), "test")


@cache
def _credentials(name: str) -> QuicConfig:
    cert, key = _ca().issue_pem(name)
    return QuicConfig.from_pem(cert=cert, key=key, ca=_ca().pem)


async def _wait_for_records(nodes: Sequence[Node]) -> None:
    """Wait until all nodes know each other's handlers."""
    await _wait_while(lambda: in_records(_running(nodes)), "the request was not sent:")


async def _wait_for_subscribers(nodes: Sequence[Node]) -> None:
    """Wait until all nodes have the same messages, and their subscribers have returned."""
    if current_call.get() is None:  # else the subscriber that broadcasts would wait for itself
        await _wait_while(lambda: in_messages(_running(nodes)), "the message was sent, but")


def _running(nodes: Sequence[Node]) -> list[Node]:
    return [node for node in nodes if loop_of(node) is not None]


async def _wait_while(find: Callable[[], Sequence[str]], said: str) -> None:
    """Wait until `find` returns nothing any more. Raise TimedOut if that takes too long."""
    deadline, looks = time.monotonic() + SETTLED_WITHIN_S, 0
    while found := find():
        if time.monotonic() >= deadline:
            raise TimedOut(f"{said} {'; '.join(found)}")
        looks += 1
        await asyncio.sleep(0 if looks < LOOKS_AT_ONCE else LOOK_EVERY_S)
