"""A private retry is for its original readers and its group's declared workers, and nobody else."""

import asyncio
import contextlib
from collections import Counter

import pytest

from plumtree_quic import GiveUp, NotAllowed
from plumtree_quic.api.dead_letters import SOURCE_TOPIC_HEADER
from plumtree_quic.driver.auth import sealer
from plumtree_quic.messages.keys import KeyRequest
from plumtree_quic.queues.protocol.job_store import refusals
from plumtree_quic.testing import cluster
from tests.rigs import inside
from tests.rigs.copies import Disk
from tests.rigs.private import policy_text, quiet_config, read_rule, take_all, virtual

pytestmark = pytest.mark.slow

TOPIC = "pay.eu"
KEEPER = "/node/keeper"
LARGE_BYTES = 70_000
SETTLE_S = 8.0


class Queue:
    """Runs a group whose `read` rules change. `calls` counts the jobs that each group handles."""

    def __init__(self, net, policy):
        self._net = net
        self._policy = policy
        self.nodes = []
        self.calls = Counter()
        self.is_declining = False

    def allow(self, *readers, denied=(), more=""):
        more += read_rule(denied, kind="deny") if denied else ""
        self._policy.write_text(policy_text(readers, more))
        for node in self.nodes:
            node.reload_policy()

    async def start(self, name, prepare=lambda _: None, **options):
        config = quiet_config(max_message_size=1 << 20)
        node = self._net.node(name, config=config, policy=self._policy, **options)
        prepare(node)
        await node.start()
        self.nodes.append(node)
        await asyncio.sleep(3)
        return node

    async def stop(self, node):
        self.nodes.remove(node)
        await node.shutdown()

    async def keeper(self, name="keeper#1", store=None, publishers="/node/web", **replicas):
        def declare(node):
            for group, workers in (replicas or {"billing": "billing"}).items():
                node.keep_for(
                    group, topics=TOPIC, replicas=f"/node/{workers}", publishers=publishers
                )

        return await self.start(name, declare, store=store or Disk())

    async def worker(self, name="billing", group="billing", keepers=KEEPER, topics=TOPIC):
        async def handle(message):
            if self.is_declining:
                raise GiveUp("declined")
            self.calls[group, int(message.payload)] += 1

        options = {"group": group, "durable": True, "keepers": keepers}
        return await self.start(name, lambda node: node.subscriber(topics, handle, **options))

    async def publish(self, web=None, copies=1, headers=None):
        """Publish the small job 0 and the large job 1. A new publisher stops afterward."""
        node = web or await self.start("web")
        for payload in (b"0", b"1".ljust(LARGE_BYTES)):
            receipt = await node.broadcast(payload, TOPIC, headers=headers)
            if copies:
                await receipt.kept_by(KEEPER, group="billing", copies=copies)
        if web is None:
            await self.stop(node)

    async def retry(self, node, group="billing"):
        """Retry both jobs. If they are pending, fail them first, as refusals would in minutes."""
        record = node._runtime.queues.job_store.directory.declared.get(group)
        for stream, seqs in record.pending.clone().items() if record else ():
            record.finish(stream, seqs.ranges(), seqs.ranges())
        assert await node.retry_failed(group) == 2
        await asyncio.sleep(SETTLE_S)

    async def assert_done(self, *keepers, groups=("billing",)):
        assert self.calls == {(group, number): 1 for group in groups for number in (0, 1)}
        for node in keepers:
            for group in groups:
                assert (await node.pending(group), await node.failed(group)) == ([], [])


@pytest.fixture
def open_queue(tmp_path):
    @contextlib.asynccontextmanager
    async def run(*readers, **rules):
        async with cluster(0) as net:
            queue = Queue(net, tmp_path / "policy.toml")
            queue.allow(*readers, **rules)
            yield queue
            for node in queue.nodes:
                net.crash(node)

    return run


def keys_of(node):
    return {key.ref for key in inside.driver(node).keyring}


async def is_refused(node, holder, refs):
    """Ask for keys directly. Return whether the holder refuses each one, and none is held."""
    before = holder.stats()
    for ref in refs:
        inside.send(node, holder.id, KeyRequest(*ref))
    await asyncio.sleep(1)
    after = holder.stats()
    granted, refused = (
        after[name] - before[name] for name in ("topic_keys_granted", "topic_keys_refused")
    )
    return granted == 0 < len(refs) <= refused and not refs & keys_of(node)


@pytest.mark.threat("policy")
@pytest.mark.parametrize(
    ("replicas", "before", "after", "outsider"),
    [
        ("billing", {}, ["billing", "audit"], "audit"),
        ("billing", {}, ["*"], "audit"),
        ("b*", {}, ["*ing", "audit"], "shipping"),
        ("*", {}, ["billing", "audit"], None),
        ("billing", {"allowed": "*", "denied": ["b*"]}, ["*"], "backup"),
    ],
    ids=["names", "policy pattern", "both patterns", "replicas pattern", "deny rule"],
)
@virtual
async def test_retry_is_readable_by_declared_workers_but_no_other_new_reader(
    open_queue, replicas, before, after, outsider
):
    """A retry is readable by the declared workers, and by no other reader that was added since."""
    original = ("keeper", "archive", before.get("allowed", "keeper"))
    async with open_queue(*original, denied=before.get("denied", ())) as queue:
        keeper = await queue.keeper(billing=replicas)
        archive = await queue.start("archive")
        await queue.publish()
        old_keys = keys_of(keeper)
        queue.allow("keeper", "archive", *after)
        worker = await queue.worker()
        other = await queue.start(outsider or "stranger")
        at_archive, at_other = (node.subscribe("pay.*") for node in (archive, other))
        await queue.retry(keeper)

        await queue.assert_done(keeper)
        assert [len(await take_all(each)) for each in (at_archive, at_other)] == [2, 0]
        assert other.stats()["sealed_unreadable"] == 0
        assert not old_keys & keys_of(worker)
        # Neither a later rule nor a holder's own makes it a reader of the retry.
        queue.allow("*")
        for holder in (keeper, worker):
            assert await is_refused(other, holder, keys_of(keeper) - old_keys)
        assert await is_refused(worker, keeper, old_keys)


@pytest.mark.threat("policy")
@virtual
async def test_declared_worker_that_the_policy_denies_cannot_read_a_retry(open_queue):
    """A declared worker that the policy denies gets no key for a retry, even if allowed later."""
    async with open_queue("keeper") as queue:
        keeper = await queue.keeper(billing="billing-*")
        await queue.publish()
        queue.allow("keeper", "billing-*", denied=["billing-old"])
        await queue.worker("billing-new")
        old = await queue.start("billing-old")
        await queue.retry(keeper)
        await queue.assert_done(keeper)
        queue.allow("keeper", "billing-*")
        assert await is_refused(old, keeper, keys_of(keeper))


@pytest.mark.parametrize("max_keys", [256, 0], ids=["own keys", "shared keys"])
@virtual
async def test_key_of_a_retry_opens_no_other_message(open_queue, max_keys, monkeypatch):
    monkeypatch.setattr(sealer, "MAX_SINGLE_TOPIC_KEYS", max_keys)
    async with open_queue("keeper") as queue:
        keeper = await queue.keeper()
        await queue.publish()
        queue.allow("keeper", "billing")
        await queue.worker()
        old_keys = keys_of(keeper)
        await queue.retry(keeper)
        (retry_key,) = keys_of(keeper) - old_keys
        await keeper.broadcast(b"2", TOPIC)  # for the same readers
        await asyncio.sleep(1)
        assert len(keys_of(keeper) - old_keys - {retry_key}) == 1


@pytest.mark.parametrize("readers", [("web",), ("biling",)], ids=["reader", "not a reader"])
@virtual
async def test_publisher_that_declares_the_group_repairs_it(open_queue, readers):
    async with open_queue(*readers) as queue:
        web = await queue.keeper("web", publishers=None)
        await queue.publish(web, copies=0)
        queue.allow("billing", *{"web"}.intersection(readers))
        await queue.worker(keepers=None)
        await queue.retry(web)
        await queue.assert_done(web)


@virtual
async def test_retry_of_a_retry_runs_from_another_keeper_after_restarts(open_queue):
    async with open_queue("keeper") as queue:
        disks = {"keeper#1": Disk(), "keeper#2": Disk()}
        first, second = [await queue.keeper(name, disk) for name, disk in disks.items()]
        await queue.publish(copies=2)
        queue.allow("keeper", "billing")
        await queue.stop(first)
        first = await queue.keeper("keeper#1", disks["keeper#1"])
        queue.is_declining = True
        worker = await queue.worker()
        await queue.retry(first)
        assert worker.stats()["topic_keys_fetched"] == 1

        await queue.stop(first)
        async with asyncio.timeout(60):
            while {job.id.origin for job in await second.failed("billing")} != {first.id}:
                await asyncio.sleep(1)
        await queue.stop(worker)
        await queue.retry(second)
        await queue.stop(second)
        second = await queue.keeper("keeper#2", disks["keeper#2"])
        queue.is_declining = False
        await queue.worker()
        await asyncio.sleep(SETTLE_S)
        await queue.assert_done(second)


@virtual
async def test_refused_jobs_fail_and_another_keeper_delivers_their_retry(open_queue, monkeypatch):
    monkeypatch.setattr(refusals, "CHECK_INTERVAL_S", 70.0)
    async with open_queue("keeper") as queue:
        first, second = [await queue.keeper(f"keeper#{number}") for number in (1, 2)]
        await queue.publish(copies=2)
        queue.allow("keeper", "billing")
        worker = await queue.worker()
        await asyncio.sleep(220)
        assert (len(await first.failed("billing")), queue.calls) == (2, {})
        await queue.stop(worker)
        await queue.retry(first)
        await queue.stop(first)
        await queue.worker()
        await asyncio.sleep(SETTLE_S)
        await queue.assert_done(second)


@virtual
async def test_retry_before_the_keeper_has_the_rule_can_be_repeated(open_queue):
    async with open_queue("keeper") as queue:
        keeper = await queue.keeper()
        await queue.publish()
        await queue.worker(topics="pay.*")
        await queue.retry(keeper)
        queue.allow("keeper", "billing")
        await asyncio.sleep(SETTLE_S)
        assert not queue.calls
        await queue.retry(keeper)
        await queue.assert_done(keeper)


@virtual
async def test_retry_does_not_fail_in_another_group_that_cannot_read_it(open_queue):
    groups = ("billing", "mail")
    async with open_queue("keeper") as queue:
        keepers = [await queue.keeper(f"keeper#{n}", billing="billing", mail="mail") for n in "12"]
        await queue.publish(copies=2)
        queue.allow("keeper", "audit", *groups)
        await queue.worker("audit", group="audit", keepers=None)
        for name in groups:
            await queue.worker(name, group=name)
        for name in groups:
            await queue.retry(keepers[0], name)
        await asyncio.sleep(SETTLE_S)
        await queue.assert_done(*keepers, groups=groups)
        assert await keepers[0].pending("audit") == []


@pytest.mark.threat("policy")
@virtual
async def test_group_that_is_only_advertised_gains_no_reader(open_queue):
    """A new reader that advertises a group does not get the key of that group's retries."""
    async with open_queue("web", "billing") as queue:
        queue.is_declining = True
        web = await queue.start("web")
        await queue.worker(keepers=None)
        await queue.publish(web, copies=0)
        await asyncio.sleep(SETTLE_S)
        queue.allow("web", "billing", "audit")
        audit = await queue.worker("audit", keepers=None)
        await queue.retry(web)
        assert await is_refused(audit, web, keys_of(web))


@virtual
async def test_topic_that_is_not_declared_gains_no_reader(open_queue):
    async with open_queue("web", "billing-1") as queue:
        queue.is_declining = True
        web = await queue.keeper("web", publishers=None, billing="billing-*")
        await queue.worker("billing-1", keepers=None, topics="pay.*")
        await web.broadcast_many([b"0", b"1"], "pay.us")
        await asyncio.sleep(SETTLE_S)
        queue.allow("web", "billing-*")
        added = await queue.start("billing-2")
        await queue.retry(web)
        assert await is_refused(added, web, keys_of(web))


@pytest.mark.threat("policy")
@pytest.mark.parametrize("may_read_source", [False, True])
@virtual
async def test_retry_of_a_dead_letter_needs_read_on_its_source(open_queue, may_read_source):
    """A worker that was added later reads a retried dead letter only if it may read its source."""
    async with open_queue("keeper", more=read_rule(["keeper"], "hr.**")) as queue:
        keeper = await queue.keeper()
        await queue.publish(headers={SOURCE_TOPIC_HEADER: "hr.new"})
        readers = ["keeper", "billing"] if may_read_source else ["keeper"]
        queue.allow("keeper", "billing", more=read_rule(readers, "hr.**"))
        worker = await queue.worker()
        await queue.retry(keeper)
        if may_read_source:
            await queue.assert_done(keeper)
        else:
            assert await is_refused(worker, keeper, keys_of(keeper))


@virtual
async def test_job_that_nobody_may_read_stays_listed(open_queue):
    async with open_queue("biling") as queue:
        web = await queue.keeper("web", publishers=None)
        await queue.publish(web, copies=0)
        queue.allow("audit")
        await queue.worker(keepers=None, topics="pay.*")
        with pytest.raises(NotAllowed, match=r"2 of 2 failed jobs .* stay listed"):
            await queue.retry(web)
