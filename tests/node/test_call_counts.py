"""Performance checks that count calls instead of measuring time, so they hold on any machine."""

import asyncio
import socket
from collections import Counter

import pytest

from plumtree_quic import Delegate, wire
from plumtree_quic.net import udp
from plumtree_quic.net.endpoint import Endpoint
from tests.rigs import inside
from tests.rigs.nodes import cluster, collect, node
from tests.rigs.waiting import WAIT_S


def counted(monkeypatch, owner, name, calls, key=None):
    """Count calls of owner.name in `calls`, keyed by `name` or by `key(*args)`."""
    real = getattr(owner, name)

    def counting(*args, **kwargs):
        calls[name if key is None else key(*args)] += 1
        return real(*args, **kwargs)

    monkeypatch.setattr(owner, name, counting)


async def delivered(nodes, count):
    """Wait until each node has delivered `count` messages. Return how many timers that used."""
    timers = 0
    async with asyncio.timeout(WAIT_S):
        timers += 1
        for each in nodes:
            while each.stats()["messages_delivered"] < count:
                await asyncio.sleep(0.005)
                timers += 1
    return timers


@pytest.mark.slow
async def test_bundle_is_built_once_for_all_receivers(pki, monkeypatch):
    calls = Counter()
    async with cluster(pki, "abcde") as nodes:
        counted(monkeypatch, wire, "build_bundle", calls)
        for number in range(50):
            await nodes[0].broadcast(b"%d" % number)
            await asyncio.sleep(0)
        await delivered(nodes[1:], 50)
        assert calls["build_bundle"] == nodes[0].stats()["bundles_built"]
        assert [each.stats()["bundles_built"] for each in nodes[1:]] == [0, 0, 0, 0]


@pytest.mark.slow
async def test_relay_without_subscribers_opens_no_bundle(pki, monkeypatch):
    calls = Counter()
    # A delegate without on_deliver does not need them opened either.
    async with cluster(pki, "abcde", delegates={"c": Delegate()}) as nodes:
        counted(monkeypatch, wire, "contents_of", calls)
        for number in range(50):
            await nodes[0].broadcast(b"%d" % number)
        await delivered(nodes[1:], 50)
        assert not calls


async def test_bundle_is_opened_once_for_all_subscriptions(pki, monkeypatch):
    calls = Counter()
    async with cluster(pki, "ab") as (a, b):
        subscriptions = [b.subscribe() for _ in range(3)]
        counted(monkeypatch, wire, "contents_of", calls)
        for number in range(50):
            await a.broadcast(b"%d" % number)
        for subscription in subscriptions:
            await collect(subscription, 50)
        assert calls["contents_of"] == b.stats()["bundles_delivered"]


async def test_messages_create_no_tasks_or_timers(pki, monkeypatch):
    calls = Counter()
    async with cluster(pki, "abc") as nodes:
        # The first bundle waits for prunes. Measure the steady state after that.
        await nodes[0].broadcast(b"first")
        await delivered(nodes[1:], 1)
        await asyncio.sleep(0.3)
        loop = asyncio.get_running_loop()
        for name in ("create_task", "call_at"):
            counted(monkeypatch, loop, name, calls)
        turns = sum(each.stats()["turns"] for each in nodes)
        for number in range(2_000):
            await nodes[0].broadcast(b"%d" % number)
        ours = await delivered(nodes[1:], 2_001)
        turns = sum(each.stats()["turns"] for each in nodes) - turns
        assert calls["create_task"] == 0
        # At most one per turn. `ours` grows on a busy machine, where the test polls for longer.
        assert calls["call_at"] - ours < 1_000
        assert turns < 1_000


@pytest.mark.slow
async def test_turn_transmits_once_and_polls_each_active_link_once(pki, monkeypatch):
    calls, turn, sent = Counter(), [0], Counter()
    async with cluster(pki, "abcd") as nodes:
        driver = inside.driver(nodes[0])
        real = driver._turn

        def counting_turn(**options):
            turn[0] += 1
            real(**options)

        monkeypatch.setattr(driver, "_turn", counting_turn)
        engines = {link.engine for link in inside.links(nodes[0])}
        counted(monkeypatch, Endpoint, "transmit", calls, lambda self, _: (id(self), turn[0]))
        engine_class = type(next(iter(engines)))
        counted(
            monkeypatch, engine_class, "datagrams_to_send", sent, lambda self, _: (self, turn[0])
        )
        before = driver.counters.turns
        for number in range(200):
            await nodes[0].broadcast(b"%d" % number * 20)
            if number % 10 == 0:
                await asyncio.sleep(0)
        await delivered(nodes[1:], 200)
        ours = {
            key: count for key, count in calls.items() if key[0] == id(inside.endpoint(nodes[0]))
        }
        assert set(ours.values()) == {1}
        assert len(ours) <= driver.counters.turns - before
        touched = [count for (engine, _), count in sent.items() if engine in engines]
        # A link is polled twice only when a probe is queued behind the first packet.
        assert touched
        assert max(touched) <= 2
        assert sum(touched) <= 1.2 * len(touched)


async def test_broadcasts_in_one_loop_iteration_share_a_bundle(pki):
    async with cluster(pki, "ab") as (a, b):
        await a.broadcast(b"first")
        await delivered([b], 1)
        await asyncio.sleep(0.3)
        before = a.stats()["bundles_built"]
        await asyncio.gather(*(a.broadcast(b"%d" % number) for number in range(300)))
        await delivered([b], 301)
        assert a.stats()["bundles_built"] == before + 1


async def test_socket_is_drained_before_the_core_runs(pki, monkeypatch):
    order = []
    async with node(pki, "a") as a:
        driver = inside.driver(a)
        await asyncio.sleep(0.05)
        real_receive, real_process = inside.endpoint(a).receive, driver._handle_input
        monkeypatch.setattr(
            inside.endpoint(a), "receive", lambda *args: (order.append("in"), real_receive(*args))
        )
        monkeypatch.setattr(
            driver, "_handle_input", lambda now: order.append("process") or real_process(now)
        )
        host, port = driver._socket.address
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            for _ in range(udp.DATAGRAMS_PER_WAKEUP + 6):
                sender.sendto(b"\x40" + bytes(40), (host, port))
            async with asyncio.timeout(WAIT_S):
                while order.count("in") < udp.DATAGRAMS_PER_WAKEUP + 6:
                    await asyncio.sleep(0)
        runs = "".join("i" if each == "in" else "d" for each in order).lstrip("d")
        assert runs.startswith("i" * udp.DATAGRAMS_PER_WAKEUP + "d")


@pytest.mark.slow
async def test_handler_replies_before_its_request_is_acknowledged(pki, monkeypatch):
    order = []
    async with cluster(pki, "ab") as (a, b):
        driver, receive = inside.driver(b), inside.endpoint(b).receive
        transmit = driver._transmit
        monkeypatch.setattr(driver, "_transmit", lambda now: (order.append("out"), transmit(now)))
        monkeypatch.setattr(
            inside.endpoint(b), "receive", lambda *args: (order.append("in"), receive(*args))
        )

        async def echo(request):
            order.append("handler")
            return request.payload

        b.handler("echo", echo)
        for _ in range(20):
            # After an idle period, a frame is acknowledged in the very next packet.
            await asyncio.sleep(0.03)
            await a.request(b.id, b"", handler="echo")
        # A timer occasionally fires between the two.
        assert " ".join(order).count("in handler out") >= 15
