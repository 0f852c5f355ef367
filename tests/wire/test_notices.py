"""Notices survive a round trip, and damaged ones are rejected."""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from plumtree_quic import Topic
from plumtree_quic.errors import WireError
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.job_stores import MAX_SHAPE_BYTES, MAX_SHAPE_PATTERNS, Shape
from plumtree_quic.wire import values
from plumtree_quic.wire.notices import build_notice, pack_notice, read_notice
from plumtree_quic.wire.signed import MAX_RECORD_BYTES

SHAPE = Shape(("orders.*", Topic("a.*")), ("/billing/*",), is_named=False, keepers=("/archive",))
LARGEST = Shape(
    ("t" * (MAX_SHAPE_BYTES // MAX_SHAPE_PATTERNS),) * MAX_SHAPE_PATTERNS, (), is_named=False
)


def notice_of(subject):
    return build_notice(
        signer=NodeId("spiffe://shop/billing#1"),
        epoch=5,
        handler="keep:g:0123abcd",
        subject=subject,
        chain=(b"c" * (MAX_RECORD_BYTES // 2),) * 2,
        signed_at=7,
        sign=lambda *_: b"signature",
    )


def with_field(position, value):
    fields = list(values.unpack_array(notice_of(SHAPE).content, 9))
    fields[position : position + 1] = [value]
    return values.pack((values.pack(fields), b""))


@pytest.mark.parametrize("subject", [SHAPE, LARGEST, b"d" * 16], ids=["shape", "largest", "digest"])
def test_round_trip(subject):
    notice = read_notice(pack_notice(notice_of(subject)))
    assert notice == notice_of(subject)
    assert (notice.name, notice.shape or notice.retires) == ("g", subject)


def test_unknown_field_is_passed_on():
    data = with_field(9, "new")
    assert pack_notice(read_notice(data)) == data


@pytest.mark.parametrize(
    ("position", "value"),
    [(0, "billing"), (2, "keep:g"), (2, "group:g:0123abcd"), (3, []), (4, b"d" * 16), (8, -1)],
)
def test_invalid_field_is_rejected(position, value):
    with pytest.raises(WireError):
        read_notice(with_field(position, value))


@pytest.mark.slow
@given(
    st.integers(0, 8),
    st.recursive(st.integers(-1, 9) | st.text() | st.binary() | st.booleans(), st.lists),
)
def test_arbitrary_field_raises_only_wire_error(position, value):
    with contextlib.suppress(WireError):
        read_notice(with_field(position, value))
