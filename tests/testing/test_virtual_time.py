"""Tests of a user's own service, on an event loop whose clock jumps."""

import asyncio
import datetime
import random
import threading
import time
import traceback

import pytest

from plumtree_quic import (
    ConfigError,
    LocalProtocolError,
    MemoryStore,
    Node,
    PlumtreeConfig,
    SqliteStore,
    StorageConfig,
    TimedOut,
)
from plumtree_quic.testing import cluster, fake_nodes, run_in_virtual_time


class Prices:
    def __init__(self, node):
        self.cached = {"coffee": 4.20}
        node.subscriber("prices.changed", self.forget, on_gap=self.cached.clear)

    async def forget(self, message):
        self.cached.pop(message.payload.decode(), None)


async def lose_network(seconds=0.5):
    async with cluster(3) as net:
        shop, admin, _ = net
        prices = Prices(shop)
        with net.partition(shop):
            await admin.broadcast(b"coffee", "prices.changed")
            await asyncio.sleep(seconds)
            assert prices.cached
        await net.converged()
        assert not prices.cached


@pytest.mark.parametrize("run", [asyncio.run, run_in_virtual_time])
def test_the_same_test_passes_in_real_and_in_virtual_time(run):
    run(lose_network())


def test_a_partition_may_outlast_every_cache():
    run_in_virtual_time(lose_network(120))


async def observe():
    """What nodes of a bad network get, and when."""
    seen, began_at = [], time.monotonic()
    async with cluster(3) as net:
        for node in net:

            async def note(message, name=node.id.name):
                seen.append((time.monotonic() - began_at, name, message.payload))

            node.subscriber("numbers", note)
        with net.lose(0.2), net.delay(0.01, net[0]):
            for number in range(10):
                await random.choice(net).broadcast(b"%d" % number, "numbers")
                await asyncio.sleep(random.random())
            await net.converged()
    return seen


def test_a_seed_repeats_a_run():
    first = run_in_virtual_time(observe(), seed=1)
    assert len(first) == 20
    state = random.getstate()
    assert run_in_virtual_time(observe(), seed=1) == first
    assert run_in_virtual_time(observe(), seed=2) != first
    assert random.getstate() == state


async def observe_threads():
    """When functions in threads reply, several at once, and nodes have stores."""
    seen, began_at = [], time.monotonic()
    config = PlumtreeConfig.lan(storage=StorageConfig(enabled=True))
    async with cluster(3, config=config) as net:
        for node in net:
            node.subscriber("numbers", lambda message: len(message.payload))
            node.handler("double", lambda request: 2 * request.payload)
        await net.converged()

        async def ask(member, number):
            await net[0].request(member.id, b"%d" % number, handler="double")
            seen.append((time.monotonic() - began_at, member.id.name, number))

        with net.lose(0.2):
            for number in range(20):
                await net[1].broadcast(b"%d" % number, "numbers")
                await asyncio.gather(*(ask(member, number) for member in net))
    return seen


def test_a_seed_repeats_a_run_with_functions_in_threads():
    first = run_in_virtual_time(observe_threads(), seed=1)
    assert len(first) == 60
    for _ in range(3):
        assert run_in_virtual_time(observe_threads(), seed=1) == first


def test_writing_the_known_peers_takes_no_virtual_time(tmp_path):
    async def end():
        async with cluster(1) as net:
            env = {**net.env("shop"), "PLUMTREE_STATE_DIR": str(tmp_path)}
            async with Node.from_env(env, join=True) as shop:
                await shop.ready()
                await shop.leave()
                began = time.monotonic()
            return time.monotonic() - began

    assert run_in_virtual_time(end()) < 0.5
    assert (tmp_path / "peers").exists()


def test_a_function_in_a_thread_may_take_longer_than_the_loop_is_patient(monkeypatch):
    monkeypatch.setattr("plumtree_quic.testing.threads.SLOW_AFTER_S", 0.01)
    assert run_in_virtual_time(asyncio.to_thread(lambda: threading.Event().wait(0.1) or "done"))


def test_the_loop_goes_on_while_a_thread_waits_for_it_in_its_own_way(monkeypatch):
    monkeypatch.setattr("plumtree_quic.testing.threads.SLOW_AFTER_S", 0.01)

    async def scenario():
        begun, go_on = threading.Event(), threading.Event()
        asyncio.get_running_loop().call_soon(go_on.set)
        work = asyncio.to_thread(lambda: begun.set() or go_on.wait(60))
        assert await work

    run_in_virtual_time(scenario())


def test_functions_in_threads_sleep_in_virtual_time_and_may_use_the_node():
    async def scenario():
        async with cluster(2) as net:
            a, b = net
            began_at, slept = time.monotonic(), []

            def answer(message):
                time.sleep(60)
                slept.append(time.monotonic() - began_at)
                b.blocking.broadcast(b"done", "answers")

            b.subscriber("questions", answer)
            b.handler("nap", lambda request: time.sleep(5) or b"slept")
            answers = a.subscribe("answers")
            await a.broadcast(b"?", "questions")
            assert (await anext(answers)).payload == b"done"
            assert 60 <= slept[0] < 61
            assert await a.request_any(b"", handler="nap") == b"slept"
            assert 65 <= time.monotonic() - began_at < 67

    run_in_virtual_time(scenario())


def test_services_that_make_their_own_node_and_crashes_work_in_virtual_time():
    async def scenario():
        async with cluster(2) as net, Node.from_env(net.env("shop"), join=True) as shop:
            await shop.wait_for_peers(2)
            net.crash("b")
            await net.converged()
            assert shop.peer_count() == 1
            async with net.node("b", store=MemoryStore()):
                await net.converged()
                assert shop.peer_count() == 2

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
        (wait_for_nothing, "nothing is left that could happen"),
        (wait_for_no_message, "still waits after 60 s"),
    ],
)
def test_a_test_that_waits_for_ever_ends_with_the_place_where_it_waits(scenario, reason):
    with pytest.raises(TimedOut, match=reason) as caught:
        run_in_virtual_time(scenario(), timeout=60)
    cause = "".join(traceback.format_exception(caught.value.__cause__))
    assert f"in {scenario.__name__}" in cause


def test_a_test_that_polls_for_ever_ends(monkeypatch):
    monkeypatch.setattr("plumtree_quic.testing.virtual_time.BUSY_ITERATIONS_MAX", 1_000)

    async def poll():
        while True:
            await asyncio.sleep(0)

    with pytest.raises(TimedOut, match="looks again and again"):
        run_in_virtual_time(poll())


def test_time_goes_on_for_a_test_that_polls():
    async def poll():
        until = time.monotonic() + 0.01
        while time.monotonic() < until:
            await asyncio.sleep(0)

    run_in_virtual_time(poll())


@pytest.mark.parametrize("is_subscriber", [False, True])
def test_a_thread_that_never_returns_is_named(monkeypatch, is_subscriber):
    monkeypatch.setattr("plumtree_quic.testing.threads.STUCK_AFTER_S", 0.05)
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

    with pytest.raises(TimedOut, match=r"stuck.* has not returned from its thread"):
        run_in_virtual_time(scenario())


async def connect():
    await asyncio.open_connection("127.0.0.1", 1)


async def store_on_disk(path):
    async with cluster(1) as net, net.node("b", store=SqliteStore(path)):
        pass


async def nest():
    run_in_virtual_time(wait_for_nothing())


def test_what_needs_real_time_is_refused(tmp_path):
    for scenario, error, text in (
        (connect(), LocalProtocolError, "use asyncio.run"),
        (nest(), LocalProtocolError, "call it from a `def`"),
        (store_on_disk(tmp_path / "messages.db"), ConfigError, "MemoryStore"),
        (wait_for_nothing, ConfigError, "must be a coroutine"),
    ):
        with pytest.raises(error, match=text):
            run_in_virtual_time(scenario)
    with pytest.raises(ConfigError, match="whole number"):
        run_in_virtual_time(wait_for_nothing(), seed="one")


def test_clocks_are_real_again_afterwards():
    async def sleep():
        await asyncio.sleep(7000)
        return time.time()

    later = run_in_virtual_time(sleep())
    now = datetime.datetime.now().timestamp()
    assert later - now > 6000
    assert abs(time.time() - now) < 1000


def test_a_large_message_takes_no_longer_than_its_way():
    async def send():
        async with cluster(2, config=PlumtreeConfig.lan(max_message_size=1 << 20)) as (a, _):
            await a.broadcast(bytes(1 << 20))  # the first one forms the tree
            began_at = time.monotonic()
            await a.broadcast(bytes(1 << 20))
            return time.monotonic() - began_at

    assert run_in_virtual_time(send()) < 1.0


@pytest.mark.parametrize(("count", "crashed", "cut_s"), [(2, 1, 0), (4, 2, 0), (4, 1, 15)])
def test_nodes_that_are_left_after_a_crash_converge_however_many_are_gone(count, crashed, cut_s):
    async def crash():
        async with cluster(count) as net:
            members = list(net)
            if cut_s:
                with net.partition(*members[:2]):
                    await asyncio.sleep(cut_s)
            for each in members[:crashed]:
                net.crash(each)
            await net.converged()
            return [each.peer_count() for each in members[crashed:]]

    assert run_in_virtual_time(crash()) == [count - crashed - 1] * (count - crashed)
