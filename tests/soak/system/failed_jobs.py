"""An operator who lists the failed jobs of each outbox, and retries or discards them."""

import asyncio
import contextlib

from plumtree_quic import ConfigError, NodeClosed
from tests.soak.system.history import GROUP, Listing, Resolution
from tests.soak.system.pauses import owned_by
from tests.soak.system.plan import KEEPERS

INTERVAL_S = 2.5


class Operator:
    """Looks after every process that publishes jobs for a durable group, or declares it.

    Attributes:
        resolved_share: the share of the listed jobs that it acts on in one visit.
    """

    def __init__(self, deployment):
        self._deployment = deployment
        self._history = deployment.history
        self._rng = deployment.plan.rng("operator")
        self.resolved_share = self._rng.choice((0.05, 0.3))
        deployment.after_start.append(self._attend)

    def _attend(self, process, node):
        plan = self._deployment.plan
        if plan.declares(process.name) or ("durable" in plan and process.role == "api"):
            self._deployment.spawn(self._visit_regularly(process, node))

    async def _visit_regularly(self, process, node):
        with contextlib.suppress(NodeClosed), owned_by(process):
            await asyncio.sleep(INTERVAL_S)
            while process in self._deployment.nodes:
                if process.is_serving and self._may_have_jobs(process):
                    await self._visit(process, node)
                await asyncio.sleep(INTERVAL_S)

    def _may_have_jobs(self, process):
        """A listing starts a node's keeper, which a publisher must do by itself."""
        history = self._history
        has_published = any(sent.publisher is process for sent in reversed(history.sent))
        return has_published or history.plan.has_store(process.name)

    async def _visit(self, process, node):
        jobs = await self._list(process, node)
        if process.name in KEEPERS[1:]:
            return  # retries on two keepers would both run
        chosen = [sent for sent in jobs if self._rng.random() < self.resolved_share]
        if not chosen:
            return
        # A job is either retried or replayed from its dead letter, and the witness has the letters.
        is_retry = self._rng.random() < 0.7 and "dead_letters" not in self._history.plan
        verb = "retries" if is_retry else "discards"
        numbers = [sent.number for sent in chosen]
        self._deployment.log(f"{process.name} {verb} {numbers}")
        self._history.counts[f"{verb} of failed jobs"] += len(chosen)
        now = self._deployment.now
        resolutions = [Resolution(sent, process, now(), is_retry=is_retry) for sent in chosen]
        self._history.resolutions += resolutions
        sent_count = len(self._history.sent)
        resolve = node.retry_failed if is_retry else node.discard_failed
        count = await resolve(GROUP, [sent.id for sent in chosen])
        if process not in self._deployment.nodes:
            return
        for resolution in resolutions:
            resolution.ended_at = now()
        retries = [
            sent
            for sent in self._history.sent[sent_count:]
            if sent.original and sent.publisher is process
        ]
        for sent in retries:
            sent.accepted_at = now()
        if count != len(chosen) or len(retries) != count * is_retry:
            text = f"{process.name} {verb} {numbers}: {count} counted, {len(retries)} published"
            self._history.violations.append(("retries and discards are counted", text))

    async def _list(self, process, node):
        try:
            listed = await node.failed(GROUP)
        except ConfigError:
            if self._history.plan.declares(process.name):
                raise
            listed = []  # it does not know the group
        known = {(sent.id, sent.topic): sent for sent in self._history.sent} if listed else {}
        jobs = []
        for job in listed:
            if (job.id, job.topic) in known:
                jobs.append(known[job.id, job.topic])
            else:
                self._history.violations.append(("listed jobs have failed", f"unknown {job}"))
        listing = Listing(process, self._deployment.now(), jobs, node.health().reasons)
        self._history.listings.append(listing)
        return jobs
