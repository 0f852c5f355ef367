"""The measuring core: one node's part in a benchmark, whether local or on several hosts.

A benchmark consists of rounds: those of the warm-up, then the measured one. In each round, all
nodes call `begin_round`, the publishers call `send`, and all wait until their `tally` is complete.
"""

import asyncio
import gc
import platform
import time
from collections import Counter
from collections.abc import Coroutine, Iterable, Mapping
from typing import Any, NoReturn

import attrs

import plumtree_quic
from plumtree_quic import system
from plumtree_quic.api.request import Request
from plumtree_quic.cli.bench.cleanup import supervise
from plumtree_quic.cli.bench.sender import KillHook, Sender
from plumtree_quic.cli.bench.tally import STALL_TIMEOUT_S, Sent, Tally
from plumtree_quic.cli.bench.workload import HANDLER, PRIVATE_TOPIC, Workload
from plumtree_quic.config import PROTOCOL_PATHS, PlumtreeConfig, Settings
from plumtree_quic.errors import ConfigError, PlumtreeError
from plumtree_quic.ids import NodeId
from plumtree_quic.node import Delegate, Node
from plumtree_quic.node.node import runtime_of
from plumtree_quic.security.pki.credentials import QuicConfig
from plumtree_quic.security.pki.diagnostics import describe_key
from plumtree_quic.security.policy import Policy

POLL_INTERVAL_S = 0.25


class _BenchNode(Node):
    def __init__(self, quic: QuicConfig, config: PlumtreeConfig, **options: Any) -> None:
        super().__init__(quic, config, **options)
        # Use the names of --key-type.
        name = describe_key(quic.credentials.leaf.public_key()).removesuffix(" 3072")
        self.key_type = "".join(filter(str.isalnum, name)).lower()


class _PrivateNode(_BenchNode):
    """Without a policy file, makes all topics private, for the identities allowed by default."""

    def __init__(self, quic: QuicConfig, config: PlumtreeConfig, **options: Any) -> None:
        if options["policy"] is None:
            (rule,) = Policy.default(quic.node_id).allow
            rule = attrs.evolve(rule, may=rule.may | {"read"})
            options["policy"] = Policy(allow=(rule,), private_topics=("**",))
        super().__init__(quic, config, **options)


def changed_settings(settings: Settings) -> dict[str, object]:
    """Return the protocol settings that were set explicitly, by the names that --set uses."""
    values = {f"{each.table}.{each.key}": each.value for each in settings}
    return {path: values[f"plumtree.{path}"] for path in PROTOCOL_PATHS if path in settings.places}


async def _echo(request: Request) -> bytes:
    return request.payload


class Participant:
    """A node that sends and counts benchmark messages. `sample` is the content of --payload.

    Attributes:
        clock_offsets_ns, shift_s: see `Tally`.
    """

    def __init__(
        self,
        settings: Settings,
        delegate: Delegate,
        *,
        private: bool = False,
        requests: bool = False,
        sample: bytes = b"",
    ) -> None:
        node_class = _PrivateNode if private else _BenchNode
        node = node_class.from_settings(settings, join=False, delegate=delegate)
        assert isinstance(node, _BenchNode)
        if requests:
            node.handler(HANDLER, _echo)
        self.node = node
        self.tally = Tally({})
        self.clock_offsets_ns: dict[str, int] = {}
        self.shift_s = 0.0
        self.startup_cpu_s = 0.0
        self._settings = settings
        self._sample = sample
        self._topic = PRIVATE_TOPIC if private else ""
        self._store_path = settings.path("state_dir") if settings.config.storage.enabled else None
        self._sender: Sender | None = None
        self._last_seq = 0
        self._epochs: dict[str, int] = {}
        self._earlier_rounds: Counter[str] = Counter()
        self._started_at = 0.0
        self._sampled_at_start: dict[str, float] = {"own": 0.0}

    async def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Count deliveries on the started node until `work` ends, or the node fails."""
        driver = runtime_of(self.node).running().driver
        driver.admission.on_bundle_copy = lambda bundle: self.tally.count_copy(
            driver.core.node_id_of(bundle.origin), bundle
        )
        # As in `plumtree-quic node`, exempt startup objects from garbage collection.
        gc.freeze()
        return await supervise(work, self._count_deliveries(), self._watch_store())

    async def _count_deliveries(self) -> NoReturn:
        async with self.node.subscribe() as messages:
            async for message in messages:
                # A store can still hold the messages of an earlier benchmark.
                if message.epoch >= self._epochs.get(message.origin, 0):
                    self.tally.count(message)
        await self.node.wait_closed()  # raises if another process has taken over the identity
        raise PlumtreeError(f"{self.node.id} shut down during the benchmark")

    async def _watch_store(self) -> NoReturn:
        store = runtime_of(self.node).state.store
        while store is None or not (failure := store.failing):
            await asyncio.sleep(1.0)
        raise PlumtreeError(f"{self.node.id} cannot write to its store: {failure}")

    async def converge(self, nodes: int) -> None:
        """Wait until the cluster has `nodes` members, and the links to our neighbors are up."""
        driver = runtime_of(self.node).running().driver
        while self.node.peer_count() < nodes - 1 or driver.core.overlay.missing_neighbors():
            await asyncio.sleep(POLL_INTERVAL_S)

    def begin_round(self, base_seqs: Mapping[str, int]) -> None:
        """Start counting the messages that follow each publisher's number in `base_seqs`."""
        self._earlier_rounds.update(
            due=self.tally.expected, copies=self.tally.copies, duplicates=self.tally.duplicates
        )
        others = {origin: seq for origin, seq in base_seqs.items() if origin != self.node.id}
        self.tally = Tally(others, self.clock_offsets_ns, self.shift_s)
        self._epochs = {member.node_id: member.epoch for member in self.node.members()}
        self._sender = None
        self.reset_cpu_time()

    def reset_cpu_time(self) -> None:
        """Count the CPU time so far as startup."""
        self.startup_cpu_s = time.process_time()
        self._started_at = time.monotonic()
        self._sampled_at_start = system.sampled_cpu_s()

    def sampled_cpu_s(self) -> dict[str, float]:
        """Return the increase of `system.sampled_cpu_s` since `reset_cpu_time`."""
        now = system.sampled_cpu_s()
        return {key: now[key] - then for key, then in self._sampled_at_start.items() if key in now}

    async def send(
        self, workload: Workload, position: int, start_at: float, kill: KillHook | None = None
    ) -> Sent:
        """Send this node's share of a round. Raises PlumtreeError if it cannot publish."""
        self._sender = Sender(
            self.node,
            workload,
            position,
            tally=self.tally,
            sample=self._sample,
            is_durable=self._store_path is not None,
        )
        interval_s = workload.publishers / workload.rate if workload.rate else 0.0
        watchdog = self._watch_sender(self._sender, STALL_TIMEOUT_S + interval_s)
        sent = await supervise(self._sender.run(start_at, kill), watchdog)
        # In a short round, some publishers send nothing.
        self._last_seq = max(self._last_seq, sent["last_seq"])
        return {"count": sent["count"], "last_seq": self._last_seq}

    async def _watch_sender(self, sender: Sender, timeout_s: float) -> NoReturn:
        blocked_s = 0
        while blocked_s < timeout_s:
            count = sender.count
            await asyncio.sleep(1)
            blocked_s = blocked_s + 1 if sender.count == count else 0
        reasons = "; ".join((f"blocked for {timeout_s:.0f} s", *self.node.health().reasons))
        raise PlumtreeError(f"{self.node.id} cannot publish: {reasons}")

    def check_policy(self, publishers: Iterable[NodeId]) -> None:
        """Raise ConfigError if this node would never deliver a publisher's broadcasts."""
        node_id = self.node.id
        policy = runtime_of(self.node).running().driver.policy
        for origin in set(publishers) - {node_id}:
            if not policy.may_publish(origin, [self._topic]):
                raise ConfigError(f"{policy.name} must allow {origin} to publish {self._topic!r}")
            if self.is_private() and not policy.may_read(node_id, self._topic):
                raise ConfigError(f"{policy.name} must allow {node_id} to read {self._topic!r}")

    def is_private(self) -> bool:
        """Whether the node's policy encrypts the benchmark's topic."""
        return runtime_of(self.node).running().driver.policy.is_private_topic(self._topic)

    def report(self) -> dict[str, Any]:
        """Return the figures of the current round, and the setup that produced them."""
        cpu_s = time.process_time() - self.startup_cpu_s
        window_s = time.monotonic() - self._started_at
        peers = self.node.peers()
        return self.tally.report() | {
            "warmup": self._earlier_rounds,
            "sent": self._sender and self._sender.report(),
            "cpu_s": cpu_s,
            "cpu_startup_s": self.startup_cpu_s,
            "rss_mb": system.peak_rss_mb(),
            "store_in_ram": self._store_path is not None and system.is_in_ram(self._store_path),
            "cpu_limits": system.cpu_limits(),
            "busy_cores": cpu_s / window_s,
            "window_s": window_s,
            "sampled_cpu_s": self.sampled_cpu_s(),
            "setup": {
                "version": plumtree_quic.__version__,
                "python": platform.python_version(),
                "preset": self._settings.preset,
                "settings": changed_settings(self._settings),
                "engines": sorted({peer.engine for peer in peers}),
                "key_exchanges": sorted({peer.key_exchange for peer in peers}),
                "key_type": self.node.key_type,
                "private": self.is_private(),
                "store": self._store_path is not None,
                "compression": self._settings.config.compression.enabled,
            },
        }
