"""Stream reassembly that stores out-of-order data in small blocks.

aioquic allows only 64 gaps plus one per KiB, which small frames on a lossy path can exceed.
"""

from aioquic.quic import events
from aioquic.quic.packet import QuicStreamFrame
from aioquic.quic.rangeset import RangeSet
from aioquic.quic.stream import QuicStreamReceiver, TooManyRangesError

# The unit of allocation. Even a single out-of-order byte takes up a whole block; a typical packet
# takes one or two.
BLOCK_BYTES = 1_024
# Limit on out-of-order ranges, each of which may cost a block. aioquic's own limit applies only to
# the buffer that we replace. For scale, 2 MiB with every fifth packet lost produces 230 ranges.
MAX_RANGES = 512


class Reassembly(QuicStreamReceiver):
    """The receiving part of a stream."""

    # Keyed by stream offset // BLOCK_BYTES.
    _blocks: dict[int, bytearray]
    _buffered: RangeSet

    @classmethod
    def install(cls, receiver: QuicStreamReceiver) -> None:
        """Convert aioquic's receiver to this class in place, before its first frame. Idempotent."""
        if not isinstance(receiver, cls):
            receiver.__class__ = cls
            assert isinstance(receiver, cls)
            receiver._blocks = {}
            receiver._buffered = RangeSet()

    def handle_frame(self, frame: QuicStreamFrame) -> events.StreamDataReceived | None:
        """Handle a STREAM frame and return any data that is now in order."""
        if not len(self._buffered) and frame.offset <= self._buffer_start:
            # Fast path: the data is in order and nothing is buffered.
            return super().handle_frame(frame)
        # Pretend that the stream is finished, so that the base class only validates the final size.
        was_finished = self.is_finished
        self.is_finished = True
        try:
            super().handle_frame(frame)
        finally:
            self.is_finished = was_finished
        if was_finished:
            return None
        duplicate_bytes = max(0, self._buffer_start - frame.offset)
        data = frame.data[duplicate_bytes:]
        if data:
            self._store(frame.offset + duplicate_bytes, data)
        data = self._pop_contiguous()
        if len(self._buffered) > MAX_RANGES:
            raise TooManyRangesError("too many gaps in stream")
        self.is_finished = self._buffer_start == self._final_size
        if not data and not self.is_finished:
            return None
        return events.StreamDataReceived(
            data=data, end_stream=self.is_finished, stream_id=self._stream_id or 0
        )

    def _store(self, offset: int, data: bytes) -> None:
        self._buffered.add(offset, offset + len(data))
        position = 0
        while position < len(data):
            index, start = divmod(offset + position, BLOCK_BYTES)
            part = data[position : position + BLOCK_BYTES - start]
            block = self._blocks.get(index)
            if block is None:
                block = self._blocks[index] = bytearray(BLOCK_BYTES)
            block[start : start + len(part)] = part
            position += len(part)

    def _pop_contiguous(self) -> bytes:
        start_offset = self._buffer_start
        if not len(self._buffered) or self._buffered[0].start != start_offset:
            return b""
        end_offset = self._buffered.shift().stop
        indexes = range(start_offset // BLOCK_BYTES, -(-end_offset // BLOCK_BYTES))
        data = b"".join([self._blocks[index] for index in indexes])
        skip_bytes = start_offset - indexes.start * BLOCK_BYTES
        # Keep the last block if it also holds data from beyond the next gap.
        remaining = self._buffered
        first_to_keep = remaining[0].start // BLOCK_BYTES if len(remaining) else indexes.stop
        for index in indexes:
            if index < first_to_keep:
                del self._blocks[index]
        self._buffer_start = end_offset
        return data[skip_bytes : skip_bytes + end_offset - start_offset]
