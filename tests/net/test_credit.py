"""A peer that ignores credit is cut off; one that keeps it is not."""

import pytest
from aioquic.quic.events import StreamDataReceived

from plumtree_quic.errors import WireError
from plumtree_quic.ids import NodeId
from plumtree_quic.messages import Credit, Direct, DirectKind, Goodbye, Lane
from plumtree_quic.net import lanes
from plumtree_quic.net.framing import add_length_prefix
from plumtree_quic.net.link import Link
from plumtree_quic.net.settings import NetSettings
from plumtree_quic.wire import encode
from tests.rigs import inside

BODY = b"".join(add_length_prefix((encode(Direct(DirectKind.MESSAGE, 1, bytes(20_000))),)))
STREAM = 3 + 4 * Lane.DIRECT


def bring(link, stream_id, data):
    """Let `data` arrive on one of the peer's lanes."""
    link._on_stream(StreamDataReceived(data=data, end_stream=False, stream_id=stream_id), [])


@pytest.fixture
def greeted(monkeypatch):
    monkeypatch.setattr(lanes, "WINDOW_BYTES_MAX", 100_000)
    link = Link(None, NetSettings(), None, ("127.0.0.1", 1), 0.0, dialed=True)
    link.hello = object()
    link._receiving.hello_received = True
    link._peer = NodeId("spiffe://test/node/b")
    bring(link, STREAM, bytes((Lane.DIRECT,)))
    return link


def test_a_peer_that_goes_on_without_credit_is_a_protocol_error(greeted):
    for _ in range(4):
        bring(greeted, STREAM, BODY)
    with pytest.raises(WireError, match="credit"):
        bring(greeted, STREAM, BODY + BODY)


def test_what_was_granted_counts_no_more(greeted):
    for _ in range(20):
        bring(greeted, STREAM, BODY)
        entry = greeted._receiving._lanes[STREAM]
        entry.granted = entry.consumed


def test_credit_and_farewells_that_say_nothing_are_not_taken_for_ever(greeted):
    """They never reach the quota of their sender, for the link takes them for itself."""
    control = 3 + 4 * Lane.CONTROL
    bring(greeted, control, bytes((Lane.CONTROL,)))
    out = inside.lane_out(greeted, Lane.GOSSIP)
    out.sent = 1_000_000

    def say(message):
        bring(greeted, control, b"".join(add_length_prefix((encode(message),))))

    for consumed in range(10_000, 1_000_000, 10_000):
        say(Credit(((Lane.GOSSIP, consumed),)))
    assert out.consumed == 990_000
    for _ in range(60):
        say(Credit(((Lane.GOSSIP, 990_000),)))
    for _ in range(5):
        say(Goodbye(0))
    with pytest.raises(WireError, match="say nothing"):
        say(Goodbye(0))
