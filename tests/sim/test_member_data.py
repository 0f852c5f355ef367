"""What a node says about itself reaches all members, however fast it changes."""

import asyncio

import pytest

from plumtree_quic import ConfigError, NodeClosed, PlumtreeConfig
from plumtree_quic.ids import member_key
from plumtree_quic.messages import Records
from plumtree_quic.node.metadata import UPDATE_BURST, UPDATE_INTERVAL_S, Metadata
from plumtree_quic.proto.effects import MemberUpdated
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.wire import read_data


@pytest.fixture
def profile_of(monkeypatch):
    """Makes the profile of a simulated node, whose timers run in virtual time."""

    def make(host):
        monkeypatch.setattr(asyncio, "get_running_loop", lambda: host.loop)
        return Metadata(lambda: host.driver)

    return make


def seen(cluster, host):
    """What each node has heard from this one."""
    return [
        read_data(record.meta)
        for each in cluster.hosts.values()
        for record, _ in each.core.table.members()
        if record.node_id == host.core.me
    ]


def handlers_seen(cluster, host):
    records = [each.core.table.record_of(member_key(host.id)) for each in cluster.hosts.values()]
    return {record and record.handlers for record in records}


def count_records(cluster):
    """Return a list that collects the records that any node sends from now on."""
    sent = []
    for host in cluster.hosts.values():

        def send(end, message, real=host.send):
            sent.extend(message.records if isinstance(message, Records) else ())
            real(end, message)

        host.send = send
    return sent


@pytest.mark.parametrize(
    ("nodes", "config"),
    [(3, PlumtreeConfig()), (30, PlumtreeConfig.lan()), (100, PlumtreeConfig())],
)
def test_occasional_changes_reach_all_members_within_a_second(profile_of, nodes, config):
    cluster = Cluster(config=config, seed=1)
    host = cluster.start_converged(nodes)[1]
    profile, sent = profile_of(host), count_records(cluster)
    for number in range(3):
        profile.describe({"number": number})
        cluster.run(0.1)
        profile.update(handlers=(f"h{number}",))
        cluster.run(0.9)
        assert seen(cluster, host) == [{"number": number}] * nodes
        assert handlers_seen(cluster, host) == {(f"h{number}",)}
    assert len(sent) <= 6 * 1.2 * nodes, "each member fetches a change about once"


@pytest.mark.parametrize("after_s", [0.0, 0.005, 0.01, 0.02, 0.05, 0.2])
def test_a_handler_added_while_the_node_joins_reaches_all_members(profile_of, after_s):
    cluster = Cluster(seed=4)
    cluster.start_converged(40)
    host = cluster.start("late", "n000")
    cluster.run(after_s)
    profile_of(host).update(handlers=("pay",))
    assert cluster.run(1.0, lambda: handlers_seen(cluster, host) == {("pay",)})


def test_changes_get_around_members_that_neither_make_nor_take_offers(profile_of):
    """Releases before 0.3.0 fetch such records only when they next compare tables."""
    cluster = Cluster(seed=5)
    hosts = cluster.start_converged(60)
    for old in hosts[1::4]:
        old.core.swim._disseminator.offer = lambda *_: None
    profile_of(hosts[0]).update(handlers=("pay",))
    assert cluster.run(1.0, lambda: handlers_seen(cluster, hosts[0]) == {("pay",)})


def test_frequent_member_data_delays_no_handler_and_nothing_delays_a_withdrawal(profile_of):
    cluster = Cluster(seed=3)
    host = cluster.start_converged(3)[0]
    profile = profile_of(host)
    for load in range(100):
        profile.describe({"load": load})
        cluster.run(0.1)
    profile.update(handlers=("pay",))
    assert cluster.run(0.5, lambda: handlers_seen(cluster, host) == {("pay",)})
    for number in range(70):
        profile.update(handlers=(f"h{number}",))
        cluster.run(0.1)
    assert handlers_seen(cluster, host) != {("h69",)}
    profile.update(handlers=())
    assert cluster.run(0.1, lambda: handlers_seen(cluster, host) == {()})


def test_a_change_is_retried_if_its_record_cannot_be_made(profile_of, monkeypatch):
    cluster = Cluster(seed=3)
    host = cluster.start_converged(3)[0]
    with monkeypatch.context() as patch:
        patch.setattr(host.driver, "renew_record", lambda: 1 / 0)
        profile_of(host).update(handlers=("pay",))
        with pytest.raises(ZeroDivisionError):
            cluster.run(0.1)
    assert cluster.run(1.0, lambda: handlers_seen(cluster, host) == {("pay",)})


def test_a_member_that_joins_later_knows_what_a_node_has_said(profile_of):
    cluster = Cluster(seed=2)
    hosts = cluster.start_many(3)
    assert cluster.run(10.0, cluster.views_agree)
    profile_of(hosts[1]).describe({"role": "primary"})
    cluster.run(1.0)
    cluster.start("late", "n000")
    assert cluster.run(10.0, cluster.views_agree)
    assert seen(cluster, hosts[1]) == [{"role": "primary"}] * 4


def test_of_many_changes_few_leave_and_the_last_one_counts(profile_of):
    cluster = Cluster(seed=3)
    host = cluster.start_many(2)[0]
    assert cluster.run(10.0, cluster.views_agree)
    profile, told = profile_of(host), len(cluster.journal.member_events)
    for load in range(300):
        profile.describe({"load": load})
        cluster.run(0.1)
    cluster.run(UPDATE_INTERVAL_S + 1.0)
    assert seen(cluster, host) == [{"load": 299}] * 2
    updates = [
        each for *_, each in cluster.journal.member_events[told:] if type(each) is MemberUpdated
    ]
    assert UPDATE_BURST < len(updates) <= UPDATE_BURST + 41 / UPDATE_INTERVAL_S
    profile.describe({"load": 299})
    cluster.run(UPDATE_INTERVAL_S)
    assert len(cluster.journal.member_events) == told + len(updates)


def test_other_values_stay_and_none_removes_one():
    def running():
        raise NodeClosed("it has not started")

    profile = Metadata(running)
    profile.describe({"role": "primary", "version": "1.4"})
    profile.describe({"role": None, "load": 5, "never": None})
    assert read_data(profile.current.meta) == {"version": "1.4", "load": 5}
    with pytest.raises(ConfigError):
        profile.describe({"load": 6, "picture": "x" * 500})
    assert read_data(profile.current.meta) == {"version": "1.4", "load": 5}
