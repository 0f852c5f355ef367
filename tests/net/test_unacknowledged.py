"""Peers that withhold ACKs or acknowledge packets they never received, in virtual time."""

import gc
import tracemalloc

import pytest

from plumtree_quic.messages.direct import Direct, DirectKind
from plumtree_quic.messages.link import Lane
from plumtree_quic.net.link import LinkState
from plumtree_quic.net.settings import NetSettings
from tests.net.accept.test_floods import EvilNode
from tests.rigs.evil_quic import ack_frame
from tests.rigs.virtual_net import Net, direct

MINUTES = 10
PING = b"\x01"


@pytest.fixture
def live():
    net = Net(7)
    return (net, *net.linked())


def assert_unaffected(net, a, b):
    """Assert that the link to the honest peer is up and carries messages."""
    got = len(b.messages(Direct))
    a.send(b, direct(got))
    a.pump()
    net.run(0.2)
    assert len(b.messages(Direct)) == got + 1
    assert [each for each in (*a.downs, *b.downs) if each.peer in (a.id, b.id)] == []


@pytest.mark.slow
@pytest.mark.parametrize("acknowledged", [0, 300])
def test_peer_that_withholds_acks_is_disconnected_with_bounded_memory(live, acknowledged):
    net, a, b = live
    evil = EvilNode(net, a).up()
    link = evil.link()
    delivered = 0
    original = evil.deliver

    def deliver(data, source):
        nonlocal delivered
        delivered += 1
        if acknowledged and delivered % acknowledged == 0:
            original(data, source)

    evil.deliver = deliver
    gc.collect()
    tracemalloc.start()
    before, _ = tracemalloc.get_traced_memory()
    end = net.now + 60 * MINUTES
    while net.now < end and link.state is LinkState.UP:
        evil.send(PING)
        net.run(0.01)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert link.state is not LinkState.UP
    assert peak - before < 2 << 20
    assert_unaffected(net, a, b)


@pytest.mark.threat("member")
def test_optimistic_acks_cannot_exceed_the_lane_window(live):
    """A member acknowledges packets that it never received. It gets no data beyond its credit, and
    acknowledging an unsent packet closes the link.

    Optimistic ACKs keep QUIC's window open, but only credit opens the lane window.
    """
    net, a, b = live
    evil = EvilNode(net, a).up()
    link = evil.link()
    received = 0

    def deliver(data, source):
        nonlocal received
        received += len(data)

    evil.deliver = deliver
    window = NetSettings().lane_window
    offered = 8 * window
    for seq in range(offered // 16_384):
        link.send(Direct(DirectKind.MESSAGE, seq, bytes(16_384)))
    a.pump()
    for _ in range(400):
        # Acknowledge everything sent so far, received or not.
        last = link.engine.path().sent - 1
        evil.send(ack_frame(last, first=last))
        a.pump()
        net.run(0.005)
    assert link.state is LinkState.UP
    assert window // 2 < received < 1.2 * window + 65_536
    assert link.backlog(Lane.DIRECT) > offered - 2 * window
    evil.send(ack_frame((link.engine.path().sent - 1) + 1))
    net.run(1.0)
    assert link.state is not LinkState.UP
    assert_unaffected(net, a, b)
