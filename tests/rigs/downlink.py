"""Limits the rate at which one simulated node receives, over all of its links together.

The simulator's own limit is per link, and a frame occupies its link until all of it is sent. At a
few kB/s, probes and control frames would then wait for seconds behind one bundle. Here, links and
lanes take turns by the packet, as they do in QUIC. Datagrams are not limited.
"""

import contextlib
from collections import Counter
from unittest import mock

from plumtree_quic.net.engine.shares import LaneShares
from plumtree_quic.sim.network import FRAME_OVERHEAD_BYTES, LinkEnd

PACKET_BYTES = 1_200


class _Downlink:
    def __init__(self, bytes_per_s):
        self._bytes_per_s = bytes_per_s
        self._senders = {}  # the link ends that wait for a turn, in order
        self._progress = Counter()  # the bytes sent of each lane's first frame
        self._is_busy = False

    def add(self, end):
        self._senders[end] = None
        if not self._is_busy:
            self._take_turn()

    def pop_senders(self):
        senders = list(self._senders)
        self._senders.clear()
        return senders

    def _take_turn(self):
        self._is_busy = False
        while self._senders and not self._is_busy:
            end = next(iter(self._senders))
            del self._senders[end]
            if end.up and not end.link.broken and (lanes := end._waiting_lanes()):
                self._is_busy = True
                self._senders[end] = None
                size = self._send_packet(end, lanes)
                end.network.time.after(size / self._bytes_per_s, self._take_turn)

    def _send_packet(self, end, lanes):
        """Send the next part of a frame, and return its size. The last part carries the frame."""
        end._shares = end._shares or LaneShares()
        lane = lanes[end._shares.next_turn(list(lanes))[0]]
        frame_bytes = len(lane.queue[0]) + FRAME_OVERHEAD_BYTES
        size = min(PACKET_BYTES, frame_bytes - self._progress[lane])
        end._shares.on_sent(lane.lane, size, list(lanes))
        self._progress[lane] += size
        if self._progress[lane] == frame_bytes:
            del self._progress[lane]
            lane.queued_bytes -= frame_bytes
            end._queued_frames -= 1
            end._send_frame(lane, lane.queue.popleft(), None)
        return size


@contextlib.contextmanager
def limit_downlink(name, bytes_per_s):
    """Limit the node with this name, including its later links and processes."""
    downlink = _Downlink(bytes_per_s)
    link_bandwidth = LinkEnd.bandwidth.fget
    transmit_on_link = LinkEnd._transmit

    def bandwidth(end):
        return bytes_per_s if end.peer.name == name else link_bandwidth(end)

    def transmit(end):
        if end.peer.name == name:
            downlink.add(end)
        else:
            transmit_on_link(end)

    try:
        with mock.patch.multiple(LinkEnd, bandwidth=property(bandwidth), _transmit=transmit):
            yield
    finally:
        for end in downlink.pop_senders():
            end._transmit()
