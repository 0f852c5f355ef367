"""Instances of a publisher that share a state directory, in virtual time.

The locks and markers are real files. Each directory's store is a `Disk`.
"""

import asyncio
import contextlib
from functools import partial
from unittest import mock

from plumtree_quic import MemoryStore, PlumtreeConfig, StorageConfig
from plumtree_quic.instance_dirs import STORE_FILE
from plumtree_quic.node import lifecycle
from plumtree_quic.queues.adoption import adoption
from plumtree_quic.runtime.instance import InstanceSlot
from plumtree_quic.runtime.state_dir import StateDir
from plumtree_quic.store.contract import Committed
from plumtree_quic.testing import cluster
from tests.rigs.durable import Shop

ADOPTED_S = adoption.ADOPTION_DELAY_S + 3 * adoption.SCAN_INTERVAL_S
"""By this time after an instance has stopped, a sibling has adopted its work."""


def _guarded(write):
    def guarded(disk, *arguments, **options):
        disk.before_write()
        if disk.failing:
            return disk._next_ticket()
        return write(disk, *arguments, **options)

    return guarded


class Disk(MemoryStore):
    """A durable store. From when `failing` is set until it is opened again, it writes nothing."""

    durable = True
    opened_count = 0
    commit_s = 0.0
    before_write = staticmethod(lambda: None)

    put_ledger = _guarded(MemoryStore.put_ledger)
    forget_ledger = _guarded(MemoryStore.forget_ledger)
    put_outbox_row = _guarded(MemoryStore.put_outbox_row)
    forget_outbox_rows = _guarded(MemoryStore.forget_outbox_rows)
    put_outbox_value = _guarded(MemoryStore.put_outbox_value)
    forget_outbox_value = _guarded(MemoryStore.forget_outbox_value)

    def open(self, decode, now_ms):
        self.failing = ""
        self.opened_count += 1
        return super().open(decode, now_ms)

    def attach(self, post, on_commit):
        super().attach(post, on_commit)
        self._loop = asyncio.get_running_loop()

    def _next_ticket(self):
        ticket = super()._next_ticket()
        if self._on_commit is not None and not self.failing:
            loop = self._loop
            schedule = partial(loop.call_later, self.commit_s) if self.commit_s else loop.call_soon
            schedule(self._commit, ticket)
        return ticket

    def _commit(self, ticket):
        if self._on_commit is not None:
            self._on_commit(Committed(ticket))


class Instances(Shop):
    """A shop whose publishers use the directories "worker-N" of `root`."""

    def __init__(self, net, root, **options):
        super().__init__(net, **options)
        self.root = root
        self.disks = {}

    def directory(self, number):
        return self.root / f"worker-{number}"

    def disk(self, number):
        return self.disks[self.directory(number)]

    def rows(self, number):
        return self.disk(number).recover_outbox().rows

    def is_marked(self, number):
        return (self.directory(number) / "outbox").exists()

    def make_store(self, config, directory):
        (directory / STORE_FILE).touch()  # a sibling without a store does not count as empty
        disk = self.disks.setdefault(directory, Disk())
        disk.messages_max, disk.bytes_max = config.max_messages, config.max_bytes
        return disk

    async def start(self, number, *, name=None, topics="orders", cluster_name="", **limits):
        """Start an instance. It declares the group unless `topics` is None."""
        storage = StorageConfig(enabled=True, **limits)
        config = PlumtreeConfig.lan(max_message_size=1 << 20, storage=storage)
        node = self.node(name or f"web#{number}", config=config)
        # A simulated node does not claim a directory itself.
        directory = StateDir(self.directory(number), "test", cluster_name)
        while (lock_fd := directory.try_lock()) is None:
            await asyncio.sleep(0.01)
        node._runtime.queues._root_dir = StateDir(self.root, "test", cluster_name)
        node._runtime.state.slot = InstanceSlot(None, directory, None, lock_fd)
        if topics is not None:
            node.keep_for("g", topics=topics, replicas="/node/billing")
        await node.start()
        await node.ready(120)
        return node


@contextlib.asynccontextmanager
async def instances(root, policy=None, **options):
    config = PlumtreeConfig.lan(max_message_size=1 << 20)
    async with cluster(1, config=config, policy=policy) as net:
        shop = Instances(net, root, **options)
        with (
            mock.patch.object(lifecycle, "make_store", shop.make_store),
            mock.patch.object(adoption, "make_store", shop.make_store),
        ):
            yield shop


async def stop(node):
    await node.leave()
    await node.shutdown()
