"""Simulated keys must give the same verdicts as real ones, at every age."""

import pytest

from plumtree_quic import wire
from plumtree_quic.driver.auth.keys import Keys
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.security.cert_cache import CertificateCache, SignatureVerdict
from plumtree_quic.security.pki.credentials import QuicConfig
from plumtree_quic.security.signatures import SignatureKind, Signer, update_kind
from plumtree_quic.sim.keys import Authority, SimCertificateCache
from tests.rigs.pki import Pki, utc

PKI = Pki("test", not_before=utc(days=-30))
ME, PEER = NodeId("spiffe://test/node/me"), NodeId("spiffe://test/node/peer")
NOW_MS = int(utc().timestamp()) * 1000
RETENTION_S = 300.0
DAY_S = 86_400


def credentials(name):
    own = PKI.node(name, not_before=utc(days=-10))
    return QuicConfig.from_pem(cert=own.cert_pem, key=own.key_pem, ca=PKI.ca_pem).credentials


@pytest.fixture(params=["real", "simulated"])
def pair(request):
    """Return a node's keys, and the signer of a peer whose certificate was cached at time 0."""
    if request.param == "real":
        cache = CertificateCache(credentials("me"), wall_ms=lambda: NOW_MS, retention_s=RETENTION_S)
        peer = Signer(credentials("peer"))
    else:
        authority = Authority(0)
        cache = SimCertificateCache(authority, authority.issue(ME), lambda: NOW_MS, RETENTION_S)
        peer = authority.issue(PEER)
    assert cache.add_chain(peer.chain, 0.0)
    return Keys(ME, None, cache), peer


def signature(signer, kind, age_s):
    return {
        "algorithm": signer.algorithm,
        "key_id": signer.key_id,
        "signed_at": NOW_MS - 1000 * age_s,
        "sign": signer.signing_function(kind),
    }


def bundle(signer, age_s):
    signed = signature(signer, SignatureKind.BUNDLE, age_s)
    messages = [("orders", b"coffee")]
    return wire.build_bundle(origin=member_key(PEER), epoch=1, first=1, messages=messages, **signed)


@pytest.mark.parametrize(("age_s", "expected"), [(-61, False), (3600, True), (3601, False)])
def test_backlog_bundle_is_authentic_up_to_the_given_age(pair, age_s, expected):
    keys, peer = pair
    verdict = keys.verifier.check_bundle(bundle(peer, age_s), 0.0, 3_600_000)
    assert (verdict is SignatureVerdict.GOOD) is expected


@pytest.mark.parametrize(("age_s", "verdict"), [(360, "GOOD"), (361, "TOO_OLD"), (-61, "TOO_NEW")])
def test_bundle_is_accepted_within_the_retention_window(pair, age_s, verdict):
    keys, peer = pair
    assert keys.verifier.check_bundle(bundle(peer, age_s), 0.0) is SignatureVerdict[verdict]


@pytest.mark.parametrize(("age_s", "verdict"), [(DAY_S + 60, "GOOD"), (DAY_S + 61, "TOO_OLD")])
def test_state_update_expires_after_a_day(pair, age_s, verdict):
    keys, peer = pair
    update = wire.build_update(
        target=member_key(PEER),
        epoch=1,
        incarnation=0,
        state=MemberState.ALIVE,
        signer=member_key(PEER),
        **signature(peer, update_kind(MemberState.ALIVE), age_s),
    )
    assert keys.verifier.check_update(update, 0.0) is SignatureVerdict[verdict]


def test_certificate_is_evicted_once_it_is_neither_used_nor_pinned(pair):
    keys, peer = pair
    assert keys.verifier.check_bundle(bundle(peer, 0), 100.0) is SignatureVerdict.GOOD
    keys.expire(489.0, ())
    keys.expire(1000.0, {peer.key_id})
    assert keys.verifier.chain(peer.key_id) == peer.chain
    keys.expire(491.0, ())
    assert keys.verifier.chain(peer.key_id) is None


def test_bad_chain_is_rejected_unless_its_leaf_is_cached(pair):
    keys, peer = pair
    assert keys.verifier.add_chain((*peer.chain, b"garbage"), 0.0)
    keys.expire(1000.0, ())
    for chain in ((), (b"garbage",), (*peer.chain, b"garbage")):
        assert not keys.verifier.add_chain(chain, 1000.0)
