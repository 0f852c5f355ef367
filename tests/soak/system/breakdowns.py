"""The fault of "broken_worker": for a while, the calls of one replica fail at once.

A job may rightly fail on such a replica if no other was in reach, or if it had attempts that failed
for other reasons. That last attempt is spared, so every job that the replica does fail is a
violation (delays.py), and no rule needs an exemption.
"""

import asyncio

from plumtree_quic.queues.protocol.replica.probation import MAX_FAILURES
from tests.soak.system import events
from tests.soak.system.history import GROUP, SPREAD_S

DURATIONS_S = (5.0, 15.0, 45.0)  # the longest outlasts `retry_for`
JOB_COUNT = 12


class Breakdowns:
    """The step of a random run. Scenarios also call `break_down` directly."""

    def __init__(self, deployment, workload):
        self._deployment = deployment
        self._workload = workload
        self._rng = deployment.plan.rng("breakdowns")

    async def inject(self):
        """Break a replica during the traffic and the other faults."""
        deployment, rng = self._deployment, self._rng
        await asyncio.sleep(rng.uniform(0.0, 10.0))
        while not (replicas := deployment.running("worker")):
            await asyncio.sleep(1.0)
        await self.break_down(rng.choice(replicas), rng.choice(DURATIONS_S))

    async def break_down(self, process, duration_s):
        """Break a replica, and publish jobs. It stays broken if it restarts under its name."""
        deployment, workload = self._deployment, self._workload
        deployment.log(f"{process.name} breaks")
        workload.broken_name = process.name
        for _ in range(JOB_COUNT):
            for publisher in deployment.running("api")[:1]:
                await workload.publish(publisher, delay_s=0.0)
            await asyncio.sleep(duration_s / JOB_COUNT)
        workload.broken_name = None
        deployment.log(f"{process.name} is repaired")


def could_have_moved(history, call, now):
    """Whether a job has failed only on this broken replica, although a healthy one was in reach."""
    calls = history.calls_of(GROUP, call.sent)
    if not 1 < call.attempt == len(calls) or not all(each.is_broken for each in calls[:-1]):
        return False
    # A spared attempt of another job has succeeded, so the replica looks as if it had recovered.
    own = (each for each in history.all_calls(GROUP) if each.process is call.process)
    if any(each.outcome == "ok" and calls[0].started_at < each.started_at for each in own):
        return False
    since = calls[0].started_at - SPREAD_S
    replicas = history.processes_of(GROUP)
    # Replicas lend nothing while they disagree about who belongs to the group.
    faults = events.partitions_of(history, replicas) + events.crashes_of(replicas)
    if any(each.overlaps(since - SPREAD_S, now) for each in faults):
        return False
    audience = history.audiences.get(call.sent.id)
    return any(
        each.name != call.process.name
        and each.ready_at < since
        and now < each.served_until
        and (audience is None or each.identity in audience)
        and not _seemed_broken(history, each, since)
        for each in replicas
    )


def _seemed_broken(history, process, since):
    """Whether so many jobs in a row had failed on a replica that it can have been on probation."""
    calls = [each for each in history.all_calls(GROUP) if each.process is process]
    failed = set()
    for call in sorted(calls, key=lambda each: each.ended_at):
        if call.outcome == "failed":
            failed.add(call.sent)
        elif call.outcome == "ok" and (call.ended_at < since or len(failed) < MAX_FAILURES):
            failed.clear()
    return len(failed) >= MAX_FAILURES
