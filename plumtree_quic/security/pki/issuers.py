"""Determines which CA issued a certificate or a CRL.

The issuer is identified by its signature. Names only narrow the search, and are normalized first
because tools encode the same name in different ASN.1 string types.
"""

import functools
from collections.abc import Sequence

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa
from cryptography.hazmat.primitives.asymmetric.utils import Prehashed
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from plumtree_quic.security.pki.cert_fields import attributes_of

# The maximum number of verification results (one per CA) that a `Signature` caches.
MAX_CACHED_RESULTS = 1_024

CaId = tuple[object, bytes]
"""A CA's normalized subject and its key, which all versions of the CA share."""


class Signature:
    """The signature on a certificate or CRL, with the verification result cached per CA.

    The signed bytes are hashed once, in the constructor, so the cost of each verification does not
    depend on their size. Ed25519 is the exception, because it has no separate hash step.
    """

    def __init__(self, signed: x509.Certificate | x509.CertificateRevocationList) -> None:
        is_crl = isinstance(signed, x509.CertificateRevocationList)
        self._data: bytes = getattr(signed, f"tbs_{'certlist' if is_crl else 'certificate'}_bytes")
        self._signature = signed.signature
        self._parameters = signed.signature_algorithm_parameters
        self._hash = signed.signature_hash_algorithm
        self._results: dict[x509.Certificate, bool] = {}
        if self._hash is not None:
            digest = hashes.Hash(self._hash)
            digest.update(self._data)
            self._data = digest.finalize()

    def is_signed_by(self, ca: x509.Certificate) -> bool:
        """Whether this signature verifies with the public key of `ca`."""
        result = self._results.get(ca)
        if result is None:
            if len(self._results) >= MAX_CACHED_RESULTS:
                self._results.clear()
            result = self._results[ca] = self._verify(ca)
        return result

    def _verify(self, ca: x509.Certificate) -> bool:
        signature = self._signature
        data = self._data
        try:
            match ca.public_key(), self._hash, self._parameters:
                case ed25519.Ed25519PublicKey() as key, None, _:
                    key.verify(signature, data)
                case ec.EllipticCurvePublicKey() as key, hashes.HashAlgorithm() as algorithm, _:
                    key.verify(signature, data, ec.ECDSA(Prehashed(algorithm)))
                case (
                    rsa.RSAPublicKey() as key,
                    hashes.HashAlgorithm() as algorithm,
                    padding.AsymmetricPadding() as scheme,
                ):
                    key.verify(signature, data, scheme, Prehashed(algorithm))
                case _:
                    return False
        except InvalidSignature, UnsupportedAlgorithm, ValueError:
            return False
        return True


@functools.lru_cache(maxsize=4_096)
def normalize_name(name: x509.Name) -> tuple[object, ...]:
    """Return a comparison key that is equal for matching names (RFC 5280, section 7.1)."""
    return tuple(map(attributes_of, name.rdns))


@functools.lru_cache(maxsize=4_096)
def ca_id(ca: x509.Certificate) -> CaId:
    """Return what identifies the CA of which `ca` is a version."""
    try:
        key = ca.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    except UnsupportedAlgorithm, ValueError:
        key = ca.public_bytes(Encoding.DER)  # It can issue nothing, and has no other versions.
    return normalize_name(ca.subject), key


class IssuerIndex:
    """Finds a certificate's issuers among the trust anchors and the intermediates below them.

    An unauthenticated peer chooses `intermediates`. They are verified from the anchors downward,
    so nothing that it made up is ever used as an issuer or enters a cache.
    """

    def __init__(
        self, anchors: Sequence[x509.Certificate], intermediates: Sequence[x509.Certificate] = ()
    ) -> None:
        self.anchors, self._anchors_by_name = _index_anchors(tuple(anchors))
        self._intermediates: list[x509.Certificate] = []
        pending = [ca for ca in dict.fromkeys(intermediates) if ca not in self.anchors]
        while issued := [ca for ca in pending if _has_ca_flag(ca) and self.issuers_of(ca)]:
            self._intermediates += issued
            pending = [ca for ca in pending if ca not in issued]

    def issuers_of(self, certificate: x509.Certificate) -> list[x509.Certificate]:
        """Return every version of the CA that issued `certificate`. A root is its own issuer."""
        name = normalize_name.__wrapped__(certificate.issuer)
        candidates = [ca for ca in self._intermediates if ca_id(ca)[0] == name]
        candidates += self._anchors_by_name.get(name, ())
        return [ca for ca in candidates if _is_signed_by(certificate, ca)]

    def versions_in_file(self, ca: x509.Certificate) -> list[x509.Certificate]:
        """Return the trust anchors that are versions of `ca`."""
        namesakes = self._anchors_by_name.get(ca_id(ca)[0], ())
        return [anchor for anchor in namesakes if ca_id(anchor) == ca_id(ca)]


@functools.lru_cache(maxsize=16)
def _index_anchors(
    anchors: tuple[x509.Certificate, ...],
) -> tuple[frozenset[x509.Certificate], dict[object, list[x509.Certificate]]]:
    by_name: dict[object, list[x509.Certificate]] = {}
    for ca in dict.fromkeys(anchors):
        by_name.setdefault(normalize_name(ca.subject), []).append(ca)
    return frozenset(anchors), by_name


def _has_ca_flag(certificate: x509.Certificate) -> bool:
    try:
        return certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    except x509.ExtensionNotFound, x509.DuplicateExtension, ValueError:
        return False


def _is_signed_by(certificate: x509.Certificate, ca: x509.Certificate) -> bool:
    try:
        _verify_issuer(certificate, ca)
    except InvalidSignature, UnsupportedAlgorithm, ValueError:
        return False
    return True


@functools.lru_cache(maxsize=1_024)
def _verify_issuer(certificate: x509.Certificate, ca: x509.Certificate) -> None:
    """Raise unless `ca` signed `certificate`. Failures are therefore never cached."""
    if not Signature(certificate).is_signed_by(ca):
        raise InvalidSignature
