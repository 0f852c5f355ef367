"""Subscriptions and delivered messages, tested without a node."""

import asyncio
import copy
import pickle
import weakref

import attrs
import pytest

from plumtree_quic import Message, NodeId, wire
from plumtree_quic.api.message import decode_messages, with_ack
from plumtree_quic.ids import member_key
from plumtree_quic.node.pubsub.subscription import OrderedSubscription, Subscription, close_durable
from plumtree_quic.store.contract import StoredBundle

ORIGIN = NodeId.parse("spiffe://test/node/a")


def bundle(*messages):
    return wire.build_bundle(origin=member_key(ORIGIN), epoch=5, first=7, messages=messages)


def opened(*messages):
    return decode_messages(bundle(*messages), ORIGIN, 2, 1.5)


def test_delivered_message_behaves_like_a_constructed_one():
    constructed = Message(ORIGIN, 5, 7, "orders", b"one", 2, 1.5)
    (delivered,) = opened(("orders", b"one"))
    assert type(delivered) is Message
    assert delivered == constructed
    assert hash(delivered) == hash(constructed)
    assert repr(delivered) == repr(constructed)
    assert pickle.loads(pickle.dumps(delivered)) == constructed
    assert copy.copy(delivered) is delivered
    assert attrs.evolve(delivered, redelivered=True) == attrs.evolve(constructed, redelivered=True)
    assert attrs.asdict(delivered) == attrs.asdict(constructed)
    assert weakref.ref(delivered)() is delivered
    with pytest.raises(attrs.exceptions.FrozenInstanceError):
        delivered.topic = "other"


def test_closing_a_durable_subscription_does_not_skip_a_missing_message():
    sub = OrderedSubscription(lambda _: None, None, False, 9, gap_timeout_s=30, quiet_s=1)
    sub.start_at(member_key(ORIGIN), 5, 6, 0.0)
    sub.deliver(StoredBundle(1, bundle(("a", b"1")), 1, ORIGIN), opened(("a", b"1")), 0.0)
    close_durable(sub)
    assert (sub.is_open, sub.held, sub.pending) == (False, 1, 0)


def test_messages_are_numbered_in_bundle_order():
    messages = opened(("a", b"1"), ("b", b"2"), ("a", b"3"))
    assert [each.id.seq for each in messages] == [7, 8, 9]
    assert [each.topic for each in messages] == ["a", "b", "a"]


@pytest.mark.parametrize(
    ("when_full", "delivered", "dropped", "is_open"),
    [
        ("wait", [b"0", b"1", b"2", b"3"], 0, True),
        ("disconnect", [b"0", b"1", b"2"], 0, False),
        ("drop_oldest", [b"1", b"2", b"3"], 1, True),
        ("drop_newest", [b"0", b"1", b"2"], 1, True),
    ],
)
async def test_when_full_applies_to_a_bundle_that_partly_fits(
    when_full, delivered, dropped, is_open
):
    sub = Subscription(lambda _: None, None, False, 3, when_full)
    messages = [("", b"%d" % number) for number in range(4)]
    sub.deliver(None, opened(*messages), 0.0)
    assert (sub.dropped, sub.is_open) == (dropped, is_open)
    assert [(await anext(sub)).payload for _ in delivered] == delivered
    assert sub._bytes == 0


async def test_subscription_filters_a_bundle_by_topic():
    sub = Subscription(lambda _: None, "b", False, 9)
    sub.deliver(None, opened(("a", b"1"), ("b", b"2"), ("a", b"3")), 0.0)
    assert sub.pending == 1
    assert (await anext(sub)).payload == b"2"


async def test_with_ack_preserves_the_message_fields():
    acks = []

    async def acknowledge():
        acks.append(True)

    (delivered,) = opened(("orders", b"one"))
    ackable = with_ack(attrs.evolve(delivered, trace="t"), acknowledge, redelivered=True)
    assert ackable == attrs.evolve(delivered, trace="t", redelivered=True)
    await ackable.ack()
    assert acks


# --- gaps -----------------------------------------------------------------------------------------


def subscription(calls, **options):
    result = Subscription(lambda _: None, None, False, 3, **options)
    result.on_gap = lambda: calls.append("gap")
    return result


async def read(sub, calls):
    sub.close()
    async for message in sub:
        calls.append(message.seq)
    return calls


def numbered(*numbers):
    return [Message(ORIGIN, 1, number, "", b"", 1, 0.0) for number in numbers]


async def test_on_gap_is_called_in_order_and_once_for_consecutive_losses():
    calls = []
    sub = subscription(calls)
    sub.put_all(numbered(1))
    sub.signal_gap()
    sub.signal_gap()
    sub.put_all(numbered(2))
    assert sub.pending == 2
    assert await read(sub, calls) == [1, "gap", 2]


@pytest.mark.parametrize(
    ("when_full", "expected"),
    [
        ("disconnect", ["gap", 5]),
        ("drop_oldest", ["gap", 3, 4, 5]),
        ("drop_newest", [1, 2, 3, "gap"]),
    ],
)
async def test_subscription_with_on_gap_survives_an_overflow(when_full, expected):
    calls = []
    sub = subscription(calls, when_full=when_full)
    for message in numbered(1, 2, 3, 4, 5):
        sub.put(message)
    assert sub.is_open
    dropped = 5 - sum(each != "gap" for each in expected)
    assert (sub.dropped, sub.pending) == (dropped, 5 - dropped)
    assert await read(sub, calls) == expected


async def test_on_gap_is_called_again_if_it_was_canceled():
    calls = []
    sub = subscription(calls)

    async def reload():
        calls.append("gap")
        await asyncio.sleep(0)

    sub.on_gap = reload
    sub.signal_gap()
    sub.put_all(numbered(1))
    reading = asyncio.create_task(anext(sub))
    await asyncio.sleep(0)
    reading.cancel()
    await asyncio.wait([reading])
    assert await read(sub, calls) == ["gap", "gap", 1]


async def test_gap_does_not_count_against_the_buffer():
    calls = []
    sub = subscription(calls, buffer_bytes=1)
    sub.signal_gap()
    sub.put(Message(ORIGIN, 1, 1, "", b"larger than the buffer", 1, 0.0))
    assert await read(sub, calls) == ["gap", 1]
