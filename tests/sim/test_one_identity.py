"""Sybil attacks: one identity's key can create any number of instances, but cannot harm others."""

import pytest

from plumtree_quic.config import PlumtreeConfig, SyncConfig
from plumtree_quic.ids import member_key
from plumtree_quic.messages.link import Hello, LinkWanted
from plumtree_quic.messages.membership import Ack, Ping, Records, StateUpdates
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.sim.cluster import Cluster
from tests.rigs import inside
from tests.rigs.byzantine import ByzantineNode, sim_id
from tests.rigs.eclipse import surround

RINGS = 2
# Few links and probes, because 220 nodes are slow to simulate.
CONFIG = PlumtreeConfig.lan(
    eager_fanout=2,
    lazy_fanout=2,
    probe_interval=5.0,
    maintenance_interval=0.0,
    sync=SyncConfig(enabled=False),
)
VICTIM = "n005"
SHOP = sim_id("shop")


def forward_nothing(message):
    """For `intercept`: reply to probes, but forward nothing."""
    match message:
        case Hello() | LinkWanted():
            return [message]
        case Ping(nonce) | Ack(nonce):
            return [type(message)(nonce, ())]
        case _:
            return []


@pytest.fixture(scope="module")
def surrounded():
    """Return a cluster and 200 attackers whose names place them next to the victim on the rings."""
    names = [each.name for each in surround(sim_id(VICTIM), SHOP, rings=RINGS, depth=52)][:200]
    assert len(names) == 200
    cluster = Cluster(seed=1, config=CONFIG)
    cluster.start_converged(20, *names)
    attackers = [ByzantineNode(cluster, name) for name in names]
    for attacker in attackers:
        attacker.intercept(forward_nothing)
        inside.disable_suspicion(attacker.host.core)
    return cluster, attackers


def honest(cluster):
    return [host for host in cluster.hosts.values() if host.id not in cluster.malicious]


def missing(cluster, since):
    return [
        (run.name, item)
        for run, item in cluster.journal.missing(since)
        if sim_id(run.name) not in cluster.malicious
    ]


@pytest.mark.threat("sybil")
@pytest.mark.slow
def test_eclipsed_member_still_sends_and_receives_broadcasts(surrounded):
    """200 instances with chosen names surround a member and forward nothing (an eclipse attack). It
    keeps at least two links to other identities, and no broadcast is lost.
    """
    cluster, _ = surrounded
    since = cluster.journal.published_count()
    for name in ("n000", VICTIM, "n010"):
        cluster.hosts[name].publish()
        cluster.run(0.2)
    assert cluster.run(10.0, lambda: not missing(cluster, since)), missing(cluster, since)
    others = [peer for peer in cluster.hosts[VICTIM].links if peer.identity != SHOP]
    assert len(others) >= 2


@pytest.mark.threat("sybil")
@pytest.mark.slow
def test_instances_of_one_identity_cannot_evict_a_responsive_member(surrounded):
    """The 200 instances that surround a healthy member suspect it. It refutes the suspicions and is
    not evicted.
    """
    cluster, attackers = surrounded
    overlay = cluster.hosts["n000"].core.overlay
    monitors = [each for each in attackers if overlay.is_monitor(each.id, sim_id(VICTIM))]
    assert len(monitors) > 10
    for _ in range(3):
        for attacker in monitors:
            attacker.send(StateUpdates((attacker.update(VICTIM, MemberState.SUSPECT),)))
        cluster.run(5.0)
        for host in honest(cluster):
            assert host.state_of(VICTIM) is not MemberState.DEAD, host.name
    assert cluster.hosts[VICTIM].core.record.incarnation > 0


@pytest.mark.slow
@pytest.mark.threat("sybil")
def test_instance_flood_leaves_member_tables_bounded():
    """One identity announces 600 instances, far more than the test's `max_instances`. Member tables
    stay bounded, and keep all honest members.
    """
    config = PlumtreeConfig.lan(max_instances=10)
    cluster = Cluster(seed=2, config=config)
    cluster.start_converged(5, "shop")
    attacker = ByzantineNode(cluster, "shop")
    # Each instance is older than the previous one, so it evicts another.
    for first in range(0, 600, 50):
        names = {f"shop#{number}": 10_000 - number for number in range(first, first + 50)}
        cluster.identities |= dict.fromkeys(names)
        records = tuple(attacker.record(name, epoch=epoch) for name, epoch in names.items())
        attacker.send(Records(records, ()))
        cluster.run(0.2)
    for host in honest(cluster):
        entries = list(host.core.table)
        assert 10 < len(entries) <= 6 + 2 * 10
        assert all(host.core.table.is_live(member_key(each.id)) for each in honest(cluster))


@pytest.mark.threat("sybil")
@pytest.mark.slow
def test_crash_of_an_eclipsed_member_is_detected(surrounded):
    """A member crashes while surrounded by 200 instances that never report it. The other members
    still detect the failure.
    """
    cluster, _ = surrounded
    cluster.crash(VICTIM)
    dead = MemberState.DEAD
    assert cluster.run(30.0, lambda: all(h.state_of(VICTIM) is dead for h in honest(cluster)))
