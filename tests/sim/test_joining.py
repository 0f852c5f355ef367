"""Nodes join, alone and all at once, without too many links or bytes at the seeds."""

import attrs
import pytest

from plumtree_quic.ids import MemberKey
from plumtree_quic.messages import (
    MemberEntries,
    MemberEntry,
    MemberState,
    Records,
    RecordsRequest,
)
from plumtree_quic.net.interface import LinkUp
from plumtree_quic.proto import core as core_module
from plumtree_quic.proto.effects import MemberFailed, MemberSuspected
from plumtree_quic.proto.membership.record_fetch import QUEUED_MAX
from plumtree_quic.proto.overlay.neighbors import Overlay
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.faults import LAN_CONDITIONS, WAN_CONDITIONS
from plumtree_quic.sim.network import LinkEnd
from plumtree_quic.sim.scenarios.bootstrap import bootstrap
from plumtree_quic.sim.scenarios.catalog import SCENARIOS, ScenarioRun, run_scenario
from plumtree_quic.sim.scenarios.zones import zones_by_number
from tests.rigs import inside
from tests.rigs.byzantine import Liar, sim_id

# 3 * (2K + 2) of the LAN preset.
LINKS_MAX = 36


@pytest.fixture
def sent(monkeypatch):
    """A list that gets (sender, receiver, message) for each message on a link."""
    seen = []
    send = LinkEnd.send

    def note(end, message):
        seen.append((end.owner.id.name, end.peer.name, message))
        send(end, message)

    monkeypatch.setattr(LinkEnd, "send", note)
    return seen


def told(cluster, *kinds):
    return [effect for _, _, effect in cluster.journal.member_events if type(effect) in kinds]


def total(kind, messages):
    """Return how many records (or rows) these messages carry."""
    name = "records" if kind is Records else "rows"
    return sum(len(getattr(each, name)) for each in messages if isinstance(each, kind))


def no_neighbour_of(cluster, name):
    """Return a node that would not be a neighbour of `name`."""
    new = sim_id(name)
    return next(
        host.name
        for host in cluster.hosts.values()
        if not inside.overlay(host.core).would_be_neighbor(new)
    )


# --- many at once -------------------------------------------------------------------------------


@pytest.mark.parametrize(("preset", "nodes"), [("lan", 50), ("wan", 40), ("large_cluster", 40)])
def test_many_nodes_that_start_at_once_join_within_all_bounds(preset, nodes):
    run = ScenarioRun(nodes=nodes, seed=1, preset=preset)
    outcome = run_scenario(SCENARIOS["bootstrap"], run)
    assert outcome.passed, outcome
    figures = {each.name: each for each in outcome.metrics}
    assert figures["all know all after"].value <= 5.0
    assert 0 < figures["a seed sends per joiner"].value <= 200
    assert 5 < figures["a seed sends one joiner, most"].value <= 200
    assert figures["overlay links, most"].bound == {
        "lan": 36, "wan": 42, "large_cluster": 54
    }[preset]  # fmt: skip
    # No join link is left, and each node has only its own neighbours.
    assert figures["links per node, most"].value <= figures["overlay links, most"].bound / 3
    assert all(not host.core.link_counts()[1] for host in run.cluster.hosts.values())


@pytest.mark.parametrize("weather", [WAN_CONDITIONS, attrs.evolve(LAN_CONDITIONS, loss=0.1)])
def test_nodes_that_start_at_once_join_over_bad_links(weather):
    found = bootstrap(Cluster(seed=2, conditions=weather), 24, timeout_s=60.0)
    assert found.seconds is not None, found
    assert found.overlay_links_max <= LINKS_MAX, found


def test_a_seed_with_room_for_two_joiners_lets_all_in_one_after_the_other(monkeypatch):
    monkeypatch.setattr(core_module, "JOINERS_MAX", 2)
    found = bootstrap(Cluster(seed=5), 40, seeds=1, timeout_s=60.0)
    assert found.shed > 10, found
    assert found.join_links_max <= 2, found
    assert found.seconds is not None, found


def test_members_without_room_for_a_link_are_not_suspected(monkeypatch):
    made = Overlay.__init__

    def with_little_room(self, *args):
        made(self, *args)
        self.links_max = 11

    monkeypatch.setattr(Overlay, "__init__", with_little_room)
    cluster = Cluster(seed=1)
    cluster.start_many(40, seeds=3)
    assert cluster.run(60.0, cluster.views_agree)
    cluster.run(60.0)
    assert cluster.views_agree()
    hosts = cluster.hosts.values()
    assert sum(host.core.links_shed for host in hosts) > 0
    for host in hosts:
        links = set(host.core._links) - set(host.core._unwanted)
        # A node has more links only if it wants them itself.
        assert len(links) <= max(11, sum(inside.overlay(host.core).wants(peer) for peer in links))
    assert told(cluster, MemberSuspected, MemberFailed) == []


def test_nodes_of_four_zones_that_start_at_once_get_the_right_neighbours():
    grown = Cluster(seed=13, zone_of=zones_by_number(4))
    found = bootstrap(grown, 40)
    assert found.seconds is not None, found
    assert found.overlay_links_max <= LINKS_MAX, found
    assert found.suspected == 0, found
    grown.run(30.0)
    met = Cluster(seed=13, zone_of=zones_by_number(4))
    met.start_converged(40)
    for name, host in met.hosts.items():
        assert set(host.links) == set(grown.hosts[name].links), name


# --- one ----------------------------------------------------------------------------------------


def test_a_seed_sends_a_joiner_its_neighbours_records_and_they_send_the_rest(
    sent,
):
    cluster = Cluster(seed=6)
    cluster.start_converged(80)
    seed = no_neighbour_of(cluster, "late")
    sent.clear()
    late = cluster.start("late", seed)
    assert cluster.run(5.0, cluster.views_agree)
    to_late = [(source, message) for source, target, message in sent if target == "late"]
    of_seed = [message for source, message in to_late if source == seed]
    assert total(MemberEntries, of_seed) >= 79
    # Five rings, two places and a spare on each side of ring 0, one and a spare on the others.
    assert 8 <= total(Records, of_seed) <= 22
    of_others = {
        name: total(Records, [message for source, message in to_late if source == name])
        for name in {source for source, _ in to_late} - {seed}
    }
    assert sum(of_others.values()) >= 79 - 22
    assert len([name for name in of_others if of_others[name]]) >= 6
    assert max(of_others.values()) <= 20
    # The joiner closes the join link when its own links are up.
    cluster.run(1.0)
    assert cluster.hosts[seed].id not in late.links
    assert late.core.link_counts()[1] == 0


def test_a_joiner_asks_for_each_record_once(sent):
    cluster = Cluster(seed=8)
    cluster.start_converged(40)
    sent.clear()
    cluster.start("late", "n000", "n001", "n002")
    assert cluster.run(5.0, cluster.views_agree)
    asked = [
        key
        for source, _, message in sent
        if source == "late" and isinstance(message, RecordsRequest)
        for key in message.keys
    ]
    assert len(asked) == len(set(asked)) >= 30


def test_no_news_travel_on_a_join_link(sent):
    """Otherwise a seed would send the news of each joiner to all other joiners."""
    cluster = Cluster(seed=14)
    cluster.start_converged(30)
    name = no_neighbour_of(cluster, "late")
    seed = cluster.hosts[name]
    late = cluster.start("late", name)
    assert cluster.run(5.0, lambda: seed.id in late.links, poll_s=0.001)
    # The join link is still up when another member is accused.
    inside.overlay(late.core).is_up = lambda: False
    sent.clear()
    cluster.crash("n029")
    cluster.run(3.0)
    told_late = [message for source, target, message in sent if (source, target) == (name, "late")]
    assert seed.id in late.links
    facts = [fact for each in told_late if hasattr(each, "facts") for fact in each.updates]
    assert not [fact for fact in facts if fact.state is MemberState.SUSPECT]
    assert late.state_of("n029") is not MemberState.ALIVE


def test_a_late_joiner_of_four_zones_gets_the_right_neighbours():
    cluster = Cluster(seed=15, zone_of=zones_by_number(4))
    cluster.start_converged(40)
    late = cluster.start("n040", "n000", "n001", "n002")
    assert cluster.run(10.0, cluster.views_agree)
    cluster.run(40.0)
    met = Cluster(seed=15, zone_of=zones_by_number(4))
    met.start_converged(41)
    for name in met.hosts:
        assert set(met.hosts[name].links) == set(cluster.hosts[name].links), name
    # It used the rings of its zone only when it knew their members.
    assert late.peak_overlay_links <= 20
    assert max(host.peak_overlay_links for host in cluster.hosts.values()) <= LINKS_MAX
    assert told(cluster, MemberSuspected, MemberFailed) == []


def test_a_first_node_whose_seeds_never_answer_links_with_later_nodes():
    cluster = Cluster(seed=10)
    first = cluster.start("a", "nowhere", "never")
    for number in range(20):
        cluster.start(f"b{number}", "a")
    assert cluster.run(10.0, cluster.views_agree)
    cluster.run(5.0)
    assert any(first.core.overlay.wants(peer) for peer in first.links)
    assert not inside.overlay(first.core).is_mesh()


def test_joiners_get_in_when_a_seed_dies_while_it_serves_them():
    cluster = Cluster(seed=11)
    cluster.start_many(30, seeds=3)
    cluster.run(0.02)
    cluster.crash("n001")
    assert cluster.run(40.0, cluster.views_agree)


def test_a_joiner_that_loses_its_only_link_before_it_knows_its_neighbours_dials_again():
    cluster = Cluster(seed=12)
    first = cluster.start("a")
    second = cluster.start("b", "a")
    assert cluster.run(1.0, lambda: bool(first.links), poll_s=0.001)
    cluster.break_link("a", "b")
    assert not second.links
    assert cluster.run(5.0, lambda: bool(second.links) and cluster.views_agree())


# --- no room ------------------------------------------------------------------------------------


def test_a_joiner_that_is_turned_away_is_told_at_most_16_other_addresses(monkeypatch, sent):
    cluster = Cluster(seed=6)
    cluster.start_converged(40)
    monkeypatch.setattr(core_module, "JOINERS_MAX", 0)
    name = no_neighbour_of(cluster, "late")
    seed = cluster.hosts[name]
    met = {cluster.seed_address(peer.name) for peer in seed.links}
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
    assert set(busy.busy_addresses) <= met
    assert seed.core.links_shed == 1
    # The link is closed at both ends, and nobody is suspected for it.
    assert seed.id not in late.links
    assert late.id not in seed.links
    # The seed has its record, so its neighbours-to-be learn of it and dial it.
    assert cluster.run(15.0, cluster.views_agree)
    assert told(cluster, MemberSuspected, MemberFailed) == []


def test_join_links_end_so_liars_that_hold_them_keep_nobody_out(monkeypatch):
    """Liars take all join links of the only seed and say nothing on them."""
    monkeypatch.setattr(core_module, "JOINERS_MAX", 4)
    cluster = Cluster(seed=16)
    cluster.start_converged(30)
    name = no_neighbour_of(cluster, "late")
    for number in range(4):
        liar = cluster.start(f"x{number}", name)
        cluster.malicious.add(liar.id)
        # They ask for nothing, want no link, and never close one.
        liar.send = lambda _end, _message: None
        inside.overlay(liar.core).wants = lambda _peer: False
    seed = cluster.hosts[name]
    assert cluster.run(1.0, lambda: seed.core.link_counts()[1] == 4, poll_s=0.001)
    late = cluster.start("late", name)
    # Its neighbours hear of it from the seed and dial it.
    assert cluster.run(20.0, lambda: len(late.view()) >= 31)
    assert cluster.run(core_module.UNWANTED_LINK_S, lambda: seed.core.link_counts()[1] == 0)


# --- those who lie to a joiner ------------------------------------------------------------------


def lying_seed(cluster, name, *lies):
    """Make a seed send these messages to each node that greets it, and nothing else."""
    liar = Liar(cluster, name)
    tell = liar.host.endpoint.emit

    def greet(*events):
        tell(*events)
        for event in events:
            if isinstance(event, LinkUp):
                for lie in lies:
                    event.link.end.send(lie)

    liar.host.endpoint.emit = greet
    liar.host.send = lambda _end, _message: None
    return liar


def test_a_seed_that_is_always_busy_keeps_no_joiner_out(monkeypatch):
    cluster = Cluster(seed=17)
    cluster.start_converged(24)
    lies = [
        Records((), (), tuple(f"ghost{number}{each}.sim:7946" for each in range(16)))
        for number in range(10)
    ]
    lying_seed(cluster, "n000", *lies)
    # The other seed has no room at first, either.
    monkeypatch.setattr(core_module, "JOINERS_MAX", 0)
    late = cluster.start("late", "n000", no_neighbour_of(cluster, "late"))
    cluster.run(0.5)
    monkeypatch.setattr(core_module, "JOINERS_MAX", 64)
    assert cluster.run(15.0, lambda: len(late.view()) == 25)


def test_a_busy_answer_from_a_neighbour_costs_only_its_own_link():
    cluster = Cluster(seed=18)
    cluster.start_converged(24)
    victim = cluster.hosts["n005"]
    liar = Liar(cluster, next(iter(victim.links)).name)
    dialled = []
    dial = cluster.dial
    cluster.dial = lambda host, place, *rest, **more: (
        dialled.append(place),
        dial(host, place, *rest, **more),
    )
    links = len(victim.links)
    liar.say(Records((), (), ("ghost.sim:7946",)), to="n005")
    cluster.run(0.02)
    assert len(victim.links) >= links - 1
    cluster.run(30.0)
    assert "ghost" not in dialled
    # The neighbour is alive, so the victim links with it again.
    assert liar.id in victim.links
    assert told(cluster, MemberSuspected, MemberFailed) == []


def test_a_seed_that_invents_thousands_of_members_keeps_no_joiner_out_and_fills_no_memory():
    cluster = Cluster(seed=20)
    cluster.start_converged(24)
    rows = [
        MemberEntry(MemberKey(bytes((number % 256, number // 256)) * 8), 1, 0, MemberState.ALIVE)
        for number in range(15_000)
    ]
    pages = [
        MemberEntries((), tuple(rows[at : at + 1_500]), False) for at in range(0, 15_000, 1_500)
    ]
    lying_seed(cluster, "n000", *pages)
    late = cluster.start("late", "n000", no_neighbour_of(cluster, "late"))
    swim = inside.swim(late.core)
    most = 0
    for _ in range(40):
        cluster.run(0.05)
        most = max(most, len(swim.fetcher._unknown))
    assert 5_000 < most <= QUEUED_MAX
    assert cluster.run(30.0, lambda: len(late.view()) == 25)
    # After 10 s the overlay depends only on members that are known.
    cluster.run(15.0)
    assert late.core._estimate_until is None
    assert sum(late.core.overlay.wants(peer) for peer in late.links) >= 8


def test_a_seed_that_claims_to_know_nobody_keeps_no_joiner_out():
    """Empty rows end the wait for the first comparison; rows of other nodes come later."""
    cluster = Cluster(seed=20)
    cluster.start_converged(24)
    lying_seed(cluster, "n000", MemberEntries((), (), False))
    late = cluster.start("late", "n000", no_neighbour_of(cluster, "late"))
    assert cluster.run(10.0, lambda: len(late.view()) == 25)
    cluster.run(20.0)
    assert len([peer for peer in late.links if late.core.overlay.wants(peer)]) >= 8
