"""Remembers which 1-RTT packets have come, so that each is processed once and acknowledged.

aioquic adds every number to a list of ranges and to a set. But nearly every packet is the next one.
Here consecutive packets only move the end of a run, until a packet comes out of order or an
acknowledgement is written.
"""

from typing import Any

from aioquic.quic.recovery import MAX_ACK_RANGES

_NONE = -1


class Arrivals:
    """The run of packets that is not yet in the tables of `space`, aioquic's packet space.

    following: the number of the next packet in order. When it comes, the engine adds one. It calls
    `take` for all other packets.
    """

    __slots__ = ("_first", "_space", "following")

    def __init__(self, space: Any) -> None:
        self._space = space
        self._first = self.following = _NONE

    def take(self, number: int) -> bool:
        """Add a packet that came out of order. False: it has come before."""
        self.settle()
        space = self._space
        if number in space.received_packets:
            return False
        self._first, self.following = number, number + 1
        if number < space.largest_received_packet:
            # The packets behind a late one may have come already.
            self.hand_over()
        return True

    def hand_over(self) -> None:
        """Let aioquic add the next packet itself."""
        self.settle()
        self._first = self.following = _NONE

    def settle(self) -> None:
        """Bring the tables of the packet space up to date."""
        first, end = self._first, self.following
        if first == end:
            return
        space = self._space
        space.ack_queue.add(first, end)
        if len(space.ack_queue) > MAX_ACK_RANGES:
            space.ack_queue.shift()
        # aioquic keeps no more numbers than these.
        for number in range(max(first, end - 2 * MAX_ACK_RANGES), end):
            space.received_packets.add(number)
        self._first = end
