"""Signatures on real links: the origin is authenticated, whichever peer relays the message."""

import pytest

from plumtree_quic import wire
from plumtree_quic.ids import member_key
from plumtree_quic.messages.broadcast import Gossip
from plumtree_quic.security.signatures import SignatureKind
from tests.rigs import inside
from tests.rigs.byzantine import altered
from tests.rigs.nodes import RecordingDelegate, node, running
from tests.rigs.pki import make_key
from tests.rigs.waiting import until

pytestmark = pytest.mark.slow


def delivered(nodes):
    return [each.stats()["messages_delivered"] for each in nodes]


async def test_all_four_key_types_interoperate(pki):
    kinds = ("p256", "p384", "ed25519", "rsa2048")
    nodes = [node(pki, kind, cert=pki.node(kind, key=make_key(kind))) for kind in kinds]
    async with running(*nodes):
        for each in nodes:
            await each.broadcast(b"mine")
        await until(lambda: delivered(nodes) == [3] * 4)
        assert all(each.stats()["gate_refused"] == 0 for each in nodes)


@pytest.mark.threat("member")
async def test_forged_bundles_are_rejected_and_three_disconnect_the_relay(pki):
    """A member sends three forged bundles. The first honest node rejects and logs them, then
    disconnects the sender.
    """
    watch = RecordingDelegate()
    a, evil, c = nodes = [node(pki, "a"), node(pki, "evil"), node(pki, "c", delegate=watch)]
    async with running(*nodes):
        await a.broadcast(b"true")
        await until(lambda: delivered([evil, c]) == [1, 1])
        core = inside.core(evil)
        (held,) = [
            wire.parse_bundle(held.raw)
            for stream in inside.tree(core).streams.by_key.values()
            for held in stream.cached.between(1, 1)
        ]
        for first in range(2, 5):
            later = wire.build_bundle(
                origin=held.origin,
                epoch=held.epoch,
                first=first,
                messages=[("", b"false")],
                **{
                    **inside.signer(evil).signing_args(SignatureKind.BUNDLE),
                    "key_id": held.key_id,
                },
            )
            inside.link(evil, c.id).send(Gossip(1, later))
        inside.turn(evil)
        await until(lambda: watch.of("limit.hit"))
        rejected = watch.of("signature.refused")
        assert len(rejected) == 3
        assert {fields["peer"] for fields in rejected} == {evil.id}
        assert {fields["what"] for fields in rejected} == {"bundle"}
        assert c.stats()["messages_delivered"] == 1
        # The forgeries do not block the genuine messages with the same numbers.
        for _ in range(3):
            await a.broadcast(b"true")
        await until(lambda: c.stats()["messages_delivered"] == 4)


async def test_altered_copy_of_a_cached_bundle_is_rejected(pki):
    watch = RecordingDelegate()
    a, b = nodes = [node(pki, "a"), node(pki, "b", delegate=watch)]
    async with running(*nodes):
        await a.broadcast(b"true")
        await until(lambda: delivered([b]) == [1])
        (held,) = [
            wire.parse_bundle(held.raw)
            for stream in inside.tree(inside.core(b)).streams.by_key.values()
            for held in stream.cached.between(1, 1)
        ]
        inside.send(a, b.id, Gossip(1, altered(held)))
        await until(lambda: watch.of("signature.refused"))
        assert not watch.of("origin.equivocated")


@pytest.mark.threat("member")
async def test_equivocation_is_reported_with_both_signatures(pki):
    """A member signs two messages with one sequence number. The security event contains both
    signatures, and only the first message is delivered.
    """
    watch = RecordingDelegate()
    a, b = nodes = [node(pki, "a"), node(pki, "b", delegate=watch)]
    async with running(*nodes):
        await a.broadcast(b"first version")
        await until(lambda: delivered([b]) == [1])
        other = wire.build_bundle(
            origin=member_key(a.id),
            epoch=inside.signer(a).epoch,
            first=1,
            messages=[("", b"second version")],
            **inside.signer(a).signing_args(SignatureKind.BUNDLE),
        )
        inside.send(a, b.id, Gossip(1, other))
        await until(lambda: watch.of("origin.equivocated"))
        (event,) = watch.of("origin.equivocated")
        assert event["origin"] == a.id
        assert (event["first"], event["last"]) == (1, 1)
        header, _ = other.signed_parts
        assert (event["header"], event["signature"]) == (header.hex(), other.signature.hex())
        assert event["held_signature"] not in ("", event["signature"])
        assert b.stats()["messages_delivered"] == 1
        assert b.stats()["strikes"] == 1


async def test_unknown_certificate_is_fetched_from_the_relaying_peer(pki):
    a, b = nodes = [node(pki, "a"), node(pki, "b")]
    async with running(*nodes):
        del inside.keys(b).verifier._keys[inside.keys(a).signer.key_id]
        await a.broadcast(b"signed with a certificate that b has evicted")
        await until(lambda: delivered([b]) == [1])
        assert b.stats()["gate_certificates_asked"] >= 1
        assert a.stats()["gate_certificates_served"] >= 1


@pytest.mark.parametrize("unsigned", [True, False])
async def test_hello_with_an_invalid_record_signature_is_rejected(pki, unsigned):
    watch = RecordingDelegate()
    a, evil = node(pki, "a", delegate=watch), node(pki, "evil")
    async with a, evil:
        signed = (
            {} if unsigned else {**inside.signer(evil).signing_args(SignatureKind.STATE_UPDATE)}
        )
        record = wire.build_record(
            node_id=evil.id,
            epoch=inside.signer(evil).epoch,
            incarnation=0,
            addresses=(evil.address,),
            valid_until=1 << 47,
            chain=() if unsigned else inside.keys(evil).signer.chain,
            **signed,
        )
        inside.driver(evil).admission.local_record = lambda: record
        inside.dialer(evil).dial_seeds([a.address])
        await until(lambda: watch.of("signature.refused"))
        assert watch.of("signature.refused")[0]["what"] == "hello"
        assert a.peer_count() == 0
        assert len(a.members()) == 1
