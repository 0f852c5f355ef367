"""The SWIM state machine: which suspicions count, state transitions, and signer rules."""

import itertools

import pytest

from plumtree_quic import wire
from plumtree_quic.messages.membership import (
    MemberEntries,
    MemberEntry,
    Ping,
    Records,
    RecordsRequest,
)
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
from plumtree_quic.proto.membership.members import MAX_EPOCH_SKEW_MS, MAX_INCARNATION_STEP
from tests.rigs.membership import WALL_MS, node_id, record, state_update
from tests.rigs.swim import (
    ALIVE,
    DEAD,
    LEFT,
    REPORT_DELAY_S,
    SUSPECT,
    Rig,
    key,
    members,
    of,
    sent,
    updates_to,
)


def reported_states(rig, name):
    return [state for member, state in rig.table.members() if member.node_id == node_id(name)]


def test_unconfirmed_suspicion_lasts_three_times_the_minimum():
    rig = Rig("a")
    members(rig, "x", "b", "c", "d")
    rig.updates("a", state_update("x", SUSPECT, signer="b"))
    assert not of(rig.run(14.9, alive=("a",)), MemberFailed)
    assert of(rig.run(0.2, alive=("a",)), MemberFailed) == [MemberFailed(node_id("x"))]


def test_three_suspicions_give_the_minimum_timeout():
    rig = Rig("a")
    members(rig, "x", "b", "c", "d")
    rig.updates("a", *(state_update("x", SUSPECT, signer=name) for name in "bcd"))
    assert not of(rig.run(4.9, alive=("a",)), MemberFailed)
    assert of(rig.run(0.2, alive=("a",)), MemberFailed)


def test_late_third_suspicion_fails_the_member_immediately():
    rig = Rig("a")
    members(rig, "x", "b", "c", "d")
    rig.updates("a", *(state_update("x", SUSPECT, signer=name) for name in "bc"))
    rig.run(7.0, alive=("a",))
    rig.updates("a", state_update("x", SUSPECT, signer="d"))
    assert of(rig.flush(), MemberFailed)
    assert rig.swim.counters.late_ms == 0
    assert rig.swim.health.score == 0


def test_one_identity_has_at_most_two_votes_against_others():
    rig = Rig("a", "l")
    attackers = [f"shop#{number}" for number in range(20)]
    members(rig, "x", "b", *attackers)
    rig.updates("a", *(state_update("x", SUSPECT, signer=name) for name in attackers))
    assert len(updates_to(rig.flush(), "l")) == 2
    # Two votes give 1.7 times the minimum timeout of 5 s.
    assert not of(rig.run(8.6, alive=("a",)), MemberFailed)
    assert of(rig.run(0.2, alive=("a",)), MemberFailed) == [MemberFailed(node_id("x"))]


def test_votes_of_one_identity_do_not_crowd_out_others():
    rig = Rig("a")
    attackers = [f"shop#{number}" for number in range(20)]
    members(rig, "x", "b", *attackers)
    rig.updates("a", *(state_update("x", SUSPECT, signer=name) for name in attackers))
    rig.updates("a", state_update("x", SUSPECT, signer="b"))
    assert not of(rig.run(4.9, alive=("a",)), MemberFailed)
    assert of(rig.run(0.2, alive=("a",)), MemberFailed)


def test_all_instances_of_an_identity_may_vote_against_each_other():
    rig = Rig("a")
    names = members(rig, *(f"shop#{number}" for number in range(4)))
    rig.updates("a", *(state_update(names[0], SUSPECT, signer=name) for name in names[1:]))
    assert not of(rig.run(4.9, alive=("a",)), MemberFailed)
    assert of(rig.run(0.2, alive=("a",)), MemberFailed)


def test_member_has_one_vote_per_incarnation():
    rig = Rig("a", "l")
    members(rig, "x", "b", "c", "d")
    for stamp in range(10):
        again = wire.build_update(
            target=key("x"),
            epoch=1,
            incarnation=0,
            state=SUSPECT,
            signer=key("b"),
            signed_at=stamp,
        )
        rig.updates("a", again)
        # It is relayed once. Re-signed copies of the same suspicion are not.
        assert bool(updates_to(rig.flush(), "l")) is (stamp == 0)
    assert not of(rig.run(14.0, alive=("a",)), MemberFailed)


def test_suspicions_from_unknown_or_departed_members_are_rejected():
    rig = Rig("a")
    members(rig, "x", "b")
    rig.updates("a", state_update("b", LEFT))
    rig.updates(
        "a", state_update("x", SUSPECT, signer="b"), state_update("x", SUSPECT, signer="unknown")
    )
    assert rig.state("x") is ALIVE
    assert rig.swim.counters.facts_refused == 2


def test_suspicion_counts_only_from_a_monitor():
    rig = Rig("a", "b", "c", "d", monitors=("b",))
    rig.updates("a", state_update("d", SUSPECT, signer="a"))
    assert rig.state("d") is ALIVE
    assert rig.swim.counters.facts_refused == 1
    rig.updates("b", state_update("d", SUSPECT, signer="b"))
    assert rig.state("d") is SUSPECT
    assert list(rig.table.get(key("d")).votes) == [key("b")]


def test_node_suspects_only_members_it_monitors():
    rig = Rig("a", "b", monitors=())
    rig.run(10.0, alive=("a",))
    assert rig.state("b") is ALIVE
    assert rig.swim.counters.probes_failed > 0
    assert rig.swim.counters.accusations_made == 0
    rig = Rig("a", "b", monitors=("m",))
    rig.run(10.0, alive=("a",))
    assert rig.swim.counters.accusations_made == 1


def test_linked_suspect_is_probed_immediately():
    rig = Rig("a", "b", "x")
    effects = rig.updates("a", state_update("x", SUSPECT, signer="b"))
    assert [each.peer for each in of(effects, SendDatagram)] == [node_id("x")]


def test_node_confirms_a_suspicion_when_its_own_probe_fails():
    rig = Rig("a", "b", "x")
    rig.updates("a", state_update("x", SUSPECT, signer="b"))
    effects = rig.run(0.7, alive=("a", "b"))
    assert (key("x"), SUSPECT, 0) in updates_to(effects, "a")
    assert rig.swim.counters.accusations_made == 1


def test_activity_on_a_direct_link_overrides_suspicions():
    rig = Rig("a", "b", "c", "x")
    members(rig, "d")
    rig.updates("a", *(state_update("x", SUSPECT, signer=name) for name in "abcd"))
    assert not of(rig.run(60.0, alive=("a", "b", "c", "x")), MemberFailed)
    assert rig.state("x") is SUSPECT
    # Once the link falls silent, the suspicions count.
    assert of(rig.run(5.0, alive=("a", "b", "c")), MemberFailed)


def test_higher_incarnation_refutes():
    rig = Rig("a", "b")
    members(rig, "x")
    rig.updates("a", state_update("x", SUSPECT, signer="b"))
    rig.run(REPORT_DELAY_S, alive=("a", "b"))
    effects = rig.updates("a", state_update("x", ALIVE, incarnation=1))
    assert of(effects, MemberUpdated)
    assert rig.state("x") is ALIVE
    assert not of(rig.run(60.0, alive=("a", "b")), MemberFailed)
    assert (key("x"), ALIVE, 1) in updates_to([each for _, each in rig.out], "b")


def test_quickly_refuted_suspicion_is_not_reported():
    rig = Rig("a", "b", "x")
    effects = []
    while rig.state("x") is ALIVE:
        effects += rig.run(0.05, alive=("a", "b"), step=0.01)
    assert reported_states(rig, "x") == [ALIVE]
    effects += rig.updates("b", state_update("x", ALIVE, incarnation=1))
    effects += rig.run(1.0, alive=("a", "b"))
    assert rig.state("x") is ALIVE
    assert not of(effects, (MemberSuspected, MemberUpdated))


def test_third_party_cannot_refute_a_suspicion():
    rig = Rig("a", "b", "x")
    rig.updates("a", state_update("x", SUSPECT, signer="a"))
    # "b" lists x as alive, but has no newer update from x.
    effects = rig.receive(
        "b", MemberEntries((key("x")[0],), (MemberEntry(key("x"), 1, 0, ALIVE),), wants_reply=False)
    )
    effects += rig.updates("b", state_update("x", ALIVE))
    effects += rig.run(REPORT_DELAY_S, alive=("a", "b"))
    assert of(effects, MemberSuspected) == [MemberSuspected(node_id("x"))]
    assert reported_states(rig, "x") == [SUSPECT]
    assert of(rig.run(20.0, alive=("a", "b")), MemberFailed) == [MemberFailed(node_id("x"))]


def test_refutations_extend_the_report_delay_but_not_the_timeout():
    rig = Rig("a", "b")
    members(rig, "c", "d", "x")
    waits = []
    for incarnation in range(6):
        suspected_at = rig.now
        rig.updates(
            "a", *(state_update("x", SUSPECT, incarnation=incarnation, signer=n) for n in "abc")
        )
        rig.run(4.0, alive=("a", "b"), step=0.01)
        reported = [
            at for at, each in rig.out if isinstance(each, MemberSuspected) and at >= suspected_at
        ]
        waits.append(reported[0] - suspected_at)
        rig.updates("b", state_update("x", ALIVE, incarnation=incarnation + 1))
    assert waits == pytest.approx([0.25, 0.5, 1.0, 2.0, 2.5, 2.5])
    rig.updates("a", *(state_update("x", SUSPECT, incarnation=6, signer=name) for name in "abc"))
    assert not of(rig.run(4.9, alive=("a", "b")), MemberFailed)
    assert of(rig.run(0.2, alive=("a", "b")), MemberFailed)


def test_extended_report_delay_expires():
    rig = Rig("a", "b")
    members(rig, "x")
    rig.updates("a", state_update("x", SUSPECT, signer="b"))
    rig.updates("a", state_update("x", ALIVE, incarnation=1))
    rig.run(130.0, alive=("a", "b"))
    assert not rig.swim._states._report_delay.has_recently_refuted(key("x"))
    rig.updates("a", state_update("x", SUSPECT, incarnation=1, signer="b"))
    assert of(rig.run(REPORT_DELAY_S, alive=("a", "b")), MemberSuspected)


def test_same_incarnation_does_not_refute():
    rig = Rig("a", "b")
    members(rig, "x")
    rig.updates("a", state_update("x", SUSPECT, signer="b"))
    rig.updates("a", state_update("x", ALIVE))
    assert rig.state("x") is SUSPECT


def test_stale_suspicion_is_answered_with_the_refutation():
    rig = Rig("a", "b")
    members(rig, "x")
    rig.updates("a", state_update("x", ALIVE, incarnation=1))
    effects = rig.updates("b", state_update("x", SUSPECT, signer="b"))
    assert rig.state("x") is ALIVE
    assert updates_to(effects, "b") == [(key("x"), ALIVE, 1)]


def test_relaying_an_excessive_incarnation_earns_no_strike():
    """The subject may have sent a different incarnation to each node."""
    rig = Rig("a", "b")
    far = record("b", incarnation=MAX_INCARNATION_STEP + 1)
    assert not of(rig.receive("a", Records((far,))), Strike)
    assert of(rig.receive("b", Records((far,))), Strike)
    assert rig.table.get(key("b")).rank == (1, 0)


def test_leave_from_far_in_the_future_is_rejected():
    """Otherwise no node could ever come back under that name."""
    rig = Rig("a", "b")
    ahead = WALL_MS + MAX_EPOCH_SKEW_MS
    effects = rig.updates("a", state_update("b", LEFT, epoch=ahead + 1))
    assert not of(effects, MemberLeft)
    assert rig.table.get(key("b")).rank == (1, 0)
    assert of(rig.updates("a", state_update("b", LEFT, epoch=ahead)), MemberLeft)


def test_refuted_monitor_backs_off_exponentially():
    rig = Rig("a", "b")
    members(rig, "c", "d")
    delays = []
    for incarnation in range(1, 6):
        started = rig.now
        while key("m") not in rig.table.get(key("a")).votes:
            rig.run(0.1, alive=("b",))
        delays.append(rig.now - started)
        rig.updates("b", state_update("a", ALIVE, incarnation=incarnation))
    # The first delay is the time to detect the silence, not a backoff.
    backoffs = delays[1:]
    assert all(round(each, 6) >= 2**number for number, each in enumerate(backoffs, 1))
    assert all(b >= 1.5 * a for a, b in itertools.pairwise(backoffs))


def test_refuted_monitor_reconnects_instead_of_suspecting_again():
    rig = Rig("a", "b")
    members(rig, "c", "d")
    rig.run(4.0, alive=("b",))
    assert rig.state("a") is SUSPECT
    rig.out.clear()
    rig.updates("b", state_update("a", ALIVE, incarnation=1))
    # Other nodes can reach "a", but this one still cannot.
    effects = rig.run(1.9, alive=("b",))
    assert of(effects, Reconnect) == [Reconnect(node_id("a"))]
    assert rig.swim.counters.links_failed == 1
    assert rig.state("a") is ALIVE


def test_unreachable_member_is_reported_failed_once():
    rig = Rig("a", "b")
    effects = rig.run(60.0, alive=("b",))
    assert of(effects, (MemberSuspected, MemberFailed)) == [
        MemberSuspected(node_id("a")),
        MemberFailed(node_id("a")),
    ]
    assert rig.state("a") is DEAD


def test_dead_state_is_never_disseminated():
    rig = Rig("a", "b")
    effects = rig.run(60.0, alive=("b",))
    states = {state for _, state, _ in updates_to(effects, "b")}
    assert states == {SUSPECT}


def test_member_that_left_is_not_probed():
    rig = Rig("a", "b")
    effects = rig.updates("a", state_update("a", LEFT))
    assert of(effects, MemberLeft) == [MemberLeft(node_id("a"))]
    later = rig.run(60.0, alive=("b",))
    assert not sent(later, Ping, "a")
    assert not of(later, (MemberSuspected, MemberFailed))


def test_left_is_final_for_its_epoch():
    rig = Rig("a", "b")
    rig.updates("a", state_update("a", LEFT))
    rig.updates(
        "b", state_update("a", ALIVE, incarnation=5), state_update("a", SUSPECT, signer="b")
    )
    rig.receive("b", Records((record("a", incarnation=9),)))
    assert rig.state("a") is LEFT


def test_restarted_dead_member_joins_immediately():
    rig = Rig("a", "b")
    rig.run(30.0, alive=("b",))
    assert rig.state("a") is DEAD
    rig.swim.link_down(node_id("a"), rig.now)
    effects = rig.link("a", of=record("a", epoch=2))
    assert of(effects, MemberJoined) == [MemberJoined(record("a", epoch=2))]


def test_restarted_live_member_is_reported_as_updated():
    rig = Rig("a", "b")
    rig.updates("a", state_update("a", SUSPECT, signer="b"))
    effects = rig.link("a", of=record("a", epoch=2))
    assert of(effects, (MemberJoined, MemberUpdated)) == [MemberUpdated(record("a", epoch=2))]
    assert rig.state("a") is ALIVE


def test_update_from_a_restarted_member_waits_for_its_record():
    rig = Rig("a", "b")
    rig.updates("b", state_update("a", ALIVE, epoch=2))
    assert rig.table.get(key("a")).epoch == 1
    assert sent(rig.flush(), RecordsRequest, "b")
    rig.receive("b", Records((record("a", epoch=2),)))
    assert rig.table.get(key("a")).epoch == 2


def test_reconnecting_dead_member_gets_its_suspicions_and_can_refute():
    rig = Rig("a", "b")
    rig.run(30.0, alive=("b",))
    rig.swim.link_down(node_id("a"), rig.now)
    effects = rig.link("a")
    assert (key("a"), SUSPECT, 0) in updates_to(effects, "a")
    assert rig.state("a") is DEAD
    effects = rig.updates("a", state_update("a", ALIVE, incarnation=1))
    assert of(effects, MemberJoined)


def test_dead_member_that_resumes_on_its_old_link_gets_its_suspicions():
    rig = Rig("a", "b")
    rig.run(30.0, alive=("b",))
    effects = rig.run(2.0, alive=("a", "b"))
    assert (key("a"), SUSPECT, 0) in updates_to(effects, "a")


@pytest.mark.parametrize(
    "forged",
    [
        state_update("x", ALIVE, signer="evil", incarnation=9),
        state_update("x", LEFT, signer="evil"),
        state_update("x", SUSPECT, signer="x"),
    ],
)
def test_only_the_member_itself_can_sign_alive_or_left(forged):
    rig = Rig("a")
    members(rig, "x", "evil")
    assert of(rig.updates("a", forged), Strike)
    assert of(rig.receive("a", Records((), (forged,))), Strike)
    assert rig.table.get(key("x")).rank == (1, 0)
    assert rig.state("x") is ALIVE


def test_fake_members_are_bounded_by_the_table_size(monkeypatch):
    monkeypatch.setattr(members_module, "MAX_MEMBERS", 50)
    rig = Rig("a")
    for i in range(500):
        rig.receive("a", Records((record(f"n{i}"),)))
    assert rig.table.alive_count() == 50
    assert rig.swim.counters.records_refused == 452
