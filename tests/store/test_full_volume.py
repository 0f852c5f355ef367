"""A store on a small tmpfs recovers by itself once its messages have expired.

Each scenario runs in a process with its own mount namespace.
"""

import asyncio
import contextlib
import itertools
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from plumtree_quic import ConfigError, HealthStatus, PlumtreeConfig, StoreError, TimedOut
from plumtree_quic.node import status
from plumtree_quic.store import sqlite, sqlite_eraser
from plumtree_quic.store.interest import Interest
from plumtree_quic.store.sqlite import SqliteStore
from tests.rigs import nodes
from tests.rigs.broadcast import node as node_id
from tests.rigs.forks import fork
from tests.rigs.other_user import IS_ROOT
from tests.rigs.pki import Pki
from tests.rigs.store import Driven, opened, signed, sqlite_store
from tests.rigs.waiting import WAIT_S, until
from tests.rigs.workers import Worker
from tests.store.test_erasure import card, cards_on_disk, old_release
from tests.store.test_outbox import STREAM, recovered

ROOT = Path(__file__).parents[2]
VOLUME_BYTES = 6 << 20
RETENTION_MS = 100_000
LATER_MS = RETENTION_MS + 1
LIMITS = {"retention_s": RETENTION_MS / 1000, "messages_max": 1 << 20, "bytes_max": 1 << 30}
SCENARIOS = {}


def scenario(function):
    SCENARIOS[function.__name__] = function
    return function


def put(driven, size, now_ms=0):
    """Queue a bundle with one message, whose sequence number is its offset. Return its ticket."""
    bundle = signed(driven.store.head, payload=os.urandom(size), signed_at=now_ms)
    return driven.put(bundle, now_ms=now_ms)[0]


def is_committed(driven, ticket):
    """Wait until the write is committed or the store fails."""
    deadline = time.monotonic() + WAIT_S
    while driven.through < ticket and not driven.store.failing:
        assert time.monotonic() < deadline
        if driven.posted.empty():
            time.sleep(0.001)
        else:
            driven.step()
    return driven.through >= ticket


def fill(driven, size=50_000, now_ms=0):
    """Write until the store fails. Return the number of committed messages."""
    while is_committed(driven, max(put(driven, size, now_ms) for _ in range(200_000 // size))):
        pass
    return driven.store.stats()["store_messages"]


def offsets(driven):
    return [each.at for each in driven.read_from(1).kept]


def wait_for_retries(store):
    errors = store.stats()["store_commit_errors"]
    asyncio.run(until(lambda: store.stats()["store_commit_errors"] > errors + 2))


@scenario
def only_expired_messages_make_room(volume):
    # Deleting small rows takes about as much space in the write-ahead log as it frees.
    for size in (1_000, 50_000):
        with opened(sqlite_store(volume / "store", **LIMITS)) as driven:
            old_count = 2_000_000 // size
            for _ in range(old_count):
                put(driven, size)
            count = fill(driven, size, now_ms=50_000)
            assert count * size > VOLUME_BYTES / 2
            driven.store.expire(RETENTION_MS)
            wait_for_retries(driven.store)
            assert offsets(driven) == list(range(1, count + 1))

            driven.store.expire(LATER_MS)
            driven.settle()
            assert driven.store.failing == ""
            assert offsets(driven) == list(range(old_count + 1, driven.store.head))
            assert [first for _, (first, _) in driven.evicted] == list(range(1, old_count + 1))
            assert driven.store.stats()["store_evicted"] == old_count
        shutil.rmtree(volume / "store")


@scenario
def queue_larger_than_the_volume_drains(volume):
    with opened(sqlite_store(volume, **LIMITS)) as driven:
        with driven.store._condition:  # one batch
            for _ in range(200):
                put(driven, 50_000)
        now_ms = 0
        while driven.store.waiting_bytes:
            asyncio.run(until(lambda: driven.store.failing or not driven.store.waiting_bytes))
            now_ms += LATER_MS
            driven.store.expire(now_ms)
            time.sleep(0.01)
        driven.settle()
        assert [first for _, (first, _) in driven.evicted] == list(range(1, 201))
        assert driven.store.stats()["store_waiting"] == 0


@scenario
def queued_acknowledgments_count(volume):
    with opened(sqlite_store(volume, **LIMITS)) as driven:
        driven.store.reader("r")
        count = fill(driven)
        driven.store.acknowledge("r", 4, driven.store.head - 1)
        driven.store.expire(LATER_MS)
        driven.settle()
        assert driven.store.stats()["store_evicted"] >= count
        assert driven.store.stats()["store_unacked_evicted"] == 3


@scenario
def overdue_messages_give_way_only_to_a_write_that_does_not_fit(volume):
    with opened(sqlite_store(volume, **LIMITS)) as driven:
        driven.store.reader("r")
        driven.store.set_interest("r", Interest(("**",)))
        count = fill(driven)
        driven.store.expire(LATER_MS)
        driven.settle()
        stats = driven.store.stats()
        assert 0 < stats["store_unacked_evicted"] < count / 2
        assert stats["store_overdue_messages"] > count / 2


@scenario
def traffic_that_fits_causes_no_further_errors(volume):
    with opened(sqlite_store(volume, **LIMITS)) as driven:
        fill(driven, 1_000)
        driven.store.expire(LATER_MS)
        driven.settle()
        errors = driven.store.stats()["store_commit_errors"]
        for round_ in range(2, 5):
            # The first of these evicts the whole previous round.
            for _ in range(60):
                assert is_committed(driven, put(driven, 50_000, round_ * LATER_MS))
                assert shutil.disk_usage(volume).free > 100_000  # for the node's other files
        assert driven.store.stats()["store_commit_errors"] == errors


@scenario
def another_file_takes_the_last_bytes(volume):
    with opened(sqlite_store(volume, **LIMITS)) as driven:
        for _ in range(30):
            assert is_committed(driven, put(driven, 50_000))
        (volume / "log").write_bytes(bytes(shutil.disk_usage(volume).free))
        fill(driven)
        driven.store.expire(LATER_MS)
        driven.settle()
        assert is_committed(driven, put(driven, 50_000, LATER_MS))


def take_free_space(volume):
    with contextlib.suppress(OSError), (volume / "log").open("ab", buffering=0) as log:
        log.write(bytes(VOLUME_BYTES))


@scenario
def another_file_takes_whatever_the_store_frees(volume):
    for restarts in (False, True):
        store = sqlite_store(volume / "store", **LIMITS)
        with opened(store) as driven:
            for _ in range(30):
                assert is_committed(driven, put(driven, 50_000))
            take_free_space(volume)
            fill(driven)
            for _ in range(3):
                wait_for_retries(store)
                take_free_space(volume)
            if not restarts:
                store.expire(LATER_MS)
                driven.settle()
        take_free_space(volume)
        with opened(store, LATER_MS) as driven:
            take_free_space(volume)
            for _ in range(20):
                assert is_committed(driven, put(driven, 50_000, LATER_MS))
            assert len(offsets(driven)) == 20
        shutil.rmtree(volume / "store")
        (volume / "log").unlink()


@scenario
def deletion_larger_than_the_log_is_committed_and_erased(volume):
    sqlite_eraser.ERASE_DELAY_S = 0.01
    with opened(sqlite_store(volume, **LIMITS)) as driven:
        for number in range(1, 61):
            bundle = signed(number, payload=card(number, 50_000))
            assert is_committed(driven, driven.put(bundle)[0])
        asyncio.run(until(lambda: driven.store._eraser.timeout_s is None))
        take_free_space(volume)
        assert is_committed(driven, driven.store.forget(STREAM))
        asyncio.run(until(lambda: not cards_on_disk(volume)))


@scenario
def old_store_is_erased_without_free_space(volume):
    with old_release(volume) as driven:
        for number in range(1, 61):
            bundle = signed(number, payload=card(number, 50_000))
            assert is_committed(driven, driven.put(bundle)[0])
    take_free_space(volume)
    assert len(cards_on_disk(volume)) > 12
    with opened(sqlite_store(volume, **LIMITS)) as driven:
        assert cards_on_disk(volume) == set(offsets(driven)) == set(range(49, 61))


def fill_outbox(driven, size):
    """Put outbox rows until the store fails. Return the number queued."""
    count = 0
    while True:
        for _ in range(200_000 // size):
            count += 1
            bundle = signed(count, payload=os.urandom(size))
            ticket = driven.store.put_outbox_row(bundle, node_id("o"), is_own=True)
        if not is_committed(driven, ticket):
            return count


@scenario
def forgotten_outbox_rows_make_room(volume):
    for size, is_shared in ((1_000, False), (50_000, False), (1_000, True)):
        store = sqlite_store(volume / "store", **LIMITS)
        with opened(store) as driven:
            count = fill_outbox(driven, size)
            assert count * size > VOLUME_BYTES / 2
            store.expire(LATER_MS)
            wait_for_retries(store)
            if is_shared:
                take_free_space(volume)
            with store._condition:
                # The last row is still queued, and the third is put again.
                store.forget_outbox_rows(STREAM, [(2, count // 2), (count, count)])
                store.put_outbox_row(signed(3), node_id("o"), is_own=True)
            driven.settle()
            assert store.failing == ""
        assert [row.first for row in recovered(store).rows] == [1, 3, *range(count // 2 + 1, count)]
        shutil.rmtree(volume / "store")


@scenario
def full_outbox_opens_and_can_be_emptied(volume):
    store = sqlite_store(volume / "store", **LIMITS)
    with opened(store) as driven:
        count = fill_outbox(driven, 1_000)
    take_free_space(volume)
    with opened(store) as driven:
        assert len(store.recover_outbox().rows) >= count - 200
        take_free_space(volume)
        store.forget_outbox_rows(STREAM, [(1, count)])
        driven.settle()
    assert not recovered(store).rows


def fill_and_stop(volume, is_killed):
    """Fill the volume from a child process. Return the number of committed messages."""
    reader, writer = os.pipe()
    if not (child := fork()):
        driven = Driven(sqlite_store(volume, **LIMITS))
        os.write(writer, b"%d" % fill(driven, 1_000))
        if not is_killed:
            driven.store.close()
        os.kill(os.getpid(), signal.SIGKILL)
    os.close(writer)
    os.waitpid(child, 0)
    return int(os.read(reader, 100))


@scenario
def restart_before_and_after_expiry(volume):
    for is_killed in (False, True):
        count = fill_and_stop(volume / "store", is_killed)
        with opened(sqlite_store(volume / "store", **LIMITS), RETENTION_MS) as driven:
            assert offsets(driven)[:count] == list(range(1, count + 1))
            count = fill(driven, 1_000)
        with opened(sqlite_store(volume / "store", **LIMITS), LATER_MS) as driven:
            assert offsets(driven) == []
            assert [each.held for each in driven.recovered.streams] == [()]
            assert driven.store.stats()["store_evicted"] >= count
            assert is_committed(driven, put(driven, 50_000, LATER_MS))
        shutil.rmtree(volume / "store")


class FastForwardStore(SqliteStore):
    """A store that expires messages as if it were `ahead_ms` later."""

    ahead_ms = 0

    def expire(self, now_ms):
        super().expire(now_ms + self.ahead_ms)


async def publish_until_full(node, store):
    """Return the payloads for which `broadcast` succeeded."""
    accepted = set()
    while not store.failing:
        payload = os.urandom(50_000)
        with contextlib.suppress(TimedOut, StoreError):
            await node.broadcast(payload, "events", timeout=0.5)
            accepted.add(payload)
    assert node.health().status is HealthStatus.UNHEALTHY
    with pytest.raises(StoreError, match="publishing is disabled"):
        await node.broadcast(b"rejected", "events")
    return accepted


@scenario
async def node_restarts_on_a_full_volume_and_recovers(volume):
    pki = Pki("test")
    config = PlumtreeConfig.lan(shutdown_timeout=1.0)
    store = FastForwardStore(volume / "messages.db", **LIMITS)
    async with nodes.node(pki, config=config, state_dir=volume, store=store) as node:
        accepted = await publish_until_full(node, store)

    async with nodes.node(pki, config=config, state_dir=volume, store=store) as node:
        async with node.subscribe("events", own=True, since=0.0) as events:
            while accepted:
                (message,) = await nodes.collect(events, 1)
                accepted.discard(message.payload)
        await publish_until_full(node, store)
        store.ahead_ms = LATER_MS
        store.expire(time.time_ns() // 1_000_000)
        await until(lambda: not store.failing and not store.waiting_bytes)
        await node.broadcast(b"x", "events")
        await until(lambda: node.health().status is HealthStatus.HEALTHY)


@scenario
async def declared_work_fills_the_volume_and_a_replica_frees_it(volume):
    pki = Pki("test")
    config = PlumtreeConfig.lan(shutdown_timeout=1.0)
    store = SqliteStore(volume / "messages.db", **LIMITS | {"retention_s": 0})
    web = nodes.node(pki, "web", config, store=store)
    web.keep_for("g", topics="events", replicas="/node/billing")
    async with web:
        accepted = await publish_until_full(web, store)

    worker = Worker(nodes.node(pki, "billing", config), "events", durable=True)
    async with nodes.node(pki, "web", config, store=store) as web, worker.node:
        accepted |= await publish_until_full(web, store)
        await nodes.joined(web, worker.node)
        await until(lambda: accepted <= set(worker.handled))
        await until(lambda: not store.failing and not store.waiting_bytes)
        await web.broadcast(b"x", "events")
        await until(lambda: b"x" in worker.handled)


async def check_startup_advice(volume, exhaust):
    """Start with ever more room, so that each step of the startup fails in turn."""
    pki = Pki("test")
    for has_store in (False, True):
        for room in itertools.count():
            exhaust(room)
            state_dir = volume / "state"
            store = SqliteStore(state_dir / "messages.db") if has_store else None
            config = PlumtreeConfig.lan(shutdown_timeout=1.0)
            try:
                async with nodes.node(pki, "a", config, state_dir=state_dir, store=store):
                    break
            except (ConfigError, StoreError) as error:
                message = str(error)
            finally:
                shutil.rmtree(state_dir, ignore_errors=True)
            assert "; free some space" in message, message
        assert room > 0


@scenario
async def start_without_free_blocks_advises_freeing_space(volume):
    def exhaust(room):
        (volume / "other").write_bytes(bytes(VOLUME_BYTES - room**2 * 4_096))

    await check_startup_advice(volume, exhaust)


@scenario
async def start_without_free_inodes_advises_freeing_space(volume):
    def exhaust(room):
        subprocess.run(["mount", "-o", f"remount,nr_inodes={room + 1}", volume], check=True)

    await check_startup_advice(volume, exhaust)


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.skipif(not IS_ROOT, reason="needs root")
@pytest.mark.parametrize("name", SCENARIOS)
def test_full_volume(tmp_path, name):
    mount = f'mount -t tmpfs -o size={VOLUME_BYTES},mode=700 volume "$0" && exec "$@"'
    program = [sys.executable, "-m", "tests.store.test_full_volume", name, tmp_path]
    command = ["unshare", "--mount", "sh", "-c", mount, tmp_path, *program]
    subprocess.run(command, cwd=ROOT, check=True)


if __name__ == "__main__":
    sqlite.RETRY_INTERVAL_S = 0.01
    sqlite.CLOSE_TIMEOUT_S = 0.05
    status.WINDOW_S = 1.0  # how long health reports past errors
    if coroutine := SCENARIOS[sys.argv[1]](Path(sys.argv[2])):
        asyncio.run(coroutine)
