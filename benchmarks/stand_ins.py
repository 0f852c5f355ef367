"""A large cluster as one joining node sees it, at a fraction of the cost. Used by join.py.

A joining node links only to its seeds and its ring neighbors, so only those members, and their
likely substitutes, run as nodes. The others are passive: each has its own key and certificate, and
has signed a record, an ALIVE update and a broadcast, which the running members serve as usual.

The running members compute their rings from the whole member list, so they want a link to the
joining node exactly when they would in a real cluster. In place of their other neighbors, they
link to the first seed, which relays state updates and broadcasts.

To check the stand-ins, compare `--members 40` with `--members 40 --real`. In two runs of each
(commit 5f7df61f), the joining node did the same work:

    Members     Links  Handshakes  Certificate chains  Signatures  Datagrams received
    real nodes  15     23 to 37    41                  119 to 131  311 to 364
    stand-ins   15     25 to 29    41                  125 to 133  363 to 397
"""

import asyncio
import contextlib
import random
import socket
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import attrs

from plumtree_quic import Node, PlumtreeConfig, QuicConfig
from plumtree_quic.driver.auth.app_data import AppData
from plumtree_quic.driver.auth.keys import Keys
from plumtree_quic.driver.auth.signing import MessageSigner
from plumtree_quic.driver.clocks import wall_ms
from plumtree_quic.driver.driver import Driver
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.broadcast import Gossip
from plumtree_quic.messages.membership import Records
from plumtree_quic.messages.signed import Bundle, MemberState
from plumtree_quic.node.node import runtime_of
from plumtree_quic.proto.overlay.neighbors import Overlay
from plumtree_quic.security.certs import DevCa
from plumtree_quic.security.signatures import Signer
from plumtree_quic.security.verifier import UnsignedChecker
from plumtree_quic.store.contract import Recovered

CONFIG = PlumtreeConfig.large_cluster()
SEED_COUNT = 3
TOPIC = "news"
SETTLE_TIMEOUT_S = 120.0


@attrs.define
class Cluster:
    """`nodes` are the running members, seeds first. `trap` is the address of all passive ones."""

    nodes: list[Node]
    _trap: socket.socket

    @property
    def seeds(self) -> list[str]:
        return [node.address for node in self.nodes[:SEED_COUNT]]

    def was_passive_member_dialed(self) -> bool:
        try:
            self._trap.recv(1, socket.MSG_DONTWAIT | socket.MSG_PEEK)
        except BlockingIOError:
            return False
        return True


def quic_config(folder: Path, name: str) -> QuicConfig:
    return QuicConfig(folder / f"{name}.crt", folder / f"{name}.key", folder / "ca.crt")


@contextlib.asynccontextmanager
async def start_cluster(
    folder: Path, size: int, joiner_name: str, *, is_real: bool, handler_count: int = 0
) -> AsyncIterator[Cluster]:
    """Start `size` members, and issue the joiner's certificate. If `is_real`, all run unchanged."""
    ca = DevCa.create(folder)
    names = [f"n{number}" for number in range(size)]
    for name in (*names, joiner_name):
        ca.issue(name)
    members = [quic_config(folder, name) for name in names]
    joiner = quic_config(folder, joiner_name).node_id
    running = members if is_real else _reachable_from(joiner, members)
    nodes = [Node(quic, CONFIG, listen="127.0.0.1:0") for quic in running]
    with socket.socket(type=socket.SOCK_DGRAM) as trap:
        trap.bind(("127.0.0.1", 0))
        try:
            for node in nodes:
                for name in _handler_names(node.id, handler_count):
                    node.handler(name, _reply)
                await node.start()
                if not is_real:
                    _restrict_links(node, joiner, nodes[0].id)
                if node is not nodes[0]:
                    await node.join([nodes[0].address])
            await _settle(nodes, len(nodes))
            for node in nodes:
                await node.broadcast(b"before the join", TOPIC)
            passive = [quic for quic in members if quic not in running]
            address = f"127.0.0.1:{trap.getsockname()[1]}"
            await _add_passive_members(nodes, passive, address, handler_count)
            await _settle(nodes, size)
            yield Cluster(nodes, trap)
        finally:
            await asyncio.gather(*(node.shutdown() for node in nodes))


def _handler_names(member: NodeId, count: int) -> tuple[str, ...]:
    return tuple(f"{member.name}.get_{number}".ljust(20, "_") for number in range(count))


async def _reply(_request: object) -> bytes:
    return b""


def _reachable_from(joiner: NodeId, members: list[QuicConfig]) -> list[QuicConfig]:
    """Return the seeds, and the members that `joiner` may choose as its neighbors."""
    keys = [member_key(quic.node_id) for quic in members]
    neighbors = Overlay(joiner, CONFIG, random.Random()).likely_neighbors(keys)
    others = members[SEED_COUNT:]
    return members[:SEED_COUNT] + [quic for quic in others if member_key(quic.node_id) in neighbors]


def _driver(node: Node) -> Driver:
    return runtime_of(node).state.driver()


def _restrict_links(node: Node, joiner: NodeId, hub: NodeId) -> None:
    overlay = _driver(node).core.overlay
    find_desired = overlay._find_desired

    def find_restricted() -> dict[NodeId, None]:
        desired = {joiner: None} if joiner in find_desired() else {}
        if node.id != hub and hub in overlay._addresses:
            desired[hub] = None
        return desired

    overlay._find_desired = find_restricted


def _sign_passive_member(
    quic: QuicConfig, address: str, hub: Node, handler_count: int
) -> tuple[Records, Bundle]:
    keys = Keys(quic.node_id, Signer(quic.credentials), UnsignedChecker())
    signer = MessageSigner(keys, CONFIG, wall_ms(), Recovered(), wall_ms, _driver(hub).sealer)
    signer.address = address
    signer.app_data = AppData(handlers=_handler_names(quic.node_id, handler_count))
    update = signer.build_update(keys.key, signer.epoch, 0, MemberState.ALIVE)
    bundle = signer.build_bundle(1, [(TOPIC, b"before the join")])
    return Records((signer.build_record(0),), (update,)), bundle


async def _add_passive_members(
    nodes: list[Node], passive: list[QuicConfig], address: str, handler_count: int
) -> None:
    """Hand each member's frames straight to every node's core, which skips their verification."""
    hub = nodes[0]
    for quic in passive:
        records, bundle = _sign_passive_member(quic, address, hub, handler_count)
        for node in nodes:
            driver = _driver(node)
            sender = nodes[1].id if node is hub else hub.id
            for frame in (records, Gossip(1, bundle)):
                # Every node gets the same frames, so there is no need to perform the effects.
                driver.core.receive(sender, frame, driver.loop.time())
            driver.schedule_turn()
        await asyncio.sleep(0)


async def _settle(nodes: list[Node], size: int) -> None:
    await _wait_until(lambda: all(node.peer_count() == size - 1 for node in nodes))
    await _wait_until(lambda: not any(node.unsettled() for node in nodes))


async def _wait_until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(SETTLE_TIMEOUT_S):
        while not condition():
            await asyncio.sleep(0.2)
