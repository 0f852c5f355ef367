"""Explains in words why a certificate was rejected, and what to do. identity.py has the rules."""

import datetime
from collections.abc import Sequence
from typing import TypeVar

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID

from plumtree_quic.errors import ConfigError
from plumtree_quic.ids import NodeId
from plumtree_quic.security.identity import (
    CLOCK_IS_WRONG,
    Alert,
    CheckFailed,
    is_issued_by,
    is_strong,
    may_issue_nodes,
)

NEW_CERT = "issue a new one (for development: plumtree-quic certs --force NAME)"
_NEW_CERT_WITH = f"{NEW_CERT} with"

_STEP_KEY, _STEP_DATES, _STEP_IDENTITY = 5, 8, 10
# The steps of identity.py's CHECKS.

_Extension = TypeVar("_Extension", bound=x509.ExtensionType)


def explain(
    failed: CheckFailed,
    leaf: x509.Certificate,
    chain: Sequence[x509.Certificate],
    anchors: Sequence[x509.Certificate],
    *,
    cert_name: str,
    ca_name: str,
) -> str:
    """Return one sentence that says what is wrong with `leaf`, and what to do.

    Args:
        failed: the error of the step that failed.
        leaf, chain, anchors: the certificates that were checked.
        cert_name, ca_name: the names of the files, or whatever the caller calls them.
    """
    text: str | None = None
    if failed.step == _STEP_KEY:
        text = _about_key(failed, leaf, chain)
    elif failed.step == _STEP_DATES:
        text = _about_dates(failed, leaf)
    elif failed.step == _STEP_IDENTITY:
        text = _about_identity(leaf)
    elif failed.alert == Alert.UNKNOWN_CA:
        text = _about_chain(leaf, chain, anchors, ca_name, failed.detail)
    else:
        text = _about_usages(leaf)
    if text is None:
        text = f"would be refused by every peer: {failed.reason}; {NEW_CERT}"
    return f"{cert_name} {text}"


def _about_key(
    failed: CheckFailed, leaf: x509.Certificate, chain: Sequence[x509.Certificate]
) -> str:
    if failed.reason.startswith("issuer"):
        kinds = ", ".join(describe_key(public_key_of(each)) for each in chain)
        return (
            f"is followed by an intermediate whose key is not allowed ({kinds}); allowed are EC "
            "up to P-521, Ed25519 and RSA of 2048 to 4096 bits"
        )
    return (
        f"has a key of kind {describe_key(public_key_of(leaf))}; allowed are P-256, P-384, P-521, "
        f"Ed25519 and RSA of 2048 to 4096 bits; {NEW_CERT}"
    )


def describe_key(public_key: object) -> str:
    """Return the kind and the size of a public key."""
    if isinstance(public_key, ec.EllipticCurvePublicKey):
        curve = public_key.curve.name
        return {"secp256r1": "P-256", "secp384r1": "P-384", "secp521r1": "P-521"}.get(curve, curve)
    if isinstance(public_key, rsa.RSAPublicKey):
        exponent = public_key.public_numbers().e
        odd = f" with an exponent of {exponent.bit_length()} bits" if exponent > 1 << 32 else ""
        return f"RSA {public_key.key_size}{odd}"
    if public_key is None:
        return "unknown"
    return type(public_key).__name__.removesuffix("PublicKey")


def _about_dates(failed: CheckFailed, leaf: x509.Certificate) -> str:
    now = datetime.datetime.now(datetime.UTC)
    if failed.reason == CLOCK_IS_WRONG:
        return (
            f"cannot be judged: this machine's clock says {_utc(now)}, which is before this "
            "release was made; correct the clock"
        )
    fix = f"this machine's clock says {_utc(now)}: correct the clock, or {NEW_CERT}"
    if now < leaf.not_valid_before_utc:
        return f"is not valid before {_utc(leaf.not_valid_before_utc)}; {fix}"
    return f"expired at {_utc(leaf.not_valid_after_utc)}; {fix}"


def _utc(moment: datetime.datetime) -> str:
    return f"{moment:%Y-%m-%d %H:%M:%S} UTC"


def _about_usages(leaf: x509.Certificate) -> str | None:
    if is_ca(leaf):
        return f"is a CA certificate (CA:TRUE) and cannot be a node's; {NEW_CERT}"
    usages = extension_of(leaf, x509.ExtendedKeyUsage)
    lacking = [
        name
        for name, oid in (
            ("serverAuth", ExtendedKeyUsageOID.SERVER_AUTH),
            ("clientAuth", ExtendedKeyUsageOID.CLIENT_AUTH),
        )
        if usages is not None and oid not in usages
    ]
    if lacking:
        return (
            f"lacks the extended key usage {' and '.join(lacking)}; a node both dials and "
            f"accepts: {_NEW_CERT_WITH} extendedKeyUsage=serverAuth,clientAuth, or without any"
        )
    usage = extension_of(leaf, x509.KeyUsage)
    if usage is None or not usage.digital_signature:
        return (
            "lacks the key usage digitalSignature, which X509-SVID (section 4.3) asks for; "
            f"{_NEW_CERT_WITH} keyUsage=critical,digitalSignature"
        )
    if usage.key_cert_sign or usage.crl_sign:
        return (
            "has a CA's key usage (keyCertSign or cRLSign) and is not a node's; "
            f"{_NEW_CERT_WITH} keyUsage=critical,digitalSignature"
        )
    return None


def _about_identity(leaf: x509.Certificate) -> str:
    uris = uris_of(leaf)
    shape = "spiffe://<trust-domain>/<path>"
    if not uris:
        return f"names no node: its subjectAltName needs exactly one URI, {shape}; {NEW_CERT}"
    if len(uris) > 1:
        shown = ", ".join(ascii(each)[:80] for each in uris[:4])
        return f"names {len(uris)} URIs ({shown}); exactly one is allowed; {NEW_CERT}"
    try:
        node_id = NodeId.parse(uris[0])
    except ConfigError as error:
        return f"names no node: {error}; {NEW_CERT}"
    if node_id.instance:
        return f"names an instance ({node_id}), but it is for all of them; {NEW_CERT}"
    return (
        f"is of trust domain {node_id.trust_domain!r}, not the one that trust_domain asks for; "
        "use a certificate of that domain or correct trust_domain"
    )


def public_key_of(cert: x509.Certificate) -> object:
    """Return the public key of `cert`, or None if its kind or its bytes are unknown."""
    try:
        return cert.public_key()
    except (ValueError, UnsupportedAlgorithm):
        return None


def uris_of(cert: x509.Certificate) -> list[str]:
    """Return all URIs in the subjectAltName of `cert`."""
    names = extension_of(cert, x509.SubjectAlternativeName)
    return [] if names is None else names.get_values_for_type(x509.UniformResourceIdentifier)


def extension_of(
    cert: x509.Certificate | x509.CertificateRevocationList, kind: type[_Extension]
) -> _Extension | None:
    """Return the extension of that kind, or None if it is missing or malformed."""
    try:
        return cert.extensions.get_extension_for_class(kind).value
    except (x509.ExtensionNotFound, x509.DuplicateExtension, ValueError):
        return None


def is_ca(cert: x509.Certificate) -> bool:
    """Whether a certificate says that it is a CA's."""
    constraints = extension_of(cert, x509.BasicConstraints)
    return constraints is not None and constraints.ca


def _about_chain(
    leaf: x509.Certificate,
    chain: Sequence[x509.Certificate],
    anchors: Sequence[x509.Certificate],
    ca_name: str,
    reason: str,
) -> str:
    """Return why no path leads from `leaf` to a trusted CA, following the issuers as far as
    possible.

    reason: that of the verifier.
    """
    below, rest = leaf, list(chain)
    path = [leaf]
    while True:
        try:
            algorithm = below.signature_hash_algorithm
        except UnsupportedAlgorithm:
            return f"was signed with an algorithm that is not known here; {NEW_CERT}"
        who = "" if below is leaf else f"came through {_name(below.subject)}, which "
        if isinstance(algorithm, hashes.SHA1 | hashes.MD5):
            return f"{who}was signed with {algorithm.name.upper()}; {NEW_CERT}, with SHA-256"
        named = [each for each in (*anchors, *rest) if each.subject == below.issuer]
        issuer = next((each for each in named if is_issued_by(below, each)), None)
        if issuer is None:
            if named:
                return (
                    f"{who}names {_name(below.issuer)} as its issuer, but that CA in {ca_name} "
                    "has another key: they come from different CAs of one name; use the "
                    f"certificate's own CA as ca_path, or {NEW_CERT}"
                )
            if below.subject == below.issuer:
                return f"{who}is signed by itself, not by a CA of {ca_name}; {NEW_CERT}"
            held = ", ".join(_name(each.subject) for each in anchors[:4])
            return (
                f"{who}was issued by {_name(below.issuer)}, which is not in {ca_name} (it holds "
                f"{held}); use that CA as ca_path, add missing intermediates, or {NEW_CERT}"
            )
        flaw = _flaw_of_ca(issuer)
        if flaw is not None:
            where = f"{ca_name}: " if issuer in anchors else ""
            return f"does not count: its CA {where}{_name(issuer.subject)} {flaw}"
        path.append(issuer)
        if issuer in anchors or issuer not in rest:
            return _about_path(path, ca_name, reason)
        below = issuer
        rest.remove(issuer)


def _about_path(path: Sequence[x509.Certificate], ca_name: str, reason: str) -> str:
    """Return what forbids a path whose signatures and dates are valid."""
    leaf, *issuers = path
    for each in path:
        unknown = [
            extension.oid.dotted_string
            for extension in each.extensions
            if extension.critical and isinstance(extension.value, x509.UnrecognizedExtension)
        ]
        if unknown:
            whose = "" if each is leaf else f"does not count: its CA {_name(each.subject)} "
            return (
                f"{whose}has a critical extension that is not known here ({', '.join(unknown)}), "
                "so it must be refused (RFC 5280, section 4.2); issue it without, or not critical"
            )
    for above, ca in enumerate(issuers):
        constraints = extension_of(ca, x509.BasicConstraints)
        allowed = None if constraints is None else constraints.path_length
        if allowed is not None and above > allowed:
            return (
                f"has {above} intermediates below {_name(ca.subject)}, whose pathLenConstraint "
                f"allows {allowed}; issue it from a CA further up, or make that CA with "
                f"pathlen:{above}"
            )
    limited = [ca for ca in issuers if extension_of(ca, x509.NameConstraints) is not None]
    if limited and ("subtree" in reason or "constraint" in reason):
        return _about_constraints(leaf, limited)
    return f"does not chain to {ca_name}: {reason}; {NEW_CERT}"


def _about_constraints(leaf: x509.Certificate, limited: Sequence[x509.Certificate]) -> str:
    names = extension_of(leaf, x509.SubjectAlternativeName)
    shown = ", ".join(_shown(each) for each in names or ()) or "no name"
    rules = []
    for ca in limited:
        constraints = extension_of(ca, x509.NameConstraints)
        assert constraints is not None
        trees = [f"permitted;{_shown(each)}" for each in constraints.permitted_subtrees or ()]
        trees += [f"excluded;{_shown(each)}" for each in constraints.excluded_subtrees or ()]
        rules.append(f"{_name(ca.subject)} has {', '.join(trees)}")
    (uri, *_) = uris_of(leaf) or ["spiffe://TRUST-DOMAIN/"]
    domain = uri.removeprefix("spiffe://").partition("/")[0]
    return (
        f"names {shown}, which the name constraints of its CA forbid ({' and '.join(rules)}); "
        "issue it from a CA that may name it, or make the CA with "
        f"nameConstraints=critical,permitted;URI:{ascii(domain)[1:-1]}"
    )


def _shown(name: x509.GeneralName) -> str:
    kinds = {x509.UniformResourceIdentifier: "URI", x509.DNSName: "DNS", x509.RFC822Name: "email"}
    kind = kinds.get(type(name), type(name).__name__)
    return f"{kind}:{ascii(str(name.value))[1:-1][:80]}"


def _flaw_of_ca(cert: x509.Certificate) -> str | None:
    now = datetime.datetime.now(datetime.UTC)
    if now >= cert.not_valid_after_utc:
        return (
            f"expired at {_utc(cert.not_valid_after_utc)}, and this machine's clock says "
            f"{_utc(now)}; correct the clock, or make a new CA"
        )
    if now < cert.not_valid_before_utc:
        return (
            f"is not valid before {_utc(cert.not_valid_before_utc)}, and this machine's clock "
            f"says {_utc(now)}; correct the clock"
        )
    if not is_ca(cert):
        return "is not a CA certificate (CA:TRUE); give the CA's own certificate as ca_path"
    usage = extension_of(cert, x509.KeyUsage)
    if usage is not None and not usage.key_cert_sign:
        return (
            "has a keyUsage without keyCertSign (RFC 5280, section 4.2.1.3); make the CA with "
            "keyUsage=critical,keyCertSign,cRLSign"
        )
    if not may_issue_nodes(cert):
        return (
            "is for something else by its extendedKeyUsage; issue from a CA without that "
            "extension, or with clientAuth and serverAuth in it"
        )
    if not is_strong(public_key_of(cert)):
        return (
            f"has a key of kind {describe_key(public_key_of(cert))}; a CA needs EC up to P-521, "
            "Ed25519 or RSA of at least 2048 bits"
        )
    return None


def _name(name: x509.Name) -> str:
    """Return a subject for people, escaped and shortened, because a certificate may contain any
    text.
    """
    return ascii(name.rfc4514_string())[:100]
