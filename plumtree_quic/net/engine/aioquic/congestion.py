"""Congestion control that distinguishes random packet loss from congestion loss.

NewReno, aioquic's default, halves its window on every loss. At 100 ms RTT and 1% loss, that limits
throughput to about 150 KB/s regardless of link capacity. Here a loss signals congestion only if
there is also queuing delay (the RTT exceeds the minimum RTT), or if the loss rate is above its
baseline.

Under congestion the window follows CUBIC's Reno-friendly region (RFC 9438, section 4.3), so it is
fair to NewReno flows on the same bottleneck. Short (low-RTT) paths use plain NewReno, which
recovers within milliseconds at such RTTs.
"""

from collections.abc import Iterable
from math import inf, sqrt
from typing import Any

from aioquic.quic.congestion.base import register_congestion_control
from aioquic.quic.congestion.reno import RenoCongestionControl

NAME = "plumtree-quic"

# Paths with a lower RTT use NewReno.
LONG_PATH_RTT_S = 0.005
# The path has a queue if the lowest RTT of a round (one round trip) exceeds the minimum RTT by more
# than each of these three: a fixed time, a fraction of the minimum RTT, and a multiple of the
# jitter. For n RTT samples, that multiple is QUEUE_JITTER_FACTOR + QUEUE_JITTER_MARGIN / n.
QUEUE_DELAY_S = 0.003
QUEUE_RTT_FRACTION = 1 / 32
QUEUE_JITTER_FACTOR = 2.5
QUEUE_JITTER_MARGIN = 3.0
# The multiplicative decrease factor.
BETA = 0.6
# The additive increase per round: 3 * (1 - BETA) / (1 + BETA).
PACKETS_PER_ROUND = 0.75
# Slow start can overshoot to twice the path's capacity, so leaving it halves the window.
SLOW_START_BETA = 0.5
# In slow start, only losses above this fraction of the window count as an overshoot.
SLOW_START_LOSS_FRACTION = 1 / 8
# The baseline (the rate of random loss) is a moving average over BASELINE_LOSS_PACKETS packets.
INITIAL_BASELINE_LOSS = 0.01
MAX_BASELINE_LOSS = 0.05
BASELINE_LOSS_PACKETS = 1_000
# A queue is drained (`_start_drain`) if it lasts this long or survives this many window reductions.
STANDING_QUEUE_S = 15.0
MAX_REDUCTIONS = 3
DRAIN_GAIN = 0.75
DRAIN_ROUNDS = 2
# Paths change, so the minimum RTT covers only the current and the previous period of this length.
# Any queue that we cause is drained in every period, so it is never mistaken for propagation delay.
MIN_RTT_WINDOW_S = 20.0
MIN_WINDOW_PACKETS = 2


class LossTolerantCongestionControl(RenoCongestionControl):
    """The congestion controller of one connection. aioquic calls its `on_` methods.

    A round is the time from sending a packet until it is acknowledged. `ssthresh` is None during
    slow start, as in the base class.

    Attributes:
        ack_delay_s: the peer's reported delay for the ACK being processed.
    """

    ack_delay_s = 0.0

    def __init__(self, *, max_datagram_size: int) -> None:
        super().__init__(max_datagram_size=max_datagram_size)
        self._is_long_path = False
        self._has_queue = False
        # The window when congestion last occurred, and the next additive increase in packets.
        self._window_at_congestion = 0
        self._packets_to_add = 0.0
        self._baseline_loss = INITIAL_BASELINE_LOSS
        # Measurements of the current round.
        self._round_start = 0.0
        self._peak_in_flight = 0
        self._acked_bytes = 0
        self._lost_bytes = 0
        self._round_min_rtt_s = inf
        self._rtt_samples = 0
        # The start of the current MIN_RTT_WINDOW_S period, and the (current, previous) minimum RTT.
        self._rtt_window_start = 0.0
        self._min_rtts_s = (inf, inf)
        self._latest_rtt_s = 0.0
        self._jitter_s = 0.0
        # When the current queue appeared, and how many window reductions it has caused.
        self._queue_since = 0.0
        self._window_reductions = 0
        # While draining a queue: the rounds remaining, and the congestion window to resume with, as
        # (window if the queue persists, window if it clears).
        self._drain_rounds_left = 0
        self._resume_windows = (0, 0)

    # --- callbacks --------------------------------------------------------------------------------

    def on_packet_sent(self, *, packet: Any) -> None:
        """Count the packet as in flight."""
        self.on_bytes_sent(packet.sent_bytes)

    def on_bytes_sent(self, size: int) -> None:
        """Count `size` bytes as in flight."""
        self.bytes_in_flight += size
        if self.bytes_in_flight > self._peak_in_flight:
            self._peak_in_flight = self.bytes_in_flight

    def on_packet_acked(self, *, now: float, packet: Any) -> None:
        """Grow the window: on every packet in slow start, and once per round afterward."""
        if not self._is_long_path:
            super().on_packet_acked(now=now, packet=packet)
            return
        size = packet.sent_bytes
        self.bytes_in_flight -= size
        self._acked_bytes += size
        if self.ssthresh is None and self._is_cwnd_limited():
            self.congestion_window += size
        if packet.sent_time >= self._round_start:
            self._end_round(now)

    def on_packets_acked(self, *, now: float, packets: list[Any]) -> None:
        """Handle several acknowledged packets. On short paths, they are processed in bulk."""
        if self._is_long_path:
            for packet in packets:
                self.on_packet_acked(now=now, packet=packet)
            return
        recovery_start = self._congestion_recovery_start_time
        acked_bytes = 0
        for packet in packets:
            self.bytes_in_flight -= packet.sent_bytes
            if packet.sent_time > recovery_start:
                acked_bytes += packet.sent_bytes
        if self.ssthresh is None or not acked_bytes:  # The window must not grow during recovery.
            self.congestion_window += acked_bytes
            return
        # Finish slow start, then add one packet for each full window acknowledged.
        if self.congestion_window < self.ssthresh:
            slow_start_bytes = min(acked_bytes, self.ssthresh - self.congestion_window)
            self.congestion_window += slow_start_bytes
            acked_bytes -= slow_start_bytes
        self._congestion_stash += acked_bytes
        windows, self._congestion_stash = divmod(self._congestion_stash, self.congestion_window)
        self.congestion_window += windows * self._max_datagram_size

    def on_packets_lost(self, *, now: float, packets: Iterable[Any]) -> None:
        """Reduce the window, at most once per RTT, if the loss indicates congestion."""
        if not self._is_long_path:
            super().on_packets_lost(now=now, packets=packets)
            return
        for packet in packets:
            self.bytes_in_flight -= packet.sent_bytes
            if packet.sent_time > self._congestion_recovery_start_time:
                self._lost_bytes += packet.sent_bytes
        if not self._lost_bytes or self._drain_rounds_left:
            return
        if self._has_queue:
            self._window_reductions += 1
            self._reduce_window(now)
        elif self._lost_bytes > self._random_loss_threshold():
            self._reduce_window(now)

    def on_persistent_congestion(self) -> None:
        """Return to slow start, since nothing was acknowledged for several probe timeouts."""
        super().on_persistent_congestion()
        if self._is_long_path:
            self.ssthresh = None
            self._drain_rounds_left = 0

    def on_rtt_measurement(self, *, now: float, rtt: float) -> None:
        """Record an RTT sample."""
        rtt_s = rtt - self.ack_delay_s
        self._jitter_s += (abs(rtt_s - self._latest_rtt_s) - self._jitter_s) / 32
        self._latest_rtt_s = rtt_s
        if rtt_s < self._round_min_rtt_s:
            self._round_min_rtt_s = rtt_s
        self._rtt_samples += 1
        current_min_s, previous_min_s = self._min_rtts_s
        if now - self._rtt_window_start > MIN_RTT_WINDOW_S:
            self._rtt_window_start = now
            previous_min_s = current_min_s
            current_min_s = inf
        if rtt_s < current_min_s:
            self._min_rtts_s = (rtt_s, previous_min_s)
        self._is_long_path = min(self._min_rtts_s) >= LONG_PATH_RTT_S
        if not self._is_long_path and self.ssthresh is None:
            super().on_rtt_measurement(now=now, rtt=rtt)

    @property
    def min_rtt_s(self) -> float:
        """The recent minimum RTT, excluding the peer's ACK delay."""
        return min(self._min_rtts_s)

    def _is_cwnd_limited(self) -> bool:
        # Pacing and delayed ACKs always leave part of the window unused.
        return 2 * self._peak_in_flight >= self.congestion_window

    def _set_window(self, window: float) -> None:
        self.congestion_window = max(int(window), MIN_WINDOW_PACKETS * self._max_datagram_size)

    def _random_loss_threshold(self) -> float:
        """Return how many lost bytes per window can still be attributed to random loss.

        That is the expected loss plus three standard deviations. The threshold is higher in slow
        start, because a real overshoot loses far more and a false alarm ends slow start early.
        """
        expected_losses = self._baseline_loss * self.congestion_window / self._max_datagram_size
        threshold = (1 + expected_losses + 3 * sqrt(expected_losses)) * self._max_datagram_size
        if self.ssthresh is None:
            return max(threshold, SLOW_START_LOSS_FRACTION * self.congestion_window)
        return threshold

    def _reduce_window(self, now: float) -> None:
        beta = SLOW_START_BETA if self.ssthresh is None else BETA
        self._window_at_congestion = self.congestion_window
        self._set_window(self.congestion_window * beta)
        self.ssthresh = self.congestion_window
        self._packets_to_add = PACKETS_PER_ROUND
        self._congestion_recovery_start_time = now
        # The next round shows whether the queue persists.
        self._has_queue = False
        self._start_round(now)

    def _start_round(self, now: float) -> None:
        self._update_baseline_loss()
        self._round_start = now
        self._peak_in_flight = self.bytes_in_flight
        self._round_min_rtt_s = inf
        self._rtt_samples = 0

    def _end_round(self, now: float) -> None:
        if not self._rtt_samples:
            return
        min_rtt_s = min(self._min_rtts_s)
        jitter_factor = QUEUE_JITTER_FACTOR + QUEUE_JITTER_MARGIN / self._rtt_samples
        self._has_queue = self._round_min_rtt_s - min_rtt_s > max(
            QUEUE_DELAY_S, QUEUE_RTT_FRACTION * min_rtt_s, jitter_factor * self._jitter_s
        )
        if self._has_queue:
            if self.ssthresh is None:
                self.ssthresh = self.congestion_window
        else:
            self._queue_since = now
            self._window_reductions = 0
        if self._drain_rounds_left:
            self._drain_rounds_left -= 1
            if not self._drain_rounds_left:
                self._end_drain(now)
        elif self._has_queue and (
            now - self._queue_since > STANDING_QUEUE_S or self._window_reductions >= MAX_REDUCTIONS
        ):
            self._start_drain(min_rtt_s / self._round_min_rtt_s)
        elif self.ssthresh is not None and self._is_cwnd_limited():
            self._grow_window()
        self._start_round(now)

    def _grow_window(self) -> None:
        """Grow like NewReno, and faster once the window exceeds its size at the last congestion."""
        if self.congestion_window < self._window_at_congestion:
            self._packets_to_add = PACKETS_PER_ROUND
        elif self._has_queue:
            self._packets_to_add = 1.0
        else:
            self._packets_to_add += 1.0
        self.congestion_window += int(self._packets_to_add * self._max_datagram_size)

    def _start_drain(self, rtt_ratio: float) -> None:
        """Send below the path's capacity for two rounds, to find out whether we cause the queue.

        If the queue clears, it was ours. Otherwise other flows are filling it or the path has
        become longer, and the current RTT becomes the new minimum.
        """
        bdp_bytes = int(self.congestion_window * rtt_ratio)
        self._resume_windows = (self.congestion_window, bdp_bytes)
        self._drain_rounds_left = DRAIN_ROUNDS
        self._set_window(DRAIN_GAIN * bdp_bytes)

    def _end_drain(self, now: float) -> None:
        window_if_queued, window_if_drained = self._resume_windows
        if self._has_queue:
            self._min_rtts_s = (self._round_min_rtt_s, inf)
            self._has_queue = False
            self._window_at_congestion = 0
            self._set_window(window_if_queued)
        else:
            self._window_at_congestion = window_if_drained
            self._set_window(window_if_drained)
        self._packets_to_add = PACKETS_PER_ROUND
        self._queue_since = now
        self._window_reductions = 0

    def _update_baseline_loss(self) -> None:
        total_bytes = self._acked_bytes + self._lost_bytes
        if total_bytes:
            loss = self._lost_bytes / total_bytes
            weight = min(0.25, total_bytes / (BASELINE_LOSS_PACKETS * self._max_datagram_size))
            self._baseline_loss += weight * (min(loss, MAX_BASELINE_LOSS) - self._baseline_loss)
        self._acked_bytes = 0
        self._lost_bytes = 0


register_congestion_control(NAME, LossTolerantCongestionControl)
