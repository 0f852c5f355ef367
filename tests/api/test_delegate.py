"""Each fact of the protocol reaches the delegate method that is named after it."""

import pytest

from plumtree_quic import Delegate
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.logs import LogLines
from plumtree_quic.node.callbacks import Callbacks
from plumtree_quic.node.events import Events
from plumtree_quic.proto.effects import (
    CaughtUp,
    FellBehind,
    GraftFailed,
    GraftSent,
    MemberFailed,
    MemberJoined,
    MemberLagging,
    MemberLeft,
    MemberSuspected,
    MemberUpdated,
    PeerDemoted,
    PeerPromoted,
    PruneSent,
)
from plumtree_quic.wire import build_record
from tests.rigs import inside
from tests.rigs.nodes import node

B = NodeId("spiffe://test/node/b")
RECORD = build_record(node_id=B, epoch=1, incarnation=0, addresses=(), valid_until=1)
FACTS = {
    "on_member_joined": MemberJoined(RECORD),
    "on_member_updated": MemberUpdated(RECORD),
    "on_member_suspected": MemberSuspected(B),
    "on_member_failed": MemberFailed(B),
    "on_member_left": MemberLeft(B),
    "on_member_left_behind": MemberLagging(B),
    "on_member_caught_up": CaughtUp(B),
    "on_fell_behind": FellBehind(B),
    "on_eager_promotion": PeerPromoted(B),
    "on_lazy_demotion": PeerDemoted(B),
    "on_graft_sent": GraftSent(B, member_key(B), ((1, 2),)),
    "on_prune_sent": PruneSent(B, member_key(B)),
}


class Notes(Delegate):
    def __init__(self):
        self.calls = []

    def __getattribute__(self, name):
        if name.startswith("on_"):
            return lambda *arguments: self.calls.append((name, *arguments))
        return super().__getattribute__(name)


@pytest.fixture
async def noted(pki):
    notes = Notes()
    async with node(pki, delegate=notes) as started:
        notes.calls.clear()
        yield started, notes.calls


@pytest.mark.parametrize("name", FACTS)
async def test_a_fact_reaches_its_method(noted, name):
    a, calls = noted
    inside.tell(a, FACTS[name])
    assert calls == [(name, B)]


async def test_a_failed_graft_names_the_origin_when_it_is_known(noted):
    a, calls = noted
    inside.tell(a, GraftFailed(member_key(a.id), 1, (1, 2)))
    inside.tell(a, GraftFailed(member_key(B), 1, (1, 2)))
    assert calls == [("on_graft_failed", a.id), ("on_graft_failed", None)]


@pytest.mark.parametrize(
    ("name", "level", "event"),
    [
        ("on_member_joined", "INFO", "member.joined"),
        ("on_member_left", "INFO", "member.left"),
        ("on_member_failed", "WARNING", "member.failed"),
    ],
)
async def test_the_log_of_a_program_says_who_comes_and_goes(noted, caplog, name, level, event):
    a, _ = noted
    with caplog.at_level("INFO", "plumtree_quic"):
        inside.tell(a, FACTS[name])
    (line,) = caplog.records
    assert (line.levelname, line.event, line.peer) == (level, event, B)
    assert B in line.getMessage()


def test_the_log_says_how_many_security_events_were_left_out(caplog, monkeypatch):
    now = [0.0]
    monkeypatch.setattr("plumtree_quic.node.events.time.monotonic", lambda: now[0])
    events = Events(Callbacks(None), None)
    for now[0] in [*range(30), 100.0]:
        events.emit_security("signature.refused", {"peer": B, "reason": "too old"})
    last = caplog.records[-1]
    assert last.suppressed == 31 - len(caplog.records) > 0
    assert f"({last.suppressed} more like this" in LogLines().format(last)
