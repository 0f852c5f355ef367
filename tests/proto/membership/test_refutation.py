"""How a node responds to suspicions of itself and to records from its other runs."""

import pytest

from plumtree_quic.messages.membership import MemberEntries, MemberEntry, Records, RecordsRequest
from plumtree_quic.proto.effects import Superseded
from plumtree_quic.proto.membership.members import MAX_INCARNATION_STEP
from plumtree_quic.proto.membership.refutation import REFUTATION_BURST
from tests.rigs.membership import DAY_MS, record, state_update
from tests.rigs.swim import ALIVE, DEAD, LEFT, SUSPECT, Rig, key, members, of, sent, updates_to


def test_suspicion_is_refuted_with_a_higher_incarnation():
    rig = Rig("a", "b")
    rig.updates("a", state_update("m", SUSPECT, signer="b", incarnation=7))
    effects = rig.flush()
    for peer in ("a", "b"):
        assert updates_to(effects, peer) == [(key("m"), ALIVE, 8)]
    assert rig.table.local_record.incarnation == 8


def test_incarnation_cannot_be_driven_to_its_maximum():
    rig = Rig("a", "b")
    rig.updates("a", state_update("m", SUSPECT, signer="b", incarnation=MAX_INCARNATION_STEP + 1))
    assert rig.table.local_record.incarnation == 0
    members(rig, "x")
    rig.updates("a", state_update("x", ALIVE, incarnation=MAX_INCARNATION_STEP + 1))
    assert rig.table.get(key("x")).rank == (1, 0)


def test_suspicions_cannot_push_the_incarnation_beyond_what_peers_accept():
    """Peers that rejected its incarnation would ignore all further updates from the node."""
    rig = Rig("a", "b")
    rig.updates("a", state_update("m", SUSPECT, signer="b", incarnation=MAX_INCARNATION_STEP))
    assert rig.table.local_record.incarnation == 0
    for _ in range(100):
        incarnation = rig.table.local_record.incarnation + 60
        rig.updates("a", state_update("m", SUSPECT, signer="b", incarnation=incarnation))
        rig.receive("b", MemberEntries((), (MemberEntry(key("m"), 1, incarnation, DEAD),), False))
    assert rig.table.local_record.incarnation <= REFUTATION_BURST


@pytest.mark.slow
def test_suspicion_flood_is_refuted_slowly_but_in_time():
    rig = Rig("a", "b")
    started = rig.now
    while rig.now < started + 3600.0:
        for _ in range(20):
            incarnation = rig.table.local_record.incarnation
            rig.updates("a", state_update("m", SUSPECT, signer="b", incarnation=incarnation))
        rig.run(10.0, alive=("a", "b"), step=1.0)
        # Each refutation is sent before the shortest suspicion ends.
        assert rig.table.local_record.incarnation > incarnation
    per_day = rig.table.local_record.incarnation * 24
    assert per_day < MAX_INCARNATION_STEP


def test_self_signed_incarnation_is_trusted():
    rig = Rig("a", "b")
    rig.receive("a", Records((record("m", incarnation=5_000),)))
    assert rig.table.local_record.incarnation == 5_001


def test_node_that_lost_its_state_exceeds_its_old_incarnation():
    rig = Rig()
    rig.link("a", yours=record("m", incarnation=40))
    rig.flush()
    assert rig.table.local_record.incarnation == 41


def test_later_epoch_of_the_same_identity_supersedes_the_node():
    rig = Rig()
    assert of(rig.link("a", yours=record("m", epoch=9)), Superseded) == [Superseded(9)]
    rig = Rig("a")
    assert of(rig.receive("a", Records((record("m", epoch=9),))), Superseded)


def test_leave_from_another_process_supersedes_the_node():
    for epoch in (1, 2):
        left = state_update("m", LEFT, epoch=epoch)
        stops = [Superseded(epoch, has_left=True)]
        assert of(Rig("a").updates("a", left), Superseded) == stops
        assert of(Rig("a").receive("a", Records((), (left,))), Superseded) == stops


def test_leave_from_an_earlier_epoch_is_ignored():
    rig = Rig("a")
    rig.table.local_member.epoch = 5
    assert not of(rig.updates("a", state_update("m", LEFT, epoch=4)), Superseded)
    rig.receive("a", MemberEntries((), (MemberEntry(key("m"), 4, 0, LEFT),), False))
    assert not sent(rig.flush(), RecordsRequest)


def test_node_listed_as_left_requests_the_signed_leave():
    """Entries are unsigned, and the leave may have spread while the node was partitioned."""
    rig = Rig("a")
    rig.receive("a", MemberEntries((), (MemberEntry(key("m"), 1, 0, LEFT),), False))
    assert sent(rig.flush(), RecordsRequest, "a") == [RecordsRequest((key("m"),))]


def test_leaving_node_ignores_its_own_leave():
    rig = Rig("a")
    rig.swim.leave(rig.now)
    assert not of(rig.updates("a", state_update("m", LEFT)), Superseded)


def test_older_record_of_the_node_is_ignored():
    rig = Rig()
    assert not of(rig.link("a", yours=record("m")), Superseded)


@pytest.mark.slow
def test_own_record_is_renewed_at_half_its_lifetime():
    rig = Rig("a")
    rig.run(0.1)
    rig.wall += DAY_MS // 2 + 1
    rig.run(12 * 3600 + 1, alive=("a",), step=1_000.0)
    assert rig.table.local_record.incarnation == 1
    assert rig.table.local_record.valid_until > rig.wall + DAY_MS - 1
