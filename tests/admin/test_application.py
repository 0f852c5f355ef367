"""The live page's data about topics, handlers and subscribers: accurate, bounded and private."""

import asyncio
import contextlib
import json

import attrs
import pytest

from plumtree_quic import (
    AsyncClient,
    MemoryStore,
    PlumtreeConfig,
    PlumtreeError,
    RemoteError,
    TimedOut,
)
from plumtree_quic.admin import dashboard
from plumtree_quic.admin.application import (
    MAX_COUNTED_TOPICS,
    MAX_INTERVALS,
    MAX_ROWS,
    RATE_INTERVALS,
    ApplicationRecorder,
)
from plumtree_quic.admin.dashboard import HistoryRecorder
from plumtree_quic.admin.http import PROBE_PATHS, HttpServer
from plumtree_quic.store.contract import StoredBundle
from tests.rigs import inside
from tests.rigs.clients import serving
from tests.rigs.http import http_request
from tests.rigs.nodes import cluster, node
from tests.rigs.waiting import until


def record(each):
    """Return a recorder that starts at time 0, so that its rates at time 1 are plain counts."""
    recorder = ApplicationRecorder(each, 0.0)
    inside.delivery(each).topic_listeners.append(recorder.count_topics)
    return recorder


def topics(recorder, now=1.0):
    """Return (published, received) per second, by topic."""
    rows = recorder.view(now)["topics"]
    return {row["topic"]: (row["published_per_s"], row["received_per_s"]) for row in rows}


def subscribers(each):
    return ApplicationRecorder(each, 0.0).view(1.0)["subscribers"]


@pytest.fixture
async def lone(pki):
    async with node(pki) as each:
        yield each


# --- topics ---------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("is_subscribed", [False, True])
async def test_topics_are_counted_exactly_in_mixed_bundles_and_large_messages(pki, is_subscribed):
    async with cluster(pki, "ab", PlumtreeConfig.lan(max_message_size=1 << 20)) as (a, b):
        at_a, at_b = record(a), record(b)
        async with b.subscribe() if is_subscribed else contextlib.nullcontext():
            for number in range(100):
                await a.broadcast(b"x", "rare" if number % 10 == 5 else "common")
            await a.broadcast(bytes(200_000), "large")
            await a.broadcast_many([b"x"] * 7, "")
            await until(lambda: b.stats()["messages_delivered"] == 108)
        assert a.stats()["bundles_built"] < 50, "topics shared bundles"
        counts = {"common": 90, "rare": 10, "": 7, "large": 1}
        assert list(topics(at_a).items()) == [(name, (n, 0)) for name, n in counts.items()]
        assert topics(at_b) == {name: (0, n) for name, n in counts.items()}


async def test_malformed_bundle_that_no_subscriber_decodes_is_ignored(lone):
    recorder = record(lone)
    bundle = inside.signer(lone).build_bundle(1, [("a", b"x"), ("b", b"y")], (), ())
    truncated = attrs.evolve(bundle, raw=bundle.raw[:-1])
    inside.delivery(lone).deliver(StoredBundle(0, truncated, 0, lone.id))
    assert topics(recorder) == {}


async def test_flood_of_names_is_bounded_and_does_not_displace_a_busy_topic(lone):
    recorder = record(lone)
    recorder.count_topics({"orders": 20}, False)
    for second in range(1, 2 * MAX_INTERVALS):
        recorder.sample(second)
        recorder.count_topics({f"flood.{second}.{n}": 1 for n in range(1_000)}, False)
        recorder.count_topics({"orders": 20}, False)  # after the flood has filled the interval
    rows = topics(recorder, 2 * MAX_INTERVALS)
    assert len(rows) == MAX_ROWS + 1
    assert rows["orders"] == (0, 20)
    assert list(rows)[-1] is None
    assert sum(received for _, received in rows.values()) == pytest.approx(1_020, abs=0.5)
    names = sum(len(interval.topics) for interval in recorder._intervals)
    assert names <= MAX_INTERVALS * (MAX_COUNTED_TOPICS + 1)


async def test_idle_names_expire(lone):
    recorder = record(lone)
    recorder.count_topics({f"flood.{n}": 1_000 for n in range(1_000)}, False)
    for second in range(1, MAX_INTERVALS + 1):
        recorder.sample(second)
    assert topics(recorder, MAX_INTERVALS + 1) == {}
    recorder.count_topics({"orders": 6}, True)
    assert topics(recorder, MAX_INTERVALS + 1) == {"orders": (1, 0)}


async def test_no_topic_is_mistaken_for_the_other_row(lone):
    recorder, names = record(lone), ["other", "other topics", "None", "null", "", "__proto__"]
    recorder.count_topics(dict.fromkeys(names, 2), False)
    recorder.count_topics({f"flood.{n}": 1 for n in range(200)}, False)
    rows = topics(recorder)
    assert [rows[name] for name in names] == [(0, 2)] * len(names)
    assert rows[None] == (0, 200 - (MAX_ROWS - len(names)))


async def test_topics_are_counted_only_while_a_page_is_served(lone):
    recorder = HistoryRecorder(lone)
    assert inside.delivery(lone).topic_listeners == []
    recorder.start()
    await until(lambda: inside.delivery(lone).topic_listeners)
    await recorder.close()
    assert inside.delivery(lone).topic_listeners == []


@pytest.mark.parametrize("samples_since", [0, RATE_INTERVALS, RATE_INTERVALS + 1])
async def test_total_rate_covers_the_same_window_as_the_topics(lone, samples_since):
    recorder = HistoryRecorder(lone)
    inside.delivery(lone).topic_listeners.append(recorder.application.count_topics)

    def sample(now):
        recorder._samples.append(attrs.evolve(dashboard._take_sample(lone), taken_at=now))
        recorder.application.sample(now)

    for second in range(10):
        sample(second)
    await lone.broadcast_many([b"x"] * 30, "orders")
    await until(lambda: topics(recorder.application))
    for second in range(10, 10 + samples_since):
        sample(second)
    now = 10 + samples_since
    expected = 5 if samples_since <= RATE_INTERVALS else 0
    assert topics(recorder.application, now) == {"orders": (expected, 0)}
    assert recorder.recent_rates(lone.stats(), now)["broadcast"] == expected


@pytest.mark.parametrize("probes_only", [False, True])
async def test_only_the_page_reveals_topic_names(lone, probes_only):
    server = HttpServer(lone, "127.0.0.1:0", probes_only=probes_only)
    await server.start()
    async with lone.subscribe("secret.*", own=True) as messages:
        await asyncio.sleep(0)
        await lone.broadcast(b"x", "secret.plan")
        await anext(messages)
        for path in (*PROBE_PATHS, "/status"):
            assert b"secret" not in (await http_request(server.address, path)).body, path
        page = await http_request(server.address, "/view")
        assert (b"secret.plan" in page.body) is not probes_only
    assert bool(inside.delivery(lone).topic_listeners) is not probes_only
    await server.close()


# --- handlers -------------------------------------------------------------------------------------


async def test_handler_rows_count_calls_errors_and_timeouts_for_a_minute(lone):
    recorder = record(lone)

    @lone.handler("price")
    async def price(request):
        if request.payload == b"hang":
            await asyncio.Event().wait()
        return b"%d" % int(request.payload)

    def row(now):
        return recorder.view(now)["handlers"][0]

    for _ in range(3):
        await lone.request(lone.id, b"1", handler="price")
    with pytest.raises(RemoteError):
        await lone.request(lone.id, b"not a number", handler="price")
    with pytest.raises(TimedOut):
        await lone.request(lone.id, b"hang", 0.05, handler="price")
    with pytest.raises(PlumtreeError):
        await lone.request(lone.id, b"", handler="unknown")
    await until(lambda: row(1.0)["calls"] == 5)
    assert [each["name"] for each in recorder.view(1.0)["handlers"]] == ["price"]
    assert (row(1.0)["calls_per_s"], row(1.0)["errors"], row(1.0)["unanswered"]) == (5, 1, 1)
    assert 0 < row(1.0)["p50_ms"] <= row(1.0)["p99_ms"]

    for second in range(1, MAX_INTERVALS + 1):
        recorder.sample(second)
    idle = row(MAX_INTERVALS + 1)
    assert [key for key, value in idle.items() if value] == ["name"]


async def test_handler_row_shows_queued_requests(lone):
    recorder, gate = record(lone), asyncio.Event()

    @lone.handler("slow", concurrency=1)
    async def slow(_request):
        await gate.wait()
        return b""

    calls = asyncio.gather(*(lone.request(lone.id, b"", handler="slow") for _ in range(3)))
    await until(lambda: recorder.view(1.0)["handlers"][0]["queued"] == 2)
    gate.set()
    await calls


# --- subscribers ----------------------------------------------------------------------------------


async def test_callbacks_iterators_and_clients_are_listed_by_backlog(pki, tmp_path):
    gate = asyncio.Event()
    async with serving(pki, tmp_path) as a, AsyncClient(tmp_path) as client:

        @a.subscriber("orders.*", own=True)
        async def on_order(_message):
            await gate.wait()

        async with (
            a.subscribe(own=True),
            a.subscribe("orders.new", own=True, buffer=2, when_full="drop_oldest"),
            client.subscribe(list("abcde")),
        ):
            await a.broadcast_many([b"x"] * 5, "orders.new")
            await until(lambda: [row["backlog"] for row in subscribers(a)] == [5, 4, 2, 0])
            rows = json.loads(json.dumps(subscribers(a)))
            assert [(row["kind"], row["patterns"], row["dropped"]) for row in rows] == [
                ("iterator", ["**"], 0),
                ("callback", ["orders.*"], 0),
                ("iterator", ["orders.new"], 3),
                ("client", ["a", "b", "c"], 0),
            ]
            assert rows[1]["function"].endswith(".on_order")
            assert rows[3]["pattern_count"] == 5
        await until(lambda: len(subscribers(a)) == 1)
        gate.set()


async def test_durable_backlog_includes_the_store(pki):
    async with (
        node(pki, store=MemoryStore()) as a,
        a.subscribe("orders", own=True, ack="manual", name="billing", buffer=2) as messages,
    ):
        for count in range(1, 6):
            await a.broadcast(b"x", "orders")
            await until(lambda count=count: a.stats()["bundles_built"] == count)
        await until(lambda: subscribers(a)[0]["unread_in_store"] == 3)
        assert (subscribers(a)[0]["durable_name"], subscribers(a)[0]["backlog"]) == ("billing", 2)
        for _ in range(5):
            await anext(messages)
        assert (subscribers(a)[0]["backlog"], subscribers(a)[0]["unread_in_store"]) == (0, 0)


async def test_only_the_largest_backlogs_are_listed(lone):
    subscriptions = [lone.subscribe(f"topic.{n}", own=True) for n in range(2 * MAX_ROWS)]
    await lone.broadcast(b"x", subscriptions[-1].topic)
    await until(lambda: subscriptions[-1].pending)
    view = record(lone).view(1.0)
    assert (len(view["subscribers"]), view["subscriber_count"]) == (MAX_ROWS, 2 * MAX_ROWS)
    assert view["subscribers"][0]["patterns"] == (subscriptions[-1].topic,)
