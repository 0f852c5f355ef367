"""Stream reassembly matches aioquic's, with memory proportional to the bytes received."""

import itertools
import random

import pytest
from aioquic.quic.packet import QuicStreamFrame
from aioquic.quic.stream import FinalSizeError, QuicStreamReceiver, TooManyRangesError

from plumtree_quic.net.engine.aioquic.reassembly import BLOCK_BYTES, Reassembly
from tests.rigs.handshakes import buffered_bytes

pytestmark = pytest.mark.aioquic


def new_receiver():
    receiver = QuicStreamReceiver(stream_id=3, readable=True)
    Reassembly.install(receiver)
    return receiver


def frame(offset, data, *, fin=False):
    return QuicStreamFrame(offset=offset, data=data, fin=fin)


def test_memory_does_not_depend_on_the_size_of_a_gap():
    near, far = new_receiver(), new_receiver()
    near.handle_frame(frame(1, b"x"))
    far.handle_frame(frame(10_000_000, b"x"))
    assert buffered_bytes(near) == buffered_bytes(far) == BLOCK_BYTES


def test_small_frames_on_a_lossy_path_exceed_only_the_gap_limit_of_aioquic():
    def lose_every_fifth(receiver):
        for number in range(2_000):
            if number % 5:
                receiver.handle_frame(frame(30 * number, bytes(30)))

    lose_every_fifth(new_receiver())
    with pytest.raises(TooManyRangesError):
        lose_every_fifth(QuicStreamReceiver(stream_id=3, readable=True))


@pytest.mark.parametrize("seed", range(10))
def test_random_overlapping_frames_reassemble_as_in_aioquic(seed):
    rng = random.Random(seed)
    text = rng.randbytes(20 * BLOCK_BYTES + rng.randrange(BLOCK_BYTES))
    frames = []
    for cut in (700, 1_300, 5_000):
        ends = sorted({0, len(text), *(rng.randrange(len(text)) for _ in range(len(text) // cut))})
        frames += itertools.pairwise(ends)
    rng.shuffle(frames)
    ours, theirs, read = new_receiver(), QuicStreamReceiver(stream_id=3, readable=True), b""
    for at, end in frames:
        fin = end == len(text)
        got = [each.handle_frame(frame(at, text[at:end], fin=fin)) for each in (ours, theirs)]
        assert got[0] == got[1]
        assert ours.starting_offset() == theirs.starting_offset()
        assert ours.highest_offset == theirs.highest_offset
        read += got[0].data if got[0] is not None else b""
    assert read == text
    assert ours.is_finished
    assert not ours._blocks


def test_data_past_the_final_size_is_rejected_behind_a_gap():
    receiver = new_receiver()
    receiver.handle_frame(frame(10, b"x", fin=True))
    with pytest.raises(FinalSizeError):
        receiver.handle_frame(frame(20, b"x"))
    assert not receiver.is_finished
    assert receiver.handle_frame(frame(0, b"0123456789")).end_stream
