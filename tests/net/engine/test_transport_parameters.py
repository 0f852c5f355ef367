"""Truncated, repeated, oversized and unknown transport parameters.

They arrive before authentication, in the ClientHello and in EncryptedExtensions. A violation of RFC
9000, section 18.2, closes the connection with TRANSPORT_PARAMETER_ERROR, and neither side raises.
"""

import os

import pytest
from aioquic.buffer import UINT_VAR_MAX, Buffer, encode_uint_var

from tests.rigs.handshakes import PKI, handshake_with
from tests.rigs.marks import rest_slow

TRANSPORT_PARAMETER_ERROR = 0x08
ROLES = ("dialer", "acceptor")

NUMBERS = {
    0x01: "max_idle_timeout",
    0x03: "max_udp_payload_size",
    0x04: "initial_max_data",
    0x05: "initial_max_stream_data_bidi_local",
    0x06: "initial_max_stream_data_bidi_remote",
    0x07: "initial_max_stream_data_uni",
    0x08: "initial_max_streams_bidi",
    0x09: "initial_max_streams_uni",
    0x0A: "ack_delay_exponent",
    0x0B: "max_ack_delay",
    0x0E: "active_connection_id_limit",
    0x20: "max_datagram_frame_size",
}
OTHERS = {
    0x00: "original_destination_connection_id",
    0x02: "stateless_reset_token",
    0x0C: "disable_active_migration",
    0x0D: "preferred_address",
    0x0F: "initial_source_connection_id",
    0x10: "retry_source_connection_id",
    0x11: "version_information",
}
ALL = NUMBERS | OTHERS
# The RFC bounds these parameters; the other integers may be any varint.
BOUNDED = {0x08, 0x09, 0x0A, 0x0B}
ACCEPTOR_ONLY = {0x00, 0x02, 0x0D, 0x10}


def announcing(change):
    """Return an `arm` hook in which `change` serializes the list of (name, value) parameters."""

    def arm(context):
        kind, data = context.handshake_extensions[0]
        buf = Buffer(data=data)
        pairs = []
        while not buf.eof():
            name = buf.pull_uint_var()
            pairs.append((name, buf.pull_bytes(buf.pull_uint_var())))
        context.handshake_extensions[0] = (kind, change(pairs))

    return arm


def packed(pairs):
    return b"".join(
        encode_uint_var(name) + encode_uint_var(len(value)) + value for name, value in pairs
    )


def without(pairs, name):
    return [pair for pair in pairs if pair[0] != name]


def value_of(name):
    """Return a valid value for the parameter."""
    if name == 0x03:
        return encode_uint_var(1_500)
    if name == 0x20:
        return encode_uint_var(65_535)
    if name in NUMBERS:
        return encode_uint_var(2)
    return {0x0C: b"", 0x0D: bytes(6) + bytes(18) + b"\x04cidc" + bytes(16), 0x02: bytes(16)}.get(
        name, b"\x00\x00\x00\x01" * 2
    )


def assert_rejected(outcome):
    assert outcome.ours.peer_id is None
    assert outcome.ours.ended
    assert outcome.evil.close_code == TRANSPORT_PARAMETER_ERROR, outcome.evil.close_reason
    assert len(outcome.evil.close_reason) <= 32
    assert outcome.evil.close_reason.isascii()


def handshake(evil_is, change):
    return handshake_with(PKI.node("evil"), evil_is=evil_is, arm=announcing(change))


@pytest.mark.parametrize("evil_is", ROLES)
def test_unmodified_parameters_are_accepted(evil_is):
    handshake(evil_is, packed).assert_up()


@pytest.mark.parametrize("evil_is", ROLES)
@pytest.mark.parametrize("name", ALL, ids=ALL.get)
def test_truncated_parameter_is_rejected(evil_is, name):
    def cut(pairs):
        value = value_of(name) or b"\0"
        whole = encode_uint_var(name) + encode_uint_var(len(value)) + value
        return packed(without(pairs, name)) + whole[:-1]

    assert_rejected(handshake(evil_is, cut))


@pytest.mark.parametrize("evil_is", ROLES)
@pytest.mark.parametrize("name", ALL, ids=ALL.get)
@pytest.mark.parametrize("size", [0, 42])
def test_parameter_with_the_wrong_length_is_rejected(evil_is, name, size):
    if name == 0x0C and size == 0:
        handshake(evil_is, lambda pairs: packed([*without(pairs, name), (name, b"")])).assert_up()
        return
    value = bytes((2,)) * size
    assert_rejected(
        handshake(evil_is, lambda pairs: packed([*without(pairs, name), (name, value)]))
    )


@pytest.mark.parametrize("evil_is", ROLES)
@pytest.mark.parametrize("name", [*ALL, 0x1234], ids=lambda name: ALL.get(name, "unknown"))
def test_repeated_parameter_is_rejected(evil_is, name):
    def repeated(pairs):
        # Use the real value if there is one, so that the repetition is the only fault.
        pair = (name, dict(pairs).get(name, value_of(name)))
        return packed([*without(pairs, name), pair, pair])

    outcome = handshake(evil_is, repeated)
    assert_rejected(outcome)
    assert outcome.evil.close_reason == "duplicate transport parameter"


@pytest.mark.parametrize("evil_is", ROLES)
@pytest.mark.parametrize("name", NUMBERS, ids=ALL.get)
def test_largest_varint_is_rejected_only_for_bounded_parameters(evil_is, name):
    largest = (name, encode_uint_var(UINT_VAR_MAX))
    outcome = handshake(evil_is, lambda pairs: packed([*without(pairs, name), largest]))
    if name in BOUNDED:
        assert_rejected(outcome)
    else:
        outcome.assert_up()


@pytest.mark.parametrize("evil_is", ROLES)
@pytest.mark.parametrize("name", OTHERS, ids=ALL.get)
def test_value_of_255_bytes_is_rejected(evil_is, name):
    value = os.urandom(255)
    assert_rejected(
        handshake(evil_is, lambda pairs: packed([*without(pairs, name), (name, value)]))
    )


@pytest.mark.parametrize("name", ACCEPTOR_ONLY, ids=ALL.get)
def test_dialer_cannot_send_acceptor_only_parameters(name):
    value = value_of(name)
    assert_rejected(
        handshake("dialer", lambda pairs: packed([*without(pairs, name), (name, value)]))
    )


@pytest.mark.parametrize("evil_is", ROLES)
@pytest.mark.parametrize(
    ("name", "value", "good"),
    [
        (0x03, 1_199, False),
        (0x03, 1_200, True),
        (0x08, 2**60 + 1, False),
        (0x08, 2**60, True),
        (0x09, 2**60 + 1, False),
        (0x09, 2**60, True),
        (0x0A, 21, False),
        (0x0A, 20, True),
        (0x0B, 101, False),
        (0x0B, 100, True),
        (0x0E, 1, False),
        (0x0E, 2, True),
        (0x20, 1_199, False),
        (0x20, 1_200, True),
    ],
)
def test_integer_bounds_are_exact(evil_is, name, value, good):
    pair = (name, encode_uint_var(value))
    outcome = handshake(evil_is, lambda pairs: packed([*without(pairs, name), pair]))
    if good:
        outcome.assert_up()
    else:
        assert_rejected(outcome)


@pytest.mark.parametrize(
    ("evil_is", "name"), [("dialer", 0x0F), ("acceptor", 0x0F), ("acceptor", 0x00)]
)
@pytest.mark.parametrize("present", [True, False], ids=["different", "missing"])
def test_connection_id_parameters_must_match_the_packets(evil_is, name, present):
    """Section 7.3: they authenticate the connection IDs of the first packets."""
    another = [(name, b"somebody")] if present else []
    assert_rejected(handshake(evil_is, lambda pairs: packed([*without(pairs, name), *another])))


def test_retry_source_id_without_a_retry_is_rejected():
    assert_rejected(handshake("acceptor", lambda pairs: packed([*pairs, (0x10, b"somebody")])))


@pytest.mark.parametrize("name", [0x02, 0x0D], ids=ALL.get)
def test_acceptor_only_parameters_are_accepted_without_migration(name):
    outcome = handshake(
        "acceptor", lambda pairs: packed([*without(pairs, name), (name, value_of(name))])
    )
    outcome.assert_up()
    # The dialer stays at the dialed address, as section 9.6 allows.
    assert outcome.handshake._remote_preferred_address is None
    assert len(outcome.handshake._network_paths) == 1


@pytest.mark.parametrize("evil_is", ROLES)
@pytest.mark.parametrize("name", [0x1B, 0x1234, UINT_VAR_MAX])
@pytest.mark.parametrize("size", [0, 1_000])
def test_unknown_parameter_is_ignored(evil_is, name, size):
    """Section 7.4.2: identifiers of the form 31 N + 27 are reserved to exercise this."""
    handshake(evil_is, lambda pairs: packed([*pairs, (name, bytes(size))])).assert_up()


@pytest.mark.parametrize("evil_is", ROLES)
def test_empty_parameters_are_rejected(evil_is):
    assert_rejected(handshake(evil_is, lambda pairs: b""))


@pytest.mark.threat("unauthenticated")
@pytest.mark.parametrize("evil_is", ROLES)
@pytest.mark.parametrize("seed", rest_slow(range(0, 20, 2), quick=3))
def test_random_bytes_are_rejected_and_raise_nothing(evil_is, seed):
    """A peer sends random bytes as its transport parameters. The handshake fails, and no exception
    escapes.
    """
    junk = os.urandom(1 + seed * 10)
    outcome = handshake(evil_is, lambda pairs: junk)
    assert outcome.ours.peer_id is None
    assert outcome.ours.ended
