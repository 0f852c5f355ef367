"""Checks certificates step by step, and reads the NodeId that they prove.

Both sides of a handshake (net/engine/aioquic/tls.py) and the node's own credentials
(credentials.py) run these functions. The order of the steps and the alerts are part of the security
rules. A peer learns the alert and a fixed reason, never a detail.
"""

import datetime
import warnings
from collections.abc import Sequence
from types import NoneType

import attrs
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.utils import CryptographyDeprecationWarning
from cryptography.x509.oid import ExtendedKeyUsageOID

from plumtree_quic.errors import ConfigError
from plumtree_quic.ids import NodeId
from plumtree_quic.security.cert_path import NoPath, find_paths

CHAIN_CERTIFICATES_MAX = 4
"""A node's own certificate and three intermediates."""
CHAIN_BYTES_MAX = 16_384
RSA_BITS_MIN = 2048
RSA_BITS_MAX = 4096
RSA_EXPONENT_MAX = 1 << 32
"""Usual keys have 65537, old ones 3. With an exponent as long as the modulus a check takes 60 times
as long, and the owner of a certificate chooses it."""
OWN_IDENTITY = "that is our own identity"
"""The reason of step 12 when a peer has this node's own NodeId: the node dialled itself, or
somebody copied its key."""

UNREADABLE_KEY = "it cannot check our kind of key"
"""The reason of step 3 when the acceptor is of release 0.1.0, and this node has a P-521 key."""

CLOCK_IS_WRONG = "our own clock is wrong"
"""The reason of step 8 when this node's own clock cannot be right."""
CLOCK_FLOOR = datetime.datetime(2026, 1, 1, tzinfo=datetime.UTC)
"""This release did not exist before that day, so a clock with an earlier date has lost its time."""

_HASHES = (hashes.SHA256, hashes.SHA384, hashes.SHA512)
"""The hashes that a CA may sign with."""

# Accept a new certificate even if this clock is a little behind that of the CA.
NOT_BEFORE_GRACE = datetime.timedelta(seconds=60)


class Alert:
    """The TLS alert numbers (RFC 8446, section 6) of the check."""

    UNEXPECTED_MESSAGE = 10
    HANDSHAKE_FAILURE = 40
    BAD_CERTIFICATE = 42
    UNSUPPORTED_CERTIFICATE = 43
    CERTIFICATE_REVOKED = 44
    CERTIFICATE_EXPIRED = 45
    ILLEGAL_PARAMETER = 47
    UNKNOWN_CA = 48
    ACCESS_DENIED = 49
    DECODE_ERROR = 50
    DECRYPT_ERROR = 51
    INTERNAL_ERROR = 80
    CERTIFICATE_REQUIRED = 116
    NO_APPLICATION_PROTOCOL = 120


@attrs.frozen
class Check:
    """One step of the check. fix: what the owner of a rejected certificate can do."""

    step: int
    name: str
    fix: str


CHECKS: tuple[Check, ...] = (
    Check(1, "handshake messages are well-formed and in order", "is this a plumtree-quic node?"),
    Check(2, "application protocol and transport parameters", "is this a plumtree-quic node?"),
    Check(3, "the acceptor asks for our certificate", "the peer must require client certificates"),
    Check(4, "a certificate was sent and parses", "configure a certificate on the peer"),
    Check(5, "key type and size", "use P-256, P-384, P-521, Ed25519 or RSA of 2048 to 4096 bits"),
    Check(6, "signature scheme fits the key", "the peer's TLS stack signs with a wrong scheme"),
    Check(7, "the peer holds the private key", "the peer's key does not match its certificate"),
    Check(8, "validity dates", "issue a new certificate, or set the clock"),
    Check(9, "chain to our CA, and usages", "issue it from the same CA, with both usages"),
    Check(
        10,
        "exactly one identity in our trust domain",
        "issue it with one URI, spiffe://OUR-DOMAIN/PATH",
    ),
    Check(
        11,
        "not revoked",
        "issue a new certificate; with crl_on_stale 'closed', a CA may lack a current CRL instead",
    ),
    Check(12, "identity is the one meant, and admitted", "dial the right address, or admit it"),
    Check(13, "handshake finished with an identity", "is this a plumtree-quic node?"),
)
"""The steps in their order, as `plumtree-quic connect` prints them."""


class CheckFailed(Exception):
    """A step of the check failed.

    Attributes:
        step: its number in CHECKS.
        alert: the TLS alert for the peer.
        reason: a fixed ASCII text of at most 32 bytes, safe to send.
        detail: more, for this node's log. It may contain text of the peer, so escape it.
    """

    def __init__(self, step: int, alert: int, reason: str, detail: str = "") -> None:
        super().__init__(f"step {step}: {reason}" + (f" ({detail})" if detail else ""))
        self.step = step
        self.alert = alert
        self.reason = reason
        self.detail = detail


def parse_certificates(ders: Sequence[bytes]) -> list[x509.Certificate]:
    """Step 4: parse the certificates that a peer sent, leaf first.

    There may be four of them, with 16 KiB in all. The step rejects certificates that the parser
    only tolerates, such as one with a serial number below 1.

    Raises:
        CheckFailed: there is none, there are too many, or one does not parse.
    """
    if not ders:
        raise CheckFailed(4, Alert.CERTIFICATE_REQUIRED, "no certificate was sent")
    if len(ders) > CHAIN_CERTIFICATES_MAX or sum(map(len, ders)) > CHAIN_BYTES_MAX:
        raise CheckFailed(4, Alert.BAD_CERTIFICATE, "certificate list is too long")
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("error", CryptographyDeprecationWarning)
            certificates = [x509.load_der_x509_certificate(der) for der in ders]
            for each in certificates:
                # The parser reads extensions lazily. All of them must be readable.
                _ = each.extensions, each.not_valid_before_utc, each.not_valid_after_utc
    except (ValueError, TypeError, x509.DuplicateExtension, UnsupportedAlgorithm) as error:
        raise CheckFailed(4, Alert.BAD_CERTIFICATE, "certificate does not parse", str(error))
    except (CryptographyDeprecationWarning, x509.InvalidVersion) as error:
        raise CheckFailed(4, Alert.BAD_CERTIFICATE, "certificate is malformed", str(error))
    return certificates


def check_key(public_key: object) -> None:
    """Step 5 for a node's key: P-256, P-384, P-521, Ed25519 or RSA with 2048 to 4096 bits.

    Raises CheckFailed.

    It comes before any signature is checked, because a check with a huge RSA key takes much CPU.
    """
    match public_key:
        case ec.EllipticCurvePublicKey() if isinstance(
            public_key.curve, ec.SECP256R1 | ec.SECP384R1 | ec.SECP521R1
        ):
            return
        case ed25519.Ed25519PublicKey():
            return
        case rsa.RSAPublicKey() if _is_usual(public_key):
            return
    raise CheckFailed(5, Alert.UNSUPPORTED_CERTIFICATE, "key type or size", _describe(public_key))


def _is_usual(key: rsa.RSAPublicKey) -> bool:
    return (
        RSA_BITS_MIN <= key.key_size <= RSA_BITS_MAX and key.public_numbers().e <= RSA_EXPONENT_MAX
    )


def check_issuer_keys(chain: Sequence[x509.Certificate]) -> None:
    """Step 5 for the CAs that a peer sends: EC up to P-521, Ed25519 or RSA with 2048 to 4096 bits.

    Raises CheckFailed.
    """
    for cert in chain:
        key = public_key_of(cert)
        if not is_strong(key) or (isinstance(key, rsa.RSAPublicKey) and not _is_usual(key)):
            raise CheckFailed(
                5, Alert.UNSUPPORTED_CERTIFICATE, "issuer key type or size", _describe(key)
            )


def check_clock(now: datetime.datetime) -> None:
    """The first part of step 8: a clock that was set back would make expired certificates valid
    again.

    Raises:
        CheckFailed: `now` is before CLOCK_FLOOR; the reason is CLOCK_IS_WRONG.
    """
    if now < CLOCK_FLOOR:
        raise CheckFailed(8, Alert.CERTIFICATE_EXPIRED, CLOCK_IS_WRONG)


def check_chain(
    leaf: x509.Certificate,
    chain: Sequence[x509.Certificate],
    anchors: Sequence[x509.Certificate],
    now: datetime.datetime,
) -> list[x509.Certificate]:
    """Steps 5 (of the issuers), 8 and 9: dates, usages, and a path to a trusted CA.

    Return the path, leaf first, trusted CA last.

    Args:
        leaf: the node's certificate. Its key has been checked.
        chain: the intermediates that the peer sent.
        anchors: the trusted CA certificates.
        now: the wall clock, with a time zone.

    Raises:
        CheckFailed: a step failed.
    """
    check_issuer_keys(chain)
    if now > leaf.not_valid_after_utc:
        raise CheckFailed(8, Alert.CERTIFICATE_EXPIRED, "certificate expired")
    # Subtract dates here: Python has no date one minute before the year 1.
    if leaf.not_valid_before_utc - now > NOT_BEFORE_GRACE:
        raise CheckFailed(8, Alert.CERTIFICATE_EXPIRED, "certificate not yet valid")
    try:
        _check_usages(leaf)
    except (ValueError, x509.DuplicateExtension) as error:
        raise CheckFailed(9, Alert.BAD_CERTIFICATE, "extensions do not parse", str(error))
    flaw = ""
    try:
        for path in find_paths(leaf, chain, anchors, max(now, leaf.not_valid_before_utc)):
            flaw = _flaw_of(path)
            if not flaw:
                return path
    except (NoPath, ValueError, UnsupportedAlgorithm) as error:
        flaw = flaw or str(error)
    raise CheckFailed(9, Alert.UNKNOWN_CA, "no path to a trusted CA", flaw)


def _flaw_of(path: Sequence[x509.Certificate]) -> str:
    """Return what is wrong with a path that OpenSSL accepts, or "". OpenSSL checks neither key
    strength nor purpose.
    """
    *signed, anchor = path
    for each in signed:
        # Ed25519 has a built-in hash.
        if not isinstance(each.signature_hash_algorithm, (*_HASHES, NoneType)):
            return f"signed with {each.signature_hash_algorithm.name}"
    if not is_strong(public_key_of(anchor)):
        return f"the CA's key is {_describe(public_key_of(anchor))}"
    return "" if all(map(may_issue_nodes, path[1:])) else "a CA on the path is not for TLS clients"


def is_strong(ca_key: object) -> bool:
    """Whether a CA's key is strong enough to sign certificates of nodes."""
    match ca_key:
        case ec.EllipticCurvePublicKey():
            return isinstance(ca_key.curve, ec.SECP256R1 | ec.SECP384R1 | ec.SECP521R1)
        case rsa.RSAPublicKey():
            return ca_key.key_size >= RSA_BITS_MIN
    return isinstance(ca_key, ed25519.Ed25519PublicKey)


def may_issue_nodes(ca: x509.Certificate) -> bool:
    """Whether a CA's extensions allow it to sign certificates of nodes.

    An extendedKeyUsage for something else, such as mail or code, does not.
    """
    extensions = ca.extensions
    try:
        if not extensions.get_extension_for_class(x509.BasicConstraints).value.ca:
            return False
        purposes = extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except x509.ExtensionNotFound as missing:
        return missing.oid == x509.ExtendedKeyUsage.oid
    return (
        ExtendedKeyUsageOID.CLIENT_AUTH in purposes
        or ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE in purposes
    )


def _check_usages(leaf: x509.Certificate) -> None:
    extensions = leaf.extensions
    try:
        if extensions.get_extension_for_class(x509.BasicConstraints).value.ca:
            raise CheckFailed(9, Alert.BAD_CERTIFICATE, "a CA is not a node")
    except x509.ExtensionNotFound:
        pass  # an end entity may leave it out (RFC 5280, section 4.2.1.9)
    try:
        usage = extensions.get_extension_for_class(x509.KeyUsage).value
    except x509.ExtensionNotFound:
        raise CheckFailed(9, Alert.UNSUPPORTED_CERTIFICATE, "key usage is missing")
    if not usage.digital_signature or usage.key_cert_sign or usage.crl_sign:
        raise CheckFailed(9, Alert.UNSUPPORTED_CERTIFICATE, "key usage does not fit a node")
    try:
        purposes = extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except x509.ExtensionNotFound:
        return  # without it a key is for everything (X509-SVID, section 4.4)
    for purpose, name in (
        (ExtendedKeyUsageOID.SERVER_AUTH, "serverAuth is missing"),
        (ExtendedKeyUsageOID.CLIENT_AUTH, "clientAuth is missing"),
    ):
        if purpose not in purposes:
            raise CheckFailed(9, Alert.UNSUPPORTED_CERTIFICATE, name)


def parse_identity(leaf: x509.Certificate, trust_domain: str | None) -> NodeId:
    """Step 10: return the only URI in the subjectAltName, as a NodeId of `trust_domain`.

    trust_domain: None accepts any domain, for the node's own certificate, which defines it.

    Raises:
        CheckFailed: there is no URI or more than one, it is no well-formed identity, or it belongs
            to another trust domain.
    """
    try:
        names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    except x509.ExtensionNotFound:
        raise CheckFailed(10, Alert.BAD_CERTIFICATE, "no identity (URI SAN)")
    except (ValueError, x509.DuplicateExtension) as error:
        raise CheckFailed(10, Alert.BAD_CERTIFICATE, "subjectAltName does not parse", str(error))
    if not uris:
        raise CheckFailed(10, Alert.BAD_CERTIFICATE, "no identity (URI SAN)")
    if len(uris) > 1:
        raise CheckFailed(10, Alert.BAD_CERTIFICATE, "several identities (URI SANs)")
    try:
        node_id = NodeId.parse(uris[0])
    except ConfigError as error:
        raise CheckFailed(10, Alert.BAD_CERTIFICATE, "identity is malformed", str(error))
    if node_id.instance:
        raise CheckFailed(10, Alert.BAD_CERTIFICATE, "identity names an instance", uris[0])
    if trust_domain is not None and node_id.trust_domain != trust_domain:
        raise CheckFailed(
            10, Alert.BAD_CERTIFICATE, "identity of another domain", node_id.trust_domain
        )
    return node_id


def check_meant(node_id: NodeId, own: NodeId | None, expected: NodeId | None) -> None:
    """The first half of step 12: the peer is not this node itself, and it is the node that was
    dialled.

    own: this node's identity; None if other processes may have it, too.
    expected: None if any node may answer. Its instance name is compared later, with the hello.

    Raises:
        CheckFailed: for this node's own NodeId, the reason is OWN_IDENTITY.
    """
    if node_id == own:
        raise CheckFailed(12, Alert.ACCESS_DENIED, OWN_IDENTITY)
    if expected is not None and node_id != expected.identity:
        raise CheckFailed(12, Alert.ACCESS_DENIED, "not the identity we dialled", node_id)


def is_issued_by(cert: x509.Certificate, issuer: x509.Certificate) -> bool:
    """Whether `issuer` has the name and the key that signed `cert`. A root issues itself."""
    if cert.issuer != issuer.subject:
        return False
    try:
        cert.verify_directly_issued_by(issuer)
    except (InvalidSignature, UnsupportedAlgorithm, TypeError, ValueError):
        return False
    return True


def public_key_of(cert: x509.Certificate) -> object:
    """Return the public key of `cert`, or the parser's error for an unknown kind, which `check_key`
    rejects.
    """
    try:
        return cert.public_key()
    except (ValueError, UnsupportedAlgorithm) as error:
        return error


def _describe(public_key: object) -> str:
    match public_key:
        case ec.EllipticCurvePublicKey():
            return public_key.curve.name
        case rsa.RSAPublicKey():
            exponent = public_key.public_numbers().e.bit_length()
            return f"RSA {public_key.key_size}, exponent of {exponent} bits"
    return type(public_key).__name__.lstrip("_")
