"""A packet-level simulation of flows that share a bottleneck, without encryption or endpoints.

Loss recovery, pacing and congestion control are real, so a virtual minute at 20 Mbit/s takes
several CPU seconds. All randomness is seeded.
"""

import heapq
import random

from aioquic import tls
from aioquic.quic.packet import QuicPacketType
from aioquic.quic.packet_builder import QuicDeliveryState, QuicSentPacket
from aioquic.quic.rangeset import RangeSet
from aioquic.quic.recovery import QuicPacketRecovery, QuicPacketSpace

from plumtree_quic.net.engine.aioquic.recovery import Recovery

PACKET_BYTES = 1_452
ACK_EVERY_PACKETS = 8
ACK_DELAY_S = 0.02
ACK_RANGES = 24


class Bottleneck:
    """A bottleneck of `rate` bytes per second (0: unlimited) behind a queue of `queue` bytes.

    Args:
        latency_s: one-way delay.
        jitter_s: maximum random extra delay, which reorders packets. Each of `hops` contributes an
            equal part.
        loss: probability per data packet; ACKs are never lost.
    """

    def __init__(self, *, latency_s=0.05, rate=0, queue=0, loss=0.0, jitter_s=0.0, hops=1, seed=1):
        self.latency_s, self.rate, self.queue = latency_s, rate, queue
        self.loss, self.jitter_s, self.hops = loss, jitter_s, hops
        self.now = 1_000.0
        self.dropped = 0
        self._rng = random.Random(seed)
        self._free_at = 0.0
        self._number = 0
        self._calls = []

    @property
    def queue_s(self):
        """The current queueing delay."""
        return max(0.0, self._free_at - self.now)

    def at(self, when, call, *args):
        self._number += 1
        heapq.heappush(self._calls, (when, self._number, call, args))

    def run(self, seconds):
        end = self.now + seconds
        while self._calls and self._calls[0][0] <= end:
            self.now, _, call, args = heapq.heappop(self._calls)
            call(*args)
        self.now = end

    def carry(self, call, *args):
        """Deliver or drop one full-size packet."""
        leaves_at = self.now
        if self.rate:
            if self.queue_s * self.rate > self.queue:
                self.dropped += 1
                return
            leaves_at = self._free_at = max(self.now, self._free_at) + PACKET_BYTES / self.rate
        if self._rng.random() >= self.loss:
            self.at(leaves_at + self._delay_s(), call, *args)

    def carry_ack(self, call, *args):
        """Deliver an ACK in the reverse direction."""
        self.at(self.now + self._delay_s(), call, *args)

    def _delay_s(self):
        share = sum(self._rng.random() for _ in range(self.hops)) / self.hops
        return self.latency_s + share * self.jitter_s


class Flow:
    """A sender that always has data, and its receiver.

    Args:
        window_bytes: the flow-control limit on bytes in flight.
        recovery: our recovery class or aioquic's.
    """

    def __init__(self, line, algorithm, *, window_bytes=1 << 20, recovery=Recovery):
        self.line = line
        self.window_bytes = window_bytes
        self.delivered = 0
        self.loss = QuicPacketRecovery(
            congestion_control_algorithm=algorithm,
            initial_rtt=0.1,
            max_datagram_size=PACKET_BYTES,
            peer_completed_address_validation=True,
            send_probe=self._probe,
        )
        if recovery is Recovery:
            self.loss.__class__ = Recovery
            self.loss.initialize()
        self.loss.handshake_confirmed = True
        self.space = QuicPacketSpace(is_application_data=True)
        self.loss.spaces = [self.space]
        self.sent = 0
        self._probes = 0
        self._paced_until = 0.0
        self._timer_at = None
        self._received = RangeSet()
        self._unacknowledged = 0
        self._newest, self._newest_at = -1, 0.0
        self._ack_at = None
        line.at(line.now, self._send)

    def _probe(self, count=1):
        self._probes += count

    def _may_send(self):
        in_flight = self.loss.bytes_in_flight + PACKET_BYTES
        return in_flight <= min(self.loss.congestion_window, self.window_bytes)

    def _send(self):
        now = self.line.now
        while self._probes or self._may_send():
            if self._probes:
                self._probes -= 1
            elif (next_at := self.loss._pacer.next_send_time(now=now)) is not None:
                if self._paced_until <= now:
                    self._paced_until = next_at
                    self.line.at(next_at, self._send)
                break
            packet = QuicSentPacket(
                epoch=tls.Epoch.ONE_RTT,
                in_flight=True,
                is_ack_eliciting=True,
                is_crypto_packet=False,
                packet_number=self.sent,
                packet_type=QuicPacketType.ONE_RTT,
                sent_time=now,
                sent_bytes=PACKET_BYTES,
                delivery_handlers=[(self._on_delivery, ())],
            )
            self.sent += 1
            self.loss.on_packet_sent(packet=packet, space=self.space)
            self.loss._pacer.update_after_send(now=now)
            self.line.carry(self._receive, packet.packet_number)
        self._arm()

    def _on_delivery(self, state):
        if state is QuicDeliveryState.ACKED:
            self.delivered += PACKET_BYTES

    def _arm(self):
        due = self.loss.get_loss_detection_time(amplification_limited=False)
        if due is not None and (self._timer_at is None or due < self._timer_at):
            self._timer_at = due
            self.line.at(max(due, self.line.now) + 1e-6, self._fire, due)

    def _fire(self, due):
        if self._timer_at != due:
            return
        self._timer_at = None
        due = self.loss.get_loss_detection_time(amplification_limited=False)
        if due is not None and due <= self.line.now:
            self.loss.on_loss_detection_timeout(now=self.line.now)
        self._send()

    # --- the receiver ---

    def _receive(self, number):
        self._received.add(number)
        while len(self._received) > ACK_RANGES:
            self._received.shift()
        if number > self._newest:
            self._newest, self._newest_at = number, self.line.now
        self._unacknowledged += 1
        has_new_gap = len(self._received) > 1 and self._received[-1].start > self._newest - 64
        if has_new_gap or self._unacknowledged >= ACK_EVERY_PACKETS:
            self._acknowledge()
        elif self._ack_at is None:
            self._ack_at = self.line.now + ACK_DELAY_S
            self.line.at(self._ack_at, self._acknowledge_late, self._ack_at)

    def _acknowledge_late(self, due):
        if self._ack_at == due:
            self._acknowledge()

    def _acknowledge(self):
        self._unacknowledged, self._ack_at = 0, None
        ranges = RangeSet(list(self._received))
        self.line.carry_ack(self._on_ack, ranges, self.line.now - self._newest_at)

    def _on_ack(self, ranges, delay_s):
        self.loss.on_ack_received(
            ack_rangeset=ranges, ack_delay=delay_s, now=self.line.now, space=self.space
        )
        self._send()


def throughputs(line, flows, seconds, *, after_s=0.0):
    """Return each flow's throughput in bytes per second over `seconds`, after a warm-up of
    `after_s`.
    """
    line.run(after_s)
    before = [flow.delivered for flow in flows]
    line.run(seconds)
    return [(flow.delivered - b) / seconds for flow, b in zip(flows, before, strict=True)]
