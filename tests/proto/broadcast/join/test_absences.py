"""What a peer remembers of a stopped member, for how long, and whom it believes."""

from plumtree_quic.messages.absences import Absence, Unread
from plumtree_quic.messages.broadcast import Gossip
from plumtree_quic.proto.broadcast.join.absences import MAX_ABSENCE_S, MAX_ABSENCES
from plumtree_quic.proto.effects import Send
from tests.rigs.broadcast import bundle, core, key, node

BACK, OTHER = node("back"), node("other")
STREAM = (key("o"), 1)


def core_with(seqs):
    """Return a core that has received these messages, one each second from time 1."""
    me = core()
    me.baseline.mark_rejoined()
    me.link_up(OTHER, 0.0)
    for now, seq in enumerate(seqs, 1):
        me.receive(OTHER, Gossip(1, bundle(seq)), float(now))
    return me


def on_return(me, now, epoch=2):
    effects = me.link_up(BACK, now, epoch=epoch)
    sent = [each.message for each in effects if type(each) is Send]
    return [each.positions for each in sent if type(each) is Absence]


def stopped(since=3.5):
    me = core_with(range(1, 6))
    me.baseline.absences.on_stopped(node("back"), 1, since, (), 5.0)
    return me


def test_position_outlasts_the_cache():
    me = stopped()
    me.advance(1_000.0)
    assert not me.cached_message_count()
    assert on_return(me, 1_000.0) == [(Unread(STREAM, 4, 5),)]


def test_member_is_new_after_an_hour():
    assert on_return(stopped(), 5.0 + MAX_ABSENCE_S) == []


def test_only_a_later_process_gets_it():
    assert on_return(stopped(), 10.0, epoch=1) == []


def test_oldest_absence_is_forgotten_at_the_limit():
    me = stopped()
    for number in range(MAX_ABSENCES):
        assert me.baseline.absences.is_absent(key("back"))
        me.baseline.absences.on_stopped(node(f"n{number}"), 1, 5.0, (), 5.0)
    assert on_return(me, 10.0) == []


def test_only_the_member_itself_can_correct_the_estimate():
    frame = Absence(key("back"), 1, 0, is_exact=True, positions=(Unread(STREAM, 2, 1),))
    me = stopped()
    me.receive(OTHER, frame, 5.0)
    assert on_return(me, 10.0) == [(Unread(STREAM, 4, 5),)]

    me = stopped()
    me.link_up(BACK, 5.0, epoch=1)
    me.receive(BACK, frame, 5.0)
    assert on_return(me, 10.0) == [(Unread(STREAM, 2, 5),)]


def test_message_that_is_resent_brings_the_later_ones_with_it():
    stream = core_with([1, 3, 4, 2]).streams.by_key[STREAM]
    assert stream.cached_since(3.5) == [(2, 2)]
    assert stream.to_resend(3.5) == [(2, 4)]


def test_each_absence_keeps_its_own_position():
    me = stopped()
    for seq in (6, 7):
        me.receive(OTHER, Gossip(1, bundle(seq)), float(seq))
        me.baseline.absences.on_stopped(node(f"later-{seq}"), 1, seq - 0.5, (), float(seq))
    frames = [me.baseline.absences.for_member(key(f"later-{seq}"), 2, 10.0) for seq in (6, 7)]
    assert [each.positions for each in frames] == [(Unread(STREAM, 6, 7),), (Unread(STREAM, 7, 7),)]
    assert on_return(me, 10.0) == [(Unread(STREAM, 4, 7),)]


def test_position_outlasts_the_absence_that_recorded_it():
    me = stopped(since=6.0)
    absences = me.baseline.absences
    absences.on_stopped(node("second"), 1, 2_000.0, (), 2_000.0)
    me.receive(OTHER, Gossip(1, bundle(6)), 3_000.0)
    absences.on_stopped(node("third"), 1, 4_000.0, (), 4_000.0)
    assert not absences.is_absent(key("back"))
    assert absences.for_member(key("second"), 2, 4_000.0).positions == (Unread(STREAM, 6, 6),)
