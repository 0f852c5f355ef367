"""How often a node dials seeds and dead members."""

import itertools
from random import Random

from plumtree_quic.proto.effects import DialSeed
from plumtree_quic.proto.membership.seeds import (
    DEAD_BACKOFF_MAX_S,
    DEAD_BACKOFF_NON_NEIGHBOR_S,
    DEAD_INSTANCES_MAX,
    DEAD_TTL_S,
    KNOWN_PEERS_BURST,
    REDIRECT_BACKOFF_MAX_S,
    REDIRECTS_MAX,
    SEED_BACKOFF_JOINED_MAX_S,
    SEED_BACKOFF_MAX_S,
    Seeds,
)
from tests.rigs.membership import node_id


def seeds(*own, seed=1):
    return Seeds(own or ("me:1",), Random(seed))


def play(machine, until, now=0.0, fail=True):
    """Run timers up to `until`; every dial fails at once. Returns [(when, address)]."""
    dials = []
    while (deadline := machine.wake_at) is not None and deadline <= until:
        now = max(now, deadline)
        for effect in machine.advance(now):
            dials.append((now, effect.address))
            if fail:
                machine.on_failed(effect.address, now)
    return dials


def test_all_seeds_are_dialled_in_parallel_at_once():
    assert seeds().add(["a:1", "b:1"], 0.0) == [DialSeed("a:1"), DialSeed("b:1")]


def test_a_nodes_own_address_is_never_dialled():
    machine = seeds("me:1")
    assert machine.add(["me:1"], 0.0) == []
    assert machine.wake_at is None


def test_a_dead_seed_is_tried_for_ever_with_backoff_and_below_one_dial_a_second():
    machine = seeds()
    machine.add(["a:1"], 0.0)
    machine.on_failed("a:1", 0.0)
    times = [when for when, _ in play(machine, 3_600.0)]
    gaps = [b - a for a, b in itertools.pairwise(times)]
    assert len(times) > 100
    assert min(gaps) >= 1.0
    assert max(gaps) <= SEED_BACKOFF_MAX_S
    assert max(gaps[:3]) < max(gaps)


def test_a_dial_without_a_result_is_repeated():
    machine = seeds()
    machine.add(["a:1"], 0.0)
    assert play(machine, 31.0, fail=False) == [(30.0, "a:1")]


def test_a_seed_that_answered_rests():
    machine = seeds()
    machine.add(["a:1"], 0.0)
    machine.on_connected("a:1", 0.1)
    machine.member_alive(node_id("a"), ("a:1",))
    assert machine.count_reached(["a:1", "b:1"]) == 1
    assert play(machine, 3_600.0) == []


def test_a_seed_is_counted_once_however_often_it_answers():
    machine = seeds()
    machine.add(["a:1"], 0.0)
    machine.on_connected("a:1", 0.1)
    machine.on_connected("a:1", 0.2)
    assert machine.count_reached(["a:1", "b:1"]) == 1


def test_a_seed_at_a_living_members_address_is_reached_without_a_dial():
    machine = seeds()
    machine.member_alive(node_id("a"), ("a:1",))
    assert machine.count_reached(["a:1", "b:1"]) == 1
    assert machine.add(["a:1", "b:1"], 0.0) == [DialSeed("b:1")]


def test_a_live_member_counts_as_greeted_unless_its_last_handshake_was_rejected():
    machine, addresses = seeds(), ["silent:1", "pending:1", "rejects:1"]
    machine.add(addresses, 0.0)
    machine.on_failed("silent:1", 0.1)
    machine.on_rejected("rejects:1")
    for address in addresses:
        machine.member_alive(node_id(address[:-2]), (address,))
    assert machine.count_reached(addresses) == 3
    assert machine.count_accepted([*addresses, "own:1"]) == 2
    assert [each.address for each in machine.add(addresses, 0.3)] == ["rejects:1"]
    assert machine.count_accepted(addresses) == 2
    machine.link_up(node_id("rejects"))
    assert machine.count_accepted(addresses) == 3


def test_a_seed_is_tried_again_when_the_member_at_its_address_is_gone():
    machine = seeds()
    machine.add(["a:1"], 0.0)
    machine.on_connected("a:1", 0.1)
    machine.member_alive(node_id("a"), ("a:1",))
    machine.member_alive(node_id("b"), ("b:1",))
    machine.member_left(node_id("a"), 10.0)
    assert play(machine, 13.0, now=10.0)[0][1] == "a:1"


def test_a_seed_that_is_a_name_rests_until_the_node_is_alone():
    machine = seeds()
    machine.add(["seed.example:1"], 0.0)
    machine.on_connected("seed.example:1", 0.1)
    machine.member_alive(node_id("a"), ("10.0.0.1:1",))
    machine.member_alive(node_id("b"), ("10.0.0.2:1",))
    machine.member_left(node_id("a"), 10.0)
    assert play(machine, 100.0) == []
    machine.member_left(node_id("b"), 100.0)
    assert play(machine, 103.0, now=100.0)[0][1] == "seed.example:1"


def test_a_seed_that_is_a_name_is_looked_up_again_at_least_every_five_minutes():
    machine = seeds()
    machine.add(["seed.example:1"], 0.0)
    machine.on_connected("seed.example:1", 0.1)
    machine.member_alive(node_id("a"), ("10.0.0.1:1",))
    now = 0.1
    for _ in range(20):
        effects = []
        while not effects:
            due = machine.wake_at
            effects = machine.advance(due)
        assert effects == [DialSeed("seed.example:1")]
        assert 149.0 < due - now <= SEED_BACKOFF_JOINED_MAX_S
        machine.on_connected("seed.example:1", due)
        now = due


def test_a_seed_that_is_down_is_tried_less_often_by_each_member_of_a_large_cluster_yet_for_ever():
    machine = seeds()
    machine.add(["a:1"], 0.0)
    for number in range(100):
        machine.member_alive(node_id(f"n{number}"), (f"n{number}:1",))
    machine.on_failed("a:1", 0.0)
    times = [when for when, _ in play(machine, 36_000.0)]
    gaps = [b - a for a, b in itertools.pairwise(times)]
    assert SEED_BACKOFF_MAX_S < max(gaps) <= SEED_BACKOFF_JOINED_MAX_S
    assert times[-1] > 36_000.0 - SEED_BACKOFF_JOINED_MAX_S


def test_forty_dead_seeds_and_as_many_dead_members_cost_one_dial_a_second_and_none_starves():
    machine = seeds()
    for i in range(40):
        machine.member_alive(node_id(f"n{i}"), (f"n{i}:1",))
        machine.member_dead(node_id(f"n{i}"), 0.0)
    machine.add([f"s{i}:1" for i in range(40)], 0.0)
    for i in range(40):
        machine.on_failed(f"s{i}:1", 0.0)
    dials = play(machine, 300.0)
    assert all(b - a > 0.999 for (a, _), (b, _) in itertools.pairwise(dials))
    assert len({address for _, address in dials}) == 80


def test_a_node_that_would_be_no_neighbour_of_a_dead_member_looks_for_it_once_an_hour():
    machine = Seeds(("me:1",), Random(1), None, lambda each: each == node_id("near"))
    for name in ("near", "far"):
        machine.member_alive(node_id(name), (f"{name}:1",))
        machine.member_dead(node_id(name), 0.0)
    dials = play(machine, 10 * DEAD_BACKOFF_NON_NEIGHBOR_S)
    far = [when for when, address in dials if address == "far:1"]
    assert 10 <= len(far) <= 21
    assert len(dials) - len(far) > 100


def test_after_a_restart_a_node_dials_former_members_a_few_at_once_then_one_a_second():
    machine = seeds()
    peers = [(node_id(f"n{i}"), (f"n{i}:1",)) for i in range(20)]
    at_once = machine.add_known_peers(peers, 0.0)
    assert len(at_once) == KNOWN_PEERS_BURST
    dials = play(machine, 19.0)
    assert all(b - a > 0.999 for (a, _), (b, _) in itertools.pairwise(dials))
    tried = {effect.address for effect in at_once} | {address for _, address in dials}
    assert len(tried) >= 15
    assert at_once != seeds(seed=2).add_known_peers(peers, 0.0)


def test_a_node_does_not_look_for_a_former_member_that_lives_or_has_left():
    machine = seeds("me:1")
    machine.member_alive(node_id("known"), ("k:1",))
    peers = [(node_id(name), (f"{name}:1",)) for name in ("known", "a", "b", "me", "nowhere")]
    peers[-1] = (node_id("nowhere"), ())
    dials = machine.add_known_peers(peers, 0.0)
    assert {each.address for each in dials} <= {"a:1", "b:1"}
    machine.member_alive(node_id("a"), ("a:2",))
    machine.member_left(node_id("b"), 0.1)
    assert play(machine, 3_600.0) == []


def test_a_dead_member_is_tried_again_with_backoff_up_to_five_minutes():
    machine = seeds()
    machine.member_alive(node_id("a"), ("a:1",))
    machine.member_dead(node_id("a"), 0.0)
    times = [when for when, _ in play(machine, 7_200.0)]
    gaps = [b - a for a, b in itertools.pairwise(times)]
    assert times[0] <= 5.0
    assert max(gaps) <= DEAD_BACKOFF_MAX_S
    assert min(gaps[10:]) >= DEAD_BACKOFF_MAX_S / 2


def test_a_dead_member_is_tried_at_all_its_addresses_in_turn():
    machine = seeds()
    machine.member_alive(node_id("a"), ("a:1", "a:2"))
    machine.member_dead(node_id("a"), 0.0)
    assert [where for _, where in play(machine, 120.0)][:3] == ["a:1", "a:2", "a:1"]


def test_a_member_that_left_or_came_back_is_not_looked_for():
    machine = seeds()
    for name in ("a", "b"):
        machine.member_alive(node_id(name), (f"{name}:1",))
    machine.member_left(node_id("a"), 1.0)
    machine.member_dead(node_id("b"), 1.0)
    machine.member_alive(node_id("b"), ("b:2",))
    assert play(machine, 3_600.0) == []


def test_an_address_that_another_member_took_is_not_dialled_for_the_dead_one():
    machine = seeds()
    machine.member_alive(node_id("a"), ("a:1",))
    machine.member_dead(node_id("a"), 0.0)
    machine.member_alive(node_id("b"), ("a:1",))
    assert play(machine, 3_600.0) == []


def test_dead_members_are_forgotten_after_a_day():
    machine = seeds()
    machine.member_alive(node_id("a"), ("a:1",))
    machine.member_dead(node_id("a"), 0.0)
    times = [when for when, _ in play(machine, 3 * DEAD_TTL_S)]
    assert max(times) <= DEAD_TTL_S + DEAD_BACKOFF_MAX_S
    assert machine.wake_at is None


def kill(machine, *names):
    for name in names:
        machine.member_alive(node_id(name), (f"{name}:1",))
    for name in names:
        machine.member_dead(node_id(name), 0.0)


def test_of_the_dead_instances_of_one_identity_eight_are_looked_for():
    machine = seeds()
    kill(machine, "api", "db", *(f"api#{number}" for number in range(100)), "web#1")
    found = {address for _, address in play(machine, 900.0)}
    assert len(found) == DEAD_INSTANCES_MAX + 3
    assert found > {"api:1", "db:1", "web#1:1"}


def test_nodes_remember_different_dead_instances():
    found = set()
    for seed in range(20):
        machine = seeds(seed=seed)
        kill(machine, *(f"api#{number}" for number in range(30)))
        found |= {address for _, address in play(machine, 900.0)}
    assert len(found) > 25


def test_a_dead_instance_that_comes_back_leaves_room_for_another_one():
    machine = seeds()
    kill(machine, *(f"api#{number}" for number in range(DEAD_INSTANCES_MAX)))
    machine.member_alive(node_id("api#0"), ("api#0:1",))
    machine.member_left(node_id("api#1"), 0.0)
    kill(machine, "api#8", "api#9")
    found = {address for _, address in play(machine, 900.0)}
    assert found == {f"api#{number}:1" for number in range(2, 10)}


def test_a_seed_that_rejected_the_certificate_is_not_dialled_for_30_s():
    for seed in range(20):
        machine = seeds(seed=seed)
        machine.add(["a:1"], 0.0)
        machine.on_failed("a:1", 1.0, 30.0)
        dials = play(machine, 300.0, now=1.0, fail=False)
        assert dials[0][0] >= 31.0


# --- turned away --------------------------------------------------------------------------------


def test_a_joiner_that_was_turned_away_tries_all_addresses_ever_more_rarely():
    machine = seeds()
    machine.member_alive(node_id("s"), ("s:1",))
    machine.on_shed("s:1", ("a:1", "b:1", "me:1"), 0.0)
    dials = play(machine, 120.0)
    assert {address for _, address in dials[:4]} == {"s:1", "a:1", "b:1"}
    gaps = [b - a for (a, _), (b, _) in itertools.pairwise(dials)]
    assert min(gaps) >= 0.1
    assert REDIRECT_BACKOFF_MAX_S - 1 < max(gaps) <= REDIRECT_BACKOFF_MAX_S
    machine.on_joined()
    assert play(machine, 240.0, now=120.0) == []


def test_a_joiner_keeps_few_of_the_addresses_it_is_told_and_tries_its_own_as_often():
    machine = seeds()
    machine.on_shed("s:1", [f"n0-{each}:1" for each in range(16)], 0.0)
    for number in range(1, 20):
        told = [f"n{number}-{each}:1" for each in range(16)]
        machine.on_shed("n0-0:1", told, 0.0)
    machine.on_shed("t:1", ("n20-0:1",), 0.0)
    dials = [address for _, address in play(machine, 2_000.0)]
    assert len(set(dials)) == REDIRECTS_MAX + 2
    ours = [at for at, address in enumerate(dials) if address in ("s:1", "t:1")]
    assert {b - a for a, b in itertools.pairwise(ours)} == {2}
    assert set(dials[:8]) >= {"s:1", "t:1"}


def test_a_joiner_keeps_few_of_the_seeds_that_turned_it_away():
    machine = seeds()
    for number in range(2 * REDIRECTS_MAX):
        machine.on_shed(f"s{number}:1", (), 0.0)
    assert len({address for _, address in play(machine, 2_000.0)}) == REDIRECTS_MAX


def test_a_seed_that_names_only_the_joiner_itself_is_tried_again():
    machine = seeds()
    machine.on_shed("s:1", ("me:1",), 0.0)
    assert {address for _, address in play(machine, 10.0)} == {"s:1"}
