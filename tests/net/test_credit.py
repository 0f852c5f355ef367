"""Enforcement of lane credit on the receiving side."""

import pytest
from aioquic.quic.events import StreamDataReceived

from plumtree_quic.errors import WireError
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.direct import Direct, DirectKind
from plumtree_quic.messages.link import Credit, Goodbye, Lane
from plumtree_quic.net import lanes
from plumtree_quic.net.framing import add_length_prefix
from plumtree_quic.net.link import Link, LinkState
from plumtree_quic.net.settings import NetSettings
from plumtree_quic.wire import encode
from tests.rigs import inside


def framed(frame):
    return b"".join(add_length_prefix((encode(frame),)))


BODY = framed(Direct(DirectKind.MESSAGE, 1, bytes(20_000)))
STREAM = 3 + 4 * Lane.DIRECT


class RecordingEngine:
    """Records what the link writes to its streams."""

    def __init__(self):
        self.written = []

    def send_stream_data(self, stream_id, data):
        self.written.append(data)

    def acknowledged_bytes(self, stream_id):
        return 0

    def unacknowledged_bytes(self):
        return 0


def receive(link, stream_id, data):
    """Deliver `data` on one of the peer's lanes."""
    link._on_stream(StreamDataReceived(data=data, end_stream=False, stream_id=stream_id), [])


@pytest.fixture
def established(monkeypatch):
    monkeypatch.setattr(lanes, "MAX_WINDOW_BYTES", 100_000)
    link = Link(RecordingEngine(), NetSettings(), None, ("127.0.0.1", 1), 0.0, dialed=True)
    link.state = LinkState.UP
    link.hello = object()
    link._receiving.hello_received = True
    link._peer = NodeId("spiffe://test/node/b")
    receive(link, STREAM, bytes((Lane.DIRECT,)))
    return link


def test_exceeding_credit_is_a_protocol_error(established):
    for _ in range(4):
        receive(established, STREAM, BODY)
    with pytest.raises(WireError, match="credit"):
        receive(established, STREAM, BODY + BODY)


def test_granted_credit_allows_more_data(established):
    for _ in range(20):
        receive(established, STREAM, BODY)
        established.flush(0.0)
    # Every fourth frame completes a step of credit.
    expected = [Credit(((Lane.DIRECT, count * len(BODY)),)) for count in range(4, 21, 4)]
    assert established.engine.written == [framed(credit) for credit in expected]


@pytest.mark.threat("member")
def test_redundant_credit_and_goodbye_frames_are_limited(established):
    """A member keeps repeating Credit or Goodbye frames. More than 64 redundant frames are a
    protocol error, which closes the link.

    The link consumes these frames itself, so the peer's quota never sees them.
    """
    control = 3 + 4 * Lane.CONTROL
    receive(established, control, bytes((Lane.CONTROL,)))
    out = inside.outgoing_lane(established, Lane.GOSSIP)
    out.sent = 1_000_000

    def receive_control(message):
        receive(established, control, framed(message))

    for consumed in range(10_000, 1_000_000, 10_000):
        receive_control(Credit(((Lane.GOSSIP, consumed),)))
    assert out.consumed == 990_000
    for _ in range(60):
        receive_control(Credit(((Lane.GOSSIP, 990_000),)))
    for _ in range(5):
        receive_control(Goodbye(0))
    with pytest.raises(WireError, match="redundant frames"):
        receive_control(Goodbye(0))
