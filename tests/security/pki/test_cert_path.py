"""Which certificates and CAs are accepted. Every place that validates them must agree."""

import datetime

import attrs
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes

from plumtree_quic import CredentialsError, QuicConfig
from plumtree_quic.cli.main import run
from plumtree_quic.security.cert_cache import CertificateCache
from plumtree_quic.security.pki import cert_path
from plumtree_quic.security.pki.identity import CheckFailed, check_chain
from plumtree_quic.security.signatures import key_id_of
from tests.rigs.handshakes import B, handshake_with
from tests.rigs.pki import ANY, CLIENT, SERVER, Pki, utc

MAIL = x509.ExtendedKeyUsageOID.EMAIL_PROTECTION
DEFAULT_PKI = Pki("test")


def uri_tree(host):
    return [x509.UniformResourceIdentifier(host)]


def limited_to(*permitted, excluded=None):
    constraints = x509.NameConstraints(list(permitted) or None, excluded)
    return {"extensions": [(constraints, True)]}


def intermediates(pki, *options):
    """Issue a chain of intermediates, each below the previous one, and return the last."""
    issuer = None
    for number, each in enumerate(options):
        issuer = pki.authority(f"intermediate {number}", issuer=issuer, **each)
    return issuer


def node_below(pki, *options, **node_options):
    return pki, pki.node("a", issuer=intermediates(pki, *options), **node_options)


def node(ca=None, **node_options):
    pki = Pki("test", **ca) if ca else DEFAULT_PKI
    return pki, pki.node("a", **node_options)


def unknown_extension(critical):
    return [(x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3.4"), b"\5\0"), critical)]


def critical_policy():
    policy = x509.PolicyInformation(x509.ObjectIdentifier("1.2.3.5"), None)
    return [(x509.CertificatePolicies([policy]), True)]


def two_cas_with_one_name_and_no_key_id():
    issuing, other = Pki("test"), Pki("test")
    leaf = issuing.node("a", aki=False)
    both = attrs.make_class("Both", ["ca_pem", "anchors"])
    return both(other.ca_pem + issuing.ca_pem, (other.ca.cert, issuing.ca.cert)), leaf


def cross_signed_intermediate():
    old, new = Pki("test", common_name="former"), Pki("test", common_name="present")
    by_old = old.authority("between")
    by_new = new.authority("between", key=by_old.key)
    leaf = old.node("a", issuer=by_old)
    return new, attrs.evolve(leaf, chain=(by_old.cert, by_new.cert))


def ca_key_rollover():
    """A self-issued certificate: the CA's new key, signed by its old key (RFC 4210, 4.4)."""
    renewed = DEFAULT_PKI.authority("test CA")
    return DEFAULT_PKI, attrs.evolve(DEFAULT_PKI.node("a", issuer=renewed), chain=(renewed.cert,))


GOOD = {
    "a CA constrained to its own domain": lambda: node(limited_to(*uri_tree("test"))),
    "a CA that excludes another domain": lambda: node(limited_to(excluded=uri_tree("prod"))),
    "an intermediate with name constraints": lambda: node_below(
        DEFAULT_PKI, limited_to(*uri_tree("test"))
    ),
    "a CA without keyUsage": lambda: node({"key_usage": None}),
    "a CA without key identifiers": lambda: node({"ski": False, "aki": False}),
    "a CA with an Ed25519 key": lambda: node({"key_type": "ed25519"}),
    "a CA with a P-521 key": lambda: node({"key_type": "p521"}),
    "a CA with a large RSA exponent": lambda: node({"key_type": "rsa-exponent"}),
    "a CA whose basicConstraints are not critical": lambda: node(
        {
            "basic_constraints": False,
            "extensions": [(x509.BasicConstraints(ca=True, path_length=None), False)],
        }
    ),
    "a CA for TLS only": lambda: node_below(DEFAULT_PKI, {"eku": (SERVER, CLIENT)}),
    "a CA for any purpose": lambda: node_below(DEFAULT_PKI, {"eku": (ANY,)}),
    "an intermediate with an Ed25519 key": lambda: node_below(DEFAULT_PKI, {"key_type": "ed25519"}),
    "three intermediates": lambda: node_below(DEFAULT_PKI, {}, {}, {}),
    "a sufficient pathLenConstraint": lambda: node_below(DEFAULT_PKI, {"path_length": 1}, {}),
    "no extendedKeyUsage": lambda: node(eku=None),
    "a critical extendedKeyUsage": lambda: node(
        eku=None, extensions=[(x509.ExtendedKeyUsage([SERVER, CLIENT]), True)]
    ),
    "no authorityKeyIdentifier": lambda: node(aki=False),
    "no subject, and a subjectAltName that is not critical": lambda: node(subject=x509.Name([])),
    "a critical policy that is not required": lambda: node(extensions=critical_policy()),
    "an unknown extension": lambda: node(extensions=unknown_extension(False)),
    "signed with SHA-512": lambda: node(hash_algorithm=hashes.SHA512()),
    "two CAs with one name": two_cas_with_one_name_and_no_key_id,
    "a CA key rollover": ca_key_rollover,
    "a cross-signed intermediate": cross_signed_intermediate,
}

EXPIRED = {"not_before": utc(days=-9), "not_after": utc(days=-1)}
NOT_YET_VALID = {"not_before": utc(days=1), "not_after": utc(days=9)}


def impostor_root():
    """The peer sends an untrusted root that has the same name as our CA."""
    impostor = Pki("test")
    leaf = impostor.node("a")
    return DEFAULT_PKI, attrs.evolve(leaf, chain=(impostor.ca.cert,))


BAD = {  # name: (factory, phrases that the error message must contain)
    "a CA constrained to another domain": (
        lambda: node(limited_to(*uri_tree("prod"))),
        ("URI:spiffe://test/node/a", "permitted;URI:prod", "permitted;URI:test"),
    ),
    "a CA that excludes this domain": (
        lambda: node(limited_to(excluded=uri_tree("test"))),
        ("name constraints", "excluded;URI:test"),
    ),
    "an intermediate constrained to another domain": (
        lambda: node_below(DEFAULT_PKI, limited_to(*uri_tree("prod")), {}),
        ("name constraints", "intermediate 0"),
    ),
    "a CA whose keyUsage lacks keyCertSign": (
        lambda: node({"key_usage": ("crl_sign",)}),
        ("keyUsage=critical,keyCertSign",),
    ),
    "an intermediate that is not a CA": (
        lambda: node(issuer=DEFAULT_PKI.node("leaf", key_usage=("key_cert_sign",))),
        ("is not a CA certificate",),
    ),
    "an intermediate without basicConstraints": (
        lambda: node_below(DEFAULT_PKI, {"basic_constraints": False}),
        ("is not a CA certificate",),
    ),
    "a CA for mail": (lambda: node({"eku": (MAIL,)}), ("extendedKeyUsage",)),
    "an intermediate for mail": (
        lambda: node_below(DEFAULT_PKI, {"eku": (MAIL,)}),
        ("extendedKeyUsage",),
    ),
    "a CA with a short RSA key": (lambda: node({"key_type": "rsa1024"}), ("RSA 1024",)),
    "a CA with an Ed448 key": (lambda: node({"key_type": "ed448"}), ("Ed448",)),
    "an intermediate with a short RSA key": (
        lambda: node_below(DEFAULT_PKI, {"key_type": "rsa1024"}),
        ("RSA 1024",),
    ),
    "signed with SHA-1": (
        lambda: node({"key_type": "rsa"}, hash_algorithm=hashes.SHA1()),
        ("SHA1", "SHA-256"),
    ),
    "an intermediate signed with SHA-1": (
        lambda: node_below(Pki("test", key_type="rsa"), {"hash_algorithm": hashes.SHA1()}),
        ("SHA1", "intermediate 0"),
    ),
    "an expired CA": (lambda: node(EXPIRED), ("expired at",)),
    "a CA that is not yet valid": (lambda: node(NOT_YET_VALID), ("is not valid before",)),
    "an expired intermediate": (lambda: node_below(DEFAULT_PKI, EXPIRED), ("expired at",)),
    "a pathLenConstraint that is too small": (
        lambda: node_below(DEFAULT_PKI, {"path_length": 0}, {}),
        ("pathLenConstraint", "allows 0", "pathlen:1"),
    ),
    "an unknown critical extension": (
        lambda: node(extensions=unknown_extension(True)),
        ("1.2.3.4", "non-critical"),
    ),
    "a CA with an unknown critical extension": (
        lambda: node({"extensions": unknown_extension(True)}),
        ("1.2.3.4", "test CA"),
    ),
    "a missing policy that the CA requires": (
        lambda: node_below(DEFAULT_PKI, {"extensions": [(x509.PolicyConstraints(0, None), True)]}),
        ("policy",),
    ),
    "an impostor root with our CA's name": (impostor_root, ("a different key",)),
    "an extendedKeyUsage for servers only": (
        lambda: node(eku=(SERVER,)),
        ("clientAuth", "extendedKeyUsage=serverAuth,clientAuth"),
    ),
    "an extendedKeyUsage for clients only": (lambda: node(eku=(CLIENT,)), ("serverAuth",)),
    "an extendedKeyUsage for any purpose": (
        lambda: node(eku=(ANY,)),
        ("serverAuth and clientAuth",),
    ),
    "no keyUsage": (
        lambda: node(key_usage=None),
        ("X509-SVID", "keyUsage=critical,digitalSignature"),
    ),
}


VALIDATORS = {"dialer", "acceptor", "cache", "next cache", "certs inspect"}


def accepting_validators(pki, leaf, folder):
    """Return the VALIDATORS that accept `leaf`."""
    anchors = getattr(pki, "anchors", None) or (pki.ca.cert,)
    ours = attrs.evolve(B, anchors=anchors)
    cert, _ = leaf.write(folder, "a")
    (folder / "ca.crt").write_bytes(pki.ca_pem)
    accepted = set()
    if handshake_with(leaf, evil_is="acceptor", ours=ours).ours.peer_id is not None:
        accepted.add("dialer")
    if handshake_with(leaf, evil_is="dialer", ours=ours).ours.peer_id is not None:
        accepted.add("acceptor")
    chain = (leaf.der, *leaf.chain_der)
    for validator in ("cache", "next cache"):
        cache = CertificateCache(B, wall_ms=lambda: int(utc().timestamp() * 1000), retention_s=60.0)
        cache._credentials = ours
        if cache.add_chain(chain, 0.0):
            accepted.add(validator)
            chain = cache.chain(key_id_of(leaf.der))  # the chain that it forwards
    if run(["certs", "inspect", str(cert)]) == 0:
        accepted.add("certs inspect")
    return accepted


@pytest.mark.parametrize("name", GOOD)
def test_valid_chain_is_accepted_everywhere(name, tmp_path):
    pki, leaf = GOOD[name]()
    quic = QuicConfig.from_pem(cert=leaf.cert_pem, key=leaf.key_pem, ca=pki.ca_pem)
    assert quic.node_id == "spiffe://test/node/a"
    assert accepting_validators(pki, leaf, tmp_path) == VALIDATORS


@pytest.mark.threat("certificate")
@pytest.mark.parametrize("name", BAD)
def test_invalid_chain_is_rejected_everywhere_with_a_hint(name, tmp_path):
    """A chain with a short RSA key, a SHA-1 signature, a CA meant for email, a violated constraint
    or a similar defect is rejected, and the error names the defect.
    """
    make, words = BAD[name]
    pki, leaf = make()
    with pytest.raises(CredentialsError) as caught:
        QuicConfig.from_pem(cert=leaf.cert_pem, key=leaf.key_pem, ca=pki.ca_pem)
    assert [word for word in words if word not in str(caught.value)] == [], caught.value
    if "expired" not in name and "not yet valid" not in name:
        # Dates are exempt, because the cache validates a chain as of the time of each signature.
        assert accepting_validators(pki, leaf, tmp_path) == set()


def test_dates_are_checked_against_the_given_time():
    pki = Pki("test", not_before=utc(days=-9), not_after=utc(days=9))
    leaf = pki.node("a", not_before=utc(days=-30), not_after=utc(days=30))
    for days, accepted in ((-10, False), (-8, True), (0, True), (8, True), (10, False)):
        when = utc() + datetime.timedelta(days=days)
        try:
            check_chain(leaf.cert, [], [pki.ca.cert], when)
        except CheckFailed:
            assert not accepted, days
        else:
            assert accepted, days


def test_cached_path_is_used_only_while_its_ca_is_valid():
    start, end = utc(days=-9), utc(days=9)
    pki = Pki("test", not_before=start, not_after=end)
    leaf = pki.node("a", not_before=utc(days=-30), not_after=utc(days=30))
    second = datetime.timedelta(seconds=1)
    before = cert_path._validate.cache_info()
    for when in (start, utc(), end - second):
        check_chain(leaf.cert, [], [pki.ca.cert], when)
    assert cert_path._validate.cache_info().misses == before.misses + 1
    for when in (start - second, end + second):
        with pytest.raises(CheckFailed):
            check_chain(leaf.cert, [], [pki.ca.cert], when)


def test_intermediate_is_parsed_once_but_constrains_every_leaf(monkeypatch):
    pki = Pki("test")
    constraints = x509.NameConstraints(uri_tree("test"), None)
    ca = pki.authority(extensions=[(constraints, True)])
    parsed = []
    parse = cert_path.X509.from_cryptography
    monkeypatch.setattr(
        cert_path.X509, "from_cryptography", lambda cert: parsed.append(cert) or parse(cert)
    )
    for name in "abc":
        check_chain(pki.node(name, issuer=ca).cert, [ca.cert], [pki.ca.cert], utc())
    outsider = pki.node("d", issuer=ca, uris=["spiffe://other/node/d"])
    with pytest.raises(CheckFailed, match="subtree"):
        check_chain(outsider.cert, [ca.cert], [pki.ca.cert], utc())
    assert parsed.count(ca.cert) == 1


def test_cached_path_is_not_used_for_another_signature_or_another_ca():
    pki = Pki("test")
    leaf = pki.node("a")
    check_chain(leaf.cert, [], [pki.ca.cert], utc())
    damaged = x509.load_der_x509_certificate(leaf.der[:-1] + bytes([leaf.der[-1] ^ 1]))
    for cert, anchor in ((damaged, pki.ca.cert), (leaf.cert, Pki("test").ca.cert)):
        with pytest.raises(CheckFailed):
            check_chain(cert, [], [anchor], utc())


def test_path_ends_at_the_first_trusted_ca():
    intermediate = DEFAULT_PKI.authority("between")
    leaf = DEFAULT_PKI.node("a", issuer=intermediate)
    path = check_chain(leaf.cert, leaf.chain, [DEFAULT_PKI.ca.cert, intermediate.cert], utc())
    assert path == [leaf.cert, intermediate.cert]
    assert (
        check_chain(leaf.cert, leaf.chain, [DEFAULT_PKI.ca.cert], utc())[-1] == DEFAULT_PKI.ca.cert
    )
