"""The individual certificate checks, for cases that the handshake tests cannot reach."""

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from plumtree_quic.ids import NodeId
from plumtree_quic.security.pki.identity import (
    OWN_IDENTITY,
    CheckFailed,
    Step,
    check_chain,
    check_expected_peer,
    check_key,
    parse_certificates,
    parse_identity,
    public_key_of,
)
from tests.rigs.pki import Pki, make_key, utc

PKI = Pki("test")
A, B = NodeId("spiffe://test/node/a"), NodeId("spiffe://test/node/b")


def failure(check, *args):
    with pytest.raises(CheckFailed) as failed:
        check(*args)
    return failed.value.step, failed.value.alert


def duplicated_extension():
    spare = x509.UnrecognizedExtension(x509.ObjectIdentifier("2.5.29.99"), b"\x30\0")
    der = PKI.node("a", extensions=[(spare, False)]).der
    return x509.load_der_x509_certificate(
        der.replace(b"\x06\x03\x55\x1d\x63", b"\x06\x03\x55\x1d\x11")
    )


def test_checks_are_numbered_1_to_13_and_each_has_a_fix():
    assert list(Step) == list(range(1, 14))
    assert all(step.description and step.fix for step in Step)


def test_local_certificate_defines_the_trust_domain():
    assert parse_identity(PKI.node("a").cert, None) == A
    assert failure(parse_identity, PKI.node("a").cert, "other") == (10, 42)


def test_certificate_without_a_san_has_no_identity():
    assert failure(parse_identity, PKI.node("a", uris=()).cert, "test") == (10, 42)


def test_unparsable_extensions_are_a_bad_certificate_in_every_step():
    cert = duplicated_extension()
    assert failure(check_chain, cert, [], [PKI.ca.cert], utc()) == (9, 42)
    assert failure(parse_identity, cert, "test") == (10, 42)
    assert failure(parse_certificates, [cert.public_bytes(Encoding.DER)]) == (4, 42)


def test_expired_or_untrusted_chain_is_rejected():
    assert failure(check_chain, PKI.node("a").cert, [], [PKI.ca.cert], utc(days=5)) == (8, 45)
    assert failure(check_chain, PKI.node("a").cert, [], [Pki("x").ca.cert], utc()) == (9, 48)


@pytest.mark.threat("certificate")
def test_supported_keys_pass_and_unreadable_keys_fail():
    """P-256, P-384, P-521, Ed25519 and RSA keys are accepted. An unreadable key is rejected."""
    for kind in ("p256", "p384", "p521", "ed25519", "rsa"):
        check_key(make_key(kind).public_key())
    assert failure(check_key, ValueError("unreadable")) == (5, 43)
    assert public_key_of(PKI.ca.cert) == PKI.ca.key.public_key()


@pytest.mark.threat("certificate")
def test_large_rsa_exponent_is_rejected_in_leaf_and_issuer():
    """An RSA key with a huge exponent, which is expensive to verify, is rejected in a node's
    certificate and in its issuer's.
    """
    key = make_key("rsa-exponent").public_key()
    assert failure(check_key, key) == (5, 43)
    expensive = PKI.authority("dear", key_type="rsa-exponent")
    leaf = PKI.node("a", issuer=expensive)
    assert failure(check_chain, leaf.cert, leaf.chain, [PKI.ca.cert], utc()) == (5, 43)


@pytest.mark.parametrize("year", [b"0001", b"1940", b"9999"])
def test_extreme_years_fail_with_check_failed(year):
    # A fixed time, because the digits of 12:06:05 contain "2060" too.
    then = utc().replace(year=2060, month=1, day=1, hour=0, minute=0, second=0)
    der = PKI.node("a", not_before=then, not_after=then.replace(year=2061)).der
    der = der.replace(b"2060", year).replace(b"2061", year)
    (cert,) = parse_certificates([der])
    for when in (utc(), cert.not_valid_before_utc, cert.not_valid_after_utc):
        with pytest.raises(CheckFailed):
            check_chain(cert, [], [PKI.ca.cert], when)


def test_peer_must_be_the_expected_one_and_not_ourselves():
    check_expected_peer(B, A, None)
    check_expected_peer(B, A, B)
    assert failure(check_expected_peer, B, A, NodeId("spiffe://test/node/c")) == (12, 49)
    with pytest.raises(CheckFailed, match=OWN_IDENTITY):
        check_expected_peer(A, A, A)


def test_failure_names_its_step_and_keeps_detail_out_of_the_reason():
    failed = CheckFailed(Step.CHAIN, 48, "no path to a trusted CA", "peer text")
    assert str(failed) == "step 9: no path to a trusted CA (peer text)"
    assert failed.reason == "no path to a trusted CA"
