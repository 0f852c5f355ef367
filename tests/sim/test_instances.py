"""How long a cluster remembers instances of one identity, in virtual time."""

import pytest

from plumtree_quic.ids import member_key
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.world import sim_id


def cluster_of(*names):
    cluster = Cluster(seed=1)
    for name in names:
        cluster.start(name, names[0])
    assert cluster.run(30.0, cluster.views_agree)
    return cluster


@pytest.mark.slow
def test_dead_instance_expires_within_an_hour_but_a_named_member_stays():
    cluster = cluster_of("me", "api#1", "api")
    table = cluster.hosts["me"].core.table

    def states():
        return [table.state_of(member_key(sim_id(name))) for name in ("api#1", "api")]

    cluster.crash("api#1")
    cluster.crash("api")
    cluster.run(600.0)
    assert states() == [MemberState.DEAD, MemberState.DEAD]
    cluster.run(3_100.0)
    assert states() == [None, MemberState.DEAD]


@pytest.mark.slow
def test_joiner_discovers_an_instance_that_outlived_its_first_record():
    cluster = cluster_of("me", "api#1")
    cluster.run(4_000.0)
    cluster.start("new", "me")
    assert cluster.run(30.0, cluster.views_agree)
    assert cluster.hosts["new"].alive_names() == {"me", "api#1", "new"}
