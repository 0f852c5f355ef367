"""`run_in_virtual_time`: running an application's tests on a simulated clock."""

import asyncio
import datetime
import queue
import random
import threading
import time
import traceback

import pytest
import time_machine

from plumtree_quic import (
    ConfigError,
    Delegate,
    LocalProtocolError,
    MemoryStore,
    Node,
    PlumtreeConfig,
    SqliteStore,
    StorageConfig,
    TimedOut,
)
from plumtree_quic.config import SyncConfig
from plumtree_quic.node.join import UNRESPONSIVE_SEEDS_WARNING_S
from plumtree_quic.security.pki.identity import NOT_ADMITTED
from plumtree_quic.testing import cluster, fake_nodes, run_in_virtual_time
from tests.rigs import inside
from tests.rigs.site import ALLOW_ALL
from tests.rigs.waiting import WAIT_S, until


class Prices:
    def __init__(self, node):
        self.cached = {"coffee": 4.20}
        node.subscriber("prices.changed", self.invalidate, on_gap=self.cached.clear)

    async def invalidate(self, message):
        self.cached.pop(message.payload.decode(), None)


async def partition_and_heal(seconds=0.5):
    async with cluster(3) as net:
        shop, admin, _ = net
        prices = Prices(shop)
        with net.partition(shop):
            await admin.broadcast(b"coffee", "prices.changed")
            await asyncio.sleep(seconds)
            assert prices.cached
        await net.converged()
        assert not prices.cached


@pytest.mark.slow
@pytest.mark.parametrize("run", [asyncio.run, run_in_virtual_time])
def test_same_test_passes_in_real_and_virtual_time(run):
    run(partition_and_heal())


@pytest.mark.slow
def test_partition_can_outlast_the_message_caches():
    run_in_virtual_time(partition_and_heal(120))


async def observe():
    """Return the deliveries on a lossy network, with their times."""
    seen, started_at = [], time.monotonic()
    async with cluster(3) as net:
        for node in net:

            async def record(message, name=node.id.name):
                seen.append((time.monotonic() - started_at, name, message.payload))

            node.subscriber("numbers", record)
        with net.lose(0.2), net.delay(0.01, net[0]):
            for number in range(10):
                await random.choice(net).broadcast(b"%d" % number, "numbers")
                await asyncio.sleep(random.random())
            await net.converged()
    return seen


@pytest.mark.slow
def test_same_seed_reproduces_a_run():
    first = run_in_virtual_time(observe(), seed=1)
    assert len(first) == 20
    state = random.getstate()
    assert run_in_virtual_time(observe(), seed=1) == first
    assert run_in_virtual_time(observe(), seed=2) != first
    assert random.getstate() == state


async def observe_threads():
    """Return the times of concurrent replies from threaded handlers, on nodes with stores."""
    seen, started_at = [], time.monotonic()
    config = PlumtreeConfig.lan(storage=StorageConfig(enabled=True))
    async with cluster(3, config=config) as net:
        for node in net:
            node.subscriber("numbers", lambda message: len(message.payload))
            node.handler("double", lambda request: 2 * request.payload)
        await net.converged()

        async def call(member, number):
            await net[0].request(member.id, b"%d" % number, handler="double")
            seen.append((time.monotonic() - started_at, member.id.name, number))

        with net.lose(0.2):
            for number in range(20):
                await net[1].broadcast(b"%d" % number, "numbers")
                await asyncio.gather(*(call(member, number) for member in net))
    return seen


@pytest.mark.slow
def test_same_seed_reproduces_a_run_with_threaded_callbacks():
    first = run_in_virtual_time(observe_threads(), seed=1)
    assert len(first) == 60
    for _ in range(2):
        assert run_in_virtual_time(observe_threads(), seed=1) == first


def test_threads_overlap_without_a_start_time(monkeypatch):
    # Longer than the thread waits, so that it would fail if the other had to wait for its turn.
    monkeypatch.setattr("plumtree_quic.testing.executor_jobs.SLOW_AFTER_S", 2 * WAIT_S)
    items = queue.Queue()

    async def hand_over():
        taking = asyncio.to_thread(items.get, timeout=WAIT_S)
        return await asyncio.gather(taking, asyncio.to_thread(items.put, 1))

    assert run_in_virtual_time(hand_over(), start_time=None) == [1, None]


def test_wall_clock_starts_at_start_time_or_else_at_the_real_date():
    async def clocks():
        async with cluster(1) as (node,):
            return time.time(), inside.driver(node).epoch

    first = run_in_virtual_time(clocks(), start_time=2e9)
    assert first[0] == pytest.approx(2e9, abs=10)
    with time_machine.travel(4e9, tick=False):
        assert run_in_virtual_time(clocks(), start_time=2e9) == first
        assert run_in_virtual_time(clocks(), start_time=None)[0] == pytest.approx(4e9, abs=10)


@pytest.mark.parametrize("start_time", ["now", -1.0, float("nan"), float("inf")])
def test_invalid_start_time_is_rejected(start_time):
    with pytest.raises(ConfigError, match="start_time"):
        run_in_virtual_time(asyncio.sleep(0), start_time=start_time)


def test_clock_that_was_imported_in_one_run_works_in_the_next():
    async def import_clock():
        return time.monotonic

    async def measure(clock):
        started_at = clock()
        await asyncio.sleep(5)
        return clock() - started_at

    clock = run_in_virtual_time(import_clock())
    assert run_in_virtual_time(measure(clock)) == pytest.approx(5, abs=0.01)


def test_unresponsive_seed_is_reported_after_a_virtual_delay(caplog):
    async def scenario():
        async with cluster(1) as net:
            env = net.env("shop")
            env["PLUMTREE_SEEDS"] += ",127.0.0.1:1"
            async with Node.from_env(env):
                await asyncio.sleep(UNRESPONSIVE_SEEDS_WARNING_S - 1)
                assert "no response from" not in caplog.text
                await asyncio.sleep(3)
                assert "no response from 1 of 2 seeds" in caplog.text

    run_in_virtual_time(scenario())


def compute(real_s):
    """Take real time, which `time.sleep` would not."""
    threading.Event().wait(real_s)


def test_threads_take_turns_whatever_their_speed():
    steps = []

    def work(name, real_s):
        for step in "12":
            compute(real_s)
            steps.append(name + step)
            time.sleep(0)

    async def scenario():
        await asyncio.gather(asyncio.to_thread(work, "a", 0.02), asyncio.to_thread(work, "b", 0))

    run_in_virtual_time(scenario())
    assert steps == ["a1", "b1", "a2", "b2"]


def test_callbacks_of_a_thread_arrive_at_the_same_times_whatever_its_speed():
    async def scenario(real_s):
        loop = asyncio.get_running_loop()
        times = []

        def work():
            for _ in range(3):
                loop.call_soon_threadsafe(lambda: times.append(len(iterations)))
                compute(real_s)

        def count_iterations():
            iterations.append(None)
            if len(times) < 3:
                loop.call_soon(count_iterations)

        iterations = []
        count_iterations()
        await asyncio.to_thread(work)
        return times

    assert run_in_virtual_time(scenario(0.01)) == run_in_virtual_time(scenario(0))


def test_threads_that_wait_for_each_other_run_together(monkeypatch):
    monkeypatch.setattr("plumtree_quic.testing.executor_jobs.SLOW_AFTER_S", 0.01)
    barrier = threading.Barrier(3)

    async def scenario():
        return await asyncio.gather(*(asyncio.to_thread(barrier.wait, 60) for _ in range(3)))

    assert sorted(run_in_virtual_time(scenario())) == [0, 1, 2]


def test_writing_the_peers_file_takes_no_virtual_time(tmp_path):
    async def end():
        async with cluster(1) as net:
            env = {**net.env("shop"), "PLUMTREE_STATE_DIR": str(tmp_path)}
            async with Node.from_env(env) as shop:
                await shop.ready()
                await shop.leave()
                started = time.monotonic()
            return time.monotonic() - started

    assert run_in_virtual_time(end()) < 0.5
    assert (tmp_path / "peers").exists()


def test_thread_can_run_longer_than_the_slow_threshold(monkeypatch):
    monkeypatch.setattr("plumtree_quic.testing.executor_jobs.SLOW_AFTER_S", 0.01)
    assert run_in_virtual_time(asyncio.to_thread(lambda: threading.Event().wait(0.1) or "done"))


def test_loop_keeps_running_while_a_thread_blocks_on_it(monkeypatch):
    monkeypatch.setattr("plumtree_quic.testing.executor_jobs.SLOW_AFTER_S", 0.01)

    async def scenario():
        started, resume = threading.Event(), threading.Event()
        asyncio.get_running_loop().call_soon(resume.set)
        work = asyncio.to_thread(lambda: started.set() or resume.wait(60))
        assert await work

    run_in_virtual_time(scenario())


@pytest.mark.slow
def test_threaded_callbacks_sleep_in_virtual_time_and_can_use_the_node():
    async def scenario():
        async with cluster(2) as net:
            a, b = net
            started_at, slept = time.monotonic(), []

            def answer(message):
                time.sleep(60)
                slept.append(time.monotonic() - started_at)
                b.blocking.broadcast(b"done", "answers")

            b.subscriber("questions", answer)
            b.handler("nap", lambda request: time.sleep(5) or b"slept")
            answers = a.subscribe("answers")
            await a.broadcast(b"?", "questions")
            assert (await anext(answers)).payload == b"done"
            assert 60 <= slept[0] < 61
            assert await a.request_any(b"", handler="nap") == b"slept"
            assert 65 <= time.monotonic() - started_at < 67

    run_in_virtual_time(scenario())


@pytest.mark.slow
def test_from_env_nodes_and_crashes_work_in_virtual_time():
    async def scenario():
        async with cluster(2) as net, Node.from_env(net.env("shop")) as shop:
            await shop.wait_for_peers(2)
            net.crash("b")
            await net.converged()
            assert shop.peer_count() == 1
            async with net.node("b", store=MemoryStore()):
                await net.converged()
                assert shop.peer_count() == 2

    run_in_virtual_time(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("is_leaving", [False, True])
def test_crashed_node_stores_no_dead_letter_for_an_interrupted_retry(is_leaving):
    async def scenario():
        store = MemoryStore()
        failed = asyncio.Event()
        async with cluster(1) as net, net.node("b", store=store) as node:

            @node.subscriber("orders", retries=5, dead_letter="failed")
            async def charge(message):
                failed.set()
                raise ConnectionError

            await net.converged()
            await net[0].broadcast(b"order", "orders")
            await failed.wait()
            stop = asyncio.create_task(node.leave() if is_leaving else node.wait_closed())
            await asyncio.sleep(0.01)
            net.crash("b")
            await node.wait_closed()
            await stop
            letters = net[0].subscribe("failed")
            async with net.node("b", store=store):
                await asyncio.sleep(60)
                assert letters.pending == 0

    run_in_virtual_time(scenario())


async def wait_for_nothing():
    await asyncio.Event().wait()


async def wait_for_no_message():
    async with cluster(1) as net:
        await anext(net[0].subscribe())


async def swallow():
    while True:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            pass


@pytest.mark.parametrize(
    ("scenario", "reason"),
    [
        (wait_for_nothing, "deadlocked, with no timers or threads left"),
        (wait_for_no_message, "still waiting after 60 s"),
    ],
)
def test_hanging_test_fails_with_a_traceback_of_the_wait(scenario, reason):
    with pytest.raises(TimedOut, match=reason) as caught:
        run_in_virtual_time(scenario(), timeout=60)
    cause = "".join(traceback.format_exception(caught.value.__cause__))
    assert f"in {scenario.__name__}" in cause


def test_endless_polling_times_out(monkeypatch):
    monkeypatch.setattr("plumtree_quic.testing.virtual_time.MAX_BUSY_ITERATIONS", 1_000)

    async def poll():
        while True:
            await asyncio.sleep(0)

    with pytest.raises(TimedOut, match="keeps polling"):
        run_in_virtual_time(poll())


def test_time_advances_while_a_test_polls():
    async def poll():
        until = time.monotonic() + 0.01
        while time.monotonic() < until:
            await asyncio.sleep(0)

    run_in_virtual_time(poll())


@pytest.mark.slow
@pytest.mark.parametrize("is_subscriber", [False, True])
def test_stuck_thread_is_named_in_the_error(monkeypatch, is_subscriber):
    monkeypatch.setattr("plumtree_quic.testing.executor_jobs.STUCK_AFTER_S", 0.05)
    end = threading.Event()

    def stuck(message=None):
        end.wait()

    async def scenario():
        try:
            if is_subscriber:
                a, b = fake_nodes()
                b.subscriber("", stuck)
                await a.broadcast(b"one")
            await asyncio.to_thread(stuck)
        finally:
            end.set()

    with pytest.raises(TimedOut, match=r"stuck.* has been running in a thread"):
        run_in_virtual_time(scenario())


async def connect():
    await asyncio.open_connection("127.0.0.1", 1)


async def store_on_disk(path):
    async with cluster(1) as net, net.node("b", store=SqliteStore(path)):
        pass


async def nest():
    run_in_virtual_time(wait_for_nothing())


def test_unsupported_operations_and_bad_arguments_are_rejected(tmp_path):
    for scenario, error, text in (
        (connect(), LocalProtocolError, "use asyncio.run"),
        (nest(), LocalProtocolError, "call it from a plain `def`"),
        (store_on_disk(tmp_path / "messages.db"), ConfigError, "MemoryStore"),
        (wait_for_nothing, ConfigError, "must be a coroutine"),
    ):
        with pytest.raises(error, match=text):
            run_in_virtual_time(scenario)
    with pytest.raises(ConfigError, match="must be an integer"):
        run_in_virtual_time(wait_for_nothing(), seed="one")


def test_real_clocks_are_restored_afterwards():
    async def sleep():
        await asyncio.sleep(7000)
        return time.time()

    later = run_in_virtual_time(sleep(), start_time=None)
    now = datetime.datetime.now().timestamp()
    assert later - now > 6000
    assert abs(time.time() - now) < 1000


def test_large_message_is_sent_without_extra_delay():
    async def send():
        async with cluster(2, config=PlumtreeConfig.lan(max_message_size=1 << 20)) as (a, _):
            await a.broadcast(bytes(1 << 20))  # the first one forms the tree
            started_at = time.monotonic()
            await a.broadcast(bytes(1 << 20))
            return time.monotonic() - started_at

    assert run_in_virtual_time(send()) < 1.0


@pytest.mark.slow
@pytest.mark.parametrize(("count", "crashed", "partition_s"), [(2, 1, 0), (4, 2, 0), (4, 1, 15)])
def test_survivors_converge_however_many_nodes_crash(count, crashed, partition_s):
    async def crash():
        async with cluster(count) as net:
            members = list(net)
            if partition_s:
                with net.partition(*members[:2]):
                    await asyncio.sleep(partition_s)
            for each in members[:crashed]:
                net.crash(each)
            await net.converged()
            return [each.peer_count() for each in members[crashed:]]

    assert run_in_virtual_time(crash()) == [count - crashed - 1] * (count - crashed)


@pytest.mark.slow
@pytest.mark.parametrize("run", [asyncio.run, run_in_virtual_time])
def test_nodes_do_not_sign_if_signing_is_off(run):
    async def send():
        async with cluster(2, config=PlumtreeConfig.lan(sign="off")) as (a, b):
            async with b.subscribe("orders") as orders:
                await a.broadcast(b"coffee", "orders")
                await anext(orders)
            return inside.driver(b).keys.signer

    assert run(send()) is None


@pytest.mark.slow
def test_quiet_links_stay_up_if_probes_are_rarer_than_the_idle_timeout():
    async def idle():
        config = PlumtreeConfig.lan(
            probe_interval=30.0,
            suspicion_timeout=60.0,
            maintenance_interval=60.0,
            sync=SyncConfig(sync_interval=60.0),
        )
        async with cluster(3, config=config) as net:
            await asyncio.sleep(5.0)
            before = [node.stats()["links_up"] for node in net]
            await asyncio.sleep(200.0)
            assert [node.stats()["links_up"] for node in net] == before

    run_in_virtual_time(idle())


class SecurityEvents(Delegate):
    def __init__(self):
        self.events = []

    def on_security_event(self, kind, fields):
        if "cause" in fields:
            self.events.append((kind, fields["peer"].name, fields["reason"]))


@pytest.mark.slow
@pytest.mark.parametrize("run", [asyncio.run, run_in_virtual_time])
@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        (
            '[deny_certificates]\nidentities = ["spiffe://test/node/b"]',
            ("revoked.closed", "b", "certificate is denied by the policy"),
        ),
        (
            '[[deny]]\nidentities = ["/node/b"]\nmay = ["join"]',
            ("link.not_admitted", "b", NOT_ADMITTED),
        ),
    ],
    ids=["revoked", "denied"],
)
def test_policy_change_closes_the_links_that_it_denies(run, rule, expected, tmp_path):
    policy = tmp_path / "policy.toml"
    policy.write_text(ALLOW_ALL)
    delegate = SecurityEvents()

    async def deny():
        async with (
            cluster(0) as net,
            net.node("a", policy=policy, delegate=delegate) as a,
            net.node("b"),
            net.node("c"),
        ):
            await net.converged()
            policy.write_text(f"{ALLOW_ALL}\n{rule}\n")
            a.reload_policy()
            await until(lambda: [peer.node_id.name for peer in a.peers()] == ["c"])
            await until(lambda: expected in delegate.events)

    run(deny())
