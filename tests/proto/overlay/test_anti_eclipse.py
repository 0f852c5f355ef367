"""A node keeps links to other identities when one has chosen its names to surround it."""

from random import Random

import pytest

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.ids import NodeId
from plumtree_quic.proto.effects import Connect
from plumtree_quic.proto.overlay.neighbors import Overlay
from tests.rigs.membership import node_id
from tests.rigs.surround import surround

ME = node_id("me")
ENEMY = node_id("enemy")
OTHERS = [node_id(f"n{number:03}") for number in range(100)]


@pytest.fixture(scope="module")
def enemies():
    return surround(ME, ENEMY, depth=4)


def join(overlay, members):
    """Let members join. Every link that the node wants comes up at once."""
    perform(overlay, [each for one in members for each in overlay.member_alive(one, ("x:1",), 0.0)])


def perform(overlay, effects):
    for effect in effects:
        if isinstance(effect, Connect):
            perform(overlay, overlay.link_up(effect.peer, 0.0))


def settle(overlay):
    while (deadline := overlay.next_deadline()) is not None:
        perform(overlay, overlay.advance(deadline))


def outside(overlay, others=OTHERS):
    return [each for each in others if overlay.wants(each)]


@pytest.fixture
def surrounded(enemies):
    overlay = Overlay(ME, PlumtreeConfig(), Random(1))
    join(overlay, [*OTHERS, *enemies])
    settle(overlay)
    return overlay


def test_a_surrounded_node_links_with_two_members_of_other_identities(surrounded, enemies):
    assert len(outside(surrounded, enemies)) >= 10
    assert len(outside(surrounded)) == 2


def test_outsiders_stay_until_they_are_gone(surrounded, enemies):
    first, second = outside(surrounded)
    late = [node_id(f"late{number}") for number in range(50)]
    join(surrounded, late)
    perform(surrounded, surrounded.member_gone(enemies[0], 0.0))
    settle(surrounded)
    assert outside(surrounded) == [first, second]
    perform(surrounded, surrounded.member_gone(first, 0.0))
    settle(surrounded)
    kept = outside(surrounded, [*OTHERS, *late])
    assert len(kept) == 2
    assert second in kept


def test_an_outsider_that_cannot_be_reached_is_replaced(surrounded):
    first, second = outside(surrounded)
    perform(surrounded, surrounded.link_down(first, 0.0))
    perform(surrounded, surrounded.unreachable(first, 0.0))
    settle(surrounded)
    assert first not in outside(surrounded)
    assert second in outside(surrounded)
    assert len(outside(surrounded)) == 2


def test_without_a_crowd_only_neighbours_are_wanted(surrounded, enemies):
    for each in enemies:
        perform(surrounded, surrounded.member_gone(each, 0.0))
    settle(surrounded)
    plain = Overlay(ME, PlumtreeConfig(), Random(2))
    join(plain, OTHERS)
    settle(plain)
    assert outside(surrounded) == outside(plain)


def test_members_that_join_later_become_outsiders(enemies):
    overlay = Overlay(ME, PlumtreeConfig(), Random(1))
    join(overlay, [*enemies, OTHERS[0]])
    assert outside(overlay) == [OTHERS[0]]
    join(overlay, OTHERS[1:3])
    assert len(outside(overlay)) == 2


def test_siblings_of_a_node_are_no_crowd(enemies):
    overlay = Overlay(NodeId(f"{ENEMY}#me"), PlumtreeConfig(), Random(1))
    join(overlay, [*enemies, *OTHERS[:3]])
    settle(overlay)
    neighbours = set(overlay.rings.candidates())
    assert {each for each in [*enemies, *OTHERS] if overlay.wants(each)} == neighbours


def test_outsiders_keep_within_max_peers(enemies):
    overlay = Overlay(ME, PlumtreeConfig(max_peers=9), Random(1))
    join(overlay, [*OTHERS, *enemies])
    settle(overlay)
    assert len(outside(overlay)) == 2
    assert len(outside(overlay, enemies)) == 7


def test_everybody_may_accuse_a_surrounded_member_and_only_neighbours_another_one(enemies):
    overlay = Overlay(node_id("other"), PlumtreeConfig(), Random(1))
    join(overlay, [*OTHERS, ME])
    far = [each for each in OTHERS if not overlay.is_monitor(each, ME)]
    assert far
    join(overlay, enemies)
    assert all(overlay.is_monitor(each, ME) for each in far)
    assert not all(overlay.is_monitor(each, far[0]) for each in OTHERS)
