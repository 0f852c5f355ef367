"""Starts, stops and crashes the nodes of a run, and records when."""

import asyncio
import contextlib
import itertools
import time
from functools import partial
from pathlib import Path

import attrs

from plumtree_quic import (
    Delegate,
    JoinError,
    MemberState,
    MemoryStore,
    Node,
    NotCovered,
    Policy,
    QuicConfig,
)
from plumtree_quic.messages.broadcast import Digest, IHave
from plumtree_quic.security.audit import OPERATOR_EVENTS
from tests.rigs import inside
from tests.rigs.downlink import limit_downlink
from tests.rigs.topology import allow_if
from tests.soak.system.disk import Disk
from tests.soak.system.history import (
    REJOIN_S,
    UNCLAIMED,
    WITNESS,
    Event,
    HealthSample,
    Partition,
    Process,
)
from tests.soak.system.instances import Instances
from tests.soak.system.pauses import Pauses, owned_by
from tests.soak.system.plan import INSTANCES, KEEPERS, SMALL_OUTBOX
from tests.soak.system.policies import Policies
from tests.soak.system.recounts import Recounts
from tests.soak.system.renewal import Renewal
from tests.soak.system.sites import HUB, has_path

READY_TIMEOUT_S = 300.0  # only ends the run; waits.py has the limit
POLL_INTERVAL_S = 0.05
REJOIN_POLL_S = 0.25


class AlarmRecorder(Delegate):
    """Records the security warnings and the loss reports of one process."""

    def __init__(self, deployment, process):
        self._deployment = deployment
        self._process = process

    def on_security_event(self, kind, fields):
        if kind not in OPERATOR_EVENTS:
            self._process.security_warnings.append((self._deployment.now(), kind, dict(fields)))

    def on_loss(self, loss):
        self._deployment.trace.add_event(f"{self._process.name} reports {loss}")
        is_running = self._process in self._deployment.nodes
        role = self._process.role
        is_other_group = role == WITNESS and loss.reason.startswith("group_dropped_")
        is_about_spy = role == "spy" and loss.reason != UNCLAIMED
        if loss.is_final and is_running and not is_about_spy and not is_other_group:
            if count := self._deployment.recounts.new_count(self._process, loss):
                self._process.losses.append((self._deployment.now(), loss.reason, count))
            self._deployment.log(f"{self._process.name} reports {loss.count} {loss.reason}")


class Recorder(AlarmRecorder):
    """Also records arrivals, which makes its node a consumer of every topic."""

    def on_deliver(self, message):
        self._deployment.trace.add_event(f"{self._process.name} delivers {message.id}")
        if "number" not in message.headers:
            return
        history = self._deployment.history
        sent = history.sent_of(message)
        history.plaintext_holders[message.id].add(self._process.identity)
        if "dead-letter.id" in message.headers:
            history.sources[message.id] = sent
        else:
            self._process.arrivals.setdefault(sent.number, self._deployment.now())


class Deployment:
    """The nodes of one run.

    Attributes:
        has_started: whether the initial nodes are ready.
        is_releasing: whether several services are restarting together; see releases.py.
        is_up: cleared while all nodes are down, so that no task of the rig needs to poll.
        nodes: the node of each process that has not ended.
        lost_stores: the disks that keepers have lost.
        patches: undone when the run ends.
        before_start, after_start, before_stop, before_crash, before_end: functions to call with a
            process and its node. The last are also called for the nodes that outlive the run.
    """

    def __init__(self, history, trace, net, directory):
        self.history = history
        self.trace = trace
        self.plan = history.plan
        self.net = net
        self.directory = directory
        self.policies = Policies(history, directory)
        self.has_started = False
        self.is_releasing = False
        self.is_up = asyncio.Event()
        self.is_up.set()
        self.nodes = {}
        self.stores = {}
        self.lost_stores = []
        self.before_start = []
        self.after_start = [_record_announcements]
        self.before_stop = []
        self.before_crash = []
        self.before_end = []
        self._loop = asyncio.get_running_loop()
        self._began_at = self._loop.time()
        self._began_at_s = time.time()
        self._replica_numbers = itertools.count(1)
        self._addresses = {}
        self._tasks = []
        self._waiters = []
        self.patches = contextlib.ExitStack()
        self.recounts = Recounts(self)
        self.pauses = Pauses()
        if self.plan.features & {"pauses", "relapses"}:
            self.patches.enter_context(self.pauses.installed())
            self.after_start.append(self.pauses.add)
        self.renewal = Renewal(self) if "renewal" in self.plan else None
        self.instances = Instances(self) if "adoption" in self.plan else None
        if self.plan.has_hub:
            allow_if(net, partial(has_path, self.plan))

    def now(self):
        return self._loop.time() - self._began_at

    def time_of(self, unix_ms):
        """Convert a Unix time. The result is a little early, so that rounding cannot exceed it."""
        return unix_ms / 1000 - self._began_at_s - 1e-6

    def log(self, text):
        self.history.timeline.append((self.now(), text))
        self.trace.add_event(text)

    def spawn(self, coroutine):
        """Run a task until the run ends. `close` raises its exception."""
        task = asyncio.create_task(coroutine)
        self._tasks.append(task)
        return task

    def serving(self, *roles):
        """Return the processes that are ready and not stopping."""
        return [each for each in self.nodes if each.is_serving and each.role in roles]

    def running(self, *roles):
        """Return the serving processes that are not paused."""
        return [each for each in self.serving(*roles) if not self.pauses.is_paused(each)]

    async def until_resumed(self, process):
        while self.pauses.is_paused(process):
            await asyncio.sleep(POLL_INTERVAL_S)

    def process(self, name):
        """Return the latest process with this name."""
        return next(each for each in reversed(self.history.processes) if each.name == name)

    # --- moments ----------------------------------------------------------------------------------

    def announce(self, moment, process):
        """Wake the faults that wait for this moment."""
        for wanted, future in self._waiters:
            if wanted == moment and not future.done():
                future.set_result(process)

    async def moment(self, moment, timeout_s):
        """Return the next process at which `moment` occurs, or None after the timeout."""
        waiter = (moment, self._loop.create_future())
        self._waiters.append(waiter)
        try:
            return await asyncio.wait_for(waiter[1], timeout_s)
        except TimeoutError:
            return None
        finally:
            self._waiters.remove(waiter)

    # --- processes --------------------------------------------------------------------------------

    async def start(self, name):
        """Start a node, and return its process once it is ready."""
        return await self._until_ready(await self._start(name))

    async def launch(self, name):
        """Start a node, and return its process before it is ready."""
        process = await self._start(name)
        self.spawn(self._until_ready(process))
        return process

    async def _start(self, name):
        if name in INSTANCES:
            await self.instances.lock_directory(name)
        process = Process(name, self.now())
        if self.history.cluster_restarts and "declared" in self.plan and "maps" not in self.plan:
            process.has_other_consumers = process.role not in ("api", "worker")
        if name in KEEPERS:
            process.has_other_consumers = False
        node = self._make_node(process)
        self.history.processes.append(process)
        self.nodes[process] = node
        if self.has_started:
            self.log(f"{name} starts")
        with owned_by(process):
            for prepare in self.before_start:
                prepare(process, node)
            await node.start()
            for prepare in self.after_start:
                prepare(process, node)
        if process.role == "worker":
            self.announce("hand-over", process)
        return process

    async def _until_ready(self, process):
        name = process.name
        node = self.nodes.get(process)
        while process in self.nodes and not self._has_joined(node):
            if process.identity in self.history.revoked:
                return process
            if self.now() > process.started_at + READY_TIMEOUT_S:
                self.log(f"{name} is still not ready: {node.readiness()}")
                return process
            await asyncio.sleep(POLL_INTERVAL_S)
        if process in self.nodes:
            process.ready_at = self.now()
            if self.has_started:
                self.log(f"{name} is ready")
        return process

    async def add_replica(self, identity="worker"):
        return await self.start(self.next_replica_name(identity))

    def next_replica_name(self, identity="worker"):
        return f"{identity}#{next(self._replica_numbers)}"

    def _make_node(self, process):
        name = process.name
        environ = self.net.env(name)
        pem = {
            part: Path(environ[f"PLUMTREE_{part.upper()}"]).read_bytes()
            for part in ("cert", "key", "ca")
        }
        quic = self.renewal.quic_for(process) if self.renewal else QuicConfig.from_pem(**pem)
        policy = self.policies.file_for(name)
        if "policies" not in self.plan and "new_readers" not in self.plan:
            policy = Policy.from_toml(policy.read_text(), "policy", quic.node_id)  # saves polling
        if self.plan.has_store(name) and name not in self.stores:
            kind = Disk if "durable" in self.plan else MemoryStore
            limits = {"messages_max": SMALL_OUTBOX} if self.plan.has_small_store(name) else {}
            self.stores[name] = kind(retention_s=self.plan.store_retention_s, **limits)
        storage = {
            "config": self.plan.config,
            "store": self.stores.get(name),
            "state_dir": self.directory / name if self.plan.has_state_dirs else None,
        }
        seed_count = 1 if self.plan.has_hub else 3  # the hub comes first
        seeds = [seed for seed in environ["PLUMTREE_SEEDS"].split(",")[:seed_count] if seed]
        self._addresses[name] = environ["PLUMTREE_ADVERTISE_ADDR"]
        if self.history.cluster_restarts:  # any node can be the first
            running = [self._addresses[each.name] for each in self.nodes]
            seeds = list(dict.fromkeys(seeds + running[:1]))
        recorder = Recorder if process.has_other_consumers else AlarmRecorder
        if "names" in self.plan:
            seeds = [f"localhost:{seed.rpartition(':')[2]}" for seed in seeds]
        return Node(
            quic,
            listen=environ["PLUMTREE_LISTEN"],
            seeds=seeds,
            instance=environ.get("PLUMTREE_INSTANCE"),
            delegate=recorder(self, process),
            policy=policy,
            **self.instances.storage if name in INSTANCES else storage,
        )

    def _has_joined(self, node):
        # A node that is cut off becomes ready on its own, but its messages would reach nobody.
        # As for `Node.ready`, a keeper may still be copying. It must have finished by the end.
        is_ready = not node._runtime.readiness()
        return is_ready and (node.id.name in (HUB, WITNESS) or WITNESS in _alive(node))

    async def stop(self, process, drained_s=None):
        """Stop a node gracefully, after it has been drained for `drained_s` if that is given."""
        node = self.nodes[process]
        process.stopping_at = self.now()
        for prepare in self.before_stop:
            prepare(process, node)
        await self.until_resumed(process)  # the signal waits too
        if process.role == "worker":
            self.announce("hand-over", process)
        if drained_s is not None:
            self.log(f"{process.name} drains")
            await node.drain()
            await asyncio.sleep(drained_s)
        if process in self.nodes:
            self.log(f"{process.name} leaves")
            await self._exit(process, node)
        await node.shutdown()
        if process in self.nodes:
            self._retire(process)
            process.closed_at = self.now()
            self.log(f"{process.name} has closed")

    async def _exit(self, process, node):
        try:
            await node.__aexit__(None, None, None)
        except JoinError as error:
            self.log(f"{process.name} exits with the error: {error}")
        except NotCovered as error:
            if process in self.nodes:
                self.log(f"{process.name} exits with the error: {error}")
                self.history.counts["exits with jobs"] += 1
                process.exit_error = str(error)

    async def crash(self, process):
        node = self.nodes[process]
        process.crashed_at = self.now()
        self.log(f"{process.name} crashes")
        self.net.crash(process.name)
        if isinstance(store := self.stores.get(process.name), Disk):
            store.crash()
        for prepare in self.before_crash:
            prepare(process, node)
        self._retire(process)
        self.pauses.resume(process)
        inside.abort(node)  # `net.crash` only disconnects a node that was configured with `net.env`
        await node.shutdown()

    def _retire(self, process):
        self._inspect(process)
        del self.nodes[process]

    def inspect(self):
        """Inspect the nodes that still run. The others were inspected when they ended."""
        for process in self.nodes:
            self._inspect(process)

    def sample_health(self, *, is_final):
        for process, node in self.nodes.items():
            if process.is_serving and process.role != "spy":
                reasons = node.health().reasons
                if is_final:
                    reasons += node._runtime.queues.keeper_readiness()
                self.history.health.append(HealthSample(process, self.now(), reasons, is_final))

    def _inspect(self, process):
        for inspect in self.before_end:
            inspect(process, self.nodes[process])
        counters = inside.driver(self.nodes[process]).counters  # a closed node has no `stats()`
        self.trace.add_event(f"{process.name} ends with {attrs.asdict(counters)}")
        self.history.counts["key refusals"] += counters.topic_keys_refused
        self.history.counts["relayed grants"] += counters.topic_keys_relayed
        if counters.errors:
            self.history.violations.append(("no internal error", process.name))

    @contextlib.contextmanager
    def partition(self, *names):
        partition = Partition(frozenset(names), self.now())
        self.history.partitions.append(partition)
        self.log(f"{' and '.join(names)} cut off")
        with self.net.partition(*names):
            yield
        self._heal(partition)
        self.log(f"{' and '.join(names)} reconnected")

    async def pause(self, process, duration_s):
        """Freeze a process. The checks allow the same consequences as for a partition."""
        partition = Partition(frozenset([process.name]), self.now(), kind="pause")
        self.history.partitions.append(partition)
        self.history.counts["pauses"] += 1
        self.log(f"{process.name} pauses")
        await self.pauses.pause(process, duration_s)
        self._heal(partition)
        self.log(f"{process.name} resumes")

    async def slow_down(self, name, bytes_per_s, duration_s):
        """Limit a node's downlink, also across its restarts."""
        now = self.now()
        self.history.slowdowns.append(Event("slowdown", [name], now, now + duration_s))
        self.history.counts["slowdowns"] += 1
        self.log(f"{name} slows down to {bytes_per_s / 1000:.0f} kB/s")
        with limit_downlink(name, bytes_per_s):
            await asyncio.sleep(duration_s)
        self.log(f"{name} is fast again")

    def _heal(self, partition):
        partition.healed_at = self.now()
        self.spawn(self._measure_rejoin(partition))

    async def _measure_rejoin(self, partition):
        while partition.rejoin_s < REJOIN_S and not self._has_rejoined(partition.names):
            await asyncio.sleep(REJOIN_POLL_S)
            partition.rejoin_s += REJOIN_POLL_S

    def _has_rejoined(self, names):
        alive = {
            process.name: _alive(node)
            for process, node in self.nodes.items()
            if process.started_at < self.now() < process.served_until
            and process.identity not in self.history.revoked
        }
        pairs = itertools.product(names & alive.keys(), alive.keys() - names)
        return all(one in alive[other] and other in alive[one] for one, other in pairs)

    def limit_bandwidth(self, bytes_per_s):
        world = self._loop.world
        world.conditions = attrs.evolve(world.conditions, bandwidth=bytes_per_s)
        world.apply_faults()

    async def close(self):
        """Stop everything at once, and raise the first exception of a task."""
        for process in self.nodes:
            self.pauses.resume(process)
        self.patches.close()
        for task in self._tasks:
            task.cancel()
        nodes = list(self.nodes.values())
        self.nodes.clear()
        for node in nodes:
            inside.abort(node)
        await asyncio.gather(*(node.shutdown() for node in nodes))
        for result in await asyncio.gather(*self._tasks, return_exceptions=True):
            if isinstance(result, Exception):
                raise result


def _record_announcements(process, node):
    """Record what the frames that reach a process announce, whatever the node makes of them."""
    admission = inside.driver(node).admission
    admit = admission.admit_frame

    def admit_frame(link, peer, frame, now):
        if type(frame) is IHave:
            for each in frame.announcements:
                process.announced[each.origin, each.epoch].add((each.first, each.last))
        elif type(frame) is Digest:
            for each in frame.entries:
                process.announced[each.origin, each.epoch].update(each.held)
        return admit(link, peer, frame, now)

    admission.admit_frame = admit_frame


def _alive(node):
    return {each.node_id.name for each in node.members() if each.state is MemberState.ALIVE}
