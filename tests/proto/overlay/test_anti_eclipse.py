"""Eclipse protection: a node surrounded by one identity keeps links to others."""

from math import inf
from random import Random

import pytest

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.ids import NodeId
from plumtree_quic.proto.effects import Connect
from plumtree_quic.proto.overlay.neighbors import Overlay
from tests.rigs.eclipse import surround
from tests.rigs.membership import node_id

ME = node_id("me")
ATTACKER = node_id("enemy")
OTHERS = [node_id(f"n{number:03}") for number in range(100)]


@pytest.fixture(scope="module")
def attackers():
    return surround(ME, ATTACKER, depth=4)


def join(overlay, members):
    """Add members. Every requested link comes up immediately."""
    perform(
        overlay, [each for one in members for each in overlay.on_member_alive(one, ("x:1",), 0.0)]
    )


def perform(overlay, effects):
    for effect in effects:
        if isinstance(effect, Connect):
            perform(overlay, overlay.link_up(effect.peer, 0.0))


def converge(overlay):
    while (deadline := overlay.next_deadline()) < inf:
        perform(overlay, overlay.advance(deadline))


def desired(overlay, others=OTHERS):
    return [each for each in others if overlay.wants(each)]


@pytest.fixture
def eclipsed(attackers):
    overlay = Overlay(ME, PlumtreeConfig(), Random(1))
    join(overlay, [*OTHERS, *attackers])
    converge(overlay)
    return overlay


@pytest.mark.slow
def test_eclipsed_node_links_with_two_members_of_other_identities(eclipsed, attackers):
    assert len(desired(eclipsed, attackers)) >= 10
    assert len(desired(eclipsed)) == 2


def test_random_peers_are_kept_until_they_depart(eclipsed, attackers):
    first, second = desired(eclipsed)
    late = [node_id(f"late{number}") for number in range(50)]
    join(eclipsed, late)
    perform(eclipsed, eclipsed.on_member_gone(attackers[0], 0.0))
    converge(eclipsed)
    assert desired(eclipsed) == [first, second]
    perform(eclipsed, eclipsed.on_member_gone(first, 0.0))
    converge(eclipsed)
    kept = desired(eclipsed, [*OTHERS, *late])
    assert len(kept) == 2
    assert second in kept


def test_unreachable_random_peer_is_replaced(eclipsed):
    first, second = desired(eclipsed)
    perform(eclipsed, eclipsed.link_down(first, 0.0))
    perform(eclipsed, eclipsed.on_unreachable(first, 0.0))
    converge(eclipsed)
    assert first not in desired(eclipsed)
    assert second in desired(eclipsed)
    assert len(desired(eclipsed)) == 2


def test_random_peers_are_dropped_when_the_eclipse_ends(eclipsed, attackers):
    for each in attackers:
        perform(eclipsed, eclipsed.on_member_gone(each, 0.0))
    converge(eclipsed)
    baseline = Overlay(ME, PlumtreeConfig(), Random(2))
    join(baseline, OTHERS)
    converge(baseline)
    assert desired(eclipsed) == desired(baseline)


def test_later_joiners_can_become_random_peers(attackers):
    overlay = Overlay(ME, PlumtreeConfig(), Random(1))
    join(overlay, [*attackers, OTHERS[0]])
    assert desired(overlay) == [OTHERS[0]]
    join(overlay, OTHERS[1:3])
    assert len(desired(overlay)) == 2


def test_instances_of_the_own_identity_are_not_an_eclipse(attackers):
    overlay = Overlay(NodeId(f"{ATTACKER}#me"), PlumtreeConfig(), Random(1))
    join(overlay, [*attackers, *OTHERS[:3]])
    converge(overlay)
    neighbors = set(overlay.rings.candidates())
    assert {each for each in [*attackers, *OTHERS] if overlay.wants(each)} == neighbors


def test_random_peers_count_toward_max_peers(attackers):
    overlay = Overlay(ME, PlumtreeConfig(max_peers=9), Random(1))
    join(overlay, [*OTHERS, *attackers])
    converge(overlay)
    assert len(desired(overlay)) == 2
    assert len(desired(overlay, attackers)) == 7


def test_every_member_monitors_an_eclipsed_member(attackers):
    overlay = Overlay(node_id("other"), PlumtreeConfig(), Random(1))
    join(overlay, [*OTHERS, ME])
    far = [each for each in OTHERS if not overlay.is_monitor(each, ME)]
    assert far
    join(overlay, attackers)
    assert all(overlay.is_monitor(each, ME) for each in far)
    assert not all(overlay.is_monitor(each, far[0]) for each in OTHERS)
