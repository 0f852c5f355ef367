"""A simulated transport for test nodes, with no sockets and no encryption.

The nodes and their drivers are real. Their links come from the simulator (sim/endpoint.py) and run
on the test's event loop.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Hashable
from random import Random
from typing import Any

import attrs

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.config.addresses import Address, join_address, parse_address
from plumtree_quic.driver.auth.keys import Keys
from plumtree_quic.driver.clocks import Clocks, wall_ms
from plumtree_quic.driver.driver import Driver, Machine
from plumtree_quic.driver.resolver import LookupResult, Resolver
from plumtree_quic.errors import ConfigError, LinkError
from plumtree_quic.ids import NodeId
from plumtree_quic.messages import Frame
from plumtree_quic.net.interface import DatagramCallback
from plumtree_quic.net.settings import NetSettings
from plumtree_quic.sim.endpoint import SimEndpoint, SimLink
from plumtree_quic.sim.faults import NetworkConditions
from plumtree_quic.sim.keys import Authority, SimCertificateCache, SimKey
from plumtree_quic.sim.network import LinkEnd, Network
from plumtree_quic.store.contract import MessageStore
from plumtree_quic.store.factory import max_message_age_s
from plumtree_quic.store.sqlite import SqliteStore
from plumtree_quic.testing.faults import Faults

HOST = "127.0.0.1"
FIRST_PORT = 20_000
HANDSHAKE_TIMEOUT_S = NetSettings().handshake_s
# Each iteration of a virtual-time loop advances the clock by this much, so time also passes for a
# test that polls.
ITERATION_DURATION_S = 1e-5
# Between real nodes on one event loop, each flight of a handshake takes one iteration. A handshake
# without faults does so here too, so that a node that stops at once still reaches its seed.
HANDSHAKE_FLIGHTS = 6


@attrs.define(eq=False)
class _Handle:
    callback: Callable[..., object]
    args: tuple[Any, ...]
    is_canceled: bool = False

    def cancel(self) -> None:
        self.is_canceled = True


class Clock:
    """Wraps an event loop so that ready callbacks can also be run synchronously.

    It serves as the drivers' loop and as the simulated network's clock.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._ready: deque[_Handle] = deque()
        self.time = loop.time
        self.call_at = loop.call_at
        self.call_soon_threadsafe = loop.call_soon_threadsafe
        self.create_future = loop.create_future

    @property
    def now(self) -> float:
        """The time in seconds."""
        return self.time()

    def call_soon(self, callback: Callable[..., object], /, *args: Any) -> _Handle:
        """Schedule `callback` for the next `run_ready`, which the event loop will call soon."""
        if not self._ready:
            self._loop.call_soon(self.run_ready)
        handle = _Handle(callback, args)
        self._ready.append(handle)
        return handle

    def at(self, when: float, action: Callable[..., None], *args: Any) -> None:
        """Call `action(*args)` at `when`, or soon if that is in the past."""
        if when <= self.time():
            self.call_soon(action, *args)
        else:
            self._loop.call_at(when, action, *args)

    def after(self, seconds: float, action: Callable[..., None], *args: Any) -> None:
        """Call `action(*args)` after a delay."""
        self.at(self.time() + seconds, action, *args)

    def run_ready(self) -> None:
        """Run all ready callbacks, including any that they schedule to run immediately."""
        while self._ready:
            handle = self._ready.popleft()
            if not handle.is_canceled:
                handle.callback(*handle.args)


class _LocalhostResolver(Resolver):
    """Resolves only "localhost": real lookups use a thread, which would ignore virtual time."""

    def lookup(
        self,
        name: str,
        caller: Hashable,  # noqa: ARG002
        then: Callable[[LookupResult], None],
        *,
        urgent: bool = False,  # noqa: ARG002
    ) -> None:
        host, _, port = name.rpartition(":")
        result: LookupResult = LinkError(
            f"{name}: simulated nodes cannot resolve host names; use an IP address"
        )
        if host == "localhost":
            result = [(HOST, int(port))]
        self._loop.call_soon(then, result)


@attrs.define(eq=False)
class _Socket:
    """A bound address on the simulated network. Links bypass it and send frames directly."""

    _world: "World"
    address: Address
    on_datagrams: DatagramCallback
    delivers_batches: bool = True
    is_loopback: bool = False
    process: "_Process | None" = None

    def send(self, datagrams: list[Any]) -> None:  # noqa: ARG002
        raise AssertionError("a simulated endpoint has no datagrams")

    def close(self) -> None:
        if self.process is not None:
            self.process.alive = False
        if self._world.sockets.get(self.address) is self:
            del self._world.sockets[self.address]


@attrs.define(eq=False)
class _Process:
    """One node's simulated process; implements `sim.endpoint.Process`.

    `window` is the flow-control window of each QUIC stream, in bytes.
    """

    world: "World"
    id: NodeId
    key: SimKey
    socket: _Socket
    window: int
    is_disconnected: bool
    endpoint: SimEndpoint = attrs.field(init=False)
    alive: bool = True

    def is_running(self) -> bool:
        return self.alive

    def pause_remaining_s(self) -> float:
        return 0.0

    def dial(self, link: SimLink) -> None:
        self.world.dial(self, link)

    def send(self, end: LinkEnd, message: Frame) -> None:
        end.send(message)

    def on_received(self, end: LinkEnd, message: Frame) -> None:
        """Do nothing: received frames are not recorded in tests."""

    def apply_slowdown(self) -> None:
        """Do nothing: processing takes no time."""

    def read_soon(self) -> None:
        self.world.clock.call_soon(self.endpoint.read)

    def read_later(self, seconds: float) -> None:
        self.world.clock.after(seconds, self.endpoint.read)

    def turn(self) -> None:
        self.socket.on_datagrams([])

    def links_changed(self) -> None:
        """Do nothing: link changes are not counted."""


class _Path(Network):
    """The network path of one link, with the currently active faults applied."""

    link: SimLink | None = None

    def __init__(self, world: "World", process_a: _Process, process_b: _Process) -> None:
        super().__init__(world.clock, f"{world.seed} {world.next_id()}", world.conditions)
        self._world = world
        self._processes = process_a, process_b
        self._latency_s = self.latencies(process_a.id, process_b.id)[0]
        self.apply_faults()

    @property
    def is_in_use(self) -> bool:
        """Whether the link is up at either end."""
        return self.link is not None and (self.link.end.up or self.link.end.other.up)

    def apply_faults(self) -> None:
        process_a, process_b = self._processes
        loss, delay_s = self._world.path(process_a, process_b)
        base_conditions = self._world.conditions
        self.conditions = attrs.evolve(base_conditions, loss=0.0 if loss >= 1.0 else loss)
        self.partition(*(((process_a.id,), (process_b.id,)) if loss >= 1.0 else ()))
        latency_s = self._latency_s + delay_s
        self._latencies = dict.fromkeys(self._latencies, (latency_s, latency_s))
        if self.link is not None:
            for end in (self.link.end, self.link.end.other):
                end.latency_s = latency_s
                end.base_rtt_s = 2 * latency_s


class World:
    """A simulated network and its processes, on the running event loop.

    `seed` seeds all random number generators. `conditions` describe the network without faults.
    """

    def __init__(self, seed: object, conditions: NetworkConditions) -> None:
        self.clock = Clock(asyncio.get_running_loop())
        self.seed = seed
        self.conditions = conditions
        self.sockets: dict[Address, _Socket] = {}
        self._authority = Authority(0)
        self._paths: list[_Path] = []
        self._last_id = 0
        self._last_port = FIRST_PORT
        # For each address: the name of the node there, and the faults of that node's cluster.
        self._nodes: dict[Address, tuple[str, Faults]] = {}
        self._disconnected: set[Address] = set()

    def next_id(self) -> int:
        """Return the next value of a counter."""
        self._last_id += 1
        return self._last_id

    def new_address(self) -> Address:
        """Return an unused address."""
        self._last_port += 1
        return HOST, self._last_port

    # --- faults ---------------------------------------------------------------------------------

    def register(self, address: Address, name: str, faults: Faults) -> None:
        """Register the node at `address`, so that `faults` can target it by name."""
        self._nodes[address] = name, faults
        self._disconnected.discard(address)
        faults.on_change = self.apply_faults

    def disconnect(self, address: Address) -> None:
        """Kill the process at `address`, as in a power failure."""
        self._disconnected.add(address)
        socket = self.sockets.pop(address, None)
        if socket is not None and socket.process is not None:
            socket.process.alive = False
            socket.process.is_disconnected = True
        self.apply_faults()

    def apply_faults(self) -> None:
        """Apply the currently active faults to all paths."""
        self._paths = [path for path in self._paths if path.is_in_use]
        for path in self._paths:
            path.apply_faults()

    def path(self, process_a: _Process, process_b: _Process) -> tuple[float, float]:
        """Return the (loss rate, delay in seconds) between two processes."""
        if process_a.is_disconnected or process_b.is_disconnected:
            return 1.0, 0.0
        source, target = (
            self._nodes.get(process.socket.address) for process in (process_a, process_b)
        )
        if source is None or target is None:
            return 0.0, 0.0
        source_name, faults = source
        target_name, target_faults = target
        return faults.path(source_name, target_name) if faults is target_faults else (0.0, 0.0)

    # --- processes ------------------------------------------------------------------------------

    def make_driver(
        self,
        keys: Keys,
        config: PlumtreeConfig,
        *,
        store: MessageStore | None = None,
        **settings: Any,
    ) -> Driver:
        """Create a node's driver. Takes the same arguments as `Driver`."""
        if isinstance(store, SqliteStore):
            raise ConfigError(
                "a SqliteStore writes in real time: use a MemoryStore for simulated nodes"
            )
        sim_key = self._authority.issue(keys.node_id)
        cert_cache = SimCertificateCache(
            self._authority, sim_key, wall_ms, max_message_age_s(config, store)
        )
        sockets: list[_Socket] = []

        def open_socket(host: str, port: int, on_datagrams: DatagramCallback) -> _Socket:
            sockets.append(self._bind((host, port), on_datagrams))
            return sockets[0]

        def make_endpoint(*args: Any, local_id: NodeId, **kwargs: Any) -> SimEndpoint:
            socket = sockets[0]
            is_disconnected = socket.address in self._disconnected
            process = _Process(self, local_id, sim_key, socket, config.lane_window, is_disconnected)
            socket.process = process
            address = socket.address
            now = self.clock.time
            process.endpoint = SimEndpoint(process, address, now, *args, **kwargs)
            return process.endpoint

        settings |= {"make_endpoint": make_endpoint, "store": store}
        settings["machine"] = Machine(
            open_socket=open_socket,
            loop=self.clock,
            clocks=Clocks(self.clock.time, self.clock.time, None),
            rng=Random(f"{self.seed} {keys.node_id} {self.next_id()}"),
            make_resolver=_LocalhostResolver,
            find_send_error=lambda *_: None,
        )
        # No QUIC engine is used here, but naming one skips auto-detection.
        config = attrs.evolve(config, engine="aioquic")
        if keys.signer is not None:
            keys = Keys(keys.node_id, sim_key, cert_cache)
        else:
            keys = Keys(keys.node_id, None, keys.verifier)
        return Driver(keys, config, **settings)

    def _bind(self, address: Address, on_datagrams: DatagramCallback) -> _Socket:
        host, port = address
        address = host or "0.0.0.0", port or self.new_address()[1]  # noqa: S104 - like a real socket
        if address in self.sockets:
            raise LinkError(f"{join_address(*address)} is in use by another simulated node")
        socket = self.sockets[address] = _Socket(self, address, on_datagrams)
        return socket

    def _process_at(self, address: Address) -> _Process | None:
        port = address[1]
        for candidate in (address, ("0.0.0.0", port), ("::", port)):  # noqa: S104
            if candidate in self.sockets:
                return self.sockets[candidate].process
        return None

    def dial(self, dialer: _Process, link: SimLink) -> None:
        """Attempt one handshake."""
        listener = self._process_at(link.address)
        path = None if listener is None else _Path(self, dialer, listener)
        if path is None or listener is None or not path.is_intact:
            self.clock.after(HANDSHAKE_TIMEOUT_S, self._fail_dial, dialer, link)
            return
        handshake_s = path.handshake_s(dialer.id, listener.id)
        if self.path(dialer, listener) == (0.0, 0.0):
            handshake_s = min(handshake_s, HANDSHAKE_FLIGHTS * ITERATION_DURATION_S)
        self.clock.after(handshake_s, self._complete_handshake, dialer, listener, link, path)

    def _complete_handshake(
        self, dialer: _Process, listener: _Process, link: SimLink, path: _Path
    ) -> None:
        path.apply_faults()
        if not dialer.alive:
            return
        if not (path.is_intact and listener.alive):
            self.clock.after(HANDSHAKE_TIMEOUT_S, self._fail_dial, dialer, link)
            return
        dialer.endpoint.complete_handshake(link, listener.endpoint, path, dialer.window)
        if hasattr(link, "end"):  # otherwise the two nodes already had a link
            path.link = link
            self._paths.append(path)

    def _fail_dial(self, process: _Process, link: SimLink) -> None:
        if process.alive:
            process.endpoint.fail_dial(link, LinkError("no answer"))


class SimulatedRelay:
    """The simulated counterpart of `relay.Relay`, for one cluster."""

    def __init__(self, world: World, faults: Faults) -> None:
        self._world = world
        self._faults = faults
        self._nodes: dict[str, SimulatedAddresses] = {}
        self._disconnected: set[str] = set()

    def add(self, name: str) -> "SimulatedAddresses":
        """Allocate an address for a node. A replacement node reuses the previous address."""
        node = self._nodes.get(name)
        if node is None:
            node = self._nodes[name] = SimulatedAddresses(join_address(*self._world.new_address()))
        else:
            self.disconnect(name)
        self._world.register(parse_address(node.listen), name, self._faults)
        self._disconnected.discard(name)
        return node

    def disconnect(self, name: str) -> None:
        """Disconnect a node. A replacement can be added under the same name."""
        self._disconnected.add(name)
        self._world.disconnect(parse_address(self._nodes[name].listen))

    def crashed(self) -> set[str]:
        """Return the names of the nodes that were disconnected and not replaced."""
        return set(self._disconnected)

    @property
    def addresses(self) -> dict[str, str]:
        """The advertised address of each node, by name."""
        return {name: node.advertise for name, node in self._nodes.items()}

    def close(self) -> None:
        """Do nothing: there are no sockets to close."""


@attrs.frozen
class SimulatedAddresses:
    """A simulated node's address, used for both listening and advertising."""

    listen: str

    @property
    def advertise(self) -> str:
        """The "host:port" that other nodes dial."""
        return self.listen
