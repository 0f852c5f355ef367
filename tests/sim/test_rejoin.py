"""Live nodes always reconnect without operator help.

Each test injects a fault, ends it, and waits for the cluster to converge.
"""

import itertools

import pytest

from plumtree_quic.driver.auth import signing
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.proto.effects import MemberFailed, MemberUpdated
from plumtree_quic.proto.membership.seeds import (
    MAX_DEAD_BACKOFF_S,
    MAX_DEAD_INSTANCES,
    MAX_JOINED_BACKOFF_S,
)
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.world import sim_id
from tests.rigs.marks import sweep

pytestmark = pytest.mark.slow

# A crashed node is declared dead within this time.
DEAD_S = 25.0
# Time for a dial, the Hello exchange and gossip, on top of the longest backoff.
HEALED_S = 10.0


def names_of(hosts):
    return [host.name for host in hosts]


def events_since(cluster, when, kind):
    return [
        effect
        for at, _, effect in cluster.journal.member_events
        if at > when and type(effect) is kind
    ]


# --- seeds --------------------------------------------------------------------------------------


def test_cluster_finds_seeds_that_start_late():
    cluster = Cluster(seed=1)
    for name in ("a", "b", "c"):
        cluster.start(name, *(seed for seed in ("a", "s1", "s2") if seed != name))
    cluster.run(60.0)
    assert cluster.views_agree()
    # The seeds know no other node, so the cluster has to dial them.
    cluster.start("s1")
    cluster.start("s2")
    assert cluster.run(MAX_JOINED_BACKOFF_S + HEALED_S, cluster.views_agree)


def test_cluster_finds_new_nodes_at_the_addresses_of_dead_seeds():
    cluster = Cluster(seed=2)
    hosts = cluster.start_many(6, seeds=2)
    assert cluster.run(10.0, cluster.views_agree)
    for name in names_of(hosts)[:2]:
        cluster.crash(name)
    cluster.run(DEAD_S)
    assert cluster.views_agree()
    # New identities at the seeds' addresses, without seeds of their own.
    cluster.start("x0", location="n000")
    cluster.start("x1", location="n001")
    assert cluster.run(MAX_JOINED_BACKOFF_S + HEALED_S, cluster.views_agree)


def test_dns_seed_is_resolved_again_on_each_attempt():
    cluster = Cluster(seed=3)
    cluster.start("a", location="p1")
    cluster.dns["seeds"] = ("nowhere",)
    late = cluster.start("b", "seeds")
    cluster.run(60.0)
    assert late.alive_names() == {"b"}
    cluster.dns["seeds"] = ("nowhere", "p1")
    assert cluster.run(31.0 + HEALED_S, cluster.views_agree)


def test_dns_seed_finds_members_that_moved_during_a_partition():
    cluster = Cluster(seed=4)
    cluster.dns["seeds"] = ("p0", "p1", "p2", "p3")
    for number in range(4):
        cluster.start(f"n{number}", "seeds", location=f"p{number}")
    assert cluster.run(40.0, cluster.views_agree)
    cluster.partition(("n0", "n1", "p0", "p1"), ("n2", "n3", "p2", "p3", "q2", "q3"))
    cluster.run(DEAD_S)
    # The far side restarts at new addresses, and its DNS lists only those.
    for name in ("n2", "n3"):
        cluster.crash(name)
    cluster.dns["seeds"] = ("q2", "q3")
    for number in (2, 3):
        cluster.start(f"n{number}", "seeds", location=f"q{number}")
    cluster.run(120.0)
    assert cluster.hosts["n2"].alive_names() == {"n2", "n3"}
    assert cluster.hosts["n0"].alive_names() == {"n0", "n1"}
    cluster.heal_network()
    cluster.dns["seeds"] = ("p0", "p1", "q2", "q3")
    assert cluster.run(MAX_JOINED_BACKOFF_S + HEALED_S, cluster.views_agree)


def test_dns_seed_resolving_to_known_members_causes_no_new_dials():
    cluster = Cluster(seed=5)
    cluster.dns["seeds"] = ("n000", "n001", "n002")
    for name in ("n000", "n001", "n002"):
        cluster.start(name, "seeds")
    assert cluster.run(40.0, cluster.views_agree)
    cluster.run(40.0)
    dialed = []
    dial = cluster.dial
    cluster.dial = lambda host, location, *rest, **more: (
        dialed.append(location),
        dial(host, location, *rest, **more),
    )
    cluster.run(2 * MAX_JOINED_BACKOFF_S)
    # A node may still dial its own address, which belongs to no peer.
    assert [location for location in dialed if location not in cluster.hosts] == []
    # The name is resolved again every few minutes.
    assert len(dialed) <= 3 * 45


# --- dead members ---------------------------------------------------------------------------------


def test_member_partitioned_for_an_hour_rejoins_within_five_minutes():
    cluster = Cluster(seed=6)
    cluster.start_joined(3)
    cluster.partition(("n000", "n001"), ("n002",))
    cluster.run(3600.0)
    assert cluster.hosts["n000"].state_of("n002") is MemberState.DEAD
    cluster.heal_network()
    assert cluster.run(MAX_DEAD_BACKOFF_S + HEALED_S, cluster.views_agree)


def test_dead_seeds_and_members_are_dialed_at_most_once_per_second():
    cluster = Cluster(seed=7)
    hosts = cluster.start_many(12, seeds=3)
    assert cluster.run(10.0, cluster.views_agree)
    for name in names_of(hosts)[:9]:
        cluster.crash(name)
    cluster.run(DEAD_S)
    dials = []
    dial = cluster.dial
    cluster.dial = lambda host, *rest, **more: (
        dials.append((host.name, cluster.time.now)),
        dial(host, *rest, **more),
    )
    cluster.run(900.0)
    for name in names_of(hosts)[9:]:
        times = [when for dialer, when in dials if dialer == name]
        # Three seeds every 9.5 s on average (the cluster is now small), and nine dead members
        # rarely.
        assert 9 <= len(times) <= 380
        assert all(b - a > 0.999 for a, b in itertools.pairwise(times))


# --- partitions ---------------------------------------------------------------------------------

# Too large for a full mesh, so the overlay uses rings.
NODES = 18
NAMES = [f"n{number:03}" for number in range(NODES)]
SHAPES = {
    "halves": [NAMES[:10], NAMES[10:]],
    "thirds": [NAMES[:7], NAMES[7:14], NAMES[14:]],
    "one_isolated": [NAMES[:1], NAMES[1:]],
    "all_isolated": [[name] for name in NAMES],
}


@pytest.mark.parametrize("shape", sweep(SHAPES, ci=["halves", "all_isolated"]))
def test_partition_heals_automatically(shape):
    cluster = Cluster(seed=8)
    cluster.start_converged(NODES)
    cluster.partition(*SHAPES[shape])
    views = {name: frozenset(side) for side in SHAPES[shape] for name in side}
    # An isolated node's local health score stretches its timeouts up to ninefold.
    assert cluster.run(
        200.0 if "isolated" in shape else 40.0,
        lambda: all(cluster.hosts[name].alive_names() == view for name, view in views.items()),
        poll_s=5.0,
    )
    cluster.heal_network()
    assert cluster.run(90.0, cluster.views_agree)
    cluster.run(20.0)
    assert cluster.views_agree()
    assert not any(host.strikes for host in cluster.hosts.values())


def test_partition_between_instances_heals_without_seeds():
    """Each node remembers only some of the instances that it lost."""
    cluster = Cluster(seed=11)
    names = [f"api#{number}" for number in range(2 * MAX_DEAD_INSTANCES + 4)]
    cluster.dns["seeds"] = names[:3]
    for name in names:
        cluster.start(name, "seeds")
    assert cluster.run(60.0, cluster.views_agree)
    cluster.dns["seeds"] = ()
    sides = names[::2], names[1::2]
    cluster.partition(*sides)
    cluster.run(60.0)
    for side in sides:
        assert {cluster.hosts[name].alive_names() for name in side} == {frozenset(side)}
    cluster.heal_network()
    assert cluster.run(90.0, cluster.views_agree)


def cut_both(cluster, a, b):
    cluster.cut(a, b)
    cluster.cut(b, a)


def test_non_transitive_partition_heals_automatically():
    """Nodes form a line and reach only two nodes on each side, so their views differ."""
    cluster = Cluster(seed=9)
    names = names_of(cluster.start_joined(8))
    for i, a in enumerate(names):
        for j, b in enumerate(names):
            if i < j and j - i > 2:
                cut_both(cluster, a, b)
    cluster.run(60.0)
    cluster.heal_network()
    assert cluster.run(120.0, cluster.views_agree)


def test_one_way_partition_heals_automatically():
    cluster = Cluster(seed=10)
    names = names_of(cluster.start_joined(6))
    for a in names[:3]:
        for b in names[3:]:
            cluster.cut(a, b)
    cluster.run(60.0)
    assert not cluster.views_agree()
    cluster.heal_network()
    assert cluster.run(90.0, cluster.views_agree)


def test_partition_heals_when_all_ring_neighbors_joined_after_it():
    """New nodes never learn of dead members, so the few older nodes must redial them."""
    cluster = Cluster(seed=11)
    cluster.start_joined(4)
    cluster.partition(("n000", "n001", "n002"), ("n003",))
    cluster.run(DEAD_S)
    cluster.partition(("n000", "n001", "n002", *(f"y{i}" for i in range(40))), ("n003",))
    for number in range(40):
        cluster.start(f"y{number}", "n000")
    assert cluster.run(30.0, lambda: len(cluster.hosts["n002"].alive_names()) == 43)
    cluster.heal_network()
    assert cluster.run(3600.0 + HEALED_S, cluster.views_agree, poll_s=1.0)


# --- restarts -----------------------------------------------------------------------------------


@pytest.mark.parametrize("gap_s", [0.0, 0.5])
def test_mass_restart_converges_without_false_failures(gap_s):
    cluster = Cluster(seed=12)
    names = names_of(cluster.start_converged(NODES))
    for name in names:
        cluster.crash(name)
    cluster.run(3.0)
    since = cluster.time.now
    for name in names:
        cluster.start(name, *(seed for seed in names[:3] if seed != name))
        cluster.run(gap_s)
    assert cluster.run(15.0, cluster.views_agree)
    cluster.run(30.0)
    assert cluster.views_agree()
    assert events_since(cluster, since, MemberFailed) == []


def test_rolling_restart_keeps_the_cluster_together():
    cluster = Cluster(seed=13)
    names = names_of(cluster.start_converged(NODES))
    for name in names:
        cluster.start(name, *(seed for seed in names[:3] if seed != name))
        cluster.run(1.0)
    assert cluster.run(10.0, cluster.views_agree)


def test_mass_restart_without_seeds_converges_through_known_peers():
    cluster = Cluster(seed=14)
    hosts = cluster.start_converged(NODES)
    known = {
        host.name: [record for record, _ in host.core.table.members() if record.node_id != host.id]
        for host in hosts
    }
    for name in known:
        cluster.crash(name)
    # A third of the nodes never return, and the others return one at a time.
    for name in names_of(hosts)[NODES // 3 :]:
        cluster.start(name, remembered=known[name])
        cluster.run(0.3)
    assert cluster.run(30.0, cluster.views_agree)


def test_member_restarted_at_a_new_address_is_reached_there():
    cluster = Cluster(seed=15)
    names = names_of(cluster.start_converged(NODES))
    before = cluster.hosts["n005"]
    moved_at = cluster.time.now
    after = cluster.start("n005", "n001", location="elsewhere")
    assert cluster.run(5.0, cluster.views_agree)
    for name in names:
        record = cluster.hosts[name].core.record_of(after.id)
        assert record is None or record.addresses == (cluster.seed_address("elsewhere"),)
    assert events_since(cluster, moved_at, MemberFailed) == []
    assert {effect.record.epoch for effect in events_since(cluster, moved_at, MemberUpdated)} == {
        after.epoch
    }
    # The old address is dead, so any new link must use the new one.
    assert not before.alive
    for end in tuple(after.links.values()):
        end.link.break_now()
    cluster.run(10.0)
    assert len(after.links) >= 8
    cluster.run(30.0)
    assert cluster.views_agree()


def test_dead_member_restarted_at_a_new_address_rejoins_promptly():
    cluster = Cluster(seed=16)
    cluster.start_joined(8)
    cluster.crash("n005")
    cluster.run(DEAD_S)
    cluster.start("n005", "n001", location="elsewhere")
    assert cluster.run(5.0, cluster.views_agree)


def test_new_identity_at_a_dead_address_is_a_separate_member():
    cluster = Cluster(seed=17)
    cluster.start_joined(8)
    cluster.crash("n005")
    cluster.run(1.0)
    # The other nodes are still dialing the crashed member at this address.
    new = cluster.start("new", "n001", location="n005")
    cluster.run(DEAD_S)
    assert cluster.views_agree()
    for host in cluster.hosts.values():
        assert host.state_of("new") is MemberState.ALIVE
        if host is not new:
            assert host.state_of("n005") is MemberState.DEAD
    # The dead member can still return at a third address.
    cluster.start("n005", "n002", location="third")
    assert cluster.run(5.0, cluster.views_agree)
    cluster.run(30.0)
    assert cluster.views_agree()


def test_newer_process_with_the_same_certificate_supersedes_the_older():
    cluster = Cluster(seed=18)
    cluster.start_joined(6)
    first = cluster.hosts["n005"]
    second = cluster.start("n005", "n001", location="elsewhere", duplicate=True)
    assert first.alive
    assert second.alive
    assert cluster.run(10.0, lambda: not first.alive)
    assert first.superseded_by_epoch == second.epoch
    assert second.superseded_by_epoch is None
    assert cluster.run(10.0, cluster.views_agree)
    cluster.run(30.0)
    assert cluster.views_agree()
    assert cluster.hosts["n005"] is second


def test_duplicate_started_after_a_partition_supersedes_the_original():
    cluster = Cluster(seed=19)
    names = names_of(cluster.start_joined(9))
    first = cluster.hosts["n005"]
    cluster.partition(names[:6], names[6:])
    cluster.run(DEAD_S)
    # An orchestrator starts a duplicate on the side that considers the original dead. Simulated
    # partitions apply per identity, so the partition has to end first.
    cluster.heal_network()
    second = cluster.start("n005", "n008", location="elsewhere", duplicate=True)
    assert cluster.run(90.0, lambda: cluster.views_agree() and not first.alive)
    assert second.alive
    assert first.superseded_by_epoch == second.epoch


# --- tombstones ---------------------------------------------------------------------------------


def test_tombstone_expires_with_its_record_and_the_member_can_rejoin(monkeypatch):
    monkeypatch.setattr(signing, "RECORD_VALID_MS", 240_000)
    cluster = Cluster(seed=20)
    cluster.start_joined(5)
    cluster.crash("n003")
    cluster.hosts["n004"].leave()
    cluster.run(DEAD_S)
    assert cluster.views_agree()
    for host in cluster.hosts.values():
        assert host.state_of("n003") is MemberState.DEAD
        assert host.state_of("n004") is MemberState.LEFT
    # Records last at most 240 s and are swept every 60 s. Live members renew theirs halfway.
    cluster.run(300.0)
    for host in cluster.hosts.values():
        assert host.state_of("n003") is host.state_of("n004") is None
    assert cluster.views_agree()
    # Gossip does not bring the expired entries back.
    cluster.run(60.0)
    assert cluster.hosts["n000"].state_of("n003") is None
    cluster.start("n003", "n001")
    cluster.start("n004", "n001", location="n003b")
    assert cluster.run(10.0, cluster.views_agree)
    cluster.run(30.0)
    assert cluster.views_agree()


def test_tombstone_is_retained_until_its_record_expires(monkeypatch):
    monkeypatch.setattr(signing, "RECORD_VALID_MS", 600_000)
    cluster = Cluster(seed=21)
    cluster.start_joined(3)
    started_ms = cluster.wall_ms()
    cluster.crash("n002")
    record = cluster.hosts["n000"].core.record_of(sim_id("n002"))
    assert record is not None
    while cluster.wall_ms() < record.valid_until - 1_000:
        assert cluster.hosts["n000"].core.record_of(record.node_id) is not None
        cluster.run(20.0)
    assert cluster.wall_ms() - started_ms > 300_000
