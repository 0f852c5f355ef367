"""Loss recovery of one connection, for paths that reorder packets and limit their size.

aioquic declares a packet lost when the third one after it was acknowledged. A path with 5 ms of
jitter reorders more packets than that all the time, and each false loss slows the connection down.
Here a late acknowledgement of a lost packet shows the mistake. From then on only the time since it
was sent decides (RFC 9002, sections 6.1.1 and 6.1.2), and each further mistake makes it longer.
"""

from collections.abc import Iterable, Sequence
from typing import Any

import attrs
from aioquic import tls
from aioquic.quic.packet import QuicPacketType
from aioquic.quic.packet_builder import QuicDeliveryState
from aioquic.quic.recovery import K_GRANULARITY, K_PACKET_THRESHOLD, QuicPacketRecovery

from plumtree_quic.net.engine import HANDSHAKE_PACKET_BYTES
from plumtree_quic.net.engine.aioquic.congestion import LossTolerantCongestionControl

# Paths with a shorter round trip are not paced. A guess: a few ticks of the event loop's timers.
PACE_FROM_RTT_S = 0.005
# A packet is lost after one round trip and so many eighths of one: at first, and at most.
LATE_EIGHTHS, LATE_EIGHTHS_MAX = 1, 8
# After so many real losses the tolerance shrinks by one eighth. It can be too large: a packet whose
# first acknowledgement was lost looks later than it was.
LOSSES_PER_EIGHTH = 32
# The last packets that were declared lost, to compare with later acknowledgements.
GIVEN_UP_MAX = 32


@attrs.define(eq=False, weakref_slot=False)
class SentPacket:
    """A packet with stream data and an acknowledgement, until the peer has it or it is lost. It
    replaces aioquic's QuicSentPacket.

    runs: for each piece of a stream three items: the stream's sender, and where the piece begins
    and ends.
    on_ack: a callback for the acknowledgement in the packet, and its arguments.
    """

    epoch = tls.Epoch.ONE_RTT
    packet_type = QuicPacketType.ONE_RTT
    is_crypto_packet = False

    packet_number: int
    sent_time: float
    sent_bytes: int
    is_ack_eliciting: bool
    runs: Sequence[Any]
    on_ack: tuple[Any, ...] | None

    @property
    def in_flight(self) -> bool:
        """Whether it counts for the congestion window. Acknowledgements alone do not."""
        return self.is_ack_eliciting

    @property
    def delivery_handlers(self) -> list[tuple[Any, tuple[Any, ...]]]:
        """Callbacks for aioquic when the packet was acknowledged or lost, with their arguments."""
        runs = self.runs
        handlers = [
            (runs[at].on_data_delivery, (runs[at + 1], runs[at + 2], False))
            for at in range(0, len(runs), 3)
        ]
        if self.on_ack is not None:
            handlers.append((self.on_ack[0], self.on_ack[1:]))
        return handlers


class Recovery(QuicPacketRecovery):
    """aioquic's loss recovery with a tolerance for reordering. aioquic makes the object; call
    `adopt` next.

    Attributes:
        lost: packets that were declared lost, without size probes.
        large_losses: packets above 1,200 bytes that were lost, and none that was sent later has
            been acknowledged: the path may have stopped taking them.
        size_probes: numbers of the size probes that are in flight. A lost one only says that the
            path takes no packet of its size, so it is neither congestion nor counted
            (RFC 9000, section 14.4).
    """

    def adopt(self) -> None:
        """Set the attributes that this class adds."""
        # Each packet needs it, and `isinstance` is slow for a class with ABCMeta.
        self._control = self._cc if isinstance(self._cc, LossTolerantCongestionControl) else None
        self.lost = 0
        self.large_losses = 0
        self._newest_large = -1
        self.size_probes: set[int] = set()
        self._is_reordering = False
        self._late_eighths = LATE_EIGHTHS
        self._losses_in_a_row = 0
        # For each packet that was lately declared lost: the tolerance then, and when to forget it.
        self._given_up: dict[int, tuple[int, float]] = {}

    def on_ack_received(
        self, *, ack_rangeset: Any, ack_delay: float, now: float, space: Any
    ) -> None:
        """As the base class. Also finds packets that were declared lost too early."""
        if self._given_up and space.is_application_data:
            self._find_mistakes(ack_rangeset, now)
        if self._control is not None:
            self._control.ack_delay_s = min(ack_delay, self.max_ack_delay)
        newest = space.sent_packets.get(ack_rangeset.stop - 1)
        if newest is not None and newest.sent_bytes > HANDSHAKE_PACKET_BYTES:
            self._newest_large = newest.packet_number
            self.large_losses = 0
        if len(space.sent_packets) > 2:
            self._take_acknowledged(ack_rangeset, now, space)
        super().on_ack_received(
            ack_rangeset=ack_rangeset, ack_delay=ack_delay, now=now, space=space
        )
        shortest_s = self._rtt_min
        if self._control is not None:
            # The peer's delay before it acknowledged does not belong to the path.
            shortest_s = min(shortest_s, max(self._control.shortest_s, K_GRANULARITY))
        if shortest_s < PACE_FROM_RTT_S:
            # Timers are too coarse for so short a round trip (RFC 9002, section 7.7). Pacing would
            # wake the loop for every few packets and cost half as much CPU again.
            self._pacer.packet_time = None

    def _take_acknowledged(self, ack_rangeset: Any, now: float, space: Any) -> None:
        """Remove acknowledged packets from the beginning of the table of sent packets.

        The base class calls each packet's callbacks. Here neighbouring pieces of a stream are
        acknowledged together. The last packet stays, because the base class measures the round trip
        by it.
        """
        sent = space.sent_packets
        oldest = next(iter(sent))
        for each in ack_rangeset:
            if each.stop > oldest:
                break
        else:
            return
        if each.start > oldest:
            return
        taken = []
        for number, packet in sent.items():
            if number >= each.stop or type(packet) is not SentPacket:
                break
            taken.append(packet)
        while taken and not taken.pop().is_ack_eliciting:
            pass
        if not taken:
            return
        in_flight = []
        sender, first, last = None, 0, 0
        for packet in taken:
            del sent[packet.packet_number]
            if packet.is_ack_eliciting:
                in_flight.append(packet)
            if packet.on_ack is not None:
                packet.on_ack[0](QuicDeliveryState.ACKED, *packet.on_ack[1:])
            runs = packet.runs
            for at in range(0, len(runs), 3):
                if runs[at] is sender and runs[at + 1] == last:
                    last = runs[at + 2]
                    continue
                if sender is not None:
                    sender.on_data_delivery(QuicDeliveryState.ACKED, first, last, False)
                sender, first, last = runs[at : at + 3]
        if sender is not None:
            sender.on_data_delivery(QuicDeliveryState.ACKED, first, last, False)
        space.ack_eliciting_in_flight -= len(in_flight)
        if self._control is not None:
            self._control.on_packets_acked(now=now, packets=in_flight)
        else:
            other: Any = self._cc
            for packet in in_flight:
                other.on_packet_acked(now=now, packet=packet)

    def on_usual_sent(self, packets: list[SentPacket], space: Any) -> bool:
        """Note packets as sent. Returns whether the peer must acknowledge any of them."""
        assert self._control is not None
        sent = space.sent_packets
        space.largest_sent_packet = packets[-1].packet_number
        count = size = 0
        for packet in packets:
            sent[packet.packet_number] = packet
            if packet.is_ack_eliciting:
                count += 1
                size += packet.sent_bytes
        if not count:
            return False
        space.ack_eliciting_in_flight += count
        self._time_of_last_sent_ack_eliciting_packet = packets[-1].sent_time
        self._control.on_bytes_sent(size)
        return True

    def on_first_flight_rejected(self, *, now: float) -> None:
        """As the base class. Packets that a Retry answered were not lost."""
        lost = self.lost
        super().on_first_flight_rejected(now=now)
        self.lost = lost

    def _find_mistakes(self, ack_rangeset: Any, now: float) -> None:
        for number, (patience, forget_at) in tuple(self._given_up.items()):
            if forget_at < now:
                del self._given_up[number]
                self._losses_in_a_row += 1
                if self._losses_in_a_row >= LOSSES_PER_EIGHTH:
                    self._losses_in_a_row = 0
                    self._late_eighths = max(LATE_EIGHTHS, self._late_eighths - 1)
            elif number in ack_rangeset:
                del self._given_up[number]
                self._losses_in_a_row = 0
                if not self._is_reordering:
                    self._is_reordering = True
                elif patience == self._late_eighths < LATE_EIGHTHS_MAX:
                    # A packet that was declared lost with less tolerance than now proves nothing.
                    self._late_eighths += 1

    def _detect_loss(self, *, now: float, space: Any) -> None:
        # Packets are sent in the order of their numbers, so the lost ones come first.
        delay_s = (1 + self._late_eighths / 8) * (
            max(self._rtt_latest, self._rtt_smoothed)
            if self._rtt_initialized
            else self._rtt_initial
        )
        newest = space.largest_acked_packet
        overtaken = -1 if self._is_reordering else newest - K_PACKET_THRESHOLD
        lost = []
        space.loss_time = None
        for number, packet in space.sent_packets.items():
            if number > newest:
                break
            if number > overtaken and packet.sent_time + delay_s > now:
                space.loss_time = packet.sent_time + delay_s
                break
            lost.append(packet)
        if not lost:
            return
        if space.is_application_data:
            patience = self._late_eighths if self._is_reordering else 0
            for packet in lost[-GIVEN_UP_MAX:]:
                self._given_up[packet.packet_number] = (patience, now + delay_s)
            while len(self._given_up) > GIVEN_UP_MAX:
                del self._given_up[next(iter(self._given_up))]
        self._on_packets_lost(
            now=now,
            packets=lost,
            persistent_congestion=self._in_persistent_congestion(packets=lost),
            space=space,
        )

    def _on_packets_lost(self, *, packets: Iterable[Any], **rest: Any) -> None:
        packets = tuple(packets)
        if self.size_probes and packets:
            probes = [each for each in packets if each.packet_number in self.size_probes]
            packets = tuple(each for each in packets if each.packet_number not in self.size_probes)
            if probes:
                super()._on_packets_lost(
                    packets=probes, congestion_event=False, now=rest["now"], space=rest["space"]
                )
                # Only the probes may have made the loss persistent.
                rest["persistent_congestion"] = False
        self.lost += len(packets)
        for packet in packets:
            if (
                packet.sent_bytes > HANDSHAKE_PACKET_BYTES
                and packet.packet_number > self._newest_large
            ):
                self.large_losses += 1
        super()._on_packets_lost(packets=packets, **rest)
