"""The golden bytes of the wire format. A change here breaks running clusters."""

import pytest

from plumtree_quic import wire
from plumtree_quic.errors import WireError
from plumtree_quic.messages import LANE_OF
from plumtree_quic.messages.link import Lane
from plumtree_quic.messages.membership import Ack, Ping
from tests.rigs.wire_examples import DATAGRAMS, STREAMS, frames, golden, lane_of, read

EXAMPLES = {**STREAMS, **DATAGRAMS}
GOLDEN = golden()


@pytest.mark.parametrize("name", EXAMPLES)
def test_frame_encodes_to_its_golden_bytes(name):
    written = frames(EXAMPLES[name])
    if name == "gossip zstd":
        # Compressed output varies between zstd versions, so compare the contents.
        assert wire.open_bundle(read(written)[0].bundle) == wire.open_bundle(
            read(GOLDEN[name])[0].bundle
        )
    else:
        assert written == GOLDEN[name]


@pytest.mark.parametrize("name", EXAMPLES)
def test_golden_bytes_decode_to_their_frame(name):
    decoded = read(GOLDEN[name])
    if name == "gossip zstd":
        assert wire.open_bundle(decoded[0].bundle) == [("log", b"again " * 100)]
    else:
        assert decoded == EXAMPLES[name]


def test_every_frame_type_has_golden_bytes():
    assert set(GOLDEN) == set(EXAMPLES)
    shown = {type(message) for messages in EXAMPLES.values() for message in messages}
    assert shown == set(LANE_OF) | {Ping, Ack}


@pytest.mark.parametrize("name", STREAMS)
def test_frame_on_the_wrong_lane_is_rejected(name):
    for body in GOLDEN[name]:
        for lane in set(Lane) - {lane_of(body)}:
            with pytest.raises(WireError):
                wire.LinkDecoder().decode(lane, body)


def test_datagram_type_on_a_lane_is_rejected():
    for name in DATAGRAMS:
        for body in GOLDEN[name]:
            for lane in Lane:
                with pytest.raises(WireError, match="unknown frame type"):
                    wire.decode(lane, body)
