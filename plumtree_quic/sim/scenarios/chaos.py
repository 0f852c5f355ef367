"""Chaos in virtual time: nodes with stores are killed, cut off, slowed down and overloaded.

`python -m plumtree_quic.sim --chaos --seed N` runs it. Each node has a reader that logs messages
and acknowledges them. After a restart the reader goes on at its place in the store. The rules:

- once: a reader gets no message twice in one life of its node.
- again: in a later life it gets only messages that it has not acknowledged, and they are marked.
- order: in one life it gets the messages of each origin in ascending order.
- same: in the end each log has all accepted messages of other nodes, and all messages that any
  other log has. A message may be missing only if its origin was killed before its own store had it.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator, Sequence
from random import Random

import attrs

from plumtree_quic import wire
from plumtree_quic.api.message import Gap, Message, open_messages
from plumtree_quic.config import PlumtreeConfig, StorageConfig
from plumtree_quic.ids import MemberKey, member_key
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages import Bundle
from plumtree_quic.node.pubsub.catchup import CatchUp, Place
from plumtree_quic.node.pubsub.chunks import Chunks
from plumtree_quic.node.pubsub.delivery import settle_order
from plumtree_quic.node.pubsub.stored_signers import StoredSigners
from plumtree_quic.node.pubsub.subscription import OrderedSubscription
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.faults import Blow, Kind, Storm, Weather
from plumtree_quic.sim.fifo_check import Readers
from plumtree_quic.sim.host import Host
from plumtree_quic.sim.journal import Violation
from plumtree_quic.sim.scenarios.randomized import Outcome, broken_rule
from plumtree_quic.store.contract import Kept

CHAOS = Weather(latency_s=(0.05, 0.15), jitter_s=0.05, loss=0.2)
"""100 ms between any two nodes, give or take a half, and a fifth of all packets lost."""
CHAOS_S = 60.0
PARTITION_S = (1.0, 30.0)
DOWN_S = (0.5, 20.0)
FULL_DISK_S = (0.5, 20.0)
# Long enough for all that a quota does: a peer is cut after 15 s.
QUOTA_S = (5.0, 40.0)
SLOW_LINKS_S = (5.0, 20.0)
SLOW_BYTES_PER_S = (20e3, 200e3)
# How often a node publishes a large message, or as many messages as links and members take.
LARGE_SHARE = 0.02
LARGE_BYTES = (70_000, 300_000)
BURST_SHARE = 0.02
BURST_BYTES, BURST_MESSAGES = 8_000, 60
# After the chaos, nodes have this long to agree. The waits between dials grow up to a minute.
AFTER_S = 240.0
READER = "log"
BUFFER = 50
# How long a reader waits for a message that may be lost. A node can be killed after some of its
# messages have left and before its full disk had them: then nobody has the others. AFTER_S is
# longer than two such waits, one for each start of the node.
HOLD_S = 100.0
QUIET_S = 2.0
# How long a reader needs for a message, and how long until it acknowledges it.
THINK_S = (0.0, 0.01)
ACK_S = (0.0, 0.5)
SETTLE_EVERY_S = 0.25

_Id = tuple[MemberKey, int, int]


@attrs.define(eq=False)
class _Log:
    """What one node's reader got, over all lives of the node.

    ids: the messages. holes: the numbers that were reported as lost. acked: the messages whose
    acknowledgement is safe in the store. again: how many messages were read again.
    """

    ids: dict[_Id, None] = attrs.field(factory=dict)
    holes: dict[_Id, None] = attrs.field(factory=dict)
    acked: set[_Id] = attrs.field(factory=set)
    again: int = 0


class _Reader:
    """The reader of one life of a node: it logs each message and acknowledges it later."""

    def __init__(self, host: Host, log: _Log) -> None:
        self._host = host
        self._log = log
        self._rng = Random(f"{host.cluster.seed} reader {host.name} {host.epoch}")
        self._messages = OrderedSubscription(
            lambda _: None, None, False, BUFFER, gap_timeout_s=HOLD_S, quiet_s=QUIET_S,
            when_full="wait",
        )  # fmt: skip
        disk = host.disk
        assert disk is not None
        state = disk.reader(READER)
        self._handed_at = disk.head
        self._catching = CatchUp(
            disk,
            self._messages,
            Place(
                state.start,
                name=READER,
                acked=Intervals.of(state.acked),
                redelivered_below=disk.head,
            ),
            me=host.id,
            handed_at=lambda: self._handed_at,
            read=lambda kept: open_messages(kept.bundle, kept.origin, kept.hop, 0.0),
            join=_join,
            chunks=Chunks(host.config.max_message_size, host.config.storage.retention),
            signers=StoredSigners(host.driver.keys.check_stored, host.driver.offences),
            clock=host.now,
            # The driver has no ledger before its start.
            when_safe=lambda ticket: host.driver.ledger.when_safe(ticket),  # noqa: PLW0108
        )
        host.consumer = self._on_safe
        host.loop.create_task(self._read())
        host.loop.call_soon(self._settle)

    def _on_safe(self, kept: Kept) -> None:
        self._handed_at = kept.next_at
        self._catching.offer(kept)

    def _settle(self) -> None:
        """Give up what will not come, and read on."""
        ledger, catching, now = self._host.driver.ledger, self._catching, self._host.now()
        catching.settle_chunks(ledger.seen_through, now)
        if self._messages.is_waiting and catching.is_live:
            settle_order(self._host.driver, self._messages, catching.chunks, now)
        catching.pull()
        self._host.loop.call_later(SETTLE_EVERY_S, self._settle)

    async def _read(self) -> None:
        had: set[_Id] = set()
        newest: dict[MemberKey, tuple[int, int]] = {}
        async for item in self._messages:
            origin = member_key(item.origin)
            if isinstance(item, Gap):
                numbers = range(item.first, item.last + 1)
                self._log.holes |= {(origin, item.epoch, seq): None for seq in numbers}
                continue
            await asyncio.sleep(self._rng.uniform(*THINK_S))
            key = (origin, item.epoch, item.seq)
            if key in had:
                raise Violation(f"once: {self._host.name} reads {item.id} twice in one life")
            if key[1:] <= newest.get(origin, (0, 0)):
                raise Violation(f"order: {self._host.name} reads {item.id} after {newest[origin]}")
            self._check_again(item, key)
            had.add(key)
            newest[origin] = key[1:]
            self._log.ids[key] = None
            self._host.loop.create_task(self._acknowledge(item, key))

    def _check_again(self, message: Message, key: _Id) -> None:
        name, log = self._host.name, self._log
        if key in log.ids:
            log.again += 1
            if not message.redelivered:
                raise Violation(f"again: {name} reads {message.id} again, and it is not marked")
            if key in log.acked:
                raise Violation(f"again: {name} reads {message.id}, which it had acknowledged")

    async def _acknowledge(self, message: Message, key: _Id) -> None:
        await asyncio.sleep(self._rng.uniform(*ACK_S))
        await message.ack()
        self._log.acked.add(key)


class Logs:
    """The readers of a cluster with disks. Make this before the first node."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._logs: dict[str, _Log] = {}
        cluster.on_start = self._on_start

    def _on_start(self, host: Host) -> None:
        _Reader(host, self._logs.setdefault(host.name, _Log()))

    @property
    def again(self) -> int:
        """How many messages were read again after a restart."""
        return sum(log.again for log in self._logs.values())

    def missing(self) -> list[str]:
        """Return the messages that logs lack and must have."""
        due = dict.fromkeys(_accepted(self._cluster.accepted), "accepted")
        lost = {key for log in self._logs.values() for key in log.holes if key not in due}
        for name, log in self._logs.items():
            for key in log.ids:
                if key not in lost:
                    due.setdefault(key, f"read by {name}")
        own = {host.core.key: name for name, host in self._cluster.hosts.items()}
        return [
            f"{name} lacks {own.get(key[0])}/{key[1]}/{key[2]}, {why}"
            for name, log in self._logs.items()
            for key, why in due.items()
            if key not in log.ids and own.get(key[0]) != name
        ]


def draw_chaos(rng: Random, names: tuple[str, ...]) -> Storm:
    """Draw all that goes wrong until CHAOS_S: kills, several at once now and then, partitions, full
    disks, slow links, and peers above their quota.
    """
    blows: list[Blow] = []
    at = 0.0
    while (at := at + rng.expovariate(1 / 8)) < CHAOS_S:
        for name in rng.sample(names, rng.choice((1, 1, 1, 2, len(names)))):
            blows.append(Blow(at, "crash", (name,), rng.uniform(*DOWN_S)))
    at = 0.0
    while (at := at + rng.expovariate(1 / 20)) < CHAOS_S:
        side = tuple(rng.sample(names, rng.randrange(1, len(names))))
        blows.append(Blow(at, "partition", side, rng.uniform(*PARTITION_S)))
    at = 0.0
    while (at := at + rng.expovariate(1 / 15)) < CHAOS_S:
        kind: Kind = rng.choice(("full_disk", "busy_disk"))
        blows.append(Blow(at, kind, (rng.choice(names),), rng.uniform(*FULL_DISK_S)))
    at = 0.0
    while (at := at + rng.expovariate(1 / 10)) < CHAOS_S:
        kind = rng.choice(("flood", "debt"))
        blows.append(Blow(at, kind, tuple(rng.sample(names, 2)), rng.uniform(*QUOTA_S)))
    at = 0.0
    while (at := at + rng.expovariate(1 / 20)) < CHAOS_S:
        slow = attrs.evolve(CHAOS, bandwidth=rng.uniform(*SLOW_BYTES_PER_S))
        blows.append(Blow(at, "weather", weather=slow))
        at += rng.uniform(*SLOW_LINKS_S)
        if at < CHAOS_S:  # it is calm afterwards
            blows.append(Blow(at, "weather", weather=CHAOS))
    return Storm(CHAOS_S, tuple(sorted(blows, key=lambda blow: blow.at)))


def weather_chaos(seed: int) -> Outcome:
    """Run the chaos of this seed."""
    rng = Random(f"chaos {seed}")
    nodes = rng.randrange(5, 10)
    config = PlumtreeConfig.lan(
        graft_timeout=0.5,
        lane_window=rng.choice((139_264, 262_144)),
        max_message_size=4 << 20,
        # How long a message waits for others to share its bundle.
        linger=rng.choice((0.0, 0.2)),
        # Small caches, so that nodes need their stores.
        message_cache_ttl=rng.choice((2.0, 30.0)),
        message_cache_max_size=rng.choice((20, 10_000)),
        sync=attrs.evolve(PlumtreeConfig().sync, sync_interval=5.0),
        storage=StorageConfig(enabled=True, retention=3_600.0),
    )
    cluster = Cluster(config=config, weather=CHAOS, seed=seed, disks=True)
    logs = Logs(cluster)
    Readers(cluster)
    violation = broken_rule(lambda: _run(cluster, logs, rng, nodes))
    options = (
        f"{len(cluster.identities)} nodes, {len(cluster.accepted)} bundles accepted, "
        f"{len(cluster.journal.crashes)} kills, {logs.again} messages read again, cache of "
        f"{config.message_cache_ttl:g} s and {config.message_cache_max_size}"
    )
    return Outcome(seed, options, cluster.report(), violation, chaos=True)


def _run(cluster: Cluster, logs: Logs, rng: Random, nodes: int) -> None:
    cluster.grow(nodes, seeds=3, gap_s=0.1)
    cluster.run(rng.choice((5.0, 15.0)))
    names = tuple(cluster.hosts)
    cluster.unleash(draw_chaos(rng, names))
    rate = rng.choice((2.0, 10.0))
    end = cluster.time.now + CHAOS_S
    while cluster.time.now < end:
        cluster.run(rng.expovariate(rate))
        host = cluster.hosts.get(rng.choice(names))
        if host is not None and host.awake():
            host.queue(*[rng.randbytes(rng.randrange(500)) for _ in range(rng.choice((1, 3)))])
            if rng.random() < LARGE_SHARE:
                host.publish_large(rng.randbytes(rng.randrange(*LARGE_BYTES)))
            if rng.random() < BURST_SHARE:
                _burst(host, rng)
    for name in names:
        cluster.restart(name)
    cluster.calm()
    done = cluster.run(
        AFTER_S, lambda: len(cluster.hosts) == nodes and not logs.missing(), look_s=2.0
    )
    if not done:
        missing = logs.missing()
        raise Violation(f"same: {len(missing)} are lacking after {AFTER_S:g} s: {missing[:3]}")
    # Nothing more may come.
    cluster.run(10.0)


def _burst(host: Host, rng: Random) -> None:
    """Publish until a link is full, or a member lacks too much."""
    for _ in range(BURST_MESSAGES):
        if not host.driver.publisher.has_room:
            return
        host.queue(rng.randbytes(BURST_BYTES))


def _join(pieces: Sequence[Kept]) -> list[Message]:
    """Return the large message of these pieces."""
    first, origin = pieces[0].bundle, pieces[0].origin
    payload = b"".join(wire.open_piece(kept.bundle) for kept in pieces)
    return [Message(origin, first.epoch, first.first, first.topics[0], payload, 0, 0.0)]


def _accepted(bundles: Sequence[Bundle]) -> Iterator[_Id]:
    """The messages in these bundles. A large message has the number of its first piece, and counts
    when all of its pieces are here.
    """
    pieces: Counter[_Id] = Counter()
    for bundle in bundles:
        if not bundle.is_chunk:
            for seq in range(bundle.first, bundle.last + 1):
                yield bundle.origin, bundle.epoch, seq
            continue
        large = (bundle.origin, bundle.epoch, bundle.run[0])
        pieces[large] += 1
        if pieces[large] == bundle.chunk_count:
            yield large
