"""Rewriting the signature on a denied certificate does not get it past the deny list."""

import itertools

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.utils import (
    decode_dss_signature,
    encode_dss_signature,
)
from cryptography.hazmat.primitives.serialization import Encoding

from plumtree_quic.ids import NodeId
from plumtree_quic.security.policy import Policy
from tests.rigs.pki import Pki
from tests.security.test_signatures import ORDERS

ME = NodeId("spiffe://test/node/me")
ALLOW_ALL = '[[allow]]\nidentities = ["/node/*"]\nmay = ["join", "relay", "publish"]\n'


def is_denied(presented, *, listed):
    fingerprint = listed.fingerprint(hashes.SHA256()).hex()
    text = f'{ALLOW_ALL}[deny_certificates]\nsha256 = ["{fingerprint}"]\n'
    return Policy.from_toml(text, "policy.toml", ME).denies([presented], ME)


def bit_string(content):
    length = len(content) + 1
    prefix = b"" if length < 128 else b"\x81" if length < 256 else b"\x82\x01"
    return b"\x03" + prefix + bytes((length % 256, 0)) + content


def with_signature(cert, signature):
    body = cert.public_bytes(Encoding.DER)[4:]
    body = body.replace(bit_string(cert.signature), bit_string(signature))
    return x509.load_der_x509_certificate(b"\x30\x82" + len(body).to_bytes(2) + body)


def check_both_are_denied(pki, issued, rewritten):
    assert rewritten != issued
    rewritten.verify_directly_issued_by(pki.ca.cert)
    assert is_denied(rewritten, listed=issued)
    assert is_denied(issued, listed=rewritten)
    assert not is_denied(pki.node("a").cert, listed=issued)


@pytest.mark.parametrize("key_type", ["p256", "p384", "p521"])
def test_certificate_with_a_negated_ecdsa_signature_stays_denied(key_type):
    pki = Pki(key_type=key_type)
    issued = pki.node("a").cert
    r, s = decode_dss_signature(issued.signature)
    negated = encode_dss_signature(r, ORDERS[key_type] - s)
    check_both_are_denied(pki, issued, with_signature(issued, negated))


@pytest.mark.slow
def test_certificate_with_a_shortened_rsa_signature_stays_denied():
    pki = Pki(key_type="rsa2048")
    certs = (pki.node("a", rsa_pss=True).cert for _ in itertools.count())
    issued = next(cert for cert in certs if cert.signature[0] == 0)
    check_both_are_denied(pki, issued, with_signature(issued, issued.signature[1:]))


@pytest.mark.parametrize("key_type", ["ed25519", "rsa2048"])
def test_certificate_whose_signature_has_one_form_is_denied(key_type):
    pki = Pki(key_type=key_type)
    issued = pki.node("a").cert
    assert is_denied(issued, listed=issued)
    assert not is_denied(pki.node("a").cert, listed=issued)
