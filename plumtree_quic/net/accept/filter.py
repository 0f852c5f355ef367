"""Stateless packet filter: drops invalid datagrams before they reach a QUIC engine.

The input is unauthenticated, so the filter is fast, keeps no state and never raises. It accepts
only the subset of RFC 9000, section 17, that nodes use: version 1, local connection IDs of 8 bytes,
and no Version Negotiation.
"""

from enum import Enum

from plumtree_quic import structs
from plumtree_quic.errors import WireError
from plumtree_quic.wire.values import pull_varint

MIN_DATAGRAM_BYTES = 21
MAX_LONG_HEADER_DATAGRAM_BYTES = 1_472
MIN_INITIAL_DATAGRAM_BYTES = 1_200
MIN_INITIAL_CID_BYTES = 8
MAX_CID_BYTES = 20
MAX_TOKEN_BYTES = 256
MAX_COALESCED_PACKETS = 4
# The header protection sample is 16 bytes long and starts 4 bytes after the packet number offset
# (RFC 9001, section 5.4.2).
MIN_AFTER_PACKET_NUMBER_BYTES = 20
LOCAL_CID_BYTES = 8
MIN_SHORT_PACKET_BYTES = 1 + LOCAL_CID_BYTES + MIN_AFTER_PACKET_NUMBER_BYTES
VERSION_1 = b"\x00\x00\x00\x01"


class DatagramType(Enum):
    """The type of a datagram's first packet.

    Only INITIAL can open a connection. LONG is a Handshake packet or an undersized Initial packet.
    """

    DROP = 0
    SHORT = 1
    INITIAL = 2
    LONG = 3
    RETRY = 4


@structs.frozen
class DatagramHeader:
    """The type, connection IDs and (for an Initial) token of a datagram's first packet."""

    kind: DatagramType
    destination_cid: bytes = b""
    source_cid: bytes = b""
    token: bytes = b""


_DROP = DatagramHeader(DatagramType.DROP)


def short_header_cid(data: bytes, max_bytes: int) -> bytes:
    """Return the connection ID of a valid short header packet, or b"" for any other payload."""
    if MIN_SHORT_PACKET_BYTES <= len(data) <= max_bytes and data[0] & 0xC0 == 0x40:
        return data[1 : 1 + LOCAL_CID_BYTES]
    return b""


def classify(data: bytes, max_bytes: int) -> DatagramHeader:
    """Classify one UDP payload. Anything larger than `max_bytes` is dropped."""
    size = len(data)
    if size < MIN_DATAGRAM_BYTES or size > max_bytes:
        return _DROP
    if not data[0] & 0x80:
        cid = short_header_cid(data, max_bytes)
        return DatagramHeader(DatagramType.SHORT, cid) if cid else _DROP
    if size > MAX_LONG_HEADER_DATAGRAM_BYTES:
        return _DROP
    try:
        return _classify_long(data, size)
    except IndexError, WireError:
        return _DROP


def _classify_long(data: bytes, size: int) -> DatagramHeader:
    header: DatagramHeader | None = None
    offset = 0
    for index in range(MAX_COALESCED_PACKETS + 1):
        if offset >= size:
            break
        first_byte = data[offset]
        if not first_byte & 0x80:
            if not _is_valid_tail(data, offset, index, header):
                return _DROP
            break
        if (
            index == MAX_COALESCED_PACKETS
            or not first_byte & 0x40
            or data[offset + 1 : offset + 5] != VERSION_1
        ):
            return _DROP
        destination_end = offset + 6 + data[offset + 5]
        destination_cid = data[offset + 6 : destination_end]
        source_end = destination_end + 1 + data[destination_end]
        source_cid = data[destination_end + 1 : source_end]
        if max(len(destination_cid), len(source_cid)) > MAX_CID_BYTES or source_end > size:
            return _DROP
        packet_type = (first_byte & 0x30) >> 4
        if packet_type == 3:  # Retry
            # A Retry is never coalesced. Its token lies between the header and the 16-byte tag.
            if index or not 16 < size - source_end <= MAX_TOKEN_BYTES + 16:
                return _DROP
            return DatagramHeader(DatagramType.RETRY, destination_cid, source_cid)
        if packet_type == 1:
            return _DROP  # 0-RTT, which this node never offers
        cursor = source_end
        token = b""
        if packet_type == 0:  # Initial
            token_bytes, cursor = pull_varint(data, cursor)
            if token_bytes > MAX_TOKEN_BYTES or cursor + token_bytes > size:
                return _DROP
            token = data[cursor : cursor + token_bytes]
            cursor += token_bytes
        length, cursor = pull_varint(data, cursor)
        if length < MIN_AFTER_PACKET_NUMBER_BYTES or cursor + length > size:
            return _DROP
        if header is None:
            if packet_type == 0 and len(destination_cid) < MIN_INITIAL_CID_BYTES:
                return _DROP
            # An undersized Initial cannot open a connection, but must not be dropped: a server
            # sends an unpadded Initial when it only acknowledges part of the ClientHello.
            is_full_initial = packet_type == 0 and size >= MIN_INITIAL_DATAGRAM_BYTES
            kind = DatagramType.INITIAL if is_full_initial else DatagramType.LONG
            header = DatagramHeader(kind, destination_cid, source_cid, token)
        elif destination_cid != header.destination_cid:
            return _DROP
        offset = cursor + length
    return header if header is not None else _DROP


def _is_valid_tail(data: bytes, offset: int, index: int, header: DatagramHeader | None) -> bool:
    """Whether `data[offset:]` is padding or one short header packet (RFC 9000, section 12.2)."""
    if header is None:
        return False
    if not data[offset]:
        return data.count(0, offset) == len(data) - offset
    return (
        bool(data[offset] & 0x40)
        and index < MAX_COALESCED_PACKETS
        and len(data) - offset >= MIN_SHORT_PACKET_BYTES
        and data[offset + 1 : offset + 1 + LOCAL_CID_BYTES] == header.destination_cid
    )
