"""Which certificates and CAs a node accepts, and that every place that judges them agrees."""

import datetime

import attrs
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes

from plumtree_quic import CredentialsError, QuicConfig
from plumtree_quic.cli.main import run
from plumtree_quic.security.cert_cache import CertificateCache
from plumtree_quic.security.identity import CheckFailed, check_chain
from plumtree_quic.security.signatures import key_id_of
from tests.rigs.handshakes import B, meet
from tests.rigs.pki import ANY, CLIENT, SERVER, Pki, utc

MAIL = x509.ExtendedKeyUsageOID.EMAIL_PROTECTION
PLAIN = Pki("test")


def uri_tree(host):
    return [x509.UniformResourceIdentifier(host)]


def limited_to(*permitted, excluded=None):
    constraints = x509.NameConstraints(list(permitted) or None, excluded)
    return {"extensions": [(constraints, True)]}


def below(pki, *options):
    """The last of a row of intermediates, each below the one before."""
    issuer = None
    for number, each in enumerate(options):
        issuer = pki.authority(f"intermediate {number}", issuer=issuer, **each)
    return issuer


def node_below(pki, *options, **of_node):
    return pki, pki.node("a", issuer=below(pki, *options), **of_node)


def node(ca=None, **of_node):
    pki = Pki("test", **ca) if ca else PLAIN
    return pki, pki.node("a", **of_node)


def unknown(critical):
    return [(x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3.4"), b"\5\0"), critical)]


def policy_without_meaning():
    policy = x509.PolicyInformation(x509.ObjectIdentifier("1.2.3.5"), None)
    return [(x509.CertificatePolicies([policy]), True)]


def two_cas_of_one_name_and_no_key_identifier():
    wanted, other = Pki("test"), Pki("test")
    made = wanted.node("a", aki=False)
    both = attrs.make_class("Both", ["ca_pem", "anchors"])
    return both(other.ca_pem + wanted.ca_pem, (other.ca.cert, wanted.ca.cert)), made


def an_intermediate_that_two_cas_have_signed():
    former, present = Pki("test", common_name="former"), Pki("test", common_name="present")
    by_former = former.authority("between")
    by_present = present.authority("between", key=by_former.key)
    made = former.node("a", issuer=by_former)
    return present, attrs.evolve(made, chain=(by_former.cert, by_present.cert))


def a_new_key_that_the_cas_old_one_has_signed():
    """RFC 4210, section 4.4: a certificate with one name twice, and another's signature."""
    renewed = PLAIN.authority("test CA")
    return PLAIN, attrs.evolve(PLAIN.node("a", issuer=renewed), chain=(renewed.cert,))


GOOD = {
    "a CA that may name its own domain alone": lambda: node(limited_to(*uri_tree("test"))),
    "a CA that may not name another domain": lambda: node(limited_to(excluded=uri_tree("prod"))),
    "an intermediate with name constraints": lambda: node_below(
        PLAIN, limited_to(*uri_tree("test"))
    ),
    "a CA without keyUsage": lambda: node({"key_usage": None}),
    "a CA without key identifiers": lambda: node({"ski": False, "aki": False}),
    "a CA with an Ed25519 key": lambda: node({"key_type": "ed25519"}),
    "a CA with a P-521 key": lambda: node({"key_type": "p521"}),
    "a CA whose key costs much to verify": lambda: node({"key_type": "rsa-exponent"}),
    "a CA whose basicConstraints are not critical": lambda: node(
        {
            "basic_constraints": False,
            "extensions": [(x509.BasicConstraints(ca=True, path_length=None), False)],
        }
    ),
    "a CA for TLS alone": lambda: node_below(PLAIN, {"eku": (SERVER, CLIENT)}),
    "a CA for everything": lambda: node_below(PLAIN, {"eku": (ANY,)}),
    "an intermediate with an Ed25519 key": lambda: node_below(PLAIN, {"key_type": "ed25519"}),
    "three intermediates": lambda: node_below(PLAIN, {}, {}, {}),
    "a pathLenConstraint that suffices": lambda: node_below(PLAIN, {"path_length": 1}, {}),
    "no extendedKeyUsage": lambda: node(eku=None),
    "a critical extendedKeyUsage": lambda: node(
        eku=None, extensions=[(x509.ExtendedKeyUsage([SERVER, CLIENT]), True)]
    ),
    "no authorityKeyIdentifier": lambda: node(aki=False),
    "no subject, and a subjectAltName that is not critical": lambda: node(subject=x509.Name([])),
    "a critical policy that nobody asks for": lambda: node(extensions=policy_without_meaning()),
    "an extension that is not known here": lambda: node(extensions=unknown(False)),
    "signed with SHA-512": lambda: node(hash_algorithm=hashes.SHA512()),
    "two CAs of one name": two_cas_of_one_name_and_no_key_identifier,
    "a CA's new key": a_new_key_that_the_cas_old_one_has_signed,
    "a CA that another one has signed": an_intermediate_that_two_cas_have_signed,
}

YESTERDAY = {"not_before": utc(days=-9), "not_after": utc(days=-1)}
TOMORROW = {"not_before": utc(days=1), "not_after": utc(days=9)}


def a_root_of_the_same_name_sent_along():
    """A stranger's self-signed CA with the name of ours: sent, and so trusted by nobody."""
    stranger = Pki("test")
    made = stranger.node("a")
    return PLAIN, attrs.evolve(made, chain=(stranger.ca.cert,))


BAD = {  # what it is, and words of the message that tell its owner what to change
    "a CA that may name another domain alone": (
        lambda: node(limited_to(*uri_tree("prod"))),
        ("URI:spiffe://test/node/a", "permitted;URI:prod", "permitted;URI:test"),
    ),
    "a CA that may not name this domain": (
        lambda: node(limited_to(excluded=uri_tree("test"))),
        ("name constraints", "excluded;URI:test"),
    ),
    "an intermediate that may name another domain alone": (
        lambda: node_below(PLAIN, limited_to(*uri_tree("prod")), {}),
        ("name constraints", "intermediate 0"),
    ),
    "a CA whose keyUsage lacks keyCertSign": (
        lambda: node({"key_usage": ("crl_sign",)}),
        ("keyUsage=critical,keyCertSign",),
    ),
    "an intermediate that is no CA": (
        lambda: node(issuer=PLAIN.node("leaf", key_usage=("key_cert_sign",))),
        ("is not a CA certificate",),
    ),
    "an intermediate without basicConstraints": (
        lambda: node_below(PLAIN, {"basic_constraints": False}),
        ("is not a CA certificate",),
    ),
    "a CA for mail": (lambda: node({"eku": (MAIL,)}), ("extendedKeyUsage",)),
    "an intermediate for mail": (
        lambda: node_below(PLAIN, {"eku": (MAIL,)}),
        ("extendedKeyUsage",),
    ),
    "a CA with a short RSA key": (lambda: node({"key_type": "rsa1024"}), ("RSA 1024",)),
    "a CA with an Ed448 key": (lambda: node({"key_type": "ed448"}), ("Ed448",)),
    "an intermediate with a short RSA key": (
        lambda: node_below(PLAIN, {"key_type": "rsa1024"}),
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
    "a CA that has ended": (lambda: node(YESTERDAY), ("expired at",)),
    "a CA that has not begun": (lambda: node(TOMORROW), ("is not valid before",)),
    "an intermediate that has ended": (lambda: node_below(PLAIN, YESTERDAY), ("expired at",)),
    "a pathLenConstraint that is too small": (
        lambda: node_below(PLAIN, {"path_length": 0}, {}),
        ("pathLenConstraint", "allows 0", "pathlen:1"),
    ),
    "a critical extension that is not known here": (
        lambda: node(extensions=unknown(True)),
        ("1.2.3.4", "not critical"),
    ),
    "a CA with a critical extension that is not known here": (
        lambda: node({"extensions": unknown(True)}),
        ("1.2.3.4", "test CA"),
    ),
    "a policy that its CA demands and it has not": (
        lambda: node_below(PLAIN, {"extensions": [(x509.PolicyConstraints(0, None), True)]}),
        ("policy",),
    ),
    "a stranger's root of our CA's name": (a_root_of_the_same_name_sent_along, ("another key",)),
    "an extendedKeyUsage for servers alone": (
        lambda: node(eku=(SERVER,)),
        ("clientAuth", "extendedKeyUsage=serverAuth,clientAuth"),
    ),
    "an extendedKeyUsage for clients alone": (lambda: node(eku=(CLIENT,)), ("serverAuth",)),
    "an extendedKeyUsage for anything": (
        lambda: node(eku=(ANY,)),
        ("serverAuth and clientAuth",),
    ),
    "no keyUsage": (
        lambda: node(key_usage=None),
        ("X509-SVID", "keyUsage=critical,digitalSignature"),
    ),
}


JUDGES = {"a dialler", "an acceptor", "a key ring", "the next key ring", "certs inspect"}


def judges_that_accept(pki, made, folder):
    """Which of JUDGES would take it."""
    anchors = getattr(pki, "anchors", None) or (pki.ca.cert,)
    ours = attrs.evolve(B, anchors=anchors)
    cert, _ = made.write(folder, "a")
    (folder / "ca.crt").write_bytes(pki.ca_pem)
    accepted = set()
    if meet(made, evil_is="acceptor", ours=ours).ours.peer_id is not None:
        accepted.add("a dialler")
    if meet(made, evil_is="dialler", ours=ours).ours.peer_id is not None:
        accepted.add("an acceptor")
    chain = (made.der, *made.chain_der)
    for judge in ("a key ring", "the next key ring"):
        ring = CertificateCache(B, wall_ms=lambda: int(utc().timestamp() * 1000), retention_s=60.0)
        ring._credentials = ours
        if ring.add_chain(chain, 0.0):
            accepted.add(judge)
            chain = ring.chain(key_id_of(made.der))  # what it passes on
    if run(["certs", "inspect", str(cert)]) == 0:
        accepted.add("certs inspect")
    return accepted


@pytest.mark.parametrize("name", GOOD)
def test_what_the_specifications_allow_is_accepted_everywhere(name, tmp_path):
    pki, made = GOOD[name]()
    quic = QuicConfig.from_pem(cert=made.cert_pem, key=made.key_pem, ca=pki.ca_pem)
    assert quic.node_id == "spiffe://test/node/a"
    assert judges_that_accept(pki, made, tmp_path) == JUDGES


@pytest.mark.parametrize("name", BAD)
def test_what_they_forbid_is_refused_everywhere_and_told_with_its_cure(name, tmp_path):
    make, words = BAD[name]
    pki, made = make()
    with pytest.raises(CredentialsError) as refused:
        QuicConfig.from_pem(cert=made.cert_pem, key=made.key_pem, ca=pki.ca_pem)
    assert [word for word in words if word not in str(refused.value)] == [], refused.value
    if "end" not in name and "begun" not in name:
        # Signatures are judged at the time at which they were made.
        assert judges_that_accept(pki, made, tmp_path) == set()


def test_dates_are_judged_by_the_clock_that_is_given():
    pki = Pki("test", not_before=utc(days=-9), not_after=utc(days=9))
    made = pki.node("a", not_before=utc(days=-30), not_after=utc(days=30))
    for days, accepted in ((-10, False), (-8, True), (0, True), (8, True), (10, False)):
        when = utc() + datetime.timedelta(days=days)
        try:
            check_chain(made.cert, [], [pki.ca.cert], when)
        except CheckFailed:
            assert not accepted, days
        else:
            assert accepted, days


def test_a_path_ends_at_the_first_ca_that_is_trusted():
    between = PLAIN.authority("between")
    made = PLAIN.node("a", issuer=between)
    path = check_chain(made.cert, made.chain, [PLAIN.ca.cert, between.cert], utc())
    assert path == [made.cert, between.cert]
    assert check_chain(made.cert, made.chain, [PLAIN.ca.cert], utc())[-1] == PLAIN.ca.cert
