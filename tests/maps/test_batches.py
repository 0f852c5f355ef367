"""`put_many` on a node with a durable store."""

import asyncio

import pytest

from plumtree_quic import StoreError, TimedOut
from plumtree_quic.testing import cluster
from tests.rigs.copies import Disk
from tests.rigs.private import virtual

VALUES = {f"key.{number}": b"%100d" % number for number in range(1_000)}


@virtual
async def test_keys_share_bundles():
    async with cluster(1) as net, net.node("b", store=Disk()) as node:
        shared = node.shared_map("m")
        await shared.ready()
        before = node.stats()["bundles_built"]
        await shared.put_many(VALUES)
        assert 0 < node.stats()["bundles_built"] - before < 20


@virtual
async def test_call_returns_only_once_every_key_is_stored():
    disk = Disk()
    async with cluster(1) as net, net.node("b", store=disk) as node:
        shared = node.shared_map("m")
        await shared.ready()
        disk.stall()
        with pytest.raises(TimedOut):
            await shared.put_many(VALUES, timeout=1)
        call = asyncio.create_task(shared.put_many(VALUES))
        await asyncio.sleep(1)
        assert not call.done()
        disk.resume()
        await call


@virtual
async def test_store_failure_during_the_call_is_raised():
    class FailsAtSecondBundle(Disk):
        count = 0

        def put(self, *arguments, **options):
            self.count += 1
            if self.count == 2:
                self.failing = "disk is full"
            return super().put(*arguments, **options)

    async with cluster(1) as net, net.node("b", store=FailsAtSecondBundle()) as node:
        with pytest.raises(StoreError, match="disk is full"):
            await node.shared_map("m").put_many(VALUES)
