"""Convergence: when a tree looks for faster parents again, and which offers win."""

import attrs
import pytest

from plumtree_quic.messages.broadcast import GraftRefused, GraftRefusedReason, Prune
from plumtree_quic.proto.broadcast.convergence import REFRESH_MESSAGES, REFRESH_MS
from plumtree_quic.proto.broadcast.trees import AVOID_S, PARENT_STREAK
from tests.rigs.broadcast import node
from tests.rigs.tree import LAN, ORIGIN, P, announced, gossip, grafts, ihave, sent, up

# One message a second, so every REFRESH_MESSAGES-th one is a refresh point.
ROUND = REFRESH_MESSAGES


class Leaf:
    """A node with a settled tree, whose parent pushes one bundle in each step."""

    def __init__(self, *, mesh=False, config=LAN, step_s=1.0, first=1):
        self.core = up(4, mesh=mesh, config=config)
        self.step_s = step_s
        self.seq = first - 1
        self.push(P[0])
        for peer in P[1:4]:
            self.core.receive(peer, Prune((ORIGIN,)), self.now)
        self.run(3 * ROUND + ROUND // 2 + 1 - self.seq)

    @property
    def now(self):
        return self.seq * self.step_s

    @property
    def parent(self):
        return self.core.trees.parent(ORIGIN)

    def push(self, peer, *, hop=3, delay_s=0.0):
        self.seq += 1
        frame = gossip(self.seq, hop=hop, signed_at=round(1000 * self.now))
        return self.core.receive(peer, frame, self.now + delay_s)

    def run(self, count):
        """Receive `count` bundles, and return those that were announced immediately."""
        immediate = []
        for _ in range(count):
            if announced(self.push(self.parent)):
                immediate.append(self.seq)
            self.core.advance(self.now + 0.9 * self.step_s)
        return immediate

    def run_to_refresh_point(self):
        self.run(ROUND - self.seq % ROUND)

    def race(self, peer, *, peer_hops, hop=3, lead_s=0.02):
        self.core.receive(peer, ihave(self.seq + 1, hop=peer_hops), self.now + self.step_s)
        return self.push(self.parent, hop=hop, delay_s=lead_s)


@pytest.mark.parametrize("mesh", [False, True])
def test_settled_leaf_starts_no_races(mesh):
    assert Leaf(mesh=mesh).run(4 * ROUND) == []


@pytest.mark.parametrize(
    "change",
    [
        lambda leaf: leaf.core.link_up(P[9], leaf.now),
        lambda leaf: leaf.core.link_down(P[3], leaf.now),
        lambda leaf: leaf.core.receive(P[3], Prune((ORIGIN,)), leaf.now),
        lambda leaf: leaf.core.receive(P[3], gossip(leaf.seq, signed_at=1000 * leaf.seq), leaf.now),
    ],
    ids=["link up", "link down", "child left", "duplicate"],
)
def test_tree_converges_at_the_two_refresh_points_after_a_change(change):
    leaf = Leaf()
    change(leaf)
    assert leaf.run(5 * ROUND) == [4 * ROUND + 1, 5 * ROUND + 1]


def test_fast_publisher_has_one_refresh_point_per_period_whenever_a_node_joined():
    step_s = 0.0625
    per_period = round(REFRESH_MS / 1000 / step_s)
    races = []
    for first in (1, 40, 70):
        leaf = Leaf(step_s=step_s, first=first)
        leaf.core.links.changed_at = float("inf")
        races.append(leaf.run(4 * per_period))
    assert races[0] == races[1] == races[2]
    assert len(races[0]) == 4


def test_optimization_threshold_of_255_turns_refresh_points_off():
    leaf = Leaf(config=attrs.evolve(LAN, optimization_threshold=255))
    leaf.core.link_up(P[9], leaf.now)
    assert leaf.run(3 * ROUND) == []


@pytest.mark.parametrize("is_relaying", [True, False])
def test_offer_wins_only_after_a_change(is_relaying):
    leaf = Leaf()
    leaf.core.set_relaying(is_relaying)
    leaf.run_to_refresh_point()
    leaf.race(P[1], peer_hops=1)
    assert leaf.parent == P[0]
    leaf.core.link_up(P[9], leaf.now)
    leaf.run_to_refresh_point()
    leaf.race(P[1], peer_hops=1)
    assert leaf.parent == P[1]
    leaf.run(3 * ROUND)
    leaf.race(P[2], peer_hops=1)
    assert leaf.parent == P[1]


@pytest.mark.parametrize(("peer_hops", "wins"), [(1, True), (2, False), (3, False)])
def test_only_fewer_hops_win_in_a_mesh(peer_hops, wins):
    leaf = Leaf(mesh=True)
    leaf.run_to_refresh_point()
    leaf.race(P[1], peer_hops=peer_hops)
    assert leaf.parent == (P[1] if wins else P[0])


@pytest.mark.parametrize(("delay_s", "wins"), [(0.0, True), (0.001, False)])
def test_offer_that_is_read_after_the_push_wins_only_a_tie(delay_s, wins):
    leaf = Leaf(mesh=True)
    leaf.run_to_refresh_point()
    leaf.core.receive(P[1], ihave(leaf.seq, hop=1), leaf.now + delay_s)
    assert leaf.parent == (P[1] if wins else P[0])


@pytest.mark.threat("member")
def test_relay_cannot_pose_as_the_origin():
    """A member of a mesh understates its hop count to become a parent and stay one. It cannot beat
    another relay next to the publisher, or the publisher itself.
    """
    leaf = Leaf(mesh=True)
    leaf.run_to_refresh_point()
    leaf.race(P[1], peer_hops=0, hop=2)
    assert leaf.parent == P[0]
    leaf.core.link_up(node("o"), leaf.now)
    leaf.race(node("o"), peer_hops=0, hop=1)
    assert leaf.parent == node("o")


def test_leaf_in_a_mesh_offers_a_shortcut_once_per_refresh_point():
    leaf = Leaf(mesh=True)
    immediate = []
    for _ in range(2 * ROUND):
        leaf.core.receive(P[1], ihave(leaf.seq, hop=5), leaf.now + 0.5)
        immediate += leaf.run(1)
    assert immediate == [4 * ROUND + 1, 5 * ROUND + 1]


def test_node_at_its_limit_of_children_makes_no_offers():
    me = up(4, mesh=False, config=attrs.evolve(LAN, eager_fanout=2, max_eager_peers=2))
    me.receive(P[0], gossip(1), 0.0)
    assert announced(me.receive(P[0], gossip(2), 1.0)) == {}


@pytest.mark.parametrize("reason", [GraftRefusedReason.FULL, GraftRefusedReason.BUSY])
def test_old_parent_is_grafted_again_if_the_winner_refuses(reason):
    leaf = Leaf(mesh=True)
    leaf.run_to_refresh_point()
    leaf.race(P[2], peer_hops=1)
    effects = leaf.core.receive(P[2], GraftRefused(ORIGIN, 1, (), reason), leaf.now + 0.022)
    assert grafts(effects) == [(P[0], (), True)]
    assert leaf.parent == P[0]


def test_winner_whose_pushes_are_late_is_avoided_for_a_while():
    leaf = Leaf(mesh=True)
    leaf.run_to_refresh_point()
    leaf.race(P[1], peer_hops=1)
    assert leaf.parent == P[1]
    leaf.core.receive(P[0], ihave(leaf.seq + 1, hop=2), leaf.now + 0.1)
    leaf.core.advance(leaf.now + 0.1 + 1.5 * LAN.graft_timeout)
    assert leaf.parent == P[0]
    replaced_at = leaf.now
    for _ in range(20):
        leaf.run_to_refresh_point()
        leaf.race(P[1], peer_hops=1)
        if leaf.parent == P[1]:
            break
    assert AVOID_S < leaf.now - replaced_at <= AVOID_S + ROUND + 1


def test_old_parent_does_not_win_back_with_the_pushes_that_were_in_flight():
    leaf = Leaf(mesh=True, step_s=0.001)
    leaf.race(P[1], peer_hops=1, lead_s=0.0)
    assert leaf.parent == P[1]
    for _ in range(2 * PARENT_STREAK):
        leaf.push(P[0])
    assert leaf.parent == P[1]
    duplicate = gossip(leaf.seq, signed_at=round(1000 * leaf.now))
    assert sent(leaf.core.receive(P[1], duplicate, leaf.now), Prune) == []


def test_parent_is_kept_until_it_has_pushed_all_that_the_winner_announced():
    """The winner pushes none of those, so they would wait for `graft_timeout`."""
    leaf = Leaf(mesh=True, step_s=0.001)
    leaf.core.receive(P[1], ihave(leaf.seq + 1, leaf.seq + 3), leaf.now)
    parents = []
    for _ in range(3):
        leaf.push(P[0])
        parents.append(leaf.parent)
    assert parents == [P[0], P[0], P[1]]
