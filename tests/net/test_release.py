"""What an ended link used is free again at once, however it ended: nothing waits for the garbage
collector. Endpoints in memory, in virtual time.
"""

import gc
import weakref

import pytest
from aioquic.quic.rangeset import RangeSet

from plumtree_quic.messages import Lane
from plumtree_quic.net import endpoint
from plumtree_quic.net.engine.aioquic import AioquicEngine
from plumtree_quic.net.engine.selection import choose_engine
from plumtree_quic.net.interface import LinkProtocol
from plumtree_quic.net.link import CloseCode
from tests.rigs import inside
from tests.rigs.virtual_net import Net, credentials, direct

# Longer than any deadline of a link that has ended or never came up.
OVER_S = 40.0


@pytest.fixture
def living(monkeypatch):
    """Returns how many connections are in memory, without any help of the garbage collector."""
    # The self-test of an engine makes connections, too, once a process.
    choose_engine("auto")
    made = weakref.WeakSet()
    begin = AioquicEngine.__init__

    def note(engine, **options):
        made.add(engine)
        begin(engine, **options)

    monkeypatch.setattr(AioquicEngine, "__init__", note)
    gc.collect()
    gc.disable()
    yield lambda: len(made)
    gc.enable()


def write_at(link, lane, offset):
    """Send a single byte of a lane, so far from its beginning, whatever the other side allows."""
    engine = link.engine
    stream = engine._streams[inside.lane_out(link, lane).stream_id]
    stream.max_stream_data_remote = engine._remote_max_data = 1 << 30
    sender = stream.sender
    sender._buffer, sender._buffer_start, sender._buffer_stop = bytearray(b"x"), offset, offset + 1
    sender._pending, sender.buffer_is_empty = RangeSet([range(offset, offset + 1)]), False


def touch(node, link):
    node.endpoint._dirty[link] = None
    node.pump()


def vanish(node):
    """Crash: its memory is gone with it."""
    node.crash()
    for link in node.endpoint._links:
        link.release()
    node.endpoint = None


def closed(net):
    a, b = net.linked()
    a.send(b, direct(1, 5_000))
    a.link(b).close(CloseCode.GOING_AWAY, "done", net.now)
    touch(a, a.link(b))


def wrote_at_the_end_of_its_window(net):
    a, b = net.linked()
    link = b.link(a)
    window = inside.connector(b.endpoint)._engine_settings.stream_window_bytes
    for lane in (Lane.GOSSIP, Lane.SYNC):
        write_at(link, lane, window - 1)
    touch(b, link)
    net.run(0.1)
    receivers = [each.receiver for each in a.link(b).engine._streams.values()]
    assert max(each.highest_offset for each in receivers) == window
    assert sum(getattr(each, "kept", 0) for each in receivers) < window / 100
    # Beyond it: that ends the link.
    write_at(link, Lane.GOSSIP, window)
    touch(b, link)


def fell_silent(net):
    a, b = net.linked()
    a.send(b, direct(1, 100_000))
    a.pump()
    vanish(b)


def replaced(net):
    a, b = net.linked()
    assert a.endpoint.replace(b.id, net.now)
    a.pump()
    net.run(2.0)
    assert len(a.replaced) == 1
    closed_again = a.link(b)
    closed_again.close(CloseCode.GOING_AWAY, "done", net.now)
    touch(a, closed_again)


def lane_was_reset(net):
    a, b = net.linked()
    link = b.link(a)
    engine = link.engine
    (engine if engine.name == "aioquic" else engine._core).reset_stream(
        inside.lane_out(link, Lane.GOSSIP).stream_id, 1
    )
    engine.ping(9)
    touch(b, link)


def half_open(net):
    """The dialler is gone when the handshake is half over."""
    a, b = net.pair()
    a.dial(b)
    net.run(0.017)
    assert inside.strangers(b.endpoint)._half_open
    vanish(a)


def nobody_answered(net):
    a, b = net.pair()
    b.crash()
    a.dial(b)


def certificate_was_refused(net):
    a, b = net.node("a", admit=lambda *_: False), net.node("b")
    b.dial(a)
    net.run(1.0)
    assert len(b.failures) == 1


def hello_was_refused(net):
    a, b = net.node("a"), net.node("b", creds=credentials("b", cluster="another"))
    a.dial(b)
    net.run(1.0)
    assert not a.ups


def failed_inside(net):
    a, b = net.linked()
    link = a.link(b)
    link.engine._can_fast_read = link.engine._core = None
    b.send(a, direct(1, 10))
    b.pump()
    net.run(0.1)
    assert a.endpoint.counters.hard_dropped == 1


ENDS = (
    closed,
    fell_silent,
    replaced,
    lane_was_reset,
    half_open,
    nobody_answered,
    certificate_was_refused,
    hello_was_refused,
    failed_inside,
)


@pytest.mark.aioquic
def test_what_a_link_used_that_wrote_at_the_end_of_its_window_is_free_again(living, monkeypatch):
    assert_free_after(wrote_at_the_end_of_its_window, living, monkeypatch)


@pytest.mark.parametrize("end", ENDS, ids=lambda end: end.__name__)
def test_what_an_ended_link_used_is_free_again(end, living, monkeypatch):
    assert_free_after(end, living, monkeypatch)


def assert_free_after(end, living, monkeypatch):
    # What is logged of a failure holds its frames for as long as the test runs.
    monkeypatch.setattr(endpoint.logger, "warning", lambda *_, **__: None)
    net = Net()
    end(net)
    net.run(OVER_S)
    for node in net.nodes.values():
        node.events.clear()
    # A link that was stuck may have been dialled anew.
    assert living() == sum(len(node.open_links()) for node in net.nodes.values() if node.endpoint)


def used_link(net):
    """A link over which something has gone, with its two ends."""
    a, b = net.linked()
    a.send(b, direct(1, 5_000))
    a.pump()
    net.run(1.0)
    return a, b, a.link(b)


def end_link(net, node, link):
    link.close(CloseCode.GOING_AWAY, "done", net.now)
    touch(node, link)
    net.run(OVER_S)


def test_what_is_known_of_a_peer_and_of_the_end_outlives_the_link():
    net = Net()
    a, b, link = used_link(net)
    written, engine = link.written(Lane.DIRECT), link.engine
    before = engine.path(), engine.peer_certificates, engine.report
    end_link(net, a, link)
    assert not a.endpoint._links
    assert link.peer == engine.peer_id == b.id
    assert link.acknowledged(Lane.DIRECT) == written > 5_000
    assert link.unacknowledged() == 0
    assert (engine.path().rtt_s, engine.peer_certificates, engine.report) == (
        before[0].rtt_s,
        *before[1:],
    )
    assert engine.ended
    assert engine.terminated


def test_a_driver_can_ask_an_ended_link_whatever_it_asks_an_open_one():
    """It learns of an end when the link may be released already."""
    net = Net()
    a, _, link = used_link(net)
    end_link(net, a, link)
    asked = [name for name in vars(LinkProtocol) if not name.startswith("_")]
    done = {"send", "send_datagram", "hold", "close"}
    of_lanes = {"room", "backlog", "progress", "written", "acknowledged"}
    for name in set(asked) - done - of_lanes - {"path"}:
        getattr(link, name)
    for name in of_lanes:
        assert getattr(link, name)(Lane.DIRECT) >= 0
    assert link.last_ack_at == link.path().last_ack_at > 0
