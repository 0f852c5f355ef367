"""When and how often a node dials seeds and dead members."""

import itertools
from math import inf
from random import Random

import pytest

from plumtree_quic.proto.effects import DialSeed
from plumtree_quic.proto.membership.seeds import (
    DEAD_BACKOFF_NON_NEIGHBOR_S,
    DEAD_TTL_S,
    KNOWN_PEERS_BURST,
    MAX_DEAD_BACKOFF_S,
    MAX_DEAD_INSTANCES,
    MAX_JOINED_BACKOFF_S,
    MAX_REDIRECT_BACKOFF_S,
    MAX_REDIRECTS,
    MAX_SEED_BACKOFF_S,
    SeedSchedule,
)
from tests.rigs.membership import node_id


def seeds(*own, seed=1):
    return SeedSchedule(own or ("me:1",), Random(seed))


def run_timers(dialer, until, now=0.0, fail=True):
    """Fire timers up to `until` and return [(time, address)]. With `fail`, each dial fails."""
    dials = []
    while (deadline := dialer.wake_at) <= until:
        now = max(now, deadline)
        for effect in dialer.advance(now):
            dials.append((now, effect.address))
            if fail:
                dialer.on_failed(effect.address, now)
    return dials


def test_all_seeds_are_dialed_immediately():
    assert seeds().add(["a:1", "b:1"], 0.0) == [DialSeed("a:1"), DialSeed("b:1")]


def test_own_address_is_never_dialed():
    dialer = seeds("me:1")
    assert dialer.add(["me:1"], 0.0) == []
    assert dialer.wake_at == inf


def test_dead_seed_is_retried_forever_with_backoff():
    dialer = seeds()
    dialer.add(["a:1"], 0.0)
    dialer.on_failed("a:1", 0.0)
    times = [when for when, _ in run_timers(dialer, 3_600.0)]
    gaps = [b - a for a, b in itertools.pairwise(times)]
    assert len(times) > 100
    assert min(gaps) >= 1.0
    assert max(gaps) <= MAX_SEED_BACKOFF_S
    assert max(gaps[:3]) < max(gaps)


def test_dial_without_a_result_is_retried():
    dialer = seeds()
    dialer.add(["a:1"], 0.0)
    assert run_timers(dialer, 31.0, fail=False) == [(30.0, "a:1")]


def test_connected_seed_is_not_redialed():
    dialer = seeds()
    dialer.add(["a:1"], 0.0)
    dialer.on_connected("a:1", 0.1)
    dialer.on_member_alive(node_id("a"), ("a:1",))
    assert dialer.count_reached(["a:1", "b:1"]) == 1
    assert run_timers(dialer, 3_600.0) == []


def test_seed_is_counted_once_however_often_it_connects():
    dialer = seeds()
    dialer.add(["a:1"], 0.0)
    dialer.on_connected("a:1", 0.1)
    dialer.on_connected("a:1", 0.2)
    assert dialer.count_reached(["a:1", "b:1"]) == 1


def test_seed_at_a_live_members_address_is_reached_without_a_dial():
    dialer = seeds()
    dialer.on_member_alive(node_id("a"), ("a:1",))
    assert dialer.count_reached(["a:1", "b:1"]) == 1
    assert dialer.add(["a:1", "b:1"], 0.0) == [DialSeed("b:1")]


def test_live_member_counts_as_accepted_unless_its_handshake_was_rejected():
    dialer, addresses = seeds(), ["silent:1", "pending:1", "rejects:1"]
    dialer.add(addresses, 0.0)
    dialer.on_failed("silent:1", 0.1)
    dialer.on_rejected("rejects:1")
    for address in addresses:
        dialer.on_member_alive(node_id(address[:-2]), (address,))
    assert dialer.count_reached(addresses) == 3
    assert dialer.count_accepted([*addresses, "own:1"]) == 2
    assert [each.address for each in dialer.add(addresses, 0.3)] == ["rejects:1"]
    assert dialer.count_accepted(addresses) == 2
    dialer.link_up(node_id("rejects"))
    assert dialer.count_accepted(addresses) == 3


def test_seed_is_redialed_when_the_member_at_its_address_leaves():
    dialer = seeds()
    dialer.add(["a:1"], 0.0)
    dialer.on_connected("a:1", 0.1)
    dialer.on_member_alive(node_id("a"), ("a:1",))
    dialer.on_member_alive(node_id("b"), ("b:1",))
    dialer.on_member_left(node_id("a"), 10.0)
    assert run_timers(dialer, 13.0, now=10.0)[0][1] == "a:1"


def test_hostname_seed_is_redialed_early_once_the_node_is_alone():
    dialer = seeds()
    dialer.add(["seed.example:1"], 0.0)
    dialer.on_connected("seed.example:1", 0.1)
    dialer.on_member_alive(node_id("a"), ("10.0.0.1:1",))
    dialer.on_member_alive(node_id("b"), ("10.0.0.2:1",))
    dialer.on_member_left(node_id("a"), 10.0)
    assert run_timers(dialer, 100.0) == []
    dialer.on_member_left(node_id("b"), 100.0)
    assert run_timers(dialer, 103.0, now=100.0)[0][1] == "seed.example:1"


def joined_through_a_name(members, seed=1, peer=None, resolved=("n0:1",)):
    dialer = seeds(seed=seed)
    dialer.add(["seed.example:1"], 0.0)
    dialer.on_resolved("seed.example:1", resolved)
    dialer.on_connected("seed.example:1", 0.0, peer)
    for number in range(members):
        dialer.on_member_alive(node_id(f"n{number}"), (f"n{number}:1",))
    return dialer


@pytest.mark.parametrize("event", ["on_member_left", "on_member_dead", "on_member_suspect"])
@pytest.mark.parametrize("known_by", [{}, {"peer": node_id("n0"), "resolved": ("nat:1",)}])
def test_hostname_seed_is_resolved_early_only_if_its_own_member_goes(known_by, event):
    dialer = joined_through_a_name(3, **known_by)
    getattr(dialer, event)(node_id("n1"), 0.0)
    assert "seed.example:1" not in {address for _, address in run_timers(dialer, 100.0)}
    getattr(dialer, event)(node_id("n0"), 100.0)
    assert "seed.example:1" in {address for _, address in run_timers(dialer, 103.0)}


def test_response_of_the_process_that_left_does_not_end_the_search():
    dialer = joined_through_a_name(3)
    dialer.on_member_left(node_id("n0"), 0.0)
    dialer.on_connected("seed.example:1", 2.0, node_id("n0"))
    assert run_timers(dialer, 10.0)


def test_lost_seed_is_retried_every_8_s_in_a_small_cluster():
    dialer = joined_through_a_name(3)
    dialer.on_member_left(node_id("n0"), 0.0)
    times = [when for when, _ in run_timers(dialer, 3_600.0)]
    assert max(b - a for a, b in itertools.pairwise([0.0, *times, 3_600.0])) <= 8.0


def test_large_cluster_spreads_and_limits_its_lookups_of_a_lost_seed():
    first_times = []
    for seed in range(20):
        dialer = joined_through_a_name(1_000, seed)
        dialer.on_member_left(node_id("n0"), 0.0)
        times = [when for when, _ in run_timers(dialer, 300.0)]
        assert len(times) <= 13
        first_times.append(times[0])
    assert min(first_times) < 3.0
    assert 8.0 < max(first_times) <= 10.0


def test_hostname_seed_is_resolved_at_least_every_five_minutes():
    dialer = seeds()
    dialer.add(["seed.example:1"], 0.0)
    dialer.on_connected("seed.example:1", 0.1)
    dialer.on_member_alive(node_id("a"), ("10.0.0.1:1",))
    now = 0.1
    for _ in range(20):
        effects = []
        while not effects:
            due = dialer.wake_at
            effects = dialer.advance(due)
        assert effects == [DialSeed("seed.example:1")]
        assert 149.0 < due - now <= MAX_JOINED_BACKOFF_S
        dialer.on_connected("seed.example:1", due)
        now = due


def test_dead_seed_is_retried_less_often_in_a_large_cluster():
    dialer = seeds()
    dialer.add(["a:1"], 0.0)
    for number in range(100):
        dialer.on_member_alive(node_id(f"n{number}"), (f"n{number}:1",))
    dialer.on_failed("a:1", 0.0)
    times = [when for when, _ in run_timers(dialer, 36_000.0)]
    gaps = [b - a for a, b in itertools.pairwise(times)]
    assert MAX_SEED_BACKOFF_S < max(gaps) <= MAX_JOINED_BACKOFF_S
    assert times[-1] > 36_000.0 - MAX_JOINED_BACKOFF_S


def test_many_dead_targets_share_one_dial_per_second_without_starvation():
    dialer = seeds()
    for i in range(40):
        dialer.on_member_alive(node_id(f"n{i}"), (f"n{i}:1",))
        dialer.on_member_dead(node_id(f"n{i}"), 0.0)
    dialer.add([f"s{i}:1" for i in range(40)], 0.0)
    for i in range(40):
        dialer.on_failed(f"s{i}:1", 0.0)
    dials = run_timers(dialer, 300.0)
    assert all(b - a > 0.999 for (a, _), (b, _) in itertools.pairwise(dials))
    assert len({address for _, address in dials}) == 80


def test_dead_non_neighbor_is_redialed_once_an_hour():
    dialer = SeedSchedule(("me:1",), Random(1), None, lambda each: each == node_id("near"))
    for name in ("near", "far"):
        dialer.on_member_alive(node_id(name), (f"{name}:1",))
        dialer.on_member_dead(node_id(name), 0.0)
    dials = run_timers(dialer, 10 * DEAD_BACKOFF_NON_NEIGHBOR_S)
    far = [when for when, address in dials if address == "far:1"]
    assert 10 <= len(far) <= 21
    assert len(dials) - len(far) > 100


def test_known_peers_are_dialed_in_a_burst_then_one_per_second():
    dialer = seeds()
    peers = [(node_id(f"n{i}"), (f"n{i}:1",)) for i in range(20)]
    burst = dialer.add_known_peers(peers, 0.0)
    assert len(burst) == KNOWN_PEERS_BURST
    dials = run_timers(dialer, 19.0)
    assert all(b - a > 0.999 for (a, _), (b, _) in itertools.pairwise(dials))
    tried = {effect.address for effect in burst} | {address for _, address in dials}
    assert len(tried) >= 15
    assert burst != seeds(seed=2).add_known_peers(peers, 0.0)


def test_known_peer_that_is_alive_or_left_is_not_dialed():
    dialer = seeds("me:1")
    dialer.on_member_alive(node_id("known"), ("k:1",))
    peers = [(node_id(name), (f"{name}:1",)) for name in ("known", "a", "b", "me", "nowhere")]
    peers[-1] = (node_id("nowhere"), ())
    dials = dialer.add_known_peers(peers, 0.0)
    assert {each.address for each in dials} <= {"a:1", "b:1"}
    dialer.on_member_alive(node_id("a"), ("a:2",))
    dialer.on_member_left(node_id("b"), 0.1)
    assert run_timers(dialer, 3_600.0) == []


def test_dead_member_is_redialed_with_backoff_up_to_five_minutes():
    dialer = seeds()
    dialer.on_member_alive(node_id("a"), ("a:1",))
    dialer.on_member_dead(node_id("a"), 0.0)
    times = [when for when, _ in run_timers(dialer, 7_200.0)]
    gaps = [b - a for a, b in itertools.pairwise(times)]
    assert times[0] <= 5.0
    assert max(gaps) <= MAX_DEAD_BACKOFF_S
    assert min(gaps[10:]) >= MAX_DEAD_BACKOFF_S / 2


@pytest.mark.parametrize("ttl_s", [30.0, 120.0, 3_600.0])
def test_dead_member_is_redialed_more_often_as_the_cache_ttl_runs_out(ttl_s):
    dialer = SeedSchedule(("me:1",), Random(1), cache_ttl_s=ttl_s)
    dialer.on_member_alive(node_id("a"), ("a:1",))
    dialer.on_member_dead(node_id("a"), 0.0)
    times = [when for when, _ in run_timers(dialer, ttl_s + 3_600.0)]
    gaps = [(a, b - a) for a, b in itertools.pairwise(times)]
    assert all(gap <= max(3.0, (ttl_s - at) / 8) for at, gap in gaps if at < ttl_s)
    assert all(gap >= MAX_DEAD_BACKOFF_S / 2 for at, gap in gaps if at > ttl_s + 600.0)


def test_dead_member_is_dialed_at_its_addresses_round_robin():
    dialer = seeds()
    dialer.on_member_alive(node_id("a"), ("a:1", "a:2"))
    dialer.on_member_dead(node_id("a"), 0.0)
    assert [where for _, where in run_timers(dialer, 120.0)][:3] == ["a:1", "a:2", "a:1"]


def test_member_that_left_or_recovered_is_not_redialed():
    dialer = seeds()
    for name in ("a", "b"):
        dialer.on_member_alive(node_id(name), (f"{name}:1",))
    dialer.on_member_left(node_id("a"), 1.0)
    dialer.on_member_dead(node_id("b"), 1.0)
    dialer.on_member_alive(node_id("b"), ("b:2",))
    assert run_timers(dialer, 3_600.0) == []


def test_address_reused_by_another_member_is_not_redialed():
    dialer = seeds()
    dialer.on_member_alive(node_id("a"), ("a:1",))
    dialer.on_member_dead(node_id("a"), 0.0)
    dialer.on_member_alive(node_id("b"), ("a:1",))
    assert run_timers(dialer, 3_600.0) == []


def test_dead_members_expire_after_a_day():
    dialer = seeds()
    dialer.on_member_alive(node_id("a"), ("a:1",))
    dialer.on_member_dead(node_id("a"), 0.0)
    times = [when for when, _ in run_timers(dialer, 3 * DEAD_TTL_S)]
    assert max(times) <= DEAD_TTL_S + MAX_DEAD_BACKOFF_S
    assert dialer.wake_at == inf


def kill(dialer, *names):
    for name in names:
        dialer.on_member_alive(node_id(name), (f"{name}:1",))
    for name in names:
        dialer.on_member_dead(node_id(name), 0.0)


def test_at_most_eight_dead_instances_per_identity_are_redialed():
    dialer = seeds()
    kill(dialer, "api", "db", *(f"api#{number}" for number in range(100)), "web#1")
    found = {address for _, address in run_timers(dialer, 900.0)}
    assert len(found) == MAX_DEAD_INSTANCES + 3
    assert found > {"api:1", "db:1", "web#1:1"}


def test_nodes_track_different_dead_instances():
    found = set()
    for seed in range(20):
        dialer = seeds(seed=seed)
        kill(dialer, *(f"api#{number}" for number in range(30)))
        found |= {address for _, address in run_timers(dialer, 900.0)}
    assert len(found) > 25


def test_recovered_instance_frees_its_slot():
    dialer = seeds()
    kill(dialer, *(f"api#{number}" for number in range(MAX_DEAD_INSTANCES)))
    dialer.on_member_alive(node_id("api#0"), ("api#0:1",))
    dialer.on_member_left(node_id("api#1"), 0.0)
    kill(dialer, "api#8", "api#9")
    found = {address for _, address in run_timers(dialer, 900.0)}
    assert found == {f"api#{number}:1" for number in range(2, 10)}


def test_seed_that_rejected_the_certificate_is_not_dialed_for_30_s():
    for seed in range(20):
        dialer = seeds(seed=seed)
        dialer.add(["a:1"], 0.0)
        dialer.on_failed("a:1", 1.0, 30.0)
        dials = run_timers(dialer, 300.0, now=1.0, fail=False)
        assert dials[0][0] >= 31.0


# --- load shedding and redirects ------------------------------------------------------------------


def test_shed_joiner_tries_all_addresses_with_backoff():
    dialer = seeds()
    dialer.on_member_alive(node_id("s"), ("s:1",))
    dialer.on_redirect("s:1", ("a:1", "b:1", "me:1"), 0.0)
    dials = run_timers(dialer, 120.0)
    assert {address for _, address in dials[:4]} == {"s:1", "a:1", "b:1"}
    gaps = [b - a for (a, _), (b, _) in itertools.pairwise(dials)]
    assert min(gaps) >= 0.1
    assert MAX_REDIRECT_BACKOFF_S - 1 < max(gaps) <= MAX_REDIRECT_BACKOFF_S
    dialer.on_joined()
    assert run_timers(dialer, 240.0, now=120.0) == []


def test_redirects_are_bounded_and_alternate_with_own_seeds():
    dialer = seeds()
    dialer.on_redirect("s:1", [f"n0-{each}:1" for each in range(16)], 0.0)
    for number in range(1, 20):
        redirects = [f"n{number}-{each}:1" for each in range(16)]
        dialer.on_redirect("n0-0:1", redirects, 0.0)
    dialer.on_redirect("t:1", ("n20-0:1",), 0.0)
    dials = [address for _, address in run_timers(dialer, 2_000.0)]
    assert len(set(dials)) == MAX_REDIRECTS + 2
    ours = [at for at, address in enumerate(dials) if address in ("s:1", "t:1")]
    assert {b - a for a, b in itertools.pairwise(ours)} == {2}
    assert set(dials[:8]) >= {"s:1", "t:1"}


def test_seeds_that_shed_the_joiner_are_bounded():
    dialer = seeds()
    for number in range(2 * MAX_REDIRECTS):
        dialer.on_redirect(f"s{number}:1", (), 0.0)
    assert len({address for _, address in run_timers(dialer, 2_000.0)}) == MAX_REDIRECTS


def test_seed_that_redirects_only_to_the_joiner_is_retried():
    dialer = seeds()
    dialer.on_redirect("s:1", ("me:1",), 0.0)
    assert {address for _, address in run_timers(dialer, 10.0)} == {"s:1"}
