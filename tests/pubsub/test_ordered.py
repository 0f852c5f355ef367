"""FIFO subscriptions on running nodes: ordering, gaps and closing."""

from plumtree_quic import Gap, wire
from plumtree_quic.ids import member_key
from plumtree_quic.proto.effects import OriginExpired
from plumtree_quic.store.contract import StoredBundle
from tests.rigs import inside
from tests.rigs.nodes import cluster, collect, node
from tests.rigs.private import virtual


def inject(to, origin, *seqs, topic="t", epoch=1):
    """Simulate the core delivering these messages from `origin`, in this order."""
    for seq in seqs:
        bundle = wire.build_bundle(
            origin=member_key(origin.id), epoch=epoch, first=seq, messages=[(topic, b"x")]
        )
        inside.delivery(to).deliver(StoredBundle(0, bundle, 1, origin.id))


async def read(subscription, count):
    """Return sequence numbers, with a (first, last) pair for each gap."""
    return [
        (each.first, each.last) if isinstance(each, Gap) else each.seq
        for each in await collect(subscription, count)
    ]


async def test_messages_of_one_publisher_arrive_in_order(pki):
    async with cluster(pki, "ab") as (a, b), b.subscribe("t", order="fifo") as messages:
        sent = [(await a.broadcast(b"%d" % n, topic="t")).id for n in range(500)]
        assert [each.id for each in await collect(messages, len(sent))] == sent
        assert messages.held == 0


@virtual
async def test_missing_messages_become_a_gap_after_the_timeout(pki):
    async with cluster(pki, "ab") as (a, b):
        async with b.subscribe(order="fifo", gap_timeout=0.2) as messages:
            inject(b, a, 1, 4)
            assert await read(messages, 3) == [1, (2, 3), 4]
            inject(b, a, 2, 5, 8)
            assert await read(messages, 1) == [5]
            stats = b.stats()
            counts = [stats[f"order_{name}"] for name in ("gaps", "late", "held")]
            assert counts == [messages.gaps, messages.late, messages.held] == [1, 1, 1]
        # Closing released the held message, along with its gap.
        stats = b.stats()
        assert [stats[f"order_{name}"] for name in ("gaps", "late", "held")] == [2, 1, 0]


async def test_held_messages_are_readable_after_close_despite_a_full_buffer(pki):
    async with cluster(pki, "ab") as (a, b):
        async with b.subscribe(order="fifo", buffer=4) as messages:
            inject(b, a, 1, 2, 3, 4, 6, 7)
        assert await read(messages, 7) == [1, 2, 3, 4, (5, 5), 6, 7]
        assert b.stats()["subscription_overflows"] == 0


async def test_messages_on_other_topics_are_not_gaps(pki):
    async with cluster(pki, "ab") as (a, b), b.subscribe("t", order="fifo") as messages:
        inject(b, a, 1)
        inject(b, a, 2, 3, topic="other")
        inject(b, a, 4)
        assert await read(messages, 2) == [1, 4]


async def test_late_subscription_does_not_wait_for_earlier_messages(pki):
    async with cluster(pki, "ab") as (a, b):
        async with b.subscribe() as early:
            for _ in range(3):
                await a.broadcast(b"before")
            await read(early, 3)
        async with b.subscribe(order="fifo") as late:
            await a.broadcast(b"after")
            assert await read(late, 1) == [4]


async def test_own_messages_are_ordered_too(pki):
    async with node(pki, "a") as a, a.subscribe("t", own=True, order="fifo") as messages:
        await a.broadcast(b"elsewhere", topic="other")
        for _ in range(2):
            await a.broadcast(b"here", topic="t")
        assert await read(messages, 2) == [2, 3]


async def test_expired_origin_starts_a_new_sequence(pki):
    async with cluster(pki, "ab") as (a, b), b.subscribe("t", order="fifo") as messages:
        inject(b, a, 1, 2)
        assert await read(messages, 2) == [1, 2]
        inside.perform(b, [OriginExpired(member_key(a.id))])
        # Without the expiry, message 1 would be dropped as late.
        inject(b, a, 1)
        assert await read(messages, 1) == [1]


async def test_gap_names_its_origin_even_after_the_origin_expired(pki):
    async with (
        cluster(pki, "ab") as (a, b),
        b.subscribe(order="fifo", gap_timeout=0.2) as messages,
    ):
        inject(b, a, 1, 3)
        inside.perform(b, [OriginExpired(member_key(a.id))])
        _, gap, last = await collect(messages, 3)
        assert (gap.origin, gap.first, last.seq) == (a.id, 2, 3)
