"""qh3's send queue estimates acknowledged bytes, also while a link is never idle."""

from random import Random
from types import SimpleNamespace

import pytest

from plumtree_quic.messages.link import Lane
from plumtree_quic.net.engine.qh3.send_queue import SendQueue
from plumtree_quic.net.lanes import SendingLanes


@pytest.mark.parametrize("lane", [Lane.CONTROL, Lane.GOSSIP])
@pytest.mark.parametrize("recovering", [0.3, 1.0])
def test_busy_link_with_frequent_losses_does_not_exceed_its_limits(lane, recovering):
    stream_ids = iter(range(2, 100, 4))
    # The peer keeps up: little is ever in flight, but never nothing.
    core = SimpleNamespace(
        congestion_window=10**6,
        bytes_in_flight=3_000,
        loss_total=0,
        get_send_buffer_size=lambda *_: 0,
        send_stream=lambda *_: None,
        open_stream=lambda *_, **__: next(stream_ids),
    )
    queue, rng = SendQueue(core, is_client=True), Random(1)
    engine = SimpleNamespace(
        send_stream_data=queue.write,
        acknowledged_bytes=queue.acknowledged,
        unacknowledged_bytes=queue.unacknowledged,
    )
    lanes = SendingLanes(engine, 262_144, dialed=True)
    lanes.open()
    stream, data = lanes._lanes[lane], bytes(8_000)
    for _ in range(10_000):
        stream.queue.append(data)
        stream.consumed, stream.queued, lanes.queued = stream.sent, len(data), len(data)
        queue.retransmit_pending = rng.random() < recovering
        lanes.write()
        while queue.feed_core(1_400):
            pass
        assert not lanes.over_limit


def test_bytes_in_flight_on_other_lanes_do_not_count_against_a_lane():
    core = SimpleNamespace(
        congestion_window=10**8,
        bytes_in_flight=0,
        loss_total=0,
        get_send_buffer_size=lambda *_: 0,
        send_stream=lambda *_: None,
        open_stream=lambda *_: None,
    )
    queue, data = SendQueue(core, is_client=True), bytes(10_000)
    stream_ids = [2 + 4 * lane for lane in (Lane.GOSSIP, Lane.SYNC, Lane.DIRECT, Lane.BULK)]
    for rounds in range(1, 1_000):
        for stream_id in stream_ids:
            queue.write(stream_id, data)
        # Each lane has up to 2 MB in flight, which the largest `lane_window` allows.
        core.bytes_in_flight = 4 * len(data) * min(rounds, 200)
        while queue.feed_core(1_400):
            pass
    for stream_id in stream_ids:
        assert queue.acknowledged(stream_id) == pytest.approx(800 * len(data), rel=0.01)
