"""Lag notices: a lagging member is notified once, wherever it is in the tree."""

from plumtree_quic.messages.broadcast import Behind
from plumtree_quic.proto.flow.lag_notices import MAX_ORIGINS, LagNotices
from tests.rigs.broadcast import key, node


class Rig:
    """A node whose first `children` links are its children in every tree."""

    def __init__(self, me, links, children):
        self.links = [node(name) for name in links]
        self.children = self.links[:children]
        self.notices = LagNotices(
            key(me), lambda _origin, every: self.links if every else self.children
        )


def recipients(effects):
    return [each.peer.name for each in effects]


def test_lagging_neighbor_is_notified_directly():
    rig = Rig("o", "abcd", 2)
    assert recipients(rig.notices.notify(1, 5, [node("c")])) == ["c"]


def test_notice_travels_down_the_tree_until_a_node_links_to_the_member():
    origin, relay = Rig("o", "abcd", 2), Rig("a", "ojkx", 2)
    effects = origin.notices.notify(1, 5, [node("x")])
    assert recipients(effects) == ["a", "b"]
    is_lagging, effects = relay.notices.on_notice(node("o"), effects[0].message)
    assert (is_lagging, recipients(effects)) == (False, ["x"])
    is_lagging, effects = Rig("x", "a", 0).notices.on_notice(node("a"), effects[0].message)
    assert (is_lagging, recipients(effects)) == (True, [])


def test_duplicate_and_older_notices_are_not_forwarded():
    rig = Rig("a", "obc", 3)

    def receive(epoch, number):
        message = Behind(key("o"), epoch, 5, number, key("x")[:8])
        return recipients(rig.notices.on_notice(node("o"), message)[1])

    assert receive(1, 2) == ["b", "c"]
    assert receive(1, 2) == receive(1, 1) == []
    assert receive(2, 1) == ["b", "c"]


def test_tracked_origins_are_bounded():
    rig = Rig("a", "b", 0)
    for number in range(MAX_ORIGINS + 10):
        message = Behind(number.to_bytes(16, "big"), 1, 5, 1, key("x")[:8])
        rig.notices.on_notice(node("b"), message)
    assert len(rig.notices._latest_versions) == MAX_ORIGINS
