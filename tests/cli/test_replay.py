"""`plumtree-quic replay`."""

import asyncio
import json
import time

import pytest

from plumtree_quic import MemoryStore, PlumtreeConfig, PlumtreeError, SqliteStore
from plumtree_quic.admin.control_client import socket_path, stream_results
from plumtree_quic.admin.replay import BUFFER_SIZE, replay_stored
from plumtree_quic.cli import main
from plumtree_quic.testing import cluster
from tests.rigs import inside
from tests.rigs.clients import serving
from tests.rigs.private import virtual
from tests.rigs.waiting import WAIT_S


@pytest.fixture(params=["memory", "sqlite"])
async def node(request, pki, tmp_path):
    store = MemoryStore() if request.param == "memory" else SqliteStore(tmp_path / "store.db")
    config = PlumtreeConfig.lan(max_message_size=1 << 20)
    async with serving(pki, tmp_path, store=store, config=config) as node:
        yield node


@pytest.fixture
def replay(tmp_path, capsys):
    async def replay(*flags, topics="orders.*", since="1h"):
        words = ["failed", "--state-dir", str(tmp_path), "--topics", topics, "--since", since]
        code = await asyncio.to_thread(main.run, ["replay", *words, *flags])
        return code, *capsys.readouterr()

    return replay


def letter(topic, message_id, **more):
    return {"dead-letter.topic": topic, "dead-letter.id": message_id, **more}


def outcomes(output):
    return [json.loads(line)["outcome"] for line in output.splitlines()]


async def test_each_message_is_replayed_once_and_a_dry_run_publishes_nothing(node, replay):
    again = {"replay.id": "1", "replay.count": "1"}
    await node.broadcast(b"forged", "failed", headers=letter("orders.new", "1"))
    await node.broadcast(b"tea", "failed", headers=letter("orders.new", "1"))
    await node.broadcast(b"tea", "failed", headers=letter("orders.new", "9", **again))
    await node.broadcast(b"tea", "failed", headers=letter("refunds", "2"))
    await node.broadcast(bytes(200_000), "failed", headers=letter("orders.big", "3"))
    published = node.subscribe(["orders.*", "refunds"], own=True)
    code, output, summary = await replay("--dry-run", "--json")
    assert (code, summary, published.pending) == (0, "3 replayable, 2 skipped\n", 0)
    assert outcomes(output) == ["replayable", "replayable", "skipped", "skipped", "replayable"]
    code, output, summary = await replay()
    assert (code, summary) == (0, "3 replayed, 2 skipped\n")
    assert "[refunds] skipped: it does not match --topics" in output
    payloads = [(await anext(published)).payload for _ in range(3)]
    assert payloads == [b"forged", b"tea", bytes(200_000)]


@pytest.mark.slow
async def test_replay_ends_although_the_letters_keep_failing(node, replay):
    calls = []

    @node.subscriber("orders.*", own=True, dead_letter="failed")
    async def fail(message):
        calls.append(message.payload)
        raise ConnectionError

    for number in range(50):
        await node.broadcast(b"%d" % number, "failed", headers=letter("orders.new", str(number)))
    code, output, _ = await replay("--json", since="all")
    assert (code, outcomes(output).count("replayed")) == (0, 50)


@pytest.mark.slow
async def test_more_letters_than_a_buffer_holds(node, replay):
    payloads = [b"%d" % number for number in range(2_500)]
    await node.broadcast_many(payloads, "failed", headers=letter("orders.new", "1"))
    assert (await replay("--dry-run"))[2] == "2,500 replayable\n"


async def test_invalid_letter_fails_the_command_but_not_the_others(node, replay):
    await node.broadcast(b"not a letter", "failed")
    await node.broadcast(b"tea", "failed", headers=letter("orders.new", "1"))
    code, output, errors = await replay("--json")
    assert (code, outcomes(output)) == (1, ["failed", "replayed"])
    assert "1 failed, 1 replayed" in errors


async def test_older_letters_are_left_out(node, replay):
    await node.broadcast(b"tea", "failed", headers=letter("orders.new", "1"))
    await asyncio.sleep(0.05)
    code, output, errors = await replay(since="1ms")
    assert (code, output) == (0, "")
    assert "no dead letters on 'failed'" in errors


async def test_node_without_a_store_says_so(pki, tmp_path, replay):
    async with serving(pki, tmp_path):
        code, _, errors = await replay()
    assert code == 1
    assert "store" in errors


async def test_letter_outside_the_topics_cannot_fail_the_command(node, replay):
    headers = letter("refunds", "1", **{"dead-letter.headers": "omitted"})
    await node.broadcast(b"tea", "failed", headers=headers)
    code, output, _ = await replay("--json")
    assert (code, outcomes(output)) == (0, ["skipped"])


@pytest.mark.slow
@virtual
async def test_letters_that_are_evicted_during_a_replay_fail_it():
    count = 3 * BUFFER_SIZE
    async with cluster(1) as net, net.node("b", store=MemoryStore(messages_max=count)) as node:
        await net.converged()
        for number in range(0, count, 64):
            await node.broadcast_many([b""] * 64, "failed", headers=letter("orders", str(number)))
        results = replay_stored(node, {"source": "failed", "topics": "orders", "since": 0})
        await anext(results)
        await node.broadcast_many([b""] * 2 * count, "other")
        await asyncio.sleep(5.0)
        with pytest.raises(PlumtreeError, match="store"):
            _ = [result async for result in results]


@virtual
async def test_letter_of_another_node_does_not_hide_that_a_subscriber_misses_the_replay():
    async with cluster(1) as net, net.node("b", store=MemoryStore()) as node:

        @node.subscriber("orders", dead_letter="failed")
        async def fail(message):
            await asyncio.sleep(1.0)
            raise ConnectionError

        await net.converged()
        receipt = await net[0].broadcast(b"tea", "orders")
        await net[0].broadcast(b"tea", "failed", headers=letter("orders", str(receipt.id)))
        await asyncio.sleep(5.0)
        results = replay_stored(node, {"source": "failed", "topics": "orders", "since": 0})
        assert [result["outcome"] async for result in results] == ["replayable", "failed"]


async def test_node_without_the_operation_is_called_too_old(node, tmp_path):
    results = stream_results(socket_path(tmp_path), {"op": "from the future"})
    with pytest.raises(PlumtreeError, match="too old for this command"):
        await asyncio.to_thread(list, results)


# --- how far back the store reaches ---------------------------------------------------------------


async def warnings_and_count(node, age_s):
    request = {"source": "failed", "topics": "orders", "since": time.time() - age_s}
    results = [each async for each in replay_stored(node, request | {"warnings": True})]
    warnings = [each["warning"] for each in results if "warning" in each]
    return warnings, len(results) - len(warnings)


async def publish_letters(node, count, interval_s):
    for number in range(count):
        await node.broadcast(b"tea", "failed", headers=letter("orders", str(number)))
        await asyncio.sleep(interval_s)


@pytest.mark.slow
@pytest.mark.parametrize("limit", [{"retention_s": 50.0}, {"messages_max": 2}])
@virtual
async def test_replay_warns_only_if_it_is_asked_for_an_evicted_period(limit):
    async with cluster(1) as net, net.node("b", store=MemoryStore(**limit)) as node:
        await net.converged()
        await publish_letters(net[0], 4, 20.0)
        assert await warnings_and_count(node, 55.0) == ([], 2)
        (warning,), count = await warnings_and_count(node, 65.0)
        assert count == 2
        assert "store has evicted" in warning


@virtual
async def test_new_store_fetches_what_peers_retain_and_does_not_warn():
    async with cluster(1) as net:
        await publish_letters(net[0], 3, 5.0)
        net.delay(0.1)
        async with net.node("b", store=MemoryStore()) as node:
            await net.converged()
            assert await warnings_and_count(node, 3_600.0) == ([], 3)


@pytest.mark.slow
@virtual
async def test_new_store_warns_about_the_time_that_its_peers_no_longer_retain():
    async with cluster(1) as net:
        await publish_letters(net[0], 3, 100.0)
        async with net.node("b", store=MemoryStore()) as node:
            await asyncio.sleep(30.0)
            assert await warnings_and_count(node, 20.0) == ([], 0)
            (warning,), _ = await warnings_and_count(node, 3_600.0)
            assert "store is newer" in warning


async def test_command_warns_about_evictions_also_after_a_restart(pki, tmp_path, replay):
    async with serving(pki, tmp_path, store=SqliteStore(tmp_path / "db", messages_max=1)) as node:
        for number in "12":
            await node.broadcast(b"tea", "failed", headers=letter("orders.new", number))
            await inside.drain(node).wait_until_stored(WAIT_S)
        runs = [await replay("--dry-run", "--json")]
    async with serving(pki, tmp_path, store=SqliteStore(tmp_path / "db")):
        runs.append(await replay("--dry-run", "--json"))
    for code, output, errors in runs:
        assert (code, outcomes(output)) == (0, ["replayable"])
        assert errors.startswith("warning: letters published up to ")
