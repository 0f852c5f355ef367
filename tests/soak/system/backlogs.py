"""Restarts readers gracefully while they have a backlog, which their next processes must finish.

This follows the faults of a run, because a crash or a long outage may lose a backlog. Packet loss
and latency still apply, and a publisher can restart at the same time.
"""

import asyncio
import contextlib
import itertools
from math import inf

from tests.soak.system import losses
from tests.soak.system.exemptions import Finding, first_use
from tests.soak.system.history import SPREAD_S
from tests.soak.system.plan import LARGE_BYTES, READER_CONCURRENCY

# A stop starts calls for 6 s, and cancels them after 9 s. So each slot takes five messages at most.
SLOW_CALL_S = 2.0
BURST = 6 * READER_CONCURRENCY
TRICKLE_INTERVAL_S = 0.7
MAX_DOWN_S = 3.0
# A shorter cache would expire the backlog during a second restart.
MIN_TTL_FOR_TWO_RESTARTS_S = 60.0
# With `dead_letter`, a stop gives up on a call that waits for a retry, so none of these fails.
TRAITS = {"work_s": 0.001, "failures": 0, "is_buggy": False}


async def until_quiet(deployment):
    """Wait until the nodes have rejoined, and the readers' retries and gaps have ended."""
    history = deployment.history
    while deployment.now() < SPREAD_S + max(
        [
            *(each.healed_at + each.rejoin_s for each in history.partitions),
            *(each.ended_at + history.plan.cache_ttl_s for each in history.slowdowns),
            *(call.started_at for call in history.all_calls("reader-2")),
        ],
        default=-inf,
    ):
        await asyncio.sleep(1.0)


async def _publish(deployment, workload, rng, size, **traits):
    if publishers := deployment.running("api"):
        await workload.publish(rng.choice(publishers), **TRAITS, size=size, **traits)


@contextlib.contextmanager
def trickle(deployment, workload, rng):
    """Keep publishing small messages, from any publisher that is serving."""

    async def generate():
        while True:
            await asyncio.sleep(TRICKLE_INTERVAL_S)
            deployment.spawn(_publish(deployment, workload, rng, 20, is_in_restart=True))

    task = deployment.spawn(generate())
    yield
    task.cancel()


class Backlogs:
    """The feature "slow_readers"."""

    def __init__(self, deployment, workload, faults):
        self._deployment = deployment
        self._workload = workload
        self._faults = faults
        self._history = deployment.history
        self._plan = deployment.plan
        self._rng = self._plan.rng("backlogs")
        self._began_at = inf

    async def inject(self):
        deployment, rng = self._deployment, self._rng
        await until_quiet(deployment)
        self._began_at = deployment.now()
        readers = deployment.serving("reader")
        readers = [each for each in readers if each.identity not in self._history.revoked]
        self._workload.slow_readers = dict.fromkeys((each.name for each in readers), SLOW_CALL_S)
        for index in range(BURST):
            is_large = "large" in self._plan and index == BURST - READER_CONCURRENCY
            await _publish(deployment, self._workload, rng, LARGE_BYTES[0] if is_large else 20)
            await asyncio.sleep(0.005)
        await asyncio.sleep(SLOW_CALL_S)
        steps = [self._restart(each) for each in readers]
        if rng.random() < 0.4:
            steps.append(self._restart_publisher())
        with trickle(deployment, self._workload, rng):
            await asyncio.gather(*steps)
        await asyncio.sleep(SPREAD_S)

    async def _restart(self, process):
        """Restart a reader. Its next process may be just as slow, and restart too."""
        deployment, rng = self._deployment, self._rng
        may_repeat = self._plan.cache_ttl_s >= MIN_TTL_FOR_TWO_RESTARTS_S
        for is_last in (False, True) if may_repeat and rng.random() < 0.4 else (True,):
            await asyncio.sleep(rng.choice((0.0, 0.0, 1.0)))
            await deployment.stop(process, 0.5 if "drain" in self._plan else None)
            self._note_unstarted(process)
            if is_last:
                del self._workload.slow_readers[process.name]
            await asyncio.sleep(rng.uniform(0.0, MAX_DOWN_S))
            process = await deployment.start(process.name)

    async def _restart_publisher(self):
        await asyncio.sleep(self._rng.uniform(0.0, 8.0))
        if publishers := self._deployment.serving("api"):
            await self._faults.restart(self._rng.choice(publishers), 0.0)

    def _note_unstarted(self, process):
        """Record the backlog. Older messages may be held up by a fault, which losses.py judges."""
        history = self._history
        earlier = history.processes_of(process.name)[-2:-1]
        arrived = {number for number, at in process.arrivals.items() if at < process.stopping_at}
        inherited = {sent.number for each in earlier for sent in each.unstarted}
        process.unstarted = [
            sent
            for sent in losses.owed_to(history, process.name)
            if sent.began_at >= self._began_at
            if sent.number in arrived | inherited and not history.calls_of(process.name, sent)
        ]
        history.counts["stops with a backlog"] += bool(process.unstarted)
        history.counts["left in a backlog"] += len(process.unstarted)
        self._deployment.log(f"{process.name} has left {len(process.unstarted)} messages unstarted")


def check_resumed(history):
    """A later process handles each message that a stop has left unstarted, with no exemption."""
    for process in history.processes:
        for sent in process.unstarted:
            if not losses.is_settled(history, process.name, sent):
                text = f"{process.name} left {sent} at {process.closed_at:.3f}"
                yield Finding("backlogs are resumed", text)


def check_siblings(history):
    """A subscriber that kept up gets nothing again, such as the backlog of another one."""
    for calls in history.sibling_calls.values():
        for first, second in itertools.pairwise(calls):
            text = f"{first.sent} ran as {first} and as {second}"
            is_restart = first.process is not second.process
            use = first_use("duplicate", history, first, second) if is_restart else None
            yield Finding("backlogs go to their subscriber", text, use)
