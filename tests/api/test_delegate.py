"""Each protocol event calls the corresponding delegate method."""

import pytest

from plumtree_quic import Delegate
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.logs import LogLines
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
from plumtree_quic.runtime.callbacks import Callbacks
from plumtree_quic.wire import build_record
from tests.rigs import inside
from tests.rigs.nodes import node

B = NodeId("spiffe://test/node/b")
RECORD = build_record(node_id=B, epoch=1, incarnation=0, addresses=(), valid_until=1)
EVENTS = {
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


class Recorder(Delegate):
    def __init__(self):
        self.calls = []

    def __getattribute__(self, name):
        if name.startswith("on_"):
            return lambda *arguments: self.calls.append((name, *arguments))
        return super().__getattribute__(name)


@pytest.fixture
async def recorded(pki):
    recorder = Recorder()
    async with node(pki, delegate=recorder) as started:
        recorder.calls.clear()
        yield started, recorder.calls


@pytest.mark.parametrize("name", EVENTS)
async def test_event_calls_its_delegate_method(recorded, name):
    a, calls = recorded
    inside.emit(a, EVENTS[name])
    assert calls == [(name, B)]


async def test_failed_graft_reports_the_origin_if_known(recorded):
    a, calls = recorded
    inside.emit(a, GraftFailed(member_key(a.id), 1, (1, 2)))
    inside.emit(a, GraftFailed(member_key(B), 1, (1, 2)))
    assert calls == [("on_graft_failed", a.id), ("on_graft_failed", None)]


@pytest.mark.parametrize(
    ("name", "level", "event"),
    [
        ("on_member_joined", "INFO", "member.joined"),
        ("on_member_left", "INFO", "member.left"),
        ("on_member_failed", "WARNING", "member.failed"),
    ],
)
async def test_membership_changes_are_logged(recorded, caplog, name, level, event):
    a, _ = recorded
    with caplog.at_level("INFO", "plumtree_quic"):
        inside.emit(a, EVENTS[name])
    (line,) = caplog.records
    assert (line.levelname, line.event, line.peer) == (level, event, B)
    assert B in line.getMessage()


def test_log_counts_suppressed_security_events(caplog, monkeypatch):
    now = [0.0]
    monkeypatch.setattr("plumtree_quic.node.events.time.monotonic", lambda: now[0])
    events = Events(Callbacks(None), None)
    for now[0] in [*range(30), 100.0]:
        events.emit_security("signature.refused", {"peer": B, "reason": "too old"})
    last = caplog.records[-1]
    assert last.suppressed == 31 - len(caplog.records) > 0
    assert f"({last.suppressed} similar messages suppressed" in LogLines().format(last)
