"""Signatures on real links: who speaks is proved, whoever brings it."""

import pytest

from plumtree_quic import wire
from plumtree_quic.ids import member_key
from plumtree_quic.messages import Gossip
from plumtree_quic.security.signatures import SignatureKind
from tests.rigs import inside
from tests.rigs.byzantine import altered
from tests.rigs.nodes import Watch, node, running
from tests.rigs.pki import make_key
from tests.rigs.waiting import until


def delivered(nodes):
    return [each.stats()["messages_delivered"] for each in nodes]


async def test_all_four_kinds_of_keys_sign_for_each_other(pki):
    kinds = ("p256", "p384", "ed25519", "rsa2048")
    nodes = [node(pki, kind, cert=pki.node(kind, key=make_key(kind))) for kind in kinds]
    async with running(*nodes):
        for each in nodes:
            await each.broadcast(b"mine")
        await until(lambda: delivered(nodes) == [3] * 4)
        assert all(each.stats()["gate_refused"] == 0 for each in nodes)


async def test_a_bundle_that_a_relay_alters_is_not_delivered_and_three_of_them_cut_its_link(pki):
    watch = Watch()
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
                    **inside.author(evil).signing_args(SignatureKind.BUNDLE),
                    "key_id": held.key_id,
                },
            )
            inside.link(evil, c.id).send(Gossip(1, later))
        inside.turn(evil)
        await until(lambda: watch.of("limit.hit"))
        refused = watch.of("signature.refused")
        assert len(refused) == 3
        assert {fields["peer"] for fields in refused} == {evil.id}
        assert {fields["what"] for fields in refused} == {"bundle"}
        assert c.stats()["messages_delivered"] == 1
        # What was forged is in nobody's way.
        for _ in range(3):
            await a.broadcast(b"true")
        await until(lambda: c.stats()["messages_delivered"] == 4)


async def test_an_altered_copy_of_what_is_held_is_refused_too(pki):
    watch = Watch()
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


async def test_two_bundles_under_one_number_are_told_with_both_headers_and_signatures(pki):
    watch = Watch()
    a, b = nodes = [node(pki, "a"), node(pki, "b", delegate=watch)]
    async with running(*nodes):
        await a.broadcast(b"to be believed")
        await until(lambda: delivered([b]) == [1])
        other = wire.build_bundle(
            origin=member_key(a.id),
            epoch=inside.author(a).epoch,
            first=1,
            messages=[("", b"to be doubted")],
            **inside.author(a).signing_args(SignatureKind.BUNDLE),
        )
        inside.send(a, b.id, Gossip(1, other))
        await until(lambda: watch.of("origin.equivocated"))
        (told,) = watch.of("origin.equivocated")
        assert told["origin"] == a.id
        assert (told["first"], told["last"]) == (1, 1)
        header, _ = other.signed_parts
        assert (told["header"], told["signature"]) == (header.hex(), other.signature.hex())
        assert told["held_signature"] not in ("", told["signature"])
        assert b.stats()["messages_delivered"] == 1
        assert b.stats()["strikes"] == 1


async def test_a_certificate_that_is_not_known_is_fetched_from_who_brings_the_bundle(pki):
    a, b = nodes = [node(pki, "a"), node(pki, "b")]
    async with running(*nodes):
        del inside.keys(b).verifier._keys[inside.keys(a).signer.key_id]
        await a.broadcast(b"under a certificate that b has forgotten")
        await until(lambda: delivered([b]) == [1])
        assert b.stats()["gate_certificates_asked"] >= 1
        assert a.stats()["gate_certificates_served"] >= 1


@pytest.mark.parametrize("unsigned", [True, False])
async def test_a_hello_whose_record_is_not_its_subjects_own_makes_no_link(pki, unsigned):
    watch = Watch()
    a, evil = node(pki, "a", delegate=watch), node(pki, "evil")
    async with a, evil:
        signed = (
            {} if unsigned else {**inside.author(evil).signing_args(SignatureKind.STATE_UPDATE)}
        )
        record = wire.build_record(
            node_id=evil.id,
            epoch=inside.author(evil).epoch,
            incarnation=0,
            addresses=(evil.address,),
            valid_until=1 << 47,
            chain=() if unsigned else inside.keys(evil).signer.chain,
            **signed,
        )
        inside.greeter(inside.endpoint(evil))._record = lambda: record
        inside.dialler(evil).dial_seeds([a.address])
        await until(lambda: watch.of("signature.refused"))
        assert watch.of("signature.refused")[0]["what"] == "hello"
        assert a.peer_count() == 0
        assert len(a.members()) == 1
