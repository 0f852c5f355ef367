"""Nodes join, singly and all at once, without overloading seeds with links or traffic."""

from math import inf

import attrs
import pytest

from plumtree_quic.driver.direct.closer import CLOSE_AFTER_S
from plumtree_quic.ids import MemberKey
from plumtree_quic.messages.link import CertificatesRequest
from plumtree_quic.messages.membership import (
    MemberEntries,
    MemberEntry,
    Records,
    RecordsRequest,
    StateUpdates,
)
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.net.interface import LinkUp
from plumtree_quic.proto import core as core_module
from plumtree_quic.proto.effects import MemberFailed, MemberSuspected
from plumtree_quic.proto.membership.record_fetch import MAX_QUEUED
from plumtree_quic.proto.overlay.neighbors import Overlay
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.faults import LAN_CONDITIONS, WAN_CONDITIONS
from plumtree_quic.sim.network import LinkEnd
from plumtree_quic.sim.scenarios.bootstrap import bootstrap
from plumtree_quic.sim.scenarios.catalog import SCENARIOS, ScenarioRun, run_scenario
from plumtree_quic.sim.scenarios.zones import round_robin_zones
from tests.rigs import inside
from tests.rigs.byzantine import ByzantineNode, sim_id
from tests.rigs.marks import rest_slow

# 3 * (2K + 2) of the LAN preset.
MAX_LINKS = 36


@pytest.fixture
def sent(monkeypatch):
    """Collect (sender, receiver, message) for each message sent on a link."""
    seen = []
    send = LinkEnd.send

    def spy(end, message):
        seen.append((end.owner.id.name, end.peer.name, message))
        send(end, message)

    monkeypatch.setattr(LinkEnd, "send", spy)
    return seen


def member_events(cluster, *kinds):
    return [effect for _, _, effect in cluster.journal.member_events if type(effect) in kinds]


def total(kind, messages):
    """Count the records or member entries in these messages."""
    name = "records" if kind is Records else "entries"
    return sum(len(getattr(each, name)) for each in messages if isinstance(each, kind))


def non_neighbor_of(cluster, name):
    """Return a node that would not be a neighbor of `name`."""
    new = sim_id(name)
    return next(
        host.name
        for host in cluster.hosts.values()
        if not inside.overlay(host.core).would_be_neighbor(new)
    )


# --- simultaneous joins ---------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("preset", "nodes"), rest_slow([("lan", 24), ("wan", 24), ("large_cluster", 24)])
)
def test_simultaneous_joins_stay_within_all_bounds(preset, nodes):
    run = ScenarioRun(nodes=nodes, seed=1, preset=preset)
    outcome = run_scenario(SCENARIOS["bootstrap"], run)
    assert outcome.passed, outcome
    metrics = {each.label: each for each in outcome.metrics}
    assert metrics["time to converge"].value <= 5.0
    assert 0 < metrics["seed traffic per joiner"].value <= 200
    assert 5 < metrics["seed traffic to one joiner, max"].value <= 200
    assert metrics["overlay links, max"].bound == {
        "lan": 36, "wan": 42, "large_cluster": 54
    }[preset]  # fmt: skip
    # No join link remains, and each node is linked only to its neighbors.
    assert metrics["links per node, max"].value <= metrics["overlay links, max"].bound / 3
    assert all(not host.core.link_counts()[1] for host in run.cluster.hosts.values())


@pytest.mark.parametrize("conditions", [WAN_CONDITIONS, attrs.evolve(LAN_CONDITIONS, loss=0.1)])
@pytest.mark.slow
def test_simultaneous_joins_succeed_on_slow_or_lossy_links(conditions):
    result = bootstrap(Cluster(seed=2, conditions=conditions), 20, timeout_s=60.0)
    assert result.convergence_s is not None, result
    assert result.max_overlay_links <= MAX_LINKS, result


@pytest.mark.slow
def test_seed_with_two_join_slots_eventually_admits_all_joiners(monkeypatch):
    monkeypatch.setattr(core_module, "MAX_JOINERS", 2)
    result = bootstrap(Cluster(seed=5), 40, seeds=1, timeout_s=60.0)
    assert result.links_shed > 10, result
    assert result.max_join_links <= 2, result
    assert result.convergence_s is not None, result


@pytest.mark.slow
def test_members_at_their_link_limit_are_not_suspected(monkeypatch):
    real_init = Overlay.__init__

    def init_with_low_limit(self, *args):
        real_init(self, *args)
        self.max_links = 11

    monkeypatch.setattr(Overlay, "__init__", init_with_low_limit)
    cluster = Cluster(seed=1)
    cluster.start_many(30, seeds=3)
    assert cluster.run(60.0, cluster.views_agree)
    cluster.run(30.0)
    assert cluster.views_agree()
    hosts = cluster.hosts.values()
    assert sum(host.core.links_shed for host in hosts) > 0
    for host in hosts:
        links = set(host.core._links) - set(host.core._unwanted)
        # A node exceeds the limit only with links that it wants itself.
        assert len(links) <= max(11, sum(inside.overlay(host.core).wants(peer) for peer in links))
    assert member_events(cluster, MemberSuspected, MemberFailed) == []


@pytest.mark.slow
def test_simultaneous_joins_in_four_zones_form_the_expected_overlay():
    grown = Cluster(seed=13, zone_of=round_robin_zones(4))
    result = bootstrap(grown, 28)
    assert result.convergence_s is not None, result
    assert result.max_overlay_links <= MAX_LINKS, result
    assert result.false_positives == 0, result
    grown.run(30.0)
    converged = Cluster(seed=13, zone_of=round_robin_zones(4))
    converged.start_converged(28)
    for name, host in converged.hosts.items():
        assert set(host.links) == set(grown.hosts[name].links), name


# --- single joins ---------------------------------------------------------------------------------


@pytest.mark.slow
def test_seed_sends_neighbor_records_and_neighbors_send_the_rest(
    sent,
):
    cluster = Cluster(seed=6)
    cluster.start_converged(80)
    seed = non_neighbor_of(cluster, "late")
    sent.clear()
    late = cluster.start("late", seed)
    assert cluster.run(5.0, cluster.views_agree)
    to_late = [(source, message) for source, target, message in sent if target == "late"]
    from_seed = [message for source, message in to_late if source == seed]
    assert total(MemberEntries, from_seed) >= 79
    # Five rings. On each side: two neighbors and a spare on ring 0, one and a spare elsewhere.
    assert 8 <= total(Records, from_seed) <= 22
    from_others = {
        name: total(Records, [message for source, message in to_late if source == name])
        for name in {source for source, _ in to_late} - {seed}
    }
    assert sum(from_others.values()) >= 79 - 22
    assert len([name for name in from_others if from_others[name]]) >= 6
    assert max(from_others.values()) <= 20
    # The joiner closes the join link when its own links are up.
    cluster.run(1.0)
    assert cluster.hosts[seed].id not in late.links
    assert late.core.link_counts()[1] == 0


@pytest.mark.slow
def test_joiner_requests_each_record_once(sent):
    cluster = Cluster(seed=8)
    cluster.start_converged(40)
    sent.clear()
    cluster.start("late", "n000", "n001", "n002")
    assert cluster.run(5.0, cluster.views_agree)
    requested = [
        key
        for source, _, message in sent
        if source == "late" and isinstance(message, RecordsRequest)
        for key in message.keys
    ]
    assert len(requested) == len(set(requested)) >= 30


@pytest.mark.slow
def test_join_link_carries_no_membership_updates(sent):
    """Otherwise a seed would gossip about each joiner to all other joiners."""
    cluster = Cluster(seed=14)
    cluster.start_converged(30)
    name = non_neighbor_of(cluster, "late")
    seed = cluster.hosts[name]
    late = cluster.start("late", name)
    assert cluster.run(5.0, lambda: seed.id in late.links, poll_s=0.001)
    # Keep the join link up until another member is suspected.
    inside.overlay(late.core).is_connected = lambda: False
    sent.clear()
    cluster.crash("n029")
    cluster.run(3.0)
    to_joiner = [message for source, target, message in sent if (source, target) == (name, "late")]
    assert seed.id in late.links
    updates = [update for each in to_joiner if hasattr(each, "updates") for update in each.updates]
    assert not [update for update in updates if update.state is MemberState.SUSPECT]
    assert late.state_of("n029") is not MemberState.ALIVE


@pytest.mark.slow
def test_late_joiner_in_four_zones_gets_the_expected_neighbors():
    cluster = Cluster(seed=15, zone_of=round_robin_zones(4))
    cluster.start_converged(28)
    late = cluster.start("n028", "n000", "n001", "n002")
    assert cluster.run(10.0, cluster.views_agree)
    cluster.run(40.0)
    converged = Cluster(seed=15, zone_of=round_robin_zones(4))
    converged.start_converged(29)
    for name in converged.hosts:
        assert set(converged.hosts[name].links) == set(cluster.hosts[name].links), name
    # The joiner used its zone's rings only after it had learned their members.
    assert late.peak_overlay_links <= 20
    assert max(host.peak_overlay_links for host in cluster.hosts.values()) <= MAX_LINKS
    assert member_events(cluster, MemberSuspected, MemberFailed) == []


@pytest.mark.slow
def test_first_node_with_unreachable_seeds_links_to_later_nodes():
    cluster = Cluster(seed=10)
    first = cluster.start("a", "nowhere", "never")
    for number in range(20):
        cluster.start(f"b{number}", "a")
    assert cluster.run(10.0, cluster.views_agree)
    cluster.run(5.0)
    assert any(first.core.overlay.wants(peer) for peer in first.links)
    assert not inside.overlay(first.core).is_mesh()


@pytest.mark.slow
def test_joins_complete_when_a_seed_crashes_midway():
    cluster = Cluster(seed=11)
    cluster.start_many(24, seeds=3)
    cluster.run(0.02)
    cluster.crash("n001")
    assert cluster.run(40.0, cluster.views_agree)


def test_joiner_redials_after_losing_its_only_link():
    cluster = Cluster(seed=12)
    first = cluster.start("a")
    second = cluster.start("b", "a")
    assert cluster.run(1.0, lambda: bool(first.links), poll_s=0.001)
    cluster.break_link("a", "b")
    assert not second.links
    assert cluster.run(5.0, lambda: bool(second.links) and cluster.views_agree())


# --- load shedding --------------------------------------------------------------------------------


@pytest.mark.slow
def test_shed_joiner_is_redirected_to_at_most_16_addresses(monkeypatch, sent):
    cluster = Cluster(seed=6)
    cluster.start_converged(30)
    monkeypatch.setattr(core_module, "MAX_JOINERS", 0)
    name = non_neighbor_of(cluster, "late")
    seed = cluster.hosts[name]
    converged = {cluster.seed_address(peer.name) for peer in seed.links}
    sent.clear()
    late = cluster.start("late", name)
    cluster.run(0.05)
    (busy,) = [
        message
        for source, target, message in sent
        if (source, target) == (name, "late") and isinstance(message, Records)
    ]
    assert busy.records == ()
    assert 8 <= len(busy.busy_addresses) <= 16
    assert set(busy.busy_addresses) <= converged
    assert seed.core.links_shed == 1
    # The link is closed at both ends without causing a suspicion.
    assert cluster.run(
        0.3, lambda: seed.id not in late.links and late.id not in seed.links, poll_s=0.001
    )
    # The seed gossips the joiner's record, so its future neighbors dial it.
    assert cluster.run(15.0, cluster.views_agree)
    assert member_events(cluster, MemberSuspected, MemberFailed) == []


@pytest.mark.slow
@pytest.mark.threat("member")
def test_attackers_holding_all_join_links_cannot_block_a_joiner(monkeypatch):
    """Silent members occupy all of a seed's 64 slots for joining nodes. A new node still joins, and
    the silent links close within 35 s.
    """
    monkeypatch.setattr(core_module, "MAX_JOINERS", 4)
    cluster = Cluster(seed=16)
    cluster.start_converged(30)
    name = non_neighbor_of(cluster, "late")
    for number in range(4):
        attacker = cluster.start(f"x{number}", name)
        cluster.malicious.add(attacker.id)
        # They request nothing, want no links, and never close one.
        attacker.send = lambda _end, _message: None
        inside.overlay(attacker.core).wants = lambda _peer: False
    seed = cluster.hosts[name]
    assert cluster.run(1.0, lambda: seed.core.link_counts()[1] == 4, poll_s=0.001)
    late = cluster.start("late", name)
    # The joiner's neighbors learn of it from the seed and dial it.
    assert cluster.run(20.0, lambda: len(late.alive_names()) >= 31)
    timeout_s = core_module.UNWANTED_LINK_S + CLOSE_AFTER_S
    assert cluster.run(timeout_s, lambda: seed.core.link_counts()[1] == 0)


# --- malicious seeds ------------------------------------------------------------------------------


def malicious_seed(cluster, name, *forged):
    """Make a seed send only these messages, on each new link."""
    attacker = ByzantineNode(cluster, name)
    real_emit = attacker.host.endpoint.emit

    def emit_and_forge(*events):
        real_emit(*events)
        for event in events:
            if isinstance(event, LinkUp):
                for message in forged:
                    event.link.end.send(message)

    attacker.host.endpoint.emit = emit_and_forge
    attacker.host.send = lambda _end, _message: None
    return attacker


@pytest.mark.slow
@pytest.mark.threat("member")
def test_seed_that_always_claims_to_be_busy_cannot_block_a_joiner(monkeypatch):
    """A seed always claims to be busy and redirects to hosts that do not exist. The node joins
    through its other seed.
    """
    cluster = Cluster(seed=17)
    cluster.start_converged(24)
    forged = [
        Records((), (), tuple(f"ghost{number}{each}.sim:7946" for each in range(16)))
        for number in range(10)
    ]
    malicious_seed(cluster, "n000", *forged)
    # The honest seed is also busy at first.
    monkeypatch.setattr(core_module, "MAX_JOINERS", 0)
    late = cluster.start("late", "n000", non_neighbor_of(cluster, "late"))
    cluster.run(0.5)
    monkeypatch.setattr(core_module, "MAX_JOINERS", 64)
    assert cluster.run(15.0, lambda: len(late.alive_names()) == 25)


@pytest.mark.threat("member")
@pytest.mark.slow
def test_busy_reply_from_a_neighbor_affects_only_that_link():
    """A neighbor sends an unsolicited busy reply with a redirect. Only that link is affected, and
    the redirect is not followed.
    """
    cluster = Cluster(seed=18)
    cluster.start_converged(24)
    victim = cluster.hosts["n005"]
    attacker = ByzantineNode(cluster, next(iter(victim.links)).name)
    dialed = []
    dial = cluster.dial
    cluster.dial = lambda host, location, *rest, **more: (
        dialed.append(location),
        dial(host, location, *rest, **more),
    )
    links = len(victim.links)
    attacker.send(Records((), (), ("ghost.sim:7946",)), to="n005")
    cluster.run(0.02)
    assert len(victim.links) >= links - 1
    cluster.run(30.0)
    assert "ghost" not in dialed
    # The neighbor is alive, so the victim reconnects.
    assert attacker.id in victim.links
    assert member_events(cluster, MemberSuspected, MemberFailed) == []


@pytest.mark.threat("member")
@pytest.mark.slow
def test_seed_inventing_members_cannot_block_a_joiner_or_fill_memory():
    """A seed lists 15,000 invented members. The joining node queues at most 10,000, and joins
    through its other seed.
    """
    cluster = Cluster(seed=20)
    cluster.start_converged(24)
    entries = [
        MemberEntry(MemberKey(bytes((number % 256, number // 256)) * 8), 1, 0, MemberState.ALIVE)
        for number in range(15_000)
    ]
    pages = [
        MemberEntries((), tuple(entries[at : at + 1_500]), False) for at in range(0, 15_000, 1_500)
    ]
    malicious_seed(cluster, "n000", *pages)
    late = cluster.start("late", "n000", non_neighbor_of(cluster, "late"))
    swim = inside.swim(late.core)
    peak = 0
    for _ in range(40):
        cluster.run(0.05)
        peak = max(peak, len(swim.fetcher._unknown))
    assert 5_000 < peak <= MAX_QUEUED
    assert cluster.run(30.0, lambda: len(late.alive_names()) == 25)
    # After 10 s, the overlay depends only on members with a known record.
    cluster.run(15.0)
    assert late.core._size_estimate_until == inf
    assert sum(late.core.overlay.wants(peer) for peer in late.links) >= 8


@pytest.mark.threat("member")
@pytest.mark.slow
def test_seed_claiming_an_empty_cluster_cannot_block_a_joiner():
    """A seed claims that the cluster is empty. The joining node learns of all members through its
    other seed.

    An empty table completes the first sync; entries from other nodes arrive later.
    """
    cluster = Cluster(seed=20)
    cluster.start_converged(24)
    malicious_seed(cluster, "n000", MemberEntries((), (), False))
    late = cluster.start("late", "n000", non_neighbor_of(cluster, "late"))
    assert cluster.run(10.0, lambda: len(late.alive_names()) == 25)
    cluster.run(20.0)
    assert len([peer for peer in late.links if late.core.overlay.wants(peer)]) >= 8


@pytest.mark.slow
def test_join_costs_one_certificate_request_per_member_and_few_updates(sent):
    cluster = Cluster(seed=3, conditions=LAN_CONDITIONS)
    hosts = cluster.start_converged(60)
    link_count = sum(len(host.core.peers()) for host in hosts) / 2
    sent.clear()
    cluster.start("new", hosts[0].name)
    cluster.run(1.0)
    assert cluster.views_agree()
    frames = [type(frame) for sender, receiver, frame in sent if "new" not in (sender, receiver)]
    assert frames.count(CertificatesRequest) < len(hosts)
    # Some links carry it twice, when both ends relay it at the same time.
    assert frames.count(StateUpdates) < 1.4 * link_count
