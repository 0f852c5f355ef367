"""The send window's second limit, which keeps what is in flight within a subscription's buffer.

The first limit counts bytes on the wire, and so admits millions of small or compressed messages. A
subscriber that is far behind must still buffer all of those.
"""

from plumtree_quic import structs

# A subscription's default buffer has this many bytes for each message.
BYTES_PER_MESSAGE = 1_024
# The combined limit of all publishers: half of that buffer.
MAX_LOAD = 131_072
# The initial limit, and the least that a publisher's share of MAX_LOAD can be.
INITIAL_LOAD = 16_384
MIN_LOAD = 1_024


def buffer_load(count: int, size: int) -> float:
    """Return the room that `count` messages totaling `size` bytes need, in messages."""
    return count + size / BYTES_PER_MESSAGE


@structs.define(eq=False)
class MessageLimit:
    """Limits the load in flight. As in TCP slow start, it grows by what is confirmed."""

    in_flight: float = 0.0
    limit: float = INITIAL_LOAD
    _max_limit: float = MAX_LOAD

    def grow(self, load: float) -> None:
        """Account for a confirmation that came in time."""
        self.limit = min(self.limit + load, self._max_limit)

    def shrink(self) -> None:
        """Account for a confirmation that was late, while the publisher was waiting."""
        self.limit = max(self.limit / 2, MIN_LOAD)

    def set_share(self, share: float) -> None:
        """Cap the limit by this publisher's share of the cluster's messages, from 0 to 1."""
        self._max_limit = max(INITIAL_LOAD, share * MAX_LOAD)
        self.limit = min(self.limit, self._max_limit)
