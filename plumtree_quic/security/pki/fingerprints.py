"""The fingerprints under which one certificate can appear.

A fingerprint covers the issuer's signature, and anyone can rewrite some signatures so that they
remain valid. The holder of a denied certificate must not escape the deny list that way.
"""

import hashlib

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.utils import (
    decode_dss_signature,
    encode_dss_signature,
)
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import SignatureAlgorithmOID

# The group orders of P-256, P-384 and P-521 (SEC 2, sections 2.4.2, 2.5.1 and 2.6.1).
_CURVE_ORDERS = (
    0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551,
    2**384 - 0x389CB27E0BC8D220A7E5F24DB74F58851313E695333AD68D,
    2**521 - 0x5AE79787C40D069948033FEB708F65A2FC44A36477663B851449048E16EC79BF7,
)
# One RSA signature in billions starts with more zero bytes than this.
_MAX_LEADING_ZEROS = 3
_DER_BIT_STRING = 0x03
_DER_SEQUENCE = 0x30


def fingerprints_of(certificate: x509.Certificate) -> set[bytes]:
    """Return the SHA-256 fingerprints of `certificate` with each form of its signature."""
    der = certificate.public_bytes(Encoding.DER)
    start = der.index(certificate.tbs_certificate_bytes)
    before_signature = der[start : -len(_encode_signature(certificate.signature))]
    variants = [
        _encode(_DER_SEQUENCE, before_signature + _encode_signature(signature))
        for signature in _equivalent_signatures(certificate)
    ]
    return {hashlib.sha256(variant).digest() for variant in (der, *variants)}


def _equivalent_signatures(certificate: x509.Certificate) -> list[bytes]:
    """Return the candidates. Without the issuer's key, some of them are invalid."""
    if certificate.signature_algorithm_oid == SignatureAlgorithmOID.RSASSA_PSS:
        # OpenSSL accepts such a signature with or without its leading zeros.
        shortest = certificate.signature.lstrip(b"\0")
        return [bytes(zeros) + shortest for zeros in range(_MAX_LEADING_ZEROS + 1)]
    try:
        r, s = decode_dss_signature(certificate.signature)
    except ValueError:
        return []  # Ed25519 and PKCS #1 v1.5 signatures have only one form
    # If the ECDSA signature (r, s) is valid, so is (r, -s).
    return [encode_dss_signature(r, order - s) for order in _CURVE_ORDERS if s < order]


def _encode_signature(signature: bytes) -> bytes:
    return _encode(_DER_BIT_STRING, b"\0" + signature)  # no unused bits


def _encode(tag: int, content: bytes) -> bytes:
    length = len(content)
    if length < 0x80:
        return bytes((tag, length)) + content
    length_bytes = length.to_bytes((length.bit_length() + 7) // 8)
    return bytes((tag, 0x80 | len(length_bytes))) + length_bytes + content
