"""Whoever has the key of one identity can make any number of instances. Others come to no harm."""

import pytest

from plumtree_quic.config import PlumtreeConfig, SyncConfig
from plumtree_quic.ids import member_key
from plumtree_quic.messages import Ack, Hello, LinkWanted, MemberState, Ping, Records, StateUpdates
from plumtree_quic.sim.cluster import Cluster
from tests.rigs import inside
from tests.rigs.byzantine import Liar, sim_id
from tests.rigs.surround import surround

RINGS = 2
# Few links and few probes: 220 nodes take a while to simulate.
CONFIG = PlumtreeConfig.lan(
    eager_fanout=2,
    lazy_fanout=2,
    probe_interval=5.0,
    maintenance_interval=0.0,
    sync=SyncConfig(enabled=False),
)
VICTIM = "n005"
SHOP = sim_id("shop")


def keep_to_itself(message):
    """For `twist`: it answers probes, and passes nothing on."""
    match message:
        case Hello() | LinkWanted():
            return [message]
        case Ping(nonce) | Ack(nonce):
            return [type(message)(nonce, ())]
        case _:
            return []


@pytest.fixture(scope="module")
def surrounded():
    """(cluster, liars): 200 instances have chosen their names to stand next to one member."""
    names = [each.name for each in surround(sim_id(VICTIM), SHOP, rings=RINGS, depth=52)][:200]
    assert len(names) == 200
    cluster = Cluster(seed=1, config=CONFIG)
    cluster.start_converged(20, *names)
    liars = [Liar(cluster, name) for name in names]
    for liar in liars:
        liar.twist(keep_to_itself)
        inside.accuse_nobody(liar.host.core)
    return cluster, liars


def honest(cluster):
    return [host for host in cluster.hosts.values() if host.id not in cluster.malicious]


def missing(cluster, since):
    return [
        (life.name, item)
        for life, item in cluster.journal.missing(since)
        if sim_id(life.name) not in cluster.malicious
    ]


def test_a_surrounded_member_gets_all_messages_of_others_and_they_get_its_own(surrounded):
    cluster, _ = surrounded
    since = cluster.journal.published()
    for name in ("n000", VICTIM, "n010"):
        cluster.hosts[name].publish()
        cluster.run(0.2)
    assert cluster.run(10.0, lambda: not missing(cluster, since)), missing(cluster, since)
    others = [peer for peer in cluster.hosts[VICTIM].links if peer.identity != SHOP]
    assert len(others) >= 2


def test_the_accusers_around_a_member_do_not_remove_it_while_it_answers(surrounded):
    cluster, liars = surrounded
    overlay = cluster.hosts["n000"].core.overlay
    accusers = [each for each in liars if overlay.is_monitor(each.id, sim_id(VICTIM))]
    assert len(accusers) > 10
    for _ in range(3):
        for liar in accusers:
            liar.say(StateUpdates((liar.fact(VICTIM, MemberState.SUSPECT),)))
        cluster.run(5.0)
        for host in honest(cluster):
            assert host.state_of(VICTIM) is not MemberState.DEAD, host.name
    assert cluster.hosts[VICTIM].core.record.incarnation > 0


def test_endless_instances_leave_member_tables_small():
    config = PlumtreeConfig.lan(max_instances=10)
    cluster = Cluster(seed=2, config=config)
    cluster.start_converged(5, "shop")
    liar = Liar(cluster, "shop")
    # Each is older than the one before, so that it takes the place of another one.
    for first in range(0, 600, 50):
        names = {f"shop#{number}": 10_000 - number for number in range(first, first + 50)}
        cluster.identities |= dict.fromkeys(names)
        records = tuple(liar.record(name, epoch=epoch) for name, epoch in names.items())
        liar.say(Records(records, ()))
        cluster.run(0.2)
    for host in honest(cluster):
        rows = list(host.core.table)
        assert 10 < len(rows) <= 6 + 2 * 10
        assert all(host.core.table.is_live(member_key(each.id)) for each in honest(cluster))


def test_the_death_of_a_surrounded_member_is_noticed(surrounded):
    cluster, _ = surrounded
    cluster.crash(VICTIM)
    dead = MemberState.DEAD
    assert cluster.run(30.0, lambda: all(h.state_of(VICTIM) is dead for h in honest(cluster)))
