"""Certificates that are made to hide a revocation, or to get another CA's signatures rejected."""

import hashlib
import itertools

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature

from plumtree_quic.security.pki import known_versions
from tests.rigs.ca_files import Judge
from tests.rigs.pki import Pki, make_key
from tests.security.pki.test_ca_versions import (
    BACKDATED_MS,
    CURRENT,
    EXPIRED,
    REVOKED,
    ROOT,
    deny,
    node,
    version,
)
from tests.security.test_cert_cache import GOOD, LOCAL, PKI, Cache, at

P256_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
LONG = {"not_before": at(hours=-100), "not_after": at(hours=1000)}


def chain_of(one, *cas):
    return (one.cert.der, *(ca.der for ca in cas))


def subordinates(issuer, keys, dates=LONG):
    """Return a chain of CAs below `issuer`, lowest first."""
    cas = [issuer]
    for name, key in keys.items():
        cas.insert(0, PKI.authority(name, key=key, issuer=cas[0], **dates))
    return cas[:-1]


def new_keys(*names):
    return {name: make_key() for name in names}


def other_signing_key(cert, key):
    """Return the second key that fits an ECDSA signature. Anyone can compute its public half."""
    r, _ = decode_dss_signature(cert.signature)
    digest = int.from_bytes(hashlib.sha256(cert.tbs_certificate_bytes).digest())
    secret = -key.private_numbers().private_value - 2 * digest * pow(r, -1, P256_ORDER)
    return ec.derive_private_key(secret % P256_ORDER, ec.SECP256R1())


# --- stored messages of a removed root ------------------------------------------------------------


@pytest.mark.parametrize("means", ["CRL", "policy"])
@pytest.mark.parametrize(
    "forgery", ["self-signed", "by a subordinate", "by an omitted CA", "other root key"]
)
def test_forged_version_in_a_stored_chain_does_not_hide_a_revocation(tmp_path, forgery, means):
    revoked = version("issuing")
    (lower,) = subordinates(revoked, new_keys("lower"))
    forged = {
        "self-signed": version("issuing", "self"),
        "by a subordinate": version("issuing", lower),
        "by an omitted CA": version("issuing", PKI.authority("omitted", issuer=revoked)),
        "other root key": PKI.authority(
            "test CA", issuer=revoked, key=other_signing_key(revoked.cert, ROOT.key)
        ),
    }[forgery]
    for cas in itertools.permutations((lower, revoked, forged)):
        one = node(lower, *cas)
        assert not Judge(tmp_path, [], {ROOT: []}).check_stored(one).is_rejected
        crls = {ROOT: [revoked] if means == "CRL" else []}
        judge = Judge(tmp_path, [], crls, policy=deny(revoked) if means == "policy" else "")
        assert judge.check_stored(one).is_rejected


def test_unrelated_certificate_in_a_stored_chain_does_not_hide_a_revocation(tmp_path):
    one = node(ROOT, PKI.node("b"))
    assert Judge(tmp_path, [], {ROOT: [one.cert]}).check_stored(one).is_rejected


# --- crowding out the revoked version -------------------------------------------------------------


@pytest.mark.parametrize("is_revoked_first", [False, True])
@pytest.mark.parametrize("is_in_file", [False, True])
def test_second_chain_for_a_leaf_does_not_displace_the_revoked_version(
    is_in_file, is_revoked_first
):
    expired, current = version("issuing", dates=EXPIRED), version("issuing")
    anchors = (ROOT.cert, expired.cert) if is_in_file else None
    cache = Cache(LOCAL, node(current, current), anchors=anchors)
    if is_revoked_first:
        cache.revoke(current)
    keys = new_keys("upper", "middle", "lower") if is_in_file else new_keys("upper", "lower")
    short = subordinates(expired, keys, CURRENT | {"not_after": at(hours=9)})
    one = node(short[0], *[*short, expired][:3])
    assert cache.add_chain(one.chain, 0.0)
    for others in (new_keys("a", "b") | {"lower": keys["lower"]}, keys):
        assert cache.add_chain(chain_of(one, *subordinates(expired, others)), 0.0)
        if is_revoked_first:
            assert cache.check_bundle(one.bundle(), 0.0) is not GOOD
            assert cache.check_update(one.update(BACKDATED_MS), 0.0) is REVOKED
    cache.check_update(one.update(BACKDATED_MS), 0.0)
    cache.revoke(current)
    assert cache.check_update(one.update(BACKDATED_MS), 0.0) is REVOKED


@pytest.mark.slow
@pytest.mark.parametrize("flood", ["versions", "CAs"])
def test_subordinates_do_not_displace_the_issuer_of_the_revoked_version(monkeypatch, flood):
    monkeypatch.setattr(known_versions, "MAX_CAS", 4)
    regional = version("regional")
    expired, current = version("issuing", dates=EXPIRED), version("issuing", regional)
    cache = Cache(LOCAL, node(current, current, regional))
    cache.revoke(current)
    keys = new_keys("upper", "lower")
    for hours in range(100, 92, -1):
        keys = keys if flood == "versions" else new_keys("upper", "lower")
        cas = subordinates(expired, keys, LONG | {"not_after": at(hours=hours)})
        assert cache.check_record(node(cas[0], *cas, expired).record(BACKDATED_MS), 0.0) is REVOKED


def test_cross_signed_roots_do_not_crowd_out_the_revoked_version():
    regional = version("regional")
    expired = version("issuing", regional, EXPIRED)
    current = version("issuing", regional)
    anchors = (ROOT.cert, regional.cert, expired.cert)
    cache = Cache(LOCAL, node(current, current), anchors=anchors)
    cache.revoke(current)
    for name, issuer in (("test CA", ROOT), ("regional", regional)):
        for _ in range(known_versions.MAX_VERSIONS_PER_CA):
            (lower,) = subordinates(expired, new_keys("lower"))
            assert cache.add_chain(node(issuer, version(name, lower, LONG), lower).chain, 0.0)
    assert cache.check_record(node(expired).record(BACKDATED_MS), 0.0) is REVOKED


# --- getting others rejected ----------------------------------------------------------------------


@pytest.mark.parametrize("is_rogue_in_file", [False, True])
@pytest.mark.parametrize("victim", ["expired intermediate", "expired root", "unconstrained anchor"])
def test_revoked_ca_cannot_revoke_another_by_cross_signing_it(tmp_path, victim, is_rogue_in_file):
    rogue = PKI.authority("rogue", **LONG)
    strict_root = Pki("test", common_name="strict", path_length=0).ca
    anchors = [ROOT, strict_root, *([rogue] if is_rogue_in_file else [])]
    if victim == "expired intermediate":
        ca = version("issuing", dates=EXPIRED)
    elif victim == "expired root":
        ca = version("issuing", "self", EXPIRED)
        anchors.append(ca)
    else:
        anchors.append(version("regional", strict_root))
        ca = version("issuing", anchors[-1])
    crls = {ROOT: [rogue], strict_root: [], version("regional"): [], ca: []}
    judge = Judge(tmp_path, anchors, crls)
    one = node(ca, ca)
    assert judge.accepts_record(one, BACKDATED_MS)
    cross = version("issuing", rogue, LONG)
    assert judge.keys.verifier.add_chain(chain_of(one, cross, rogue), 0.0)
    assert judge.accepts_record(one, BACKDATED_MS)
    assert not judge.check_stored(one).is_rejected


def test_version_counts_as_revoked_although_its_issuer_has_an_unknown_status(tmp_path):
    other_root = Pki("test", common_name="other root").ca
    regional = version("regional", other_root)
    expired, current = version("issuing", dates=EXPIRED), version("issuing", regional)
    judge = Judge(tmp_path, [ROOT, other_root], {ROOT: [], regional: [current], current: []})
    assert not judge.accepts_record(node(expired, expired, current, regional), BACKDATED_MS)


@pytest.mark.parametrize("field", [b"subject", b"issuer"])
@pytest.mark.parametrize("tag", [0x0C, 0x03, 0x02], ids=["not UTF-8", "bit string", "integer"])
def test_chain_with_an_unparsable_name_is_rejected(field, tag):
    extra = PKI.node("subject", issuer_name="issuer")
    name = bytes((0x0C, len(field))) + field
    der = extra.der.replace(name, bytes((tag, len(field), 0)) + b"\xff" * (len(field) - 1))
    ca = version("issuing")
    assert not Cache(LOCAL, node(ca, ca)).add_chain((*node(ca, ca).chain, der), 0.0)


def test_cross_certificates_do_not_keep_a_version_from_being_learned():
    rogue = PKI.authority("rogue", **LONG)
    cache = Cache()
    for _ in range(known_versions.MAX_VERSIONS_PER_CA):
        (lower,) = subordinates(rogue, new_keys("lower"))
        cross = version("issuing", lower, LONG)
        assert cache.add_chain(node(cross, cross, lower, rogue).chain, 0.0)
    expired, current = version("issuing", dates=EXPIRED), version("issuing")
    assert cache.add_chain(node(current, current).chain, 0.0)
    cache.revoke(rogue)
    cache.revoke(current)
    assert cache.check_record(node(expired, expired).record(BACKDATED_MS), 0.0) is REVOKED
