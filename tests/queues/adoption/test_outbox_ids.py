"""`plumtree_outbox_info`, by which an alert follows work across restarts and adoptions."""

import asyncio

import pytest

from plumtree_quic.admin.metrics import NodeMetrics
from tests.rigs.instances import ADOPTED_S, instances, stop
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow


def outboxes(node):
    (family,) = (each for each in NodeMetrics(node).collect() if each.name.endswith("outbox_info"))
    return {each.labels["outbox"]: each.labels["state"] for each in family.samples}


@pytest.mark.parametrize("fits", [True, False])
@virtual
async def test_sibling_reports_an_outbox_only_once_it_has_adopted_everything(tmp_path, fits):
    async with instances(tmp_path) as shop:
        adopter = await shop.start(2, max_messages=100 if fits else 10)
        web = await shop.start(3)
        await shop.publish(20, node=web)
        (outbox,) = outboxes(web)
        await stop(web)
        await asyncio.sleep(5)
        assert outbox not in outboxes(adopter)
        await asyncio.sleep(ADOPTED_S)
        assert outboxes(adopter).get(outbox) == ("empty" if fits else None)

        web = await shop.start(3, name="web#renamed")
        await asyncio.sleep(5)
        assert outboxes(web) == {outbox: "open"}
        assert outbox not in outboxes(adopter)


@virtual
async def test_corrupt_id_is_replaced_and_an_unwritable_one_is_omitted(tmp_path):
    async with instances(tmp_path) as shop:
        shop.directory(2).mkdir()
        (shop.directory(2) / "outbox-id").write_bytes(b"\xff")
        (shop.directory(3) / "outbox-id").mkdir(parents=True)
        repaired = await shop.start(2)
        assert outboxes(repaired) == {(shop.directory(2) / "outbox-id").read_text(): "open"}
        assert outboxes(await shop.start(3)) == {}
