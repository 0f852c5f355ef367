"""What a node says of itself when others accuse it, or know an older process of it."""

from plumtree_quic.messages import MemberEntries, MemberEntry, Records, RecordsRequest
from plumtree_quic.proto.effects import Superseded
from plumtree_quic.proto.membership.members import INCARNATION_STEP_MAX
from plumtree_quic.proto.membership.refutation import REFUTATION_BURST
from tests.rigs.membership import DAY_MS, fact, record
from tests.rigs.swim import ALIVE, DEAD, LEFT, SUSPECT, Rig, facts_to, key, members, of, sent


def test_a_node_refutes_an_accusation_with_a_higher_incarnation():
    rig = Rig("a", "b")
    rig.facts("a", fact("m", SUSPECT, signer="b", incarnation=7))
    effects = rig.flush()
    for peer in ("a", "b"):
        assert facts_to(effects, peer) == [(key("m"), ALIVE, 8)]
    assert rig.table.local_record.incarnation == 8


def test_an_incarnation_cannot_be_driven_to_its_end():
    rig = Rig("a", "b")
    rig.facts("a", fact("m", SUSPECT, signer="b", incarnation=INCARNATION_STEP_MAX + 1))
    assert rig.table.local_record.incarnation == 0
    members(rig, "x")
    rig.facts("a", fact("x", ALIVE, incarnation=INCARNATION_STEP_MAX + 1))
    assert rig.table.get(key("x")).rank == (1, 0)


def test_accusations_never_raise_an_incarnation_further_than_others_believe():
    """If other members refused its incarnation, they would believe nothing of the node any more."""
    rig = Rig("a", "b")
    rig.facts("a", fact("m", SUSPECT, signer="b", incarnation=INCARNATION_STEP_MAX))
    assert rig.table.local_record.incarnation == 0
    for _ in range(100):
        incarnation = rig.table.local_record.incarnation + 60
        rig.facts("a", fact("m", SUSPECT, signer="b", incarnation=incarnation))
        rig.receive("b", MemberEntries((), (MemberEntry(key("m"), 1, incarnation, DEAD),), False))
    assert rig.table.local_record.incarnation <= REFUTATION_BURST


def test_a_flood_of_accusations_is_answered_slowly_and_in_time():
    rig = Rig("a", "b")
    began = rig.now
    while rig.now < began + 3600.0:
        for _ in range(20):
            incarnation = rig.table.local_record.incarnation
            rig.facts("a", fact("m", SUSPECT, signer="b", incarnation=incarnation))
        rig.run(10.0, alive=("a", "b"), step=1.0)
        # Each answer leaves before the shortest suspicion ends.
        assert rig.table.local_record.incarnation > incarnation
    a_day = rig.table.local_record.incarnation * 24
    assert a_day < INCARNATION_STEP_MAX


def test_an_incarnation_that_the_node_has_signed_itself_counts_as_proved():
    rig = Rig("a", "b")
    rig.receive("a", Records((record("m", incarnation=5_000),)))
    assert rig.table.local_record.incarnation == 5_001


def test_a_node_that_lost_its_state_moves_above_its_past():
    rig = Rig()
    rig.link("a", yours=record("m", incarnation=40))
    rig.flush()
    assert rig.table.local_record.incarnation == 41


def test_a_later_start_of_the_same_identity_stops_the_node():
    rig = Rig()
    assert of(rig.link("a", yours=record("m", epoch=9)), Superseded) == [Superseded(9)]
    rig = Rig("a")
    assert of(rig.receive("a", Records((record("m", epoch=9),))), Superseded)


def test_a_node_stops_when_another_process_says_that_it_leaves():
    for epoch in (1, 2):
        farewell = fact("m", LEFT, epoch=epoch)
        stops = [Superseded(epoch, has_left=True)]
        assert of(Rig("a").facts("a", farewell), Superseded) == stops
        assert of(Rig("a").receive("a", Records((), (farewell,))), Superseded) == stops


def test_the_farewell_of_an_earlier_life_stops_nobody():
    rig = Rig("a")
    rig.table.local_member.epoch = 5
    assert not of(rig.facts("a", fact("m", LEFT, epoch=4)), Superseded)
    rig.receive("a", MemberEntries((), (MemberEntry(key("m"), 4, 0, LEFT),), False))
    assert not sent(rig.flush(), RecordsRequest)


def test_a_node_asks_for_its_farewell_when_a_table_says_that_it_left():
    """A row proves nothing, and the farewell may have spread while the node was cut off."""
    rig = Rig("a")
    rig.receive("a", MemberEntries((), (MemberEntry(key("m"), 1, 0, LEFT),), False))
    assert sent(rig.flush(), RecordsRequest, "a") == [RecordsRequest((key("m"),))]


def test_a_node_that_leaves_hears_its_own_farewell_and_goes_on_leaving():
    rig = Rig("a")
    rig.swim.leave(rig.now)
    assert not of(rig.facts("a", fact("m", LEFT)), Superseded)


def test_an_older_record_of_the_node_is_ignored():
    rig = Rig()
    assert not of(rig.link("a", yours=record("m")), Superseded)


def test_the_own_record_is_renewed_half_way_to_its_end():
    rig = Rig("a")
    rig.run(0.1)
    rig.wall += DAY_MS // 2 + 1
    rig.run(12 * 3600 + 1, alive=("a",), step=1_000.0)
    assert rig.table.local_record.incarnation == 1
    assert rig.table.local_record.valid_until > rig.wall + DAY_MS - 1
