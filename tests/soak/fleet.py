"""Node processes that publish and subscribe while a scenario injects faults.

The scenarios are in chaos.py, regions.py, rolling.py, scaling.py, fifty.py and hundreds.py. Each
node writes a log that survives its restarts (chaos_worker.py), and log_checker.py checks the logs.
"""

import asyncio
import contextlib
import json
import os
import shutil
import sys
import time
from collections import Counter, defaultdict
from pathlib import Path

from plumtree_quic.cli.bench.processes import WorkerProcess, local_cluster
from plumtree_quic.errors import PlumtreeError
from tests.rigs.relay import RelayProcess, free_port
from tests.rigs.waiting import SPARE_HOST
from tests.soak.log_checker import (
    COUNTERS,
    Log,
    Phase,
    broken_rules,
    missing_messages,
    phase_figures,
    run_figures,
)

ROOT = Path(__file__).parents[2]
POLL_S = 1.0
PROGRESS_INTERVAL_S = 10.0
# Starting more at once would only contend for the CPU.
START_BATCH_SIZE = 4
MAX_EVENT_BYTES = 1 << 24


class Fleet:
    """Node processes and their logs. Each node keeps its directory and address across restarts.

    Args:
        relay: the relay whose addresses the nodes advertise, or None to advertise their own.
    """

    converge_poll_s = POLL_S / 4

    def __init__(self, plan, cluster, record, report, relay=None):
        self.plan, self.cluster, self.record, self.report = plan, cluster, record, report
        self.relay = relay
        # By name: the bound and the advertised address. `name_of` maps node IDs to names.
        self.real, self.addresses, self.name_of = {}, {}, {}
        self.generations = Counter()
        self.running = {}
        self.publishing = False
        self.counts = Counter()
        self.logs = {}

    async def assign_addresses(self):
        """Give each node its own port and, if there is a relay, a relay address."""
        used = set()
        for name in self.record.names:
            # The kernel may return the same port again until it is bound.
            while (port := free_port(SPARE_HOST)) in used:
                pass
            used.add(port)
            real = advertised = f"{SPARE_HOST}:{port}"
            if self.relay is not None:
                advertised = (await self.relay.call("add", name=name, real=real))["address"]
            self.prepare(name, real, advertised)

    def prepare(self, name, real, advertised):
        """Create a node's certificate and directory."""
        self.real[name], self.addresses[name] = real, advertised
        self.cluster.ca.issue(name)
        directory = self.cluster.directory / name
        directory.mkdir()
        self.logs[name] = Log(directory / "log", self.name_of)

    def options(self, name):
        """Return the scenario's options for a node (see chaos_worker.py)."""
        return {}

    def command(self, name):
        """Return the command that starts a node, and its environment (None to inherit).

        The node's options are appended as JSON.
        """
        return (sys.executable, "-m", "tests.soak.chaos_worker"), None

    def next_generation(self, name):
        """Return all options for the next start of `name`."""
        cluster = self.cluster
        self.generations[name] += 1
        return {
            "name": name,
            "generation": self.generations[name],
            "seed": self.plan.seed,
            "directory": str(cluster.directory / name),
            "cert": str(cluster.directory / f"{name}.crt"),
            "key": str(cluster.directory / f"{name}.key"),
            "ca": str(cluster.directory / "ca.crt"),
            "listen": self.real[name],
            "advertise": self.addresses[name],
            "seeds": [self.addresses[each] for each in self.record.names if each != name],
            "has_store": self.record.have_stores,
            **self.options(name),
        }

    async def start_process(self, name, options):
        command, environ = self.command(name)
        process = await asyncio.create_subprocess_exec(
            *command,
            json.dumps(options),
            cwd=ROOT,
            env=environ,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            limit=MAX_EVENT_BYTES,
        )
        worker = WorkerProcess(name, process)
        self.cluster.workers.append(worker)
        return worker

    async def spawn(self, name):
        """Start the next generation of `name`, with its existing address and directory."""
        worker = self.running[name] = await self.start_process(name, self.next_generation(name))
        if self.publishing:
            self.publish(worker)
        return worker

    async def kill(self, name):
        worker = self.running.pop(name, None)
        if worker is None:
            return
        if worker.process.returncode is not None:
            raise PlumtreeError(f"{name} exited unexpectedly: {await worker.exit_reason()}")
        await worker.kill()
        self.counts["kills"] += 1

    def publish(self, worker):
        worker.send("publish", rate=self.plan.rate / self.plan.nodes)

    def publish_all(self):
        """Make every node publish, including those started later."""
        self.publishing = True
        for worker in self.running.values():
            self.publish(worker)

    async def start(self, names=None):
        """Start `names` (default: all) in batches, and wait for the cluster to converge."""
        names = names or self.record.names
        self.report(f"start: {len(names)} processes")
        for first in range(0, len(names), START_BATCH_SIZE):
            batch = names[first : first + START_BATCH_SIZE]
            for name in batch:
                await self.spawn(name)
            for name in batch:
                ready = await self.running[name].wait("ready", timeout_s=self.plan.start_timeout_s)
                self.name_of[ready["node_id"]] = name
        for name, reasons in (await self.converge()).items():
            raise PlumtreeError(f"{name} has not converged after the start: {'; '.join(reasons)}")

    async def statuses(self):
        for worker in self.running.values():
            worker.clear_events("status")
            worker.send("status")
        return {
            name: await worker.wait("status", timeout_s=self.plan.start_timeout_s)
            for name, worker in self.running.items()
        }

    # --- phases -----------------------------------------------------------------------------

    async def phase(self, name, action):
        """Run `action`, then wait for the cluster to converge and for all messages to arrive."""
        started = time.monotonic()
        await action()
        cleared = time.monotonic()
        unsettled = await self.converge()
        converged_s = None if unsettled else round(time.monotonic() - cleared, 1)
        arrived_s = await self.wait_for_backlog(cleared)
        missing = {} if arrived_s is not None else self.record.missing_before(cleared)
        ended = time.monotonic()
        self.record.phases.append(
            Phase(
                name=name,
                started=started,
                cleared=cleared,
                ended=ended,
                converged_s=converged_s,
                arrived_s=arrived_s,
                unsettled=unsettled,
                missing=missing,
            )
        )

    async def wait_for_backlog(self, cleared):
        """Wait until every node has all messages accepted before `cleared`.

        This keeps one phase's backlog out of the next. Returns the seconds since `cleared`, or None
        on timeout.
        """
        while True:
            self.read_logs()
            after_s = time.monotonic() - cleared
            if not self.record.in_flight(cleared):
                return round(after_s, 1)
            if after_s > self.plan.timeout_s:
                return None
            await asyncio.sleep(POLL_S)

    def unconverged_reasons(self, status):
        """Return the reasons why a node with this status has not converged."""
        reasons = status["unsettled"]
        if status["peers"] != len(self.running) - 1:
            reasons.append(f"it knows {status['peers']} live members")
        return reasons

    async def converge(self):
        """Wait for convergence. Returns {} on success, or each node's reasons on timeout."""
        deadline = time.monotonic() + self.plan.timeout_s
        while True:
            reasons = {
                name: self.unconverged_reasons(each)
                for name, each in (await self.statuses()).items()
            }
            reasons = {name: each for name, each in reasons.items() if each}
            if not reasons or time.monotonic() > deadline:
                return reasons
            await asyncio.sleep(self.converge_poll_s)

    async def wait_while(self, timeout_s, condition):
        """Wait until `condition(name, status)` is false everywhere. Returns the holdouts."""
        deadline = time.monotonic() + timeout_s
        while True:
            names = [
                name for name, each in (await self.statuses()).items() if condition(name, each)
            ]
            if not names or time.monotonic() > deadline:
                return names
            await asyncio.sleep(POLL_S)

    async def restart_each(self, names):
        """Restart the nodes one at a time. Each must leave cleanly, and the cluster converge."""
        for name in names:
            self.report(f"rolling: {name} is restarting")
            worker = self.running.pop(name)
            started = time.monotonic()
            await worker.close()
            self.report(f"   it left within {time.monotonic() - started:.1f} s")
            if worker.process.returncode:
                self.record.failures.append(
                    f"{name} did not leave cleanly: {await worker.exit_reason()}"
                )
            await self.spawn(name)
            ready = await self.running[name].wait("ready", timeout_s=self.plan.start_timeout_s)
            self.name_of[ready["node_id"]] = name
            if await self.converge():
                return  # the phase reports it

    # --- finishing --------------------------------------------------------------------------------

    async def stop_publishing(self):
        """Stop publishing, and wait for the pending broadcast() calls."""
        self.publishing = False
        for worker in self.running.values():
            worker.send("pause")
            await worker.wait("ready", timeout_s=self.plan.start_timeout_s)
        started = time.monotonic()
        while calls := sum(each["calls"] for each in (await self.statuses()).values()):
            if time.monotonic() - started > self.plan.timeout_s:
                self.record.failures.append(f"{calls} broadcast() calls did not return")
                return
            await asyncio.sleep(POLL_S / 4)

    async def wait_for_delivery(self):
        """Wait until no log is missing a required message, or until the timeout."""
        record, timeout_s = self.record, self.plan.timeout_s
        started = reported_at = time.monotonic()
        while True:
            self.read_logs()
            missing = missing_messages(record)
            now = time.monotonic()
            if not missing or now - started > timeout_s:
                break
            if now - reported_at > PROGRESS_INTERVAL_S:
                reported_at = now
                count = sum(len(ids) for _, ids in missing)
                self.report(f"   {now - started:.0f} s: {count} deliveries to go")
            await asyncio.sleep(POLL_S)
        record.figures["agreed_after_s"] = None if missing else round(now - started, 1)
        # Give late and duplicate deliveries time to appear in the logs.
        await asyncio.sleep(3 * POLL_S)
        for name, status in (await self.statuses()).items():
            stats = status["stats"]
            record.counters[name] = {each: stats[each] for each in COUNTERS if each in stats}
        self.read_logs()

    def read_logs(self):
        for name, log in self.logs.items():
            log.read_new()
            self.record.logs[name] = log.entries

    async def finish(self, limit_s, keep):
        """Run the scenario for at most `limit_s`, and add the results to the record.

        Args:
            keep: where to copy the logs and stores if a rule was broken, or None.
        """
        record, started = self.record, time.monotonic()
        # Other load on the machine often explains an unusual figure.
        load = round(os.getloadavg()[0], 1)
        record.figures["machine"] = {"cpus": os.cpu_count(), "load_before": load}
        try:
            async with asyncio.timeout(limit_s):
                await self.execute()
        except TimeoutError:
            record.failures.append(f"the run took longer than {limit_s:g} s")
        except (PlumtreeError, ConnectionError) as error:
            record.failures.append(str(error))
        except ExceptionGroup as group:
            record.failures += map(str, group.exceptions)
        self.read_logs()
        record.figures |= self.counts
        record.figures["torn_lines"] = sum(log.torn for log in self.logs.values())
        record.figures |= run_figures(record)
        record.figures["phases"] = phase_figures(record)
        record.figures["seconds"] = round(time.monotonic() - started, 1)
        logged = defaultdict(list)
        for worker in self.cluster.workers:
            logged[worker.name] += worker.stderr_lines
        record.figures["logged"] = {name: lines for name, lines in logged.items() if lines}
        if keep is not None and broken_rules(record):
            for worker in self.running.values():
                await worker.close()
            shutil.copytree(self.cluster.directory, keep, dirs_exist_ok=True)


async def run_fleet(fleet, plan, record, report, keep, *, relayed=True):
    """Run `plan` with the Fleet subclass `fleet`, and return the record.

    Args:
        keep: where to copy the logs and stores if a rule was broken, or None.
    """
    relay_process = RelayProcess(seed=plan.seed, lifetime_s=plan.limit_s + 60.0)
    async with (
        relay_process if relayed else contextlib.nullcontext() as relay,
        local_cluster() as cluster,
    ):
        await fleet(plan, cluster, record, report, relay).finish(plan.limit_s, keep)
    return record
