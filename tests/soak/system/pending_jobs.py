"""An operator who lists the pending jobs of each outbox, reads some of them and cancels some."""

import asyncio
import contextlib

from plumtree_quic import NodeClosed, NotAllowed, NotCovered
from plumtree_quic.ids import member_key
from tests.soak.system.history import GROUP, Cancellation
from tests.soak.system.pauses import owned_by
from tests.soak.system.workload import payload_of

INTERVALS_S = (0.3, 3.0)
READ_COUNT = 3
CANCELED_SHARE = 0.2
# The share of the runs in which one call cancels all jobs, and of the visits that can be that one.
CANCEL_ALL_SHARE = 0.3


class Canceler:
    """Visits every process that declares the group. Scenarios also call the methods directly.

    It decides only once whether to cancel a job. Otherwise it would sooner or later cancel every
    job that is stuck, and hide that from the checks.

    Attributes:
        is_active: whether the visits take place.
    """

    def __init__(self, deployment):
        self._deployment = deployment
        self._history = deployment.history
        self._rng = deployment.plan.rng("cancellations")
        self._considered = set()
        self._may_cancel_all = self._rng.random() < CANCEL_ALL_SHARE
        self.is_active = True
        if "cancellations" in deployment.plan:
            deployment.after_start.append(self._attend)

    def _attend(self, process, node):
        if self._deployment.plan.declares(process.name):
            self._deployment.spawn(self._visit_regularly(process))

    async def _visit_regularly(self, process):
        with contextlib.suppress(NodeClosed), owned_by(process):
            while process in self._deployment.nodes:
                if process.is_serving and self.is_active:
                    await self._visit(process)
                await asyncio.sleep(self._rng.uniform(*INTERVALS_S))

    async def _visit(self, process):
        rng = self._rng
        if not (jobs := await self.list_jobs(process)):
            return
        await self.read(process, rng.sample(jobs, min(READ_COUNT, len(jobs))))
        new = [sent for sent in jobs if sent not in self._considered]
        self._considered.update(new)
        count = sum(rng.random() < CANCELED_SHARE for _ in new)
        if not count:
            return
        if self._may_cancel_all and rng.random() < CANCEL_ALL_SHARE:
            self._may_cancel_all = False
            await self.cancel_all(process)
        elif rng.random() < 0.3:
            first = rng.randint(0, len(new) - count)
            await self.cancel(process, new[first : first + count])
        else:
            await self.cancel(process, rng.sample(new, count))

    def _node(self, process):
        if process not in self._deployment.nodes:
            raise NodeClosed(f"{process.name} has ended")
        return self._deployment.nodes[process]

    async def list_jobs(self, process):
        listed = await self._node(process).pending(GROUP)
        sent_jobs = (sent for sent in self._history.sent if sent.is_job)
        known = {(sent.id, sent.topic): sent for sent in sent_jobs} if listed else {}
        jobs = []
        for job in listed:
            if (job.id, job.topic) in known:
                jobs.append(known[job.id, job.topic])
            else:
                self._violate("pending jobs were published", process, f"lists {job}")
        return jobs

    async def read(self, process, jobs):
        """Check that a node shows what was published under each ID, and only if it may read it."""
        history = self._history
        unread = {sent.id: sent for sent in jobs}
        try:
            messages = await self._node(process).read_jobs(GROUP, list(unread))
        except NotAllowed as error:
            history.counts["read_jobs NotAllowed"] += 1
            if not any(sent.id in history.audiences for sent in jobs):
                self._violate("pending jobs can be read", process, f"gets the error: {error}")
            return
        history.counts["jobs read"] += len(messages)
        for message in messages:
            sent = unread.pop(message.id, None)
            if sent is None or (message.topic, message.payload) != (sent.topic, payload_of(sent)):
                self._violate("intact", process, f"reads a wrong job as {message.id}")
            elif process.identity not in history.audiences.get(sent.id, [process.identity]):
                self._violate("secret", process, f"reads {sent}")
        for sent in await self.list_jobs(process) if unread else ():
            if sent.id in unread:
                self._violate("pending jobs can be read", process, f"skips {sent}")

    async def cancel(self, process, jobs):
        await self._cancel(process, jobs, [sent.id for sent in jobs])

    async def cancel_all(self, process):
        """Cancel without IDs, which names the jobs in the node's record at that instant.

        A listing would not do, because more jobs can arrive while it reads the store.
        """
        keeper = self._node(process)._job_store(GROUP)
        pending = (await keeper.jobs.group(GROUP)).pending()
        jobs = [
            sent
            for sent in self._history.sent
            if sent.is_job
            and sent.id is not None
            and pending.inside((member_key(sent.id.origin), sent.id.epoch), [(sent.id.seq,) * 2])
        ]
        self._history.counts["cancellations of all jobs"] += 1
        await self._cancel(process, jobs, None)

    async def _cancel(self, process, jobs, ids):
        deployment, history = self._deployment, self._history
        node = self._node(process)
        numbers = sorted(sent.number for sent in jobs)
        deployment.log(f"{process.name} cancels {'all of ' if ids is None else ''}{numbers}")
        cancellation = Cancellation(process, deployment.now())
        for sent in jobs:
            history.cancellations.setdefault(sent, []).append(cancellation)
        try:
            count = await node.cancel_pending(GROUP, ids)
        except (NotCovered, NodeClosed) as error:
            deployment.log(f"{process.name} gets the error: {error}")
            history.counts[f"cancel_pending {type(error).__name__}"] += 1
            return
        if process not in deployment.nodes:
            return
        deployment.log(f"{process.name} has canceled {count} of {numbers}")
        history.counts["cancel_pending ok"] += 1
        history.counts["canceled jobs"] += count
        if count > len(jobs):
            self._violate("cancellations are counted", process, f"counts {count} for {numbers}")
        elif count == len(jobs):
            cancellation.confirmed_at = deployment.now()

    def _violate(self, invariant, process, text):
        if process in self._deployment.nodes:
            at = self._deployment.now()
            self._history.violations.append((invariant, f"{process.name} at {at:.3f} {text}"))
