"""The fields that version 1.8 adds for queue groups. A change to the golden bytes breaks stores."""

import contextlib
import json
from pathlib import Path

import attrs
import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from plumtree_quic import wire
from plumtree_quic.errors import WireError
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.copies import RecordPage, RecordRow
from plumtree_quic.messages.groups import Report
from plumtree_quic.messages.job_stores import (
    MAX_AWAITED_GROUPS,
    MAX_RETRIES,
    Age,
    Declaration,
    Progress,
)
from plumtree_quic.wire import copies, groups, job_stores, outbox, values
from tests.wire import test_job_stores as base
from tests.wire.test_job_stores import API, ROWS, STREAM

GOLDEN = {
    name: bytes.fromhex(text)
    for name, text in json.loads(Path(__file__).with_name("golden_jobs.json").read_text()).items()
}
OTHER_STREAM = (STREAM[0], 8)
SHAPE = attrs.evolve(base.SHAPE, keepers=(), age=Age(1_000, 2_000))
PROGRESS = base.ANSWER.progress[0]._replace(dead_lettered=((5, 5),))
# Each set differs, so that a change of their order is noticed.
SETS = [[(number, 9)] for number in range(1, 8)]
HANDLERS = ("group:a:0123abcd", "group:b:0123abcd", "keep:b:0123abcd", "quote")
EXTRA_HANDLERS = ("group:c:0123abcd",)


def record_of(**fields):
    return wire.build_record(
        node_id=API, epoch=7, incarnation=1, addresses=(), valid_until=9, minor=8, **fields
    )


def as_sets(rows):
    return [{STREAM: Intervals.of(ranges)} for ranges in rows]


def as_ranges(sets):
    return [each.get(STREAM, Intervals()).ranges() for each in sets]


def read_ledger(data):
    return job_stores.read_ledger(data), as_ranges(job_stores.read_ledger_sets(data))


def read_declared(data):
    declaration, _, sets, *_ = outbox.read_declared(data)
    return declaration, as_ranges(sets)


EXAMPLES = {
    "record": record_of(
        handlers=HANDLERS,
        extra_handlers=EXTRA_HANDLERS,
        implied_handlers={"keep:c:0123abcd"},
        has_disk_outbox=True,
    ),
    "offer": attrs.evolve(base.OFFER, dropped=(), is_stopping=True),
    "answer": attrs.evolve(
        base.ANSWER, progress=(PROGRESS,), shape=SHAPE, idle_s=0, waits_for=("mail", "audit")
    ),
    "claim": (PROGRESS._replace(kept=((7, 8),)), Progress(OTHER_STREAM, 1, 2, kept=())),
    "report": Report(
        epoch=1,
        receiver_epoch=2,
        counter=3,
        view=4,
        done=(*ROWS, (OTHER_STREAM, ((1, 5),))),
        dead_lettered=((OTHER_STREAM, ((2, 3),)),),
    ),
    "page": RecordPage(
        is_declared=True,
        is_last=True,
        rows=(RecordRow(STREAM, 1, 9, False, ((1, 9),), ((1, 1),), ((2, 4),), (), ((3, 3),)),),
    ),
    "ledger": (attrs.evolve(base.LEDGER, shape=SHAPE, seen_at=3_000, begins_at=2_000), SETS),
    "declared": (Declaration("g", ("orders",), ("/billing/*",)), SETS),
}
CODECS = {
    "record": (lambda record: record.raw, wire.parse_record),
    "offer": (job_stores.pack_offer, job_stores.read_offer),
    "answer": (job_stores.pack_answer, job_stores.read_answer),
    "claim": (job_stores.pack_claim, job_stores.read_claim),
    "report": (groups.pack_report, groups.read_report),
    "page": (copies.pack_page, copies.read_page),
    "ledger": (lambda value: job_stores.pack_ledger(value[0], as_sets(value[1])), read_ledger),
    "declared": (
        lambda value: outbox.pack_declared(value[0], None, as_sets(value[1])),
        read_declared,
    ),
}
# The position of each new field, as indexes into nested arrays, and some invalid values for it.
NOT_RANGES = (None, 5, [5], [[6, 5]], [[0, 1]], [["5", "5"]])
NOT_TIMES = (None, -1, 2**48, "1", 1.5)
NOT_SETS = (None, [5], [[[STREAM[0], 7]]], [[[STREAM[0], 7, b"x"]]])
INVALID = {
    ("offer", 13): (None, 1, "yes"),
    ("answer", 5, 0, 7): (*NOT_RANGES, [[9, 9]], [[7, 7]]),  # out of range, and not done
    ("answer", 7, 0, 4): (*NOT_TIMES, 0),
    ("answer", 7, 0, 5): (*NOT_TIMES, 0),
    ("answer", 8): (None, 5, [-1], [1, 2], ["1"]),
    ("answer", 9): (None, "mail", [5], ["g" * 1_000], ["g"] * (MAX_AWAITED_GROUPS + 1)),
    ("claim", 0, 0, 8): (*NOT_RANGES, [[8, 9]]),
    ("report", 9, 1, 3): NOT_RANGES[1:],
    ("page", 6, 0, 9): (*NOT_RANGES, [[9, 10]]),
    ("ledger", 10): (None, 5, [1]),
    ("ledger", 10, 0): NOT_TIMES,
    ("ledger", 10, 1): NOT_TIMES,
    **{("ledger", index): NOT_SETS for index in range(11, 16)},
    ("declared", 4, 6): NOT_SETS,
}


def read_with(position, value):
    """Decode golden bytes in which one field was replaced."""
    name, *path, last = position
    array = fields = msgpack.unpackb(GOLDEN[name])
    for index in path:
        array = array[index]
    array[last] = value
    return CODECS[name][1](msgpack.packb(fields))


def record_with(index, value):
    content, signature = msgpack.unpackb(GOLDEN["record"])
    fields = msgpack.unpackb(content)
    fields[index] = value
    return wire.parse_record(msgpack.packb([msgpack.packb(fields), signature]))


@pytest.mark.parametrize("name", EXAMPLES)
def test_value_round_trips_through_its_golden_bytes(name):
    pack, read = CODECS[name]
    assert pack(EXAMPLES[name]) == GOLDEN[name]
    assert read(GOLDEN[name]) == EXAMPLES[name]


@pytest.mark.parametrize("position", INVALID, ids=str)
def test_invalid_field_is_rejected(position):
    for value in INVALID[position]:
        with pytest.raises(WireError):
            read_with(position, value)


@pytest.mark.slow
@given(
    st.sampled_from(list(INVALID)),
    st.recursive(st.none() | st.integers(-1, 9) | st.text() | st.binary(), st.lists),
)
def test_arbitrary_field_raises_only_wire_error(position, value):
    with contextlib.suppress(WireError):
        read_with(position, value)


def test_answer_about_sleeping_jobs_round_trips_and_is_validated():
    def answer_with(*retries):
        progress = Progress(STREAM, 3, 9, kept=(), retries=retries)
        return attrs.evolve(EXAMPLES["answer"], progress=(progress,), refuses_delays=True)

    answer = answer_with((3, 5_000), (9, 4_000))
    assert job_stores.read_answer(job_stores.pack_answer(answer)) == answer
    invalid = [[(2, 1)], [(10, 1)], [(3,)], [(3, 1)] * (MAX_RETRIES + 1)]
    for retries in invalid + [[(3, each)] for each in NOT_TIMES]:
        with pytest.raises(WireError):
            job_stores.read_answer(job_stores.pack_answer(answer_with(*retries)))


def test_record_has_one_bit_for_each_group_in_both_fields():
    fields = values.unpack_array(msgpack.unpackb(GOLDEN["record"])[0], 17)
    assert fields[12:] == (" ".join(HANDLERS), b"", *EXTRA_HANDLERS, b"\x04", True)
    record = wire.parse_record(GOLDEN["record"])
    assert record.handlers == (*HANDLERS, *EXTRA_HANDLERS, "keep:c:0123abcd")
    assert record.has_disk_outbox


@pytest.mark.parametrize("implied", [(), (0,), (7,), (8,), (0, 9, 19), range(20)], ids=str)
def test_any_groups_of_a_record_can_be_default_ones(implied):
    names = {f"keep:g{index}:0123abcd" for index in implied}
    handlers = tuple(f"group:g{index}:0123abcd" for index in range(20))
    record = wire.parse_record(record_of(handlers=handlers, implied_handlers=names).raw)
    assert set(record.handlers) == {*handlers, *names}


@pytest.mark.parametrize("value", [None, 7, "\x07", [7], b"", b"\xf8\xff"], ids=repr)
def test_record_ignores_an_invalid_bitmap_and_surplus_bits(value):
    assert record_with(15, value).handlers == (*HANDLERS, *EXTRA_HANDLERS)


@pytest.mark.parametrize("value", [None, False, 1, "true", [True]], ids=repr)
def test_only_true_means_an_outbox_on_disk(value):
    assert not record_with(16, value).has_disk_outbox


def test_shape_with_half_an_age_has_none():
    assert (
        job_stores.read_shape(msgpack.unpackb(GOLDEN["answer"], use_list=False)[7][0][:5]).age
        is None
    )
