"""Processes with the same identity and settings each get their own port and directory."""

import asyncio
import socket

import attrs
import pytest

from plumtree_quic import ConfigError, LinkError, PlumtreeConfig, StoreError
from plumtree_quic.config import StorageConfig
from plumtree_quic.runtime import instance
from tests.rigs.forks import idle_child, in_child
from tests.rigs.nodes import node, running
from tests.rigs.relay import free_port
from tests.rigs.waiting import SPARE_HOST, linked

STORED = attrs.evolve(PlumtreeConfig.lan(), storage=StorageConfig(enabled=True))


def worker(pki, listen, **options):
    """Create one of several nodes with the same certificate and settings."""
    return node(pki, "api", listen=listen, instance="auto", **options)


def port_of(each):
    return int(each.address.rpartition(":")[2])


def epochs(directory):
    """Return the subdirectories of `directory` that contain an epoch file."""
    return sorted(str(each.parent.relative_to(directory)) for each in directory.rglob("epoch"))


@pytest.fixture
def listen():
    """An address with a free port."""
    return f"{SPARE_HOST}:{free_port(SPARE_HOST)}"


# --- ports --------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_four_workers_with_the_same_settings_form_a_cluster(pki, listen):
    workers = [worker(pki, listen, seeds=[listen]) for _ in range(4)]
    async with workers[0], workers[1], workers[2], workers[3]:
        await linked(workers)
        assert workers[0].address == listen
        ports = {port_of(each) for each in workers}
        assert len(ports) == 4
        assert ports <= set(instance.candidate_ports(port_of(workers[0])))
        assert {each.id.instance for each in workers} == {f"{SPARE_HOST}-{port}" for port in ports}


async def test_port_of_a_stopped_worker_is_reused(pki, listen):
    async with worker(pki, listen) as first, worker(pki, listen):
        assert first.address == listen
        await first.shutdown()
        async with worker(pki, listen) as again:
            assert (again.address, again.id) == (listen, first.id)


async def test_port_in_use_is_an_error_without_instance(pki, listen):
    async with node(pki, "api", listen=listen):
        with pytest.raises(LinkError, match=f"{listen} is in use by another process"):
            await node(pki, "other", listen=listen).start()


async def test_error_names_all_ports_that_were_tried(pki, listen, monkeypatch):
    monkeypatch.setattr(instance, "MAX_PORTS", 2)
    async with worker(pki, listen), worker(pki, listen):
        with pytest.raises(LinkError, match=f"{listen} and the next 1 ports are in use"):
            await worker(pki, listen).start()


async def test_only_a_port_in_use_makes_a_worker_try_the_next(pki):
    with pytest.raises(LinkError, match=r"192\.0\.2\.1:7946 is not an address of this machine"):
        await worker(pki, "192.0.2.1:7946").start()


def test_port_range_stops_at_65535():
    assert list(instance.candidate_ports(65_534)) == [65_534, 65_535]
    assert list(instance.candidate_ports(0)) == [0]


@pytest.mark.parametrize("has_port", [True, False])
async def test_each_worker_advertises_its_own_port(pki, listen, has_port):
    advertise = f"localhost:{listen.rpartition(':')[2]}" if has_port else "localhost"
    async with (
        worker(pki, listen, advertise=advertise) as first,
        worker(pki, listen, advertise=advertise) as second,
    ):
        assert port_of(first) != port_of(second)
        for each in (first, second):
            assert each.address == f"localhost:{port_of(each)}"
            assert each.id.instance == f"localhost-{port_of(each)}"


async def test_sibling_never_advertises_a_forwarded_port(pki, listen):
    """Packets to the forwarded port would reach the first process."""
    async with worker(pki, listen, advertise="node.example:9") as first:
        assert first.address == "node.example:9"
        with pytest.raises(LinkError, match=f"{listen} is in use by another process"):
            await worker(pki, listen, advertise="node.example:9").start()


async def test_node_created_before_fork_picks_its_port_in_the_child(pki, listen):
    """As in a pre-fork server, which imports the application once."""

    async def start():
        async with preforked:
            return preforked.id.instance

    preforked = worker(pki, listen)
    async with worker(pki, listen) as first:
        name = in_child(lambda: asyncio.run(start()))
        ports = list(instance.candidate_ports(port_of(first)))[1:]
        assert name in {f"{SPARE_HOST}-{port}" for port in ports}


# --- directories --------------------------------------------------------------------------------


async def test_worker_directory_is_named_after_its_port(pki, listen, tmp_path):
    directory = tmp_path / "state"
    async with (
        worker(pki, listen, state_dir=directory, config=STORED),
        worker(pki, listen, state_dir=directory, config=STORED) as second,
    ):
        own = str(port_of(second))
        assert epochs(directory) == [".", own]
        assert (directory / "messages.db").exists()
        assert (directory / own / "messages.db").exists()


async def test_worker_directories_are_private(pki, listen, tmp_path):
    """This holds even if the worker that creates the parent directory is not the first."""
    directory = tmp_path / "state"
    async with (
        worker(pki, listen),
        worker(pki, listen, state_dir=directory) as second,
    ):
        for each in (directory, directory / str(port_of(second))):
            assert each.stat().st_mode & 0o777 == 0o700


@pytest.mark.slow
async def test_restarted_worker_finds_only_its_own_messages(pki, listen, tmp_path):
    def start():
        return worker(pki, listen, state_dir=tmp_path, config=STORED)

    async def stored(each):
        """Return the payloads in this worker's store."""
        async with each.subscribe(own=True, since=0) as messages:
            await each.broadcast(b"end")
            payloads = []
            while b"end" not in payloads:
                payloads.append((await anext(messages)).payload)
            return payloads

    async with start() as first, start() as second:
        await first.broadcast(b"of the first")
        await second.broadcast(b"of the second")
        ids = [first.id, second.id]
    async with start() as first, start() as second:
        assert [first.id, second.id] == ids
        assert await stored(first) == [b"of the first", b"end"]
        assert await stored(second) == [b"of the second", b"end"]


async def test_worker_on_port_0_takes_the_first_free_directory(pki, tmp_path):
    def start():
        return worker(pki, "127.0.0.1:0", state_dir=tmp_path)

    async with start() as first, start():
        assert epochs(tmp_path) == [".", "worker-2"]
        await first.shutdown()
        async with start():
            assert epochs(tmp_path) == [".", "worker-2"]
            async with start():
                assert epochs(tmp_path) == [".", "worker-2", "worker-3"]


async def test_script_on_port_0_does_not_take_the_services_directory(pki, listen, tmp_path):
    async with (
        worker(pki, listen, state_dir=tmp_path),
        worker(pki, f"{SPARE_HOST}:0", state_dir=tmp_path),
    ):
        assert epochs(tmp_path) == [".", "worker-2"]


async def test_forked_child_does_not_hold_the_directory_lock(pki, tmp_path):
    first = worker(pki, "127.0.0.1:0", state_dir=tmp_path)
    await first.start()
    with idle_child():
        await first.shutdown()
        async with worker(pki, "127.0.0.1:0", state_dir=tmp_path):
            assert epochs(tmp_path) == ["."]


async def test_failed_start_releases_its_port_and_directory(pki, listen, tmp_path):
    (tmp_path / "messages.db").write_text("no database" * 100)
    failing = worker(pki, listen, state_dir=tmp_path, config=STORED)
    with pytest.raises(StoreError):
        await failing.start()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
        other.bind((SPARE_HOST, int(listen.rpartition(":")[2])))
        # The same node can start again, and gets another slot.
        async with failing:
            assert epochs(tmp_path) == [str(port_of(failing))]


async def test_unusable_directory_is_named_in_the_error(pki, listen, tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigError, match="file' cannot be used"):
        await worker(pki, listen, state_dir=tmp_path / "file").start()
    async with running(worker(pki, listen)) as (again,):
        assert again.address == listen
