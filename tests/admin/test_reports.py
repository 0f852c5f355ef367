"""Reports for operators: the rolling-restart order and the unmet conditions of `wait`."""

import pytest

from plumtree_quic import Branch, ConfigError, Member, MemberState, NodeId
from plumtree_quic.admin.reports import unmet_conditions, update_order

ME, A, B, C, SEED = (NodeId(f"spiffe://test/node/{name}") for name in ("me", "a", "b", "c", "seed"))


class FakeNode:
    """A node with fixed trees and member states."""

    def __init__(self, *branches, states=None):
        self.id = ME
        self._branches = branches
        self._states = states or dict.fromkeys((A, B, C, ME, SEED), MemberState.ALIVE)

    def tree(self):
        return list(self._branches)

    def seeds(self):
        return {SEED}

    def members(self):
        return [Member(each, state, (), 1, 0, "", b"") for each, state in self._states.items()]

    def peer_count(self):
        return 2


def branch(origin, parent, *children):
    return Branch(origin, parent, children, 1, 0.0)


def test_update_order_starts_with_leaves_and_ends_with_seeds():
    # a relays for c and b, b relays for the seed, and this node relays for a.
    node = FakeNode(
        branch(C, A), branch(B, A), branch(SEED, B), branch(A, A, C), branch(ME, None, A, B)
    )
    assert update_order(node) == [C, B, ME, A, SEED]


def test_update_order_omits_dead_and_departed_members():
    states = {A: MemberState.DEAD, B: MemberState.LEFT, C: MemberState.SUSPECT}
    assert update_order(FakeNode(states=states)) == [C]


def test_unmet_peer_count_is_reported():
    assert unmet_conditions(FakeNode(), "peers=2") == []
    assert unmet_conditions(FakeNode(), "peers=3") == ["2 of 3 other members are alive"]


@pytest.mark.parametrize("condition", ["", "None", "peers", "peers=²", "links=3"])
def test_unknown_condition_is_rejected(condition):
    with pytest.raises(ConfigError, match="healthy, ready, converged or peers=N"):
        unmet_conditions(FakeNode(), condition)
