"""A node's metadata and handler list reach all members, however fast they change."""

import asyncio

import pytest

from plumtree_quic import ConfigError, PlumtreeConfig
from plumtree_quic.ids import member_key
from plumtree_quic.messages.membership import Records
from plumtree_quic.proto.effects import MemberUpdated
from plumtree_quic.runtime.metadata import UPDATE_BURST, UPDATE_INTERVAL_S, Metadata
from plumtree_quic.runtime.state import NodeState
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.wire import read_data
from tests.rigs.marks import rest_slow, sweep


@pytest.fixture
def metadata_of(monkeypatch):
    """Return a factory for a simulated node's Metadata, with timers in virtual time."""

    def make(host):
        monkeypatch.setattr(asyncio, "get_running_loop", lambda: host.loop)
        return Metadata(NodeState(host.id, None, started_driver=host.driver))

    return make


def data_seen(cluster, host):
    """Return each node's view of the metadata of `host`."""
    return [
        read_data(record.meta)
        for each in cluster.hosts.values()
        for record, _ in each.core.table.members()
        if record.node_id == host.core.local_id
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
    [
        *rest_slow([(3, PlumtreeConfig()), (30, PlumtreeConfig.lan())]),
        pytest.param(60, PlumtreeConfig(), marks=pytest.mark.soak),
    ],
)
def test_occasional_changes_reach_all_members_within_a_second(metadata_of, nodes, config):
    cluster = Cluster(config=config, seed=1)
    host = cluster.start_converged(nodes)[1]
    metadata, sent = metadata_of(host), count_records(cluster)
    for number in range(3):
        metadata.describe({"number": number})
        cluster.run(0.1)
        metadata.update(handlers=(f"h{number}",))
        cluster.run(0.9)
        assert data_seen(cluster, host) == [{"number": number}] * nodes
        assert handlers_seen(cluster, host) == {(f"h{number}",)}
    assert len(sent) <= 6 * 1.2 * nodes, "each member fetches a change about once"


@pytest.mark.slow
@pytest.mark.parametrize("after_s", sweep([0.01, 0.0, 0.005, 0.02, 0.05, 0.2], ci=[0.01, 0.0, 0.2]))
def test_handler_added_during_the_join_reaches_all_members(metadata_of, after_s):
    cluster = Cluster(seed=4)
    cluster.start_converged(24)
    host = cluster.start("late", "n000")
    cluster.run(after_s)
    metadata_of(host).update(handlers=("pay",))
    assert cluster.run(1.0, lambda: handlers_seen(cluster, host) == {("pay",)})


@pytest.mark.slow
def test_changes_propagate_around_members_without_record_offers(metadata_of):
    """Releases before 0.3.0 fetch such records only at their next table sync."""
    cluster = Cluster(seed=5)
    hosts = cluster.start_converged(40)
    for old in hosts[1::4]:
        old.core.swim._disseminator.offer_record = lambda *_: None
    metadata_of(hosts[0]).update(handlers=("pay",))
    assert cluster.run(1.0, lambda: handlers_seen(cluster, hosts[0]) == {("pay",)})


def test_metadata_rate_limit_delays_no_new_or_removed_handler(metadata_of):
    cluster = Cluster(seed=3)
    host = cluster.start_converged(3)[0]
    metadata = metadata_of(host)
    for load in range(100):
        metadata.describe({"load": load})
        cluster.run(0.1)
    metadata.update(handlers=("pay",))
    assert cluster.run(0.5, lambda: handlers_seen(cluster, host) == {("pay",)})
    for number in range(70):
        metadata.update(handlers=(f"h{number}",))
        cluster.run(0.1)
    assert handlers_seen(cluster, host) != {("h69",)}
    metadata.update(handlers=())
    assert cluster.run(0.1, lambda: handlers_seen(cluster, host) == {()})


def test_change_is_retried_if_signing_the_record_fails(metadata_of, monkeypatch):
    cluster = Cluster(seed=3)
    host = cluster.start_converged(3)[0]
    with monkeypatch.context() as patch:
        patch.setattr(host.driver, "renew_record", lambda: 1 / 0)
        metadata_of(host).update(handlers=("pay",))
        with pytest.raises(ZeroDivisionError):
            cluster.run(0.1)
    assert cluster.run(1.0, lambda: handlers_seen(cluster, host) == {("pay",)})


def test_late_joiner_learns_existing_metadata(metadata_of):
    cluster = Cluster(seed=2)
    hosts = cluster.start_many(3)
    assert cluster.run(10.0, cluster.views_agree)
    metadata_of(hosts[1]).describe({"role": "primary"})
    cluster.run(1.0)
    cluster.start("late", "n000")
    assert cluster.run(10.0, cluster.views_agree)
    assert data_seen(cluster, hosts[1]) == [{"role": "primary"}] * 4


def test_rapid_changes_are_coalesced_and_the_last_one_wins(metadata_of):
    cluster = Cluster(seed=3)
    host = cluster.start_many(2)[0]
    assert cluster.run(10.0, cluster.views_agree)
    metadata, events_before = metadata_of(host), len(cluster.journal.member_events)
    for load in range(300):
        metadata.describe({"load": load})
        cluster.run(0.1)
    cluster.run(UPDATE_INTERVAL_S + 1.0)
    assert data_seen(cluster, host) == [{"load": 299}] * 2
    updates = [
        each
        for *_, each in cluster.journal.member_events[events_before:]
        if type(each) is MemberUpdated
    ]
    assert UPDATE_BURST < len(updates) <= UPDATE_BURST + 41 / UPDATE_INTERVAL_S
    metadata.describe({"load": 299})
    cluster.run(UPDATE_INTERVAL_S)
    assert len(cluster.journal.member_events) == events_before + len(updates)


def test_describe_merges_values_and_none_removes_a_key():
    metadata = Metadata(NodeState(None, None))
    metadata.describe({"role": "primary", "version": "1.4"})
    metadata.describe({"role": None, "load": 5, "never": None})
    assert read_data(metadata.current.meta) == {"version": "1.4", "load": 5}
    with pytest.raises(ConfigError):
        metadata.describe({"load": 6, "picture": "x" * 500})
    assert read_data(metadata.current.meta) == {"version": "1.4", "load": 5}
