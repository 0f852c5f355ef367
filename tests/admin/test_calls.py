"""Rate, errors and duration by handler and subscriber, in the metrics and in `status`."""

import asyncio
import contextlib
import time

import attrs
import pytest
from prometheus_client.parser import text_string_to_metric_families

from plumtree_quic import (
    AsyncClient,
    GiveUp,
    NoHandler,
    PlumtreeConfig,
    PlumtreeError,
    RemoteError,
    TimedOut,
)
from plumtree_quic.admin import reports
from plumtree_quic.admin.application import ApplicationRecorder
from plumtree_quic.admin.metrics import render
from plumtree_quic.cli.status import _member_table, show_status, stdout_console
from plumtree_quic.observe.calls import MAX_HANDLER_NAMES, MAX_SUBSCRIBER_NAMES
from plumtree_quic.rpc import handlers
from plumtree_quic.testing import cluster
from plumtree_quic.typed import typed
from tests.rigs import nodes
from tests.rigs.clients import serving
from tests.rigs.incident import POLICY
from tests.rigs.many_names import HANDLERS, add_handlers
from tests.rigs.private import virtual
from tests.rigs.waiting import until

pytestmark = pytest.mark.slow


def samples(node, name):
    """Return a metric's nonzero values, by their labels without any module."""
    return {
        " ".join(value.rpartition(".")[2] for value in sample.labels.values()).strip(): sample.value
        for family in text_string_to_metric_families(render(node)[0].decode())
        for sample in family.samples
        if sample.name == f"plumtree_{name}" and sample.value
    }


def status_lines(capsys, node):
    show_status(stdout_console(), reports.status(node))
    return capsys.readouterr().out.replace(f"{__name__}.", "").splitlines()[1:]


async def price(request):
    await asyncio.sleep(float(request.payload))
    return b""


async def ignore(_message):
    pass


async def flaky(message):
    await asyncio.sleep(2)
    if message.payload == b"bad":
        raise KeyError("a secret")
    if message.payload == b"hopeless":
        raise GiveUp


@attrs.frozen
class Order:
    item: str


# --- handlers and requests ------------------------------------------------------------------------


@virtual
async def test_both_sides_count_a_request_and_its_outcome(capsys):
    async with cluster(2) as (a, b):
        b.handler("price", price)
        await a.request(b.id, b"1", handler="price")
        await a.request_any(b"1", handler="price")
        await a.request_any_reply(b"1", handler="price")
        assert len([reply async for reply in a.request_all(b"1", handler="price")]) == 1
        with pytest.raises(RemoteError):
            await a.request(b.id, b"not a number", handler="price")
        with pytest.raises(TimedOut):
            await a.request(b.id, b"60", 2, handler="price")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(a.request(b.id, b"60", handler="price"), 3)
        await asyncio.sleep(1)
        for each, kind in ((a, "request"), (b, "handler")):
            assert samples(each, f"{kind}_duration_seconds_count") == {"price": 7}
            total = samples(each, f"{kind}_duration_seconds_sum")["price"]
            assert total == pytest.approx(4 + 2 + 3, abs=0.2)
        failed = {"price error": 1, "price timeout": 2}  # the canceled request was long overdue
        assert samples(a, "request_failed_total") == failed
        assert samples(b, "handler_failed_total") == {"price error": 1, "price unanswered": 2}
        line = "handler price: calls 7, failed 3 (error 1, unanswered 2; last: ValueError)"
        assert status_lines(capsys, b)[0] == line


@virtual
async def test_request_that_is_retried_while_members_are_busy_counts_once(monkeypatch):
    monkeypatch.setattr(handlers, "MAX_WAITING", 1)
    async with cluster(2) as (a, b):
        b.handler("price", price, concurrency=1)
        calls = asyncio.gather(*(a.request_any(b"2", handler="price") for _ in range(3)))
        await until(lambda: b.stats()["requests_refused"])
        assert samples(b, "handler_backlog") == {"price": 1}
        with pytest.raises(PlumtreeError):
            await a.request(b.id, b"0", handler="price")
        await calls
        assert samples(a, "request_duration_seconds_count") == {"price": 4}
        assert samples(a, "request_failed_total") == {"price busy": 1}


@virtual
async def test_requests_that_never_run_count_as_calls_too(monkeypatch, capsys):
    monkeypatch.setattr(handlers, "MAX_WAITING", 2)
    async with cluster(2) as (a, b):
        b.handler("price", price, concurrency=1)
        running = asyncio.create_task(a.request(b.id, b"3", handler="price"))
        await asyncio.sleep(1)
        # Two are shed from the queue, and two find it full.
        requests = (a.request(b.id, b"0", 1, handler="price") for _ in range(4))
        await asyncio.gather(running, *requests, return_exceptions=True)
        assert samples(a, "request_failed_total") == {"price busy": 4}
        assert status_lines(capsys, b)[0] == "handler price: calls 5, failed 4 (unanswered 4)"


@virtual
async def test_handler_that_raises_after_a_timeout_fails_once(capsys):
    async def raise_in_cleanup(_request):
        try:
            await asyncio.sleep(60)
        finally:
            raise OSError

    async with cluster(2) as (a, b):
        b.handler("price", raise_in_cleanup)
        with pytest.raises(TimedOut):
            await a.request(b.id, b"", 1, handler="price")
        await asyncio.sleep(1)
        line = "handler price: calls 1, failed 1 (unanswered 1; last: OSError)"
        assert line in status_lines(capsys, b)
        assert b.stats()["handler_errors"] == 1


@virtual
async def test_reply_that_is_too_large_for_its_caller_fails_once():
    async def export(_request):
        return bytes(1 << 20)

    large = PlumtreeConfig.lan(max_message_size=1 << 20)
    async with cluster(0) as net, net.node("a") as a, net.node("b", config=large) as b:
        b.handler("export", export)
        with pytest.raises(RemoteError, match="max_message_size"):
            await a.request_any(b"", handler="export")
        await asyncio.sleep(1)
        assert samples(b, "handler_duration_seconds_count") == {"export": 1}
        assert samples(b, "handler_failed_total") == {"export error": 1}


@virtual
async def test_unknown_handler_is_a_label_only_at_its_caller():
    async with cluster(2) as (a, b):
        with pytest.raises(NoHandler):
            await a.request(b.id, b"", handler="invented")
        with pytest.raises(NoHandler):
            await a.request_any(b"", handler="invented")
        assert samples(a, "request_failed_total") == {"invented no_handler": 2}
        assert b"invented" not in render(b)[0]
        assert "invented" not in str(reports.status(b))


@virtual
async def test_names_are_capped_and_failing_ones_leave_room_for_the_rest():
    async with cluster(2) as (a, b):
        for number in range(2 * MAX_HANDLER_NAMES):
            with pytest.raises(NoHandler):
                await a.request(b.id, b"", handler=f"typo{number}")
        for number in range(MAX_HANDLER_NAMES + 5):
            b.handler(str(number), price)
            await a.request(b.id, b"0", handler=str(number))
        requests = samples(a, "request_duration_seconds_count")
        assert len(requests) == MAX_HANDLER_NAMES
        assert requests["0"] == 1
        assert sum(requests.values()) == 3 * MAX_HANDLER_NAMES + 5
        served = samples(b, "handler_duration_seconds_count")
        assert (len(served), served["(other)"]) == (MAX_HANDLER_NAMES + 1, 5)


# --- subscribers ----------------------------------------------------------------------------------


@pytest.mark.parametrize("options", [{}, {"concurrency": 2}, {"group": "g"}])
@virtual
async def test_subscriber_counts_each_attempt_and_its_dead_letters(options, capsys):
    async with cluster(2) as (a, b):
        b.subscriber("orders", ignore)
        b.subscriber("orders", flaky, retries=2, dead_letter="failed", **options)
        name = f"{options.get('group', '')} flaky".strip()
        await asyncio.sleep(5)
        assert b"flaky" in render(b)[0], "Prometheus must see 0 to notice the first increase"
        await a.broadcast_many([b"good", b"hopeless", b"bad"], "orders")
        await asyncio.sleep(30)
        assert samples(b, "subscriber_duration_seconds_count") == {"ignore": 3, name: 5}
        assert samples(b, "subscriber_duration_seconds_sum")[name] == pytest.approx(10, abs=0.01)
        assert list(samples(b, "subscriber_failed_total").values()) == [4]
        assert samples(b, "subscriber_dead_letters_total") == {name: 2}
        lines = [line.strip() for line in status_lines(capsys, b) if "subscriber" in line]
        counts = "calls 5, failed 4 (error 4; last: KeyError), retries 2, dead letters 2"
        assert lines[bool(options.get("group"))] == f"subscriber flaky: {counts}"
        assert "secret" not in str(reports.status(b))


@pytest.mark.parametrize("concurrency", [1, 3])
async def test_subscriber_in_a_thread_counts_each_call_of_a_batch(pki, concurrency):
    def in_thread(message):
        time.sleep(0.002)
        int(message.payload)

    async with nodes.node(pki) as a:
        a.subscriber("n", in_thread, own=True, concurrency=concurrency)
        await a.broadcast_many([b"1"] * 10 + [b"x"] + [b"1"] * 10, "n")
        await until(lambda: samples(a, "subscriber_duration_seconds_count") == {"in_thread": 21})
        await until(lambda: samples(a, "subscriber_failed_total") == {"error in_thread": 1})
        assert samples(a, "subscriber_duration_seconds_sum")["in_thread"] >= 21 * 0.002


@virtual
async def test_invalid_payloads_have_their_own_reason():
    @typed
    async def on_order(order: Order) -> None:
        pass

    @typed
    async def quote(order: Order) -> str:
        return order.item

    async with cluster(2) as (a, b):
        b.subscriber("orders", on_order)
        b.handler("quote", quote)
        await a.broadcast(b"junk", "orders")
        with pytest.raises(RemoteError):
            await a.request(b.id, b"junk", handler="quote")
        await asyncio.sleep(1)
        status = reports.status(b)
        assert status["subscribers"][0]["failed"] == {"error": 0, "invalid": 1}
        assert samples(b, "handler_failed_total") == {"quote invalid": 1}


@virtual
async def test_subscribers_share_a_name_and_are_capped():
    async with cluster(1) as (a,):
        for number in (0, *range(MAX_SUBSCRIBER_NAMES + 3), 0):

            async def function(_message):
                pass

            function.__qualname__ = f"f{number}"
            a.subscriber("orders", function, own=True)
        await a.broadcast(b"x", "orders")
        await asyncio.sleep(1)
        counts = samples(a, "subscriber_duration_seconds_count")
        assert (len(counts), counts["f0"], counts["(other)"]) == (MAX_SUBSCRIBER_NAMES + 1, 3, 3)


@virtual
async def test_page_keeps_two_subscribers_with_one_function_apart():
    async with cluster(1) as (a,):
        await a.shared_map("flags").put("key", b"value")
        recorder = ApplicationRecorder(a, 0.0)
        for topic in ("good", "bad"):
            a.subscriber(topic, flaky, own=True)
            await a.broadcast(topic.encode(), topic)
        await asyncio.sleep(5)
        rows = [(row["patterns"], row["failed"]) for row in recorder.view(1.0)["subscribers"]]
        assert rows == [(("bad",), {"error": 1}), (("good",), {})]


@virtual
async def test_subscribers_and_requests_of_maps_and_groups_are_hidden():
    async with cluster(2) as members:
        for each in members:
            each.subscriber("orders", ignore, group="g", durable=True)
            await each.shared_map("flags").put(each.id.name, b"value")
            await each.broadcast(b"x", "orders")
        await asyncio.sleep(60)
        for status in map(reports.status, members):
            assert status["handlers"] == status["requests"] == []
            names = [row["name"] for row in status["subscribers"]]
            assert names == [f"{__name__}.ignore", "(iterators)", "(clients)"]


@virtual
async def test_backlog_of_a_stuck_subscriber_and_of_iterators():
    async with cluster(1) as (a,), a.subscribe("orders", own=True):
        a.subscriber("orders", flaky, own=True)
        await a.broadcast_many([b"x"] * 3, "orders")
        await asyncio.sleep(1)
        assert samples(a, "subscriber_backlog") == {"flaky": 2, "(iterators)": 3}


async def test_node_counts_the_requests_and_dead_letters_of_its_clients(pki, tmp_path):
    async def give_up(_message):
        raise GiveUp

    async with serving(pki, tmp_path) as a, AsyncClient(tmp_path) as client:
        a.handler("price", price)
        client.subscriber("orders", give_up, dead_letter="failed")
        await client.request_any(b"0", handler="price", timeout=60)
        with pytest.raises(NoHandler):
            await client.request(a.id, b"", handler="stock", timeout=60)
        assert samples(a, "request_duration_seconds_count") == {"price": 1, "stock": 1}
        await until(lambda: ApplicationRecorder(a, 0.0).view(1.0)["subscribers"])
        await client.broadcast(b"not a dead letter", "other", headers={"key": "value"})
        await a.broadcast(b"x", "orders")
        await until(lambda: samples(a, "subscriber_dead_letters_total"))
        assert samples(a, "subscriber_dead_letters_total") == {"(clients)": 1}
        assert b"give_up" not in render(a)[0]


# --- policies -------------------------------------------------------------------------------------


@virtual
async def test_rejected_publisher_and_differing_policy_lead_the_status(tmp_path, capsys):
    policy = tmp_path / "policy.toml"
    policy.write_text(POLICY)
    async with (
        cluster(0) as net,
        net.node("a", policy=policy) as a,
        contextlib.AsyncExitStack() as stack,
    ):
        await stack.enter_async_context(net.node("b", policy=policy))
        await asyncio.sleep(5)
        assert reports.status(a)["notices"] == []
        mallory = await stack.enter_async_context(net.node("mallory"))
        await asyncio.sleep(5)
        await mallory.broadcast(b"x", "refunds")
        await asyncio.sleep(5)
        rejected, differing, *_ = status_lines(capsys, a)
        assert rejected.startswith(f"note: this node recently rejected {mallory.id} on 'refunds'")
        assert f"differ from those of {mallory.id}:" in differing
        assert samples(a, "policy_mismatches") == {"": 1}
        assert samples(mallory, "policy_mismatches") == {"": 2}

        await asyncio.sleep(300)
        assert len(reports.status(a)["notices"]) == 1
        for _ in range(2):
            await mallory.broadcast(b"x", "refunds")
            await asyncio.sleep(15)
        (line,) = [line for line in status_lines(capsys, a) if "refunds" in line]
        assert "kept rejecting" in line

        await mallory.leave()
        await asyncio.sleep(5)
        assert samples(a, "policy_mismatches") == {}


@virtual
async def test_each_of_200_handlers_has_metrics_and_status_stays_short(capsys):
    async with cluster(2) as net:
        a, b = net
        add_handlers(b).handler("price", price)
        await net.converged()
        for name in (*HANDLERS, HANDLERS[150]):
            await a.request_any(b"", handler=name)
        with pytest.raises(RemoteError):
            await a.request_any(b"free", handler="price")
        assert len(samples(b, "handler_duration_seconds_count")) == 201
        assert samples(b, "handler_failed_total") == {"price error": 1}
        assert len(reports.status(b)["handlers"]) == 201
        lines = status_lines(capsys, b)
        listed = [line.split()[1] for line in lines if line.startswith("handler ")]
        assert (listed[:2], len(listed)) == (["price:", f"{HANDLERS[150]}:"], 21)
        assert "... and 180 more without failures; --json lists all" in lines
        stdout_console().print(_member_table(reports.members(a)["members"]))
        assert f"{HANDLERS[2]} and 198 more" in capsys.readouterr().out
        assert len(status_lines(capsys, a)) < 40
