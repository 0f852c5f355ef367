"""Trace contexts in bundles: free when absent, dropped when malformed, readable by version 1.0."""

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from plumtree_quic import wire
from tests.rigs.wire_examples import EPOCH, FIRST_TRACED_BUNDLE, KEY_A, TRACE, TRACED_BUNDLE, golden

TEXT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
FIELDS = (KEY_A, EPOCH, 5, 2, ("t",), 0, 1, 0, 0, 8, 0, b"", 0)
BODY = b"\x00\x02hi\x00\x02ho"


def bundle(fields):
    header = msgpack.packb(fields, use_bin_type=True)
    return len(header).to_bytes(2, "big") + header + b"\x00\x00" + BODY


def header_of(raw):
    return msgpack.unpackb(raw[2 : 2 + int.from_bytes(raw[:2], "big")], use_list=False)


def read_by_1_0(raw):
    """Parse a header as version 1.0 does: 13 fields, and the previous epoch if there are 15."""
    fields = header_of(raw)
    if len(fields) < 15:
        return fields[:13], None
    epoch, last = fields[13:15]
    assert type(epoch) is int
    assert type(last) is int
    assert 1 <= epoch < fields[1]
    return fields[:13], (epoch, last)


def test_untraced_bundle_has_the_bytes_of_version_1_0():
    messages = [("t", b"hi"), ("t", b"ho")]
    built = wire.build_bundle(origin=KEY_A, epoch=EPOCH, first=5, messages=messages)
    assert built.raw == bundle(FIELDS)
    assert wire.traces_of(built) == {}


def test_version_1_0_can_read_a_traced_bundle():
    for frame, traced in zip(
        golden()["gossip with traces"], (TRACED_BUNDLE, FIRST_TRACED_BUNDLE), strict=True
    ):
        fields, previous = read_by_1_0(frame[2:])
        assert fields[2:5] == (traced.first, traced.count, traced.topics)
        assert previous == traced.previous
        assert wire.open_bundle(traced) == wire.open_bundle(wire.parse_bundle(frame[2:]))


def test_trace_costs_30_bytes():
    for size in (1, 60_000):
        plain, traced = (
            wire.build_bundle(
                origin=KEY_A, epoch=EPOCH, first=5, messages=[("t", bytes(size))], traces=traces
            )
            for traces in ((), [(0, TRACE)])
        )
        assert len(traced.raw) - len(plain.raw) == 30


def test_traces_are_signed():
    signed = []
    wire.build_bundle(
        origin=KEY_A, epoch=EPOCH, first=5, messages=[("t", b"x")], traces=[(0, TRACE)],
        sign=lambda header, body: signed.append(header) or b"",
    )  # fmt: skip
    assert TRACE in signed[0]


def test_full_bundle_of_traced_messages_round_trips():
    messages = [("t", b"")] * wire.MAX_BUNDLE_MESSAGES
    traces = [(index, TRACE) for index in range(len(messages))]
    traced = wire.build_bundle(origin=KEY_A, epoch=EPOCH, first=5, messages=messages, traces=traces)
    parsed = wire.parse_bundle(traced.raw)
    assert parsed == traced
    assert wire.traces_of(parsed) == dict.fromkeys(range(5, 5 + len(messages)), TRACE)


ENTRY = b"\x00\x01" + TRACE


@pytest.mark.parametrize("more", [
    None, 5, "text", ENTRY, (), (None,), ("text",), (5, ""), (ENTRY[:-1],), (ENTRY + b"x",),
    (ENTRY * 3,), (b"\x00\x02" + TRACE,), (b"\xff\xff" + TRACE,),
    (b"\x00\x01" + bytes(16) + TRACE[16:],), (b"\x00\x01" + TRACE[:16] + bytes(8) + b"\x01",),
], ids=repr)  # fmt: skip
def test_malformed_traces_are_dropped_and_the_messages_kept(more):
    for fields in ((*FIELDS, more), (*FIELDS, 1, 2, more)):
        parsed = wire.parse_bundle(bundle(fields))
        assert wire.traces_of(parsed) == {}
        assert wire.open_bundle(parsed) == [("t", b"hi"), ("t", b"ho")]


def test_later_version_may_append_after_the_traces():
    for fields in ((*FIELDS, (ENTRY, "", "later")), (*FIELDS, 1, 2, (ENTRY, "", 5), "later")):
        assert wire.traces_of(wire.parse_bundle(bundle(fields))) == {6: TRACE}


@pytest.mark.parametrize(("text", "expected"), [
    (TEXT, TEXT),
    (TEXT[:-2] + "ff", TEXT[:-2] + "03"),
    ("cc" + TEXT[2:] + "-what-may-come", TEXT),
    (TEXT + "-more", None),
    ("ff" + TEXT[2:], None),
    (TEXT.upper(), None),
    (TEXT + "\n", None),
    (TEXT[:-1], None),
    ("00-" + "0" * 32 + TEXT[35:], None),
    (TEXT[:36] + "0" * 16 + "-01", None),
    ("", None),
])  # fmt: skip
def test_traceparent_is_parsed_according_to_w3c(text, expected):
    packed = wire.pack_trace(text)
    assert len(packed) in (0, wire.TRACE_BYTES)
    assert (wire.traceparent(packed) if packed else None) == expected


@pytest.mark.slow
@given(st.text(max_size=80) | st.from_regex(r"[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}.*"))
def test_pack_trace_accepts_any_text(text):
    packed = wire.pack_trace(text)
    assert not packed or wire.pack_trace(wire.traceparent(packed)) == wire.pack_trace(text)


def test_call_has_the_documented_layout_with_and_without_a_trace():
    call = wire.CallPayload("price", 0.001, b"a:b\n", b"tea")
    assert wire.pack_call(call) == b"\x01\x05price\x04a:b\ntea"
    call.trace = wire.pack_trace(TEXT)
    assert wire.pack_call(call) == b"\x01\x85price\x04" + call.trace + b"a:b\ntea"


@pytest.mark.parametrize(
    ("sent", "read"),
    [
        (bytes(16) + b"\x01" * 9, b""),
        (b"\x01" * 16 + bytes(8) + b"\x01", b""),
        (b"\xff" * 25, b"\xff" * 24 + b"\x03"),
    ],
)
def test_invalid_trace_of_a_call_is_ignored(sent, read):
    call = wire.read_call(b"\x01\x85price\x00" + sent + b"tea")
    assert (call.trace, call.payload) == (read, b"tea")
