"""A Retry token validates one address, once, for ten seconds."""

import os

import pytest
from aioquic.buffer import Buffer
from aioquic.quic.packet import get_retry_integrity_tag, pull_quic_header

from plumtree_quic.net.accept import retry as retry_module
from plumtree_quic.net.accept.retry import (
    KEY_LIFETIME_S,
    TOKEN_HEADER,
    TOKEN_LIFETIME_S,
    RetryTokens,
)

pytestmark = pytest.mark.aioquic

ADDRESS = ("192.0.2.7", 7946)
ORIGINAL, SOURCE, NEXT = b"o" * 8, b"s" * 8, b"n" * 8


def retry(tokens, *, address=ADDRESS, original=ORIGINAL, now=0.0):
    return tokens.make_retry(
        address, destination_cid=original, source_cid=SOURCE, retry_cid=NEXT, now=now
    )


def token_of(datagram):
    return pull_quic_header(Buffer(data=datagram), host_cid_length=8).token


def new_token(tokens, **options):
    return token_of(retry(tokens, **options))


def test_retry_packet_is_well_formed():
    datagram = retry(RetryTokens(0.0))
    header = pull_quic_header(Buffer(data=datagram), host_cid_length=8)
    assert header.packet_type.name == "RETRY"
    assert (header.source_cid, header.destination_cid) == (NEXT, SOURCE)
    tag = get_retry_integrity_tag(datagram[:-16], ORIGINAL, version=1)
    assert datagram[-16:] == tag


def test_valid_token_returns_the_original_connection_id():
    tokens = RetryTokens(0.0)
    for original in (b"12345678", b"x" * 20):
        token = new_token(tokens, original=original)
        assert tokens.check(token, ADDRESS, NEXT, 1.0) == original


def test_retry_is_much_smaller_than_an_initial():
    assert len(retry(RetryTokens(0.0), original=b"x" * 20)) < 1_200 / 6


@pytest.mark.parametrize(
    ("age_s", "good"), [(0.0, True), (10.0, True), (10.01, False), (11, False)]
)
def test_token_is_valid_for_ten_seconds(age_s, good):
    tokens = RetryTokens(100.0)
    token = new_token(tokens, now=100.0)
    assert (tokens.check(token, ADDRESS, NEXT, 100.0 + age_s) is not None) is good


def test_token_from_the_future_is_rejected():
    tokens = RetryTokens(100.0)
    assert tokens.check(new_token(tokens, now=101.0), ADDRESS, NEXT, 100.0) is None


@pytest.mark.parametrize("other", [("192.0.2.8", 7946), ("192.0.2.7", 7947), ("192.0.2.77", 946)])
def test_token_from_another_address_is_rejected(other):
    tokens = RetryTokens(0.0)
    assert tokens.check(new_token(tokens), other, NEXT, 1.0) is None


def test_token_for_another_connection_id_is_rejected():
    tokens = RetryTokens(0.0)
    for other in (ORIGINAL, SOURCE, b"n" * 7, b"n" * 9, b""):
        assert tokens.check(new_token(tokens), ADDRESS, other, 1.0) is None


def test_another_nodes_token_is_rejected():
    assert RetryTokens(0.0).check(new_token(RetryTokens(0.0)), ADDRESS, NEXT, 1.0) is None


def test_junk_of_any_length_is_rejected():
    tokens = RetryTokens(0.0)
    for size in range(257):
        assert tokens.check(os.urandom(size), ADDRESS, NEXT, 1.0) is None


def test_modified_or_truncated_token_is_rejected():
    tokens = RetryTokens(0.0)
    token = new_token(tokens)
    for at in range(len(token)):
        changed = bytearray(token)
        changed[at] ^= 1
        assert tokens.check(bytes(changed), ADDRESS, NEXT, 1.0) is None
        assert tokens.check(token[:at], ADDRESS, NEXT, 1.0) is None
    assert tokens.check(token + b"\0", ADDRESS, NEXT, 1.0) is None


def test_token_survives_a_key_rotation():
    tokens = RetryTokens(0.0)
    before = new_token(tokens, now=KEY_LIFETIME_S - 0.5)
    new_token(tokens, now=KEY_LIFETIME_S + 0.5)
    assert tokens.check(before, ADDRESS, NEXT, KEY_LIFETIME_S + 1.0) == ORIGINAL


def test_token_forged_with_a_retired_key_is_rejected():
    """A stolen key can forge any timestamp, but is useless after two rotations."""
    tokens = RetryTokens(0.0)
    stolen = tokens._key
    new_token(tokens, now=KEY_LIFETIME_S)
    new_token(tokens, now=2 * KEY_LIFETIME_S)
    now = 2 * KEY_LIFETIME_S + 1.0
    nonce = os.urandom(12)
    associated_data = f"{ADDRESS[0]}\n{ADDRESS[1]}\n".encode() + NEXT
    forged = nonce + stolen.encrypt(
        nonce, TOKEN_HEADER.pack(now, 1_200) + ORIGINAL, associated_data
    )
    assert tokens.check(forged, ADDRESS, NEXT, now) is None


def test_key_idle_for_two_lifetimes_is_discarded():
    tokens = RetryTokens(0.0)
    new_token(tokens, now=0.0)
    new_token(tokens, now=2 * KEY_LIFETIME_S)
    assert tokens._previous_key is None


def test_no_two_tokens_are_the_same():
    tokens = RetryTokens(0.0)
    assert len({new_token(tokens) for _ in range(200)}) == 200


def test_issuing_tokens_keeps_no_state():
    tokens = RetryTokens(0.0)
    names = set(vars(tokens))
    for number in range(1_000):
        new_token(tokens, address=("192.0.2.9", number))
    assert set(vars(tokens)) == names
    containers = [each for each in vars(tokens).values() if isinstance(each, dict | list | set)]
    assert containers == [{}]


def test_token_fits_the_filter_limit():
    assert len(new_token(RetryTokens(0.0), original=b"x" * 20)) <= 256
    assert TOKEN_LIFETIME_S < KEY_LIFETIME_S


def test_spent_token_is_rejected_and_others_stay_valid():
    tokens = RetryTokens(0.0)
    token, other = new_token(tokens), new_token(tokens)
    tokens.spend(token, 1.0)
    assert tokens.check(token, ADDRESS, NEXT, 1.0) is None
    assert tokens.check(other, ADDRESS, NEXT, 1.0) == ORIGINAL


def test_spent_tokens_are_bounded_in_age_and_number(monkeypatch):
    tokens = RetryTokens(0.0)
    for number in range(100):
        tokens.spend(b"%012d" % number, float(number))
    assert len(tokens._spent) == TOKEN_LIFETIME_S + 1
    monkeypatch.setattr(retry_module, "MAX_SPENT_TOKENS", 5)
    for number in range(100, 120):
        tokens.spend(b"%012d" % number, 99.0)
    assert len(tokens._spent) == 5
