"""What readers are given, without a node."""

import asyncio
import copy
import pickle
import weakref

import attrs
import pytest

from plumtree_quic import Message, NodeId, wire
from plumtree_quic.api.message import open_messages, with_ack
from plumtree_quic.ids import member_key
from plumtree_quic.node.pubsub.subscription import OrderedSubscription, Subscription, close_durable
from plumtree_quic.store.contract import Kept

ORIGIN = NodeId.parse("spiffe://test/node/a")


def bundle(*messages):
    return wire.build_bundle(origin=member_key(ORIGIN), epoch=5, first=7, messages=messages)


def opened(*messages):
    return open_messages(bundle(*messages), ORIGIN, 2, 1.5)


def test_a_delivered_message_is_like_one_that_a_program_makes():
    made = Message(ORIGIN, 5, 7, "orders", b"one", 2, 1.5)
    (given,) = opened(("orders", b"one"))
    assert type(given) is Message
    assert given == made
    assert hash(given) == hash(made)
    assert repr(given) == repr(made)
    assert pickle.loads(pickle.dumps(given)) == made
    assert copy.copy(given) is given
    assert attrs.evolve(given, redelivered=True) == attrs.evolve(made, redelivered=True)
    assert attrs.asdict(given) == attrs.asdict(made)
    assert weakref.ref(given)() is given
    with pytest.raises(attrs.exceptions.FrozenInstanceError):
        given.topic = "other"


def test_closing_a_durable_subscription_does_not_skip_a_missing_message():
    reader = OrderedSubscription(lambda _: None, None, False, 9, gap_timeout_s=30, quiet_s=1)
    reader.start_at(member_key(ORIGIN), 5, 6, 0.0)
    reader.deliver(Kept(1, bundle(("a", b"1")), 1, ORIGIN), opened(("a", b"1")), 0.0)
    close_durable(reader)
    assert (reader.is_open, reader.held, reader.pending) == (False, 1, 0)


def test_messages_of_a_bundle_are_numbered_in_its_order():
    messages = opened(("a", b"1"), ("b", b"2"), ("a", b"3"))
    assert [each.id.seq for each in messages] == [7, 8, 9]
    assert [each.topic for each in messages] == ["a", "b", "a"]


@pytest.mark.parametrize(
    ("when_full", "given", "dropped", "is_open"),
    [
        ("wait", [b"0", b"1", b"2", b"3"], 0, True),
        ("disconnect", [b"0", b"1", b"2"], 0, False),
        ("drop_oldest", [b"1", b"2", b"3"], 1, True),
        ("drop_newest", [b"0", b"1", b"2"], 1, True),
    ],
)
async def test_of_a_bundle_that_does_not_fit_a_reader_gets_what_does(
    when_full, given, dropped, is_open
):
    reader = Subscription(lambda _: None, None, False, 3, when_full)
    messages = [("", b"%d" % number) for number in range(4)]
    reader.deliver(None, opened(*messages), 0.0)
    assert (reader.dropped, reader.is_open) == (dropped, is_open)
    assert [(await anext(reader)).payload for _ in given] == given
    assert reader._bytes == 0


async def test_a_reader_of_one_topic_is_given_that_alone_out_of_a_bundle():
    reader = Subscription(lambda _: None, "b", False, 9)
    reader.deliver(None, opened(("a", b"1"), ("b", b"2"), ("a", b"3")), 0.0)
    assert reader.pending == 1
    assert (await anext(reader)).payload == b"2"


async def test_a_message_that_waits_for_its_acknowledgement_is_the_same_message():
    asked = []

    async def acknowledge():
        asked.append(True)

    (given,) = opened(("orders", b"one"))
    waiting = with_ack(attrs.evolve(given, trace="t"), acknowledge, redelivered=True)
    assert waiting == attrs.evolve(given, trace="t", redelivered=True)
    await waiting.ack()
    assert asked


# --- where messages may be missing ----------------------------------------------------------------


def subscription(calls, **options):
    made = Subscription(lambda _: None, None, False, 3, **options)
    made.on_gap = lambda: calls.append("gap")
    return made


async def read(reader, calls):
    reader.close()
    async for message in reader:
        calls.append(message.seq)
    return calls


def numbered(*numbers):
    return [Message(ORIGIN, 1, number, "", b"", 1, 0.0) for number in numbers]


async def test_on_gap_is_called_at_its_place_and_once_for_losses_that_follow_each_other():
    calls = []
    reader = subscription(calls)
    reader.put_all(numbered(1))
    reader.signal_gap()
    reader.signal_gap()
    reader.put_all(numbered(2))
    assert reader.pending == 2
    assert await read(reader, calls) == [1, "gap", 2]


@pytest.mark.parametrize(
    ("when_full", "expected"),
    [
        ("disconnect", ["gap", 5]),
        ("drop_oldest", ["gap", 3, 4, 5]),
        ("drop_newest", [1, 2, 3, "gap"]),
    ],
)
async def test_a_reader_with_on_gap_goes_on_when_its_buffer_was_full(when_full, expected):
    calls = []
    reader = subscription(calls, when_full=when_full)
    for message in numbered(1, 2, 3, 4, 5):
        reader.put(message)
    assert reader.is_open
    dropped = 5 - sum(each != "gap" for each in expected)
    assert (reader.dropped, reader.pending) == (dropped, 5 - dropped)
    assert await read(reader, calls) == expected


async def test_a_gap_is_told_again_when_the_application_stopped_to_wait_for_on_gap():
    calls = []
    reader = subscription(calls)

    async def read_anew():
        calls.append("gap")
        await asyncio.sleep(0)

    reader.on_gap = read_anew
    reader.signal_gap()
    reader.put_all(numbered(1))
    reading = asyncio.create_task(anext(reader))
    await asyncio.sleep(0)
    reading.cancel()
    await asyncio.wait([reading])
    assert await read(reader, calls) == ["gap", "gap", 1]


async def test_a_gap_takes_no_room_of_a_message():
    calls = []
    reader = subscription(calls, buffer_bytes=1)
    reader.signal_gap()
    reader.put(Message(ORIGIN, 1, 1, "", b"larger than the buffer", 1, 0.0))
    assert await read(reader, calls) == ["gap", 1]
