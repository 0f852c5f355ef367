"""A simulated cluster: nodes on a virtual network with one clock, and the faults that hit them."""

from collections.abc import Callable, Iterable, Sequence
from random import Random

import attrs

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.config.addresses import Address, join_address
from plumtree_quic.driver.persistence import WAITING_BYTES_MAX
from plumtree_quic.errors import LinkError
from plumtree_quic.messages import Bundle, Record
from plumtree_quic.net.settings import NetSettings
from plumtree_quic.proto.broadcast.lazy_push import announced_within_s
from plumtree_quic.proto.membership.directory import Directory
from plumtree_quic.security.policy import Policy
from plumtree_quic.sim.disks import Disk
from plumtree_quic.sim.endpoint import Link
from plumtree_quic.sim.faults import CALM, Blow, Storm, Weather
from plumtree_quic.sim.host import Host, sim_id
from plumtree_quic.sim.journal import Journal, Report, Violation
from plumtree_quic.sim.keys import Authority
from plumtree_quic.sim.network import Network, Time
from plumtree_quic.store.memory import MemoryStore

WALL_MS = 1_700_000_000_000
START_S = 1000.0
PORT = 7946
WATCH_EVERY_S = 1.0
# Links count as settled after this time: longer than an unwanted join link lives.
STILL_S = 6.0
# The same for a cluster without joiners, in which the overlay drops one surplus link a second.
MET_STILL_S = 2.5


class Cluster:
    """A cluster. The same seed gives the same run.

    Args:
        config: the settings of each node; LAN by default.
        weather: the state of the network at the beginning.
        seed: for all random numbers.
        zone_of: returns the zone of the node with this name. By default there is one zone.
        disks: whether each node has a store, which survives the node.
    """

    def __init__(
        self,
        *,
        config: PlumtreeConfig | None = None,
        weather: Weather = CALM,
        seed: int = 0,
        zone_of: Callable[[str], str] | None = None,
        disks: bool = False,
    ) -> None:
        self.seed = seed
        self.disks: dict[str, MemoryStore] | None = {} if disks else None
        # Bundles that were accepted: they are safe in the store of their origin.
        self.accepted: list[Bundle] = []
        # Called with each node before it starts.
        self.on_start: Callable[[Host], None] | None = None
        self.zone_of = zone_of
        # Packets are not simulated, so no engine is looked for.
        self.config = attrs.evolve(config or PlumtreeConfig.lan(), engine="aioquic")
        self.journal = Journal(announced_within_s(self.config))
        self.time = Time(START_S)
        self.network = Network(self.time, f"{seed} network", weather, self.journal.on_frame)
        self.hosts: dict[str, Host] = {}
        # The newest node at each place, and the places behind each DNS name.
        self.places: dict[str, Host] = {}
        self.dns: dict[str, tuple[str, ...]] = {}
        self._addresses: dict[str, Address] = {}
        self._place_at: dict[Address, str] = {}
        self.identities: dict[str, None] = {}
        self.policy = Policy.default(sim_id("any"))
        self.began = self.links_changed_at = START_S
        self.authority = Authority(seed)
        self._settings = NetSettings()
        self.liars = self.journal.liars
        self.time.after(WATCH_EVERY_S, self._watch)

    @property
    def weather(self) -> Weather:
        """The state of the network."""
        return self.network.weather

    def wall_ms(self) -> int:
        """The wall clock of all nodes."""
        return WALL_MS + int(self.time.now * 1000)

    # --- nodes ----------------------------------------------------------------------------------

    def start(
        self,
        name: str,
        *seeds: str,
        place: str | None = None,
        beside: bool = False,
        remembered: Iterable[Record] = (),
    ) -> Host:
        """Start a node, or start it again.

        seeds: places or DNS names. place: where it listens; by default at the place with its name.
        beside: the running process of this name goes on, so that two have the same certificate.
        remembered: the peers in its known-peer file.
        """
        epoch = self.wall_ms()
        before = self.hosts.get(name)
        if before is not None:
            if not beside:
                before.die()
            epoch = max(epoch, before.epoch + 1)
        disk = self._disk_of(name, epoch)
        host = self._place(Host(self, name, epoch, self._config_of(name), place, disk))
        if self.on_start is not None:
            self.on_start(host)
        host.start(seeds, remembered)
        return host

    def _disk_of(self, name: str, epoch: int) -> Disk | None:
        if self.disks is None:
            return None
        saved = self.disks.setdefault(name, MemoryStore(retention_s=self.config.storage.retention))
        return Disk(self.time, Random(f"{self.seed} disk {name} {epoch}"), saved)

    def _config_of(self, name: str) -> PlumtreeConfig:
        if self.zone_of is None:
            return self.config
        return attrs.evolve(self.config, zone=self.zone_of(name))

    def _place(self, host: Host) -> Host:
        self.hosts[host.name] = host
        self.places[host.place] = host
        self.network.zones[host.id] = host.config.zone
        self.identities[host.name] = None
        self.journal.lives.append(host.life)
        return host

    def grow(self, count: int, *, seeds: int = 1, gap_s: float = 0.0) -> list[Host]:
        """Start `count` nodes that know the first `seeds` of them."""
        names = [f"n{i:03}" for i in range(count)]
        hosts: list[Host] = []
        for name in names:
            hosts.append(self.start(name, *(seed for seed in names[:seeds] if seed != name)))
            self.run(gap_s)
        return hosts

    def ready(self, count: int, *, within_s: float = 30.0) -> list[Host]:
        """Start `count` nodes, and run until all know each other and their links have settled."""
        hosts = self.grow(count, seeds=min(3, count))
        if not self.run(within_s, self.agreed):
            raise Violation(f"{count} nodes do not agree {within_s:g} s after they started")
        if not self.run(60.0, lambda: self.time.now - self.links_changed_at > STILL_S):
            raise Violation("links come and go for a minute")
        return hosts

    def converged(self, count: int, *others: str, within_s: float = 30.0) -> list[Host]:
        """Start `count` nodes that know each other, and run until their links have settled.

        This gives the same cluster as `ready`, much faster. others: names of further nodes.
        """
        names = [*(f"n{i:03}" for i in range(count)), *others]
        hosts = [
            self._place(Host(self, name, self.wall_ms(), self._config_of(name))) for name in names
        ]
        directory, keys = Directory([host.record() for host in hosts]), self.authority.issued()
        for host in hosts:
            host.meet(directory, keys)
            host.start(())
        if not self.run(within_s, lambda: self.time.now - self.links_changed_at > MET_STILL_S):
            raise Violation(f"links come and go for {within_s:g} s")
        return hosts

    def crash(self, name: str) -> None:
        """Kill a node."""
        host = self.hosts.pop(name)
        self.journal.crashes.append((self.time.now, host.life))
        if self.journal.tell is not None:
            self.journal.tell(f"{self.time.now:.6f} {name} is killed")
        host.die()

    def superseded(self, host: Host) -> None:
        """End a node that has heard of a newer process with its identity."""
        host.die()
        if self.hosts.get(host.name) is host:
            del self.hosts[host.name]

    def agreed(self) -> bool:
        """Whether each living node considers exactly the living nodes alive."""
        self._forget_stopped()
        living = frozenset(self.hosts)
        return all(
            host.core.table.alive_count() == len(living) and host.view() == living
            for host in self.hosts.values()
        )

    def _forget_stopped(self) -> None:
        for name in [name for name, host in self.hosts.items() if not host.alive]:
            del self.hosts[name]

    # --- time -----------------------------------------------------------------------------------

    def run(
        self, seconds: float, until: Callable[[], bool] | None = None, *, look_s: float = 0.05
    ) -> bool:
        """Let virtual time pass. Stop and return True when a look finds that `until()` is true."""
        end = self.time.now + seconds
        while until is not None and self.time.now < end:
            if until():
                return True
            self.time.run(min(look_s, end - self.time.now))
        self.time.run(end - self.time.now)
        return until is not None and until()

    def settled(self, since: int = 0) -> bool:
        """Whether no delivery is missing, of the broadcasts from number `since` on."""
        return not self.journal.missing(since)

    def _watch(self) -> None:
        for host in self.hosts.values():
            if host.alive:
                host.watch()
        self.time.after(WATCH_EVERY_S, self._watch)

    # --- dialling -------------------------------------------------------------------------------

    def address_of(self, place: str) -> Address:
        """Return the address of a place. A node need not listen there."""
        address = self._addresses.get(place)
        if address is None:
            number = len(self._addresses) + 1
            address = (f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}", PORT)
            self._addresses[place] = address
            self._place_at[address] = place
        return address

    def place_at(self, address: Address) -> str:
        """Return the place with this address, or ""."""
        return self._place_at.get(address, "")

    def seed_address(self, seed: str) -> str:
        """Return the address of a seed as configuration would name it."""
        return f"{seed}:{PORT}" if seed in self.dns else join_address(*self.address_of(seed))

    def resolve(self, name: str) -> list[Address]:
        """Return the addresses that DNS has for "name:port"."""
        return [self.address_of(place) for place in self.dns.get(name.rpartition(":")[0], ())]

    def dial(self, host: Host, place: str, link: Link) -> None:
        """Try one handshake with the process at `place`."""
        seconds = self.network.dial_s(host.id, sim_id(place or "nowhere"))
        is_in_time = seconds <= self._settings.handshake_s
        if is_in_time and self._reachable(host, place):
            self.time.after(seconds, self._greet, host, place, link)
        else:
            self.time.after(self._settings.handshake_s, self._fail, host, link)

    def _reachable(self, host: Host, place: str) -> bool:
        other = self.places.get(place)
        return (
            other is not None
            and other.awake()
            and host.awake()
            and self.network.passes(host.id, other.id)
            and self.network.passes(other.id, host.id)
        )

    def _greet(self, host: Host, place: str, link: Link) -> None:
        if not host.alive:
            return
        if self._reachable(host, place):
            other = self.places[place].endpoint
            host.endpoint.greet(link, other, self.network, self.config.lane_window)
        else:
            self.time.after(self._settings.handshake_s, self._fail, host, link)

    def _fail(self, host: Host, link: Link) -> None:
        if host.alive:
            host.endpoint.fail(link, LinkError("no answer"))

    # --- what goes wrong ------------------------------------------------------------------------

    def break_link(self, a: str, b: str, *, silent: bool = False) -> None:
        """Break the link between two nodes, if there is one."""
        host = self.hosts.get(a)
        end = host.links.get(sim_id(b)) if host is not None else None
        if end is not None:
            end.link.break_now(silent=silent)

    def partition(self, *sides: Sequence[str]) -> None:
        """Let nothing pass between these groups of nodes. Without groups, end the partition."""
        self.network.partition(*(tuple(sim_id(name) for name in side) for side in sides))

    def cut(self, source: str, target: str) -> None:
        """Let nothing pass from `source` to `target`."""
        self.network.cut(sim_id(source), sim_id(target))

    def mend(self, source: str, target: str) -> None:
        """Undo a `cut`."""
        self.network.mend(sim_id(source), sim_id(target))

    def calm(self) -> None:
        """End all faults of the network."""
        self.network.heal()
        self.network.weather = CALM

    def unleash(self, storm: Storm) -> None:
        """Let everything in `storm` go wrong, from now on."""
        for blow in storm.blows:
            self.time.after(blow.at, self._suffer, blow)

    def _suffer(self, blow: Blow) -> None:
        if self.journal.tell is not None:
            self.journal.tell(f"{self.time.now:.6f} {blow}")
        match blow.kind:
            case "break" | "silent_break":
                self.break_link(*blow.names, silent=blow.kind == "silent_break")
            case "cut":
                self.cut(*blow.names)
                self.time.after(blow.seconds, self.mend, *blow.names)
            case "partition":
                rest = [name for name in self.identities if name not in blow.names]
                self.partition(blow.names, rest)
                self.time.after(blow.seconds, self.partition)
            case "weather":
                assert blow.weather is not None
                self.network.weather = blow.weather
            case _:
                host = self.hosts.get(blow.names[0])
                if host is not None:
                    self._hit(host, blow)

    def _hit(self, host: Host, blow: Blow) -> None:
        match blow.kind:
            case "crash":
                self.crash(host.name)
                if blow.seconds:
                    self.time.after(blow.seconds, self.restart, host.name)
            case "pause" if host.awake():
                host.pause(blow.seconds)
            case "suspend" if host.awake():
                host.suspend(blow.seconds)
            case "clock" if host.awake():
                host.set_clock(blow.by_s)
            case "slow":
                host.slow_down(blow.by_s, blow.seconds)
            case "full_disk" if host.disk is not None:
                host.disk.fill(blow.seconds)
            case "busy_disk" if host.disk is not None:
                host.disk.fill(blow.seconds, 2 * WAITING_BYTES_MAX)
            case "flood":
                host.flood(sim_id(blow.names[1]), blow.seconds)
            case "debt":
                host.charge(sim_id(blow.names[1]), blow.seconds)

    def restart(self, name: str) -> None:
        """Start a node again, with three others as seeds, unless it runs."""
        if name not in self.hosts:
            self.start(name, *[each for each in self.identities if each != name][:3])

    # --- the end --------------------------------------------------------------------------------

    def report(self, since: int = 0) -> Report:
        """Return the result of the run, with the broadcasts from number `since` on."""
        self._forget_stopped()
        hosts = list(self.hosts.values())
        return self.journal.report(
            [host.core.broadcasts.stats() for host in hosts],
            sum(len(host.strikes) for host in hosts),
            self.time.now - START_S,
            since,
        )
