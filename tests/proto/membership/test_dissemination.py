"""Facts are passed on once, soon, and together. Some ride on probes."""

from random import Random

from plumtree_quic import wire
from plumtree_quic.ids import member_key
from plumtree_quic.messages import BucketHashes, Ping, StateUpdates
from plumtree_quic.proto.membership import dissemination as news
from plumtree_quic.proto.membership import push_pull as comparing
from plumtree_quic.proto.membership.dissemination import (
    PIGGYBACK_ENTRIES_MAX,
    Piggyback,
    retransmit_limit,
)
from tests.rigs.membership import fact, node_id
from tests.rigs.swim import ALIVE, SUSPECT, Rig, facts_to, key, members, sent


def test_news_of_several_newcomers_share_a_frame_but_the_first_leaves_at_once():
    rig = Rig("a", "b")
    rig.know("x", "y", "z")
    rig.facts("a", fact("x", ALIVE))
    assert facts_to(rig.flush(), "b") == [(key("x"), ALIVE, 0)]
    rig.facts("a", fact("y", ALIVE))
    assert not sent(rig.flush(), StateUpdates)
    rig.facts("a", fact("z", ALIVE))
    assert not sent(rig.flush(), StateUpdates)
    assert rig.swim.wake_at == rig.now + news.FLUSH_INTERVAL_S
    effects = rig.run(news.FLUSH_INTERVAL_S, alive="ab", step=0.01)
    (frame,) = sent(effects, StateUpdates, "b")
    assert [one.subject for one in frame.updates] == [key("y"), key("z")]


def test_no_news_travel_on_a_join_link_and_missed_ones_are_found_by_comparing():
    rig = Rig("a", "b")
    rig.know("x")
    rig.swim.set_joining(node_id("b"), True, rig.now)
    rig.facts("a", fact("x", ALIVE))
    assert not sent(rig.flush(), StateUpdates, "b")
    rig.swim.set_joining(node_id("b"), False, rig.now)
    effects = rig.run(comparing.INITIATOR_TIMEOUT_S + 0.05, alive="ab")
    assert sent(effects, BucketHashes, "b")


def test_a_fact_of_a_newcomer_spreads_once_to_every_link_that_has_not_brought_it():
    rig = Rig("a", "b", "c")
    rig.link("n")
    rig.facts("n", fact("n", ALIVE))
    rig.facts("a", fact("n", ALIVE))
    effects = rig.flush()
    assert facts_to(effects, "b") == facts_to(effects, "c") == [(key("n"), ALIVE, 0)]
    assert facts_to(effects, "a") == facts_to(effects, "n") == []
    rig.facts("b", fact("n", ALIVE))
    assert not sent(rig.flush(), StateUpdates)


def test_facts_of_one_turn_leave_in_one_frame():
    rig = Rig("a", "b")
    rig.know("x", "y")
    rig.facts("b", fact("x", ALIVE))
    rig.facts("b", fact("y", ALIVE))
    (frame,) = sent(rig.flush(), StateUpdates, "a")
    assert len(frame.updates) == 2


def test_of_many_accusations_of_one_member_four_are_passed_on():
    rig = Rig("a", "l")
    names = members(rig, "x", *(f"v{number}" for number in range(8)))[1:]
    rig.facts("a", *(fact("x", SUSPECT, signer=name) for name in names))
    assert len(facts_to(rig.flush(), "l")) == 4
    assert len(rig.table.get(key("x")).votes) == 8


def test_of_many_facts_the_first_leaves_at_once_and_the_others_together_a_little_later():
    rig = Rig("a", "l")
    names = members(rig, *(f"x{number}" for number in range(20)), "v")
    rig.run(1.0, alive=("a", "l"))
    effects = []
    for number, name in enumerate(names[:20]):
        effects += rig.facts("a", fact(name, SUSPECT, signer="v"))
        effects += rig.flush()
        if number == 0:
            assert facts_to(effects, "l") == [(key("x0"), SUSPECT, 0)]
        rig.now += 0.001
    assert len(sent(effects, StateUpdates, "l")) == 1
    later = rig.run(news.FLUSH_INTERVAL_S, alive=("a", "l"), step=0.01)
    assert len(sent(later, StateUpdates, "l")) == 1
    assert len(facts_to(later, "l")) == 19
    assert rig.swim.counters.late_ms == 0


def test_a_fact_that_waits_is_not_sent_to_peers_that_bring_it_meanwhile():
    rig = Rig("a", "b", "l")
    members(rig, "x", "y", "v")
    rig.facts("a", fact("x", SUSPECT, signer="v"))
    rig.flush()
    rig.facts("a", fact("y", SUSPECT, signer="v"))
    assert not sent(rig.flush(), StateUpdates, "b")
    rig.facts("b", fact("y", SUSPECT, signer="v"))
    later = rig.run(1.0, alive=("a", "b", "l"), step=0.01)
    assert facts_to(later, "b") == []
    assert facts_to(later, "l") == [(key("y"), SUSPECT, 0)]


def test_an_accusation_that_every_neighbour_brings_is_passed_on_once():
    rig = Rig("a", "b", "l")
    members(rig, "x", "v")
    accusation = fact("x", SUSPECT, signer="v")
    effects = []
    for bringer in ("a", "b", "a", "b"):
        effects += rig.facts(bringer, accusation)
        effects += rig.run(0.1, alive=("a", "b", "l"))
    assert facts_to(effects, "l") == [(key("x"), SUSPECT, 0)]
    assert rig.swim.counters.facts_relayed == 2


def test_a_refutation_leaves_at_once_and_takes_waiting_facts_along():
    rig = Rig("a", "l")
    members(rig, "x", "y", "v")
    rig.facts("a", fact("x", SUSPECT, signer="v"))
    rig.flush()
    rig.facts("a", fact("y", SUSPECT, signer="v"))
    rig.facts("a", fact("x", ALIVE, incarnation=1))
    assert set(facts_to(rig.flush(), "l")) == {(key("y"), SUSPECT, 0), (key("x"), ALIVE, 1)}


def test_a_nodes_own_refutation_leaves_at_once():
    rig = Rig("a", "l")
    members(rig, "x", "v")
    rig.facts("a", fact("x", SUSPECT, signer="v"))
    rig.flush()
    rig.facts("a", fact("m", SUSPECT, signer="v"))
    assert (key("m"), ALIVE, 1) in facts_to(rig.flush(), "l")


# --- on probes ------------------------------------------------------------------------------------

NOBODY = member_key(node_id("nobody"))


def test_a_fact_rides_three_times_the_logarithm_of_the_cluster():
    assert (retransmit_limit(1), retransmit_limit(7), retransmit_limit(1_000)) == (3, 9, 30)
    riding = Piggyback()
    riding.add(fact("a", ALIVE))
    rides = 0
    while riding.select(7, NOBODY):
        rides += 1
    assert rides == 9
    assert len(riding) == 0


def test_least_sent_facts_ride_first_and_the_newest_of_them():
    riding = Piggyback()
    for i in range(60):
        riding.add(fact(f"n{i}", ALIVE))
    first = riding.select(10, NOBODY)
    second = riding.select(10, NOBODY)
    assert first[0].subject == member_key(node_id("n59"))
    assert not {f.subject for f in first} & {f.subject for f in second}


def test_facts_about_the_receiver_ride_first_so_that_it_can_refute():
    riding = Piggyback()
    riding.add(fact("accused", SUSPECT, signer="b"))
    for i in range(60):
        riding.add(fact(f"n{i}", ALIVE))
    accused = member_key(node_id("accused"))
    for _ in range(3):
        assert riding.select(10, accused)[0].subject == accused


def test_a_probe_with_facts_stays_within_1100_bytes():
    riding = Piggyback()
    for i in range(200):
        riding.add(fact(f"n{i}", ALIVE, epoch=1 << 47, incarnation=1 << 47))
    facts = riding.select(100, NOBODY)
    assert len(facts) > 8
    assert len(wire.encode(Ping(bytes(8), facts))) <= 1_100


def test_accusations_stop_riding_when_the_accused_has_spoken():
    riding = Piggyback()
    riding.add(fact("a", SUSPECT, signer="b"))
    riding.add(fact("a", SUSPECT, signer="c"))
    riding.add(fact("a", ALIVE, incarnation=1))
    assert [f.state for f in riding.select(10, NOBODY)] == [ALIVE]


def test_at_most_256_facts_wait_and_the_oldest_leaves():
    riding = Piggyback()
    for i in range(PIGGYBACK_ENTRIES_MAX + 10):
        riding.add(fact(f"n{i}", ALIVE))
    assert len(riding) == PIGGYBACK_ENTRIES_MAX


def test_nothing_is_kept_of_facts_that_no_longer_ride():
    riding = Piggyback()
    rng = Random(1)
    names = [f"n{i}" for i in range(120)]
    for step in range(3_000):
        subject = rng.choice(names)
        if rng.random() < 0.5:
            riding.add(fact(subject, ALIVE, incarnation=step))
        else:
            riding.add(fact(subject, SUSPECT, signer=rng.choice([*names, "x", "y"])))
        if step % 5 == 0:
            riding.select(2, member_key(node_id(subject)))
        assert len(riding) <= PIGGYBACK_ENTRIES_MAX
        assert {(s, by) for s, signers in riding._signers.items() for by in signers} == set(
            riding._entries
        )
    assert len(riding) > 50
