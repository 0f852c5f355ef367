"""Ordered readers that are fed by a store: nothing that is still to come is taken for lost."""

import time
from functools import partial

from plumtree_quic import Gap, MemoryStore, wire
from plumtree_quic.ids import member_key
from plumtree_quic.proto.effects import Deliver
from plumtree_quic.store.contract import Committed
from tests.rigs import inside
from tests.rigs.nodes import collect, node


class HeldStore(MemoryStore):
    """As a disk does, it says later what is safe, and answers later: when it is told to."""

    durable = True
    ticket = 0

    def put(self, *args, **options):
        self.ticket, at = super().put(*args, **options)
        self.answers = getattr(self, "answers", [])
        return self.ticket, at

    def commit(self):
        self._on_commit(Committed(self.ticket))

    def read_from(self, at, bytes_max, done):
        self.answers.append(partial(super().read_from, at, 1, done))

    def answer(self):
        self.answers.pop(0)()


def come(to, origin, *places):
    """As if the core had delivered (epoch, seq) of `origin`, in this order."""
    for epoch, seq in places:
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


def saw(node, origin, epoch, last):
    """As if the core had seen 1 .. last."""
    inside.tree(inside.core(node)).streams.recover(
        (member_key(origin.id), epoch), ((1, last),), (), ()
    )


def places(items):
    return [
        (each.epoch, each.first, each.last) if isinstance(each, Gap) else (each.epoch, each.seq)
        for each in items
    ]


async def test_an_ordered_reader_of_the_store_is_told_gaps_and_given_newer_epochs(pki):
    async with node(pki, "a") as a, node(pki, "b", store=MemoryStore()) as b:
        options = {"order": "fifo", "ack": "manual", "gap_timeout": 0.2}
        async with b.subscribe("t", **options) as messages:
            come(b, a, (1, 1), (1, 4))
            assert places(await collect(messages, 3)) == [(1, 1), (1, 2, 3), (1, 4)]
            come(b, a, (2, 1))
            assert places(await collect(messages, 1)) == [(2, 1)]


async def test_a_small_buffer_makes_no_gap_of_what_stands_late_in_the_store(pki):
    async with node(pki, "a") as a, node(pki, "b", store=MemoryStore()) as b:
        # Number 1 was the last to come, as a large message is that was begun before others.
        come(b, a, *((1, seq) for seq in (*range(2, 52), 1)))
        async with b.subscribe(order="fifo", since=0, buffer=10) as messages:
            assert [item.seq for item in await collect(messages, 51)] == list(range(1, 52))
            assert messages.gaps == 0


async def test_what_waits_for_the_disk_is_not_taken_for_lost(pki):
    store = HeldStore()
    async with (
        node(pki, "a") as a,
        node(pki, "b", store=store) as b,
        b.subscribe("t", order="fifo", ack="manual") as messages,
    ):
        come(b, a, (1, 1))
        store.commit()
        assert places(await collect(messages, 1)) == [(1, 1)]
        come(b, a, (1, 3))
        store.commit()
        come(b, a, (1, 2))
        saw(b, a, 1, 3)
        inside.reading(b).release_ordered()
        assert messages.pending == 0
        store.commit()
        assert places(await collect(messages, 2)) == [(1, 2), (1, 3)]


async def test_what_is_still_to_be_read_from_the_store_is_not_taken_for_lost(pki):
    store = HeldStore()
    async with node(pki, "a") as a, node(pki, "b", store=store) as b:
        b.subscribe("t", order="fifo", ack="manual").close()
        come(b, a, (1, 1), (1, 3), (1, 2))
        store.commit()
        saw(b, a, 1, 3)
        async with b.subscribe("t", order="fifo", ack="manual") as messages:
            store.answer()
            store.answer()
            inside.reading(b).release_ordered()
            assert (messages.pending, messages.held) == (1, 1)
            store.answer()
            assert places(await collect(messages, 3)) == [(1, 1), (1, 2), (1, 3)]


async def test_a_newer_epoch_that_stands_before_an_older_one_in_the_store_comes_after_it(pki):
    async with node(pki, "a") as a, node(pki, "b", store=MemoryStore()) as b:
        b.subscribe("t", order="fifo", ack="manual").close()
        come(b, a, (2, 1), (1, 1))
        saw(b, a, 1, 1)
        saw(b, a, 2, 1)
        async with b.subscribe("t", order="fifo", ack="manual") as messages:
            assert places(await collect(messages, 2)) == [(1, 1), (2, 1)]
