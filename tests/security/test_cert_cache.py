"""CertificateCache: which signatures it accepts at which time, and which keys it retains."""

import datetime
import math
import random

import attrs
import pytest

from plumtree_quic import wire
from plumtree_quic.driver.auth import signing
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.signed import MemberState, SignatureAlgorithm
from plumtree_quic.security import cert_cache
from plumtree_quic.security.cert_cache import (
    CLOCK_SKEW_MS,
    LIFETIME_MS,
    CertificateCache,
    SignatureVerdict,
)
from plumtree_quic.security.pki import identity
from plumtree_quic.security.pki.credentials import QuicConfig
from plumtree_quic.security.signatures import SignatureKind, Signer, key_id_of, update_kind
from plumtree_quic.wire.relayed_keys import PUBLIC_KEY_BYTES, build_key_request
from tests.rigs.pki import CLIENT, SERVER, Pki, make_key, utc, with_dh_key

PKI = Pki("test", not_before=utc(days=-30))
ME, A, B = (NodeId(f"spiffe://test/node/{name}") for name in ("me", "a", "b"))
NOW = utc()
NOW_MS = int(NOW.timestamp()) * 1000
HOUR_MS = 3_600_000
RETENTION_S = 60.0
GOOD = SignatureVerdict.GOOD


def at(*, hours=0.0, seconds=0.0):
    return NOW + datetime.timedelta(hours=hours, seconds=seconds)


def ms(when):
    return int(when.timestamp() * 1000)


@attrs.define(eq=False)
class Member:
    """A certificate holder that signs whatever a test asks for, true or not."""

    cert: object
    node_id: NodeId
    cluster: str = "default"
    trust_domain: str = "test"

    @property
    def key_id(self):
        return key_id_of(self.cert.der)

    @property
    def chain(self):
        return (self.cert.der, *self.cert.chain_der)

    def signed(self, kind, signed_at):
        # Only the fields that Signer needs. QuicConfig would reject an expired certificate.
        credentials = attrs.make_class(
            "Credentials", ["key", "leaf_der", "chain_der", "trust_domain", "cluster"]
        )(self.cert.key, self.cert.der, self.cert.chain_der, self.trust_domain, self.cluster)
        signer = Signer(credentials)
        return {
            "algorithm": signer.algorithm,
            "key_id": signer.key_id,
            "signed_at": NOW_MS if signed_at is None else signed_at,
            "sign": signer.signing_function(kind),
        }

    def bundle(self, signed_at=None, *, origin=None, body=b"payload", kind=SignatureKind.BUNDLE):
        return wire.build_bundle(
            origin=member_key(origin or self.node_id),
            epoch=1,
            first=1,
            messages=[("orders", body)],
            **self.signed(kind, signed_at),
        )

    def key_request(self, signed_at=None, *, kind=SignatureKind.KEY_REQUEST):
        return build_key_request(
            (member_key(B), bytes(32)),
            requester=member_key(self.node_id),
            instance="",
            public_key=bytes(PUBLIC_KEY_BYTES),
            **self.signed(kind, signed_at),
        )

    def update(self, signed_at=None, *, state=MemberState.ALIVE, signer=None, kind=None):
        signer = signer or self.node_id
        return wire.build_update(
            target=member_key(B if state is MemberState.SUSPECT else signer),
            epoch=1,
            incarnation=0,
            state=state,
            signer=member_key(signer),
            **self.signed(kind or update_kind(state), signed_at),
        )

    def record(self, signed_at=None, *, node_id=None, chain=None, valid_until=None, **changes):
        signed = self.signed(SignatureKind.RECORD, signed_at) | changes
        return wire.build_record(
            node_id=node_id or self.node_id,
            epoch=1,
            incarnation=0,
            addresses=("10.0.0.1:1",),
            valid_until=ms(at(hours=20)) if valid_until is None else valid_until,
            chain=self.chain if chain is None else chain,
            **signed,
        )


def member(name="a", *, pki=PKI, **options):
    return Member(pki.node(name, **options), NodeId(f"spiffe://test/node/{name}"))


def credentials(*anchors, name="me", **options):
    """Return local credentials issued by the first of `anchors`."""
    anchors = anchors or (PKI,)
    own = anchors[0].node(name, **options)
    ca = b"".join(each.ca_pem for each in anchors)
    return QuicConfig.from_pem(cert=own.cert_pem, key=own.key_pem, ca=ca).credentials


LOCAL = credentials()


class Cache(CertificateCache):
    """A cache whose wall clock and revocations the test controls."""

    def __init__(self, own=LOCAL, *known, retention_s=RETENTION_S, anchors=None):
        self.wall = NOW_MS
        self.revoked = set()
        self.revocation_checks = []
        super().__init__(
            own if anchors is None else attrs.evolve(own, anchors=anchors),
            wall_ms=lambda: self.wall,
            retention_s=retention_s,
            is_revoked=self._check_revoked,
        )
        for each in known:
            assert self.add_chain(each.chain, 0.0)

    def _check_revoked(self, path, node_id):
        self.revocation_checks.append((tuple(path), node_id))
        return any(each.serial_number in self.revoked for each in path)

    def revoke(self, cert):
        self.revoked.add(cert.cert.serial_number)
        self.invalidate_revocation()


def verdicts(cache, one, signed_at=None):
    """Return the verdicts on a bundle, a record, an update and a suspicion signed by `one`."""
    return [
        cache.check_bundle(one.bundle(signed_at), 0.0),
        cache.check_record(one.record(signed_at), 0.0),
        cache.check_update(one.update(signed_at), 0.0),
        cache.check_update(one.update(signed_at, state=MemberState.SUSPECT), 0.0),
    ]


def are_cached(cache, *members):
    return [each.key_id in keys_of(cache) for each in members]


def keys_of(cache):
    return set(cache._keys)


# --- valid signatures -----------------------------------------------------------------------------


@pytest.mark.parametrize("key_type", ["p256", "p384", "p521", "ed25519", "rsa"])
def test_signature_is_good_with_every_key_type(key_type):
    one = member(key_type=key_type)
    assert verdicts(Cache(LOCAL, one), one) == [GOOD] * 4


def test_local_signature_is_good_without_fetching_a_certificate():
    own = Member(None, ME)
    own.cert = attrs.make_class("Cert", ["key", "der", "chain_der"])(
        LOCAL.key, LOCAL.leaf_der, LOCAL.chain_der
    )
    assert verdicts(Cache(), own) == [GOOD] * 4


def test_certificate_below_an_intermediate_is_good():
    one = member(issuer=PKI.authority("between"))
    assert len(one.chain) == 2
    assert verdicts(Cache(LOCAL, one), one) == [GOOD] * 4


def test_key_is_unknown_until_its_chain_is_added():
    one, cache = member(), Cache()
    assert cache.check_bundle(one.bundle(), 0.0) is SignatureVerdict.UNKNOWN_KEY
    assert cache.check_update(one.update(), 0.0) is SignatureVerdict.UNKNOWN_KEY
    assert cache.chain(one.key_id) is None
    assert cache.add_chain(one.chain, 0.0)
    assert cache.chain(one.key_id) == one.chain
    assert cache.check_bundle(one.bundle(), 0.0) is GOOD
    assert cache.check_update(one.update(), 0.0) is GOOD


def test_record_carries_its_own_certificate():
    one, cache = member(), Cache()
    assert cache.check_record(one.record(), 0.0) is GOOD
    assert cache.check_bundle(one.bundle(), 0.0) is GOOD


# --- signer identity ------------------------------------------------------------------------------


def test_member_cannot_sign_for_another():
    one = member()
    cache = Cache(LOCAL, one, member("b"))
    assert cache.check_bundle(one.bundle(origin=B), 0.0) is SignatureVerdict.UNTRUSTED
    assert cache.check_update(one.update(signer=B), 0.0) is SignatureVerdict.UNTRUSTED
    suspicion = one.update(signer=B, state=MemberState.SUSPECT)
    assert cache.check_update(suspicion, 0.0) is SignatureVerdict.UNTRUSTED
    assert cache.check_record(one.record(node_id=B), 0.0) is SignatureVerdict.UNTRUSTED
    assert cache.counters.keys_signatures_checked == 0


def test_signature_under_another_key_id_is_bad_and_a_strike():
    one, other = member(), member()
    cache = Cache(LOCAL, one)
    forged = other.bundle()
    forged = wire.parse_bundle(forged.raw.replace(other.key_id, one.key_id))
    assert cache.check_bundle(forged, 0.0) is SignatureVerdict.BAD_SIGNATURE
    assert SignatureVerdict.BAD_SIGNATURE.is_strike


def test_only_a_bad_signature_is_a_strike():
    assert [each for each in SignatureVerdict if each.is_strike] == [SignatureVerdict.BAD_SIGNATURE]


def test_altered_body_is_a_bad_signature():
    one = member()
    raw = bytearray(one.bundle().raw)
    raw[-1] ^= 1
    bundle = wire.parse_bundle(bytes(raw))
    assert Cache(LOCAL, one).check_bundle(bundle, 0.0) is SignatureVerdict.BAD_SIGNATURE


def test_signature_of_one_kind_is_invalid_for_another():
    one = member()
    cache = Cache(LOCAL, one)
    bad = SignatureVerdict.BAD_SIGNATURE
    suspect = MemberState.SUSPECT
    for kind in SignatureKind:
        assert (cache.check_bundle(one.bundle(kind=kind), 0.0) is bad) == (
            kind != SignatureKind.BUNDLE
        )
        assert (cache.check_update(one.update(kind=kind), 0.0) is bad) == (
            kind != SignatureKind.STATE_UPDATE
        )
        suspicion = one.update(kind=kind, state=suspect)
        assert (cache.check_update(suspicion, 0.0) is bad) == (kind != SignatureKind.SUSPICION)


def test_signature_for_another_cluster_is_rejected():
    one = member()
    one.cluster = "another"
    assert verdicts(Cache(LOCAL, one), one) == [SignatureVerdict.BAD_SIGNATURE] * 4


def test_identity_of_another_trust_domain_is_not_cached():
    one = Member(PKI.node("a", uris=["spiffe://other/node/a"]), NodeId("spiffe://other/node/a"))
    cache = Cache()
    assert not cache.add_chain(one.chain, 0.0)
    assert cache.check_record(one.record(), 0.0) is SignatureVerdict.UNTRUSTED


def test_unsigned_statement_is_reported_without_checking_a_chain():
    one, cache = member(), Cache()
    unsigned = {"algorithm": SignatureAlgorithm.NONE, "key_id": b"", "signed_at": 0}
    record = one.record(**unsigned)
    bundle = wire.build_bundle(origin=member_key(A), epoch=1, first=1, messages=[("", b"x")])
    update = wire.build_update(
        target=member_key(A),
        epoch=1,
        incarnation=0,
        state=MemberState.ALIVE,
        signer=member_key(A),
    )
    assert cache.check_record(record, 0.0) is SignatureVerdict.UNSIGNED
    assert cache.check_bundle(bundle, 0.0) is SignatureVerdict.UNSIGNED
    assert cache.check_update(update, 0.0) is SignatureVerdict.UNSIGNED
    assert cache.counters.keys_chains_checked == 0


def test_stated_algorithm_must_match_the_key():
    one = member()
    cache = Cache(LOCAL, one)
    for algorithm in SignatureAlgorithm:
        bundle = one.bundle()
        bundle = attrs.evolve(bundle, algorithm=algorithm)
        verdict = cache.check_bundle(bundle, 0.0)
        if algorithm is SignatureAlgorithm.NONE:
            assert verdict is SignatureVerdict.UNSIGNED
        elif algorithm is SignatureAlgorithm.ECDSA_P256_SHA256:
            assert verdict is GOOD
        else:
            assert verdict is SignatureVerdict.BAD_SIGNATURE


# --- records ------------------------------------------------------------------------------------


def test_record_chain_must_start_with_the_stated_key():
    one, other, cache = member(), member(), Cache()
    for record in (
        one.record(chain=()),
        one.record(chain=other.chain),
        one.record(chain=(other.cert.der, one.cert.der)),
        one.record(key_id=other.key_id),
        one.record(key_id=b""),
    ):
        assert cache.check_record(record, 0.0) is SignatureVerdict.UNTRUSTED
    assert len(cache) == 1


def test_record_past_valid_until_is_too_old():
    one, cache = member(), Cache()
    assert cache.check_record(one.record(valid_until=NOW_MS), 0.0) is GOOD
    assert cache.check_record(one.record(valid_until=NOW_MS - 1), 0.0) is SignatureVerdict.TOO_OLD


def test_record_expires_a_day_after_signing_despite_valid_until():
    one = member(not_before=at(hours=-50), not_after=at(hours=50))
    cache = Cache(LOCAL, one)
    forever = (1 << 48) - 1
    oldest = NOW_MS - LIFETIME_MS - CLOCK_SKEW_MS
    assert cache.check_record(one.record(oldest, valid_until=forever), 0.0) is GOOD
    late = one.record(oldest - 1, valid_until=forever)
    assert cache.check_record(late, 0.0) is SignatureVerdict.TOO_OLD


def test_local_records_do_not_outlive_the_accepted_lifetime():
    assert signing.RECORD_VALID_MS <= LIFETIME_MS


def test_update_expires_a_day_after_signing():
    one = member(not_before=at(hours=-50), not_after=at(hours=50))
    cache = Cache(LOCAL, one)
    oldest = NOW_MS - LIFETIME_MS - CLOCK_SKEW_MS
    for state in (MemberState.ALIVE, MemberState.LEFT, MemberState.SUSPECT):
        assert cache.check_update(one.update(oldest, state=state), 0.0) is GOOD
        late = one.update(oldest - 1, state=state)
        assert cache.check_update(late, 0.0) is SignatureVerdict.TOO_OLD


# --- dates --------------------------------------------------------------------------------------


def test_signature_more_than_a_minute_ahead_is_too_new():
    one = member()
    cache = Cache(LOCAL, one)
    assert verdicts(cache, one, NOW_MS + CLOCK_SKEW_MS) == [GOOD] * 4
    assert verdicts(cache, one, NOW_MS + CLOCK_SKEW_MS + 1) == [SignatureVerdict.TOO_NEW] * 4


def test_bundle_older_than_retention_plus_skew_is_too_old():
    one = member()
    cache = Cache(LOCAL, one)
    oldest = NOW_MS - int(RETENTION_S * 1000) - CLOCK_SKEW_MS
    assert cache.check_bundle(one.bundle(oldest), 0.0) is GOOD
    assert cache.check_bundle(one.bundle(oldest - 1), 0.0) is SignatureVerdict.TOO_OLD
    assert cache.check_bundle(one.bundle(0), 0.0) is SignatureVerdict.TOO_OLD


def test_age_is_checked_before_the_key_is_looked_up():
    one, cache = member(), Cache()
    assert cache.check_bundle(one.bundle(NOW_MS - HOUR_MS), 0.0) is SignatureVerdict.TOO_OLD
    assert cache.check_bundle(one.bundle(NOW_MS + HOUR_MS), 0.0) is SignatureVerdict.TOO_NEW


def test_signature_outside_the_certificate_validity_is_rejected():
    one = member(not_before=at(hours=-2), not_after=at(hours=-1))
    cache = Cache(LOCAL, one, retention_s=86_400.0)
    first, last = ms(at(hours=-2)), ms(at(hours=-1))
    for signed_at, verdict in (
        (first - CLOCK_SKEW_MS - 1, SignatureVerdict.OUT_OF_DATES),
        (first - CLOCK_SKEW_MS, GOOD),  # the CA's clock may be ahead of the node's
        (first, GOOD),
        (last, GOOD),
        (last + 999, GOOD),  # notAfter is inclusive
        (last + 1000, SignatureVerdict.OUT_OF_DATES),
        (NOW_MS, SignatureVerdict.OUT_OF_DATES),
    ):
        assert verdicts(cache, one, signed_at) == [verdict] * 4, signed_at


@pytest.mark.threat("rotation")
def test_key_request_needs_a_certificate_that_is_valid_now():
    """A key request was signed before its certificate expired. Afterward, it is rejected."""
    one = member(not_after=at(seconds=10))
    cache, request = Cache(LOCAL, one), one.key_request()
    assert cache.check_key_request(request, 0.0) is GOOD
    cache.wall += 11_000
    assert cache.check_key_request(request, 0.0) is SignatureVerdict.OUT_OF_DATES


@pytest.mark.threat("rotation")
def test_kept_bundle_over_a_day_old_needs_a_certificate_that_is_valid_now():
    """A certificate expires. Durable groups stop accepting its bundles once they are a day old."""
    one = member(not_before=at(hours=-100), not_after=at(seconds=10))
    cache = Cache(LOCAL, one)
    recent, old = one.bundle(NOW_MS - 23 * HOUR_MS), one.bundle(NOW_MS - 72 * HOUR_MS)
    assert cache.check_kept_bundle(old, 0.0) is GOOD
    assert cache.check_bundle(old, 0.0, LIFETIME_MS) is SignatureVerdict.TOO_OLD
    forged = one.bundle(NOW_MS - 72 * HOUR_MS, kind=SignatureKind.RECORD)
    assert cache.check_kept_bundle(forged, 0.0) is SignatureVerdict.BAD_SIGNATURE
    cache.wall += 11_000
    assert cache.check_kept_bundle(old, 0.0) is SignatureVerdict.OUT_OF_DATES
    assert cache.check_kept_bundle(recent, 0.0) is GOOD
    cache.revoke(one.cert)
    assert cache.check_kept_bundle(recent, 0.0) is SignatureVerdict.REVOKED


def test_bundle_age_is_unlimited_only_while_the_certificate_is_valid():
    one = member(not_after=at(seconds=10))
    cache = Cache(LOCAL)
    assert cache.max_bundle_age_s(one.chain, 0.0) == math.inf
    cache.wall += 11_000
    assert cache.max_bundle_age_s(one.chain, 0.0) == 86_400
    assert cache.max_bundle_age_s(member(pki=Pki("test")).chain, 0.0) == 0
    assert cache.max_bundle_age_s((), 0.0) == 0


@pytest.mark.parametrize(("severity", "age_s"), [(1, math.inf), (2, 0)], ids=["stale", "revoked"])
def test_only_a_final_rejection_limits_the_bundle_age(severity, age_s):
    cache = CertificateCache(
        LOCAL, wall_ms=lambda: NOW_MS, retention_s=60.0, is_revoked=lambda *_: severity
    )
    assert cache.max_bundle_age_s(member().chain, 0.0) == age_s


def test_key_request_is_rejected_if_old_revoked_or_signed_for_another_purpose():
    one = member(not_before=at(hours=-1))
    cache = Cache(LOCAL, one)
    assert cache.check_key_request(one.key_request(NOW_MS - 70_000), 0.0) is GOOD
    late = one.key_request(NOW_MS - 70_001)
    assert cache.check_key_request(late, 0.0) is SignatureVerdict.TOO_OLD
    misused = one.key_request(kind=SignatureKind.STATE_UPDATE)
    assert cache.check_key_request(misused, 0.0) is SignatureVerdict.BAD_SIGNATURE
    cache.revoke(one.cert)
    assert cache.check_key_request(one.key_request(), 0.0) is SignatureVerdict.REVOKED


@pytest.mark.threat("rotation")
def test_expired_certificate_verifies_its_earlier_signatures():
    """A certificate expires. Signatures made before then stay valid, and later ones are
    rejected.
    """
    one = member(not_after=at(seconds=10))
    cache = Cache(LOCAL, one)
    statements = one.bundle(), one.record(), one.update()
    cache.wall += 40_000
    assert cache.check_bundle(statements[0], 0.0) is GOOD
    assert cache.check_record(statements[1], 0.0) is GOOD
    assert cache.check_update(statements[2], 0.0) is GOOD
    assert cache.check_bundle(one.bundle(cache.wall), 0.0) is SignatureVerdict.OUT_OF_DATES


def test_expired_certificate_can_still_be_added():
    one, cache = member(not_after=at(seconds=10)), Cache()
    bundle = one.bundle()
    cache.wall += 40_000
    assert cache.add_chain(one.chain, 0.0)
    assert cache.check_bundle(bundle, 0.0) is GOOD


def test_chain_is_validated_as_of_the_signing_time():
    old = Pki("test", not_before=at(hours=-9), not_after=at(seconds=10))
    one = member(pki=old)
    assert one.cert.cert.not_valid_after_utc > old.ca.cert.not_valid_after_utc
    for cached_before in (True, False):
        cache = Cache(anchors=(PKI.ca.cert, old.ca.cert))
        if cached_before:
            assert cache.add_chain(one.chain, 0.0)
        cache.wall = NOW_MS + 40_000
        assert cache.add_chain(one.chain, 0.0)
        assert cache.check_bundle(one.bundle(NOW_MS), 0.0) is GOOD
        assert cache.check_bundle(one.bundle(NOW_MS + 20_000), 0.0) is SignatureVerdict.UNTRUSTED
        assert cache.check_bundle(one.bundle(NOW_MS), 0.0) is GOOD


@pytest.mark.threat("rotation")
def test_stolen_key_is_useless_a_day_after_it_expires():
    """A stolen key that expired more than a day ago signs with backdated timestamps. Its records,
    updates and bundles are rejected.
    """
    one = member(not_before=at(hours=-30), not_after=at(hours=-26))
    cache = Cache(LOCAL, one)
    for signed_at in (ms(at(hours=-30)), ms(at(hours=-26)), NOW_MS - LIFETIME_MS, NOW_MS):
        forged = (
            cache.check_record(one.record(signed_at, valid_until=(1 << 48) - 1), 0.0),
            cache.check_update(one.update(signed_at, state=MemberState.LEFT), 0.0),
            cache.check_bundle(one.bundle(signed_at), 0.0),
        )
        assert set(forged) <= {SignatureVerdict.TOO_OLD, SignatureVerdict.OUT_OF_DATES}


# --- revocation ---------------------------------------------------------------------------------


def test_revocation_applies_regardless_of_the_signing_time():
    one = member(not_before=at(hours=-9))
    cache = Cache(LOCAL, one, retention_s=86_400.0)
    dates = (NOW_MS, NOW_MS - HOUR_MS, ms(at(hours=-9)), NOW_MS + CLOCK_SKEW_MS)
    for signed_at in dates:
        assert verdicts(cache, one, signed_at) == [GOOD] * 4
    cache.revoke(one.cert)
    for signed_at in dates:
        assert verdicts(cache, one, signed_at) == [SignatureVerdict.REVOKED] * 4


def test_certificate_that_arrives_revoked_is_reported_as_revoked():
    one, cache = member(), Cache()
    cache.revoke(one.cert)
    assert cache.check_record(one.record(), 0.0) is SignatureVerdict.REVOKED
    assert cache.check_bundle(one.bundle(), 0.0) is SignatureVerdict.REVOKED
    assert cache.counters.keys_signatures_checked == 2  # a forgery must not pass for one


def test_revoked_intermediate_revokes_its_leaves():
    intermediate = PKI.authority("between")
    below, unrelated = member("a", issuer=intermediate), member("b")
    cache = Cache(LOCAL, below, unrelated)
    cache.revoke(intermediate)
    assert verdicts(cache, below) == [SignatureVerdict.REVOKED] * 4
    assert verdicts(cache, unrelated) == [GOOD] * 4


def test_revoked_certificate_off_the_path_is_ignored():
    decoy = PKI.authority("decoy")
    one, cache = member(), Cache()
    cache.revoke(decoy)
    assert cache.add_chain((one.cert.der, decoy.der), 0.0)
    assert cache.check_bundle(one.bundle(), 0.0) is GOOD


def test_chain_with_a_revoked_issuer_is_replaced_by_a_valid_one():
    key = make_key("p256")
    old, new = (PKI.authority("between", key=key) for _ in range(2))
    one, cache = member(issuer=new), Cache()
    cache.revoke(old)
    assert cache.add_chain((one.cert.der, old.der), 0.0)
    assert cache.check_bundle(one.bundle(), 0.0) is SignatureVerdict.REVOKED
    assert cache.add_chain(one.chain, 0.0)
    assert cache.check_bundle(one.bundle(), 0.0) is GOOD
    assert cache.add_chain((one.cert.der, old.der), 0.0)
    assert cache.check_bundle(one.bundle(), 0.0) is GOOD


def test_revocation_is_cached_per_path_until_invalidated():
    one = member()
    cache = Cache(LOCAL, one)
    for _ in range(3):
        assert cache.check_bundle(one.bundle(), 0.0) is GOOD
    assert cache.revocation_checks == [((one.cert.cert, PKI.ca.cert), A)]
    cache.revoke(one.cert)
    assert cache.check_bundle(one.bundle(), 0.0) is SignatureVerdict.REVOKED
    cache.revoked.clear()
    assert cache.check_bundle(one.bundle(), 0.0) is SignatureVerdict.REVOKED
    cache.invalidate_revocation()
    assert cache.check_bundle(one.bundle(), 0.0) is GOOD
    assert len(cache.revocation_checks) == 3


def test_nothing_is_revoked_without_a_revocation_check():
    one = member()
    cache = CertificateCache(LOCAL, wall_ms=lambda: NOW_MS, retention_s=60.0)
    assert cache.add_chain(one.chain, 0.0)
    assert verdicts(cache, one) == [GOOD] * 4


# --- anchors ------------------------------------------------------------------------------------


def test_ca_is_trusted_exactly_while_it_is_an_anchor():
    new = Pki("test", common_name="new CA")
    old_one, new_one = member("a"), member("b", pki=new)
    cache = Cache(LOCAL, old_one)
    assert not cache.add_chain(new_one.chain, 0.0)

    cache.set_credentials(credentials(PKI, new))
    assert cache.add_chain(new_one.chain, 0.0)
    assert verdicts(cache, old_one) == [GOOD] * 4
    assert verdicts(cache, new_one) == [GOOD] * 4

    cache.set_credentials(credentials(new))
    assert verdicts(cache, old_one) == [SignatureVerdict.UNTRUSTED] * 4
    assert verdicts(cache, new_one) == [GOOD] * 4

    cache.set_credentials(credentials(new, PKI))
    assert verdicts(cache, old_one) == [GOOD] * 4


def test_cross_certificate_is_retained_for_peers_that_need_it():
    new = Pki("test", common_name="new CA")
    cross = PKI.authority("new CA", key=new.ca.key)
    one = member(pki=new)
    chain = (one.cert.der, cross.der)
    cache = Cache(credentials(PKI, new))
    assert cache.add_chain(chain, 0.0)
    assert cache.chain(one.key_id) == chain
    other = Cache()
    assert other.add_chain(cache.chain(one.key_id), 0.0)
    assert other.check_bundle(one.bundle(), 0.0) is GOOD


def test_chain_that_lost_its_anchor_is_replaced_by_a_valid_one():
    new = Pki("test", common_name="new CA")
    intermediate_key = make_key("p256")
    below_old = PKI.authority("between", key=intermediate_key)
    below_new = new.authority("between", key=intermediate_key)
    one = member(issuer=below_old)
    cache = Cache(LOCAL, one)
    cache.set_credentials(credentials(new))
    assert cache.check_bundle(one.bundle(), 0.0) is SignatureVerdict.UNTRUSTED
    assert cache.check_record(one.record(chain=(one.cert.der, below_new.der)), 0.0) is GOOD
    assert cache.check_bundle(one.bundle(), 0.0) is GOOD
    # A worse chain does not replace it.
    assert cache.add_chain((one.cert.der, below_old.der), 0.0)
    assert cache.add_chain((one.cert.der,), 0.0)
    assert cache.check_bundle(one.bundle(), 0.0) is GOOD


# --- verification cost ----------------------------------------------------------------------------


def test_chain_is_verified_once_and_a_signature_on_every_call():
    one = member(issuer=PKI.authority("between"))
    cache = Cache(LOCAL, one)
    for number in range(5):
        for _ in range(2):
            assert cache.check_bundle(one.bundle(NOW_MS - number), 0.0) is GOOD
    assert cache.check_record(one.record(), 0.0) is GOOD
    assert cache.add_chain(one.chain, 0.0)
    assert cache.counters.keys_chains_checked == 1
    assert cache.counters.keys_signatures_checked == 11


def test_untrusted_chain_is_also_verified_only_once():
    one = member()
    cache = Cache(LOCAL, one)
    cache.set_credentials(credentials(Pki("test")))
    checked = cache.counters.keys_chains_checked
    for _ in range(5):
        assert cache.check_bundle(one.bundle(), 0.0) is SignatureVerdict.UNTRUSTED
    assert cache.counters.keys_chains_checked == checked + 1
    assert cache.counters.keys_signatures_checked == 0


def test_chain_is_verified_once_for_all_signing_times():
    old = Pki("test", not_before=at(hours=-9), not_after=at(hours=-2))
    one = member(pki=old, not_before=at(hours=-8))
    cache = Cache(credentials(), one, retention_s=86_400.0, anchors=(PKI.ca.cert, old.ca.cert))
    checked = cache.counters.keys_chains_checked
    for _ in range(3):
        assert cache.check_bundle(one.bundle(ms(at(hours=-3))), 0.0) is GOOD
        assert cache.check_bundle(one.bundle(ms(at(hours=-7))), 0.0) is GOOD
        assert cache.check_bundle(one.bundle(ms(at(hours=-1.5))), 0.0) is SignatureVerdict.UNTRUSTED
    # Validation does not depend on the time, so it was done when the chain was added.
    assert cache.counters.keys_chains_checked == checked == 1


def test_every_verdict_is_counted_under_its_name():
    one = member()
    cache = Cache(LOCAL, one)
    cache.check_bundle(one.bundle(), 0.0)
    cache.check_bundle(one.bundle(origin=B), 0.0)
    cache.check_update(one.update(NOW_MS + HOUR_MS), 0.0)
    cache.check_record(one.record(chain=()), 0.0)
    counters = attrs.asdict(cache.counters)
    assert counters["keys_good"] == counters["keys_too_new"] == 1
    assert counters["keys_untrusted"] == 2
    # Only the MessageVerifier returns NOT_ALLOWED.
    verdicts = set(SignatureVerdict) - {SignatureVerdict.NOT_ALLOWED}
    assert {f"keys_{each.name.lower()}" for each in verdicts} <= set(counters)


# --- eviction -------------------------------------------------------------------------------------


def test_key_expires_when_unused_for_longer_than_retention():
    one, other = member("a"), member("b")
    cache = Cache(LOCAL, one, other)
    assert cache.check_bundle(one.bundle(), 100.0) is GOOD
    cache.expire(125.9)
    assert are_cached(cache, one, other) == [True, True]
    cache.expire(126.1)
    assert are_cached(cache, one, other) == [True, False]
    cache.expire(226.1)
    assert are_cached(cache, one, other) == [False, False]
    assert cache.counters.keys_forgotten == 2


def test_forgery_does_not_keep_a_key_cached():
    one = member()
    raw = bytearray(one.bundle().raw)
    raw[-1] ^= 1
    cache = Cache(LOCAL, one)
    assert (
        cache.check_bundle(wire.parse_bundle(bytes(raw)), 100.0) is SignatureVerdict.BAD_SIGNATURE
    )
    cache.expire(126.1)
    assert are_cached(cache, one) == [False]


def test_pinned_keys_do_not_expire():
    one, other = member("a"), member("b")
    cache = Cache(LOCAL, one, other)
    cache.expire(1e6, {one.key_id})
    assert are_cached(cache, one, other) == [True, False]
    cache.expire(2e6)
    assert are_cached(cache, one) == [False]


def test_local_key_never_expires_and_its_predecessor_does_later():
    cache = Cache()
    previous = key_id_of(LOCAL.leaf_der)
    cache.expire(1e6)
    assert cache.chain(previous) == (LOCAL.leaf_der,)
    fresh = credentials()
    cache.set_credentials(fresh)
    cache.expire(1e6 + 30)
    cache.expire(1e6 + 155)
    assert cache.chain(previous) == (LOCAL.leaf_der,)
    cache.expire(1e6 + 157)
    assert cache.chain(previous) is None
    assert cache.chain(key_id_of(fresh.leaf_der)) == (fresh.leaf_der,)


def test_local_key_survives_a_change_of_anchors():
    cache = Cache()
    cache.set_credentials(attrs.evolve(LOCAL, anchors=(*LOCAL.anchors, Pki("test").ca.cert)))
    cache.expire(1e6)
    cache.expire(2e6)
    assert cache.chain(key_id_of(LOCAL.leaf_der)) == (LOCAL.leaf_der,)
    assert len(cache) == 1


def test_full_cache_evicts_the_least_recently_used_key(monkeypatch):
    monkeypatch.setattr(cert_cache, "MAX_KEYS", 4)
    one, two, three, four, five = (member(name) for name in "abcde")
    cache = Cache(LOCAL, one, two, three)
    cache.expire(1.0, {two.key_id})
    assert cache.check_bundle(one.bundle(), 1.0) is GOOD
    assert cache.add_chain(four.chain, 2.0)
    # The pinned key and the local key stay, although both are older than the third.
    assert keys_of(cache) == {key_id_of(LOCAL.leaf_der), one.key_id, two.key_id, four.key_id}
    assert cache.add_chain(five.chain, 3.0)
    assert are_cached(cache, one, two, three, four, five) == [False, True, False, True, True]
    assert len(cache) == 4


def test_one_identity_cannot_evict_the_keys_of_others(monkeypatch):
    monkeypatch.setattr(cert_cache, "MAX_KEYS_PER_IDENTITY", 8)
    honest = member("b")
    cache = Cache(LOCAL, honest)
    many = [member("a", key=make_key("p256")) for _ in range(11)]
    for number, each in enumerate(many):
        assert cache.add_chain(each.chain, float(number))
    assert len(cache) == 2 + 8
    assert are_cached(cache, honest, many[2], many[3]) == [True, False, True]
    assert verdicts(cache, many[-1]) == [GOOD] * 4


def test_pinned_replica_keys_do_not_count_toward_the_identity_limit(monkeypatch):
    monkeypatch.setattr(cert_cache, "MAX_KEYS_PER_IDENTITY", 2)
    replicas = [member("a") for _ in range(5)]
    cache = Cache(LOCAL, *replicas[:2])
    for number in range(2, 5):
        # Replicas join one by one, each with its own certificate.
        cache.expire(0.0, {each.key_id for each in replicas[:number]})
        assert cache.add_chain(replicas[number].chain, float(number))
    cache.expire(5.0, {each.key_id for each in replicas})
    renewed = [member("a") for _ in range(3)]
    for number, each in enumerate(renewed, start=5):
        assert cache.add_chain(each.chain, float(number))
    assert are_cached(cache, *replicas, *renewed) == [True] * 5 + [False, True, True]


def test_messages_stay_verifiable_when_all_replicas_renew_at_once():
    """Lagging members still request messages that were signed with the previous certificates."""
    replicas, renewed = ([member("a") for _ in range(20)] for _ in range(2))
    cache = Cache(LOCAL, *replicas, *renewed)
    cache.expire(1.0, {each.key_id for each in renewed})
    assert {cache.check_bundle(each.bundle(), 1.0) for each in replicas} == {GOOD}


def test_expired_keys_leave_no_index_entries():
    cache = Cache()
    for number in range(20):
        assert cache.add_chain(member(f"n{number}").chain, float(number))
    cache.expire(1e6)
    assert len(cache) == 1
    assert list(cache._by_member) == [member_key(ME)]


# --- chains from peers --------------------------------------------------------------------------


def test_unrelated_certificates_are_neither_cached_nor_forwarded():
    padding = [Pki("test").authority("padding") for _ in range(2)]
    own_root = PKI.ca
    one, cache = member(), Cache()
    sent = (one.cert.der, padding[0].der, own_root.der, padding[1].der)
    assert cache.add_chain(sent, 0.0)
    assert cache.chain(one.key_id) == one.chain


def test_impostor_issuer_with_the_same_name_is_not_cached():
    intermediate = PKI.authority("between")
    fake = Pki("test").authority("between", issuer_name=f"{PKI.trust_domain} CA")
    one, cache = member(issuer=intermediate), Cache()
    assert cache.add_chain((one.cert.der, fake.der, intermediate.der), 0.0)
    assert cache.chain(one.key_id) == one.chain


FOREIGN_PKI = Pki("test")
INVALID_CHAINS = {
    "nothing": lambda: (),
    "an empty certificate": lambda: (b"",),
    "bytes": lambda: (b"\x30\x82\x01\x00" + bytes(256),),
    "another CA": lambda: member(pki=FOREIGN_PKI).chain,
    "self-signed": lambda: member(issuer="self").chain,
    "an impostor issuer": lambda: member(pki=Pki("test"), issuer_name="test CA").chain,
    "a missing intermediate": lambda: member(issuer=PKI.authority("x")).chain[:1],
    "junk for an intermediate": lambda: (*member().chain, b"junk"),
    "too many": lambda: member().chain * 5,
    "too long": lambda: (*member().chain, bytes(16_384)),
    "a CA": lambda: (PKI.ca.der,),
    "an intermediate": lambda: (PKI.authority("y").der,),
    "a leaf that signs leaves": lambda: member(issuer=PKI.node("leaf")).chain,
    "no identity": lambda: member(uris=()).chain,
    "two identities": lambda: member(uris=[A, B]).chain,
    "a non-SPIFFE identity": lambda: member(uris=["https://test/node/a"]).chain,
    "server only": lambda: member(eku=(SERVER,)).chain,
    "client only": lambda: member(eku=(CLIENT,)).chain,
    "no usages": lambda: member(key_usage=None).chain,
    "a wrong key usage": lambda: member(key_usage=("key_agreement",)).chain,
    "a short RSA key": lambda: member(key_type="rsa1024").chain,
    "a large RSA exponent": lambda: member(key_type="rsa-exponent").chain,
    "secp256k1": lambda: member(key_type="secp256k1").chain,
    "Ed448": lambda: member(key_type="ed448").chain,
    "an issuer with a large RSA exponent": lambda: (
        member(issuer=PKI.authority("z", key_type="rsa-exponent")).chain
    ),
}


@pytest.mark.parametrize("name", INVALID_CHAINS)
def test_chain_that_would_fail_the_handshake_is_not_cached(name):
    cache = Cache()
    chain = INVALID_CHAINS[name]()
    assert not cache.add_chain(chain, 0.0)
    assert len(cache) == 1
    if chain:
        assert cache.chain(key_id_of(chain[0])) is None


@pytest.mark.parametrize("position", [0, 1], ids=["leaf", "intermediate"])
def test_diffie_hellman_key_in_a_signers_chain_is_never_loaded(position, monkeypatch):
    checked = []
    is_supported = identity._is_supported_key
    chain = list(member(issuer=PKI.authority("between")).chain)
    chain[position] = with_dh_key(chain[position])
    cache = Cache()
    monkeypatch.setattr(
        identity, "_is_supported_key", lambda key: checked.append(key) or is_supported(key)
    )
    assert not cache.add_chain(chain, 0.0)
    assert str(checked[position]) == "key type 1.2.840.113549.1.3.1"


@pytest.mark.parametrize("year", [b"0000", b"0001", b"1949", b"1970", b"9999"])
@pytest.mark.parametrize("where", ["leaf", "issuer"])
def test_extreme_dates_do_not_raise(year, where):
    then = utc().replace(year=2060)
    dates = {"not_before": then, "not_after": then.replace(year=2061)}
    intermediate = FOREIGN_PKI.authority("between", **(dates if where == "issuer" else {}))
    one = member(pki=FOREIGN_PKI, issuer=intermediate, **(dates if where == "leaf" else {}))
    for swaps in ((b"2060", b"2061"), (b"2060",), (b"2061",)):
        chain = one.chain
        for old in swaps:
            chain = tuple(each.replace(old, year) for each in chain)
        assert not Cache(anchors=(PKI.ca.cert, FOREIGN_PKI.ca.cert)).add_chain(chain, 0.0)


def test_corrupted_chain_is_rejected_without_raising():
    rng = random.Random(11)
    one, cache = member(issuer=PKI.authority("between")), Cache()
    for _ in range(400):
        chain = [bytearray(each) for each in one.chain]
        hit = rng.randrange(2)
        for _ in range(rng.choice((1, 1, 2, 8))):
            position = rng.randrange(len(chain[hit]))
            match rng.randrange(3):
                case 0:
                    chain[hit][position] ^= 1 << rng.randrange(8)
                case 1:
                    del chain[hit][position : position + rng.choice((1, 2, 30))]
                case _:
                    chain[hit][position:position] = rng.randbytes(rng.choice((1, 4)))
        if tuple(map(bytes, chain)) != one.chain:
            assert not cache.add_chain([bytes(each) for each in chain], 0.0)
    assert len(cache) == 1
    assert cache.add_chain(one.chain, 0.0)


def test_update_under_a_rejected_certificate_has_an_unknown_key():
    one, cache = member(pki=FOREIGN_PKI), Cache()
    assert not cache.add_chain(one.chain, 0.0)
    assert cache.check_update(one.update(), 0.0) is SignatureVerdict.UNKNOWN_KEY
    assert cache.check_record(one.record(), 0.0) is SignatureVerdict.UNTRUSTED


def test_intermediate_anchor_is_forwarded_for_peers_that_trust_the_root():
    intermediate = PKI.authority("between")
    one = member(issuer=intermediate)
    own = PKI.node("me", issuer=intermediate)
    cache = Cache(
        QuicConfig.from_pem(
            cert=own.cert_pem, key=own.key_pem, ca=intermediate.leaf_pem
        ).credentials
    )
    assert cache.add_chain(one.chain, 0.0)
    assert cache.chain(one.key_id) == one.chain
