"""Runs one plan in virtual time, and checks its history."""

import asyncio
import tempfile
import traceback
from collections import Counter
from pathlib import Path

import attrs

from plumtree_quic.observe.windows import WINDOW_S
from plumtree_quic.testing import cluster, run_in_virtual_time
from tests.rigs.virtual_time import START_TIME
from tests.soak.system import checks, copies, finished, losses, promise, renewal
from tests.soak.system.backlogs import Backlogs
from tests.soak.system.blackouts import Blackouts
from tests.soak.system.breakdowns import Breakdowns
from tests.soak.system.cluster_restarts import ClusterRestarts
from tests.soak.system.deployment import Deployment
from tests.soak.system.failed_jobs import Operator
from tests.soak.system.faults import Faults
from tests.soak.system.history import GROUP, REJOIN_S, WITNESS, History
from tests.soak.system.hung_disks import HungDisks
from tests.soak.system.maps import maps_of
from tests.soak.system.overload import Overload
from tests.soak.system.pending_jobs import Canceler
from tests.soak.system.plan import SLOW_BYSTANDER, Plan
from tests.soak.system.releases import Releases
from tests.soak.system.replacements import Replacements
from tests.soak.system.secrecy import Secrecy
from tests.soak.system.sites import HUB
from tests.soak.system.trace import Trace
from tests.soak.system.workload import Workload

# The run ends once no job has started for this long, even if messages are missing. It covers a gap
# timeout, and the scans that count a loss. waits.py limits how long a message may wait.
PATIENCE_S = 400.0
# Health must have returned this long after the last fault, and late reports and repeats show.
OBSERVATION_S = 90.0


@attrs.frozen
class Outcome:
    """The result of a run. Two runs with the same `fingerprint` had the same `Trace`.

    Attributes:
        exemptions: the number of uses, by the exemption's name and the kind of event.
    """

    plan: Plan
    violations: list[tuple[str, str]]
    timeline: list[tuple[float, str]]
    counts: Counter
    exemptions: Counter
    fingerprint: str

    @property
    def invariants(self):
        """The names of the violated invariants."""
        return {invariant for invariant, _ in self.violations}


class System:
    """The parts of one run, as a script uses them."""

    def __init__(self, history, trace, net, directory):
        self.history = history
        self.plan = history.plan
        self.deployment = Deployment(history, trace, net, directory)
        self.workload = Workload(self.deployment)
        self.secrecy = Secrecy(self.deployment) if "private" in self.plan else None
        self.maps = maps_of(self.deployment)
        self.faults = Faults(self.deployment, self.workload, self.secrecy)
        self.blackouts = Blackouts(self.deployment, self.workload)
        self.backlogs = Backlogs(self.deployment, self.workload, self.faults)
        self.releases = Releases(self.deployment, self.workload, self.blackouts)
        self.overload = Overload(self.deployment, self.workload)
        self.breakdowns = Breakdowns(self.deployment, self.workload)
        self.operator = Operator(self.deployment)
        self.canceler = Canceler(self.deployment)
        self.replacements = Replacements(
            self.deployment, self.workload, self.faults, self.blackouts
        )
        self.hung_disks = HungDisks(
            self.deployment, self.workload, self.blackouts, self.replacements
        )
        self._renewing = None

    async def start(self):
        plan, deployment = self.plan, self.deployment
        if deployment.renewal:
            self._renewing = deployment.spawn(deployment.renewal.renew())
        if plan.has_hub:
            await deployment.start(HUB)
        await deployment.start(WITNESS)
        names = plan.publisher_names
        names += [f"reader-{number + 1}" for number in range(plan.readers)]
        names += [f"bystander-{number + 1}" for number in range(plan.bystanders)]
        if "slow_member" in plan and plan.slow_member == SLOW_BYSTANDER:
            names.append(SLOW_BYSTANDER)
        if plan.has_spy:
            names.append("spy")
        names += plan.keeper_names
        starts = [deployment.spawn(deployment.add_replica()) for _ in range(plan.replicas)]
        for name in names:
            starts.append(deployment.spawn(deployment.start(name)))
            await asyncio.sleep(0.01)  # so that their epochs differ
        await asyncio.gather(*starts)
        deployment.has_started = True
        deployment.log(f"ready: {', '.join(process.name for process in deployment.nodes)}")
        await asyncio.sleep(1.0)

    async def age_backlog(self):
        """Build a backlog while the replicas' database is down, and leave it for a long time."""
        self.workload.database.clear()
        for publisher in self.deployment.serving("api"):
            await self.workload.burst(publisher, 20, 0.1)
        await asyncio.sleep(self.plan.backlog_age_s)
        self.deployment.log(f"the backlog is {self.plan.backlog_age_s:g} s old")
        await self.deployment.add_replica()
        await asyncio.sleep(1.0)
        self.workload.database.set()

    async def settle(self):
        """Observe the nodes, until every message is accounted for or nothing happens anymore."""
        deployment = self.deployment
        if self._renewing:
            await self._renewing
            for publisher in deployment.serving("api"):
                await self.workload.burst(publisher, 5)
        deployment.log("the faults have ended")
        self.operator.resolved_share = 1.0
        self.canceler.is_active = False
        self.workload.max_work_s = 0.05  # idle nodes cost CPU time too
        for publisher in deployment.serving("api"):  # only a later message reveals a gap
            await self.workload.publish(publisher, topic="news", size=20)
            if "delays" in self.plan:  # it still sleeps when health is sampled
                delay_s = OBSERVATION_S + 1.0
                await self.workload.publish(publisher, delay_s=delay_s, size=20)
        checks_of_maps = (each.check() for each in self.maps)
        handled = self._until_handled(
            (losses.check_delivery, promise.check_kept, copies.check_confirmed)
        )
        await asyncio.gather(self._observe(), handled, *checks_of_maps)
        if "copies" in self.plan:
            await self.replacements.until_drained(PATIENCE_S)

    async def restart_cluster(self):
        deployment = self.deployment
        self.canceler.is_active = True
        await ClusterRestarts(deployment, self.workload, self.blackouts).inject()
        self.canceler.is_active = False
        deadline = self.history.blackouts[-1].ended_at + OBSERVATION_S
        await self._until_handled([finished.check_pending, copies.check_confirmed])
        if "copies" in self.plan:
            await self.replacements.until_drained(PATIENCE_S)
        nodes = deployment.nodes
        while deployment.now() < deadline and any(each.health().reasons for each in nodes.values()):
            await asyncio.sleep(5.0)
        deployment.sample_health(is_final=True)
        # A node that stops reports what it was still waiting for.
        await asyncio.gather(*map(deployment.stop, list(nodes)))

    async def _observe(self):
        await asyncio.sleep(OBSERVATION_S)
        # With `retry_for`, calls go on failing after the last fault, and health rightly says so.
        calls = self.history.all_calls(GROUP) if "retry_for" in self.plan else ()
        failed_at = max((each.ended_at for each in calls if each.outcome == "failed"), default=0.0)
        if (left_s := failed_at + WINDOW_S + 1.0 - self.deployment.now()) > 0:
            await asyncio.sleep(left_s)
        self.deployment.sample_health(is_final=True)

    async def _until_handled(self, checks):
        history = self.history
        active_at = self.deployment.now()
        while self._is_group_busy() or self._is_any_missing(checks):
            active_at = max([active_at, *(call.started_at for call in history.all_calls(GROUP))])
            if self.deployment.now() > active_at + PATIENCE_S:
                break
            await asyncio.sleep(5.0)

    def _is_any_missing(self, checks):
        return not all(finding.use for check in checks for finding in check(self.history))

    def _is_group_busy(self):
        return any(call.outcome == "running" for call in self.history.all_calls(GROUP))


async def random_script(system):
    """Run the workload through the plan's faults."""
    plan, deployment = system.plan, system.deployment
    if "old_backlog" in plan:
        await system.age_backlog()
    if "long_outage" in plan:
        await system.blackouts.long_outage()
    network_faults = system.faults.degrade_network()
    background = []
    if system.secrecy is not None:
        background.append(deployment.spawn(system.faults.ask_for_keys()))
    background += [deployment.spawn(each.write()) for each in system.maps]
    steps = system.overload.start()
    if "broken_worker" in plan:
        steps.append(deployment.spawn(system.breakdowns.inject()))
    async with system.workload.traffic():
        if "copies" in plan:
            parts = [system.faults, system.blackouts, system.replacements]
            if "hung_disk" in plan:
                parts.append(system.hung_disks)
            await asyncio.gather(*(each.inject() for each in parts))
            await system.replacements.replace_everything()
        elif "durable" in plan:
            await asyncio.gather(system.faults.inject(), system.blackouts.inject())
        else:
            await system.faults.inject()
    for task in background:
        task.cancel()
    await asyncio.gather(*steps)
    if "hung_disk" in plan:
        await system.hung_disks.outlast_caches()
    if "slow_readers" in plan:
        await system.backlogs.inject()
    if "releases" in plan:
        await system.releases.inject()
    for fault in network_faults:
        fault.heal()
    if "scale_to_zero" in plan:
        await asyncio.sleep(REJOIN_S if system.history.partitions else 0.0)
        for publisher in deployment.serving("api"):
            await system.workload.burst(publisher, 30)
        await asyncio.sleep(1.0)
        blackout = system.blackouts.record() if "durable" in plan else None
        await system.faults.scale_to_zero()
        if blackout is not None:
            await system.blackouts.end(blackout)


def run(plan, script=random_script, on_trace_line=None):
    """Run a plan, and return its `Outcome`."""
    history = History(plan)
    trace = Trace(plan, on_trace_line)
    violations = []
    exemptions = Counter()
    start_time = renewal.WALL_CLOCK if "renewal" in plan else START_TIME

    async def restart_and_judge(system):
        before = checks.judge(history, checks.RESTART_CHECKS)
        await system.restart_cluster()
        after = checks.judge(history, checks.RESTART_CHECKS)
        violations.extend(each for each in after.violations if each not in before.violations)
        exemptions.update(after.exemptions - before.exemptions)

    async def main(directory):
        async with cluster(0) as net:
            system = System(history, trace, net, directory)
            try:
                await system.start()
                await script(system)
                await system.settle()
                system.deployment.inspect()
                verdict = checks.judge(history)
                violations.extend(verdict.violations)
                exemptions.update(verdict.exemptions)
                if "full_restart" in plan:
                    await restart_and_judge(system)
            finally:
                await system.deployment.close()

    with tempfile.TemporaryDirectory() as directory, trace.recording_frames():
        try:
            run_in_virtual_time(
                main(Path(directory)), seed=plan.seed, timeout=36 * 3_600.0, start_time=start_time
            )
        except Exception as error:
            violations.append(("the run ends", "".join(traceback.format_exception(error))))
    for consumer in history.consumers():
        for call in history.all_calls(consumer):
            trace.add(f"call for message {call.sent.number}: {call}")
    counts = count(history)
    return Outcome(plan, violations, history.timeline, counts, exemptions, trace.fingerprint)


def count(history):
    counts = Counter(history.counts)
    counts["messages"] = len(history.sent)
    counts["requests"] = len(history.requests)
    counts["loss reports"] = sum(len(process.losses) for process in history.processes)
    counts["dead letters"] = len(history.dead_letters)
    counts["adoptions"] = len(history.adoptions)
    for name in ("lent", "borrowed"):
        counts[name] = sum(process.job_counts[name] for process in history.processes)
    counts["delayed"] = sum(bool(sent.due_ms) for sent in history.sent)
    counts["rested"] = len(history.rested)
    listed = {each.sent for each in history.resolutions}
    for consumer in history.consumers():
        for sent in losses.owed_to(history, consumer):
            if losses.is_settled(history, consumer, sent):
                counts["handled"] += 1
            elif consumer == GROUP and sent in history.cancellations and sent not in listed:
                has_started = history.calls_of(GROUP, sent)
                counts["canceled after a call" if has_started else "canceled before any call"] += 1
            else:
                is_listed = consumer == GROUP and sent in listed
                counts["listed as failed" if is_listed else "lost"] += 1
    for calls in history.calls[GROUP].values():
        counts["repeated"] += max(0, sum(map(history.is_final, calls)) - 1)
    return counts
