"""Released nodes relay the records of members with hundreds of names."""

import socket

import pytest

from plumtree_quic import MemoryStore
from tests.compat.conftest import between, since
from tests.compat.test_wire_1_5 import assert_undisturbed, mixed  # noqa: F401
from tests.rigs import inside
from tests.rigs.many_names import GROUPS, HANDLERS, add_groups, add_handlers, names_seen
from tests.rigs.waiting import WAIT_S, until

pytestmark = pytest.mark.slow


@pytest.fixture
def silent_address():
    with socket.socket(type=socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{silent.getsockname()[1]}"


@since("0.1.0", ci=["0.1.0"])
async def test_old_node_relays_all_names(silent_address, mixed, released):  # noqa: F811
    old = await mixed.member(released, "archive")
    # These cannot dial each other, so their records must pass through the old node.
    service, replica, web = (
        mixed.node(name, old, advertise=silent_address) for name in ("reader", "replica-a", "web")
    )
    add_handlers(service)
    add_groups(replica)
    for node in (service, replica, web):
        await mixed.stack.enter_async_context(node)
    await until(lambda: names_seen(web, service) == set(HANDLERS))
    await until(lambda: len(names_seen(web, replica)) == 2 * len(GROUPS))
    assert [peer.node_id.name for peer in web.peers()] == ["archive"]
    await assert_undisturbed(old)


@between("0.6.0", "0.6.0")
async def test_handlers_and_groups_work_beside_an_old_node(mixed, released):  # noqa: F811
    old = await mixed.member(released, "archive")
    service = await mixed.run(add_handlers(mixed.node("reader", old)))
    web = await mixed.run(mixed.node("web", old, store=MemoryStore()))
    await until(lambda: names_seen(web, service))
    for name in HANDLERS:
        assert await web.request_any(b"", handler=name) == name.encode()
    assert "cannot see" not in str(service.health().reasons)

    def kept():
        return [(each.replicas, each.pending) for each in inside.kept_group_stats(web)]

    async with add_groups(mixed.node("replica-a", old))[0].node as replica:
        await until(lambda: kept() == [(1, 0)] * len(GROUPS))
        await until(lambda: "41 groups (such as 'billing-0009')" in str(replica.health().reasons))
    for name in GROUPS:
        await web.broadcast(name.encode(), name)
    await until(lambda: kept() == [(0, 1)] * len(GROUPS))
    workers = add_groups(mixed.node("replica-a", old))
    await mixed.run(workers[0].node)
    await until(lambda: kept() == [(1, 0)] * len(GROUPS))
    assert [each.handled for each in workers] == [[name.encode()] for name in GROUPS]
    assert not mixed.losses.counts
    await assert_undisturbed(old)


@between("0.6.0", "0.6.0")
async def test_last_replica_reports_the_work_of_a_publisher_that_cannot_see_it(mixed, released):  # noqa: F811
    old = await mixed.member(released, "web")
    async with mixed.node("replica-a", old) as replica:
        visible, *_, hidden = add_groups(replica, GROUPS[:10], is_open=False)
        await replica.ready(WAIT_S)
        for name in (GROUPS[0], GROUPS[0], GROUPS[9]):
            old.send("say", name, "job")
        await until(lambda: visible.started and hidden.started)
    assert mixed.losses.counts == {"group_dropped_abandoned": 1}


OLD_PUBLISHER = """
import asyncio, sys
from plumtree_quic import MemoryStore, Node, QuicConfig
from plumtree_quic.node.application import ApplicationStatus

async def main():
    quic = QuicConfig("web.crt", "web.key", "ca.crt")
    async with Node(quic, listen="127.0.0.1:0", seeds=sys.argv[1:], store=MemoryStore()) as node:
        while len(groups := ApplicationStatus(node).kept_groups()) < 16:
            await asyncio.sleep(0.05)
        print("keeps", *(each.name for each in groups), flush=True)

asyncio.run(main())
"""


@between("0.6.0", "0.6.0")
async def test_old_publisher_keeps_the_groups_that_it_can_see(mixed, released, tmp_path):  # noqa: F811
    seed = await mixed.run(mixed.node("archive", store=MemoryStore()))
    async with add_groups(mixed.node("replica-a", seed))[0].node:
        await until(lambda: len(inside.kept_group_stats(seed)) == len(GROUPS))
        discovery = seed._lifecycle.groups.discovery
        await until(lambda: discovery._notices and discovery._notices.names() == set(GROUPS))
    await until(lambda: len(discovery.keeper.directory.remembered) == len(GROUPS))
    (tmp_path / "publisher.py").write_text(OLD_PUBLISHER)
    old = await mixed.spawn(released, tmp_path / "publisher.py", seed.address)
    (names,) = await old.expect("keeps")
    assert set(names) > set(GROUPS[:9])
