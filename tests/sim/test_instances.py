"""How long a cluster remembers instances of one identity, in virtual time."""

from plumtree_quic.ids import member_key
from plumtree_quic.messages import MemberState
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.host import sim_id


def up(*names):
    cluster = Cluster(seed=1)
    for name in names:
        cluster.start(name, names[0])
    assert cluster.run(30.0, cluster.views_agree)
    return cluster


def test_a_dead_instance_is_forgotten_within_an_hour_and_a_plain_member_is_not():
    cluster = up("me", "api#1", "api")
    table = cluster.hosts["me"].core.table

    def states():
        return [table.state_of(member_key(sim_id(name))) for name in ("api#1", "api")]

    cluster.crash("api#1")
    cluster.crash("api")
    cluster.run(600.0)
    assert states() == [MemberState.DEAD, MemberState.DEAD]
    cluster.run(3_100.0)
    assert states() == [None, MemberState.DEAD]


def test_a_newcomer_meets_an_instance_that_has_run_for_longer_than_its_record_is_valid():
    cluster = up("me", "api#1")
    cluster.run(4_000.0)
    cluster.start("new", "me")
    assert cluster.run(30.0, cluster.views_agree)
    assert cluster.hosts["new"].view() == {"me", "api#1", "new"}
