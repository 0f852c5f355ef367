"""Restarts several services gracefully under traffic, together or in any order.

This follows the faults of a run, and all rules apply. The witness keeps running, so it may be the
only neighbor that is left. cluster_restarts.py stops that one too.
"""

import asyncio

from tests.soak.system.backlogs import TRAITS, trickle, until_quiet
from tests.soak.system.history import SPREAD_S
from tests.soak.system.plan import ARCHIVE

ROLES = ("api", "reader", "worker", ARCHIVE)
STOP_GAPS_S = (0.0, 0.3, 4.0)
START_GAPS_S = (0.01, 0.5, 4.0)
# The last is longer than message_cache_ttl, and shorter than the five minutes of rule 1.
DOWN_S = (0.0, 0.5, 3.0, 10.0, 150.0)
CUT_OFF_CALL_S = 12.0  # a stop cancels calls after 9 s


class Releases:
    """The feature "releases"."""

    def __init__(self, deployment, workload, blackouts):
        self._deployment = deployment
        self._workload = workload
        self._blackouts = blackouts
        self._history = deployment.history
        self._plan = deployment.plan
        self._rng = self._plan.rng("releases")

    async def inject(self):
        await until_quiet(self._deployment)
        roles = [role for role in ROLES if self._processes_of(role)]
        roles = self._rng.sample(roles, self._rng.randint(min(2, len(roles)), len(roles)))
        # An iterator starts afresh after message_cache_ttl, which is not routine.
        down_s = self._rng.choice(DOWN_S[:-1] if self._plan.is_graceful else DOWN_S)
        await self.release(roles, down_s)

    async def release(self, roles, down_s):
        """Stop the services with these roles, and start them again after `down_s`."""
        deployment, rng = self._deployment, self._rng
        processes = [each for role in roles for each in self._processes_of(role)]
        self._history.counts["releases"] += 1
        deployment.is_releasing = True
        deployment.log(f"a release of {', '.join(roles)} begins")
        await self._publish(5)
        if "reader" in roles and rng.random() < 0.5:
            self._workload.slow_readers["reader-2"] = CUT_OFF_CALL_S
            await self._publish(3)
        replicas = deployment.serving("worker")
        is_blackout = replicas and set(replicas) <= set(processes)
        blackout = self._blackouts.record() if is_blackout else None
        with trickle(deployment, self._workload, rng):
            await in_any_order(deployment, deployment.stop, processes, rng, STOP_GAPS_S)
        self._workload.slow_readers.clear()
        await self._publish(2)
        await asyncio.sleep(down_s)
        with trickle(deployment, self._workload, rng):
            names = [self._next_name(each) for each in processes]
            await in_any_order(deployment, deployment.start, names, rng, START_GAPS_S)
        if blackout is not None:
            blackout.ended_at = deployment.now()
        await asyncio.sleep(SPREAD_S)
        deployment.is_releasing = False

    def _processes_of(self, role):
        """Return a service's processes. One replica stays, unless the group can do without any."""
        plan, revoked = self._plan, self._history.revoked
        processes = [
            each for each in self._deployment.serving(role) if each.identity not in revoked
        ]
        if role == "worker" and (plan.is_graceful or "durable" not in plan):
            return processes[1:]
        return processes

    def _next_name(self, process):
        if process.role == "worker" and self._rng.random() < 0.5:
            return self._deployment.next_replica_name(process.identity)
        return process.name

    async def _publish(self, count):
        for publisher in self._deployment.serving("api"):
            await self._workload.burst(publisher, count, 0.02, **TRAITS)


async def in_any_order(deployment, action, subjects, rng, gaps_s):
    """Begin an action for each subject, all at once or with random gaps, and wait for them."""
    if rng.random() < 0.4:
        gaps_s = gaps_s[:1]
    tasks = []
    for subject in rng.sample(list(subjects), len(subjects)):
        await asyncio.sleep(rng.choice(gaps_s) if tasks else 0.0)
        tasks.append(deployment.spawn(action(subject)))
    await asyncio.gather(*tasks)
