"""Processes with one identity and the same settings each find a port and a directory."""

import asyncio
import socket

import attrs
import pytest

from plumtree_quic import ConfigError, LinkError, PlumtreeConfig, StoreError
from plumtree_quic.config import StorageConfig
from plumtree_quic.node import instance as place
from tests.rigs.forks import idle_child, in_child
from tests.rigs.nodes import node, running
from tests.rigs.relay import free_port
from tests.rigs.waiting import ASIDE, linked

STORED = attrs.evolve(PlumtreeConfig.lan(), storage=StorageConfig(enabled=True))


def worker(pki, listen, **options):
    """One of several processes that have the same certificate and the same settings."""
    return node(pki, "api", listen=listen, instance="auto", **options)


def port_of(each):
    return int(each.address.rpartition(":")[2])


def epochs(directory):
    """Where the nodes that were given `directory` keep their epochs."""
    return sorted(str(each.parent.relative_to(directory)) for each in directory.rglob("epoch"))


@pytest.fixture
def listen():
    """An address with a port that nobody has."""
    return f"{ASIDE}:{free_port(ASIDE)}"


# --- ports --------------------------------------------------------------------------------------


async def test_four_workers_with_the_same_settings_are_one_cluster(pki, listen):
    workers = [worker(pki, listen, seeds=[listen]) for _ in range(4)]
    async with workers[0], workers[1], workers[2], workers[3]:
        await linked(workers)
        assert workers[0].address == listen
        ports = {port_of(each) for each in workers}
        assert len(ports) == 4
        assert ports <= set(place.next_ports(port_of(workers[0])))
        assert {each.id.instance for each in workers} == {f"{ASIDE}-{port}" for port in ports}


async def test_the_port_of_a_worker_that_has_ended_is_taken_again(pki, listen):
    async with worker(pki, listen) as first, worker(pki, listen):
        assert first.address == listen
        await first.shutdown()
        async with worker(pki, listen) as again:
            assert (again.address, again.id) == (listen, first.id)


async def test_without_an_instance_a_taken_port_is_an_error(pki, listen):
    async with node(pki, "api", listen=listen):
        with pytest.raises(LinkError, match=f"{listen} is in use by another process"):
            await node(pki, "other", listen=listen).start()


async def test_an_error_names_all_ports_that_were_tried(pki, listen, monkeypatch):
    monkeypatch.setattr(place, "PORTS_MAX", 2)
    async with worker(pki, listen), worker(pki, listen):
        with pytest.raises(LinkError, match=f"{listen} and the next 1 ports are in use"):
            await worker(pki, listen).start()


async def test_only_a_taken_port_makes_a_worker_try_the_next_one(pki):
    with pytest.raises(LinkError, match=r"192\.0\.2\.1:7946 is not an address of this machine"):
        await worker(pki, "192.0.2.1:7946").start()


def test_the_ports_to_try_end_with_the_last_one():
    assert list(place.next_ports(65_534)) == [65_534, 65_535]
    assert list(place.next_ports(0)) == [0]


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


async def test_a_port_that_others_forward_is_never_advertised_by_a_sibling(pki, listen):
    """Its packets would reach the process on the port of `listen`."""
    async with worker(pki, listen, advertise="node.example:9") as first:
        assert first.address == "node.example:9"
        with pytest.raises(LinkError, match=f"{listen} is in use by another process"):
            await worker(pki, listen, advertise="node.example:9").start()


async def test_a_node_that_was_made_before_fork_finds_its_port_and_name_in_the_child(pki, listen):
    """As in a pre-fork server, which imports the application once."""

    async def start():
        async with made:
            return made.id.instance

    made = worker(pki, listen)
    async with worker(pki, listen) as first:
        instance = in_child(lambda: asyncio.run(start()))
        ports = list(place.next_ports(port_of(first)))[1:]
        assert instance in {f"{ASIDE}-{port}" for port in ports}


# --- directories --------------------------------------------------------------------------------


async def test_the_directory_of_a_worker_follows_its_port(pki, listen, tmp_path):
    directory = tmp_path / "state"
    async with (
        worker(pki, listen, state_dir=directory, config=STORED),
        worker(pki, listen, state_dir=directory, config=STORED) as second,
    ):
        own = str(port_of(second))
        assert epochs(directory) == [".", own]
        assert (directory / "messages.db").exists()
        assert (directory / own / "messages.db").exists()


async def test_nobody_else_may_read_the_directories_of_workers(pki, listen, tmp_path):
    """Whichever of them is the first to start."""
    directory = tmp_path / "state"
    async with (
        worker(pki, listen),
        worker(pki, listen, state_dir=directory) as second,
    ):
        for each in (directory, directory / str(port_of(second))):
            assert each.stat().st_mode & 0o777 == 0o700


async def test_a_worker_finds_its_own_messages_again_and_no_siblings(pki, listen, tmp_path):
    def start():
        return worker(pki, listen, state_dir=tmp_path, config=STORED)

    async def stored(each):
        """What the store of this worker holds."""
        async with each.subscribe(own=True, since=0) as messages:
            await each.broadcast(b"end")
            got = []
            while b"end" not in got:
                got.append((await anext(messages)).payload)
            return got

    async with start() as first, start() as second:
        await first.broadcast(b"of the first")
        await second.broadcast(b"of the second")
        ids = [first.id, second.id]
    async with start() as first, start() as second:
        assert [first.id, second.id] == ids
        assert await stored(first) == [b"of the first", b"end"]
        assert await stored(second) == [b"of the second", b"end"]


async def test_with_any_port_a_worker_takes_the_first_directory_that_is_free(pki, tmp_path):
    def start():
        return worker(pki, "127.0.0.1:0", state_dir=tmp_path)

    async with start() as first, start():
        assert epochs(tmp_path) == [".", "worker-2"]
        await first.shutdown()
        async with start():
            assert epochs(tmp_path) == [".", "worker-2"]
            async with start():
                assert epochs(tmp_path) == [".", "worker-2", "worker-3"]


async def test_a_script_with_any_port_leaves_the_directory_to_the_service(pki, listen, tmp_path):
    async with (
        worker(pki, listen, state_dir=tmp_path),
        worker(pki, f"{ASIDE}:0", state_dir=tmp_path),
    ):
        assert epochs(tmp_path) == [".", "worker-2"]


async def test_a_child_does_not_keep_the_directory_of_its_parent_locked(pki, tmp_path):
    first = worker(pki, "127.0.0.1:0", state_dir=tmp_path)
    await first.start()
    with idle_child():
        await first.shutdown()
        async with worker(pki, "127.0.0.1:0", state_dir=tmp_path):
            assert epochs(tmp_path) == ["."]


async def test_a_start_that_fails_leaves_port_and_directory_to_others(pki, listen, tmp_path):
    (tmp_path / "messages.db").write_text("no database" * 100)
    failing = worker(pki, listen, state_dir=tmp_path, config=STORED)
    with pytest.raises(StoreError):
        await failing.start()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
        other.bind((ASIDE, int(listen.rpartition(":")[2])))
        # The same node may start again, and now has another place.
        async with failing:
            assert epochs(tmp_path) == [str(port_of(failing))]


async def test_a_directory_that_cannot_be_used_is_named(pki, listen, tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigError, match="file' cannot be used"):
        await worker(pki, listen, state_dir=tmp_path / "file").start()
    async with running(worker(pki, listen)) as (again,):
        assert again.address == listen
