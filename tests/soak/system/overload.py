"""Traffic that needs backpressure: a member that is too slow for it, and short-lived publishers."""

import asyncio

from tests.soak.system.plan import BATCH, SLOW_TRAFFIC

MESSAGE_BYTES = 32_000  # few large messages cost less CPU time than many small ones
SLOW_TRAFFIC_S = 8.0
# The slowdown outlasts the traffic by this much, plus the cache TTL if the member is to fall behind
# for good. This covers the bursts, and the time until their publishers stop waiting for it.
SLOWDOWN_MARGIN_S = 30.0
# As (count, size): from 5 to 22 times the smallest initial send window, which is 256 KiB.
BURSTS = ((32, 40_000), (32, 60_000), (96, 60_000))
# A path of 50 ms or more gets that window. On the longest, a burst takes several seconds to send.
BURST_LATENCIES_S = (0.0, 0.01, 0.05, 0.15, 0.15)
STALL_TIMEOUT_S = 600.0  # only ends the run; waits.py has the limit


class Overload:
    """The features "slow_member" and "bursts". They overlap with the steps of faults.py."""

    def __init__(self, deployment, workload):
        self._deployment = deployment
        self._workload = workload
        self._history = deployment.history
        self._plan = deployment.plan

    def start(self):
        """Return the tasks of the plan's features."""
        steps = []
        if "slow_member" in self._plan:
            steps.append(self._slow_down())
        if "bursts" in self._plan:
            count = self._plan.rng("bursts").choice((1, 1, 2))
            steps += [self._burst(f"{BATCH}-{number + 1}") for number in range(count)]
        return [self._deployment.spawn(asyncio.wait_for(each, STALL_TIMEOUT_S)) for each in steps]

    async def _slow_down(self):
        plan = self._plan
        duration_s = SLOW_TRAFFIC_S + SLOWDOWN_MARGIN_S
        if plan.leaves_member_behind:
            duration_s += plan.cache_ttl_s
        await asyncio.sleep(plan.rng("slowdown").uniform(0.0, 3.0))
        await asyncio.gather(
            self._deployment.slow_down(plan.slow_member, plan.slow_downlink, duration_s),
            self._publish_steadily(),
        )

    async def _publish_steadily(self):
        interval_s = MESSAGE_BYTES / SLOW_TRAFFIC
        for _ in range(round(SLOW_TRAFFIC_S / interval_s)):
            for publisher in self._deployment.running("api")[:1]:
                await self._workload.publish(publisher, size=MESSAGE_BYTES, work_s=0.001)
            await asyncio.sleep(interval_s)

    async def _burst(self, name):
        """Start a node, broadcast as fast as it accepts messages, and leave at once."""
        deployment, rng = self._deployment, self._plan.rng(name)
        count, size = rng.choice(BURSTS)
        latency_s = rng.choice(BURST_LATENCIES_S)
        waits_for_join = rng.random() < 0.4
        await asyncio.sleep(rng.uniform(1.0, 12.0))
        deployment.net.env(name)  # a fault can name only a registered node
        with deployment.net.delay(latency_s, name):
            process = await (deployment.start if waits_for_join else deployment.launch)(name)
            deployment.log(f"{name} sends {count} messages over a path of {latency_s:g} s")
            self._history.counts["bursts" if waits_for_join else "bursts while joining"] += 1
            await self._workload.burst(process, count, size=size, work_s=0.001)
            await deployment.stop(process)
