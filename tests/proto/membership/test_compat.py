"""Which members can see each other in a cluster that still has 0.1.0 nodes."""

import attrs
import pytest

from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.signed import SignatureAlgorithm
from plumtree_quic.proto.membership.compat import LegacyVisibility
from tests.rigs.membership import record

COMPATIBLE = NodeId("spiffe://test/node/a")
INSTANCE = NodeId("spiffe://test/shop#one")
OLD = attrs.evolve(record("old"), minor=1)
NEW = attrs.evolve(OLD, minor=2)
FAR = [NodeId(f"spiffe://test/node/{name}") for name in "xy"]


def visibility_of(me, algorithm=SignatureAlgorithm.NONE):
    own = attrs.evolve(NEW, node_id=me, algorithm=algorithm)
    return LegacyVisibility(own, lambda watcher, _watched: watcher not in (*FAR, INSTANCE))


def test_legacy_member_cannot_link_with_an_instance_name():
    visibility = visibility_of(INSTANCE)
    assert not visibility.on_member_alive(OLD)
    assert visibility.unaware_peers == {member_key(OLD.node_id): OLD.node_id}


def test_legacy_member_cannot_link_with_an_unsupported_signature():
    visibility = visibility_of(COMPATIBLE, SignatureAlgorithm.ECDSA_P521_SHA512)
    assert not visibility.on_member_alive(OLD)
    observer = visibility_of(COMPATIBLE)
    observer.on_member_alive(OLD)
    p521 = attrs.evolve(NEW, node_id=FAR[0], algorithm=SignatureAlgorithm.ECDSA_P521_SHA512)
    observer.on_member_alive(p521)
    assert [observer.may_suspect(each, OLD.node_id) for each in FAR] == [False, True]


@pytest.mark.parametrize(("me", "record"), [(COMPATIBLE, OLD), (INSTANCE, NEW), (COMPATIBLE, NEW)])
def test_all_other_combinations_can_link(me, record):
    visibility = visibility_of(me)
    assert visibility.on_member_alive(record)
    assert not visibility.unaware_peers


def test_legacy_member_stops_being_unaware_once_upgraded_or_gone():
    visibility = visibility_of(INSTANCE)
    visibility.on_member_alive(OLD)
    assert visibility.on_member_alive(NEW)
    assert not visibility.unaware_peers
    visibility.on_member_alive(OLD)
    visibility.on_member_gone(OLD.node_id)
    assert not visibility.unaware_peers


def test_any_compatible_member_may_suspect_a_legacy_one_among_instances():
    visibility = visibility_of(COMPATIBLE)
    visibility.on_member_alive(OLD)
    assert not visibility.may_suspect(FAR[0], OLD.node_id)
    visibility.on_member_alive(attrs.evolve(NEW, node_id=INSTANCE))
    assert visibility.may_suspect(FAR[0], OLD.node_id)
    assert not visibility.may_suspect(INSTANCE, OLD.node_id)
    assert not visibility.may_suspect(FAR[0], FAR[1])
    visibility.on_member_gone(INSTANCE)
    assert not visibility.may_suspect(FAR[0], OLD.node_id)
