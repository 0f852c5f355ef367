"""Path cost: the expected one-way latency of a link, from its RTT and packet loss.

Nodes prefer low-cost peers as parents in the broadcast tree and as sources of missing messages. RTT
alone would favor a short but lossy path.
"""

MAX_LOSS = 0.9
"""Cap on the loss rate used for the cost. A link that loses more is treated as unresponsive."""
# Minimum packets per loss sample; fewer are too noisy. An idle link sends about one per second.
MIN_SAMPLE_PACKETS = 32
# EWMA weight of a new sample. For comparison, RFC 9002 uses 1/8 for the RTT.
SAMPLE_WEIGHT = 1 / 4


class LossMeter:
    """The smoothed packet loss rate of one path, from 0.0 to 1.0. It starts at 0.0."""

    def __init__(self) -> None:
        self.loss_rate = 0.0
        self._sent = 0
        self._lost = 0

    def update(self, sent: int, lost: int) -> float:
        """Update and return `loss_rate`, given the path's cumulative packet counts."""
        new_packets = sent - self._sent
        if new_packets >= MIN_SAMPLE_PACKETS:
            sample = min(1.0, (lost - self._lost) / new_packets)
            self.loss_rate += (sample - self.loss_rate) * SAMPLE_WEIGHT
            self._sent = sent
            self._lost = lost
        return self.loss_rate


def expected_latency_s(rtt_s: float, pto_s: float, loss: float) -> float:
    """Return the mean one-way latency of a frame, in seconds.

    This is half the RTT plus one probe timeout (RFC 9002, section 6.2) per retransmission. A frame
    needs loss / (1 - loss) retransmissions on average.
    """
    loss = min(loss, MAX_LOSS)
    return rtt_s / 2 + pto_s * loss / (1 - loss)
