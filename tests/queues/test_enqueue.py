"""`Queue` on nodes: what `enqueue` promises with and without keepers, and when it refuses."""

import asyncio
import contextlib
import datetime
import math
import time

import attrs
import pytest

from plumtree_quic import (
    ConfigError,
    GiveUp,
    MemoryStore,
    Message,
    MessageTooLarge,
    NotAllowed,
    NotCovered,
    NotSent,
    PlumtreeConfig,
    Queue,
)
from plumtree_quic.driver.persistence import Persistence
from plumtree_quic.messages.delays import DUE_HEADER
from plumtree_quic.queues import enqueuer
from plumtree_quic.security import certs
from plumtree_quic.testing import cluster
from tests.rigs.copies import Disk
from tests.rigs.durable import kept, logged
from tests.rigs.private import virtual

DAY_S = 86_400
CHARGES = Queue("charges", str, publishers="api", workers="billing")
LOCAL = Queue("charges", str, publishers="api", workers="billing", keepers=None)


async def start_worker(net, queue, name="billing", **options):
    """Return a worker, and the list of the jobs that it has run. The job "bad" fails."""
    worker = net.node(name)
    ran = []

    @queue.worker(worker, **options)
    async def run(job: str) -> None:
        ran.append(job)
        if job == "bad":
            raise GiveUp("declined")

    await worker.start()
    return worker, ran


@contextlib.asynccontextmanager
async def shop(queue=CHARGES, **settings):
    """Yield a cluster that is past its startup, its keepers, a publisher, and the jobs that ran."""
    async with cluster(0, config=PlumtreeConfig.lan(**settings)) as net:
        keepers = await net.keepers(queue) if queue.keepers else []
        _, ran = await start_worker(net, queue)
        api = net.node("api")
        await api.start()
        await asyncio.sleep(11)
        yield net, keepers, api, ran


# --- arguments ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"name": "charges.*"}, "name="),
        ({"name": "a b"}, "name="),
        ({"name": "jobs/charge"}, "group="),
        ({"group": ""}, "group="),
        ({"publishers": []}, "publishers="),
        ({"publishers": None}, "publishers="),
        ({"publishers": ["api", "/node/*"]}, "publishers="),
        ({"publishers": "api,admin"}, "publishers="),
        ({"workers": "billing#1"}, "workers="),
        ({"workers": ["a", "b"]}, "workers="),
        ({"workers": ".."}, "workers="),
        ({"keepers": "spiffe://shop/node/keeper"}, "keepers="),
        ({"copies": 0}, "copies="),
        ({"copies": True}, "copies="),
        ({"copies": 2, "keepers": None}, "copies requires keepers"),
    ],
)
def test_invalid_declaration_is_rejected(change, text):
    arguments = {"name": "charges", "kind": str, "publishers": "api", "workers": "billing"}
    with pytest.raises(ConfigError, match=text):
        Queue(**arguments | change)


@pytest.mark.slow
@virtual
async def test_invalid_call_is_rejected_before_anything_is_sent():
    now = datetime.datetime.fromtimestamp(time.time(), datetime.UTC)
    delays = (math.nan, True, False, "5")
    in_a_day = int(time.time()) + DAY_S
    own_times = ("tomorrow", str(in_a_day), str(1000 * in_a_day), 1)
    mistakes = [
        *(({"delay": each}, "delay=") for each in delays),
        *(({"delay": each}, "at most 7 days") for each in (7 * DAY_S + 1, 1e308, math.inf)),
        ({"at": now + datetime.timedelta(days=8)}, "at most 7 days"),
        ({"at": now.replace(tzinfo=None)}, "time zone"),
        ({"at": time.time()}, "time zone"),
        ({"at": now, "delay": 0}, "cannot be combined"),
        *(({"headers": {DUE_HEADER: each}}, "reserved") for each in own_times),
        ({"headers": ["a"]}, "headers="),
        ({"headers": {"a": "x" * 1_000}}, "a retry adds its own"),
        ({"timeout": -1}, "timeout="),
    ]
    async with shop() as (net, keepers, api, ran):
        for options, text in mistakes:
            with pytest.raises(ConfigError, match=text):
                await CHARGES.enqueue(api, "job", **options)
        with pytest.raises(ConfigError):
            await CHARGES.enqueue(api, 7)
        with pytest.raises(ConfigError, match="a node or a client"):
            await CHARGES.enqueue("job", api)
        with pytest.raises(MessageTooLarge):
            await CHARGES.enqueue(api, "x" * api.config.max_message_size)
        with pytest.raises(NotAllowed, match="are /node/api, but this node is /node/keeper"):
            await CHARGES.enqueue(keepers[0], "job")
        await net.converged()
        assert ran == []


@virtual
async def test_roles_need_their_identity_and_the_queues_options():
    async with cluster(0) as net:
        api = net.node("api", store=MemoryStore())
        with pytest.raises(ConfigError, match="are /node/billing, but this node is /node/api"):
            CHARGES.worker(api)
        with pytest.raises(ConfigError, match="are /node/keeper, but this node is /node/api"):
            CHARGES.keep(api)
        worker = net.node("billing")
        for name in ("group", "replicas", "durable", "keepers"):
            with pytest.raises(ConfigError, match=f"sets {name} for its workers"):
                CHARGES.worker(worker, **{name: None})


# --- with keepers ---------------------------------------------------------------------------------


@pytest.mark.slow
@virtual
async def test_confirmed_job_outlives_its_publisher_and_a_keeper():
    queue = Queue("jobs/charge", str, publishers="api", workers="billing", group="billing")
    async with cluster(0) as net:
        keepers = await net.keepers(queue, count=2)
        api = net.node("api")
        await api.start()
        job_id = await queue.enqueue(api, "tea", headers={"tenant": "a"}, timeout=None)
        net.crash(api)
        net.crash(keepers[0])
        assert [each.id for each in await keepers[1].pending("billing")] == [job_id]
        _, ran = await start_worker(net, queue)
        await asyncio.sleep(60)
        assert ran == ["tea"]


@pytest.mark.slow
@virtual
async def test_delay_and_time_are_honored():
    async with shop() as (_, _, api, ran):
        now = datetime.datetime.fromtimestamp(time.time(), datetime.UTC)
        await CHARGES.enqueue(api, "at", at=now + datetime.timedelta(seconds=20))
        await CHARGES.enqueue(api, "delay", delay=datetime.timedelta(seconds=10))
        await CHARGES.enqueue(api, "past", at=now - datetime.timedelta(days=20_000))
        await CHARGES.enqueue(api, "week", delay=7 * DAY_S)
        for expected in (["past"], ["past", "delay"], ["past", "delay", "at"]):
            await asyncio.sleep(9)
            assert ran == expected


@pytest.mark.slow
@virtual
async def test_only_the_keepers_count_a_confirmed_job_as_scheduled():
    async with shop() as (_, keepers, api, _):
        await CHARGES.enqueue(api, "later", delay=900)
        await asyncio.sleep(3)
        assert [kept(each).scheduled for each in (api, *keepers)] == [0, 1, 1, 1]
        assert kept(api).next_due_s is None


@pytest.mark.slow
@virtual
async def test_worker_that_stops_after_the_keepers_reports_no_confirmed_sleeping_job_as_lost():
    async with cluster(1) as net:
        keepers = await net.keepers(CHARGES)
        worker, _ = await start_worker(net, CHARGES)
        async with net.node("api") as api:
            await CHARGES.enqueue(api, "later", delay=900)
            await asyncio.sleep(5)
        for node in (*keepers, worker):
            await asyncio.sleep(1)
            await node.leave()
        assert worker.stats()["group_dropped_abandoned"] == 0


@virtual
async def test_worker_can_pass_on_the_headers_of_a_delayed_job():
    queue = Queue("steps", int, publishers="billing", workers="billing", keepers=None)
    seen = []
    async with cluster(0) as net:
        node = net.node("billing")

        @queue.worker(node)
        async def step(number: int, message: Message) -> None:
            seen.append(set(message.headers))
            if number:
                await queue.enqueue(node, number - 1, headers=message.headers)

        await node.start()
        await queue.enqueue(node, 1, delay=5, headers={"tenant": "a"})
        await asyncio.sleep(10)
        assert seen == [{"tenant", DUE_HEADER}, {"tenant"}]


@pytest.mark.slow
@virtual
async def test_too_few_keepers_is_not_sent_but_silent_keepers_are_unknown():
    async with shop() as (net, keepers, api, ran):
        with net.partition(*keepers), pytest.raises(NotCovered, match="may still run"):
            await CHARGES.enqueue(api, "cut off", timeout=1)
        await net.converged()
        for keeper in keepers[1:]:
            await keeper.leave()
            await keeper.shutdown()
        await asyncio.sleep(1)
        started_at = time.monotonic()
        with pytest.raises(NotSent, match=r"needs 2 running instances of /node/keeper.* sees 1"):
            await CHARGES.enqueue(api, "too few")
        assert time.monotonic() == started_at
        await net.keepers(CHARGES, count=1)
        await CHARGES.enqueue(api, "enough")
        await net.converged()
        assert ran == ["cut off", "enough"]


@virtual
async def test_new_node_waits_for_its_keepers_within_one_timeout():
    async with cluster(0) as net:
        api = net.node("api")
        with pytest.raises(NotSent, match="not running"):
            await CHARGES.enqueue(api, "early")
        await api.start()
        with pytest.raises(NotSent, match="sees 0"):
            await CHARGES.enqueue(api, "impatient", timeout=1)
        call = asyncio.create_task(CHARGES.enqueue(api, "patient"))
        await asyncio.sleep(2)
        keepers = await net.keepers(CHARGES)
        job_id = await call
        assert [each.id for each in await keepers[0].pending("charges")] == [job_id]


@virtual
async def test_timeout_covers_the_wait_and_the_confirmation_together():
    async with cluster(0) as net:
        api = net.node("api")
        await api.start()
        started_at = time.monotonic()
        call = asyncio.create_task(CHARGES.enqueue(api, "job", timeout=5))
        await asyncio.sleep(3)
        for name in ("keeper#1", "keeper#2"):
            await net.node(name).start()  # they declare nothing, so they never confirm
        with pytest.raises(NotCovered):
            await call
        assert time.monotonic() - started_at == pytest.approx(5, abs=0.1)


@pytest.mark.slow
@virtual
async def test_stalled_disk_tells_a_sent_job_from_an_unsent_one():
    async with shop() as (net, _, _, ran):
        disk = Disk()
        api = net.node("api#2", store=disk)
        await api.start()
        await CHARGES.enqueue(api, "first")
        disk.stall()
        with pytest.raises(NotCovered, match=r"was sent.*not yet stored"):
            await CHARGES.enqueue(api, "sent", timeout=1)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Persistence, "is_backlogged", True)
            await asyncio.sleep(1)
            with pytest.raises(NotSent, match="send buffer"):
                await CHARGES.enqueue(api, "unsent", timeout=1)
        disk.resume()
        await net.converged()
        assert ran == ["first", "sent"]


@pytest.mark.slow
@virtual
async def test_stopping_node_tells_a_sent_job_from_an_unsent_one():
    async with shop() as (net, keepers, api, _):
        with net.partition(*keepers):
            call = asyncio.create_task(CHARGES.enqueue(api, "sent", timeout=None))
            await asyncio.sleep(0.5)
            await api.drain()
            with pytest.raises(NotSent, match="draining"):
                await CHARGES.enqueue(api, "unsent")
            await api.shutdown()
            with pytest.raises(NotCovered, match=r"was sent.*shut down"):
                await call


@pytest.mark.slow
@virtual
async def test_one_callers_timeout_or_cancellation_does_not_pause_the_queue():
    async with shop() as (net, keepers, api, _):
        with net.partition(*keepers):
            with pytest.raises(NotCovered):
                await CHARGES.enqueue(api, "hasty", timeout=0.001)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(CHARGES.enqueue(api, "canceled"), 0.5)
        await CHARGES.enqueue(api, "next")


@pytest.mark.slow
@virtual
async def test_full_keepers_pause_the_queue():
    async with cluster(0) as net:
        for name in ("keeper#1", "keeper#2"):
            keeper = net.node(name, store=Disk(messages_max=20))
            CHARGES.keep(keeper)
            await keeper.start()
        api = net.node("api")
        await api.start()
        with pytest.raises(NotCovered, match="outbox is full"):  # noqa: PT012
            for _ in range(2_000):
                await CHARGES.enqueue(api, "job")
        with pytest.raises(NotSent, match=r"refused another job.*outbox is full"):
            await CHARGES.enqueue(api, "paused")
        _, ran = await start_worker(net, CHARGES)
        await asyncio.sleep(enqueuer.PAUSE_S + 5)
        await CHARGES.enqueue(api, "resumed")
        await net.converged()
        assert set(ran) == {"job", "resumed"}


# --- delays ---------------------------------------------------------------------------------------


@pytest.mark.slow
@virtual
async def test_delay_must_end_before_the_certificate_does(monkeypatch):
    async with cluster(0) as net:
        monkeypatch.setattr(certs, "LEAF_DAYS", 3)
        api = net.node("api")
        await api.start()
        await LOCAL.enqueue(api, "job", delay=3 * DAY_S - 3_900)
        with pytest.raises(ConfigError, match=r"at most 70 hours, because.*certificate expires"):
            await LOCAL.enqueue(api, "job", delay=3 * DAY_S - 3_500)
        await asyncio.sleep(400)
        with pytest.raises(ConfigError, match="certificate expires"):
            await LOCAL.enqueue(api, "job", delay=3 * DAY_S - 3_900)
        api._runtime._clock_offset_s += 2.9 * DAY_S
        await LOCAL.enqueue(api, "job", delay=23 * 3_600)
        with pytest.raises(ConfigError, match="at most 23 hours"):
            await LOCAL.enqueue(api, "job", delay=23 * 3_600 + 10)


@pytest.mark.slow
@pytest.mark.parametrize("queue", [CHARGES, LOCAL], ids=["keepers", "no keepers"])
@virtual
async def test_too_many_sleeping_jobs_stop_only_delays(queue):
    async with shop(queue, group_max_messages=400) as (_, _, api, ran):
        count = 0
        with pytest.raises(NotSent, match="too many of its jobs are waiting"):  # noqa: PT012
            while count < 100:
                await queue.enqueue(api, "later", delay=30)
                count += 1
                await asyncio.sleep(0.1)
        await queue.enqueue(api, "now")
        await asyncio.sleep(45)
        assert count >= 50
        assert ran == ["now"] + ["later"] * count
        await queue.enqueue(api, "again", delay=1)


@pytest.mark.slow
@virtual
async def test_letters_replays_and_retries_of_a_delayed_job_are_not_checked(monkeypatch):
    async with cluster(0) as net:
        keepers = await net.keepers(CHARGES)
        _, ran = await start_worker(net, CHARGES, dead_letter="failed")
        api = net.node("api")
        await api.start()
        letters = api.subscribe("failed")
        await CHARGES.enqueue(api, "bad", delay=5)
        monkeypatch.setattr(enqueuer, "MAX_DELAY_S", -math.inf)
        with pytest.raises(ConfigError):
            await CHARGES.enqueue(api, "refused", delay=5)
        letter = await anext(letters)
        assert DUE_HEADER in letter.headers
        await asyncio.sleep(10)
        assert await keepers[0].retry_failed("charges") == 1
        await api.replay(letter, topics="charges")
        await asyncio.sleep(10)
        assert ran == ["bad"] * 3


@virtual
async def test_delayed_job_shares_its_bundle_only_with_little_else():
    async with shop(LOCAL) as (_, _, api, _):
        await LOCAL.enqueue(api, "first")
        await asyncio.sleep(1)

        async def bundle_count(*calls):
            before = api.stats()["bundles_built"]
            await asyncio.gather(*calls)
            await asyncio.sleep(1)
            return api.stats()["bundles_built"] - before

        def large():
            return api.broadcast(bytes(20_000), "other")

        assert await bundle_count(large(), LOCAL.enqueue(api, "job", delay=60), large()) == 3
        assert await bundle_count(large(), LOCAL.enqueue(api, "job"), large()) == 1
        for job in ("small", "x" * 1_000):
            assert await bundle_count(*(LOCAL.enqueue(api, job, delay=60) for _ in range(70))) <= 5


# --- without keepers ------------------------------------------------------------------------------


@pytest.mark.slow
@virtual
async def test_jobs_wait_in_memory_for_a_worker_that_has_never_run(caplog):
    async with cluster(0) as net:
        api = net.node("api")
        await api.start()
        await LOCAL.enqueue(api, "now")
        await LOCAL.enqueue(api, "bad")
        await LOCAL.enqueue(api, "later", delay=1_000)
        assert caplog.text.count("only in this node's memory") == 1
        await asyncio.sleep(900)  # far longer than the message cache lasts
        assert len(await api.pending("charges")) == 3
        _, ran = await start_worker(net, LOCAL)
        await asyncio.sleep(60)
        assert ran == ["now", "bad"]
        await asyncio.sleep(60)
        assert ran == ["now", "bad", "later"]
        assert await api.pending("charges") == []
        assert await api.retry_failed("charges") == 1
        await net.converged()
        assert ran[3:] == ["bad"]


@virtual
async def test_publisher_that_stops_with_the_only_copy_raises():
    async with cluster(0) as net:
        with pytest.raises(NotCovered, match="1 of group 'charges'"):
            async with net.node("api") as api:
                await LOCAL.enqueue(api, "job")


@virtual
async def test_running_worker_holds_the_job_before_a_diskless_publisher_returns(caplog):
    async with shop(LOCAL) as (net, _, api, ran):
        await LOCAL.enqueue(api, "bad")
        with net.partition(api), pytest.raises(NotCovered, match=r"no worker .* has confirmed"):
            await LOCAL.enqueue(api, "cut off", timeout=1)
        await net.converged()
        await LOCAL.enqueue(api, "later", delay=30)
        net.crash(api)
        await asyncio.sleep(40)
        assert ran == ["bad", "cut off", "later"]
        assert "only in this node's memory" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("place", ["memory", "memory store", "disk", "keepers"])
@virtual
async def test_first_job_that_sleeps_only_in_memory_logs_the_remedy(caplog, place):
    queue = CHARGES if place == "keepers" else LOCAL
    async with cluster(0) as net:
        if place == "keepers":
            await net.keepers(queue, count=2)
        worker = net.node("billing")

        @queue.worker(worker, retry_for=60)
        async def run(job: str, message: Message) -> None:
            if job == "flaky" and message.attempt < 3:
                raise ConnectionError

        await worker.start()
        api = net.node("api", store={"memory store": MemoryStore(), "disk": Disk()}.get(place))
        await api.start()
        await queue.enqueue(api, "prompt", delay=0)
        await asyncio.sleep(3)
        assert logged(caplog, "queue.sleeps_in_memory") == []
        for _ in range(2):
            await queue.enqueue(api, "later", delay=1)
            await queue.enqueue(api, "flaky")
        await asyncio.sleep(5)
        subjects = [each.split()[0] for each in logged(caplog, "queue.sleeps_in_memory")]
        assert subjects == (["queue", "group"] if "memory" in place else [])


@pytest.mark.parametrize("has_run", [False, True])
@virtual
async def test_last_worker_knows_that_a_diskless_publisher_took_nothing_along(caplog, has_run):
    async with cluster(1) as net:
        worker, _ = await start_worker(net, LOCAL)
        await worker.ready()
        async with net.node("api") as api:
            await LOCAL.enqueue(api, "later", delay=30)
            await asyncio.sleep(2)
        await asyncio.sleep(40 if has_run else 5)
        await worker.leave()
        assert worker.stats()["group_dropped_abandoned"] == (not has_run)
        await worker.shutdown()
        assert "will run again" not in caplog.text


@virtual
async def test_jobs_on_the_publishers_disk_need_no_worker_and_survive_its_crash(caplog):
    async with cluster(0) as net:
        disk = Disk()
        api = net.node("api", store=disk)
        await api.start()
        await LOCAL.enqueue(api, "job")
        net.crash(api)
        await api.wait_closed()
        await net.node("api", store=disk).start()
        _, ran = await start_worker(net, LOCAL)
        await asyncio.sleep(30)
        assert ran == ["job"]
        assert "only in this node's memory" not in caplog.text


@virtual
async def test_full_publisher_refuses_instead_of_evicting():
    config = PlumtreeConfig.lan()
    config = attrs.evolve(config, storage=attrs.evolve(config.storage, max_messages=20))
    async with cluster(0, config=config) as net:
        api = net.node("api")
        await api.start()
        count = 0
        with pytest.raises(NotSent, match="no room"):  # noqa: PT012
            while count < 2_000:
                await LOCAL.enqueue(api, str(count))
                count += 1
        _, ran = await start_worker(net, LOCAL)
        await asyncio.sleep(30)
        assert ran == [str(number) for number in range(count)]


@virtual
async def test_mistyped_workers_can_be_corrected_but_displace_no_running_ones():
    mistyped = Queue("charges", str, publishers="api", workers="biling", keepers=None)
    async with cluster(0) as net:
        _, ran = await start_worker(net, LOCAL)
        api = net.node("api", store=Disk())
        await api.start()
        await mistyped.enqueue(api, "first")
        await LOCAL.enqueue(api, "second")
        await net.converged()
        assert ran == ["first", "second"]
        with pytest.raises(ConfigError, match=r"for /node/billing.*for /node/biling"):
            await mistyped.enqueue(api, "third")


@virtual
async def test_publishers_own_declaration_is_never_replaced():
    async with cluster(0) as net:
        api = net.node("api", store=MemoryStore())
        api.keep_for("charges", topics=["charges", "refunds"], replicas="/node/*")
        api.keep_for("mail", topics="mail", replicas="/node/other")
        await api.start()
        await LOCAL.enqueue(api, "job")
        await api.broadcast(b"refund", "refunds")
        assert len(await api.pending("charges")) == 2
        mail = Queue("mail", str, publishers="api", workers="mailer", keepers=None)
        with pytest.raises(ConfigError, match="other topics or replicas"):
            await mail.enqueue(api, "job")
