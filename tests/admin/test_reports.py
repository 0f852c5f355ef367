"""What a node tells its operator: whom to update first, and what lacks until all is settled."""

import pytest

from plumtree_quic import Branch, ConfigError, Member, MemberState, NodeId
from plumtree_quic.admin.reports import unmet_conditions, update_order

ME, A, B, C, SEED = (NodeId(f"spiffe://test/node/{name}") for name in ("me", "a", "b", "c", "seed"))


class Seen:
    """A node that has seen this."""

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


def test_who_relays_least_is_updated_first_and_seeds_last():
    # a brings c's and b's messages; b brings the seed's; we pass on a's.
    seen = Seen(
        branch(C, A), branch(B, A), branch(SEED, B), branch(A, A, C), branch(ME, None, A, B)
    )
    assert update_order(seen) == [C, B, ME, A, SEED]


def test_who_is_gone_is_not_updated():
    states = {A: MemberState.DEAD, B: MemberState.LEFT, C: MemberState.SUSPECT}
    assert update_order(Seen(states=states)) == [C]


def test_what_lacks_is_counted():
    assert unmet_conditions(Seen(), "peers=2") == []
    assert unmet_conditions(Seen(), "peers=3") == ["2 of 3 other members are alive"]


@pytest.mark.parametrize("wanted", ["", "None", "peers", "peers=²", "links=3"])
def test_an_unknown_condition_is_refused(wanted):
    with pytest.raises(ConfigError, match="healthy, converged or peers=N"):
        unmet_conditions(Seen(), wanted)
