"""Which of its former members a restarted node reports as silent."""

from plumtree_quic.ids import NodeId
from plumtree_quic.observe.silent_members import SILENT_TTL_S, SilentMembers


def ids(*names):
    return [NodeId(f"spiffe://test/node/{name}") for name in names]


def test_member_that_was_listed_once_is_never_silent_again():
    silent = SilentMembers.of(ids("a", "b"), 0)
    silent.update(ids("a"), 1)
    silent.update([], 2)
    assert silent.members([]) == ids("b")


def test_each_new_instance_replaces_one_of_its_own_identity():
    silent = SilentMembers.of(ids("web#1", "web#2", "web#3", "mail"), 0)
    live = ids("web#3", "web#4", "cron")
    silent.update(live, 1)
    assert silent.members(live) == ids("mail", "web#1")
    assert silent.members(live + ids("web#5", "web#6")) == ids("mail")


def test_members_are_forgotten_after_an_hour():
    silent = SilentMembers.of(ids("a"), 0)
    silent.update([], SILENT_TTL_S - 1)
    assert silent
    silent.update([], SILENT_TTL_S)
    assert (bool(silent), silent.members([])) == (False, [])
