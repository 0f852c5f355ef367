"""A seed that is known by name, and knows no peer itself, is found again after a restart."""

import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.driver.dialer import MAX_DIALS_PER_NAME, NEAREST_ADDRESSES
from plumtree_quic.proto.membership.seeds import LOST_SEARCH_S, MAX_JOINED_BACKOFF_S
from plumtree_quic.sim.cluster import Cluster

BACK_S = 15.0


def start(count=2, config=None):
    """Return a cluster that has joined through the name "seed", which is node "a"."""
    cluster = Cluster(seed=1, config=config)
    cluster.dns["seed"] = ("old",)
    cluster.start("a", "seed", location="old")
    for number in range(count):
        cluster.start(f"n{number}", "seed")
    cluster.run(10.0)
    assert cluster.views_agree()
    return cluster


def leave(cluster, name):
    host = cluster.hosts[name]
    host.leave()
    assert cluster.run(10.0, lambda: not host.alive)


def count_lookups(cluster, seconds):
    names = []
    resolve = cluster.resolve
    cluster.resolve = lambda name: names.append(name) or resolve(name)
    cluster.run(seconds)
    cluster.resolve = resolve
    return len(names)


@pytest.mark.parametrize("down_s", [0.0, 60.0])
@pytest.mark.parametrize("location", ["old", "new"])
@pytest.mark.parametrize("name", ["a", "replacement"])
@pytest.mark.parametrize("stop", [leave, Cluster.crash])
def test_seed_is_back_within_15_s(stop, name, location, down_s):
    cluster = start()
    stop(cluster, "a")
    cluster.dns["seed"] = ()
    cluster.run(down_s)
    cluster.dns["seed"] = (location,)
    cluster.start(name, "seed", location=location)
    cluster.start("newcomer", "seed")
    assert cluster.run(BACK_S, cluster.views_agree)


@pytest.mark.parametrize("down_s", [60.0, 80.0, 100.0, 120.0])
def test_node_that_started_during_the_outage_finds_the_seed(down_s):
    cluster = Cluster(seed=1)
    cluster.dns["seed"] = ("a",)
    cluster.start("newcomer", "seed")
    cluster.run(down_s)
    cluster.start("a", "seed")
    assert cluster.run(BACK_S, cluster.views_agree)


@pytest.mark.slow
def test_seed_that_moved_with_saved_peers_is_found_after_it_loses_them():
    cluster = start()
    for location, remembered in [("new", [cluster.hosts["n0"].core.record]), ("newer", [])]:
        leave(cluster, "a")
        cluster.dns["seed"] = (location,)
        cluster.start("a", "seed", location=location, remembered=remembered)
        assert cluster.run(BACK_S, cluster.views_agree)
        cluster.run(LOST_SEARCH_S + BACK_S)


def test_seed_at_a_new_address_does_not_wait_for_its_predecessor_to_be_declared_dead():
    cluster = start(config=PlumtreeConfig.lan(suspicion_timeout=60))
    cluster.crash("a")
    cluster.dns["seed"] = ("new",)
    cluster.start("a", "seed", location="new")
    assert cluster.run(BACK_S, cluster.views_agree)


def test_seed_is_found_although_its_name_led_to_another_member_meanwhile():
    cluster = start()
    cluster.dns["seed"] = ("n0",)
    leave(cluster, "a")
    leave(cluster, "n0")
    cluster.start("n0", "n1")
    cluster.run(30.0)
    cluster.dns["seed"] = ("n0", "new")
    cluster.start("a", location="new")
    assert cluster.run(BACK_S, cluster.views_agree)


@pytest.mark.slow
def test_lookups_slow_down_again_once_the_seed_is_back():
    cluster = start()
    leave(cluster, "a")
    cluster.start("a", location="old")
    cluster.run(LOST_SEARCH_S + BACK_S)
    assert 2 <= count_lookups(cluster, MAX_JOINED_BACKOFF_S) <= 4


@pytest.mark.parametrize("down_s", [12.0, 60.0])
@pytest.mark.parametrize("stop", [leave, Cluster.crash])
def test_seed_is_found_although_another_answers_at_its_second_address(stop, down_s):
    """The name is dual-stack, and members advertise only their first address."""
    cluster = Cluster(seed=1)
    cluster.dns["seed"] = ("a6", "b6", "a", "b")
    for name in "ab":
        cluster.locations[f"{name}6"] = cluster.start(name)
    cluster.start("c", "seed")
    assert cluster.run(BACK_S, cluster.views_agree)
    stop(cluster, "a")
    cluster.run(down_s)
    cluster.locations["a6"] = cluster.start("a")
    assert cluster.run(BACK_S, cluster.views_agree)
    cluster.run(BACK_S)
    assert count_lookups(cluster, 100.0) == 0  # the search has ended


def record_dials(cluster):
    """Return a list of the locations that are dialed from now on."""
    locations = []
    dial = cluster.dial
    cluster.dial = lambda host, where, link: locations.append(where) or dial(host, where, link)
    return locations


@pytest.mark.parametrize("position", [0, 15, 16, 39])
def test_name_reaches_a_node_at_any_position_with_a_bounded_number_of_dials(position):
    cluster = Cluster(seed=1)
    names = cluster.dns["seed"] = tuple(f"host{number}" for number in range(40))
    cluster.start(names[position])
    dialed = record_dials(cluster)
    cluster.start("newcomer", "seed")
    cluster.run(0.01)
    assert len(set(dialed)) == len(dialed) == MAX_DIALS_PER_NAME
    is_near = position < NEAREST_ADDRESSES
    assert cluster.run(2.0 if is_near else MAX_JOINED_BACKOFF_S, cluster.views_agree)


@pytest.mark.slow
def test_subnets_form_one_cluster_although_each_resolves_its_own_addresses_first():
    cluster = Cluster(seed=1)
    subnets = [[f"{net}{number}" for number in range(MAX_DIALS_PER_NAME)] for net in "ab"]
    for near, far in (subnets, reversed(subnets)):
        seed = f"seed-{near[0]}"
        cluster.dns[seed] = (*near, *far)
        for name in near:
            cluster.start(name, seed)
            cluster.run(0.5)
    assert cluster.run(BACK_S, cluster.views_agree)
