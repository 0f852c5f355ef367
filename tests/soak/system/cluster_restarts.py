"""Stops every node gracefully, and starts fewer of them in random order.

This follows the rest of a run, once that has settled and was judged. The nodes stop and start at
once or with gaps, and publishers may publish whenever they are ready. finished.py has the checks,
which do not cover waits or order. The phase needs a durable group, a single site and at most 16
nodes. `--without full_restart` omits it.
"""

import asyncio
import contextlib

from tests.soak.outboxes import finished_jobs, unfinished_jobs
from tests.soak.system import losses
from tests.soak.system.backlogs import trickle
from tests.soak.system.blackouts import gather
from tests.soak.system.history import GROUP, SPREAD_S, ClusterRestart
from tests.soak.system.plan import INSTANCES, KEEPERS
from tests.soak.system.releases import in_any_order

# The second one shows what the nodes made of the first, such as the jobs that they adopted.
RESTART_COUNT = 2
STOP_GAPS_S = (0.0, 0.0, 0.3, 2.0)
# New replicas begin work after about 3 s, and an instance adopts after 10 s.
START_GAPS_S = (0.01, 0.01, 0.5, 4.0, 12.0)
# A publisher or keeper can return after new jobs have expired, if that takes at most this long.
MAX_ABSENCE_S = 60.0
# Covers an adoption, and the time for which `on_loss` is throttled.
UPTIME_S = 15.0
# About as long as the nodes take to stop and to start.
LATE_DELAY_S = 70.0
# A new default group begins with the messages of a cluster that is younger than message_cache_ttl.
MIN_TTL_FOR_TRAFFIC_S = 120.0


class ClusterRestarts:
    def __init__(self, deployment, workload, blackouts):
        self._deployment = deployment
        self._workload = workload
        self._blackouts = blackouts
        self._history = deployment.history
        self._plan = deployment.plan
        self._rng = self._plan.rng("cluster restarts")

    async def inject(self):
        self._workload.publishes_results = False  # their reader may be down
        self._workload.max_work_s = 1.0
        for _ in range(RESTART_COUNT):
            await self._restart()
            await asyncio.sleep(UPTIME_S)
            if self._rng.random() < 0.5:  # new replicas know only what the keepers tell them
                await self._blackouts.end(await self._blackouts.begin(is_graceful=True))
                await asyncio.sleep(SPREAD_S)

    async def _restart(self):
        deployment, plan = self._deployment, self._plan
        restart = ClusterRestart(deployment.now())
        self._history.cluster_restarts.append(restart)
        self._history.counts["cluster restarts"] += 1
        names = self._next_names()
        # The last messages can also expire while the nodes start.
        expiry_s = self._rng.choice((0.0, plan.cache_ttl_s, plan.store_retention_s))
        down_s = max(0.5, expiry_s + self._rng.uniform(-40.0, 20.0))
        await self._publish(5)
        await asyncio.sleep(SPREAD_S)
        blackout = self._blackouts.record()
        # The jobs must outlast both restarts, with all of their gaps.
        is_lasting = plan.work_retention_s("api-1") > 3 * plan.store_retention_s + 3_600.0
        if (is_lasting and plan.has_store("api-1")) or "copies" in plan:
            await self._leave_jobs_pending(down_s)
        with self._traffic():
            await self._stop(deployment.nodes)
        self._record_stop(restart)
        deployment.is_up.clear()
        await asyncio.sleep(down_s)
        deployment.is_up.set()
        await self._start(names)
        blackout.ended_at = deployment.now()
        await self._publish(2)  # only a later message reveals a gap

    def _traffic(self):
        """Return a context that publishes, unless the plan's jobs expire within a restart."""
        plan = self._plan
        if plan.cache_ttl_s < MIN_TTL_FOR_TRAFFIC_S or "copies" in plan or self._rng.random() < 0.3:
            return contextlib.nullcontext()
        return trickle(self._deployment, self._workload, plan.rng("restart traffic"))

    def _next_names(self):
        """Return the nodes to start. The replicas have new names."""
        deployment, rng = self._deployment, self._rng
        names = [
            each.name
            for each in deployment.nodes
            if each.role not in ("worker", "spy", "bystander")
            and each.identity not in self._history.revoked
        ]
        if set(INSTANCES) <= set(names):
            names.remove(rng.choice(INSTANCES))
        elif "adoption" in self._plan and rng.random() < 0.3:
            names += [name for name in INSTANCES if name not in names]
        replica_count = rng.randint(1, max(2, len(deployment.serving("worker")) - 1))
        names += [deployment.next_replica_name() for _ in range(replica_count)]
        return names

    async def _publish(self, count, work_s=0.01, delay_s=0.0):
        traits = {"work_s": work_s, "delay_s": delay_s, "failures": 0, "is_buggy": False}
        publishers = self._deployment.serving("api")
        await gather([self._workload.burst(each, count, 0.05, **traits) for each in publishers])

    async def _leave_jobs_pending(self, down_s):
        """Publish jobs that find no replica, or slow ones. A publisher may miss them."""
        deployment, rng = self._deployment, self._rng
        publishers = deployment.serving("api")
        if len(publishers) > 1 and rng.random() < 0.5:
            await deployment.stop(rng.choice(publishers))
        if rng.random() < 0.6:
            await self._stop(deployment.serving("worker"))
        await self._publish(8, work_s=1.0)
        if "delays" in self._plan:  # due while all nodes are down, and after they have returned
            await self._publish(1, delay_s=15.0)
            await self._publish(1, delay_s=down_s + LATE_DELAY_S)
        await asyncio.sleep(2.0)  # so that the other subscribers have them

    async def _stop(self, processes):
        deployment = self._deployment
        await in_any_order(deployment, deployment.stop, processes, self._rng, STOP_GAPS_S)

    def _record_stop(self, restart):
        deployment, history, plan = self._deployment, self._history, self._plan
        restart.stopped_at = deployment.now()
        jobs = losses.owed_to(history, GROUP)
        settled = [sent for sent in jobs if losses.is_settled(history, GROUP, sent)]
        stores = [deployment.stores[name] for name in plan.declarer_names]
        if "copies" in plan:
            ids = [sent.id for sent in settled]
            finished = set.intersection(*(finished_jobs(store, ids) for store in stores))
            restart.finished = [sent for sent in settled if sent.id in finished]
        elif "declared" in plan:
            unfinished = {each for store in stores for each in unfinished_jobs(store)}
            declared = [sent for sent in settled if plan.declares(sent.publisher.name)]
            restart.finished = [sent for sent in declared if sent.id not in unfinished]
        pending_count = sum(
            sent.is_job and restart.began_at <= sent.accepted_at <= restart.stopped_at
            for sent in set(history.sent).difference(settled)
        )
        history.counts["finished at a cluster restart"] += len(restart.finished)
        history.counts["pending at a cluster restart"] += pending_count
        deployment.log(
            f"all nodes have stopped; {len(restart.finished)} declared jobs are recorded as "
            f"finished, and {pending_count} jobs are pending"
        )

    async def _start(self, names):
        deployment, plan, rng = self._deployment, self._plan, self._rng
        absence_s = plan.store_retention_s + 15.0
        if "copies" in plan:  # keepers are late with any retention
            absence_s = min(absence_s, MAX_ABSENCE_S)
        is_late = "declared" in plan and absence_s <= MAX_ABSENCE_S and rng.random() < 0.5
        late_names = self._choose_late_names() if is_late else []
        names = [name for name in names if name not in late_names]
        with self._traffic():
            await in_any_order(deployment, deployment.start, names, rng, START_GAPS_S)
        if is_late:
            await self._publish(3)
            await asyncio.sleep(absence_s)
            await gather([deployment.start(name) for name in late_names])

    def _choose_late_names(self):
        if "copies" in self._plan:
            return self._rng.sample(KEEPERS, self._rng.randint(1, len(KEEPERS)))
        return ["api-1"]
