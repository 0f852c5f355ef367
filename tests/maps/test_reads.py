"""Reads of a map that has invalid values, and watches whose reads are canceled."""

import asyncio
import dataclasses
import signal
import threading

import pytest

from plumtree_quic import AsyncClient, Client, InvalidPayload
from plumtree_quic.api import map_reads
from plumtree_quic.api.maps import Values
from plumtree_quic.maps.handles import BlockingSharedMap
from plumtree_quic.testing import cluster
from tests.rigs.clients import serving
from tests.rigs.map_fleet import fleet_of
from tests.rigs.private import virtual


@dataclasses.dataclass
class Route:
    region: str

    def __post_init__(self):
        self.port = {"eu": 1}[self.region]


def assert_shows(shared, expected):
    """Check that all reads agree."""
    assert dict(shared.items()) == {key: shared[key] for key in shared} == expected
    assert (len(shared), list(shared.values())) == (len(expected), list(expected.values()))
    for key, value in expected.items():
        assert (key in shared, shared.get(key), shared.entry(key).value) == (True, value, value)


async def drain(updates):
    seen = []
    while True:
        try:
            seen.append(await asyncio.wait_for(anext(updates), 1.0))
        except TimeoutError:
            return seen


@virtual
async def test_last_valid_value_counts_although_nobody_read_it(caplog):
    async with cluster(2) as (a, b):
        raw, typed = a.shared_map("flags"), b.shared_map("flags", int)
        await typed.ready()
        for value in (b"1", b"2", b"SECRET", b"SECRET again"):
            await raw.put("someone", value)
            await asyncio.sleep(1.0)
        assert_shows(typed, {"someone": 2})
        assert_shows(b.shared_map("flags", int), {"someone": 2})
        assert await drain(typed.watch()) == [("someone", 2)]
        (reason,) = b.health().reasons
        assert reason.startswith("map 'flags' has invalid values (1)")
        assert "someone" not in reason
        assert "someone" in caplog.text
        assert "SECRET" not in reason + caplog.text
        await raw.put("someone", b"3")
        await asyncio.sleep(1.0)
        assert (typed, b.health().reasons) == ({"someone": 3}, ())


@virtual
async def test_deletion_ends_the_last_valid_value_even_for_a_watcher_that_missed_it():
    async with cluster(2) as (a, b):
        raw, typed = a.shared_map("flags"), b.shared_map("flags", int)
        await raw.put_many({"key": b"1", "other": b"2"})
        await typed.ready()
        updates = typed.watch()
        assert await drain(updates) == [("key", 1), ("other", 2)]
        await raw.delete("key")
        await asyncio.sleep(1.0)
        await raw.put("key", b"text")
        await asyncio.sleep(1.0)
        assert_shows(typed, {"other": 2})
        assert "key" not in typed
        for read in (typed.__getitem__, typed.entry, lambda key: typed.get(key, 0)):
            with pytest.raises(InvalidPayload, match="key 'key'"):
                read("key")
        assert await drain(updates) == [("key", None)]


@virtual
async def test_value_on_which_a_validator_fails_is_invalid_too():
    async with cluster(2) as (a, b):
        raw, typed = a.shared_map("routes"), b.shared_map("routes", Route)
        await raw.put("old", b'{"region": "eu"}')
        await typed.ready()
        await raw.put_many(dict.fromkeys(["old", "new"], b'{"region": "typo"}'))
        await asyncio.sleep(1.0)
        assert_shows(typed, {"old": Route("eu")})
        assert await drain(typed.watch()) == [("old", Route("eu"))]


@virtual
async def test_each_type_has_its_own_valid_values():
    async with cluster(1) as (node,):
        numbers, texts = node.shared_map("flags", int), node.shared_map("flags", str)
        await numbers.put("a", 1)
        await texts.put("b", "text")
        assert (numbers, texts, node.health().reasons) == ({"a": 1}, {"b": "text"}, ())
        await texts.put("a", "text")
        assert numbers == {"a": 1}
        assert "has invalid values (1)" in node.health().reasons[0]


@virtual
async def test_saved_value_counts_if_an_invalid_one_replaced_it_during_a_restart():
    async with fleet_of("w1", "w2") as fleet:
        await fleet.maps["w2"].put("key", b"1")
        await fleet.crash("w2")
        await asyncio.sleep(1.0)
        await fleet.maps["w1"].put("key", b"text")
        await fleet.start("w2")
        typed = fleet.nodes["w2"].shared_map("flags", int)
        assert await fleet.agree({"key": b"text"}) is not None
        assert typed == {"key": 1}


def test_remembered_values_are_bounded(monkeypatch):
    monkeypatch.setattr(map_reads, "MAX_REMEMBERED_BYTES", 10_000)
    reader = map_reads.ValueReader(Values("flags", int))
    for number in range(1_000):
        reader.remember(str(number), b"1")
    assert 30 < len(reader.last_valid) < 50
    assert reader.read("999", b"text") == (b"1", 1)


@pytest.mark.slow
@pytest.mark.parametrize("is_blocking", [False, True])
async def test_client_keeps_the_last_valid_value_that_it_read(pki, tmp_path, is_blocking, caplog):
    async def call(method, *arguments):
        function = getattr(client.shared_map("flags", int), method)  # a new handle each time
        return await (
            asyncio.to_thread(function, *arguments) if is_blocking else function(*arguments)
        )

    async with serving(pki, tmp_path) as node, AsyncClient(tmp_path) as async_client:
        with Client(tmp_path) as blocking_client:
            client = blocking_client if is_blocking else async_client
            raw = node.shared_map("flags")
            await raw.put_many({"read": b"1", "unread": b"2"})
            assert await call("get", "read") == 1
            await raw.put_many({"read": b"text", "unread": b"text"})
            assert (await call("get", "read"), await call("snapshot")) == (1, {"read": 1})
            updates = client.shared_map("flags", int).watch()
            first = asyncio.to_thread(next, updates) if is_blocking else anext(updates)
            assert await first == ("read", 1)
            assert caplog.text.count("invalid value for key 'read'") == 1
            await raw.delete("read")
            assert await call("snapshot") == {}
            await raw.put("read", b"text")
            for key in ("read", "unread"):
                with pytest.raises(InvalidPayload):
                    await call("get", key, 0)


@virtual
async def test_watch_survives_canceled_reads_until_it_is_closed():
    async with cluster(1) as (node,):
        shared = node.shared_map("flags")
        updates = shared.watch()
        assert await drain(updates) == []
        read = asyncio.ensure_future(anext(updates))
        await asyncio.sleep(1.0)
        read.cancel()
        await shared.put_many({"a": b"1", "b": b"2"})
        assert await drain(updates) == [("a", b"1"), ("b", b"2")]
        await shared.put("c", b"3")
        await updates.aclose()
        assert await anext(updates, "end") == "end"


@pytest.mark.slow
async def test_async_clients_watch_survives_a_canceled_read(pki, tmp_path):
    async with serving(pki, tmp_path) as node, AsyncClient(tmp_path) as client:
        shared = node.shared_map("flags")
        updates = client.shared_map("flags").watch()
        for value in (b"1", b"2"):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(updates), 0.05)
            await shared.put("key", value)
            assert await anext(updates) == ("key", value)


@pytest.mark.slow
def test_blocking_clients_watch_survives_ctrl_c(pki, tmp_path):
    async def serve():
        async with serving(pki, tmp_path) as node:
            await node.shared_map("flags").ready()
            is_serving.set()
            await asyncio.to_thread(is_done.wait)

    is_serving, is_done = threading.Event(), threading.Event()
    (thread := threading.Thread(target=asyncio.run, args=[serve()])).start()
    previous = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        assert is_serving.wait(30.0)
        with Client(tmp_path) as client:
            shared = client.shared_map("flags")
            shared.put("key", b"1")
            updates = shared.watch()
            assert next(updates) == ("key", b"1")
            timer = threading.Timer(
                0.1, signal.pthread_kill, [threading.get_ident(), signal.SIGUSR1]
            )
            with pytest.raises(KeyboardInterrupt):  # noqa: PT012
                timer.start()
                next(updates)
            shared.put("key", b"2")
            assert next(updates) == ("key", b"2")
    finally:
        signal.signal(signal.SIGUSR1, previous)
        is_done.set()
        thread.join()


@pytest.mark.slow
def test_blocking_nodes_watch_loses_nothing_if_an_interrupt_comes_with_the_change():
    def wait(coro):
        result = shared._wait(coro)
        if interrupts:
            raise interrupts.pop()
        return result

    interrupts = [KeyboardInterrupt()]
    with cluster(1) as (node,):
        shared = node.shared_map("flags")
        shared.put_many({"a": b"1", "b": b"2"})
        updates = BlockingSharedMap(shared._shared, wait).watch()
        with pytest.raises(KeyboardInterrupt):
            next(updates)
        assert [next(updates), next(updates)] == [("a", b"1"), ("b", b"2")]
    assert list(updates) == []
