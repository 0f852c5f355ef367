"""Malformed frames raise only WireError and use little memory."""

import math
import tracemalloc

import attrs
import msgpack
import pytest
import zstandard

from plumtree_quic import wire
from plumtree_quic.errors import ConfigError, WireError
from plumtree_quic.ids import NodeId
from plumtree_quic.messages import LANE_OF
from plumtree_quic.messages.broadcast import Chunk, Gossip, IHave, Prune, Repair
from plumtree_quic.messages.direct import DirectKind, RejectReason
from plumtree_quic.messages.link import Credit, Hello, Lane
from plumtree_quic.messages.signed import Compression, MemberState
from tests.rigs.fuzz import fuzz
from tests.rigs.marks import rest_slow
from tests.rigs.wire_examples import (
    ALIVE,
    BUNDLE,
    DATAGRAMS,
    EPOCH,
    KEY_A,
    KEY_B,
    RECORD,
    STREAMS,
    frames,
    golden,
    lane_of,
    read,
)

GOLDEN = golden()
PACKED = {  # type byte -> the fields of a valid frame that is a msgpack array
    0x01: (1, 0, 0, "default", RECORD.raw, 1_472, b"L" * 16, True, b"", b""),
    0x05: (0, ""),
    0x13: (KEY_A, EPOCH, ((1, 2),), 1),
    0x15: (KEY_A, EPOCH, 1, 1, False, 1_000, 0),
    0x16: (KEY_A, EPOCH, 1, 1, b"8 bytes.", True),
    0x17: (KEY_A, EPOCH, 1, 1, b"8 bytes."),
    0x08: ("10.0.0.1:1",),
    0x44: (b"\x01", ((KEY_A, EPOCH, 1, 0),), True),
    0x46: ((RECORD.raw,), (ALIVE.raw,), ("10.0.0.1:1",)),
}
# Including the optional fields. A newer minor version appends after them.
COMPLETE = {**PACKED, 0x01: (*PACKED[0x01], b"\x00"), 0x15: (*PACKED[0x15], 1, b"8 bytes.")}
LISTS = {  # type byte -> one item of a frame that is a list
    0x04: ALIVE.raw,
    0x07: (b"leaf", b"intermediate"),
    0x11: (KEY_A, EPOCH, ((1, 2),), True),
}


def lane_for(kind):
    return Lane(kind >> 4)


def decode(kind, value):
    body = value if isinstance(value, bytes) else msgpack.packb(value, use_bin_type=True)
    return wire.decode(lane_for(kind), bytes((kind,)) + body)


def assert_rejected(kind, value):
    with pytest.raises(WireError):
        decode(kind, value)


def peak_bytes(work):
    """Return the peak bytes allocated by `work`, which must raise WireError."""
    tracemalloc.start()
    try:
        with pytest.raises(WireError):
            work()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def signed_blob(fields, signature=b"", more=()):
    return msgpack.packb(
        (msgpack.packb(fields, use_bin_type=True), signature, *more), use_bin_type=True
    )


RECORD_FIELDS = ("spiffe://d.test/n", EPOCH, 0, ("a:1",), "z", b"m", 9, (b"c",), 0, b"", 0)
UPDATE_FIELDS = (KEY_A, EPOCH, 0, 1, KEY_B, 0, b"", 0)
BUNDLE_FIELDS = (KEY_A, EPOCH, 1, 1, ("t",), 0, 1, 0, 0, 4, 0, b"", 0)


def bundle(fields=BUNDLE_FIELDS, body=b"\x00\x02hi", signature=b""):
    header = fields if isinstance(fields, bytes) else msgpack.packb(fields, use_bin_type=True)
    return b"".join(
        (len(header).to_bytes(2, "big"), header, len(signature).to_bytes(2, "big"), signature, body)
    )


def with_field(fields, index, value):
    return (*fields[:index], value, *fields[index + 1 :])


def test_fixtures_are_valid():
    assert wire.open_bundle(wire.parse_bundle(bundle())) == [("t", b"hi")]
    assert wire.parse_record(signed_blob(RECORD_FIELDS)).zone == "z"
    for kind, fields in PACKED.items():
        decode(kind, fields)
    for kind, item in LISTS.items():
        decode(kind, (item,))
    assert decode(0x04, (signed_blob(UPDATE_FIELDS),)).updates[0].signer == KEY_B


@pytest.mark.parametrize("index", [1, 8, 10], ids=["epoch", "compression", "algorithm"])
@pytest.mark.parametrize("wrong_type", [bool, float])
def test_cached_bundle_field_does_not_admit_an_equal_value_of_another_type(index, wrong_type):
    fields = with_field(BUNDLE_FIELDS, 1, 1)
    wire.parse_bundle(bundle(fields))
    assert wrong_type(fields[index]) == fields[index]
    with pytest.raises(WireError):
        wire.parse_bundle(bundle(with_field(fields, index, wrong_type(fields[index]))))


def test_body_that_is_too_short_or_too_long_fails_to_open():
    def opened(body):
        fields = with_field(with_field(BUNDLE_FIELDS, 3, 3), 9, len(body))
        return wire.open_bundle(wire.parse_bundle(bundle(fields, body)))

    # The lengths are varints of one, two and four bytes.
    body = b"\x00\x01a" + b"\x00\x40\x02bb" + b"\x00\x80\x00\x00\x03ccc"
    assert opened(body) == [("t", b"a"), ("t", b"bb"), ("t", b"ccc")]
    for wrong in (*(body[:end] for end in range(1, len(body))), body + b"\x00"):
        with pytest.raises(WireError):
            opened(wrong)


# --- random and truncated frames ------------------------------------------------------------------


@pytest.mark.parametrize("seed", rest_slow(range(4)))
def test_hostile_frames_raise_only_wire_errors(seed):
    outcomes = fuzz(seed, 10_000)
    assert outcomes["rejected"] > 1_000
    # The mutations are small enough that many frame types still decode.
    assert len(outcomes) > 15


@pytest.mark.parametrize("name", [*STREAMS, *DATAGRAMS])
def test_truncated_frame_never_decodes_to_the_original(name):
    whole = STREAMS.get(name) or DATAGRAMS[name]
    for body, message in zip(GOLDEN[name], whole, strict=True):
        if body is not GOLDEN[name][0] and body[0] in (0x21, 0x42):
            continue  # uses indexes defined by earlier frames
        for cut in range(len(body)):
            try:
                (got,) = read([body[:cut]]) if cut else (wire.decode(Lane.CONTROL, b""),)
                if isinstance(got, Gossip | Chunk | Repair):
                    wire.open_bundle(got.bundle)
            except WireError:
                continue
            # Only frames that end in an uncounted list or payload can decode when truncated.
            assert type(got) is type(message)
            assert got != message
            assert body[0] in (0x02, 0x06, 0x0A, 0x12, 0x21, 0x42, 0x45, 0x51, 0x62)


# --- lengths, counts and nesting ------------------------------------------------------------------

LENGTH_BOMBS = {
    "array32": b"\xdd\xff\xff\xff\xff",
    "array32 2^31": b"\xdd\x80\x00\x00\x00",
    "array32 cap+1": b"\xdd\x00\x00\x10\x01\x00\x00\x00\x00",
    "array16": b"\xdc\xff\xff",
    "map32": b"\xdf\xff\xff\xff\xff",
    "empty map": b"\x80",
    "bin32": b"\x91\xc6\xff\xff\xff\xff",
    "str32": b"\x91\xdb\xff\xff\xff\xff",
    "ext32": b"\x91\xc9\xff\xff\xff\xff\x01",
    "empty ext": b"\xc7\x00\x05",
    "timestamp": b"\x91\xd6\xff\x00\x00\x00\x00",
}


@pytest.mark.parametrize("bomb", LENGTH_BOMBS.values(), ids=LENGTH_BOMBS)
@pytest.mark.parametrize("kind", [*PACKED, *LISTS], ids=hex)
def test_false_declared_length_allocates_little(kind, bomb):
    assert peak_bytes(lambda: decode(kind, bomb)) < 256 * 1024


@pytest.mark.parametrize(
    "raw",
    [
        b"\xff\xff",
        b"\xff\xff" + bytes(9),
        bundle()[:-6] + b"\xff\xff" + b"\x00\x02hi",
        bundle(signature=bytes(wire.MAX_SIGNATURE_BYTES + 1)),
        bytes(wire.values.MAX_BUNDLE_BYTES + 1_025),
        b"",
        b"\x00",
    ],
    ids=["header", "header and 9 bytes", "signature", "long signature", "all", "empty", "one"],
)
def test_bundle_with_a_wrong_length_is_rejected(raw):
    with pytest.raises(WireError):
        wire.parse_bundle(raw)
    for kind in (0x31, 0x41, 0x61):
        assert_rejected(kind, b"\x01" + raw)


@pytest.mark.parametrize(
    "body",
    [
        b"\x00\xff\xff\xff\xff\xff\xff\xff\xff",
        b"\x00\x80\x01\x00\x01" + bytes(8),
        b"\x00\x05hi",
        b"\x01\x02hi",
        b"\x00\x02hi!",
        b"\x00\x02h",
        b"\x00",
        b"\x40",
    ],
    ids=["2^62-1", "64 KiB + 1", "5 of 2", "topic", "left over", "short", "no length", "half"],
)
def test_body_with_inconsistent_lengths_is_rejected(body):
    parsed = wire.parse_bundle(bundle(with_field(BUNDLE_FIELDS, 9, len(body)), body))
    assert peak_bytes(lambda: wire.open_bundle(parsed)) < 4096


@pytest.mark.parametrize("count", [1 << 31, (1 << 62) - 1, wire.values.MAX_ITEMS + 1])
def test_digest_with_an_excessive_range_count_is_rejected_early(count):
    body = b"\x42\x01\x00" + KEY_A + EPOCH.to_bytes(6, "big") + wire.varint(count) + b"\x01\x00" * 9
    assert peak_bytes(lambda: wire.LinkDecoder().decode(Lane.SYNC, body)) < 16_384


def test_digest_with_an_unknown_flag_is_rejected():
    with pytest.raises(WireError, match="flag"):
        wire.LinkDecoder().decode(Lane.SYNC, b"\x42\x02")


def test_too_many_items_are_rejected():
    over = wire.values.MAX_ITEMS + 1
    origin = b"\x00" + KEY_A + EPOCH.to_bytes(6, "big")
    decoder = wire.LinkDecoder()
    with pytest.raises(WireError, match="too many"):
        decoder.decode(Lane.IHAVE, b"\x21" + origin + b"\x01\x00\x00" + b"\x02\x01\x00\x00" * over)
    with pytest.raises(WireError, match="too many"):
        decoder.decode(Lane.SYNC, b"\x42\x01" + origin + b"\x00" + b"\x02\x00" * over)
    for kind in (0x12, 0x45):
        assert_rejected(kind, KEY_A * over)
        assert_rejected(kind, b"")
        assert_rejected(kind, KEY_A[:-1])
    assert_rejected(0x11, ((KEY_A, EPOCH, (), False),) * (wire.values.MAX_RANGES + 1))
    assert_rejected(0x11, ((KEY_A, EPOCH, tuple((n, n) for n in range(1, 34)), False),) * 2)
    assert_rejected(0x13, (KEY_A, EPOCH, tuple((n, n) for n in range(1, 66)), 1))
    assert_rejected(0x44, (b"", ((KEY_A, EPOCH, 1, 0),) * over, True))
    assert_rejected(0x44, (bytes(257), (), True))
    assert_rejected(0x46, ((RECORD.raw,) * 257, (), ()))
    assert_rejected(0x46, ((), (), ("a:1",) * 17))
    assert_rejected(0x02, b"\x00\x00" * 8)
    assert_rejected(0x43, bytes(2_047))
    assert_rejected(0x43, bytes(2_049))
    for keys in (b"7 bytes", b"9 bytes. ", bytes(8 * wire.frames.MAX_COVERAGE_KEYS + 8)):
        assert_rejected(0x16, (KEY_A, EPOCH, 1, 1, keys, True))
        assert_rejected(0x17, (KEY_A, EPOCH, 1, 1, keys))
    assert_rejected(0x17, (KEY_A, EPOCH, 1, 1, b""))
    assert_rejected(0x15, (*PACKED[0x15], 2))
    for waiters in (None, b"7 bytes", bytes(8 * wire.frames.MAX_WAITERS + 8)):
        assert_rejected(0x15, (*PACKED[0x15], 1, waiters))
    assert_rejected(0x14, b"")
    assert_rejected(0x14, bytes(2_048))
    assert_rejected(0x14, bytes(2_050))
    with pytest.raises(WireError):
        wire.decode_datagram(b"\x71" + bytes(8) + msgpack.packb((ALIVE.raw,) * 33))
    for index, value in ((3, ("a:1",) * 9), (7, (b"c",) * 5)):
        with pytest.raises(WireError):
            wire.parse_record(signed_blob(with_field(RECORD_FIELDS, index, value)))
    topics = tuple(str(n) for n in range(17))
    with pytest.raises(WireError):
        wire.parse_bundle(bundle(with_field(BUNDLE_FIELDS, 4, topics)))


TINY_ITEMS = {
    "array": b"\x91\x00",
    "empty array": b"\x90",
    "text": b"\xa2ab",
    "bytes": b"\xc4\x01a",
    "float": b"\xcb" + bytes(8),
    "integer": b"\xcf" + b"\xff" * 8,
}


@pytest.mark.parametrize("item", rest_slow(TINY_ITEMS.values()), ids=TINY_ITEMS)
@pytest.mark.parametrize("kind", [*PACKED, *LISTS], ids=hex)
def test_frame_full_of_tiny_items_uses_bounded_memory(kind, item):
    # Fill a frame with arrays of the maximum length.
    count = wire.MAX_FRAME_BYTES // len(item)
    arrays, rest = divmod(count, wire.values.MAX_ITEMS)
    inner = b"\xdc\x0f\xff" + item * (wire.values.MAX_ITEMS - 1)
    body = bytes((0x90 + min(arrays, 15),)) + inner * min(arrays, 15)
    if arrays == 0:
        body = b"\xdc" + rest.to_bytes(2, "big") + item * rest
    # Four times the largest message, which is 16 times the size of a frame.
    assert peak_bytes(lambda: decode(kind, body)) < 4 * 1024 * 1024


def nested(levels):
    value = ()
    for _ in range(levels - 1):
        value = (value,)
    return value


@pytest.mark.parametrize("levels", [8, 9, 100])
@pytest.mark.parametrize("kind", PACKED, ids=hex)
def test_nesting_deeper_than_8_is_rejected_in_appended_fields(kind, levels):
    # The frame itself is one level.
    fields = (*COMPLETE[kind], nested(levels))
    if levels < wire.values.MAX_NESTING:
        decode(kind, fields)
    else:
        assert_rejected(kind, fields)
    decode(kind, (*COMPLETE[kind], nested(wire.values.MAX_NESTING - 1)))


@pytest.mark.parametrize("levels", [9, 512, 60_000])
@pytest.mark.parametrize("kind", [*PACKED, *LISTS], ids=hex)
def test_deep_nesting_is_rejected_without_recursion(kind, levels):
    assert_rejected(kind, b"\x91" * levels + b"\x00")
    assert_rejected(kind, b"\x92\x00" + b"\x91" * levels + b"\x00")


def test_deep_nesting_inside_an_item_is_rejected():
    assert_rejected(0x11, ((*LISTS[0x11], nested(7)),))
    decode(0x11, ((*LISTS[0x11], nested(6)),))
    with pytest.raises(WireError):
        wire.parse_record(signed_blob((*RECORD_FIELDS, nested(8))))
    with pytest.raises(WireError):
        wire.parse_bundle(bundle((*BUNDLE_FIELDS, nested(8))))


# --- raw zstd frames (RFC 8878) -------------------------------------------------------------------

BLOCK = 128 * 1024


def run_of_zeros(size, *, last):
    """Return an RLE block: 4 bytes that expand to as much as 128 KiB."""
    return ((size << 3) | (1 << 1) | last).to_bytes(3, "little") + b"\x00"


def raw_block(data, *, last=True):
    return ((len(data) << 3) | last).to_bytes(3, "little") + data


def zstd_frame(blocks, *, content_size=None, window_log=None, checksum=b"", dictionary=b""):
    """Return a zstd frame with the given header fields."""
    descriptor = 0
    if content_size is not None:
        descriptor |= 3 << 6
    if window_log is None:
        descriptor |= 1 << 5
    if checksum:
        descriptor |= 1 << 2
    if dictionary:
        descriptor |= 3
    out = b"\x28\xb5\x2f\xfd" + bytes((descriptor,))
    if window_log is not None:
        out += bytes(((window_log - 10) << 3,))
    out += dictionary
    if content_size is not None:
        out += content_size.to_bytes(8, "little")
    return out + b"".join(blocks) + checksum


def zeros(size):
    whole, rest = divmod(size, BLOCK)
    blocks = [run_of_zeros(BLOCK, last=not rest and at == whole - 1) for at in range(whole)]
    return [*blocks, run_of_zeros(rest, last=True)] if rest else blocks


HALF_GIB = 512 << 20
GOOD = zstd_frame([raw_block(b"\x00\x02hi")], content_size=4)
BOMBS = {
    "512 MiB, size stated": (zstd_frame(zeros(HALF_GIB), content_size=HALF_GIB), 4),
    "512 MiB, size not stated": (zstd_frame(zeros(HALF_GIB), window_log=17), 4),
    "512 MiB, small size stated": (zstd_frame(zeros(HALF_GIB), content_size=4), 4),
    "512 MiB, the cap stated": (
        zstd_frame(zeros(HALF_GIB), content_size=wire.values.MAX_BUNDLE_BYTES),
        wire.values.MAX_BUNDLE_BYTES,
    ),
    "less than stated": (zstd_frame([raw_block(b"\x00\x02hi")], content_size=60_000), 60_000),
    "window of 2 GiB": (zstd_frame([raw_block(b"\x00\x02hi")], content_size=4, window_log=31), 4),
    "window of 256 KiB": (zstd_frame([raw_block(b"\x00\x02hi")], content_size=4, window_log=18), 4),
    "two frames": (GOOD + GOOD, 4),
    "two frames, sum stated": (GOOD + GOOD, 8),
    "trailing bytes": (GOOD + b"\x00", 4),
    "skippable frame first": (b"\x50\x2a\x4d\x18\x04\x00\x00\x00abcd" + GOOD, 4),
    "skippable frame behind": (GOOD + b"\x50\x2a\x4d\x18\x04\x00\x00\x00abcd", 4),
    "only a skippable frame": (b"\x50\x2a\x4d\x18\x04\x00\x00\x00abcd", 4),
    "wrong checksum": (zstd_frame([raw_block(b"\x00\x02hi")], content_size=4, checksum=b"bad!"), 4),
    "dictionary": (zstd_frame([raw_block(b"\x00\x02hi")], content_size=4, dictionary=b"dict"), 4),
    "cut off": (GOOD[:-1], 4),
    "header alone": (GOOD[:13], 4),
    "nothing": (b"", 4),
    "not zstd": (b"\x1f\x8b\x08\x00" + bytes(20), 4),
    "reserved block": (zstd_frame([b"\x07\x00\x00"], content_size=4), 4),
    "stated as unknown": (zstd_frame([raw_block(b"\x00\x02hi")], content_size=(1 << 64) - 1), 4),
}


def zstd_bundle(packed, body_bytes):
    fields = with_field(with_field(BUNDLE_FIELDS, 8, 1), 9, body_bytes)
    return wire.parse_bundle(bundle(fields, packed))


def test_zstd_fixtures_are_valid():
    assert zstandard.ZstdDecompressor().decompress(GOOD) == b"\x00\x02hi"
    assert len(BOMBS["512 MiB, size stated"][0]) < 16_402
    assert wire.open_bundle(zstd_bundle(GOOD, 4)) == [("t", b"hi")]


@pytest.mark.parametrize("packed", BOMBS.values(), ids=BOMBS)
def test_decompression_is_bounded_by_the_declared_size(packed):
    opened = zstd_bundle(*packed)
    assert peak_bytes(lambda: wire.open_bundle(opened)) < 2 * wire.values.MAX_BUNDLE_BYTES


@pytest.mark.parametrize("size", [0, wire.values.MAX_BUNDLE_BYTES + 1, HALF_GIB, -1])
def test_declared_size_out_of_range_is_rejected_in_the_header(size):
    with pytest.raises(WireError):
        zstd_bundle(GOOD, size)


def test_uncompressed_body_must_match_the_declared_size():
    for stated in (3, 5):
        with pytest.raises(WireError, match="does not match its declared size"):
            wire.parse_bundle(bundle(with_field(BUNDLE_FIELDS, 9, stated)))
    assert_rejected(0x31, b"\x01" + bundle(with_field(BUNDLE_FIELDS, 8, max(Compression) + 1)))


# --- text -----------------------------------------------------------------------------------------

BAD_TEXTS = {
    "NUL": "a\x00b",
    "ESC": "\x1b[2J",
    "newline": "a\nb",
    "DEL": "\x7f",
    "C1": "\x9b31m",
    "bidi override": "a\u202eb",
    "bidi isolate": "\u2066b",
    "mark": "\u200f",
    "line separator": "\u2028",
    "byte order mark": "\ufeff",
    "64 KiB": "x" * 65_000,
}


def text_fields(text):
    """Yield (name, decoder) for every text field of the wire format, set to `text`."""
    hello = PACKED[0x01]
    blob = text if isinstance(text, bytes) else msgpack.packb(text)

    def packed(fields, index):
        """Pack `fields` with the raw msgpack `blob` at `index`."""
        parts = [msgpack.packb(each, use_bin_type=True) for each in fields]
        parts[index] = blob
        return b"\xdc" + len(parts).to_bytes(2, "big") + b"".join(parts)

    one = b"\x91" + blob
    signed = {
        "identity": packed(RECORD_FIELDS, 0),
        "zone": packed(RECORD_FIELDS, 4),
        "address": packed(RECORD_FIELDS, 3).replace(blob, one, 1),
    }
    for name, fields in signed.items():
        yield name, lambda fields=fields: wire.parse_record(msgpack.packb((fields, b"")))
    header = packed(BUNDLE_FIELDS, 4).replace(blob, one, 1)
    yield "topic", lambda: wire.parse_bundle(bundle(header))
    yield "cluster", lambda: decode(0x01, packed(hello, 3))
    yield "reason", lambda: decode(0x05, packed((0, ""), 1))
    busy = packed(((), (), ""), 2).replace(blob, one, 1)
    yield "busy address", lambda: decode(0x46, busy)


def accepts(work):
    try:
        work()
    except WireError:
        return False
    return True


def test_valid_text_is_accepted_in_every_field():
    rejecting = [field for field, work in text_fields("注文:1") if not accepts(work)]
    assert rejecting == ["identity"]
    rejecting = [field for field, work in text_fields("spiffe://d.test/m") if not accepts(work)]
    assert rejecting == []


@pytest.mark.parametrize("text", BAD_TEXTS.values(), ids=BAD_TEXTS)
def test_text_that_could_forge_a_log_line_is_rejected_everywhere(text):
    assert [field for field, work in text_fields(text) if accepts(work)] == []


@pytest.mark.parametrize(
    "blob",
    [b"\xa1\xff", b"\xa2\xc0\x80", b"\xa3\xed\xa0\x80", b"\xa4\xf4\x90\x80\x80", b"\xc4\x01a"],
    ids=["not UTF-8", "overlong NUL", "surrogate", "beyond Unicode", "bytes instead"],
)
def test_invalid_utf8_is_rejected_everywhere(blob):
    assert [field for field, work in text_fields(blob) if accepts(work)] == []


def test_check_text_applies_the_same_rule_when_sending():
    for text in [*BAD_TEXTS.values(), "\ud800"]:
        with pytest.raises(ConfigError):
            wire.check_text(text, wire.MAX_TOPIC_BYTES)
    assert wire.check_text("Größe/注文 ✓", wire.MAX_TOPIC_BYTES) == "Größe/注文 ✓"


@pytest.mark.parametrize(
    "subject",
    ["", "spiffe://", "spiffe://D.test/n", "https://d.test/n", "spiffe://d.test/n/../m", "x" * 129],
)
def test_record_with_an_invalid_identity_is_rejected(subject):
    with pytest.raises(WireError):
        wire.parse_record(signed_blob(with_field(RECORD_FIELDS, 0, subject)))


# --- numbers --------------------------------------------------------------------------------------

NUMBERS = (-1, -(1 << 63), (1 << 64) - 1, math.nan, math.inf, -math.inf, 1.0, True, None, b"", "1")
RECORD_NUMBERS = {
    # field: (index, minimum, maximum)
    "epoch": (1, 1, wire.values.MAX_EPOCH),
    "incarnation": (2, 0, wire.values.MAX_INCARNATION),
    "valid_until": (6, 0, wire.values.MAX_MILLISECONDS),
    "algorithm": (8, 0, 5),
    "signed_at": (10, 0, wire.values.MAX_MILLISECONDS),
}
UPDATE_NUMBERS = {
    "epoch": (1, 1, wire.values.MAX_EPOCH),
    "incarnation": (2, 0, wire.values.MAX_INCARNATION),
    "state": (3, 0, 1),
    "algorithm": (5, 0, 5),
    "signed_at": (7, 0, wire.values.MAX_MILLISECONDS),
}
BUNDLE_NUMBERS = {
    "epoch": (1, 1, wire.values.MAX_EPOCH),
    "first": (2, 1, wire.values.MAX_SEQ),
    "count": (3, 1, wire.MAX_BUNDLE_MESSAGES),
    "chunk_index": (5, 0, 0),
    "chunk_count": (6, 1, 1),
    "chunk_bytes": (7, 0, 0),
    "algorithm": (10, 0, 5),
    "signed_at": (12, 0, wire.values.MAX_MILLISECONDS),
}


def check_numbers(parse, fields, limits):
    for index, low, high in limits.values():
        for value in (low, high):
            parse(with_field(fields, index, value))
        for value in (*NUMBERS, low - 1, high + 1):
            if value in (low, high) and type(value) is int:
                continue
            with pytest.raises(WireError):
                parse(with_field(fields, index, value))


def test_record_numbers_are_bounded():
    check_numbers(lambda f: wire.parse_record(signed_blob(f)), RECORD_FIELDS, RECORD_NUMBERS)


def test_state_update_numbers_are_bounded():
    check_numbers(lambda f: decode(0x04, (signed_blob(f),)), UPDATE_FIELDS, UPDATE_NUMBERS)


def test_bundle_numbers_are_bounded():
    check_numbers(lambda f: wire.parse_bundle(bundle(f)), BUNDLE_FIELDS, BUNDLE_NUMBERS)


def test_previous_epoch_of_a_bundle_is_bounded():
    limits = {"previous epoch": (13, 1, EPOCH - 1), "previous last": (14, 1, wire.values.MAX_SEQ)}
    check_numbers(lambda f: wire.parse_bundle(bundle(f)), (*BUNDLE_FIELDS, 1, 1), limits)


def test_numbers_in_other_frames_are_bounded():
    limits = {
        0x01: {"major": (0, 0, 255), "minor": (1, 0, 255), "features": (2, 0, (1 << 62) - 1),
               "max_datagram_bytes": (5, 1_200, 65_527)},
        0x05: {"code": (0, 0, 65_535)},
        0x13: {"epoch": (1, 1, wire.values.MAX_EPOCH), "reason": (3, 1, 3)},
        0x15: {"epoch": (1, 1, wire.values.MAX_EPOCH), "seq": (2, 1, wire.values.MAX_SEQ),
               "round": (3, 1, wire.frames.MAX_COVERAGE_ROUND),
               "milliseconds": (5, 1, wire.frames.MAX_COVERAGE_MS),
               "more": (6, 0, wire.values.MAX_CHUNKS - 1)},
        0x16: {"epoch": (1, 1, wire.values.MAX_EPOCH), "seq": (2, 1, wire.values.MAX_SEQ),
               "round": (3, 1, wire.frames.MAX_COVERAGE_ROUND)},
        0x17: {"epoch": (1, 1, wire.values.MAX_EPOCH), "seq": (2, 1, wire.values.MAX_SEQ),
               "round": (3, 1, wire.frames.MAX_COVERAGE_ROUND)},
    }  # fmt: skip
    for kind, each in limits.items():
        check_numbers(lambda f, kind=kind: decode(kind, f), PACKED[kind], each)
    member_entry = {"epoch": (1, 1, wire.values.MAX_EPOCH),
                    "incarnation": (2, 0, wire.values.MAX_INCARNATION),
                    "state": (3, 0, max(MemberState))}  # fmt: skip
    check_numbers(lambda f: decode(0x44, (b"", (f,), True)), (KEY_A, EPOCH, 1, 0), member_entry)
    entry = {"epoch": (1, 1, wire.values.MAX_EPOCH)}
    check_numbers(lambda f: decode(0x11, (f,)), LISTS[0x11], entry)


@pytest.mark.parametrize(
    "ranges",
    [
        ((0, 1),),
        ((2, 1),),
        ((1, 2), (2, 3)),
        ((5, 6), (1, 2)),
        ((1, wire.values.MAX_SEQ + 1),),
        ((1, 2, 3),),
        ((1,),),
        (1, 2),
        ((True, 2),),
        ((1.0, 2.0),),
        5,
        None,
    ],
)
def test_ranges_must_be_ascending_disjoint_and_in_bounds(ranges):
    assert_rejected(0x11, ((KEY_A, EPOCH, ranges, True),))
    assert_rejected(0x13, (KEY_A, EPOCH, ranges, 1))


def test_last_sequence_number_is_bounded():
    last = with_field(with_field(BUNDLE_FIELDS, 2, wire.values.MAX_SEQ), 3, 2)
    with pytest.raises(WireError, match="sequence number overflow"):
        wire.parse_bundle(bundle(last))
    origin = b"\x00" + KEY_A + EPOCH.to_bytes(6, "big")
    top = wire.varint(wire.values.MAX_SEQ)
    for lane, body in (
        (Lane.IHAVE, b"\x21" + origin + top + b"\x01\x00"),
        (Lane.IHAVE, b"\x21" + origin + b"\x00\x00\x00"),
        (Lane.IHAVE, b"\x21\x00" + KEY_A + bytes(6) + b"\x01\x00\x00"),
        (Lane.SYNC, b"\x42\x01" + origin + b"\x01" + top + b"\x01"),
        (Lane.SYNC, b"\x42\x01" + origin + b"\x01\x00\x01"),
        (Lane.SYNC, b"\x42\x01" + origin + b"\x02\x01\x00\x00\x00"),
    ):
        with pytest.raises(WireError):
            wire.LinkDecoder().decode(lane, body)


def test_call_with_a_field_out_of_range_is_rejected():
    name, end = b"\x05price", b"\x00coffee"
    assert wire.decode(Lane.DIRECT, b"\x51\x04\x01\x01" + name + end).seq == 1
    for call in (
        b"",
        b"\x00" + name + end,
        wire.varint(3_600_001) + name + end,
        b"\x01\x00" + end,
        b"\x01\x05pri e" + end,
        b"\x01\x05pri",
        b"\x01\x85price\x00" + b"\x01" * 24,
        b"\x01\x80\x00" + b"\x01" * 25,
        b"\x01" + name + b"\x07coffee",
        b"\x01" + name + wire.varint(1_025) + bytes(1_025),
        b"\x01" + name + b"\x00" + bytes(65_537),
    ):
        assert_rejected(0x51, b"\x04\x01" + call)


def test_large_payload_offer_with_a_field_out_of_range_is_rejected():
    call, size = b"\x01\x05price\x00", wire.varint(70_000)
    assert wire.decode(Lane.DIRECT, b"\x51\x07\x01" + size + call).seq == 1
    for kind, payload in (
        (7, b""),
        (7, size),
        (7, size + call + b"a payload"),
        (7, wire.varint(wire.MAX_PAYLOAD_BYTES) + call),
        (7, wire.varint(wire.MAX_MESSAGE_BYTES + 1) + call),
        (8, b""),
        (8, size + b"more"),
        (8, wire.varint(wire.MAX_MESSAGE_BYTES + 1)),
        (9, b""),
        (9, b"\x02"),
    ):
        assert_rejected(0x51, bytes((kind, 1)) + payload)


def test_piece_has_1_to_32768_bytes():
    start = b"\x00\x01\x00"
    assert len(decode(0x62, start + bytes(wire.PIECE_BYTES)).payload) == 32_768
    for body in (b"", b"\x00\x01", start, b"\x02\x01\x00x", start + bytes(wire.PIECE_BYTES + 1)):
        assert_rejected(0x62, body)


def test_unknown_reject_reason_is_read_as_leaving():
    assert wire.read_refusal(b"\x63") is wire.read_refusal(b"") is RejectReason.LEAVING


def test_unknown_kinds_lanes_and_flags_are_rejected():
    assert_rejected(0x51, bytes((max(DirectKind) + 1, 0)))
    assert_rejected(0x02, b"\x07\x00")
    assert_rejected(0x03, b"\x02")
    assert_rejected(0x03, b"")
    for flag in (0, 1, None, b"\x01"):
        assert_rejected(0x01, with_field(PACKED[0x01], 7, flag))
        assert_rejected(0x11, ((KEY_A, EPOCH, (), flag),))
        assert_rejected(0x44, (b"", (), flag))
    for wrong in (b"short", b"L" * 17, "L" * 16, None):
        assert_rejected(0x01, with_field(PACKED[0x01], 6, wrong))
        assert_rejected(0x01, with_field(PACKED[0x01], 8, wrong))
        assert_rejected(0x13, with_field(PACKED[0x13], 0, wrong))
        with pytest.raises(WireError):
            wire.parse_bundle(bundle(with_field(BUNDLE_FIELDS, 11, wrong)))
    assert_rejected(0x01, (*PACKED[0x01][:-1], b"not a record"))
    assert_rejected(0x01, (*PACKED[0x01], bytes(wire.MAX_HELLO_BYTES)))


def test_oversized_direct_message_is_rejected():
    assert_rejected(0x51, b"\x00\x01" + bytes(wire.MAX_PAYLOAD_BYTES + 1))
    assert len(decode(0x51, b"\x00\x01" + bytes(wire.MAX_PAYLOAD_BYTES)).payload) == 65_536


def test_bundle_topics_must_be_unique_and_nonempty():
    for topics in ((), ("a", "a"), "t", (b"t",), ("x" * 256,)):
        with pytest.raises(WireError):
            wire.parse_bundle(bundle(with_field(BUNDLE_FIELDS, 4, topics)))


def chunk(index, count, total, first=5_000, body=b"\x00\x02hi", **others):
    """Return a bundle whose header declares a chunk of a message of `total` bytes."""
    fields = [*BUNDLE_FIELDS]
    fields[2], fields[5], fields[6], fields[7], fields[9] = first, index, count, total, len(body)
    for name, value in others.items():
        fields[{"count_": 3, "topics": 4}[name]] = value
    return bundle(tuple(fields), body)


def test_chunk_index_must_be_below_the_chunk_count():
    limit = wire.values.MAX_CHUNKS
    assert wire.parse_bundle(chunk(limit - 1, limit, 2 * limit)).chunk_count == 4_096
    for index, count in ((1, 1), (4_096, 4_096), (3, 2), (0, 0), (0, 4_097)):
        with pytest.raises(WireError):
            wire.parse_bundle(chunk(index, count, 2 * count))


def test_chunk_has_one_payload_of_the_length_its_header_implies():
    assert wire.open_chunk(wire.parse_bundle(chunk(0, 3, 6))) == b"hi"
    assert wire.open_chunk(wire.parse_bundle(chunk(2, 3, 6))) == b"hi"
    assert wire.open_chunk(wire.parse_bundle(chunk(2, 3, 5, body=b"\x00\x01h"))) == b"h"
    for raw in (
        chunk(0, 3, 6, count_=2),
        chunk(0, 3, 6, topics=("a", "b")),
        chunk(0, 3, 7),  # two bytes instead of three
        chunk(2, 3, 5),  # two bytes instead of one
        chunk(0, 3, 4),  # the last chunk would be empty
        chunk(0, 3, 0),
        chunk(0, 2, wire.MAX_MESSAGE_BYTES + 1),
        chunk(0, 1, 2),  # an unchunked message with a total size
        chunk(2, 3, 6, first=2),  # the first chunk would have sequence number 0
        chunk(0, 3, 6, first=wire.values.MAX_SEQ - 1),
    ):
        with pytest.raises(WireError):
            wire.parse_bundle(raw)


@pytest.mark.parametrize("body", [b"\x01\x02hi", b"\x00\x01hi", b"\x00\x03hi"])
def test_chunk_body_that_contradicts_its_header_fails_to_open(body):
    parsed = wire.parse_bundle(chunk(0, 3, 6, body=body))
    with pytest.raises(WireError):
        wire.open_chunk(parsed)
    with pytest.raises(WireError):
        wire.open_bundle(parsed)


def test_chunks_and_only_chunks_are_pushed_on_the_bulk_lane():
    small, large = bundle(), chunk(0, 3, 6)
    assert type(decode(0x31, b"\x01" + small)) is Gossip
    assert type(decode(0x61, b"\x01" + large)) is Chunk
    for raw in (small, large):
        assert type(decode(0x41, b"\x01" + raw)) is Repair
    assert_rejected(0x31, b"\x01" + large)
    assert_rejected(0x61, b"\x01" + small)
    for kind, lane in ((0x61, Lane.GOSSIP), (0x31, Lane.BULK)):
        with pytest.raises(WireError):
            wire.decode(lane, bytes((kind, 1)) + (large if kind == 0x61 else small))
    for body in (b"", b"\x01"):
        assert_rejected(0x61, body)


def test_dead_state_update_is_rejected():
    with pytest.raises(WireError, match="DEAD is not allowed"):
        decode(0x04, (signed_blob(with_field(UPDATE_FIELDS, 3, MemberState.DEAD)),))


# --- datagrams ------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [0, 1, 1_100, 1_200])
@pytest.mark.parametrize("first", [0x00, 0x01, 0x31, 0x70, 0x73, 0x7F, 0xFF])
def test_datagram_of_an_unknown_type_is_silently_dropped(size, first):
    assert wire.decode_datagram(bytes((first,)) * size) is None


@pytest.mark.parametrize(
    "body", [b"\x71", b"\x71" + bytes(7), b"\x71" + bytes(8), b"\x72" + bytes(1_099)]
)
def test_known_datagram_with_a_malformed_body_is_rejected(body):
    with pytest.raises(WireError):
        wire.decode_datagram(body)


# --- other versions -------------------------------------------------------------------------------


@pytest.mark.parametrize(("major", "minor"), [(1, 0), (1, 1), (1, 255), (2, 0), (0, 9)])
def test_hello_of_any_version_can_be_decoded(major, minor):
    hello = decode(0x01, (major, minor, *COMPLETE[0x01][2:], "of a later version", (1, 2)))
    assert isinstance(hello, Hello)
    assert (hello.major, hello.minor) == (major, minor)


@pytest.mark.parametrize("kind", PACKED, ids=hex)
def test_fields_appended_by_a_newer_minor_are_ignored(kind):
    more = (*COMPLETE[kind], 5, "text", b"bytes", (1, (2, 3)), None, 1.5, False)
    assert decode(kind, more) == decode(kind, COMPLETE[kind])


@pytest.mark.parametrize("minors", ["1", 1, None, (0,), bytes(255)])
def test_additional_majors_are_bytes_and_end_at_255(minors):
    decode(0x01, (*PACKED[0x01], bytes(254)))
    assert_rejected(0x01, (*PACKED[0x01], minors))


def test_previous_epoch_may_be_null_before_appended_fields():
    known = wire.parse_bundle(bundle((*BUNDLE_FIELDS, None, None, "new")))
    assert known.previous is None
    with pytest.raises(WireError):
        wire.parse_bundle(bundle((*BUNDLE_FIELDS, None, 1)))


def test_fields_appended_to_list_items_are_ignored():
    more = (*LISTS[0x11], "more", (1,))
    assert decode(0x11, (more,)) == decode(0x11, (LISTS[0x11],))
    member_entry = (KEY_A, EPOCH, 1, 0)
    assert decode(0x44, (b"", ((*member_entry, 9, (9,)),), True)) == decode(
        0x44, (b"", (member_entry,), True)
    )
    assert decode(0x03, b"\x01more") == decode(0x03, b"\x01")


def test_signed_data_is_forwarded_with_its_unknown_fields():
    raw = signed_blob((*RECORD_FIELDS, 1, "", "new", None, (1, 2)), b"sig", more=("outside", 3))
    record = wire.parse_record(raw)
    assert record.raw == raw
    known = wire.parse_record(signed_blob(RECORD_FIELDS, b"sig"))
    assert attrs.evolve(record, raw=b"") == attrs.evolve(known, raw=b"")
    hello = decode(0x01, with_field(PACKED[0x01], 4, raw))
    assert raw in frames((hello,))[0]

    raw = signed_blob((*UPDATE_FIELDS, "", "new"), b"sig", more=(1,))
    updates = decode(0x04, (raw,))
    assert raw in frames((updates,))[0]

    raw = bundle((*BUNDLE_FIELDS, 1, 2, "new", (b"x",)), signature=b"sig")
    gossip = decode(0x31, b"\x01" + raw)
    assert frames((gossip,)) == [b"\x31\x01" + raw]
    assert wire.open_bundle(gossip.bundle) == [("t", b"hi")]


def test_missing_fields_are_rejected():
    for kind, fields in PACKED.items():
        for count in range(len(fields)):
            assert_rejected(kind, fields[:count])
    for count in range(len(LISTS[0x11])):
        assert_rejected(0x11, (LISTS[0x11][:count],))
    for count in range(4):
        assert_rejected(0x44, (b"", ((KEY_A, EPOCH, 1, 0)[:count],), True))
    for fields in (RECORD_FIELDS[:-1], RECORD_FIELDS[:1], ()):
        with pytest.raises(WireError):
            wire.parse_record(signed_blob(fields))
    for fields in (BUNDLE_FIELDS[:-1], ()):
        with pytest.raises(WireError):
            wire.parse_bundle(bundle(fields))
    assert_rejected(0x04, (signed_blob(UPDATE_FIELDS[:-1]),))
    assert_rejected(0x04, (msgpack.packb((b"alone",)),))


def test_unknown_frame_type_is_rejected():
    known = {frame[0] for bodies in GOLDEN.values() for frame in bodies}
    for kind in set(range(256)) - known:
        for lane in Lane:
            with pytest.raises(WireError):
                wire.LinkDecoder().decode(lane, bytes((kind,)) + bytes(40))


def test_high_nibble_of_the_type_is_the_lane():
    for messages in STREAMS.values():
        for message, body in zip(messages, frames(messages), strict=True):
            assert lane_of(body) is LANE_OF[type(message)]


def test_indexed_origins_require_a_link_encoder():
    with pytest.raises(AssertionError):
        wire.encode(IHave(()))
    assert wire.encode(Prune((KEY_A,))) == b"\x12" + KEY_A
    assert wire.encode(Credit(())) == b"\x02"
    assert wire.encode(Gossip(1, BUNDLE)) == b"\x31\x01" + BUNDLE.raw


@pytest.mark.parametrize("name", ["d.test", "a.b-c_d"])
def test_record_accepts_any_well_formed_identity(name):
    record = wire.parse_record(signed_blob(with_field(RECORD_FIELDS, 0, f"spiffe://{name}/n")))
    assert record.node_id == NodeId.parse(f"spiffe://{name}/n")
