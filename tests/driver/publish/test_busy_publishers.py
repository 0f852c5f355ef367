"""Busy publishers share bundles, and a flood is slowed down. Nobody's messages are dropped."""

import asyncio
import contextlib
import time
from collections import Counter

import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.driver import flood_queue
from plumtree_quic.driver.auth import quota
from plumtree_quic.driver.flood_queue import BUNDLES_PER_TURN
from plumtree_quic.driver.publish import bundle_rate
from plumtree_quic.messages.broadcast import Gossip
from plumtree_quic.net.link import CloseCode
from plumtree_quic.testing import cluster
from tests.rigs import inside
from tests.rigs.nodes import cluster as real_cluster
from tests.rigs.private import filter_frames, virtual
from tests.rigs.topology import connected_by
from tests.rigs.waiting import WAIT_S, until

SCALE = 20
SECONDS = 20  # long enough to use up every burst, and for a disconnection to follow
PENALTIES = ("frames_throttled", "peers_demoted", "peers_cut", "links_down")


@pytest.fixture(autouse=True)
def lower_limits(monkeypatch):
    monkeypatch.setattr(bundle_rate, "EXEMPT_S", SCALE * bundle_rate.EXEMPT_S)
    for module, name in (
        (quota, "OWN_BUNDLES_PER_S"),
        (quota, "ALL_BUNDLES_PER_S"),
        (quota, "SIGNATURES_PER_S"),
        (bundle_rate, "SHARED_BUNDLES_PER_S"),
        (bundle_rate, "OWN_BUNDLES_PER_S"),
    ):
        monkeypatch.setattr(module, name, tuple(each / SCALE for each in getattr(module, name)))


async def publish_steadily(node, per_s, topic="steady"):
    started_at = time.monotonic()
    for number in range(per_s * SECONDS):
        due_at = started_at + number / per_s
        await asyncio.sleep(due_at - time.monotonic())
        await node.broadcast(b"%f" % due_at, topic)


def record_delays(node, topic="steady"):
    delays = []

    @node.subscriber(topic)
    async def record(message):
        delays.append(time.monotonic() - float(message.payload))

    return delays


@contextlib.contextmanager
def unpenalized(nodes, also=()):
    def count():
        return [{name: each.stats()[name] for name in (*PENALTIES, *also)} for each in nodes]

    before = count()
    yield
    assert count() == before


@pytest.mark.slow
@pytest.mark.parametrize("publisher_count", [1, 4])
@virtual
async def test_relayed_publishers_together_stay_within_one_links_quota(publisher_count):
    names = [f"p{number}" for number in range(publisher_count)]
    pairs = [("relay", name) for name in ("reader", *names)]
    per_s = 4_000 // SCALE // publisher_count
    async with cluster(0) as net, connected_by(net, pairs) as nodes:
        delays = record_delays(nodes["reader"])
        await asyncio.sleep(3)
        with unpenalized([nodes["relay"]], also=["lanes_paused"]):
            await asyncio.gather(*(publish_steadily(nodes[name], per_s) for name in names))
            await asyncio.sleep(1)
        stats = nodes["reader"].stats()
    assert len(delays) == publisher_count * per_s * SECONDS
    assert max(delays[len(delays) // 4 :]) < 2 * publisher_count * SCALE / 1_600
    assert stats["bundles_delivered"] < (10_000 + 1_700 * SECONDS) / SCALE
    assert (stats["frames_throttled"], stats["lanes_paused"]) == (0, 0)


@pytest.mark.slow
@virtual
async def test_publisher_below_its_share_is_not_delayed_by_a_busy_one():
    async with cluster(3) as (busy, calm, reader):
        delays = record_delays(reader, "calm")
        await asyncio.gather(
            publish_steadily(busy, 4_000 // SCALE), publish_steadily(calm, 10, "calm")
        )
        await asyncio.sleep(1)
    assert len(delays) == 10 * SECONDS
    assert max(delays[1:]) < 0.001


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "work_s"), [(3, SCALE / 1_000), (1, 0.0)], ids=["several", "one"]
)
@virtual
async def test_publishers_that_wait_for_each_message_are_limited_only_by_their_own_quota(
    count, work_s
):
    async def publish_in_turn(node):
        async with node.subscribe(node.id.name, own=True) as messages:
            for number in range(1_000):
                if number == 700:
                    started_at = time.monotonic()
                await node.broadcast(b"", node.id.name)
                await anext(messages)
                await asyncio.sleep(work_s)
        return SCALE * 300 / (time.monotonic() - started_at)

    async with cluster(3) as net:
        with unpenalized(net, also=["lanes_paused"]):
            rates = await asyncio.gather(*map(publish_in_turn, net[:count]))
    assert rates == pytest.approx([1_000 if work_s else 1_900] * count, rel=0.06)


@pytest.mark.slow
@pytest.mark.threat("member")
@pytest.mark.parametrize("is_relayed", [False, True], ids=["mesh", "relayed"])
@virtual
async def test_flood_of_valid_bundles_is_slowed_and_delays_nobody_else(is_relayed):
    """A member floods valid bundles. It is slowed to its quota, nothing is dropped, and the other
    members' messages, its own probes and its own RPC are not delayed.
    """
    pairs = [("relay", name) for name in ("reader", "flooder", "calm")]
    if not is_relayed:
        pairs += [("reader", "flooder"), ("reader", "calm"), ("flooder", "calm")]
    unbatched = {"config": PlumtreeConfig.lan(bundle_messages_max=1)}
    async with cluster(0) as net, connected_by(net, pairs, flooder=unbatched) as nodes:
        relay, reader, flooder, calm = nodes.values()
        delays = record_delays(reader)
        relay.handler("echo", echo)
        await asyncio.sleep(3)
        sent = 0

        async def flood():
            nonlocal sent
            while True:
                await flooder.broadcast(bytes(4_000), "flood")
                sent += 1

        async def call():
            for _ in range(SECONDS):
                assert await flooder.request(relay.id, b"x", 0.01, handler="echo") == b"x"
                await asyncio.sleep(1)

        with unpenalized([relay]):
            flooding = asyncio.create_task(flood())
            await asyncio.gather(publish_steadily(calm, 20), call())
            flooding.cancel()
            checked = relay.stats()["bundles_delivered"] - 20 * SECONDS
            await asyncio.sleep(3)
        assert relay.stats()["lanes_paused"]
        assert reader.stats()["bundles_delivered"] == sent + 20 * SECONDS
        assert not reader.stats()["frames_throttled"]
    assert len(delays) == 20 * SECONDS
    assert max(delays[20:]) < 0.01
    rate, burst = quota.OWN_BUNDLES_PER_S
    assert checked < 1.2 * (burst + rate * SECONDS)


@pytest.fixture
def every_bundle_is_a_flood(monkeypatch):
    monkeypatch.setattr(flood_queue, "FLOOD_BUNDLES_PER_S", (0.001, 0.0))
    monkeypatch.setattr(flood_queue, "MAX_DEBT_S", 3_600.0)


def record_bundles(node):
    """Return a list of the (turn, topic) of each pushed bundle that `node` handles."""
    handled = []

    def record(_peer, frame):
        if type(frame) is Gossip:
            handled.append((inside.driver(node).counters.turns, frame.bundle.topics[0]))
        return True

    filter_frames(node, record)
    return handled


def send_unbatched(node, count, topic="flood"):
    for _ in range(count):
        inside.publisher(node).accept(topic, [b"x"])
        inside.publisher(node).flush()
    inside.turn(node)


@pytest.mark.usefixtures("every_bundle_is_a_flood")
@virtual
async def test_relayed_flood_is_verified_in_slices_that_another_publisher_overtakes():
    pairs = [("relay", name) for name in ("reader", "flooder", "calm")]
    async with cluster(0) as net, connected_by(net, pairs) as nodes:
        _relay, reader, flooder, calm = nodes.values()
        for each in (flooder, calm):
            await (await each.broadcast(b"first")).covered()
        await asyncio.sleep(3)
        handled = record_bundles(reader)
        # Both reach the reader at once, on one link, with the flood in front.
        with net.partition(reader):
            send_unbatched(flooder, 300)
            await asyncio.sleep(0.01)
            send_unbatched(calm, 1, "calm")
            await asyncio.sleep(0.01)
        await asyncio.sleep(3)
        topics = [topic for _, topic in handled]
        assert Counter(topics) == {"flood": 300, "calm": 1}
        assert topics.index("calm") <= BUNDLES_PER_TURN
        assert max(Counter(turn for turn, _ in handled).values()) == BUNDLES_PER_TURN
        # The relay has its credit back.
        await (await flooder.broadcast_many([bytes(60_000)] * 10)).covered(timeout=0.1)


@pytest.mark.usefixtures("every_bundle_is_a_flood")
async def test_queued_bundles_are_delivered_although_their_link_closes(pki):
    async with real_cluster(pki, "ab") as (flooder, reader):
        await (await flooder.broadcast(b"first")).covered(timeout=WAIT_S)
        queue = inside.driver(reader).flood_queue
        defer = queue.defer
        deferred = []

        def close_once_full(event):
            if is_deferred := defer(event):
                deferred.append(event)
                if len(deferred) == 100:
                    event.link.close(CloseCode.GOING_AWAY, "test", inside.now(reader))
            return is_deferred

        queue.defer = close_once_full
        # Nothing leaves the queue in the usual way, or comes again.
        queue.pop_turn = lambda _now: []
        send_unbatched(flooder, 100)
        await until(lambda: reader.stats()["links_down"])
        assert reader.stats()["bundles_delivered"] == 101


async def echo(request):
    return request.payload
