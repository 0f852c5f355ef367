"""The faults of "hung_disk": one keeper's disk commits nothing for a while, and reports no error.

copies.py checks that publishers go on meanwhile. The keeper must then copy what it has missed.
"""

import asyncio

from tests.soak.system.history import Event
from tests.soak.system.pauses import owned_by
from tests.soak.system.plan import ARCHIVE

POLL_INTERVAL_S = 0.25
SHORT_HANGS_S = (2.0, 8.0, 20.0)
# A keeper writes each job twice. It has stopped receiving after about 100 of these.
JOB_COUNT = 120
JOB_BYTES = 60_000
JOB_INTERVAL_S = 0.15
TRICKLE_INTERVAL_S = 5.0
# A long hang lasts this much beyond the time at which those jobs leave the caches.
MARGIN_S = 10.0
CATCH_UP_S = 60.0
# A crash can hold up publishers for this long, which must not be blamed on a hung disk.
CALM_S = 15.0


class HungDisks:
    """The steps of a random run. Scenarios also call them directly."""

    def __init__(self, deployment, workload, blackouts, replacements):
        self._deployment = deployment
        self._workload = workload
        self._blackouts = blackouts
        self._replacements = replacements
        self._history = deployment.history
        self._plan = deployment.plan
        self._rng = self._plan.rng("hung disks")

    async def inject(self):
        """Hang a disk for seconds, during the traffic and the other faults."""
        rng = self._rng
        await asyncio.sleep(rng.uniform(1.0, 15.0))
        if keepers := self._deployment.running(ARCHIVE):
            await self._hang(rng.choice(keepers), rng.choice(SHORT_HANGS_S))

    async def outlast_caches(self, *, has_replicas=None):
        """Hang a disk until the jobs that its keeper lacks have left the caches."""
        deployment, rng = self._deployment, self._rng
        if has_replicas is None:
            has_replicas = rng.random() < 0.5
        blackout = None if has_replicas else await self._blackouts.begin(is_graceful=True)
        await asyncio.sleep(CALM_S)
        process = rng.choice(deployment.running(ARCHIVE))
        duration_s = JOB_COUNT * JOB_INTERVAL_S + self._plan.cache_ttl_s + MARGIN_S
        hang = deployment.spawn(self._hang(process, duration_s))
        await self._publish_until(hang)
        recovered_at = deployment.now()
        await self._replacements.until_refilled(process.name, recovered_at, CATCH_UP_S)
        if blackout is not None:
            await self._blackouts.end(blackout)
        # The keeper can still lack other messages, so the fault is not over before then.
        await asyncio.sleep(recovered_at + CATCH_UP_S - deployment.now())

    async def _publish_until(self, hang):
        publisher = self._rng.choice(self._deployment.running("api"))
        traits = {"work_s": 0.001, "failures": 0, "is_buggy": False}
        await self._workload.burst(publisher, JOB_COUNT, JOB_INTERVAL_S, size=JOB_BYTES, **traits)
        while not hang.done():
            await self._workload.publish(publisher, size=20, **traits)
            await asyncio.wait([hang], timeout=TRICKLE_INTERVAL_S)

    async def _hang(self, process, duration_s):
        """Hang a disk until it recovers, or until its keeper ends and loses the queued writes."""
        deployment, history = self._deployment, self._history
        name = process.name
        disk = deployment.stores[name]
        began_at = deployment.now()
        history.counts["hung disks"] += 1
        deployment.log(f"the disk of {name} hangs")
        disk.hang()
        while process in deployment.nodes and deployment.now() < began_at + duration_s:
            await asyncio.sleep(POLL_INTERVAL_S)
        history.disk_hangs.append(Event("hung disk", [name], began_at, deployment.now()))
        if process not in deployment.nodes:
            return
        if process.is_serving and self._rng.random() < 0.3:
            history.counts["crashes with a hung disk"] += 1
            await deployment.crash(process)
            await deployment.start(name)
        else:
            deployment.log(f"the disk of {name} recovers, with {disk.waiting_bytes} bytes queued")
            with owned_by(process):
                disk.recover()
