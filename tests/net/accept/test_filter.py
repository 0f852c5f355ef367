"""The datagram filter passes real traffic and drops what must never reach aioquic."""

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from plumtree_quic.net.accept.filter import DatagramType, classify
from plumtree_quic.net.accept.retry import RetryTokens
from tests.rigs.evil_quic import Pair
from tests.rigs.handshakes import credentials, our_acceptor, our_dialer

pytestmark = pytest.mark.aioquic

LARGEST = 1_452
CID, SOURCE = b"d" * 8, b"s" * 8


# Handcrafted packets (RFC 9000, section 17). The filter reads only the unprotected header.


def varint(value):
    for size, mark in ((1, 0), (2, 0x40), (4, 0x80), (8, 0xC0)):
        if value < 1 << (8 * size - 2):
            data = bytearray(value.to_bytes(size, "big"))
            data[0] |= mark
            return bytes(data)
    raise ValueError(value)


def long_packet(kind, rest, *, cid=CID, source=SOURCE, version=1, first=0xC0):
    head = bytes([first | kind << 4]) + version.to_bytes(4, "big")
    return head + bytes([len(cid)]) + cid + bytes([len(source)]) + source + rest


def initial(*, token=b"", length=None, body=None, size=1_200, token_length=None, **options):
    """Return an Initial that fills `size` bytes, unless `body` is given."""
    token_field = varint(len(token) if token_length is None else token_length) + token
    if body is None:
        overhead = len(long_packet(0, token_field, **options)) + 2
        body = bytes(size - overhead)
    length = len(body) if length is None else length
    return long_packet(0, token_field + (0x4000 | length).to_bytes(2, "big") + body, **options)


def handshake(body_bytes=40, **options):
    return long_packet(2, varint(body_bytes) + bytes(body_bytes), **options)


def short(size=29, cid=CID):
    return (b"\x40" + cid).ljust(size, b"x")


def kind_of(data, largest=LARGEST):
    return classify(data, largest).kind


# --- real traffic ---------------------------------------------------------------------------------


def recorded(key_type, loss, seed):
    """Return the datagrams of both sides of one connection over a lossy path."""
    rng = Random(seed)
    wire = []

    def on_wire(_from_dialer, datagram):
        wire.append(datagram)
        return [] if rng.random() < loss else [datagram]

    pair = Pair(
        our_dialer(credentials("a", key_type=key_type)),
        our_acceptor(credentials("b", key_type=key_type)),
        on_wire=on_wire,
    )
    pair.run(2)
    pair.dialer.send_stream_data(2, bytes(3_000))
    pair.run(1)
    pair.dialer.close(error_code=0x10, reason_phrase="bye")
    pair.step(3)
    return wire


LEGITIMATE = [
    *recorded("p256", 0.0, 0),
    *recorded("rsa", 0.0, 0),
    *(each for seed in range(1, 9) for each in recorded("p256", 0.25, seed)),
]


def test_every_datagram_of_real_connections_passes():
    kinds = [kind_of(each) for each in LEGITIMATE]
    assert DatagramType.DROP not in kinds
    assert {DatagramType.INITIAL, DatagramType.LONG, DatagramType.SHORT} == set(kinds)


def test_our_retry_passes():
    retry = RetryTokens(0.0).make_retry(
        ("192.0.2.1", 7946), destination_cid=CID, source_cid=SOURCE, retry_cid=b"r" * 8, now=0.0
    )
    header = classify(retry, LARGEST)
    assert header.kind is DatagramType.RETRY
    assert header.destination_cid == SOURCE


def test_connection_ids_and_token_are_extracted():
    header = classify(initial(token=b"token", cid=b"c" * 20), LARGEST)
    assert (header.kind, header.destination_cid, header.source_cid, header.token) == (
        DatagramType.INITIAL,
        b"c" * 20,
        SOURCE,
        b"token",
    )
    assert classify(short(), LARGEST).destination_cid == CID


# --- datagrams that must not reach aioquic --------------------------------------------------------


@pytest.mark.parametrize("token_bytes", [257, 1_100, 1_400])
def test_token_above_256_bytes_is_dropped(token_bytes):
    body = bytes(40)
    data = initial(token=bytes(token_bytes), body=body).ljust(1_200, b"\0")
    assert kind_of(data, 16_000) is DatagramType.DROP


def test_token_of_256_bytes_passes():
    assert kind_of(initial(token=bytes(256))) is DatagramType.INITIAL


@pytest.mark.parametrize("token_length", [1 << 14, 1 << 30, (1 << 62) - 1])
def test_token_longer_than_its_datagram_is_dropped(token_length):
    assert kind_of(initial(token_length=token_length)) is DatagramType.DROP


@pytest.mark.parametrize("token_bytes", [1_300, 257])
def test_retry_with_a_long_token_is_dropped(token_bytes):
    assert kind_of(long_packet(3, bytes(token_bytes + 16))) is DatagramType.DROP
    assert kind_of(long_packet(3, bytes(256 + 16))) is DatagramType.RETRY


def test_retry_without_a_token_is_dropped():
    assert kind_of(long_packet(3, bytes(16))) is DatagramType.DROP


@pytest.mark.parametrize("body_bytes", [0, 1, 4, 19])
def test_long_packet_needs_20_bytes_after_the_packet_number_offset(body_bytes):
    first = initial(body=bytes(1_180))
    assert kind_of(first + handshake(body_bytes)) is DatagramType.DROP
    assert kind_of(first + handshake(20)) is DatagramType.INITIAL


@pytest.mark.parametrize("size", [21, 24, 28])
def test_short_packet_needs_20_bytes_after_the_packet_number_offset(size):
    assert kind_of(short(size)) is DatagramType.DROP
    assert kind_of(short(29)) is DatagramType.SHORT


@pytest.mark.parametrize("size", [9, 21, 28])
def test_coalesced_short_packet_has_the_same_minimum_size(size):
    first = initial(body=bytes(1_180))
    assert kind_of(first + short(size)) is DatagramType.DROP
    assert kind_of(first + short(29)) is DatagramType.INITIAL


@pytest.mark.parametrize("size", [0, 1, 9, 20])
def test_anything_below_21_bytes_is_dropped(size):
    for first in (0x40, 0xC0, 0x00, 0xFF):
        assert kind_of(bytes([first]) * size) is DatagramType.DROP


def test_short_packets_pass_up_to_the_advertised_size():
    assert kind_of(short(LARGEST)) is DatagramType.SHORT
    assert kind_of(short(LARGEST + 1)) is DatagramType.DROP
    assert kind_of(short(16_000), 16_000) is DatagramType.SHORT


def test_long_packets_are_always_limited_to_1472_bytes():
    assert kind_of(initial(size=1_472), 16_000) is DatagramType.INITIAL
    assert kind_of(initial(size=1_473), 16_000) is DatagramType.DROP


def test_length_beyond_the_datagram_is_dropped():
    assert kind_of(initial(body=bytes(1_180), length=1_181)) is DatagramType.DROP
    assert kind_of(initial(body=bytes(1_180), length=1_180)) is DatagramType.INITIAL


@pytest.mark.parametrize("version", [0, 2, 0x6B3343CF, 0xFF00001D, 0x0A0A0A0A])
def test_any_other_version_is_dropped(version):
    """Version 0 is Version Negotiation; 0x6B3343CF is version 2 (RFC 9369)."""
    assert kind_of(initial(version=version)) is DatagramType.DROP
    first = initial(body=bytes(1_180))
    assert kind_of(first + handshake(version=version)) is DatagramType.DROP


def test_early_data_is_dropped():
    assert kind_of(long_packet(1, varint(40) + bytes(40))) is DatagramType.DROP


@pytest.mark.parametrize("first", [0x80, 0x00, 0x3F, 0xBF])
def test_packet_without_the_fixed_bit_is_dropped(first):
    assert kind_of(bytes([first]) + short(1_200)[1:]) is DatagramType.DROP


def test_long_packet_without_the_fixed_bit_is_dropped():
    assert kind_of(initial(first=0x80)) is DatagramType.DROP


def test_at_most_four_packets_share_a_datagram():
    first = initial(body=bytes(1_180))
    assert kind_of(first + 3 * handshake(20)) is DatagramType.INITIAL
    assert kind_of(first + 2 * handshake(20) + short()) is DatagramType.INITIAL
    assert kind_of(first + 4 * handshake(20)) is DatagramType.DROP
    assert kind_of(first + 3 * handshake(20) + short()) is DatagramType.DROP


def test_31_tiny_initials_are_dropped():
    assert kind_of(31 * initial(body=bytes(20), cid=CID, source=b"")) is DatagramType.DROP


def test_coalesced_packets_must_share_a_connection_id():
    first = initial(body=bytes(1_180))
    assert kind_of(first + handshake(20, cid=b"o" * 8)) is DatagramType.DROP
    assert kind_of(first + short(29, cid=b"o" * 8)) is DatagramType.DROP


def test_coalesced_retry_is_dropped():
    retry = long_packet(3, bytes(60))
    assert kind_of(initial(body=bytes(1_180)) + retry) is DatagramType.DROP


def test_trailing_padding_must_be_all_zeros():
    first = initial(body=bytes(1_180))
    assert kind_of(first + bytes(60)) is DatagramType.INITIAL
    assert kind_of(first + bytes(30) + short(29)) is DatagramType.DROP
    assert kind_of(first + b"\x01" + bytes(30)) is DatagramType.DROP


@pytest.mark.parametrize("size", [100, 1_199])
def test_only_an_initial_datagram_of_1200_bytes_can_open_a_connection(size):
    assert kind_of(initial(size=size)) is DatagramType.LONG
    assert kind_of(initial(size=1_200)) is DatagramType.INITIAL


@pytest.mark.parametrize("cid_bytes", [0, 1, 7])
def test_initial_has_a_destination_id_of_at_least_8_bytes(cid_bytes):
    assert kind_of(initial(cid=bytes(cid_bytes))) is DatagramType.DROP


@pytest.mark.parametrize("cid_bytes", [21, 160, 255])
def test_connection_ids_have_at_most_20_bytes(cid_bytes):
    assert kind_of(initial(cid=bytes(cid_bytes))) is DatagramType.DROP
    assert kind_of(initial(source=bytes(cid_bytes))) is DatagramType.DROP


def test_truncated_datagrams_raise_nothing():
    for data in (initial(token=b"t" * 70), handshake(60), long_packet(3, bytes(60)), short(60)):
        for size in range(len(data)):
            classify(data[:size], LARGEST)


# --- fuzzing --------------------------------------------------------------------------------------


@settings(max_examples=200)
@given(st.binary(max_size=1_600), st.sampled_from([1_452, 16_000]))
def test_arbitrary_bytes_raise_nothing(data, largest):
    classify(data, largest)


@pytest.mark.slow
@settings(max_examples=200)
@given(
    st.sampled_from(LEGITIMATE),
    st.lists(st.tuples(st.integers(0, 60), st.integers(0, 255)), max_size=6),
    st.integers(0, 1_500),
    st.binary(max_size=80),
)
def test_mutated_datagrams_are_dropped_or_satisfy_every_rule(data, changes, cut, tail):
    changed = bytearray(data)
    for at, value in changes:
        if at < len(changed):
            changed[at] = value
    changed = bytes(changed[: cut or None]) + tail
    header = classify(changed, LARGEST)
    if header.kind is DatagramType.DROP:
        return
    assert 21 <= len(changed) <= 1_472
    assert len(header.token) <= 256
    assert len(header.destination_cid) <= 20
    if header.kind is DatagramType.SHORT:
        assert len(changed) >= 29
    else:
        assert changed[1:5] == b"\0\0\0\1"
    if header.kind is DatagramType.INITIAL:
        assert len(changed) >= 1_200
        assert len(header.destination_cid) >= 8


@pytest.mark.parametrize("cid_bytes", [30, 255])
def test_connection_id_beyond_the_datagram_is_dropped(cid_bytes):
    assert (
        classify(b"\xc0\0\0\0\1" + bytes([cid_bytes]) + bytes(20), 1472).kind is DatagramType.DROP
    )
