"""When a bundle may use a newer wire feature."""

from types import SimpleNamespace

from plumtree_quic.proto.membership.older_members import RETURN_WINDOW_S, OlderMembers


def with_members(**minors):
    members = OlderMembers(3)
    for name, minor in minors.items():
        members.on_member_alive(SimpleNamespace(node_id=name, minor=minor))
    return members


def test_older_member_counts_until_it_can_no_longer_return():
    members = with_members(old=2, new=3)
    assert members.exist(1e6)
    members.on_member_gone("old", 0.0)
    members.on_member_gone("new", 10.0)
    assert members.exist(RETURN_WINDOW_S - 1)
    assert not members.exist(RETURN_WINDOW_S)


def test_upgraded_member_stops_counting_at_once():
    members = with_members(a=1)
    members.on_member_gone("a", 0.0)
    members.on_member_alive(SimpleNamespace(node_id="a", minor=3))
    assert not members.exist(1.0)
