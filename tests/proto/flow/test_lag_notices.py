"""Members hear that a publisher has left them behind, once, wherever they are."""

from plumtree_quic.messages import Behind
from plumtree_quic.proto.flow.lag_notices import ORIGINS_MAX, LagNotices
from tests.rigs.broadcast import key, node


class Rig:
    """One node with links; the first are its children in every tree."""

    def __init__(self, me, links, children):
        self.links = [node(name) for name in links]
        self.children = self.links[:children]
        self.notices = LagNotices(
            key(me), lambda _origin, every: self.links if every else self.children
        )


def told(effects):
    return [each.peer.name for each in effects]


def test_a_neighbour_that_is_left_behind_is_the_only_one_to_be_told():
    rig = Rig("o", "abcd", 2)
    assert told(rig.notices.notify(1, 5, [node("c")])) == ["c"]


def test_a_notice_travels_down_the_tree_until_a_node_knows_the_member():
    origin, relay = Rig("o", "abcd", 2), Rig("a", "ojkx", 2)
    effects = origin.notices.notify(1, 5, [node("x")])
    assert told(effects) == ["a", "b"]
    is_named, effects = relay.notices.on_behind(node("o"), effects[0].message)
    assert (is_named, told(effects)) == (False, ["x"])
    is_named, effects = Rig("x", "a", 0).notices.on_behind(node("a"), effects[0].message)
    assert (is_named, told(effects)) == (True, [])


def test_a_notice_is_passed_on_once_and_an_older_one_never():
    rig = Rig("a", "obc", 3)

    def hear(epoch, number):
        message = Behind(key("o"), epoch, 5, number, key("x")[:8])
        return told(rig.notices.on_behind(node("o"), message)[1])

    assert hear(1, 2) == ["b", "c"]
    assert hear(1, 2) == hear(1, 1) == []
    assert hear(2, 1) == ["b", "c"]


def test_a_node_remembers_a_bounded_number_of_notices():
    rig = Rig("a", "b", 0)
    for number in range(ORIGINS_MAX + 10):
        message = Behind(number.to_bytes(16, "big"), 1, 5, 1, key("x")[:8])
        rig.notices.on_behind(node("b"), message)
    assert len(rig.notices._newest) == ORIGINS_MAX
