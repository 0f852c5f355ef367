"""Keeps stream data that came before the data in front of it, in small blocks.

aioquic keeps one buffer from the first missing byte to the last one seen, so a single byte at the
end of a window costs the memory of the whole window.
"""

from aioquic.quic import events
from aioquic.quic.packet import QuicStreamFrame
from aioquic.quic.stream import QuicStreamReceiver, TooManyRangesError

# A single byte costs one block. The data of a packet fills one or two.
BLOCK_BYTES = 1_024
# Ranges that wait behind a gap, each of which may cost a block. This replaces aioquic's limit,
# which depends on its buffer. A guess: 2 MiB with every fifth packet lost make 230 ranges.
RANGES_MAX = 512


class Reassembly(QuicStreamReceiver):
    """The receiving half of a stream. `install` makes it from aioquic's."""

    # The key is the offset of a block in the stream, divided by BLOCK_BYTES.
    _blocks: dict[int, bytearray]

    @classmethod
    def install(cls, receiver: QuicStreamReceiver) -> None:
        """Turn aioquic's receiver into ours, before its first frame. Does nothing to ours."""
        if not isinstance(receiver, cls):
            receiver.__class__ = cls
            assert isinstance(receiver, cls)
            receiver._blocks = {}

    def handle_frame(self, frame: QuicStreamFrame) -> events.StreamDataReceived | None:
        """As the base class."""
        if not len(self._ranges) and frame.offset <= self._buffer_start:
            # The usual case: the data is next, and no other data waits.
            return super().handle_frame(frame)
        # The base class checks the end of the stream. It does no more for a finished one.
        was_finished, self.is_finished = self.is_finished, True
        try:
            super().handle_frame(frame)
        finally:
            self.is_finished = was_finished
        if was_finished:
            return None
        known = max(0, self._buffer_start - frame.offset)
        data = frame.data[known:]
        if data:
            self._keep(frame.offset + known, data)
        data = self._take()
        if len(self._ranges) > RANGES_MAX:
            raise TooManyRangesError("too many holes")
        self.is_finished = self._buffer_start == self._final_size
        if not data and not self.is_finished:
            return None
        return events.StreamDataReceived(
            data=data, end_stream=self.is_finished, stream_id=self._stream_id or 0
        )

    def _keep(self, offset: int, data: bytes) -> None:
        self._ranges.add(offset, offset + len(data))
        at = 0
        while at < len(data):
            number, start = divmod(offset + at, BLOCK_BYTES)
            part = data[at : at + BLOCK_BYTES - start]
            block = self._blocks.get(number)
            if block is None:
                block = self._blocks[number] = bytearray(BLOCK_BYTES)
            block[start : start + len(part)] = part
            at += len(part)

    def _take(self) -> bytes:
        """Remove and return the data in front of the first hole."""
        first = self._buffer_start
        if not len(self._ranges) or self._ranges[0].start != first:
            return b""
        end = self._ranges.shift().stop
        numbers = range(first // BLOCK_BYTES, -(-end // BLOCK_BYTES))
        data = b"".join([self._blocks[number] for number in numbers])
        start = first - numbers.start * BLOCK_BYTES
        # The last block may hold data behind the hole, too.
        needed = self._ranges[0].start // BLOCK_BYTES if len(self._ranges) else numbers.stop
        for number in numbers:
            if number < needed:
                del self._blocks[number]
        self._buffer_start = end
        return data[start : start + end - first]
