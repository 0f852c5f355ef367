"""Keeps what a link has written until it may leave, and gives the core the most urgent lane first.

The core serves streams in turn, but the streams of a link are lanes, and lanes are priorities. So
the core gets no more data than it can send now.
"""

from collections import deque
from typing import Any

import attrs

from plumtree_quic.errors import LocalProtocolError
from plumtree_quic.net.engine.limits import STREAM_BUFFER_BYTES_MAX
from plumtree_quic.net.engine.qh3.core import failed
from plumtree_quic.net.framing import take

# What a packet needs beside the stream data in it, at most.
PACKET_OVERHEAD_BYTES = 64


@attrs.define
class _Lane:
    """One stream. queue, queued: the data that the core does not have yet, and its bytes."""

    queue: deque[bytes] = attrs.field(factory=deque)
    queued: int = 0
    written: int = 0
    acknowledged: int = 0


class Outbox:
    """Stream data and datagrams that wait for the core.

    Attributes:
        lanes: the streams that were opened, by their ids.
        queued: waiting bytes of all streams.
        datagrams: waiting datagrams.
        is_behind: packets were lost, and their data has not been sent again completely.
    """

    def __init__(self, core: Any, *, is_client: bool) -> None:
        self._core = core
        self._next_stream_id = 2 if is_client else 3
        self.lanes: dict[int, _Lane] = {}
        self.queued = 0
        self.datagrams: deque[bytes] = deque()
        self.is_behind = False
        self._lost_seen = 0

    def write(self, stream_id: int, data: bytes) -> None:
        """As `Engine.send_stream_data`."""
        lane = self.lanes.get(stream_id)
        if lane is None:
            lane = self._open(stream_id)
        elif (
            lane.written - lane.acknowledged + len(data) > STREAM_BUFFER_BYTES_MAX
            and lane.written - self.acknowledged(stream_id) + len(data) > STREAM_BUFFER_BYTES_MAX
        ):
            raise LocalProtocolError(f"4 MiB wait on stream {stream_id}")
        if data:
            lane.queue.append(data)
            lane.queued += len(data)
            lane.written += len(data)
            self.queued += len(data)

    def _open(self, stream_id: int) -> _Lane:
        try:
            if stream_id % 4 != self._next_stream_id % 4:
                raise ValueError("not a one-way stream of ours")
            while self._next_stream_id <= stream_id:
                self._core.open_stream(True)
                self.lanes[self._next_stream_id] = _Lane()
                self._next_stream_id += 4
        except BaseException as error:
            raise failed(f"stream {stream_id}", error)
        return self.lanes[stream_id]

    def hand_over(self, packet_bytes: int) -> bool:
        """Give the core what fits into the congestion window, the most urgent lane first. Returns
        whether it got anything.

        The core gets the data of one packet at a time, or of one lane. If it had more than the
        window takes, it would keep acknowledgements back, too.
        """
        if not self.queued and not self.datagrams:
            return False
        core = self._core
        body = packet_bytes - PACKET_OVERHEAD_BYTES
        packets = (core.congestion_window - core.bytes_in_flight) // packet_bytes
        if packets <= 0:
            return False
        given = 0
        while self.datagrams and packets > 0:
            datagram = self.datagrams.popleft()
            core.send_datagram(datagram)
            given += len(datagram)
            packets -= 1
        for stream_id, lane in self.lanes.items():
            if packets <= 0 or given >= body:
                break
            if lane.queued and not core.get_send_buffer_size(stream_id):
                data = take(lane.queue, lane.queued, packets * body)
                core.send_stream(stream_id, data)
                lane.queued -= len(data)
                self.queued -= len(data)
                given += len(data)
                packets -= -(-len(data) // body)
        return given > 0

    @property
    def is_losing(self) -> bool:
        """Whether lost data is neither in flight nor in the core's buffer."""
        return self.is_behind or self._core.loss_total != self._lost_seen

    def note_sent(self, *, is_open: bool) -> bool:
        """Update `is_behind` after packets were sent. Returns whether data was lost before.

        is_open: the congestion window has room for another packet.
        """
        core = self._core
        was_losing = self.is_losing
        self._lost_seen = core.loss_total
        waits = is_open and (self.queued > 0 or core.get_send_buffer_size() > 0)
        self.is_behind = was_losing and (waits or not is_open)
        return was_losing

    def note_none_in_flight(self) -> None:
        """Nothing is in flight. If nothing waits either, the peer has everything; note that now,
        because `acknowledged` cannot tell once other streams send.
        """
        if not self.queued and not self.is_losing and not self._core.get_send_buffer_size():
            for lane in self.lanes.values():
                lane.acknowledged = lane.written

    def acknowledged(self, stream_id: int) -> int:
        """As `Engine.acknowledged_bytes`, but roughly while something is in flight: the core does
        not say to which stream that belongs, so all of it counts for this one. And bytes that
        arrived behind a lost packet count as well. Equal to `written` only if all has arrived.
        """
        lane = self.lanes.get(stream_id)
        if lane is None:
            return 0
        if lane.acknowledged < lane.written and not self.is_losing:
            core = self._core
            left = lane.queued + core.get_send_buffer_size(stream_id) + core.bytes_in_flight
            lane.acknowledged = max(lane.acknowledged, lane.written - left)
        return lane.acknowledged

    def unacknowledged(self) -> int:
        """As `Engine.unacknowledged_bytes`, with the headers of packets in flight."""
        if not self.lanes:
            return 0
        core = self._core
        waiting = self.queued + core.get_send_buffer_size() + core.bytes_in_flight
        return max(int(waiting), int(self.is_losing))
