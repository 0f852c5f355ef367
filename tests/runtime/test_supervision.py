"""After an error, the node's timers and threads either resume or are reported in its health."""

import asyncio
import threading

import pytest

from plumtree_quic import Gap, HealthStatus, SqliteStore, StoreError, testing
from plumtree_quic.pubsub import ordering
from plumtree_quic.testing import run_in_virtual_time
from tests.rigs import inside
from tests.rigs.nodes import collect, node
from tests.rigs.relay import free_port
from tests.rigs.waiting import WAIT_S, until


def fail_once(monkeypatch, owner, name, error=MemoryError):
    """Make the next call raise. Return a list that becomes non-empty when it has."""
    real, failed = getattr(owner, name), []

    def call(*args, **named):
        if not failed:
            failed.append(name)
            raise error
        return real(*args, **named)

    monkeypatch.setattr(owner, name, call)
    return failed


@pytest.mark.parametrize("step", ["check_clocks", "mark_fired", "arm"])
def test_protocol_timer_survives_an_error(monkeypatch, step):
    async def idle():
        async with testing.cluster(1) as net:
            driver = inside.driver(net[0])
            failed = fail_once(monkeypatch, type(driver._timer), step)
            await asyncio.sleep(2)
            turns = driver.counters.turns
            await asyncio.sleep(5)
            assert failed
            assert driver.counters.turns > turns
            assert driver.counters.errors == 1

    run_in_virtual_time(idle())


def test_ordered_subscription_gets_its_gap_after_a_timer_error(monkeypatch):
    async def read():
        async with testing.cluster(2) as net:
            origin, receiver = net
            ordered = receiver.subscribe(order="fifo", gap_timeout=0.5)
            await origin.broadcast(b"first")
            await anext(ordered)
            failed = fail_once(monkeypatch, ordering, "release_held")
            inside.publisher(origin)._next_seq += 1
            await origin.broadcast(b"third")
            gap, _ = await collect(ordered, 2)
            assert failed
            assert isinstance(gap, Gap)

    run_in_virtual_time(read())


async def test_delivery_error_does_not_block_the_rest_of_a_commit(pki, tmp_path, monkeypatch):
    async with node(pki, store=SqliteStore(tmp_path / "a.db", retention_s=86_400)) as a:
        await a.broadcast(b"first")
        failed = fail_once(monkeypatch, type(inside.driver(a).persistence), "deliver_now")
        await a.broadcast(b"second", timeout=WAIT_S)
        assert failed


@pytest.mark.slow
async def test_lookup_is_retried_if_its_thread_could_not_start(pki, monkeypatch):
    monkeypatch.setattr("plumtree_quic.driver.dialer.LOOKUP_RETRY_S", 0.05)
    port = free_port("127.0.0.1")
    named = node(pki, "b", listen=f"127.0.0.1:{port}", advertise=f"localhost:{port}")
    async with node(pki, "a") as a, named as b, node(pki, "c") as c:
        await b.join([a.address])
        await until(lambda: not a.unsettled())
        monkeypatch.setattr(inside.endpoint(b), "maintain_link", lambda *_: None)  # Only c dials.
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", refuse_thread)
            await c.join([a.address])
            await until(lambda: "can't start new thread" in str(c.unsettled()))
        await until(lambda: len(c.peers()) == 2)


def refuse_thread(_):
    raise RuntimeError("can't start new thread")


@pytest.mark.parametrize("thread", ["store-writer", "store-reader"])
async def test_crashed_store_thread_makes_the_node_unhealthy(pki, tmp_path, monkeypatch, thread):
    store = SqliteStore(tmp_path / "a.db")
    async with node(pki, store=store) as a:
        await a.broadcast(b"stored")
        fail_once(monkeypatch, store, "_post")
        if thread == "store-writer":
            store.mark_joined()
        else:
            store.read_from(1, 1, print)
        await until(lambda: a.health().status is HealthStatus.UNHEALTHY)
        assert f"{thread} crashed with MemoryError" in a.health().reasons[0]
        with pytest.raises(StoreError):
            await a.broadcast(b"lost")
    # SQLite deletes the log when the last connection closes.
    assert not (tmp_path / "a.db-wal").exists()
