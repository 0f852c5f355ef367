"""How long a frame takes to cross a link, by its round trip and its lost packets.

A node prefers near peers as parents, and asks them first. A short path that loses every tenth
packet is no near one.
"""

LOSS_MAX = 0.9
"""A path never counts as worse than this. If more is lost, the link counts as silent."""
# Look after so many packets. Fewer say nothing, and an idle link sends about one a second.
LOOK_PACKETS = 32
# The weight of a look against all before it (RFC 9002 smooths round trips by an eighth).
LOOK_SHARE = 1 / 4


class LossMeter:
    """The share of packets that were lost on one path, smoothed.

    Attributes:
        share: 0.0 to 1.0; 0.0 before enough was sent to tell.
    """

    def __init__(self) -> None:
        self.share = 0.0
        self._sent = self._lost = 0

    def look(self, sent: int, lost: int) -> float:
        """Return `share`. sent, lost: packets since the path began."""
        packets = sent - self._sent
        if packets >= LOOK_PACKETS:
            fresh = min(1.0, (lost - self._lost) / packets)
            self.share += (fresh - self.share) * LOOK_SHARE
            self._sent, self._lost = sent, lost
        return self.share


def crossing_s(rtt_s: float, pto_s: float, loss: float) -> float:
    """How many seconds a frame takes to cross on average.

    This is half a round trip, and a probe time-out (RFC 9002, section 6.2) for each time that the
    frame is lost: loss / (1 - loss) times on average.
    """
    loss = min(loss, LOSS_MAX)
    return rtt_s / 2 + pto_s * loss / (1 - loss)
