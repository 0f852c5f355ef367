"""Subscriptions and delivered messages, tested without a node."""

import copy
import pickle
import weakref

import attrs
import pytest

from plumtree_quic import Message, NodeId, wire
from plumtree_quic.api.message import decode_messages, with_ack
from plumtree_quic.ids import member_key
from plumtree_quic.messages.keys import PUBLIC
from plumtree_quic.pubsub.subscription import OrderedSubscription, Subscription, close_durable
from plumtree_quic.store.contract import StoredBundle

ORIGIN = NodeId.parse("spiffe://test/node/a")


def bundle(*messages):
    return wire.build_bundle(origin=member_key(ORIGIN), epoch=5, first=7, messages=messages)


def opened(*messages):
    return decode_messages(bundle(*messages), ORIGIN, 2, 1.5)


def test_delivered_message_behaves_like_a_constructed_one():
    constructed = Message(ORIGIN, 5, 7, "orders", b"one", 2, 1.5, audience=PUBLIC)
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
