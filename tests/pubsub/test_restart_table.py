"""The table of joins and restarts in resume/__init__.py, in virtual time."""

import asyncio

import pytest

from plumtree_quic import MemoryStore
from plumtree_quic.testing import cluster
from tests.rigs.instances import Disk
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow

# Longer than the period whose messages peers resend after a crash.
SETTLE_S = 8


class Reader:
    """The successive processes of one subscriber, and the payloads that they have finished."""

    def __init__(self, storage):
        self.storage = storage
        self.disk = Disk()  # SqliteStore cannot run in virtual time
        self.finished = []

    def _next_store(self):
        if self.storage == "disk":
            return self.disk
        return MemoryStore() if self.storage == "memory" else None

    async def start(self, net, *, work_s=0, **options):
        async def handle(message):
            await asyncio.sleep(work_s)
            self.finished.append(message.payload)

        self.node = net.node("reader", store=self._next_store())
        self.node.subscriber("news", handle, **options)
        await self.node.start()
        await asyncio.sleep(SETTLE_S)

    async def stop(self, net, *, crashes=False):
        if crashes:
            net.crash(self.node)
        else:
            await self.node.leave()
        await self.node.shutdown()


@pytest.fixture(params=["none", "memory", "disk"])
def reader(request):
    return Reader(request.param)


async def publish(net, payload, wait_s=SETTLE_S):
    await net[0].broadcast(payload, "news")
    await asyncio.sleep(wait_s)


@virtual
async def test_first_join_skips_history_unless_it_is_requested(reader):
    async with cluster(2) as net:
        await publish(net, b"old")
        await reader.start(net)
        await publish(net, b"new")
        if reader.storage != "none":
            async with reader.node.subscribe("news", since=0) as replay, asyncio.timeout(SETTLE_S):
                assert {(await anext(replay)).payload for _ in range(2)} == {b"old", b"new"}
        assert reader.finished == [b"new"]


@pytest.mark.parametrize("crashes", [False, True])
@virtual
async def test_restarted_node_gets_what_it_missed(reader, crashes):
    async with cluster(2) as net:
        await reader.start(net)
        await publish(net, b"old")
        await publish(net, b"recent", wait_s=0.1)
        await reader.stop(net, crashes=crashes)
        await publish(net, b"missed")
        await reader.start(net)
        repeated = [b"recent"] if crashes and reader.storage != "disk" else []
        assert reader.finished == [b"old", b"recent", *repeated, b"missed"]


@virtual
async def test_message_that_arrives_during_the_shutdown_goes_to_the_next_process(reader):
    async with cluster(2) as net:
        await reader.start(net, work_s=4)
        await publish(net, b"slow", wait_s=2)
        stopping = asyncio.create_task(reader.stop(net))
        await asyncio.sleep(0.5)
        await publish(net, b"late")
        await stopping
        assert reader.finished == [b"slow"]
        await reader.start(net)
        assert reader.finished == [b"slow", b"late"]


@pytest.mark.parametrize(
    ("reader", "ack", "expected"),
    [
        ("none", "auto", []),
        ("memory", "manual", []),
        ("disk", "auto", []),
        ("disk", "manual", [b"unfinished"]),
    ],
    indirect=["reader"],
)
@virtual
async def test_unfinished_message_survives_a_crash_only_on_disk_with_manual_ack(
    reader, ack, expected
):
    async with cluster(2) as net:
        await reader.start(net, work_s=3600, ack=ack, name="jobs")
        await publish(net, b"unfinished")
        await reader.stop(net, crashes=True)
        await reader.start(net, ack=ack, name="jobs")
        assert reader.finished == expected
