"""State updates are relayed once, promptly and in batches, or piggybacked on probes."""

from random import Random

import pytest

from plumtree_quic import wire
from plumtree_quic.ids import member_key
from plumtree_quic.messages.membership import BucketHashes, Ping, Records, StateUpdates
from plumtree_quic.proto.membership import dissemination, push_pull
from plumtree_quic.proto.membership.dissemination import (
    MAX_PIGGYBACK_ENTRIES,
    Piggyback,
    retransmit_limit,
)
from tests.rigs.membership import node_id, record, state_update
from tests.rigs.swim import ALIVE, SUSPECT, Rig, key, members, sent, updates_to


def test_first_join_is_relayed_immediately_and_later_ones_are_batched():
    rig = Rig("a", "b")
    rig.introduce("x", "y", "z")
    rig.updates("a", state_update("x", ALIVE))
    assert updates_to(rig.flush(), "b") == [(key("x"), ALIVE, 0)]
    rig.updates("a", state_update("y", ALIVE))
    assert not sent(rig.flush(), StateUpdates)
    rig.updates("a", state_update("z", ALIVE))
    assert not sent(rig.flush(), StateUpdates)
    assert rig.swim.wake_at == rig.now + dissemination.FLUSH_INTERVAL_S
    effects = rig.run(dissemination.FLUSH_INTERVAL_S, alive="ab", step=0.01)
    (frame,) = sent(effects, StateUpdates, "b")
    assert [one.target for one in frame.updates] == [key("y"), key("z")]


def test_join_link_gets_no_updates_and_catches_up_by_push_pull():
    rig = Rig("a", "b")
    rig.introduce("x")
    rig.swim.set_join_only(node_id("b"), True, rig.now)
    rig.updates("a", state_update("x", ALIVE))
    assert not sent(rig.flush(), StateUpdates, "b")
    rig.swim.set_join_only(node_id("b"), False, rig.now)
    effects = rig.run(push_pull.INITIATOR_TIMEOUT_S + 0.05, alive="ab")
    assert sent(effects, BucketHashes, "b")


def test_update_is_relayed_once_to_links_that_have_not_sent_it():
    rig = Rig("a", "b", "c")
    rig.link("n")
    rig.updates("n", state_update("n", ALIVE))
    rig.updates("a", state_update("n", ALIVE))
    effects = rig.flush()
    assert updates_to(effects, "b") == updates_to(effects, "c") == [(key("n"), ALIVE, 0)]
    assert updates_to(effects, "a") == updates_to(effects, "n") == []
    rig.updates("b", state_update("n", ALIVE))
    assert not sent(rig.flush(), StateUpdates)


def test_join_is_not_relayed_to_links_that_sent_it_while_its_record_was_pending():
    rig = Rig("a", "b", "c", "d")
    for peer in "abc":
        rig.updates(peer, state_update("n", ALIVE))
        assert not sent(rig.flush(), StateUpdates)
    rig.receive("a", Records((record("n"),), (state_update("n", ALIVE),)))
    effects = rig.flush()
    assert len(sent(effects, StateUpdates)) == 1
    assert updates_to(effects, "d") == [(key("n"), ALIVE, 0)]


def test_link_that_sent_an_older_update_while_the_record_was_pending_gets_the_newer_one():
    rig = Rig("a", "b")
    rig.updates("a", state_update("n", ALIVE))
    rig.updates("b", state_update("n", ALIVE, incarnation=1))
    rig.flush()
    rig.receive("a", Records((record("n"),)))
    effects = rig.flush()
    assert updates_to(effects, "a") == [(key("n"), ALIVE, 1)]
    assert updates_to(effects, "b") == []


def test_updates_from_one_turn_share_a_frame():
    rig = Rig("a", "b")
    rig.introduce("x", "y")
    rig.updates("b", state_update("x", ALIVE))
    rig.updates("b", state_update("y", ALIVE))
    (frame,) = sent(rig.flush(), StateUpdates, "a")
    assert len(frame.updates) == 2


def test_at_most_four_suspicions_of_one_member_are_relayed():
    rig = Rig("a", "l")
    names = members(rig, "x", *(f"v{number}" for number in range(8)))[1:]
    rig.updates("a", *(state_update("x", SUSPECT, signer=name) for name in names))
    assert len(updates_to(rig.flush(), "l")) == 4
    assert len(rig.table.get(key("x")).votes) == 8


def test_first_suspicion_is_relayed_immediately_and_later_ones_batched():
    rig = Rig("a", "l")
    names = members(rig, *(f"x{number}" for number in range(20)), "v")
    rig.run(1.0, alive=("a", "l"))
    effects = []
    for number, name in enumerate(names[:20]):
        effects += rig.updates("a", state_update(name, SUSPECT, signer="v"))
        effects += rig.flush()
        if number == 0:
            assert updates_to(effects, "l") == [(key("x0"), SUSPECT, 0)]
        rig.now += 0.001
    assert len(sent(effects, StateUpdates, "l")) == 1
    later = rig.run(dissemination.FLUSH_INTERVAL_S, alive=("a", "l"), step=0.01)
    assert len(sent(later, StateUpdates, "l")) == 1
    assert len(updates_to(later, "l")) == 19
    assert rig.swim.counters.late_ms == 0


def test_pending_update_is_not_sent_to_a_peer_that_sends_it_first():
    rig = Rig("a", "b", "l")
    members(rig, "x", "y", "v")
    rig.updates("a", state_update("x", SUSPECT, signer="v"))
    rig.flush()
    rig.updates("a", state_update("y", SUSPECT, signer="v"))
    assert not sent(rig.flush(), StateUpdates, "b")
    rig.updates("b", state_update("y", SUSPECT, signer="v"))
    later = rig.run(1.0, alive=("a", "b", "l"), step=0.01)
    assert updates_to(later, "b") == []
    assert updates_to(later, "l") == [(key("y"), SUSPECT, 0)]


def test_suspicion_received_from_every_neighbor_is_relayed_once():
    rig = Rig("a", "b", "l")
    members(rig, "x", "v")
    suspicion = state_update("x", SUSPECT, signer="v")
    effects = []
    for sender in ("a", "b", "a", "b"):
        effects += rig.updates(sender, suspicion)
        effects += rig.run(0.1, alive=("a", "b", "l"))
    assert updates_to(effects, "l") == [(key("x"), SUSPECT, 0)]
    assert rig.swim.counters.facts_relayed == 2


def test_refutation_is_relayed_immediately_with_pending_updates():
    rig = Rig("a", "l")
    members(rig, "x", "y", "v")
    rig.updates("a", state_update("x", SUSPECT, signer="v"))
    rig.flush()
    rig.updates("a", state_update("y", SUSPECT, signer="v"))
    rig.updates("a", state_update("x", ALIVE, incarnation=1))
    assert set(updates_to(rig.flush(), "l")) == {(key("y"), SUSPECT, 0), (key("x"), ALIVE, 1)}


def test_own_refutation_is_sent_immediately():
    rig = Rig("a", "l")
    members(rig, "x", "v")
    rig.updates("a", state_update("x", SUSPECT, signer="v"))
    rig.flush()
    rig.updates("a", state_update("m", SUSPECT, signer="v"))
    assert (key("m"), ALIVE, 1) in updates_to(rig.flush(), "l")


# --- piggybacking ---------------------------------------------------------------------------------

UNRELATED = member_key(node_id("unknown"))


def test_update_is_piggybacked_three_times_log_n():
    assert (retransmit_limit(1), retransmit_limit(7), retransmit_limit(1_000)) == (3, 9, 30)
    queue = Piggyback()
    queue.add(state_update("a", ALIVE, incarnation=1))
    sends = 0
    while queue.select(7, UNRELATED):
        sends += 1
    assert sends == 9
    assert len(queue) == 0


def test_least_sent_then_newest_updates_are_piggybacked_first():
    queue = Piggyback()
    for i in range(60):
        queue.add(state_update(f"n{i}", ALIVE, incarnation=1))
    first = queue.select(10, UNRELATED)
    second = queue.select(10, UNRELATED)
    assert first[0].target == member_key(node_id("n59"))
    assert not {f.target for f in first} & {f.target for f in second}


def test_updates_about_the_receiver_are_piggybacked_first():
    queue = Piggyback()
    queue.add(state_update("suspect", SUSPECT, signer="b"))
    for i in range(60):
        queue.add(state_update(f"n{i}", ALIVE, incarnation=1))
    suspect = member_key(node_id("suspect"))
    for _ in range(3):
        assert queue.select(10, suspect)[0].target == suspect


def test_probe_with_updates_fits_in_1100_bytes():
    queue = Piggyback()
    for i in range(200):
        queue.add(state_update(f"n{i}", ALIVE, epoch=1 << 47, incarnation=1 << 47))
    updates = queue.select(100, UNRELATED)
    assert len(updates) > 8
    assert len(wire.encode(Ping(bytes(8), updates))) <= 1_100


def test_refutation_removes_piggybacked_suspicions():
    queue = Piggyback()
    queue.add(state_update("a", SUSPECT, signer="b"))
    queue.add(state_update("a", SUSPECT, signer="c"))
    queue.add(state_update("a", ALIVE, incarnation=1))
    assert [f.state for f in queue.select(10, UNRELATED)] == [ALIVE]


def test_suspicion_removes_the_piggybacked_update_of_its_target():
    queue = Piggyback()
    queue.add(state_update("a", ALIVE, incarnation=1))
    queue.add(state_update("a", SUSPECT, signer="b", incarnation=1))
    assert [f.state for f in queue.select(10, UNRELATED)] == [SUSPECT]


def test_join_is_not_piggybacked_but_removes_suspicions_of_the_previous_epoch():
    queue = Piggyback()
    queue.add(state_update("a", SUSPECT, signer="b"))
    queue.add(state_update("a", ALIVE, epoch=2))
    assert len(queue) == 0


def test_piggyback_queue_holds_at_most_256_updates():
    queue = Piggyback()
    for i in range(MAX_PIGGYBACK_ENTRIES + 10):
        queue.add(state_update(f"n{i}", ALIVE, incarnation=1))
    assert len(queue) == MAX_PIGGYBACK_ENTRIES


@pytest.mark.slow
def test_removed_updates_leave_no_index_entries():
    queue = Piggyback()
    rng = Random(1)
    names = [f"n{i}" for i in range(120)]
    for step in range(1_500):
        subject = rng.choice(names)
        if rng.random() < 0.5:
            queue.add(state_update(subject, ALIVE, incarnation=step))
        else:
            queue.add(state_update(subject, SUSPECT, signer=rng.choice([*names, "x", "y"])))
        if step % 5 == 0:
            queue.select(2, member_key(node_id(subject)))
        assert len(queue) <= MAX_PIGGYBACK_ENTRIES
        assert {(s, by) for s, signers in queue._signers.items() for by in signers} == set(
            queue._entries
        )
    assert len(queue) > 50
