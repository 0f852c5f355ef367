"""Message headers: validation when sending, and tolerant parsing when receiving."""

import struct

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from plumtree_quic import ConfigError, wire
from plumtree_quic.messages.broadcast import Gossip
from plumtree_quic.messages.link import Lane
from plumtree_quic.wire.headers import (
    MAX_HEADERS_BYTES,
    pack_headers,
    read_header_ranges,
    read_headers,
)
from tests.rigs.wire_examples import EPOCH, KEY_A, TRACE
from tests.wire.test_traces import read_by_1_0

MAX_VALUE_BYTES = MAX_HEADERS_BYTES - len("a:\n")


@pytest.mark.parametrize("headers", [
    {}, {"content-type": "application/json"}, {"a": "", "b.c_d-9": "x:y=z é"},
    {"a": "x" * MAX_VALUE_BYTES},
], ids=lambda each: repr(each)[:40])  # fmt: skip
def test_headers_round_trip(headers):
    assert read_headers(pack_headers(headers)) == headers


def test_empty_headers_take_no_bytes():
    assert pack_headers(None) == pack_headers({}) == b""


@pytest.mark.parametrize(("headers", "message"), [
    ({"Content-Type": "x"}, "use 'content-type'"),
    ({"": "x"}, "invalid name"),
    ({"a b": "x"}, "invalid name"),
    ({"a\n": "x"}, "invalid name"),
    ({"é": "x"}, "invalid name"),
    ({5: "x"}, "invalid name"),
    ({"a": 5}, "must be a string, got int"),
    ({"a": None}, "got NoneType"),
    ({"a": b"x"}, "got bytes"),
    ({"a": "x\ny"}, "control characters"),
    ({"a": "\ud800"}, "Unicode"),
    ({"a": "x" * (MAX_VALUE_BYTES + 1)}, "1025 bytes long, the limit is 1024"),
    ({"a": "é" * 400, "b": "é" * 400}, "1606 bytes"),
    ("a:b", "a dict of strings"),
    ([("a", "b")], "a dict of strings"),
], ids=lambda each: repr(each)[:40])  # fmt: skip
def test_invalid_headers_raise_config_error(headers, message):
    with pytest.raises(ConfigError, match=message):
        pack_headers(headers)


def test_error_does_not_reveal_the_header_value():
    with pytest.raises(ConfigError) as error:
        pack_headers({"authorization": "secret\n"})
    assert "secret" not in str(error.value)


@pytest.mark.parametrize("packed", [
    b"a:b", b"a\n", b":b\n", b"A:b\n", b"a:b\na:c\n", b"a:b\n\n", b"a:\xff\n", b"a:\x00\n",
    b"a:" + b"x" * MAX_HEADERS_BYTES + b"\n",
], ids=lambda each: repr(each)[:40])  # fmt: skip
def test_invalid_headers_are_dropped_on_receipt(packed):
    assert read_headers(packed) == {}


@pytest.mark.slow
@given(st.binary(max_size=40) | st.from_regex(rb"([a-z:]{1,4}:?[a-z:]*\n){1,3}"))
def test_receiver_accepts_only_headers_it_could_send(packed):
    headers = read_headers(packed)
    assert pack_headers(headers) == (packed if headers else b"")


PLAIN, JSON = pack_headers({"a": "plain"}), pack_headers({"a": "json"})
FOUR = [("t", b"%d" % number) for number in range(4)]


def bundle(headers, messages=FOUR, **more):
    fields = {"origin": KEY_A, "epoch": EPOCH, "first": 5, "messages": messages} | more
    return wire.build_bundle(headers=headers, **fields)


def test_each_message_of_a_bundle_has_its_own_headers():
    built = bundle([(0, 1, PLAIN), (3, 3, JSON)])
    parsed = wire.parse_bundle(built.raw)
    assert parsed == built
    assert wire.headers_of(parsed) == {5: PLAIN, 6: PLAIN, 8: JSON}


def test_empty_header_list_does_not_change_the_bundle():
    assert bundle([]) == wire.build_bundle(origin=KEY_A, epoch=EPOCH, first=5, messages=FOUR)


def test_version_1_0_can_read_a_bundle_with_headers():
    built = bundle([(0, 1, PLAIN)])
    fields, previous = read_by_1_0(built.raw)
    assert fields[2:5] == (built.first, built.count, built.topics)
    assert previous is None


def test_headers_are_signed():
    signed = []
    bundle([(0, 0, PLAIN)], sign=lambda header, body: signed.append(header) or b"")
    assert PLAIN in signed[0]


def run(first, last, packed, size=None):
    return struct.pack(">HHH", first, last, len(packed) if size is None else size) + packed


@pytest.mark.parametrize("runs", [
    None, 5, "text", b"", b"x", run(0, 0, PLAIN)[:-1], run(0, 0, PLAIN, 99), run(1, 0, PLAIN),
    run(0, 4, PLAIN), run(9, 9, PLAIN), (PLAIN,),
], ids=repr)  # fmt: skip
def test_malformed_header_runs_are_dropped_and_the_messages_kept(runs):
    header = msgpack.packb((KEY_A, EPOCH, 5, 4, ("t",), 0, 1, 0, 0, 12, 0, b"", 0, (b"", "", runs)))
    body = b"".join(b"\x00\x01" + payload for _, payload in FOUR)
    parsed = wire.parse_bundle(len(header).to_bytes(2, "big") + header + b"\x00\x00" + body)
    assert wire.headers_of(parsed) == {}
    assert wire.open_bundle(parsed) == FOUR


def test_overlapping_header_runs_are_dropped():
    """Otherwise a small bundle could cause a lot of work for its receivers."""
    runs = run(0, 2, PLAIN) + run(2, 3, JSON) + run(3, 3, JSON)
    assert read_header_ranges(runs, 4) == dict.fromkeys(range(3), PLAIN)


def test_largest_message_with_all_options_fits_a_frame():
    name = "i" * 63
    largest = bundle(
        [(0, 0, pack_headers({"a": "x" * MAX_VALUE_BYTES}))],
        [("t" * wire.MAX_TOPIC_BYTES, bytes(wire.MAX_PAYLOAD_BYTES))],
        first=1,
        previous=(EPOCH - 1, wire.values.MAX_SEQ),
        traces=[(0, TRACE)],
        instance=name,
        key_id=bytes(16),
        signed_at=EPOCH,
        sign=lambda _header, _body: bytes(wire.MAX_SIGNATURE_BYTES),
    )
    frame = wire.encode(Gossip(1, largest))
    assert len(frame) <= wire.MAX_FRAME_BYTES
    assert wire.decode(Lane.GOSSIP, frame) == Gossip(1, largest)
