"""The faults that are aimed at a durable group. They overlap with those of faults.py.

In a blackout, all replicas stop or crash, and are replaced by ones with new names and no store.
"""

import asyncio
from math import inf

from tests.soak.system.history import WITNESS, Blackout
from tests.soak.system.plan import INSTANCES, LARGE_BYTES
from tests.soak.system.sites import HUB

AIM_TIMEOUT_S = 4.0
POLL_INTERVAL_S = 0.05
SHORT_OUTAGES_S = (0.0, 1.0, 5.0, 12.0)
# With "expiry", caches retain messages for 20 s and stores for 40 s.
LONG_OUTAGES_S = (30.0, 55.0)
# Each outlasts the notice of a young default group, and the last one outlasts a day.
SHUTDOWNS_S = (2 * 3_600.0, 9 * 3_600.0, 23 * 3_600.0, 30 * 3_600.0)
ADOPTION_TIMEOUT_S = 15.0
# A new replica waits 2 s for keepers, so these end before, during and after its first calls.
RECOVERY_TIMES_S = (0.3, 1.0, 2.2, 2.6, 3.5)


class Blackouts:
    """The blackouts of a random run. Scenarios also call the methods directly."""

    def __init__(self, deployment, workload):
        self._deployment = deployment
        self._workload = workload
        self._history = deployment.history
        self._plan = deployment.plan
        self._rng = self._plan.rng("blackouts")

    async def inject(self):
        """Run one or two blackouts, and restart or crash the named keeper."""
        plan, rng = self._plan, self._rng
        kinds = [name for name in ("all_stop", "all_crash") if name in plan]
        if not kinds and plan.features & {"expiry", "keeper_faults", "adoption"}:
            kinds = ["all_stop"]
        if len(kinds) == 1 and rng.random() < 0.4:
            kinds *= 2
        rng.shuffle(kinds)
        for number, kind in enumerate(kinds):
            await asyncio.sleep(rng.uniform(1.0, 6.0))
            is_long = "expiry" in plan and number == 0
            down_s = rng.choice(LONG_OUTAGES_S if is_long else SHORT_OUTAGES_S)
            await self._aim()
            await self._random_blackout(
                down_s, is_first=number == 0, is_graceful=kind == "all_stop"
            )
        if plan.keeper_names:
            await self._restart_keeper("archive", rng.uniform(0.0, 3.0))

    async def _aim(self):
        """Wait for a running call, a backlog or a message in transit."""
        deployment, rng = self._deployment, self._rng
        moment = rng.choice(("call", "backlog", "transit"))
        if not (publishers := deployment.serving("api")):
            return
        publisher = rng.choice(publishers)
        if moment == "backlog":
            await self._workload.burst(publisher, 30, work_s=0.5)
            await asyncio.sleep(rng.uniform(0.0, 1.0))
        elif moment == "call":
            deployment.spawn(self._workload.publish(publisher, work_s=2.0))
            await deployment.moment("call", AIM_TIMEOUT_S)
            await asyncio.sleep(rng.uniform(0.0, 0.5))
        else:
            size = rng.choice(LARGE_BYTES) if "large" in self._plan else 20
            deployment.spawn(self._workload.publish(publisher, size=size))
            await asyncio.sleep(0.2 * rng.random() ** 2)
        self._history.counts[f"blackouts at a {moment}"] += 1

    async def _random_blackout(self, down_s, *, is_first, is_graceful):
        rng = self._rng
        blackout = await self.begin(is_graceful=is_graceful)
        restarts = []
        if "keeper_faults" in self._plan:
            roles = ("api", "api", "archive") if self._plan.keeper_names else ("api",)
            for _ in range(rng.randint(1, 2)):
                restarts.append(self._restart_keeper(rng.choice(roles), rng.uniform(0.0, down_s)))
        if "adoption" in self._plan and is_first:
            restarts.append(self.scale_in())
        keepers_return = self._deployment.spawn(gather(restarts))  # perhaps after the replicas
        await asyncio.sleep(down_s)
        if rng.random() < 0.3:
            starts = self._deployment.spawn(self._add_replicas())
            await asyncio.sleep(rng.choice(RECOVERY_TIMES_S))
            self._history.counts["blackouts in a recovery"] += 1
            await self._end_replicas(is_graceful=is_graceful)
            await starts
        await self.end(blackout)
        await keepers_return

    async def long_outage(self, down_s=None):
        """Publish during a blackout, and then leave all nodes down, which costs no CPU time."""
        deployment, rng = self._deployment, self._rng
        down_s = down_s or rng.choice(SHUTDOWNS_S)
        await self._publish_everywhere(5)
        blackout = await self.begin(is_graceful=not self._crashes())
        await self._publish_everywhere(10)
        if "delays" in self._plan:
            await self._publish_everywhere(1, delay_s=down_s + 60.0)
        await asyncio.sleep(10.0)
        processes = list(deployment.nodes)
        steady = [each for each in processes if each.name in (HUB, WITNESS)]
        others = [each for each in processes if each not in steady]
        await gather([self._end(each, is_graceful=not self._crashes()) for each in others])
        await gather([deployment.stop(each) for each in steady])
        deployment.is_up.clear()
        await asyncio.sleep(down_s)
        deployment.is_up.set()
        self._history.counts["hours without any node"] += round(down_s / 3_600.0)
        starts = []
        for process in processes:
            starts.append(deployment.spawn(deployment.start(process.name)))
            await asyncio.sleep(0.01)
        await gather(starts)
        await self._publish_everywhere(3)
        await asyncio.sleep(rng.choice((1.0, 12.0)))
        await self.end(blackout)

    async def _publish_everywhere(self, count, **traits):
        publishers = self._deployment.serving("api")
        await gather([self._workload.burst(each, count, 0.05, **traits) for each in publishers])

    async def scale_in(self):
        """End an instance that has jobs. Its sibling may crash while it adopts them."""
        deployment, rng = self._deployment, self._rng
        while not all(deployment.process(name) in deployment.running("api") for name in INSTANCES):
            await asyncio.sleep(POLL_INTERVAL_S)
        process = deployment.process(rng.choice(INSTANCES))
        await self._workload.burst(process, 10)
        if not process.is_serving:
            await self.scale_in()
            return
        if self._crashes():
            await deployment.crash(process)
        else:
            await deployment.stop(process)
            if process.crashed_at < inf:  # the crash restarts it
                return
        heir = await deployment.moment("adoption", ADOPTION_TIMEOUT_S)
        for _ in range(rng.randrange(40)):  # an adoption takes no time, only iterations of the loop
            await asyncio.sleep(0)
        if heir and heir.is_serving and self._crashes():
            self._history.counts["crashes at an adoption"] += 1
            await deployment.crash(heir)
            await deployment.start(heir.name)
        # The minority side of a partition stays degraded until the members that it lost return.
        is_missed = any(process.crashed_at < each.healed_at for each in self._history.partitions)
        if rng.random() < 0.3 or is_missed:
            await deployment.start(process.name)

    def _crashes(self):
        """Decide whether a process crashes instead of stopping."""
        may_crash = "all_crash" in self._plan or "crashes" in self._plan
        return may_crash and self._rng.random() < 0.5

    async def begin(self, *, is_graceful):
        """Stop or crash all replicas, and return the `Blackout` once they are gone."""
        blackout = self.record()
        await self._end_replicas(is_graceful=is_graceful)
        return blackout

    def record(self):
        """Return a new `Blackout`, for a caller that ends the replicas itself."""
        blackout = Blackout(self._deployment.now())
        self._history.blackouts.append(blackout)
        self._history.counts["blackouts"] += 1
        self._deployment.log("a blackout begins")
        return blackout

    async def end(self, blackout):
        """Start new replicas, and wait until they are ready."""
        self._deployment.sample_health(is_final=False)
        await self._add_replicas()
        blackout.ended_at = self._deployment.now()
        self._deployment.log("the blackout has ended")

    async def _add_replicas(self):
        starts = []
        for _ in range(self._rng.randint(1, 3)):
            starts.append(self._deployment.spawn(self._deployment.add_replica()))
            await asyncio.sleep(self._rng.choice((0.01, 0.01, 0.2)))
        await asyncio.gather(*starts)

    async def _end_replicas(self, *, is_graceful):
        deployment = self._deployment
        replicas = [each for each in deployment.nodes if each.role == "worker"]
        await asyncio.sleep(0.001)  # lets `Node.start` return
        await gather([self._end(each, is_graceful=is_graceful) for each in replicas])

    async def _end(self, process, *, is_graceful):
        deployment = self._deployment
        if process in deployment.nodes and not is_graceful:
            await deployment.crash(process)
        elif process in deployment.nodes and process.stopping_at == inf:
            await deployment.stop(process)
        while process in deployment.nodes:  # another step is stopping it
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _restart_keeper(self, role, delay_s):
        deployment, rng = self._deployment, self._rng
        await asyncio.sleep(delay_s)
        if not (keepers := deployment.serving(role)):
            return
        process = rng.choice(keepers)
        if self._crashes():
            await deployment.crash(process)
        else:
            await deployment.stop(process)
            if process.crashed_at < inf:  # the crash restarts it
                return
        await asyncio.sleep(rng.choice((0.1, 2.0, 8.0)))
        await deployment.start(process.name)


async def gather(coroutines):
    await asyncio.gather(*coroutines)
