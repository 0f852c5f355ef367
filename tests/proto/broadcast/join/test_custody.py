"""What a member can make its neighbor keep and report, and whom the neighbor believes."""

from random import Random
from types import SimpleNamespace

import attrs
import pytest

from plumtree_quic import PlumtreeConfig, wire
from plumtree_quic.errors import WireError
from plumtree_quic.ids import MAX_NODE_ID_BYTES, NodeId, member_key
from plumtree_quic.messages import absences
from plumtree_quic.messages.absences import (
    Absence,
    Backlog,
    Claim,
    Keep,
    KeepReply,
    Purpose,
    Started,
    SubscriberName,
    Unread,
)
from plumtree_quic.messages.broadcast import Gossip
from plumtree_quic.messages.link import Lane
from plumtree_quic.proto.broadcast.join.custody import MAX_TAKEN_PER_IDENTITY
from plumtree_quic.proto.broadcast.plumtree import Plumtree
from plumtree_quic.proto.effects import Send
from plumtree_quic.wire.values import MAX_EPOCH, MAX_FRAME_BYTES, MAX_MILLISECONDS, MAX_SEQ
from tests.rigs.broadcast import bundle, key, node

CONFIG = PlumtreeConfig()
WINDOW_S = CONFIG.storage.retention
LEAVER, OTHER = node("leaver#a"), node("other")
STREAM = (key("o"), 1)
NAME = SubscriberName(bytes(8), bytes(8))


def record(node_id, epoch):
    return SimpleNamespace(node_id=node_id, epoch=epoch)


def holder(live=()):
    """Return a core that has five messages, and is linked to LEAVER and OTHER."""
    me = Plumtree(key("me"), 1, CONFIG, Random(0), wire.parse_bundle, live_records=lambda: live)
    me.baseline.mark_rejoined()
    for peer in (LEAVER, OTHER):
        me.link_up(peer, 0.0, takes_custody=True)
    for seq in range(1, 6):
        me.receive(OTHER, Gossip(1, bundle(seq)), 0.0)
    return me


def absence(node_id=LEAVER, **fields):
    backlog = Backlog(NAME, False, 3, (Unread(STREAM, 3, 5),))
    return Absence(member_key(node_id), 1, 0, True, (), (backlog,), node_id=node_id, **fields)


def sent(effects, kind):
    return [each for each in effects if type(each) is Send and type(each.message) is kind]


def entrust(me, frame, now=1.0):
    me.receive(LEAVER, frame, now)
    effects = me.receive(LEAVER, Keep(True, (), ((frame.member, frame.epoch),)), now)
    return sent(effects, KeepReply)[0].message.is_accepted


def test_backlog_is_kept_beyond_the_ttl_until_it_is_reported():
    me = holder()
    assert entrust(me, absence())
    me.advance(WINDOW_S - 1)
    assert me.streams.by_key[STREAM].cached.held.ranges() == [(3, 5)]
    me.advance(WINDOW_S + 1)
    assert not me.cached_message_count()


def test_joining_node_fetches_no_copy_before_it_has_a_baseline():
    me = Plumtree(key("me"), 1, CONFIG, Random(0), wire.parse_bundle)
    me.link_up(LEAVER, 0.0, takes_custody=True)
    effects = me.receive(LEAVER, Keep(False, (Unread(STREAM, 3, 5),), ()), 0.0)
    assert [each.message for each in effects] == [KeepReply(False, True, 3)]


def test_one_identity_can_leave_only_so_many_backlogs():
    me = holder()
    frames = (absence(node(f"made-up-{n}"), purpose=Purpose.HAND_ON) for n in range(1_000))
    accepted_count = sum(entrust(me, each) for each in frames)
    assert accepted_count == MAX_TAKEN_PER_IDENTITY // 2
    assert len(me.custody.pop_unclaimed(WINDOW_S + 1, [])) == accepted_count


def test_hearsay_cannot_stop_a_live_member():
    me = holder(live=[record(OTHER, 1)])
    assert not entrust(me, absence(OTHER, purpose=Purpose.HAND_ON))
    assert me.baseline.absences.get(member_key(OTHER)) is None


@pytest.mark.parametrize("cause", ["leaving", "leaf"])
def test_node_that_could_not_return_a_backlog_refuses_it(cause):
    me = holder()
    if cause == "leaf":
        me.set_relaying(False)
    else:
        me.handover.finish(0.5, [])
    assert not entrust(me, absence())


@pytest.mark.parametrize("has_successor", [False, True])
def test_relayed_claim_counts_only_if_a_successor_has_started(has_successor):
    me = holder()
    entrust(me, absence())
    claim = Claim(member_key(LEAVER), 1)
    assert [each.peer for each in sent(me.receive(OTHER, claim, 2.0), Claim)] == [LEAVER]
    assert sent(me.receive(OTHER, claim, 2.0), Claim) == []
    if has_successor:
        me.baseline.absences.on_joined(node("leaver#b"), 3.0)
    assert me.custody.pop_unclaimed(WINDOW_S + 1, []) == ([] if has_successor else [(LEAVER, 3)])


def test_absence_cannot_name_another_member():
    frame = attrs.evolve(absence(), node_id=OTHER)
    with pytest.raises(WireError, match="another member"):
        wire.decode(Lane.SYNC, wire.encode(frame))


def test_largest_frames_fit():
    stream = (key("o"), MAX_EPOCH)
    entry = Unread(stream, MAX_SEQ, MAX_SEQ)
    backlog = Backlog(NAME, True, 1 << 32, (entry,), (Started(stream, MAX_SEQ, 255),), (), MAX_SEQ)
    rest = absences.MAX_BACKLOG_RANGES - 2 * absences.MAX_BACKLOGS
    node_id = NodeId("spiffe://test/".ljust(MAX_NODE_ID_BYTES - 64, "x") + "#".ljust(64, "y"))
    topic_bytes = absences.MAX_ABSENCE_TOPICS_BYTES // absences.MAX_ABSENCE_TOPICS
    largest = Absence(
        member=member_key(node_id),
        epoch=MAX_EPOCH,
        age_ms=MAX_MILLISECONDS,
        is_exact=True,
        positions=(entry,) * absences.MAX_POSITIONS,
        backlogs=(attrs.evolve(backlog, received=(entry,) * rest),)
        + (backlog,) * (absences.MAX_BACKLOGS - 1),
        groups=(bytes(8),) * absences.MAX_ABSENCE_GROUPS,
        node_id=node_id,
        topics=("t" * topic_bytes,) * absences.MAX_ABSENCE_TOPICS,
    )
    keep = Keep(True, (entry,) * absences.MAX_KEPT_RANGES, (stream,) * (absences.MAX_HANDED_ON + 1))
    for frame in (largest, keep):
        assert len(wire.encode(frame)) <= MAX_FRAME_BYTES
        assert wire.decode(Lane.SYNC, wire.encode(frame)) == frame
