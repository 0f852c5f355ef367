"""Notices about durable groups pass around released nodes, which never receive one."""

from plumtree_quic.messages.builtin_names import NOTICE_HANDLER
from tests.compat import test_wire_1_5
from tests.compat.test_wire_1_5 import (  # noqa: F401
    KEY,
    add_replica,
    assert_undisturbed,
    environ,
    is_old,
    mixed,
    pending,
)
from tests.rigs.waiting import WAIT_S, until

pytestmark = test_wire_1_5.pytestmark


async def test_publisher_learns_of_a_stopped_group_whatever_its_seed_runs(mixed, environ, is_old):  # noqa: F811
    seed = await mixed.member(environ, "archive")
    bystander = await mixed.run(mixed.node("reader", seed))
    async with add_replica(mixed.node("replica-a", seed), [], durable=True) as replica:
        await replica.ready(WAIT_S)
        await until(lambda: bystander._lifecycle.groups.discovery._notices)
    web = await mixed.run(mixed.node("web", seed))
    await web.broadcast(b"0", "orders", headers=KEY)
    await until(lambda: pending(web) == 1)
    assert (NOTICE_HANDLER.encode() in mixed.frames("archive")) != is_old
    await assert_undisturbed(seed)
