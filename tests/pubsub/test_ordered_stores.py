"""Store-backed FIFO subscriptions never report a gap for a message that is still coming."""

import time
from functools import partial

from plumtree_quic import Gap, MemoryStore, wire
from plumtree_quic.ids import member_key
from plumtree_quic.proto.effects import Deliver
from plumtree_quic.store.contract import Committed
from tests.rigs import inside
from tests.rigs.nodes import collect, node


class ManualStore(MemoryStore):
    """A durable store whose commits and reads complete only when the test says so."""

    durable = True
    ticket = 0

    def put(self, *args, **options):
        self.ticket, at = super().put(*args, **options)
        self.pending_reads = getattr(self, "pending_reads", [])
        return self.ticket, at

    def commit(self):
        self._on_commit(Committed(self.ticket))

    def read_from(self, at, bytes_max, done):
        self.pending_reads.append(partial(super().read_from, at, 1, done))

    def complete_read(self):
        self.pending_reads.pop(0)()


def inject(to, origin, *positions):
    """Simulate the core delivering these (epoch, seq) pairs from `origin`, in this order."""
    for epoch, seq in positions:
        bundle = wire.build_bundle(
            origin=member_key(origin.id),
            epoch=epoch,
            first=seq,
            messages=[("t", b"x")],
            signed_at=time.time_ns() // 1_000_000,
        )
        inside.driver(to).persistence.store_received(
            Deliver(bundle, 1, origin.id, False), origin.id
        )


def mark_seen(node, origin, epoch, last):
    """Simulate the core having seen messages 1 to `last`."""
    inside.tree(inside.core(node)).streams.recover(
        (member_key(origin.id), epoch), ((1, last),), (), ()
    )


def positions(items):
    return [
        (each.epoch, each.first, each.last) if isinstance(each, Gap) else (each.epoch, each.seq)
        for each in items
    ]


async def test_store_backed_fifo_reports_gaps_and_follows_new_epochs(pki):
    async with node(pki, "a") as a, node(pki, "b", store=MemoryStore()) as b:
        options = {"order": "fifo", "ack": "manual", "name": "jobs", "gap_timeout": 0.2}
        async with b.subscribe("t", **options) as messages:
            inject(b, a, (1, 1), (1, 4))
            assert positions(await collect(messages, 3)) == [(1, 1), (1, 2, 3), (1, 4)]
            inject(b, a, (2, 1))
            assert positions(await collect(messages, 1)) == [(2, 1)]


async def test_small_buffer_causes_no_gap_for_a_message_stored_late(pki):
    async with node(pki, "a") as a, node(pki, "b", store=MemoryStore()) as b:
        # Message 1 arrives last, as a large message does when smaller ones overtake it.
        inject(b, a, *((1, seq) for seq in (*range(2, 52), 1)))
        async with b.subscribe(order="fifo", since=0, buffer=10) as messages:
            assert [item.seq for item in await collect(messages, 51)] == list(range(1, 52))
            assert messages.gaps == 0


async def test_uncommitted_message_is_not_reported_as_a_gap(pki):
    store = ManualStore()
    async with (
        node(pki, "a") as a,
        node(pki, "b", store=store) as b,
        b.subscribe("t", order="fifo", ack="manual", name="jobs") as messages,
    ):
        inject(b, a, (1, 1))
        store.commit()
        assert positions(await collect(messages, 1)) == [(1, 1)]
        inject(b, a, (1, 3))
        store.commit()
        inject(b, a, (1, 2))
        mark_seen(b, a, 1, 3)
        inside.delivery(b).ordering.release()
        assert messages.pending == 0
        store.commit()
        assert positions(await collect(messages, 2)) == [(1, 2), (1, 3)]


async def test_message_not_yet_read_from_the_store_is_not_reported_as_a_gap(pki):
    store = ManualStore()
    async with node(pki, "a") as a, node(pki, "b", store=store) as b:
        b.subscribe("t", order="fifo", ack="manual", name="jobs").close()
        inject(b, a, (1, 1), (1, 3), (1, 2))
        store.commit()
        mark_seen(b, a, 1, 3)
        async with b.subscribe("t", order="fifo", ack="manual", name="jobs") as messages:
            store.complete_read()
            store.complete_read()
            inside.delivery(b).ordering.release()
            assert (messages.pending, messages.held) == (1, 1)
            store.complete_read()
            assert positions(await collect(messages, 3)) == [(1, 1), (1, 2), (1, 3)]


async def test_epochs_are_delivered_in_order_regardless_of_store_order(pki):
    async with node(pki, "a") as a, node(pki, "b", store=MemoryStore()) as b:
        b.subscribe("t", order="fifo", ack="manual", name="jobs").close()
        inject(b, a, (2, 1), (1, 1))
        mark_seen(b, a, 1, 1)
        mark_seen(b, a, 2, 1)
        async with b.subscribe("t", order="fifo", ack="manual", name="jobs") as messages:
            assert positions(await collect(messages, 2)) == [(1, 1), (2, 1)]
