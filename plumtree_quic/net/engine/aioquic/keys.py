"""Packet protection and key updates for 1-RTT packets.

aioquic updates the keys of both directions at once, so packets in flight become undecryptable and
are declared lost. Here each direction has its own key phase. The read keys change when the first
packet protected with the next keys arrives, and the old keys are retained for delayed packets (RFC
9001, section 6.5).
"""

from collections.abc import Callable

from aioquic.quic.crypto import (
    CryptoContext,
    CryptoError,
    CryptoPair,
    KeyUnavailableError,
    apply_key_phase,
    next_key_phase,
)
from aioquic.quic.packet import decode_packet_number

from plumtree_quic.net.engine import limits

# How long old read keys are retained, in probe timeouts (RFC 9001, section 6.5).
KEY_RETENTION_PTOS = 3
_KEY_PHASE_SHIFT = 2
_NUMBER_LENGTH_MASK = 0x03
# In a short header's first byte: the fixed bit, and the protected bits (RFC 9001, section 5.4).
_SHORT_FORM = 0x40
_PROTECTED_BITS = 0x1F
# We send two-byte packet numbers. The header protection sample starts four bytes after the start of
# the packet number.
_PACKET_NUMBER_BYTES = 2
_SAMPLE_BYTES = 16
_SAMPLE = slice(4 - _PACKET_NUMBER_BYTES, 4 - _PACKET_NUMBER_BYTES + _SAMPLE_BYTES)
_SINGLE_BYTES = tuple(bytes((value,)) for value in range(256))


class PacketKeys(CryptoPair):
    """The 1-RTT keys. Converted in place from aioquic's CryptoPair; call `initialize` afterward."""

    def initialize(self) -> None:
        """Initialize the attributes that this class adds."""
        # The number of key updates in each direction.
        self._read_generation = 0
        self._write_generation = 0
        # The read keys of the previous and next key phases.
        self._previous: CryptoContext | None = None
        self._next: CryptoContext | None = None
        self._previous_expires_at: float | None = None
        # The lowest packet number received with the current read keys.
        self._lowest_received_number = 0
        # When the current write keys took effect.
        self._updated_at: float | None = None
        self._first_sent_number = 0  # the first packet number sent with the current write keys
        self._recorded_phase = 0  # the key phase of those keys
        self._is_update_due = False
        # The earliest time for the next key update. None until the peer confirms the previous one.
        self._may_update_at: float | None = None

    @property
    def key_phase(self) -> int:
        """The key phase of the next outgoing packet."""
        return int(self.send.key_phase) ^ self._update_key_requested

    def decrypt_packet(
        self, packet: bytes, encrypted_offset: int, expected_packet_number: int
    ) -> tuple[bytes, bytes, int]:
        """Decrypt a packet with the previous, current or next keys.

        Raises:
            CryptoError: decryption failed. The key state is unchanged.
        """
        if self.recv.hp is None:
            raise KeyUnavailableError("Decryption key is not available")
        start = encrypted_offset + 4
        if len(packet) < start + _SAMPLE_BYTES:
            raise CryptoError("The packet is too short")
        mask = self.recv.hp._mask(packet[start : start + _SAMPLE_BYTES])
        return self.open_packet(packet, encrypted_offset, expected_packet_number, mask)

    def masks(self, packets: list[bytes], encrypted_offset: int) -> list[bytes]:
        """Return each packet's header protection mask. Packets must be long enough to sample."""
        hp = self.recv.hp
        assert hp is not None
        start = encrypted_offset + 4
        end = start + _SAMPLE_BYTES
        if hp._is_chacha20:
            return [hp._mask(packet[start:end]) for packet in packets]
        # Encrypt all samples in one call, one AES block each.
        masks = hp._mask(b"".join([packet[start:end] for packet in packets]))
        return [masks[offset : offset + 5] for offset in range(0, len(masks), _SAMPLE_BYTES)]

    def open_packet(
        self, packet: bytes, encrypted_offset: int, expected_packet_number: int, mask: bytes
    ) -> tuple[bytes, bytes, int]:
        """Like `decrypt_packet`, but with a precomputed header protection mask."""
        read_keys = self.recv
        if read_keys.aead is None:
            raise KeyUnavailableError("Decryption key is not available")
        # Equivalent to aioquic's `HeaderProtection.remove`, without copying the whole packet.
        offset = encrypted_offset
        first_byte = packet[0] ^ mask[0] & _PROTECTED_BITS
        number_size = (first_byte & _NUMBER_LENGTH_MASK) + 1
        end = offset + number_size
        if number_size == _PACKET_NUMBER_BYTES:
            truncated = (packet[offset] ^ mask[1]) << 8 | packet[offset + 1] ^ mask[2]
        else:
            masked_number = int.from_bytes(packet[offset:end], "big")
            truncated = masked_number ^ int.from_bytes(mask[1 : 1 + number_size], "big")
        header = (
            _SINGLE_BYTES[first_byte] + packet[1:offset] + truncated.to_bytes(number_size, "big")
        )
        number = expected_packet_number
        if truncated != number & 0xFFFF or number_size != _PACKET_NUMBER_BYTES:
            number = decode_packet_number(truncated, 8 * number_size, number)
        ciphertext = packet[end:]
        if first_byte >> _KEY_PHASE_SHIFT & 1 == read_keys.key_phase:
            payload = read_keys.aead.decrypt(ciphertext, header, number)
            if number < self._lowest_received_number:
                self._lowest_received_number = number
        elif number < self._lowest_received_number:
            if self._previous is None or self._previous.aead is None:
                raise CryptoError("The keys for this packet have been discarded")
            payload = self._previous.aead.decrypt(ciphertext, header, number)
        else:
            if self._next is None:
                self._next = next_key_phase(read_keys)
            assert self._next.aead is not None
            payload = self._next.aead.decrypt(ciphertext, header, number)
            self._advance_read_keys(number)
        return header, payload, number

    def seal(
        self, peer_cid: bytes, first_number: int, payloads: list[bytes], *, spin_bit: bool
    ) -> list[bytes]:
        """Return protected 1-RTT packets for `payloads`, numbered from `first_number`."""
        if self._update_key_requested:
            self._update_key("local_update")
        keys = self.send
        assert keys.aead is not None
        assert keys.hp is not None
        first_byte = _SHORT_FORM | spin_bit << 5 | keys.key_phase << 2 | _PACKET_NUMBER_BYTES - 1
        prefix = _SINGLE_BYTES[first_byte] + peer_cid
        encrypt = keys.aead.encrypt
        headers = []
        ciphertexts = []
        for number, payload in enumerate(payloads, first_number):
            header = prefix + (number & 0xFFFF).to_bytes(_PACKET_NUMBER_BYTES, "big")
            headers.append(header)
            ciphertexts.append(encrypt(payload, header, number))
        if keys.hp._is_chacha20:
            return [keys.hp.apply(*parts) for parts in zip(headers, ciphertexts, strict=True)]
        # Encrypt all samples in one call, one AES block each.
        masks = keys.hp._mask(b"".join([data[_SAMPLE] for data in ciphertexts]))
        datagrams = []
        offset = 0
        for number, ciphertext in enumerate(ciphertexts, first_number):
            masked_number = (masks[offset + 1] << 8 | masks[offset + 2]) ^ number & 0xFFFF
            masked_first_byte = _SINGLE_BYTES[first_byte ^ masks[offset] & _PROTECTED_BITS]
            number_bytes = masked_number.to_bytes(_PACKET_NUMBER_BYTES, "big")
            datagrams.append(b"".join((masked_first_byte, peer_cid, number_bytes, ciphertext)))
            offset += _SAMPLE_BYTES
        return datagrams

    def _advance_read_keys(self, number: int) -> None:
        """Switch to the next read keys, which packet `number` was the first to use."""
        assert self._next is not None
        previous = CryptoContext(key_phase=self.recv.key_phase)
        previous.aead = self.recv.aead
        self._previous = previous
        self._previous_expires_at = None
        apply_key_phase(self.recv, self._next, trigger="remote_update")
        self._next = None
        self._lowest_received_number = number
        self._read_generation += 1
        if self._write_generation < self._read_generation:
            self._update_key("remote_update")

    def _update_key(self, trigger: str) -> None:
        """Switch to the next write keys. aioquic calls this after `update_key`."""
        apply_key_phase(self.send, next_key_phase(self.send), trigger=trigger)
        self._write_generation += 1
        self._update_key_requested = False

    def update_if_due(
        self, now: float, next_number: int, largest_acked: int, pto_s: Callable[[], float]
    ) -> None:
        """Update the write keys if an update is due. Call this before writing packets.

        `next_number` is the next packet number to send. `pto_s` returns the current probe timeout.
        """
        if self._previous is not None:
            self._discard_old_keys(now, pto_s)
        if self._updated_at is None or self.key_phase != self._recorded_phase:
            # The peer updated the keys, or this is the first call. Restart our packet count and
            # timer, since both sides use the same limits.
            self._record_update(now, next_number)
        elif not self._is_update_due and (
            next_number - self._first_sent_number >= limits.KEY_UPDATE_PACKETS
            or now - self._updated_at >= limits.KEY_UPDATE_S
        ):
            self._is_update_due = True
        if self._may_update_at is None:
            # The peer must have responded to our last key update by updating its own keys.
            peer_has_updated = (
                self._read_generation == self._write_generation and not self._update_key_requested
            )
            if peer_has_updated and largest_acked >= self._first_sent_number:
                # Wait while packets with the old keys may still arrive (RFC 9001, section 6.5).
                self._may_update_at = now + KEY_RETENTION_PTOS * pto_s()
        elif self._is_update_due and now >= self._may_update_at:
            self.update_key()
            self._record_update(now, next_number)

    def _record_update(self, now: float, next_number: int) -> None:
        self._updated_at = now
        self._first_sent_number = next_number
        self._recorded_phase = self.key_phase
        self._is_update_due = False
        self._may_update_at = None

    def _discard_old_keys(self, now: float, pto_s: Callable[[], float]) -> None:
        """Discard the previous read keys three probe timeouts after switching to new ones."""
        if self._previous_expires_at is None:
            self._previous_expires_at = now + KEY_RETENTION_PTOS * pto_s()
        elif now >= self._previous_expires_at:
            self._previous = None
            self._previous_expires_at = None
