"""Real node processes that publish and read while a plan makes things go wrong.

The plans are in chaos.py, regions.py, rolling.py, scaling.py and fifty.py. Each node writes all
that it does to a log that outlives it (chaos_worker.py), and verdict.py judges these logs.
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

from plumtree_quic.cli.bench.cluster import WorkerProcess, local_cluster
from plumtree_quic.errors import PlumtreeError
from tests.rigs.relay import RelayProcess, free_port
from tests.rigs.verdict import (
    COUNTERS,
    Log,
    Phase,
    broken_rules,
    figures_of,
    lacking,
    phase_figures,
)
from tests.rigs.waiting import ASIDE

ROOT = Path(__file__).parents[2]
POLL_S = 1.0
TELL_S = 10.0
# More would only wait for the processors.
STARTED_AT_ONCE = 4


class Fleet:
    """Node processes whose directories and addresses outlive them, and the logs that they write.

    relay: whose addresses the nodes advertise (relay.py); None: they advertise their own.
    """

    def __init__(self, plan, made, record, say, relay=None):
        self.plan, self.made, self.record, self.say = plan, made, record, say
        self.relay = relay
        # By name: the address that a node binds, and the one that it advertises.
        self.real, self.addresses, self.name_of = {}, {}, {}
        self.lives = Counter()
        self.running = {}
        self.publishing = False
        self.counts = Counter()
        self.logs = {}

    async def place(self):
        """Give each node a port of its own and, if there is a relay, an address there."""
        taken = set()
        for name in self.record.names:
            # Until it is bound, the kernel may name the same port again.
            while (port := free_port(ASIDE)) in taken:
                pass
            taken.add(port)
            real = advertised = f"{ASIDE}:{port}"
            if self.relay is not None:
                advertised = (await self.relay.ask("add", name=name, real=real))["address"]
            self.prepare(name, real, advertised)

    def prepare(self, name, real, advertised):
        """Make the certificate and the directory of a node that is to be spawned."""
        self.real[name], self.addresses[name] = real, advertised
        self.made.ca.issue(name)
        directory = self.made.directory / name
        directory.mkdir()
        self.logs[name] = Log(directory / "log", self.name_of)

    def options(self, name):
        """Return what this plan tells a node beside its identity (chaos_worker.py)."""
        return {}

    def command(self, name):
        """Return the words that start a node, and its environment; None for that of this process.

        The node's options follow, in JSON.
        """
        return (sys.executable, "-m", "tests.rigs.chaos_worker"), None

    async def spawn(self, name):
        """Start the next life of `name`, at its address and over its directory."""
        made = self.made
        self.lives[name] += 1
        options = {
            "name": name,
            "life": self.lives[name],
            "seed": self.plan.seed,
            "directory": str(made.directory / name),
            "cert": str(made.directory / f"{name}.crt"),
            "key": str(made.directory / f"{name}.key"),
            "ca": str(made.directory / "ca.crt"),
            "listen": self.real[name],
            "advertise": self.addresses[name],
            "seeds": [self.addresses[each] for each in self.record.names if each != name],
            "has_store": self.record.have_stores,
            **self.options(name),
        }
        words, environ = self.command(name)
        process = await asyncio.create_subprocess_exec(
            *words,
            json.dumps(options),
            cwd=ROOT,
            env=environ,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        worker = WorkerProcess(name, process)
        made.workers.append(worker)
        self.running[name] = worker
        if self.publishing:
            self.publish(worker)
        return worker

    async def kill(self, name):
        worker = self.running.pop(name, None)
        if worker is None:
            return
        if worker.process.returncode is not None:
            raise PlumtreeError(f"{name} ended by itself: {await worker.why()}")
        await worker.kill()
        self.counts["kills"] += 1

    def publish(self, worker):
        worker.send("publish", rate=self.plan.rate / self.plan.nodes)

    def publish_all(self):
        """Let every node publish, those that are started later as well."""
        self.publishing = True
        for worker in self.running.values():
            self.publish(worker)

    async def start(self, names=None):
        """Start these nodes or all, a few at a time, and wait until the cluster has converged."""
        names = names or self.record.names
        self.say(f"start: {len(names)} processes")
        for first in range(0, len(names), STARTED_AT_ONCE):
            batch = names[first : first + STARTED_AT_ONCE]
            for name in batch:
                await self.spawn(name)
            for name in batch:
                ready = await self.running[name].wait("ready", timeout_s=self.plan.start_s)
                self.name_of[ready["node_id"]] = name
        for name, waits in (await self.converge()).items():
            raise PlumtreeError(f"{name} has not converged after the start: {'; '.join(waits)}")

    async def statuses(self):
        for worker in self.running.values():
            worker.clear_events("status")
            worker.send("status")
        return {
            name: await worker.wait("status", timeout_s=self.plan.start_s)
            for name, worker in self.running.items()
        }

    # --- phases -----------------------------------------------------------------------------

    async def phase(self, name, happen):
        """Let it happen, then wait until the cluster has converged and every message arrived."""
        began = time.monotonic()
        await happen()
        cleared = time.monotonic()
        unsettled = await self.converge()
        converged_s = None if unsettled else round(time.monotonic() - cleared, 1)
        arrived_s = await self.arrive(cleared)
        lacks = {} if arrived_s is not None else self.record.lacked_before(cleared)
        ended = time.monotonic()
        self.record.phases.append(
            Phase(name, began, cleared, ended, converged_s, arrived_s, unsettled, lacks)
        )

    async def arrive(self, cleared):
        """Wait until every node has what was accepted before `cleared`; return how long it took.

        Otherwise the next phase would have to carry it. None when `patience_s` ends first.
        """
        while True:
            self.read_logs()
            after_s = time.monotonic() - cleared
            if not self.record.under_way(cleared):
                return round(after_s, 1)
            if after_s > self.plan.patience_s:
                return None
            await asyncio.sleep(POLL_S)

    def waits_of(self, status):
        """Return what a node with this status still waits for, in sentences."""
        waits = status["unsettled"]
        if status["peers"] != len(self.running) - 1:
            waits.append(f"it knows {status['peers']} living members")
        return waits

    async def converge(self):
        """Return what the nodes still wait for after `patience_s`, by node; {} when nothing."""
        end = time.monotonic() + self.plan.patience_s
        while True:
            waits = {name: self.waits_of(each) for name, each in (await self.statuses()).items()}
            waits = {name: each for name, each in waits.items() if each}
            if not waits or time.monotonic() > end:
                return waits
            await asyncio.sleep(POLL_S / 4)

    async def still(self, within_s, holds):
        """Wait until `holds(name, status)` is false for all nodes; return where it is not."""
        end = time.monotonic() + within_s
        while True:
            names = [name for name, each in (await self.statuses()).items() if holds(name, each)]
            if not names or time.monotonic() > end:
                return names
            await asyncio.sleep(POLL_S)

    async def roll(self, names):
        """Restart these nodes in turn; each must leave by itself, and the cluster converge."""
        for name in names:
            self.say(f"rolling: {name} leaves and is started again")
            worker = self.running.pop(name)
            began = time.monotonic()
            await worker.close()
            self.say(f"   it left within {time.monotonic() - began:.1f} s")
            if worker.process.returncode:
                self.record.unmet.append(f"{name} did not leave by itself: {await worker.why()}")
            await self.spawn(name)
            ready = await self.running[name].wait("ready", timeout_s=self.plan.start_s)
            self.name_of[ready["node_id"]] = name
            if await self.converge():
                return  # the phase reports it

    # --- the end ----------------------------------------------------------------------------

    async def hush(self):
        """Let nobody publish any more, and wait for the broadcasts that are under way."""
        self.publishing = False
        for worker in self.running.values():
            worker.send("hush")
            await worker.wait("ready", timeout_s=self.plan.start_s)
        began = time.monotonic()
        while calls := sum(each["calls"] for each in (await self.statuses()).values()):
            if time.monotonic() - began > self.plan.patience_s:
                self.record.unmet.append(f"{calls} calls of broadcast() did not return")
                return
            await asyncio.sleep(POLL_S / 4)

    async def agree(self):
        """Wait until every log has what it must have, for `patience_s` at most."""
        record, patience_s = self.record, self.plan.patience_s
        began = told_at = time.monotonic()
        while True:
            self.read_logs()
            missing = lacking(record)
            now = time.monotonic()
            if not missing or now - began > patience_s:
                break
            if now - told_at > TELL_S:
                told_at = now
                count = sum(len(ids) for _, ids in missing)
                self.say(f"   {now - began:.0f} s: {count} deliveries to go")
            await asyncio.sleep(POLL_S)
        record.figures["agreed_after_s"] = None if missing else round(now - began, 1)
        # A message that is delivered late, or twice, is in the logs a moment later.
        await asyncio.sleep(3 * POLL_S)
        for name, status in (await self.statuses()).items():
            stats = status["stats"]
            record.counters[name] = {each: stats[each] for each in COUNTERS if each in stats}
        self.read_logs()

    def read_logs(self):
        for name, log in self.logs.items():
            log.read_on()
            self.record.logs[name] = log.entries

    async def finish(self, limit_s, keep):
        """Run `go` for `limit_s` at most, and add to the record what came of it.

        keep: a directory that is given the logs and stores of a run that broke a rule, or None.
        """
        record, began = self.record, time.monotonic()
        # What else the machine does explains many a figure.
        load = round(os.getloadavg()[0], 1)
        record.figures["machine"] = {"cpus": os.cpu_count(), "load_before": load}
        try:
            async with asyncio.timeout(limit_s):
                await self.go()
        except TimeoutError:
            record.unmet.append(f"all of it takes longer than {limit_s:g} s")
        except (PlumtreeError, ConnectionError) as error:
            record.unmet.append(str(error))
        except ExceptionGroup as group:
            record.unmet += map(str, group.exceptions)
        self.read_logs()
        record.figures |= self.counts
        record.figures["torn_lines"] = sum(log.torn for log in self.logs.values())
        record.figures |= figures_of(record)
        record.figures["phases"] = phase_figures(record)
        record.figures["seconds"] = round(time.monotonic() - began, 1)
        logged = defaultdict(list)
        for worker in self.made.workers:
            logged[worker.name] += worker.stderr_lines
        record.figures["logged"] = {name: lines for name, lines in logged.items() if lines}
        if keep is not None and broken_rules(record):
            for worker in self.running.values():
                await worker.close()
            shutil.copytree(self.made.directory, keep, dirs_exist_ok=True)


async def run_fleet(fleet, plan, record, say, keep, *, relayed=True):
    """Let a Fleet of the class `fleet` go through its plan; return the record.

    keep: a directory that is given the logs and stores of a run that broke a rule.
    """
    relay_process = RelayProcess(seed=plan.seed, life_s=plan.limit_s + 60.0)
    async with (
        relay_process if relayed else contextlib.nullcontext() as relay,
        local_cluster() as made,
    ):
        await fleet(plan, made, record, say, relay).finish(plan.limit_s, keep)
    return record
