"""`cluster`: real nodes on 127.0.0.1, with throw-away certificates and a network that can fail."""

import asyncio
import time
from collections.abc import Callable, Sequence
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory
from types import TracebackType
from typing import Generic, TypeVar, overload

from plumtree_quic.api.delegate import Delegate
from plumtree_quic.concurrency.loop_thread import LoopThread, running_loop, wait_for
from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.config.arguments import check_count, check_number, check_timeout, refuse
from plumtree_quic.errors import ConfigError, TimedOut
from plumtree_quic.ids import NodeId
from plumtree_quic.node.blocking import BlockingNode
from plumtree_quic.node.node import Node, abort, loop_of
from plumtree_quic.security.certs import DevCa
from plumtree_quic.security.credentials import QuicConfig
from plumtree_quic.store.contract import MessageStore
from plumtree_quic.testing.convergence import in_members, in_messages, in_records, skip_greeting
from plumtree_quic.testing.faults import Fault, Faults
from plumtree_quic.testing.relay import Place, Relay
from plumtree_quic.testing.sim_transport import SimulatedPlace, SimulatedRelay
from plumtree_quic.testing.virtual_time import VirtualLoop

_N = TypeVar("_N", bound=Node | BlockingNode)
_T = TypeVar("_T")
_Who = Node | BlockingNode | NodeId | str

START_WITHIN_S = 30.0
LOOK_EVERY_S = 0.01
NODES_MAX = 26


def _name_of(who: _Who) -> str:
    if isinstance(who, Node | BlockingNode):
        return who.id.name
    if not isinstance(who, str):
        raise refuse("member", who, "a node, its id, or its name")
    return NodeId.parse(who).name if "://" in who else who


class _Lab:
    """What the nodes of one cluster share: the CA, the relay and the faults.

    nodes: those that run in this process, by name.
    """

    def __init__(self, config: PlumtreeConfig | None) -> None:
        self.loop = asyncio.get_running_loop()
        self.config = config
        self.faults = Faults()
        self.relay = (
            SimulatedRelay(self.loop.world, self.faults)
            if isinstance(self.loop, VirtualLoop)
            else Relay(self.faults)
        )
        self.nodes: dict[str, Node] = {}
        self._ca = DevCa.make(Path(), "test")
        self._files: TemporaryDirectory[str] | None = None
        self._ends: set[asyncio.Future[None]] = set()

    def call(self, function: Callable[[], _T]) -> _T:
        """Call `function` on the event loop of the cluster, from any thread."""
        if running_loop() is self.loop:
            return function()

        async def run() -> _T:
            return function()

        return wait_for(self.loop, run())

    def make_node(
        self,
        name: str,
        config: PlumtreeConfig | None = None,
        delegate: Delegate | None = None,
        store: MessageStore | None = None,
    ) -> Node:
        """Make a node. It may have the name of one that has ended."""
        former = self.nodes.get(name)
        if former is not None and loop_of(former) is not None:
            raise ConfigError(f"{name!r} runs in this cluster: crash it, or take another name")
        cert, key = self._ca.issue_pem(name)
        place, seeds = self._place(name)
        node = self.nodes[name] = Node(
            QuicConfig.from_pem(cert=cert, key=key, ca=self._ca.pem),
            config or self.config or PlumtreeConfig.lan(),
            listen=place.listen,
            advertise=place.advertise,
            seeds=seeds,
            delegate=delegate,
            store=store,
        )
        return node

    def make_env(self, name: str) -> dict[str, str]:
        """Return the settings of a service that makes its node itself."""
        cert, key = self._ca.issue_pem(name)
        if self._files is None:
            self._files = TemporaryDirectory(prefix="plumtree-quic-")
        files = {
            "CERT": (f"{name}.crt", cert),
            "KEY": (f"{name}.key", key),
            "CA": ("ca", self._ca.pem),
        }
        environ = {}
        for variable, (file, content) in files.items():
            path = Path(self._files.name, file)
            path.touch(mode=0o600)
            path.write_bytes(content)
            environ[f"PLUMTREE_{variable}"] = str(path)
        place, seeds = self._place(name)
        return environ | {
            "PLUMTREE_LISTEN": place.listen,
            "PLUMTREE_ADVERTISE_ADDR": place.advertise,
            "PLUMTREE_SEEDS": ",".join(seeds),
        }

    def _place(self, name: str) -> tuple[Place | SimulatedPlace, list[str]]:
        gone = {name, *self.relay.crashed()}
        seeds = [address for each, address in self.relay.addresses.items() if each not in gone]
        return self.relay.add(name), seeds

    def names(self, members: Sequence[_Who]) -> frozenset[str]:
        """Return the names of these members."""
        known, found = self.relay.addresses, frozenset(map(_name_of, members))
        for unknown in found.difference(known):
            raise ConfigError(f"{unknown!r} is not in this cluster: it has {', '.join(known)}")
        return found

    def crash(self, name: str) -> None:
        """End a node without a word to the others."""
        self.relay.cut_off(name)
        node = self.nodes.pop(name, None)
        if node is not None:
            abort(node)
            end = self.loop.create_task(node.shutdown())
            self._ends.add(end)

    async def converge(self, timeout: float) -> None:  # noqa: ASYNC109
        """See `Net.converged`."""
        within_s = check_timeout(timeout)
        deadline = inf if within_s is None else time.monotonic() + within_s
        while found := self._differences():
            if time.monotonic() >= deadline:
                raise TimedOut(f"the cluster has not converged: {'; '.join(found)}")
            await asyncio.sleep(LOOK_EVERY_S)

    def _differences(self) -> list[str]:
        nodes = [node for node in self.nodes.values() if loop_of(node) is not None]
        return in_members(nodes, self.relay.crashed()) or in_records(nodes) or in_messages(nodes)

    async def close(self) -> None:
        """End all nodes at once, and free everything."""
        try:
            ends = [node.shutdown() for node in self.nodes.values()]
            await asyncio.gather(*ends, *self._ends)
        finally:
            self.relay.close()
            if self._files is not None:
                self._files.cleanup()


class _Net(Sequence[_N], Generic[_N]):
    """The nodes of a cluster, and their network: ``a, b, c = net``.

    Methods take members as nodes, as ids, or by the names that `node` and `env` were given. The
    first nodes are called "a", "b", "c" and so on. Every thread may call the methods.
    """

    def __init__(self, lab: _Lab, face: Callable[[Node], _N]) -> None:
        self._lab = lab
        self._face = face
        self._first = [face(node) for node in lab.nodes.values()]

    @overload
    def __getitem__(self, index: int) -> _N: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[_N]: ...
    def __getitem__(self, index: int | slice) -> _N | Sequence[_N]:
        return self._first[index]

    def __len__(self) -> int:
        return len(self._first)

    def partition(self, *members: _Who) -> Fault:
        """Let these members reach each other and nobody else. Two calls can make three islands."""
        if not members:
            raise ConfigError(
                "partition() separates the members that it is given: name one or more"
            )
        return self._lab.faults.begin(self._lab.names(members), separates=True)

    def lose(self, share: float, *members: _Who) -> Fault:
        """Lose this share (0.0 to 1.0) of the packets to and from these members, or of all."""
        right = "a share from 0.0 to 1.0"
        loss = check_number("share", share, right)
        if loss > 1.0:
            raise refuse("share", share, right)
        return self._lab.faults.begin(self._lab.names(members) or None, loss=loss)

    def delay(self, seconds: float, *members: _Who) -> Fault:
        """Delay packets to and from these members, or all packets, by so many seconds."""
        delay_s = check_number("seconds", seconds, "seconds, 0 or more")
        return self._lab.faults.begin(self._lab.names(members) or None, delay_s=delay_s)

    def crash(self, member: _Who) -> None:
        """End a node without a goodbye: to the others, this looks like kill -9. `node(name)` makes
        its successor. If that takes the same file for its store, call `wait_closed` on `member`
        first.

        Of a service that uses `env`, this ends only the network. End the service yourself.
        """
        (name,) = self._lab.names([member])
        self._lab.call(lambda: self._lab.crash(name))

    def node(
        self,
        name: str,
        *,
        config: PlumtreeConfig | None = None,
        delegate: Delegate | None = None,
        store: MessageStore | None = None,
    ) -> _N:
        """Make one more member, which is not started yet: ``async with net.node("d") as d``."""
        return self._face(
            self._lab.call(lambda: self._lab.make_node(name, config, delegate, store))
        )

    def env(self, name: str) -> dict[str, str]:
        """Return the PLUMTREE_ variables for a service that makes its own node, here or in another
        process: ``Node.from_env(net.env("shop"), join=True)``. Faults reach it by its name. The
        variables do not include the cluster's `config`.
        """
        return self._lab.call(lambda: self._lab.make_env(name))


class Net(_Net[Node]):
    """The cluster of ``async with cluster(3) as net``."""

    async def converged(self, timeout: float = 30.0) -> None:  # noqa: ASYNC109
        """Wait until the nodes of `cluster` and `node` agree who is alive, know each other's
        handlers, lack no message that was sent after they were ready and that one of them still
        keeps, and until their subscribers (`Node.subscriber`) have returned. It does not wait for
        older messages that a subscriber reads from a store, or for those that `order="fifo"` holds
        back. Nodes that a service made with `env` are not asked.

        With each preset, others need 5 to 20 s to notice a crash. If half of the nodes or more have
        crashed, this can take several minutes: pass a longer `timeout`, or start successors first.

        Raises:
            TimedOut: they did not within `timeout` seconds.
        """
        await self._lab.converge(timeout)


class BlockingNet(_Net[BlockingNode]):
    """The cluster of ``with cluster(3) as net``."""

    def converged(self, timeout: float = 30.0) -> None:
        """Wait as `Net.converged` does."""
        wait_for(self._lab.loop, self._lab.converge(timeout))


class cluster:  # noqa: N801 - it is used like a function
    """A cluster of `count` nodes (at most 26), which have joined each other.

    ``async with cluster(3) as net`` gives `Node`s, ``with cluster(3) as net`` `BlockingNode`s. They
    are on 127.0.0.1, need no certificates, and end with the block.

    config: the settings of the nodes; `PlumtreeConfig.lan()` by default.
    """

    _lab: _Lab
    _thread: LoopThread

    def __init__(self, count: int = 1, *, config: PlumtreeConfig | None = None) -> None:
        self._count = check_count("count", count, 0, "nodes")
        if self._count > NODES_MAX:
            raise refuse("count", count, f"at most {NODES_MAX} nodes, because they share a thread")
        self._config = config

    async def __aenter__(self) -> Net:
        self._lab = lab = _Lab(self._config)
        try:
            for number in range(self._count):
                node = lab.make_node(chr(ord("a") + number))
                await node.start()
                skip_greeting(node)
            await lab.converge(START_WITHIN_S)
        except BaseException:
            await lab.close()
            raise
        return Net(lab, lambda node: node)

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._lab.close()

    def __enter__(self) -> BlockingNet:
        self._thread = LoopThread()
        loop = self._thread.loop
        try:
            wait_for(loop, self.__aenter__())
        except BaseException:
            self._thread.stop()
            raise
        return BlockingNet(self._lab, lambda node: BlockingNode.beside(node, loop))

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        try:
            wait_for(self._thread.loop, self._lab.close())
        finally:
            self._thread.stop()
