"""`forget_group` on a node with the workers' identity, which ends a group for all publishers."""

import asyncio

import pytest

from plumtree_quic import LocalProtocolError
from tests.rigs.copies import Disk
from tests.rigs.default_groups import kept_names, open_shop
from tests.rigs.durable import kept, logged, problems
from tests.rigs.marks import matrix
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow

each_durable = pytest.mark.parametrize("durable", [None, True])


async def abandon_group(shop, **options):
    """Leave the publisher with three jobs for a group that has no workers."""
    await shop.open(**options)
    await shop.add(1)
    await asyncio.sleep(3)
    await shop.stop()
    await shop.publish(3)


async def forget(shop, name="billing#admin"):
    """Forget the group on a node that runs only for that."""
    async with shop.node(name) as node:
        await node.ready()
        node.forget_group("g")
    await asyncio.sleep(2)


@matrix(
    delay_s=[0, 0.1],
    pause_s=[0, 130],
    durable=[None, True],
    ci=[(0, 0, None), (0.1, 130, None), (0, 130, True), (0.1, 0, True)],
)
@virtual
async def test_one_call_ends_the_group_everywhere(durable, delay_s, pause_s, caplog):
    async with open_shop(durable=durable) as shop:
        await abandon_group(shop)
        await asyncio.sleep(pause_s)
        shop.net.delay(delay_s)
        await forget(shop)
        assert (kept_names(shop.web), problems(shop.web)) == ([], "")
        assert await shop.run_script(1) == ""
        await shop.publish(1)
        assert (await shop.stop_web(), shop.losses) == ("", {"kept_abandoned": 3})
        assert logged(caplog, "group.deserted") == []


@virtual
async def test_retirement_outlasts_a_shutdown_without_leave():
    async with open_shop() as shop:
        await abandon_group(shop)
        node = shop.node("billing#admin")
        await node.start()
        await asyncio.sleep(10)
        with shop.net.lose(1.0, node):
            node.forget_group("g")
            stopping = asyncio.create_task(node.shutdown())
            await asyncio.sleep(0.1)
        await stopping
        await asyncio.sleep(2)
        assert kept_names(shop.web) == []


@each_durable
@pytest.mark.parametrize("is_brief", [False, True])
@virtual
async def test_publisher_that_was_down_forgets_the_group_when_it_returns(durable, is_brief):
    async with open_shop(durable=durable) as shop:
        disk = Disk()
        await abandon_group(shop, store=disk)
        await shop.stop_web()
        await shop.add(1)  # which signs a notice that the publisher has not seen
        await asyncio.sleep(3)
        await shop.stop()
        await forget(shop)
        await shop.open(store=disk)
        await asyncio.sleep(0 if is_brief else 3)
        await shop.stop_web()
        assert shop.losses == {"kept_abandoned": 3}
        await shop.open(store=disk)
        await asyncio.sleep(3)
        assert (kept_names(shop.web), shop.losses) == ([], {"kept_abandoned": 3})


@each_durable
@virtual
async def test_declaration_of_another_node_stays(durable):
    async with open_shop(durable=durable) as shop:
        await abandon_group(shop, store=Disk())
        shop.web.keep_for("g", topics="orders", replicas="/node/billing")
        await forget(shop)
        await shop.publish(1)
        await shop.add(1)
        await asyncio.sleep(5)
        assert (sorted(shop.calls), shop.losses) == ([0, 1, 2, 3], {})


@pytest.mark.parametrize("name", ["other", "web#2"])
@virtual
async def test_another_identity_cannot_end_the_group(name):
    async with open_shop() as shop:
        await abandon_group(shop)
        await asyncio.sleep(10)
        await forget(shop, name)
        assert (kept(shop.web).pending, shop.losses) == (3, {})
        assert "1 of group 'g'" in await shop.run_script(1)


@virtual
async def test_group_with_a_worker_is_not_ended():
    async with open_shop() as shop:
        await abandon_group(shop)
        await shop.add(1)
        with pytest.raises(LocalProtocolError, match="still has replicas"):
            await forget(shop)
        await shop.stop()
        assert "1 of group 'g'" in await shop.run_script(1)


@each_durable
@virtual
async def test_later_worker_undoes_it(durable):
    async with open_shop(durable=durable) as shop:
        await abandon_group(shop)
        await asyncio.sleep(40)  # for the cache to expire
        await forget(shop)
        await shop.add(1)
        await shop.stop()
        await shop.publish(2)
        await asyncio.sleep(40)
        assert "1 of group 'g'" in await shop.run_script(1)
        await shop.add(1)
        await asyncio.sleep(5)
        assert (sorted(shop.calls), shop.losses) == ([3, 4], {"kept_abandoned": 4})


@virtual
async def test_default_group_that_returns_repeats_no_job():
    async with open_shop() as shop:
        await shop.open(store=Disk())
        await shop.add(1)
        await shop.publish(3)
        await asyncio.sleep(3)
        await shop.stop()
        await forget(shop)
        await shop.add(1)
        await shop.publish(1)
        await asyncio.sleep(5)
        assert (shop.calls, shop.losses) == ([0, 1, 2, 3], {})


@virtual
async def test_alarm_names_the_publisher_once_plain_replicas_have_ended_the_notice():
    async with open_shop(durable=True) as shop:
        await abandon_group(shop)
        await shop.add(1, durable=False)
        await asyncio.sleep(10)
        await shop.stop()
        assert problems(shop.web).endswith("`plumtree-quic forget-group g` on this node")
        assert shop.web.forget_group("g") == 3


@virtual
async def test_alarm_names_the_command_and_the_identity():
    async with open_shop() as shop:
        await abandon_group(shop)
        await asyncio.sleep(10)
        advice = "`plumtree-quic forget-group g` on a node with the identity spiffe://"
        assert advice in problems(shop.web)
        assert problems(shop.web).endswith("/node/billing")
