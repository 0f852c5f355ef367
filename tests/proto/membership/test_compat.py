"""Who hears whom in a cluster that still has members of release 0.1.0."""

import attrs
import pytest

from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages import SignatureAlgorithm
from plumtree_quic.proto.membership.compat import LegacyVisibility
from tests.rigs.membership import record

PLAIN = NodeId("spiffe://test/node/a")
INSTANCE = NodeId("spiffe://test/shop#one")
OLD = attrs.evolve(record("old"), minor=1)
NEW = attrs.evolve(OLD, minor=2)
FAR = [NodeId(f"spiffe://test/node/{name}") for name in "xy"]


def hearing_of(me, algorithm=SignatureAlgorithm.NONE):
    own = attrs.evolve(NEW, node_id=me, algorithm=algorithm)
    return LegacyVisibility(own, lambda watcher, _watched: watcher not in (*FAR, INSTANCE))


def test_an_old_member_has_no_link_with_a_name_that_it_cannot_read():
    hearing = hearing_of(INSTANCE)
    assert not hearing.member_alive(OLD)
    assert hearing.unaware == {member_key(OLD.node_id): OLD.node_id}


def test_an_old_member_has_no_link_with_a_member_whose_signatures_it_cannot_read():
    hearing = hearing_of(PLAIN, SignatureAlgorithm.ECDSA_P521_SHA512)
    assert not hearing.member_alive(OLD)
    beside = hearing_of(PLAIN)
    beside.member_alive(OLD)
    wide = attrs.evolve(NEW, node_id=FAR[0], algorithm=SignatureAlgorithm.ECDSA_P521_SHA512)
    beside.member_alive(wide)
    assert [beside.may_suspect(each, OLD.node_id) for each in FAR] == [False, True]


@pytest.mark.parametrize(("me", "record"), [(PLAIN, OLD), (INSTANCE, NEW), (PLAIN, NEW)])
def test_all_others_can_have_a_link(me, record):
    hearing = hearing_of(me)
    assert hearing.member_alive(record)
    assert not hearing.unaware


def test_an_old_member_hears_this_node_once_it_is_upgraded_or_gone():
    hearing = hearing_of(INSTANCE)
    hearing.member_alive(OLD)
    assert hearing.member_alive(NEW)
    assert not hearing.unaware
    hearing.member_alive(OLD)
    hearing.member_gone(OLD.node_id)
    assert not hearing.unaware


def test_all_plain_members_may_accuse_an_old_one_beside_instances():
    hearing = hearing_of(PLAIN)
    hearing.member_alive(OLD)
    assert not hearing.may_suspect(FAR[0], OLD.node_id)
    hearing.member_alive(attrs.evolve(NEW, node_id=INSTANCE))
    assert hearing.may_suspect(FAR[0], OLD.node_id)
    assert not hearing.may_suspect(INSTANCE, OLD.node_id)
    assert not hearing.may_suspect(FAR[0], FAR[1])
    hearing.member_gone(INSTANCE)
    assert not hearing.may_suspect(FAR[0], OLD.node_id)
