"""Ordered subscriptions on running nodes: order, gaps, and what a reader that goes still gets."""

from plumtree_quic import Gap, wire
from plumtree_quic.ids import member_key
from plumtree_quic.proto.effects import OriginExpired
from plumtree_quic.store.contract import Kept
from tests.rigs import inside
from tests.rigs.nodes import cluster, collect, node


def come(to, origin, *seqs, topic="t", epoch=1):
    """As if the core had delivered these messages of `origin`, in this order."""
    for seq in seqs:
        bundle = wire.build_bundle(
            origin=member_key(origin.id), epoch=epoch, first=seq, messages=[(topic, b"x")]
        )
        inside.reading(to).deliver(Kept(0, bundle, 1, origin.id))


async def read(subscription, count):
    """Sequence numbers, and the first and the last one of each gap."""
    return [
        (each.first, each.last) if isinstance(each, Gap) else each.seq
        for each in await collect(subscription, count)
    ]


async def test_each_senders_messages_are_read_in_the_order_in_which_they_were_sent(pki):
    async with cluster(pki, "ab") as (a, b), b.subscribe("t", order="fifo") as messages:
        sent = [(await a.broadcast(b"%d" % n, topic="t")).id for n in range(500)]
        assert [each.id for each in await collect(messages, len(sent))] == sent
        assert messages.held == 0


async def test_what_does_not_come_in_time_is_a_gap_at_its_place(pki):
    async with cluster(pki, "ab") as (a, b):
        async with b.subscribe(order="fifo", gap_timeout=0.2) as messages:
            come(b, a, 1, 4)
            assert await read(messages, 3) == [1, (2, 3), 4]
            come(b, a, 2, 5, 8)
            assert await read(messages, 1) == [5]
            stats = b.stats()
            counts = [stats[f"order_{name}"] for name in ("gaps", "late", "held")]
            assert counts == [messages.gaps, messages.late, messages.held] == [1, 1, 1]
        # What was held back when it ended came with its gap.
        stats = b.stats()
        assert [stats[f"order_{name}"] for name in ("gaps", "late", "held")] == [2, 1, 0]


async def test_what_was_held_back_can_be_read_after_the_end_though_the_buffer_is_full(pki):
    async with cluster(pki, "ab") as (a, b):
        async with b.subscribe(order="fifo", buffer=4) as messages:
            come(b, a, 1, 2, 3, 4, 6, 7)
        assert await read(messages, 7) == [1, 2, 3, 4, (5, 5), 6, 7]
        assert b.stats()["subscription_overflows"] == 0


async def test_messages_of_other_topics_are_no_gaps(pki):
    async with cluster(pki, "ab") as (a, b), b.subscribe("t", order="fifo") as messages:
        come(b, a, 1)
        come(b, a, 2, 3, topic="other")
        come(b, a, 4)
        assert await read(messages, 2) == [1, 4]


async def test_a_reader_that_comes_later_waits_for_nothing_that_was_before_it(pki):
    async with cluster(pki, "ab") as (a, b):
        async with b.subscribe() as early:
            for _ in range(3):
                await a.broadcast(b"before")
            await read(early, 3)
        async with b.subscribe(order="fifo") as late:
            await a.broadcast(b"after")
            assert await read(late, 1) == [4]


async def test_our_own_messages_are_in_order_too(pki):
    async with node(pki, "a") as a, a.subscribe("t", own=True, order="fifo") as messages:
        await a.broadcast(b"elsewhere", topic="other")
        for _ in range(2):
            await a.broadcast(b"here", topic="t")
        assert await read(messages, 2) == [2, 3]


async def test_a_reader_forgets_an_origin_with_its_node_and_reads_on_when_it_returns(pki):
    async with cluster(pki, "ab") as (a, b), b.subscribe("t", order="fifo") as messages:
        come(b, a, 1, 2)
        assert await read(messages, 2) == [1, 2]
        inside.perform(b, [OriginExpired(member_key(a.id))])
        # Without that, number 1 would come too late for its place.
        come(b, a, 1)
        assert await read(messages, 1) == [1]


async def test_a_gap_names_its_origin_even_if_the_node_has_forgotten_that(pki):
    async with (
        cluster(pki, "ab") as (a, b),
        b.subscribe(order="fifo", gap_timeout=0.2) as messages,
    ):
        come(b, a, 1, 3)
        inside.perform(b, [OriginExpired(member_key(a.id))])
        _, gap, last = await collect(messages, 3)
        assert (gap.origin, gap.first, last.seq) == (a.id, 2, 3)
