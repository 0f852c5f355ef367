"""MessageVerifier: which frames are admitted, which wait for a certificate, which are rejected."""

from math import inf

import attrs
import pytest

from plumtree_quic import wire
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.broadcast import (
    Announcement,
    Chunk,
    Digest,
    DigestEntry,
    DigestHashes,
    Gossip,
    IHave,
    Repair,
)
from plumtree_quic.messages.link import Certificates, CertificatesRequest, Hello
from plumtree_quic.messages.membership import Ack, Ping, Records, StateUpdates
from plumtree_quic.messages.signed import MemberState, SignatureAlgorithm
from plumtree_quic.security import verifier as verifier_module
from plumtree_quic.security.cert_cache import SignatureVerdict
from plumtree_quic.security.policy import Policy
from plumtree_quic.security.signatures import SignatureKind, update_kind
from plumtree_quic.security.verifier import MessageVerifier, UnsignedChecker
from plumtree_quic.sim.keys import Authority, SimCertificateCache
from tests.rigs.byzantine import altered

WALL_MS = 1_790_000_000_000
A, B, C, ME = (NodeId.parse(f"spiffe://test/node/{name}") for name in ("a", "b", "c", "me"))


class Rig:
    """A MessageVerifier with simulated signatures. `seen` and `cached` stand in for the core."""

    def __init__(self):
        self.authority = Authority(1)
        self.keys = {node: self.authority.issue(node) for node in (A, B, C, ME)}
        self.cache = SimCertificateCache(self.authority, self.keys[ME], lambda: WALL_MS, 300.0)
        self.checked = 0
        self.seen = set()
        self.cached = {}
        self.verifier = MessageVerifier(
            self,
            seen=lambda bundle: bundle.first in self.seen,
            differs=lambda bundle: (
                bundle.first in self.cached
                and not self.cached[bundle.first].has_same_content(bundle)
            ),
        )
        for peer in (A, B):
            self.verifier.link_up(peer)

    # The checker interface, with a count of verified bundles and updates.
    def check_bundle(self, bundle, now, max_age_ms=0):
        self.checked += 1
        return self.cache.check_bundle(bundle, now, max_age_ms)

    def check_record(self, record, now):
        return self.cache.check_record(record, now)

    def check_update(self, update, now):
        self.checked += 1
        return self.cache.check_update(update, now)

    def add_chain(self, chain, now):
        return self.cache.add_chain(chain, now)

    def chain(self, key_id):
        return self.cache.chain(key_id)

    def identity_of(self, key_id):
        return self.cache.identity_of(key_id)

    def knows(self, *nodes):
        for node in nodes:
            assert self.cache.add_chain(self.keys[node].chain, 0.0)
        return self

    def signed(self, node, kind):
        key = self.keys[node]
        return {
            "algorithm": key.algorithm,
            "key_id": key.key_id,
            "signed_at": WALL_MS,
            "sign": key.signing_function(kind),
        }

    def bundle(self, origin, first=1, body=b"hello", *, by=None):
        return wire.build_bundle(
            origin=member_key(origin),
            epoch=1,
            first=first,
            messages=[("", body)],
            instance=origin.instance,
            **self.signed(by or origin, SignatureKind.BUNDLE),
        )

    def update(self, subject, state=MemberState.ALIVE, *, signer=None, by=None):
        signer = signer or subject
        return wire.build_update(
            target=member_key(subject),
            epoch=1,
            incarnation=0,
            state=state,
            signer=member_key(signer),
            instance=signer.instance,
            **self.signed(by or signer, update_kind(state)),
        )

    def record(self, node, *, by=None, chain=None):
        return wire.build_record(
            node_id=node,
            epoch=1,
            incarnation=0,
            addresses=("10.0.0.1:1",),
            valid_until=WALL_MS + 1000,
            chain=self.keys[by or node].chain if chain is None else chain,
            **self.signed(by or node, SignatureKind.RECORD),
        )

    def hello(self, record, yours=None):
        return Hello(1, 0, 0, "c", record, 1_200, bytes(16), True, b"", yours)


@pytest.fixture
def rig():
    return Rig()


# --- bundles ------------------------------------------------------------------------------------


@pytest.mark.parametrize("frame_type", [Gossip, Chunk, Repair])
def test_bundle_signed_by_its_origin_is_admitted(rig, frame_type):
    message = frame_type(1, rig.knows(A).bundle(A))
    out = rig.verifier.admit(B, message, 0.0)
    assert (out.frames, out.replies, out.rejections) == ([message], [], [])


@pytest.mark.parametrize("frame_type", [Gossip, Chunk, Repair])
def test_bundle_altered_by_a_relay_is_rejected_with_a_strike(rig, frame_type):
    message = frame_type(1, altered(rig.knows(A).bundle(A)))
    out = rig.verifier.admit(B, message, 0.0)
    assert out.frames == []
    assert [rejection.verdict for rejection in out.rejections] == [SignatureVerdict.BAD_SIGNATURE]
    assert out.strikes == 1
    assert rig.verifier.counters.gate_strikes == 1
    assert rig.verifier.counters.gate_refused == 1


def test_bundle_signed_by_another_member_is_rejected_without_a_strike(rig):
    out = rig.verifier.admit(B, Gossip(1, rig.knows(A, C).bundle(A, by=C)), 0.0)
    assert (out.frames, out.strikes) == ([], 0)
    assert out.rejections[0].verdict is SignatureVerdict.UNTRUSTED


def test_expired_bundle_counts_as_history_only_once_it_is_verified(rig):
    signed = rig.signed(A, SignatureKind.BUNDLE) | {"signed_at": WALL_MS - 400_000}
    old = wire.build_bundle(origin=member_key(A), epoch=1, first=1, messages=[("", b"x")], **signed)
    assert rig.verifier.admit(B, Repair(1, old), 0.0).rejections == []  # awaits the certificate
    out = rig.verifier.admit(B, Certificates((rig.keys[A].chain,)), 0.0)
    assert (out.frames, [each.is_history for each in out.counted]) == ([], [True])
    out = rig.verifier.admit(B, Repair(1, altered(old)), 0.0)
    assert (out.frames, out.strikes, out.rejections[0].is_history) == ([], 1, False)


def test_unsigned_bundle_is_rejected(rig):
    bundle = wire.build_bundle(origin=member_key(A), epoch=1, first=1, messages=[("", b"x")])
    out = rig.verifier.admit(B, Gossip(1, bundle), 0.0)
    assert (out.frames, out.rejections[0].verdict) == ([], SignatureVerdict.UNSIGNED)


def test_duplicate_is_not_verified_again(rig):
    bundle = rig.knows(A).bundle(A)
    rig.verifier.admit(B, Gossip(1, bundle), 0.0)
    rig.seen.add(1)
    rig.cached[1] = bundle
    assert rig.verifier.admit(A, Gossip(2, bundle), 0.0).frames == [Gossip(2, bundle)]
    assert rig.checked == 1


def test_duplicate_that_differs_from_the_cached_copy_is_verified(rig):
    cached = rig.knows(A).bundle(A)
    rig.seen.add(1)
    rig.cached[1] = cached
    assert rig.verifier.admit(B, Gossip(1, altered(cached)), 0.0).strikes == 1
    other = Gossip(1, rig.bundle(A, body=b"other"))
    # Both signatures are valid, so the core gets to see the equivocation.
    assert rig.verifier.admit(B, other, 0.0).frames == [other]


# --- unknown certificates -----------------------------------------------------------------------


def test_bundle_with_an_unknown_key_waits_for_the_certificate(rig):
    message = Gossip(1, rig.bundle(C))
    out = rig.verifier.admit(B, message, 0.0)
    assert out.frames == []
    assert out.replies == [CertificatesRequest((rig.keys[C].key_id,))]
    out = rig.verifier.admit(B, Certificates((rig.keys[C].chain,)), 0.5)
    assert out.frames == [message]
    assert rig.verifier.next_deadline() == inf


def test_pending_certificate_is_requested_once_per_link(rig):
    assert rig.verifier.admit(B, Gossip(1, rig.bundle(C, 1)), 0.0).replies
    assert rig.verifier.admit(B, Gossip(1, rig.bundle(C, 2)), 0.1).replies == []
    assert rig.verifier.admit(A, Gossip(1, rig.bundle(C, 2)), 0.1).replies
    out = rig.verifier.admit(B, Certificates((rig.keys[C].chain,)), 0.5)
    assert [each.bundle.first for each in out.frames] == [1, 2]


def test_pending_bundle_expires_after_2_seconds(rig):
    rig.verifier.admit(B, Gossip(1, rig.bundle(C)), 1.0)
    assert rig.verifier.next_deadline() == 1.0 + verifier_module.PENDING_TIMEOUT_S == 3.0
    rig.verifier.advance(3.0)
    assert rig.verifier.next_deadline() == inf
    assert rig.verifier.counters.gate_wait_expired == 1
    assert rig.verifier.admit(B, Certificates((rig.keys[C].chain,)), 3.1).frames == []


def test_at_most_64_bundles_are_pending_per_link(rig):
    for first in range(1, 66):
        rig.verifier.admit(B, Gossip(1, rig.bundle(C, first)), 0.0)
    assert rig.verifier.counters.gate_wait_refused == 1
    # Each link has its own limit.
    rig.verifier.admit(A, Gossip(1, rig.bundle(C, 99)), 0.0)
    assert rig.verifier.counters.gate_wait_refused == 1
    out = rig.verifier.admit(B, Certificates((rig.keys[C].chain,)), 0.1)
    assert len(out.frames) == 64


@pytest.mark.threat("member")
def test_at_most_1_mib_is_pending_per_link(rig):
    """A member sends bundles whose certificate the node does not have yet. At most 1 MiB per link
    waits for verification.
    """
    for first in range(1, 20):
        rig.verifier.admit(B, Gossip(1, rig.bundle(C, first, bytes(60_000))), 0.0)
    assert rig.verifier.counters.gate_wait_refused == 2
    rig.verifier.link_down(B)
    rig.verifier.link_up(B)
    rig.verifier.admit(B, Gossip(1, rig.bundle(C, 1, bytes(60_000))), 1.0)
    assert rig.verifier.counters.gate_wait_refused == 2


def test_unrequested_certificate_is_ignored(rig):
    rig.verifier.admit(B, Certificates((rig.keys[C].chain,)), 0.0)
    assert rig.cache.chain(rig.keys[C].key_id) is None
    rig.verifier.admit(B, Gossip(1, rig.bundle(A)), 0.0)
    rig.verifier.admit(B, Certificates((rig.keys[C].chain, rig.keys[A].chain)), 0.0)
    assert rig.cache.chain(rig.keys[C].key_id) is None
    assert rig.cache.chain(rig.keys[A].key_id) is not None


def test_untrusted_certificate_releases_no_pending_bundle(rig):
    forged = Authority(2)
    forged.issue(A)
    untrusted = forged.issue(C)
    rig.keys[C] = untrusted
    rig.verifier.admit(B, Gossip(1, rig.bundle(C)), 0.0)
    assert rig.verifier.admit(B, Certificates((untrusted.chain,)), 0.1).frames == []
    assert rig.verifier.counters.gate_certificates_refused == 1


def test_known_certificates_are_served_on_request(rig):
    rig.knows(A)
    request = CertificatesRequest((rig.keys[A].key_id, rig.keys[C].key_id, rig.keys[A].key_id))
    assert rig.verifier.admit(B, request, 0.0).replies == [Certificates((rig.keys[A].chain,))]


def test_certificates_are_served_at_a_bounded_rate(rig):
    rig.knows(A)
    request = CertificatesRequest((rig.keys[A].key_id,))
    served = sum(len(rig.verifier.admit(B, request, 0.0).replies) for _ in range(1_000))
    assert served == verifier_module.CERTIFICATES_SERVED_BURST
    served = sum(len(rig.verifier.admit(B, request, 1.0).replies) for _ in range(1_000))
    assert served == verifier_module.CERTIFICATES_SERVED_PER_S


# --- records, updates, Hello ----------------------------------------------------------------------


def test_record_signed_by_its_subject_is_admitted_with_its_certificate(rig):
    message = Records((rig.record(A),), (rig.update(A),))
    out = rig.verifier.admit(B, message, 0.0)
    assert out.frames == [message]
    assert out.rejections == []


def test_record_signed_by_another_member_is_filtered_out(rig):
    good = rig.record(A)
    forged = [rig.record(C, by=B), rig.record(C, by=B, chain=rig.keys[C].chain)]
    out = rig.verifier.admit(B, Records((*forged, good)), 0.0)
    assert out.frames == [Records((good,))]
    assert [rejection.verdict for rejection in out.rejections] == [SignatureVerdict.UNTRUSTED] * 2


def test_update_must_be_signed_by_its_subject(rig):
    rig.knows(A, B)
    good = rig.update(A)
    forged = rig.update(A, by=B)
    out = rig.verifier.admit(B, StateUpdates((forged, good)), 0.0)
    assert out.frames == [StateUpdates((good,))]
    assert len(out.rejections) == 1


def test_suspicion_must_be_signed_by_its_stated_signer(rig):
    rig.knows(A, B)
    good = rig.update(C, MemberState.SUSPECT, signer=A)
    forged = rig.update(C, MemberState.SUSPECT, signer=A, by=B)
    out = rig.verifier.admit(B, StateUpdates((forged, good)), 0.0)
    assert out.frames == [StateUpdates((good,))]


def test_signature_of_one_kind_is_invalid_for_another(rig):
    rig.knows(A)
    key = rig.keys[A]
    suspect = wire.build_update(
        target=member_key(C),
        epoch=1,
        incarnation=0,
        state=MemberState.SUSPECT,
        signer=member_key(A),
        algorithm=key.algorithm,
        key_id=key.key_id,
        signed_at=WALL_MS,
        sign=key.signing_function(SignatureKind.STATE_UPDATE),
    )
    assert rig.verifier.admit(B, StateUpdates((suspect,)), 0.0).strikes == 1


def test_update_is_verified_once_across_links(rig):
    update = rig.knows(A).update(A)
    for peer in (A, B):
        assert rig.verifier.admit(peer, StateUpdates((update,)), 0.0).frames == [
            StateUpdates((update,))
        ]
    assert rig.checked == 1
    rig.verifier.clear_cache()
    rig.verifier.admit(A, StateUpdates((update,)), 0.0)
    assert rig.checked == 2


def test_cache_of_verified_updates_is_bounded(rig, monkeypatch):
    monkeypatch.setattr(verifier_module, "MAX_VERIFIED_UPDATES", 1)
    rig.knows(A, B)
    for update in (rig.update(A), rig.update(B), rig.update(A)):
        rig.verifier.admit(B, StateUpdates((update,)), 0.0)
    assert rig.checked == 3


def test_update_with_an_unknown_key_waits_for_the_certificate(rig):
    known, unknown = rig.knows(A).update(A), rig.update(C)
    out = rig.verifier.admit(B, StateUpdates((known, unknown)), 0.0)
    assert out.frames == [StateUpdates((known,))]
    assert out.replies == [CertificatesRequest((rig.keys[C].key_id,))]
    out = rig.verifier.admit(B, Certificates((rig.keys[C].chain,)), 0.5)
    assert out.frames == [StateUpdates((unknown,))]


def test_update_on_a_second_link_shares_the_certificate_request(rig):
    frame = StateUpdates((rig.update(C),))
    assert rig.verifier.admit(A, frame, 0.0).replies
    assert rig.verifier.admit(B, frame, 0.0).replies == []
    assert rig.verifier.admit(A, Certificates((rig.keys[C].chain,)), 0.01).frames == [frame]
    assert rig.verifier.next_deadline() == 0.01
    ((peer, out),) = rig.verifier.advance(0.01)
    assert (peer, out.frames, out.replies) == (B, [frame], [])
    assert rig.verifier.next_deadline() == inf
    assert rig.verifier.counters.gate_certificates_asked == 1


def test_forged_update_that_shared_a_request_earns_its_own_link_a_strike(rig):
    genuine = rig.update(C)
    forged = wire.build_update(
        target=member_key(C),
        epoch=2,
        incarnation=0,
        state=MemberState.ALIVE,
        signer=member_key(C),
        **rig.signed(C, SignatureKind.BUNDLE),
    )
    rig.verifier.admit(A, StateUpdates((genuine,)), 0.0)
    assert rig.verifier.admit(B, StateUpdates((forged,)), 0.0).replies == []
    assert rig.verifier.admit(A, Certificates((rig.keys[C].chain,)), 0.01).strikes == 0
    ((peer, out),) = rig.verifier.advance(0.01)
    assert (peer, out.frames, out.strikes) == (B, [StateUpdates(())], 1)


@pytest.mark.parametrize("is_link_lost", [False, True])
def test_unanswered_shared_request_is_repeated_on_the_second_link(rig, is_link_lost):
    frame = StateUpdates((rig.update(C),))
    rig.verifier.admit(A, frame, 0.0)
    # A frame with a later deadline is already waiting on this link.
    rig.verifier.admit(B, Gossip(1, rig.bundle(B)), 0.0)
    rig.verifier.admit(B, frame, 0.0)
    if is_link_lost:
        rig.verifier.link_down(A)
    due = rig.verifier.next_deadline()
    assert due == verifier_module.SHARED_REQUEST_TIMEOUT_S
    ((peer, out),) = rig.verifier.advance(due)
    assert (peer, out.frames, out.replies) == (B, [], [CertificatesRequest((rig.keys[C].key_id,))])
    assert rig.verifier.admit(B, Certificates((rig.keys[C].chain,)), 0.5).frames == [frame]
    assert rig.verifier.counters.gate_wait_expired == 0


def test_updates_that_need_a_further_certificate_are_requested_at_once(rig):
    rig.verifier.admit(A, StateUpdates((rig.update(C),)), 0.0)
    (request,) = rig.verifier.admit(B, StateUpdates((rig.update(C), rig.update(B))), 0.0).replies
    assert rig.keys[B].key_id in request.key_ids


def test_updates_that_share_a_request_count_toward_the_pending_limit(rig):
    frame = StateUpdates((rig.update(C),))
    rig.verifier.admit(A, frame, 0.0)
    for _ in range(verifier_module.MAX_PENDING_FRAMES + 1):
        rig.verifier.admit(B, frame, 0.0)
    assert rig.verifier.counters.gate_wait_refused == 1


@pytest.mark.parametrize("kind", [Ping, Ack])
def test_probe_is_admitted_without_its_forged_piggybacked_updates(rig, kind):
    rig.knows(A, B)
    good, forged = rig.update(A), rig.update(A, by=B)
    out = rig.verifier.admit(B, kind(b"12345678", (forged, good)), 0.0)
    assert out.frames == [kind(b"12345678", (good,))]


def test_hello_with_a_validly_signed_record_is_good(rig):
    hello = rig.hello(rig.record(A), yours=rig.record(ME))
    assert rig.verifier.check_hello(ME, hello, 0.0) == (hello, SignatureVerdict.GOOD)


def test_hello_with_a_record_signed_by_another_member_is_rejected(rig):
    assert (
        rig.verifier.check_hello(ME, rig.hello(rig.record(A, by=B)), 0.0)[1]
        is SignatureVerdict.UNTRUSTED
    )


@pytest.mark.threat("member")
def test_our_record_in_a_hello_is_dropped_unless_we_signed_it(rig):
    """A member shows a node a forged record of that node's own past. It is dropped, because the
    node did not sign it.
    """
    for forged in (rig.record(ME, by=A), rig.record(A)):
        hello, verdict = rig.verifier.check_hello(ME, rig.hello(rig.record(A), yours=forged), 0.0)
        assert (hello.receiver_record, verdict) == (None, SignatureVerdict.GOOD)


# --- revocation ---------------------------------------------------------------------------------


@pytest.mark.threat("revocation")
def test_revoked_key_is_rejected_in_every_frame_type(rig):
    """A revoked key's signature is rejected on bundles, membership updates, records and Hello
    frames.
    """
    rig.knows(A)
    bundle, update, record = rig.bundle(A), rig.update(A), rig.record(A)
    rig.verifier.admit(B, StateUpdates((update,)), 0.0)
    rig.cache.revoked.add(rig.keys[A].key_id)
    rig.verifier.clear_cache()
    for message in (Gossip(1, bundle), Repair(1, bundle)):
        out = rig.verifier.admit(B, message, 0.0)
        assert (out.frames, out.rejections[0].verdict) == ([], SignatureVerdict.REVOKED)
    assert rig.verifier.admit(B, StateUpdates((update,)), 0.0).frames == [StateUpdates(())]
    assert rig.verifier.admit(B, Ping(b"12345678", (update,)), 0.0).frames == [Ping(b"12345678")]
    assert rig.verifier.admit(B, Records((record,), (update,)), 0.0).frames == [Records(())]
    assert rig.verifier.check_hello(ME, rig.hello(record), 0.0)[1] is SignatureVerdict.REVOKED


# --- policy -------------------------------------------------------------------------------------


class FakePolicy:
    """A policy that denies joining or relaying to the given nodes."""

    def __init__(self, *, join=(), relay=()):
        self.join, self.relay = join, relay

    def may_join(self, node_id):
        return node_id not in self.join

    def may_relay(self, node_id):
        return node_id not in self.relay


def test_record_of_a_node_that_may_not_join_is_filtered_out(rig):
    rig.verifier.set_policy(FakePolicy(join=[C]))
    good = rig.record(A)
    out = rig.verifier.admit(B, Records((rig.record(C), good)), 0.0)
    assert out.frames == [Records((good,))]
    assert [rejection.verdict for rejection in out.rejections] == [SignatureVerdict.NOT_ALLOWED]
    assert out.strikes == 0


def test_denied_instance_is_rejected_and_its_siblings_are_not(rig):
    rig.knows(A)
    stolen, sibling = A.with_instance("stolen"), A.with_instance("sibling")
    rig.verifier.set_policy(attrs.evolve(Policy.default(ME), denied_identities=frozenset({stolen})))
    for name, expected in ((stolen, SignatureVerdict.NOT_ALLOWED), (sibling, None)):
        record, alive = rig.record(name, by=A), rig.update(name, by=A)
        verdict = rig.verifier.check_hello(ME, rig.hello(record), 0.0)[1]
        assert verdict is (expected or SignatureVerdict.GOOD)
        for message in (
            Gossip(1, rig.bundle(name, by=A)),
            StateUpdates((alive,)),
            StateUpdates((rig.update(C, MemberState.SUSPECT, signer=name, by=A),)),
            Records((record,), (alive,)),
        ):
            out = rig.verifier.admit(B, message, 0.0)
            rejected = {(rejection.verdict, rejection.instance) for rejection in out.rejections}
            assert rejected == ({(expected, name.instance)} if expected else set())
            assert out.strikes == 0


def test_peer_that_may_not_relay_can_send_only_its_own_messages(rig):
    rig.knows(A, B)
    rig.verifier.set_policy(FakePolicy(relay=[B]))
    for kind in (Gossip, Chunk, Repair):
        own, other = kind(1, rig.bundle(B)), kind(2, rig.bundle(A))
        assert rig.verifier.admit(B, own, 0.0).frames == [own]
        out = rig.verifier.admit(B, other, 0.0)
        assert (out.frames, out.strikes) == ([], 0)
        assert out.rejections[0].verdict is SignatureVerdict.NOT_ALLOWED
    own_announcement, yours = (Announcement(member_key(node), 1, 1, 1, 0) for node in (B, A))
    assert rig.verifier.admit(B, IHave((own_announcement, yours)), 0.0).frames == [
        IHave((own_announcement,))
    ]
    digest_entries = tuple(DigestEntry(member_key(node), 1, ((1, 1),)) for node in (A, B))
    for page in (
        Digest(digest_entries, round=7),
        Digest(digest_entries, is_last=False, seen_only=True),
    ):
        out = rig.verifier.admit(B, page, 0.0)
        assert out.frames == [attrs.evolve(page, entries=digest_entries[1:])]
    # Hashes are only a request, and the peer is allowed to read the reply.
    hashes = DigestHashes(bytes(2_048), round=1)
    assert rig.verifier.admit(B, hashes, 0.0).frames == [hashes]
    # Every member may gossip membership updates.
    frame = StateUpdates((rig.update(A),))
    assert rig.verifier.admit(B, frame, 0.0).frames == [frame]


# --- unsigned clusters ----------------------------------------------------------------------------


def test_unsigned_cluster_admits_only_unsigned_bundles(rig):
    verifier = MessageVerifier(UnsignedChecker(), seen=lambda _: False, differs=lambda _: False)
    verifier.link_up(B)
    signed = Gossip(1, rig.bundle(A))
    unsigned = Gossip(
        1, wire.build_bundle(origin=member_key(A), epoch=1, first=1, messages=[("", b"x")])
    )
    assert verifier.admit(B, unsigned, 0.0).frames == [unsigned]
    assert verifier.admit(B, signed, 0.0).frames == []
    assert unsigned.bundle.algorithm is SignatureAlgorithm.NONE
    assert verifier.admit(B, CertificatesRequest((bytes(16),)), 0.0).replies == []


def test_denied_instance_is_rejected_in_an_unsigned_cluster():
    verifier = MessageVerifier(UnsignedChecker(), seen=lambda _: False, differs=lambda _: False)
    stolen, sibling = A.with_instance("stolen"), A.with_instance("sibling")
    verifier.set_policy(attrs.evolve(Policy.default(ME), denied_identities=frozenset({stolen})))
    for name, expected in (
        (stolen, SignatureVerdict.NOT_ALLOWED),
        (sibling, SignatureVerdict.GOOD),
    ):
        record = wire.build_record(
            node_id=name, epoch=1, incarnation=0, addresses=(), valid_until=WALL_MS
        )
        hello = Hello(1, 0, 0, "c", record, 1_200, bytes(16), True, b"", None)
        assert verifier.check_hello(ME, hello, 0.0)[1] is expected


def test_hop_count_is_not_signed(rig):
    message = Gossip(1, rig.knows(A).bundle(A))
    for hop in (0, 7, 255):
        assert rig.verifier.admit(B, attrs.evolve(message, hop=hop), 0.0).frames


def test_origin_is_resolved_only_from_its_own_certificate():
    class FakeChecker(UnsignedChecker):
        def identity_of(self, key_id):
            return NodeId("spiffe://test/node/a") if key_id == b"a" * 16 else None

    verifier = MessageVerifier(
        FakeChecker(), seen=lambda bundle: False, differs=lambda bundle: False
    )

    def signed(origin, key_id):
        return wire.build_bundle(
            origin=member_key(NodeId(f"spiffe://test/node/{origin}")),
            epoch=1,
            first=1,
            messages=[("t", b"x")],
            key_id=key_id,
        )

    assert verifier.origin_of(signed("a", b"a" * 16)) == NodeId("spiffe://test/node/a")
    assert verifier.origin_of(signed("b", b"a" * 16)) is None
    assert verifier.origin_of(signed("a", b"b" * 16)) is None


def test_copies_of_a_rejected_item_are_counted_once(rig):
    rig.knows(A, C)
    frames = [Repair(1, rig.bundle(A, by=C)), Records((rig.record(A, by=C),), ())]
    for peer in (A, B, B):
        for frame in frames:
            assert len(rig.verifier.admit(peer, frame, 0.0).rejections) == 1
    assert rig.verifier.counters.gate_refused == 2
    rig.verifier.admit(B, Repair(1, rig.bundle(A, first=2, by=C)), 0.0)
    assert rig.verifier.counters.gate_refused == 3
