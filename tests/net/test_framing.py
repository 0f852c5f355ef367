"""Length-prefixed framing: parsing is independent of chunk boundaries, and memory is bounded."""

import random

import pytest

from plumtree_quic.errors import WireError
from plumtree_quic.messages.link import Lane
from plumtree_quic.net.framing import (
    MAX_CONTROL_FRAME_BYTES,
    MAX_FRAME_BYTES_BY_LANE,
    FrameReader,
    add_length_prefix,
)
from plumtree_quic.net.lanes import CREDIT_STEP_BYTES, SMALL_LANE_WINDOW
from plumtree_quic.wire import MAX_HELLO_BYTES, varint

pytestmark = pytest.mark.aioquic


def framed(*bodies):
    return b"".join(part for body in bodies for part in add_length_prefix((body,)))


def test_frame_is_a_length_prefix_and_a_body():
    assert b"".join(add_length_prefix((b"abc",))) == b"\x03abc"
    assert b"".join(add_length_prefix((bytes(100),))) == b"\x40\x64" + bytes(100)


def test_large_body_part_is_not_copied():
    large = bytes(5_000)
    parts = add_length_prefix((b"\x01\x02", large))
    assert parts[1] is large
    assert FrameReader(10_000).feed(b"".join(parts)) == [(b"\x01\x02" + large, 5_004)]


def test_every_split_of_a_stream_yields_the_same_frames():
    stream = framed(b"a", bytes(63), bytes(64), b"b" * 300)
    whole = FrameReader(1_000).feed(stream)
    assert [len(body) for body, _ in whole] == [1, 63, 64, 300]
    for cut in range(len(stream) + 1):
        reader = FrameReader(1_000)
        assert reader.feed(stream[:cut]) + reader.feed(stream[cut:]) == whole
        assert reader.buffered == 0


def test_byte_by_byte_feeding_yields_the_same_frames():
    stream = framed(*(bytes([number]) * (number * 7 + 1) for number in range(60)))
    reader = FrameReader(1_000)
    bodies = [each for at in range(len(stream)) for each in reader.feed(stream[at : at + 1])]
    assert bodies == FrameReader(1_000).feed(stream)


def test_frame_sizes_add_up_to_the_stream_length():
    stream = framed(b"a", bytes(200), bytes(20_000))
    assert sum(size for _, size in FrameReader(20_000).feed(stream)) == len(stream)


@pytest.mark.parametrize("declared", [1_001, (1 << 30) - 1, (1 << 32) - 1, (1 << 62) - 1])
def test_length_bomb_is_rejected_at_its_header(declared):
    reader = FrameReader(1_000)
    with pytest.raises(WireError):
        reader.feed(varint(declared))
    assert reader.buffered == 0


@pytest.mark.parametrize("declared", [1_001, (1 << 62) - 1])
def test_length_bomb_fed_byte_by_byte_is_rejected_at_its_last_byte(declared):
    reader = FrameReader(1_000)
    *first, last = (bytes([each]) for each in varint(declared))
    for each in first:
        assert reader.feed(each) == []
    with pytest.raises(WireError):
        reader.feed(last)


def test_empty_frame_is_rejected():
    with pytest.raises(WireError):
        FrameReader(1_000).feed(b"\x00")
    reader = FrameReader(1_000)
    assert reader.feed(b"\x40") == []
    with pytest.raises(WireError):
        reader.feed(b"\x00")


def test_frame_size_limit_is_exact():
    assert FrameReader(1_000).feed(framed(bytes(1_000))) == [(bytes(1_000), 1_002)]
    with pytest.raises(WireError):
        FrameReader(1_000).feed(framed(bytes(1_001)))


def test_truncated_frame_is_never_returned():
    body = random.Random(1).randbytes(500)
    stream = framed(body)
    for cut in range(len(stream)):
        assert FrameReader(1_000).feed(stream[:cut]) == []


def test_only_the_incomplete_frame_is_buffered():
    reader = FrameReader(1_000)
    reader.feed(framed(bytes(900), bytes(900), bytes(900))[:-1])
    assert reader.buffered <= 1_002


def test_random_bytes_yield_frames_or_wire_errors():
    rng = random.Random(7)
    for _ in range(3_000):
        reader = FrameReader(300)
        try:
            for _ in range(rng.randrange(1, 6)):
                for body, size in reader.feed(rng.randbytes(rng.randrange(0, 80))):
                    assert 0 < len(body) <= 300
                    assert len(body) < size <= len(body) + 8
        except WireError:
            continue
        assert reader.buffered <= 308


def test_large_frame_in_small_chunks_is_reassembled():
    reader = FrameReader(70_000)
    stream = framed(bytes(65_536))
    bodies = [each for at in range(0, len(stream), 7) for each in reader.feed(stream[at : at + 7])]
    assert [len(body) for body, _ in bodies] == [65_536]


def test_every_lane_has_a_frame_limit_and_a_hello_fits():
    assert set(MAX_FRAME_BYTES_BY_LANE) == set(Lane)
    assert MAX_HELLO_BYTES <= MAX_CONTROL_FRAME_BYTES == MAX_FRAME_BYTES_BY_LANE[Lane.CONTROL]


def test_smallest_window_fits_the_largest_frame_plus_a_credit_step():
    largest = max(MAX_FRAME_BYTES_BY_LANE.values()) + 4
    assert SMALL_LANE_WINDOW - largest >= CREDIT_STEP_BYTES
