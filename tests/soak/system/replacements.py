"""The faults of "copies": publishers are killed for good, and keepers lose their disks.

A keeper loses its disk only once the previous replacement has refilled, so each confirmed job
always has a copy. The rig reads that from the outboxes, and does not rely on the keepers' health.
"""

import asyncio
import itertools

from tests.rigs import inside
from tests.soak.system import copies
from tests.soak.system.history import GROUP, Event
from tests.soak.system.plan import ARCHIVE, KEEPERS, LARGE_BYTES
from tests.soak.system.promise import NEARLY_FULL

POLL_INTERVAL_S = 0.25
# Longer than any series of partitions that the other faults can cause meanwhile.
REFILL_TIMEOUT_S = 180.0
# A full keeper cannot refill until replicas return.
FULL_TIMEOUT_S = 20.0
# The outage that each feature allows during a refill.
OUTAGES = {"restarts": "restart", "crashes": "crash", "partitions": "partition", "pauses": "pause"}


class Replacements:
    """The steps of a random run. Scenarios also call them directly."""

    def __init__(self, deployment, workload, faults, blackouts):
        self._deployment = deployment
        self._workload = workload
        self._faults = faults
        self._blackouts = blackouts
        self._history = deployment.history
        self._plan = deployment.plan
        self._rng = self._plan.rng("replacements")
        self._instance_numbers = itertools.count(2)
        self._has_refilled = True
        deployment.after_start.append(self._watch_record)

    def _watch_record(self, process, node):
        if process.name in KEEPERS:
            keeper = node._runtime.running().queues.job_store
            self._deployment.stores[process.name].records += (keeper.directory.declared[GROUP],)

    async def inject(self):
        """Kill publishers and replace disks, during the traffic and the other faults."""
        await asyncio.gather(self._kill_some_publishers(), self._replace_some_disks())

    async def _kill_some_publishers(self):
        rng = self._rng
        for _ in range(rng.randint(1, 3)):
            await asyncio.sleep(rng.uniform(1.0, 8.0))
            if publishers := self._deployment.running("api"):
                await self.kill(rng.choice(publishers))

    async def _replace_some_disks(self):
        for name in self._rng.choices(KEEPERS, k=self._rng.randint(1, 2)):
            await asyncio.sleep(self._rng.uniform(1.0, 10.0))
            await self.replace_disk(name)

    async def replace_everything(self):
        """While no replica runs, confirm jobs, kill their publishers and replace every disk."""
        deployment, rng = self._deployment, self._rng
        await self._publish_everywhere()  # some of these fail, and some stay in a backlog
        await asyncio.sleep(rng.uniform(0.0, 3.0))
        blackout = await self._blackouts.begin(is_graceful=rng.random() < 0.5)
        await self._publish_everywhere()
        await asyncio.sleep(rng.uniform(0.5, 3.0))
        await asyncio.gather(*map(self.kill, deployment.serving("api")))
        for name in rng.sample(KEEPERS, len(KEEPERS)):
            await self.replace_disk(name)
        await self._blackouts.end(blackout)

    async def _publish_everywhere(self):
        for process in self._deployment.serving("api"):
            await self._workload.burst(process, 4, 0.02)
            await self._workload.publish_many(process, 3)
            if "large" in self._plan:
                await self._workload.publish(process, size=self._rng.choice(LARGE_BYTES[:2]))

    async def kill(self, process):
        """Crash a publisher while it waits for `kept_by`, and start one with another name."""
        deployment, rng = self._deployment, self._rng
        deployment.spawn(self._workload.burst(process, 5, 0.01))
        await asyncio.sleep(0.3 * rng.random() ** 2)
        if process.is_serving:
            self._history.counts["publishers killed"] += 1
            await deployment.crash(process)
            await asyncio.sleep(rng.uniform(0.0, 3.0))
            await deployment.start(f"{process.identity}#{next(self._instance_numbers)}")

    async def replace_disk(self, name):
        """Start a keeper again with an empty disk, and wait until it has refilled."""
        deployment, history, rng = self._deployment, self._history, self._rng
        if not self._has_refilled:
            return
        while not (process := deployment.process(name)).is_serving:
            await asyncio.sleep(POLL_INTERVAL_S)
        lost_at = deployment.now()
        await deployment.crash(process)
        deployment.log(f"{name} loses its disk")
        deployment.lost_stores.append(deployment.stores.pop(name))
        history.counts["disks lost"] += 1
        history.counts["jobs to refill"] += len(self._lacking(name, lost_at))
        await asyncio.sleep(rng.choice((0.1, 2.0, 8.0, 25.0)))
        await deployment.launch(name)
        refill = self.until_refilled(name, lost_at)
        self._has_refilled, _ = await asyncio.gather(refill, self._disturb())
        history.disk_losses.append(Event("lost disk", [name], lost_at, deployment.now()))

    async def until_drained(self, timeout_s):
        """Wait until no keeper has a pending, sleeping or failed job, confirmed or not."""
        deployment = self._deployment
        deadline = deployment.now() + timeout_s
        while left := [
            f"{process.name} still has {group}"
            for process in deployment.serving(ARCHIVE)
            for group in inside.kept_group_stats(deployment.nodes[process])
            if group.pending or group.scheduled or group.failed
        ]:
            if deployment.now() > deadline:
                self._history.violations += [("keepers drain", text) for text in left]
                return
            await asyncio.sleep(5.0)

    async def _disturb(self):
        """Interrupt a refill, at either end."""
        rng = self._rng
        outages = [outage for feature, outage in OUTAGES.items() if feature in self._plan]
        if outages and rng.random() < 0.5:
            await asyncio.sleep(rng.uniform(0.0, 3.0))
            if keepers := self._deployment.serving(ARCHIVE):
                await self._faults.relapse(rng.choice(keepers), [rng.choice(outages)])

    async def until_refilled(self, name, lost_at, timeout_s=REFILL_TIMEOUT_S):
        """Return whether a keeper has got the open jobs that were published until `lost_at`."""
        deployment = self._deployment
        started_at = deployment.now()
        while lacking := self._lacking(name, lost_at):
            waited_s = deployment.now() - started_at
            if waited_s > FULL_TIMEOUT_S and self._is_full(name):
                deployment.log(f"{name} is too full to refill")
                return False
            if waited_s > timeout_s:
                text = f"{name} lacks {len(lacking)} jobs, such as {lacking[0]}"
                self._history.violations.append(("keepers refill", text))
                return False
            await asyncio.sleep(POLL_INTERVAL_S)
        deployment.log(f"{name} has refilled")
        return True

    def _is_full(self, name):
        rows = self._deployment.stores[name].recover_outbox().rows
        count = sum(row.last - row.first + 1 for row in rows)
        return self._plan.has_small_store(name) and count >= NEARLY_FULL

    def _lacking(self, name, lost_at):
        """Return the open jobs that the lost disk can have confirmed, and the new one lacks."""
        history = self._history
        disk = self._deployment.stores.get(name)
        return [
            sent
            for sent, confirmation in history.kept_by.items()
            if sent.began_at <= lost_at
            and confirmation.outcome in ("ok", "waiting")
            and not copies.is_closed(history, sent)
            and not (disk and any(disk.has_job(each.id) for each in history.with_retries(sent)))
        ]
