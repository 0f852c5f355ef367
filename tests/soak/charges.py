"""A web service takes charges through kills, reloads and an outage, and must lose none.

``python -m tests.soak.charges`` (``scripts/soak charges``) runs a FastAPI service under uvicorn
(charges_web.py). Its workers share a certificate and a state directory, and publish each charge on
a private topic for a declared group. The billing replicas (charges_worker.py) have no store.

Charges arrive at a steady rate throughout three phases, each with random faults:

1. Web workers and replicas are killed and replaced, and uvicorn changes its number of workers.
2. All replicas are killed, and stay down. uvicorn begins with the most workers, and ends with the
   fewest, so some directories with charges have no process.
3. The replicas return. The faults go on, but the number of workers stays.

Every charge that got a 2xx response must then be billed.

Finally, all processes stop gracefully with some charges pending, and fewer start in random order,
several times. No charge may be lost or listed as failed, none that the web service had recorded as
finished may be billed again, and no process may log a loss or a security warning.

The seed determines the faults, but not what the processes are doing when one strikes.
"""

import asyncio
import contextlib
import os
import random
import shutil
import signal
import socket
import sys
import tempfile
import time
from collections import Counter
from functools import partial
from itertools import count
from pathlib import Path

import attrs

from plumtree_quic.cli.bench.cleanup import cancel_on_signals
from plumtree_quic.errors import PlumtreeError
from plumtree_quic.instance_dirs import STORE_FILE
from plumtree_quic.observe.losses import LOSSES
from plumtree_quic.runtime.instance import MAX_PORTS
from plumtree_quic.security.certs import DevCa
from plumtree_quic.store.sqlite import SqliteStore
from tests.soak import cli, outboxes
from tests.soak.cli import option
from tests.soak.log_checker import Record

ROOT = Path(__file__).parents[2]
HOST = "127.0.0.1"
POLICY = """
private_topics = ["**"]
allow = [
  {identities = ["/node/web", "/node/billing"], may = ["join", "relay", "publish"]},
  {identities = ["/node/billing"], may = ["read"]},
]
"""
# With one worker, uvicorn runs no supervisor.
MIN_WORKERS = 2
CONNECTIONS = 8
REQUEST_TIMEOUT_S = 30.0
POLL_S = 0.2
# On a busy machine, the faults fall behind their plan. A phase omits those that are this late.
MAX_OVERRUN_S = 30.0
# Before a restart, this many charges are billed, and as many are left pending.
RESTART_CHARGES = 100
# New replicas begin work after about 3 s, and a web worker adopts a directory after 10 s.
GAPS_S = (0.0, 0.5, 4.0, 12.0)
# Covers an adoption, and the time for which loss reports are throttled.
UPTIME_S = 20.0
ALARMS = ("security event:", *LOSSES.values())
# Below the ephemeral ports, so that no other process takes the port of a member that is down.
PORT_BLOCKS = [range(first, first + 2 * MAX_PORTS) for first in range(20_000, 30_000, 100)]


@attrs.frozen(kw_only=True)
class Plan:
    charges: int = option(20_000, "charges that must get a 2xx response")
    outage_s: float = option(600.0, "seconds for which all replicas are down")
    margin_s: float = option(90.0, "seconds of faults before the outage, and again after it")
    interval_s: float = option(10.0, "mean seconds between faults")
    workers: int = option(5, "the most web workers")
    nodes: int = option(3, "billing replicas")
    restarts: int = option(4, "graceful restarts of the whole cluster, at the end")
    retention_s: float = option(90.0, "seconds that stores retain messages after those restarts")
    seed: int = option(1, "determines the faults and their timing")
    timeout_s: float = option(120.0, "seconds to wait for each expected event")

    def __attrs_post_init__(self):
        if not MIN_WORKERS < self.workers < MAX_PORTS:
            raise ValueError(f"--workers must be between {MIN_WORKERS + 1} and {MAX_PORTS - 1}")
        if not 1 <= self.nodes <= MAX_PORTS:
            raise ValueError(f"--nodes must be between 1 and {MAX_PORTS}")
        if self.restarts < 0:
            raise ValueError("--restarts must not be negative")
        if min(self.charges, self.outage_s, self.margin_s, self.interval_s, self.retention_s) <= 0:
            raise ValueError("--charges and all times must be positive")

    @property
    def duration_s(self):
        return self.outage_s + 2 * self.margin_s


@attrs.define
class ChargesRecord(Record):
    charges: set[int] = attrs.field(factory=set)

    def accepted(self, until=None):
        return {("web", 0, number) for number in self.charges}


def free_ports():
    """Return consecutive UDP ports that are unused: one half for the web, the other for billing."""
    for ports in random.sample(PORT_BLOCKS, len(PORT_BLOCKS)):
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            for port in ports:
                stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind((HOST, port))
            return ports
    raise PlumtreeError(f"found no {2 * MAX_PORTS} consecutive free ports")


def copy_files(source, target):
    shutil.copytree(source, target, ignore=shutil.ignore_patterns("*.sock"), dirs_exist_ok=True)


class Service:
    """The processes of the web service and of billing. Each leads its own process group."""

    def __init__(self, plan, directory):
        self.plan = plan
        self.directory = directory
        self.server = None
        self.worker_count = 0
        self.replicas = {}  # by address
        self.overrides = {}  # settings of the processes that start from now on
        self._processes = []
        self._replica_numbers = count(1)
        addresses = [f"{HOST}:{port}" for port in free_ports()]
        # A reload starts each new worker before it stops the old one.
        self._addresses = addresses[: plan.workers + 1]
        self._unused_addresses = addresses[MAX_PORTS:]
        ca = DevCa.create(directory, trust_domain="shop")
        ca.issue("web")
        ca.issue("billing")
        (directory / "policy.toml").write_text(POLICY)
        (directory / "workers").mkdir()
        (directory / "billed").touch()

    async def _spawn(self, name, *arguments, **settings):
        settings |= {
            "cert": f"{name}.crt",
            "key": f"{name}.key",
            "ca": "ca.crt",
            "policy": "policy.toml",
            "preset": "lan",
            "seeds": ",".join(self._addresses),
        }
        settings |= self.overrides
        environ = {key: each for key, each in os.environ.items() if "PLUMTREE_" not in key}
        environ |= {f"PLUMTREE_{key.upper()}": value for key, value in settings.items()}
        with (self.directory / f"{name}.log").open("ab") as log:
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", *arguments),
                cwd=self.directory,
                env=environ | {"PYTHONPATH": str(ROOT)},
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._processes.append(process)
        return process

    async def start_server(self, worker_count):
        (self.directory / "web.sock").unlink(missing_ok=True)  # a killed server leaves it
        self.server = await self._spawn(
            "web",
            *("uvicorn", "tests.soak.charges_web:app", "--uds=web.sock", "--no-access-log"),
            f"--workers={worker_count}",
            # A worker that is killed during a health check is replaced only after this time.
            f"--timeout-worker-healthcheck={self.plan.timeout_s / 2:.0f}",
            listen=self._addresses[0],
            instance="auto",
            state_dir="state",
            storage__enabled="true",
        )
        self.worker_count = worker_count
        await self._wait_for_workers()

    async def stop_server(self, number):
        server = self.server
        self.server = None
        await self._stop(server, number)

    async def resize(self, worker_count):
        """Change the number of workers, without a restart of the others."""
        while worker_count != self.worker_count:
            is_growing = worker_count > self.worker_count
            self.server.send_signal(signal.SIGTTIN if is_growing else signal.SIGTTOU)
            self.worker_count += 1 if is_growing else -1
            await self._wait_for_workers()

    async def replace_workers(self):
        """Reload uvicorn, which replaces its workers one at a time."""
        old = self.worker_pids()
        self.server.send_signal(signal.SIGHUP)
        await self._wait_for_workers(without=old)

    async def kill_worker(self, index):
        pids = self.worker_pids()
        pid = pids[index % len(pids)]
        os.kill(pid, signal.SIGKILL)
        await self._wait_for_workers(without=[pid])

    def worker_pids(self):
        """Return the workers of the current server that have imported the application."""
        pids = []
        for path in (self.directory / "workers").iterdir():
            try:
                if os.getpgid(int(path.name)) == self.server.pid:
                    pids.append(int(path.name))
            except ProcessLookupError:
                path.unlink()  # before the PID is reused
        return sorted(pids)

    async def _wait_for_workers(self, without=()):
        """Wait for as long as uvicorn makes progress."""
        last_pids = None
        while len(pids := self.worker_pids()) != self.worker_count or set(pids) & set(without):
            self.check_running()
            if pids != last_pids:
                last_pids = pids
                deadline = time.monotonic() + self.plan.timeout_s
            elif time.monotonic() > deadline:
                raise PlumtreeError(f"uvicorn has not started {self.worker_count} workers")
            await asyncio.sleep(POLL_S)

    async def start_replica(self):
        address = self._unused_addresses.pop(0)
        self.replicas[address] = await self._spawn(
            "billing",
            "tests.soak.charges_worker",
            listen=address,
            instance=f"pod-{next(self._replica_numbers)}",
        )

    async def stop_replica(self, index, number):
        address = list(self.replicas)[index % len(self.replicas)]
        await self._stop(self.replicas.pop(address), number)
        self._unused_addresses.append(address)

    async def _stop(self, process, number):
        if process.returncode is not None:
            raise PlumtreeError(f"process {process.pid} exited with status {process.returncode}")
        if number == signal.SIGKILL:
            os.killpg(process.pid, number)
        else:
            process.send_signal(number)
        try:
            await asyncio.wait_for(process.wait(), self.plan.timeout_s)
        except TimeoutError:
            raise PlumtreeError(f"process {process.pid} did not stop")

    def add_replicas_to_seeds(self):
        """Let the replicas form a cluster before the web service starts."""
        self.overrides["seeds"] = ",".join([*self._addresses, *self.replicas])

    def read_outboxes(self):
        """Return the IDs of a stopped service's unfinished jobs, and how many of them failed."""
        unfinished = set()
        failed_count = 0
        with tempfile.TemporaryDirectory() as copy:  # opening a store changes it
            copy_files(self.directory / "state", copy)
            for path in Path(copy).rglob(STORE_FILE):
                store = SqliteStore(path)
                store.open(decode=None, now_ms=0)
                try:
                    unfinished.update(map(str, outboxes.unfinished_jobs(store)))
                    failed_count += outboxes.failed_count(store)
                finally:
                    store.close()
        return unfinished, failed_count

    def alarms(self):
        """Return the log lines that report a loss or a security warning."""
        return {
            f"{log.name}: {line}"
            for log in self.directory.glob("*.log")
            for line in log.read_text().splitlines()
            if " WARNING " in line and any(each in line for each in ALARMS)
        }

    def check_running(self):
        for process in filter(None, (self.server, *self.replicas.values())):
            if process.returncode is not None:
                name = "uvicorn" if process is self.server else "a replica"
                raise PlumtreeError(f"{name} exited with status {process.returncode}")

    async def close(self):
        for process in self._processes:
            if process.returncode is None or process is self.server:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
        for process in self._processes:
            await process.wait()


class Scenario:
    def __init__(self, plan, service, report):
        self.plan = plan
        self.service = service
        self.report = report
        self.accepted = set()
        self.counts = Counter()
        self.failures = []
        self._numbers = count()
        self._planned_s = 0.0

    # --- the customers ----------------------------------------------------------------------------

    async def _post(self, number):
        """Return whether a charge got a 2xx response."""
        with contextlib.suppress(OSError):
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                path = self.service.directory / "web.sock"
                reader, writer = await asyncio.open_unix_connection(path)
                with contextlib.closing(writer):
                    writer.write(b"POST /charges/%d HTTP/1.0\r\n\r\n" % number)
                    return (await reader.readline()).startswith(b"HTTP/1.1 2")
        return False

    async def _charge(self):
        """Send charges until one is accepted. Each has a new number, so no retry hides a loss."""
        deadline = time.monotonic() + self.plan.timeout_s
        while not await self._post(number := next(self._numbers)):
            self.counts["requests_failed"] += 1
            if time.monotonic() > deadline:
                raise PlumtreeError(f"no charge was accepted for {self.plan.timeout_s:g} s")
            await asyncio.sleep(POLL_S)
        self.accepted.add(number)

    async def _send_charges(self, due_times):
        for due_at in due_times:
            await asyncio.sleep(due_at - time.monotonic())
            await self._charge()

    def billed(self):
        """Return each call's charge, whether it was marked as redelivered, and its message's ID."""
        *lines, _ = (self.service.directory / "billed").read_text().split("\n")
        calls = (line.split(maxsplit=2) for line in lines)
        return [(int(number), mark == "1", message_id) for number, mark, message_id in calls]

    def unbilled(self):
        return self.accepted - {number for number, _, _ in self.billed()}

    # --- the faults -------------------------------------------------------------------------------

    async def _inject(self, fault, index=0, worker_count=0):
        service = self.service
        service.check_running()
        self.counts[fault] += 1
        self.report(f"{fault}: {len(self.accepted)} accepted, {len(self.unbilled())} not billed")
        match fault:
            case "kill_worker":
                await service.kill_worker(index)
            case "reload":
                await service.replace_workers()
            case "resize":
                await service.resize(worker_count)
            case "restart_server" | "kill_server":
                await service.stop_server(
                    signal.SIGKILL if fault == "kill_server" else signal.SIGTERM
                )
                await service.start_server(worker_count)
            case "kill_replica":
                await service.stop_replica(index, signal.SIGKILL)
                await service.start_replica()

    async def _inject_faults(self, rng, duration_s, worker_counts):
        weights = {"kill_worker": 5, "reload": 1, "restart_server": 1, "kill_server": 1}
        weights["resize"] = 3 if len(worker_counts) > 1 else 0
        weights["kill_replica"] = 5 if self.service.replicas else 0
        started_at = time.monotonic()
        due_s = 0.0
        while (due_s := due_s + rng.uniform(0, 2 * self.plan.interval_s)) < duration_s:
            if time.monotonic() > started_at + duration_s + MAX_OVERRUN_S:
                return
            await asyncio.sleep(started_at + due_s - time.monotonic())
            (fault,) = rng.choices(list(weights), list(weights.values()))
            await self._inject(fault, rng.randrange(1_000), rng.choice(worker_counts))

    # --- restarts of the whole cluster ------------------------------------------------------------

    async def _charge_batch(self):
        due_times = iter([0.0] * RESTART_CHARGES)
        async with asyncio.TaskGroup() as tasks:
            for _ in range(CONNECTIONS):
                tasks.create_task(self._send_charges(due_times))

    async def _stop_cluster(self, rng, *, leaves_pending, is_last=False):
        """The last charges arrive just before uvicorn stops, and may find no replica."""
        service = self.service
        replica_count = len(service.replicas)
        for _ in range(replica_count if leaves_pending else rng.randint(0, replica_count)):
            await service.stop_replica(rng.randrange(1_000), signal.SIGTERM)
        if not is_last:
            await self._charge_batch()
        await service.stop_server(signal.SIGTERM)
        while service.replicas:
            await service.stop_replica(rng.randrange(1_000), signal.SIGTERM)

    async def _start_cluster(self, rng, *, is_web_last):
        """Start the replicas and fewer web workers, and wait until everything is billed."""
        plan = self.plan
        service = self.service
        max_replicas = max(2, plan.nodes - 1)
        replica_count = max_replicas if is_web_last else rng.randint(1, max_replicas)
        starts = [service.start_replica] * replica_count
        starts.append(partial(service.start_server, rng.randrange(MIN_WORKERS, plan.workers)))
        if not is_web_last:
            rng.shuffle(starts)
        for start in starts:
            service.add_replicas_to_seeds()
            await start()
            await asyncio.sleep(GAPS_S[-1] if is_web_last else rng.choice(GAPS_S))
        await self._charge_batch()
        await self._wait_until_billed()
        await asyncio.sleep(UPTIME_S)

    async def _scale_up(self):
        await self.service.resize(self.plan.workers)
        await asyncio.sleep(GAPS_S[-1])  # until the new workers take requests
        await self._charge_batch()
        await self._wait_until_billed()

    async def _run_restarts(self):
        plan = self.plan
        service = self.service
        rng = random.Random(f"{plan.seed} restarts")
        await self._scale_up()
        await self._stop_cluster(rng, leaves_pending=True)
        service.overrides = {
            "storage__retention": str(plan.retention_s),
            "message_cache_ttl": str(plan.retention_s / 3),
        }
        # Two brief stops, one that outlasts the caches, and one that outlasts the stores.
        shares = [0.0, *rng.sample([0.0, 0.4, 1.1], 3)]
        finished = set()
        for index in range(plan.restarts):
            calls = self.billed()
            alarms = service.alarms()
            unfinished, failed_count = service.read_outboxes()
            finished |= {number for number, _, message_id in calls if message_id not in unfinished}
            pending_count = len(self.unbilled())
            down_s = plan.retention_s * shares[index % len(shares)]
            self.report(
                f"--- all down for {down_s:g} s: {len(finished)} finished, {pending_count} pending"
            )
            self.counts.update(cluster_restarts=1, pending_at_restarts=pending_count)
            await asyncio.sleep(down_s)
            # Replicas that are already at work are the most likely to take history for jobs.
            await self._start_cluster(rng, is_web_last=index == 0)
            if index % 2:  # directories that were adopted get a process again
                await self._scale_up()
            is_long = shares[(index + 1) % len(shares)] > 0
            is_last = index + 1 == plan.restarts
            await self._stop_cluster(rng, leaves_pending=is_long, is_last=is_last)
            failures = self._check_restart(finished, len(calls), failed_count, alarms)
            self.failures += [f"restart {index + 1}: {text}" for text in failures]

    def _check_restart(self, finished, call_count, failed_count, alarms):
        """Yield the failures since the previous stop, which the arguments describe."""
        if repeated := finished & {number for number, _, _ in self.billed()[call_count:]}:
            yield f"{len(repeated)} finished charges were billed again: {sorted(repeated)[:20]}"
        _, listed_count = self.service.read_outboxes()
        if listed_count > failed_count:
            yield f"{listed_count - failed_count} charges are listed as failed"
        yield from sorted(self.service.alarms() - alarms)

    # --- the run ----------------------------------------------------------------------------------

    async def _phase(self, name, duration_s, worker_counts):
        """Inject faults, while sending the share of the charges that falls into this phase."""
        self.report(f"--- {name}")
        self._planned_s += duration_s
        total = round(self.plan.charges * self._planned_s / self.plan.duration_s)
        share = total - len(self.accepted)
        started_at = time.monotonic()
        due_times = (started_at + duration_s * index / share for index in range(share))
        async with asyncio.TaskGroup() as tasks:
            for _ in range(CONNECTIONS):
                tasks.create_task(self._send_charges(due_times))
            rng = random.Random(f"{self.plan.seed} {name}")
            await self._inject_faults(rng, duration_s, worker_counts)
        await asyncio.sleep(started_at + duration_s - time.monotonic())

    async def _run_phases(self):
        plan = self.plan
        service = self.service
        any_count = range(MIN_WORKERS, plan.workers + 1)
        await self._phase("before the outage", plan.margin_s, any_count)
        await self._inject("resize", worker_count=plan.workers)
        while service.replicas:
            await service.stop_replica(0, signal.SIGKILL)
        await self._phase("outage", plan.outage_s, any_count)
        await self._inject("restart_server", worker_count=MIN_WORKERS)
        self.counts["backlog"] = len(self.unbilled())
        for _ in range(plan.nodes):
            await service.start_replica()
        await self._phase("after the outage", plan.margin_s, [MIN_WORKERS])

    async def _wait_until_billed(self):
        """Wait for as long as billing makes progress."""
        left_count = None
        while unbilled := self.unbilled():
            self.service.check_running()
            if len(unbilled) != left_count:
                left_count = len(unbilled)
                deadline = time.monotonic() + self.plan.timeout_s
            elif time.monotonic() > deadline:
                raise PlumtreeError(
                    f"{left_count} accepted charges were not billed: {sorted(unbilled)[:20]}"
                )
            await asyncio.sleep(POLL_S)

    async def run(self):
        await self.service.start_server(MIN_WORKERS)
        for _ in range(self.plan.nodes):
            await self.service.start_replica()
        await self._charge()
        await self._wait_until_billed()
        await self._run_phases()
        await self._wait_until_billed()
        if self.plan.restarts:
            await self._run_restarts()

    def figures(self):
        calls = self.billed()
        first_calls = Counter(number for number, is_redelivered, _ in calls if not is_redelivered)
        return {
            "accepted": len(self.accepted),
            "missing": len(self.unbilled()),
            "repeated": len(calls) - len({number for number, _, _ in calls}),
            "repeated_unmarked": first_calls.total() - len(first_calls),
            **self.counts,
        }


def check_files(directory):
    """Yield a failure for each log with a traceback, and each file with a charge in plaintext."""
    for log in directory.glob("*.log"):
        if b"Traceback" in log.read_bytes():
            yield f"{log.name} has a traceback"
    for path in (directory / "state").rglob("*"):
        if path.is_file() and b"secret charge" in path.read_bytes():
            yield f"{path.relative_to(directory)} has a charge in plaintext"


async def run(plan, report=lambda text: None, keep=None):
    with cancel_on_signals(), tempfile.TemporaryDirectory(prefix="plumtree-charges-") as name:
        service = Service(plan, Path(name))
        scenario = Scenario(plan, service, report)
        record = ChargesRecord(names=[], charges=scenario.accepted)
        try:
            await scenario.run()
        except* PlumtreeError as errors:
            record.failures += dict.fromkeys(map(str, errors.exceptions))
        finally:
            await service.close()
        record.failures += scenario.failures
        record.failures += check_files(service.directory)
        record.figures |= scenario.figures()
        if keep is not None and record.failures:
            copy_files(service.directory, keep)
    return record


def main():
    description = "Take charges in a web service through kills, reloads and an outage of billing."
    return cli.command("charges", description, Plan(), run)


if __name__ == "__main__":
    sys.exit(main())
