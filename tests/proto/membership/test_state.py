"""Which accusations count, when a member is suspected or dead, and who may say what."""

import itertools

import pytest

from plumtree_quic import wire
from plumtree_quic.messages import MemberEntries, MemberEntry, Ping, Records, RecordsRequest
from plumtree_quic.proto.effects import (
    MemberFailed,
    MemberJoined,
    MemberLeft,
    MemberSuspected,
    MemberUpdated,
    Reconnect,
    SendDatagram,
    Strike,
)
from plumtree_quic.proto.membership import members as members_module
from plumtree_quic.proto.membership.members import EPOCH_SKEW_MAX_MS, INCARNATION_STEP_MAX
from tests.rigs.membership import WALL_MS, fact, node_id, record
from tests.rigs.swim import (
    ALIVE,
    ANSWER_S,
    DEAD,
    LEFT,
    SUSPECT,
    Rig,
    facts_to,
    key,
    members,
    of,
    sent,
)


def told_states(rig, name):
    return [state for member, state in rig.table.members() if member.node_id == node_id(name)]


def test_one_accuser_gives_three_times_the_shortest_time():
    rig = Rig("a")
    members(rig, "x", "b", "c", "d")
    rig.facts("a", fact("x", SUSPECT, signer="b"))
    assert not of(rig.run(14.9, alive=("a",)), MemberFailed)
    assert of(rig.run(0.2, alive=("a",)), MemberFailed) == [MemberFailed(node_id("x"))]


def test_three_accusers_give_the_shortest_time():
    rig = Rig("a")
    members(rig, "x", "b", "c", "d")
    rig.facts("a", *(fact("x", SUSPECT, signer=name) for name in "bcd"))
    assert not of(rig.run(4.9, alive=("a",)), MemberFailed)
    assert of(rig.run(0.2, alive=("a",)), MemberFailed)


def test_a_late_third_accuser_ends_the_suspicion_at_once():
    rig = Rig("a")
    members(rig, "x", "b", "c", "d")
    rig.facts("a", *(fact("x", SUSPECT, signer=name) for name in "bc"))
    rig.run(7.0, alive=("a",))
    rig.facts("a", fact("x", SUSPECT, signer="d"))
    assert of(rig.flush(), MemberFailed)
    assert rig.swim.counters.late_ms == 0
    assert rig.swim.health.score == 0


def test_of_one_identity_two_members_count_as_accusers_of_others():
    rig = Rig("a", "l")
    enemies = [f"shop#{number}" for number in range(20)]
    members(rig, "x", "b", *enemies)
    rig.facts("a", *(fact("x", SUSPECT, signer=name) for name in enemies))
    assert len(facts_to(rig.flush(), "l")) == 2
    # Two accusers need 1.7 times the shortest time, 5 s.
    assert not of(rig.run(8.6, alive=("a",)), MemberFailed)
    assert of(rig.run(0.2, alive=("a",)), MemberFailed) == [MemberFailed(node_id("x"))]


def test_accusers_of_one_identity_leave_room_for_others():
    rig = Rig("a")
    enemies = [f"shop#{number}" for number in range(20)]
    members(rig, "x", "b", *enemies)
    rig.facts("a", *(fact("x", SUSPECT, signer=name) for name in enemies))
    rig.facts("a", fact("x", SUSPECT, signer="b"))
    assert not of(rig.run(4.9, alive=("a",)), MemberFailed)
    assert of(rig.run(0.2, alive=("a",)), MemberFailed)


def test_all_members_of_an_identity_count_as_accusers_of_one_another():
    rig = Rig("a")
    names = members(rig, *(f"shop#{number}" for number in range(4)))
    rig.facts("a", *(fact(names[0], SUSPECT, signer=name) for name in names[1:]))
    assert not of(rig.run(4.9, alive=("a",)), MemberFailed)
    assert of(rig.run(0.2, alive=("a",)), MemberFailed)


def test_an_accuser_has_one_vote_per_incarnation():
    rig = Rig("a", "l")
    members(rig, "x", "b", "c", "d")
    for stamp in range(10):
        again = wire.build_update(
            subject=key("x"),
            epoch=1,
            incarnation=0,
            state=SUSPECT,
            signer=key("b"),
            signed_at=stamp,
        )
        rig.facts("a", again)
        # It is passed on once: new signatures under the same accusation are not.
        assert bool(facts_to(rig.flush(), "l")) is (stamp == 0)
    assert not of(rig.run(14.0, alive=("a",)), MemberFailed)


def test_a_strangers_and_a_dead_members_accusations_do_not_count():
    rig = Rig("a")
    members(rig, "x", "b")
    rig.facts("a", fact("b", LEFT))
    rig.facts("a", fact("x", SUSPECT, signer="b"), fact("x", SUSPECT, signer="nobody"))
    assert rig.state("x") is ALIVE
    assert rig.swim.counters.facts_refused == 2


def test_an_accusation_counts_only_from_a_monitor_of_the_accused():
    rig = Rig("a", "b", "c", "d", monitors=("b",))
    rig.facts("a", fact("d", SUSPECT, signer="a"))
    assert rig.state("d") is ALIVE
    assert rig.swim.counters.facts_refused == 1
    rig.facts("b", fact("d", SUSPECT, signer="b"))
    assert rig.state("d") is SUSPECT
    assert list(rig.table.get(key("d")).votes) == [key("b")]


def test_a_node_accuses_only_members_that_it_is_a_monitor_of():
    rig = Rig("a", "b", monitors=())
    rig.run(10.0, alive=("a",))
    assert rig.state("b") is ALIVE
    assert rig.swim.counters.probes_failed > 0
    assert rig.swim.counters.accusations_made == 0
    rig = Rig("a", "b", monitors=("m",))
    rig.run(10.0, alive=("a",))
    assert rig.swim.counters.accusations_made == 1


def test_a_node_with_a_link_to_the_accused_probes_it_at_once():
    rig = Rig("a", "b", "x")
    effects = rig.facts("a", fact("x", SUSPECT, signer="b"))
    assert [each.peer for each in of(effects, SendDatagram)] == [node_id("x")]


def test_a_node_adds_its_own_accusation_when_it_finds_the_accused_silent_too():
    rig = Rig("a", "b", "x")
    rig.facts("a", fact("x", SUSPECT, signer="b"))
    effects = rig.run(0.7, alive=("a", "b"))
    assert (key("x"), SUSPECT, 0) in facts_to(effects, "a")
    assert rig.swim.counters.accusations_made == 1


def test_a_fresh_echo_on_the_own_link_beats_any_accusation():
    rig = Rig("a", "b", "c", "x")
    members(rig, "d")
    rig.facts("a", *(fact("x", SUSPECT, signer=name) for name in "abcd"))
    assert not of(rig.run(60.0, alive=("a", "b", "c", "x")), MemberFailed)
    assert rig.state("x") is SUSPECT
    # When the link falls silent, the accusations count.
    assert of(rig.run(5.0, alive=("a", "b", "c")), MemberFailed)


def test_a_higher_incarnation_refutes():
    rig = Rig("a", "b")
    members(rig, "x")
    rig.facts("a", fact("x", SUSPECT, signer="b"))
    rig.run(ANSWER_S, alive=("a", "b"))
    effects = rig.facts("a", fact("x", ALIVE, incarnation=1))
    assert of(effects, MemberUpdated)
    assert rig.state("x") is ALIVE
    assert not of(rig.run(60.0, alive=("a", "b")), MemberFailed)
    assert (key("x"), ALIVE, 1) in facts_to([each for _, each in rig.out], "b")


def test_the_application_hears_of_no_suspicion_that_is_answered_soon():
    rig = Rig("a", "b", "x")
    effects = []
    while rig.state("x") is ALIVE:
        effects += rig.run(0.05, alive=("a", "b"), step=0.01)
    assert told_states(rig, "x") == [ALIVE]
    effects += rig.facts("b", fact("x", ALIVE, incarnation=1))
    effects += rig.run(1.0, alive=("a", "b"))
    assert rig.state("x") is ALIVE
    assert not of(effects, (MemberSuspected, MemberUpdated))


def test_the_word_of_another_member_is_no_answer():
    rig = Rig("a", "b", "x")
    rig.facts("a", fact("x", SUSPECT, signer="a"))
    # b holds x for alive, but has no newer fact of x.
    effects = rig.receive(
        "b", MemberEntries((key("x")[0],), (MemberEntry(key("x"), 1, 0, ALIVE),), answer=False)
    )
    effects += rig.facts("b", fact("x", ALIVE))
    effects += rig.run(ANSWER_S, alive=("a", "b"))
    assert of(effects, MemberSuspected) == [MemberSuspected(node_id("x"))]
    assert told_states(rig, "x") == [SUSPECT]
    assert of(rig.run(20.0, alive=("a", "b")), MemberFailed) == [MemberFailed(node_id("x"))]


def test_a_member_that_answered_has_longer_for_its_next_answer_but_not_to_refute():
    rig = Rig("a", "b")
    members(rig, "c", "d", "x")
    waits = []
    for incarnation in range(6):
        asked_at = rig.now
        rig.facts("a", *(fact("x", SUSPECT, incarnation=incarnation, signer=n) for n in "abc"))
        rig.run(4.0, alive=("a", "b"), step=0.01)
        told = [at for at, each in rig.out if isinstance(each, MemberSuspected) and at >= asked_at]
        waits.append(told[0] - asked_at)
        rig.facts("b", fact("x", ALIVE, incarnation=incarnation + 1))
    assert waits == pytest.approx([0.25, 0.5, 1.0, 2.0, 2.5, 2.5])
    rig.facts("a", *(fact("x", SUSPECT, incarnation=6, signer=name) for name in "abc"))
    assert not of(rig.run(4.9, alive=("a", "b")), MemberFailed)
    assert of(rig.run(0.2, alive=("a", "b")), MemberFailed)


def test_old_answers_are_forgotten():
    rig = Rig("a", "b")
    members(rig, "x")
    rig.facts("a", fact("x", SUSPECT, signer="b"))
    rig.facts("a", fact("x", ALIVE, incarnation=1))
    rig.run(130.0, alive=("a", "b"))
    assert key("x") not in rig.swim._states._report_delay
    rig.facts("a", fact("x", SUSPECT, incarnation=1, signer="b"))
    assert of(rig.run(ANSWER_S, alive=("a", "b")), MemberSuspected)


def test_the_same_incarnation_does_not_refute():
    rig = Rig("a", "b")
    members(rig, "x")
    rig.facts("a", fact("x", SUSPECT, signer="b"))
    rig.facts("a", fact("x", ALIVE))
    assert rig.state("x") is SUSPECT


def test_an_accusation_of_an_older_incarnation_is_answered_with_the_refutation():
    rig = Rig("a", "b")
    members(rig, "x")
    rig.facts("a", fact("x", ALIVE, incarnation=1))
    effects = rig.facts("b", fact("x", SUSPECT, signer="b"))
    assert rig.state("x") is ALIVE
    assert facts_to(effects, "b") == [(key("x"), ALIVE, 1)]


def test_a_peer_that_passes_on_a_record_with_too_high_an_incarnation_is_not_to_blame():
    """The subject may have sent a different incarnation to each node."""
    rig = Rig("a", "b")
    far = record("b", incarnation=INCARNATION_STEP_MAX + 1)
    assert not of(rig.receive("a", Records((far,))), Strike)
    assert of(rig.receive("b", Records((far,))), Strike)
    assert rig.table.get(key("b")).rank == (1, 0)


def test_a_farewell_from_far_in_the_future_is_refused():
    """Otherwise no node could ever come back under that name."""
    rig = Rig("a", "b")
    ahead = WALL_MS + EPOCH_SKEW_MAX_MS
    effects = rig.facts("a", fact("b", LEFT, epoch=ahead + 1))
    assert not of(effects, MemberLeft)
    assert rig.table.get(key("b")).rank == (1, 0)
    assert of(rig.facts("a", fact("b", LEFT, epoch=ahead)), MemberLeft)


def test_an_accuser_that_was_refuted_waits_twice_as_long_each_time():
    rig = Rig("a", "b")
    members(rig, "c", "d")
    accused = []
    for incarnation in range(1, 6):
        started = rig.now
        while key("m") not in rig.table.get(key("a")).votes:
            rig.run(0.1, alive=("b",))
        accused.append(rig.now - started)
        rig.facts("b", fact("a", ALIVE, incarnation=incarnation))
    assert all(b >= 1.5 * a for a, b in itertools.pairwise(accused))


def test_an_accuser_that_was_refuted_reports_a_failed_link_instead():
    rig = Rig("a", "b")
    members(rig, "c", "d")
    rig.run(4.0, alive=("b",))
    assert rig.state("a") is SUSPECT
    rig.out.clear()
    rig.facts("b", fact("a", ALIVE, incarnation=1))
    # Other nodes hear a; this one still does not.
    effects = rig.run(1.9, alive=("b",))
    assert of(effects, Reconnect) == [Reconnect(node_id("a"))]
    assert rig.swim.counters.links_failed == 1
    assert rig.state("a") is ALIVE


def test_a_member_that_nobody_can_find_is_declared_failed_once():
    rig = Rig("a", "b")
    effects = rig.run(60.0, alive=("b",))
    assert of(effects, (MemberSuspected, MemberFailed)) == [
        MemberSuspected(node_id("a")),
        MemberFailed(node_id("a")),
    ]
    assert rig.state("a") is DEAD


def test_a_node_does_not_tell_others_of_a_death():
    rig = Rig("a", "b")
    effects = rig.run(60.0, alive=("b",))
    states = {state for _, state, _ in facts_to(effects, "b")}
    assert states == {SUSPECT}


def test_a_member_that_left_is_left_and_not_probed():
    rig = Rig("a", "b")
    effects = rig.facts("a", fact("a", LEFT))
    assert of(effects, MemberLeft) == [MemberLeft(node_id("a"))]
    later = rig.run(60.0, alive=("b",))
    assert not sent(later, Ping, "a")
    assert not of(later, (MemberSuspected, MemberFailed))


def test_left_is_final_for_its_epoch():
    rig = Rig("a", "b")
    rig.facts("a", fact("a", LEFT))
    rig.facts("b", fact("a", ALIVE, incarnation=5), fact("a", SUSPECT, signer="b"))
    rig.receive("b", Records((record("a", incarnation=9),)))
    assert rig.state("a") is LEFT


def test_a_dead_member_that_starts_again_is_alive_at_once():
    rig = Rig("a", "b")
    rig.run(30.0, alive=("b",))
    assert rig.state("a") is DEAD
    rig.swim.link_down(node_id("a"), rig.now)
    effects = rig.link("a", of=record("a", epoch=2))
    assert of(effects, MemberJoined) == [MemberJoined(record("a", epoch=2))]


def test_a_living_member_that_starts_again_is_an_update():
    rig = Rig("a", "b")
    rig.facts("a", fact("a", SUSPECT, signer="b"))
    effects = rig.link("a", of=record("a", epoch=2))
    assert of(effects, (MemberJoined, MemberUpdated)) == [MemberUpdated(record("a", epoch=2))]
    assert rig.state("a") is ALIVE


def test_a_fact_of_a_restarted_member_waits_for_its_record():
    rig = Rig("a", "b")
    rig.facts("b", fact("a", ALIVE, epoch=2))
    assert rig.table.get(key("a")).epoch == 1
    assert sent(rig.flush(), RecordsRequest, "b")
    rig.receive("b", Records((record("a", epoch=2),)))
    assert rig.table.get(key("a")).epoch == 2


def test_a_dead_member_that_comes_back_hears_the_accusations_and_can_refute_them():
    rig = Rig("a", "b")
    rig.run(30.0, alive=("b",))
    rig.swim.link_down(node_id("a"), rig.now)
    effects = rig.link("a")
    assert (key("a"), SUSPECT, 0) in facts_to(effects, "a")
    assert rig.state("a") is DEAD
    effects = rig.facts("a", fact("a", ALIVE, incarnation=1))
    assert of(effects, MemberJoined)


def test_a_dead_member_that_wakes_up_on_its_old_link_hears_the_accusations():
    rig = Rig("a", "b")
    rig.run(30.0, alive=("b",))
    effects = rig.run(2.0, alive=("a", "b"))
    assert (key("a"), SUSPECT, 0) in facts_to(effects, "a")


@pytest.mark.parametrize(
    "forged",
    [
        fact("x", ALIVE, signer="evil", incarnation=9),
        fact("x", LEFT, signer="evil"),
        fact("x", SUSPECT, signer="x"),
    ],
)
def test_only_a_member_itself_can_say_that_it_lives_or_leaves(forged):
    rig = Rig("a")
    members(rig, "x", "evil")
    assert of(rig.facts("a", forged), Strike)
    assert of(rig.receive("a", Records((), (forged,))), Strike)
    assert rig.table.get(key("x")).rank == (1, 0)
    assert rig.state("x") is ALIVE


def test_invented_members_stop_at_the_size_of_the_table(monkeypatch):
    monkeypatch.setattr(members_module, "MEMBERS_MAX", 50)
    rig = Rig("a")
    for i in range(500):
        rig.receive("a", Records((record(f"n{i}"),)))
    assert rig.table.alive_count() == 50
    assert rig.swim.counters.records_refused == 452
