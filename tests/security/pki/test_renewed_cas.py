"""One leaf with several chains: its CA is renewed, revoked or cross-signed."""

import attrs
import pytest

from plumtree_quic.cli.main import run
from plumtree_quic.messages.broadcast import Gossip
from plumtree_quic.messages.keys import RelayedKeyRequest
from plumtree_quic.messages.link import Certificates, CertificatesRequest
from plumtree_quic.messages.membership import Records, StateUpdates
from plumtree_quic.runtime.reload import Reloader
from plumtree_quic.security.cert_cache import MAX_INTERMEDIATES, SignatureVerdict
from plumtree_quic.security.pki.credentials import QuicConfig
from plumtree_quic.security.verifier import REQUEST_INTERVAL_S, MessageVerifier
from tests.rigs.pki import Pki, crl, make_key, utc
from tests.runtime.test_reload import FakeDriver
from tests.security.test_cert_cache import (
    GOOD,
    LOCAL,
    NOW_MS,
    PKI,
    B,
    Cache,
    at,
    credentials,
    member,
    ms,
    verdicts,
)

CA_KEY = make_key()
OTHER_ROOT = Pki("test", common_name="other root")


def issuing(root=PKI, **options):
    """Return a new version of the issuing CA."""
    return root.authority("issuing", key=CA_KEY, **options)


def below(ca, one):
    """Return `one` with the same leaf and the chain of `ca`."""
    return attrs.evolve(one, cert=attrs.evolve(one.cert, chain=(ca.cert, *ca.chain)))


def quic_of(cert, ca=PKI.ca_pem):
    return QuicConfig.from_pem(cert=cert.cert_pem, key=cert.key_pem, ca=ca)


# --- the certificate cache ----------------------------------------------------------------------


@pytest.mark.parametrize("renewed_at_h", [0, 2], ids=["before expiry", "after expiry"])
def test_renewed_ca_is_used_once_the_old_one_has_expired(renewed_at_h):
    old = member(issuer=issuing(not_after=at(hours=1)))
    cache = Cache(LOCAL, old)
    cache.wall = ms(at(hours=renewed_at_h))
    assert cache.check_record(below(issuing(), old).record(cache.wall), 0.0) is GOOD
    cache.wall = ms(at(hours=2))
    assert cache.add_chain(old.chain, 0.0)
    assert verdicts(cache, old, cache.wall) == [GOOD] * 4


def test_signatures_from_before_and_after_a_renewal_verify_with_the_served_chain():
    old = member(issuer=issuing(not_after=at(seconds=-600)))
    relay = Cache(LOCAL, old, below(issuing(not_before=at(seconds=-300)), old))
    cache = Cache(retention_s=3600.0)
    assert cache.add_chain(relay.chain(old.key_id), 0.0)
    assert cache.check_bundle(old.bundle(NOW_MS - 900_000), 0.0) is GOOD
    assert cache.check_bundle(old.bundle(NOW_MS), 0.0) is GOOD
    # The renewed version also covers the gap before it.
    assert cache.check_bundle(old.bundle(NOW_MS - 450_000), 0.0) is GOOD


@pytest.mark.parametrize("first", [0, 1])
def test_signature_is_good_until_every_version_of_the_ca_is_revoked(first):
    cas = [issuing(not_after=at(hours=5)), issuing(not_after=at(hours=9))]
    one = member(issuer=cas[0])
    cache = Cache(LOCAL, one, below(cas[1], one))
    cache.revoke(cas.pop(first))
    assert verdicts(cache, one) == [GOOD] * 4
    assert cache.chain(one.key_id)[1] == cas[0].der
    cache.revoke(cas[0])
    assert verdicts(cache, one) == [SignatureVerdict.REVOKED] * 4


def test_expired_version_does_not_rescue_a_revoked_ca():
    current = issuing()
    one = member(issuer=current)
    cache = Cache(LOCAL, one)
    cache.revoke(current)
    assert cache.add_chain(below(issuing(not_after=at(seconds=-600)), one).chain, 0.0)
    assert verdicts(cache, one) == [SignatureVerdict.REVOKED] * 4
    assert current.cert in cache.path_of(one.key_id)


@pytest.mark.parametrize("remaining", [PKI, OTHER_ROOT])
def test_cross_signed_ca_survives_the_removal_of_either_root(remaining):
    one = member(issuer=issuing())
    cache = Cache(credentials(PKI, OTHER_ROOT), one, below(issuing(OTHER_ROOT), one))
    cache.set_credentials(credentials(remaining))
    assert verdicts(cache, one) == [GOOD] * 4


@pytest.mark.slow
def test_worse_chains_do_not_displace_a_valid_one():
    upper = PKI.authority("upper", not_after=at(hours=9))
    one = member(issuer=issuing(issuer=upper, not_after=at(hours=9)))
    cache = Cache(LOCAL, one)
    for _ in range(2 * MAX_INTERMEDIATES):
        revoked = issuing()
        cache.revoke(revoked)
        short_lived = PKI.authority("upper", key=upper.key, not_after=at(hours=1))
        for ca in (revoked, issuing(OTHER_ROOT), issuing(issuer=short_lived)):
            assert cache.add_chain(below(ca, one).chain, 0.0)
        assert cache.add_chain((one.cert.der, b"damaged"), 0.0)
    cache.wall = ms(at(hours=8))
    assert verdicts(cache, one, cache.wall) == [GOOD] * 4
    assert len(cache._keys[one.key_id].certificates) <= 1 + MAX_INTERMEDIATES
    other = Cache()
    other.wall = cache.wall
    assert other.add_chain(cache.chain(one.key_id), 0.0)
    assert other.check_bundle(one.bundle(cache.wall), 0.0) is GOOD


def test_node_keeps_its_own_previous_ca_for_earlier_messages():
    old = member(issuer=issuing())
    new = below(issuing(not_before=at(seconds=-5)), old)
    cache = Cache(quic_of(old.cert).credentials)
    cache.set_credentials(quic_of(new.cert).credentials)
    assert set(cache.chain(old.key_id)) == {*old.chain, *new.chain}
    assert cache.check_bundle(old.bundle(NOW_MS - 30_000), 0.0) is GOOD


# --- fetching a renewed chain from the sender ---------------------------------------------------

FRAMES = {
    "bundle": lambda one: Gossip(1, one.bundle()),
    "update": lambda one: StateUpdates((one.update(),)),
    "key request": lambda one: RelayedKeyRequest(one.key_request(), None, 1),
}


def verifier_with_outdated_chain(fault):
    ca = issuing(not_after=at(seconds=-600)) if fault == "expired" else issuing()
    if fault == "root removed":
        ca = issuing(OTHER_ROOT)
    one = member(issuer=ca)
    cache = Cache(credentials(PKI, OTHER_ROOT), one)
    cache.set_credentials(LOCAL)
    if fault == "revoked":
        cache.revoke(ca)
    verifier = MessageVerifier(cache, seen=lambda _: False, differs=lambda _: False)
    verifier.link_up(B)
    return verifier, one


@pytest.mark.parametrize("fault", ["expired", "revoked", "root removed"])
@pytest.mark.parametrize("kind", FRAMES)
def test_frame_waits_for_the_senders_chain_if_the_cached_one_is_invalid(kind, fault):
    verifier, one = verifier_with_outdated_chain(fault)
    frame = FRAMES[kind](one)
    waiting = verifier.admit(B, frame, 0.0)
    assert frame not in waiting.frames
    assert (waiting.replies, waiting.rejections) == ([CertificatesRequest((one.key_id,))], [])
    answer = Certificates((below(issuing(), one).chain,))
    assert verifier.admit(B, answer, 0.1).frames == [frame]


@pytest.mark.parametrize("fault", ["expired", "revoked", "root removed"])
def test_sender_without_a_better_chain_is_rejected_and_asked_once_per_interval(fault):
    verifier, one = verifier_with_outdated_chain(fault)
    frame = FRAMES["bundle"](one)
    verifier.admit(B, frame, 0.0)
    for result in (verifier.admit(B, each, 0.0) for each in (Certificates((one.chain,)), frame)):
        assert (result.frames, result.replies, len(result.rejections)) == ([], [], 1)
    assert verifier.admit(B, frame, REQUEST_INTERVAL_S).replies


@pytest.mark.parametrize("fault", ["revoked", "root removed"])
def test_joiner_accepts_a_relayed_record_from_before_the_renewal(fault):
    ca = issuing(OTHER_ROOT if fault == "root removed" else PKI)
    one, other = member(issuer=ca), member("b")
    cache = Cache()
    cache.revoke(ca)
    verifier = MessageVerifier(cache, seen=lambda _: False, differs=lambda _: False)
    verifier.link_up(B)
    outdated, current = Records((one.record(),), (one.update(),)), Records((other.record(),))
    waiting = verifier.admit(B, Records(outdated.records + current.records, outdated.updates), 0.0)
    assert (waiting.frames, waiting.rejections) == ([current], [])
    answer = Certificates((below(issuing(), one).chain,))
    assert verifier.admit(B, answer, 0.1).frames == [outdated]


def test_chain_from_an_unknown_ca_is_reported():
    verifier, _ = verifier_with_outdated_chain("expired")
    one = member(pki=OTHER_ROOT)
    verifier.admit(B, FRAMES["bundle"](one), 0.0)
    (rejection,) = verifier.admit(B, Certificates((one.chain,)), 0.0).rejections
    assert (rejection.kind, rejection.verdict) == ("chain", SignatureVerdict.UNTRUSTED)


# --- the node's own files -----------------------------------------------------------------------


@pytest.mark.parametrize("first", ["leaf", "issuing", "root"])
def test_earliest_expiry_is_warned_about_and_shown_by_inspect(tmp_path, capsys, first):
    soon = {"not_before": utc(days=-30), "not_after": utc(seconds=1800)}
    options = {"leaf": {}, "issuing": {}, "root": {}, first: soon}
    root = Pki("test", common_name="root", **options["root"])
    cert = root.node("leaf", issuer=issuing(root, **options["issuing"]), **options["leaf"])
    events = dict(Reloader(quic_of(cert, root.ca_pem), None).poll(FakeDriver()))
    assert events["cert.expiring"]["not_after"] == soon["not_after"].isoformat()
    assert events["cert.expiring"]["subject"] == f"CN={first}"
    (tmp_path / "ca.crt").write_bytes(root.ca_pem)
    assert run(["certs", "inspect", str(cert.write(tmp_path, "a")[0])]) == 0
    output = capsys.readouterr().out
    (line,) = (each for each in output.splitlines() if each.startswith("  valid"))
    assert f"to {soon['not_after']:%Y-%m-%d %H:%M}" in line
    assert (f"limited by the CA CN={first}" in output) == (first != "leaf")


@pytest.mark.parametrize("starts_in_s", [-60, 600])
def test_ca_that_is_followed_by_its_renewal_does_not_limit_the_chain(starts_in_s):
    old_root = Pki("test", not_after=utc(seconds=1800))
    root = Pki("test", key=old_root.ca.key, not_after=utc(days=9))
    old = issuing(root, not_after=utc(seconds=900))
    new = issuing(root, not_before=utc(seconds=starts_in_s), not_after=utc(days=9))
    cert = attrs.evolve(root.node("a", issuer=old), chain=(old.cert, new.cert))
    assert quic_of(cert, old_root.ca_pem + root.ca_pem).credentials.first_to_expire == cert.cert


@pytest.mark.parametrize("revoked", [0, 1])
def test_file_with_two_versions_of_a_ca_uses_the_unrevoked_one(tmp_path, revoked):
    cas = [issuing().cert, issuing().cert]
    paths = attrs.evolve(PKI.node("a", issuer=issuing()), chain=tuple(cas)).write(tmp_path, "a")
    (tmp_path / "ca.crt").write_bytes(PKI.ca_pem)
    (tmp_path / "ca.crl").write_bytes(crl(PKI, cas.pop(revoked)))
    quic = QuicConfig(*paths, tmp_path / "ca.crt", crl_path=tmp_path / "ca.crl")
    assert quic.credentials.path[1] == cas[0]
    assert run(["certs", "inspect", str(paths[0])]) == 0


def test_revoked_renewal_does_not_extend_the_chain(tmp_path, capsys):
    old, new = issuing(not_after=utc(seconds=7200)), issuing()
    cert = attrs.evolve(PKI.node("a", issuer=old), chain=(new.cert, old.cert))
    paths = cert.write(tmp_path, "a")
    (tmp_path / "ca.crt").write_bytes(PKI.ca_pem)
    (tmp_path / "ca.crl").write_bytes(crl(PKI, new.cert))
    quic = QuicConfig(*paths, tmp_path / "ca.crt", crl_path=tmp_path / "ca.crl")
    assert quic.credentials.first_to_expire == old.cert
    assert run(["certs", "inspect", str(paths[0])]) == 0
    assert "limited by the CA CN=issuing" in capsys.readouterr().out
