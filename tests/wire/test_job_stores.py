"""Offers, answers and saved ledgers survive a round trip, and damaged ones are rejected."""

import attrs
import pytest
from hypothesis import given
from hypothesis import strategies as st

from plumtree_quic import Topic, wire
from plumtree_quic.errors import WireError
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages import job_stores
from plumtree_quic.messages.groups import ForwardedBundle, Mark, Suspicion
from plumtree_quic.messages.job_stores import Answer, Offer, Progress, Question, SavedLedger, Shape
from plumtree_quic.wire import job_stores as codec
from plumtree_quic.wire.values import MAX_EPOCH, MAX_MILLISECONDS, MAX_SEQ

API = NodeId("spiffe://shop/api#1")
STREAM = (member_key(API), 7)
ROWS = ((STREAM, ((1, 3), (9, 9))),)
MARKS = ((Mark(STREAM, STREAM, Suspicion.SUSPECT), ((4, 4),)),)
SHAPE = Shape(("orders.*", Topic("a.*")), ("/billing/*",), is_named=True, keepers=("/archive",))
OFFER = Offer(
    receiver_epoch=5,
    is_greeting=True,
    has_store=True,
    has_marks=True,
    confirms=3,
    former_ids=(API,),
    questions=(Question(STREAM, 4, 8),),
    barriers=((STREAM, 5),),
    done=ROWS,
    marks=MARKS,
    bundles=(ForwardedBundle(API, (b"certificate",), b"bundle"),),
    dropped=((STREAM, ((10, 11),)),),
)
ANSWER = Answer(
    counter=4,
    room=10,
    is_leaving=True,
    took_bundles=False,
    awaits_confirmation=True,
    progress=(Progress(STREAM, 4, 8, ((4, 7),), ((5, 6),), ((6, 6),)),),
    announced=MARKS,
    shape=SHAPE,
    is_waiting=True,
    has_more=True,
)
LEDGER = SavedLedger(
    handler="keep:g:0123abcd",
    identity=API.identity,
    shape=SHAPE,
    done=ROWS,
    pending=((STREAM, ((4, 8),)),),
    unlisted_count=2,
    marks=MARKS,
    local_replica=STREAM,
    is_rolling_out=True,
)
INQUIRY = job_stores.Inquiry(LEDGER.handler, API.identity, SHAPE.replicas, OFFER.questions)
each_kind = pytest.mark.parametrize(
    ("value", "pack", "read"),
    [
        (OFFER, codec.pack_offer, codec.read_offer),
        (ANSWER, codec.pack_answer, codec.read_answer),
        (LEDGER, codec.pack_ledger, codec.read_ledger),
        (INQUIRY, codec.pack_inquiry, codec.read_inquiry),
        (ANSWER.progress, codec.pack_claim, codec.read_claim),
        ([API], codec.pack_node_ids, codec.read_node_ids),
    ],
    ids=["offer", "answer", "ledger", "inquiry", "claim", "IDs"],
)


@each_kind
def test_round_trip(value, pack, read):
    assert read(pack(value)) == value


def test_literal_topic_stays_literal():
    topics = codec.read_answer(codec.pack_answer(ANSWER)).shape.topics
    assert [type(each) for each in topics] == [str, Topic]


@pytest.mark.slow
@each_kind
@given(at=st.integers(0, 300), inserted=st.binary(max_size=3), removed=st.integers(0, 3))
def test_damaged_value_is_decoded_or_rejected(value, pack, read, at, inserted, removed):
    data = pack(value)
    at %= len(data)
    try:
        decoded = read(data[:at] + inserted + data[at + removed :])
    except WireError:
        return
    assert read(pack(decoded)) == decoded


def test_answer_about_messages_outside_its_range_is_rejected():
    answer = attrs.evolve(ANSWER, progress=(Progress(STREAM, 4, 8, done=((4, 9),)),))
    with pytest.raises(WireError):
        codec.read_answer(codec.pack_answer(answer))


def test_answer_that_drops_an_unfinished_message_is_rejected():
    progress = Progress(STREAM, 4, 8, done=((4, 5),), dropped=((5, 6),))
    with pytest.raises(WireError):
        codec.read_answer(codec.pack_answer(attrs.evolve(ANSWER, progress=(progress,))))


@pytest.mark.parametrize("handler", ["keep", "group:g:0123abcd"])
def test_ledger_of_an_invalid_handler_is_rejected(handler):
    with pytest.raises(WireError):
        codec.read_ledger(codec.pack_ledger(attrs.evolve(LEDGER, handler=handler)))


@pytest.mark.parametrize("has_retries", [False, True])
def test_largest_answer_fits_in_one_frame(has_retries):
    stream, share = (STREAM[0], MAX_EPOCH), job_stores.MAX_RANGES // job_stores.MAX_QUESTIONS
    share //= 2 if has_retries else 1
    ranges = ((MAX_SEQ, MAX_SEQ),) * share
    size = job_stores.MAX_SHAPE_BYTES // job_stores.MAX_SHAPE_PATTERNS + 1
    age = job_stores.Age(MAX_MILLISECONDS, MAX_MILLISECONDS)
    progress = Progress(stream, MAX_SEQ, MAX_SEQ, 2 * ranges, ranges, ranges, ranges[: share // 2])
    retries = ((MAX_SEQ, MAX_MILLISECONDS),) * (job_stores.MAX_RETRIES // job_stores.MAX_QUESTIONS)
    answer = attrs.evolve(
        ANSWER,
        refuses_delays=True,
        progress=(progress._replace(retries=retries if has_retries else ()),)
        * job_stores.MAX_QUESTIONS,
        announced=((Mark(stream, stream, Suspicion.POISON), ranges[:1]),)
        * job_stores.MAX_ANNOUNCED,
        shape=Shape(("t" * size,) * job_stores.MAX_SHAPE_PATTERNS, (), is_named=True, age=age),
        idle_s=MAX_SEQ,
        waits_for=("g" * 48,) * job_stores.MAX_AWAITED_GROUPS,
    )
    assert len(codec.pack_answer(answer)) <= wire.MAX_PAYLOAD_BYTES
