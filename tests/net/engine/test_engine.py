"""The engine with an honest peer: streams, datagrams, packet sizes and path statistics."""

import random

import pytest
from aioquic.quic.connection import QuicConnection
from aioquic.quic.packet import encode_quic_retry

from plumtree_quic.errors import LocalProtocolError
from plumtree_quic.net.engine import (
    CONNECTION_ID_BYTES,
    DatagramFrameReceived,
    EngineFailed,
    EngineSettings,
    HandshakePolicy,
    PingAcknowledged,
    StreamDataReceived,
    limits,
)
from plumtree_quic.net.engine.aioquic import accept, recovery
from tests.rigs.evil_quic import ACCEPTOR, DIALER, Pair, header_of
from tests.rigs.handshakes import A, B, good_pair, our_acceptor, our_dialer
from tests.rigs.marks import rest_slow


def received(pair, name):
    """Bytes of each stream that one side has received so far."""
    streams = {}
    for event in pair.events[name]:
        if isinstance(event, StreamDataReceived):
            streams[event.stream_id] = streams.get(event.stream_id, b"") + event.data
    return streams


def pings(pair, name):
    return [each.uid for each in pair.events[name] if isinstance(each, PingAcknowledged)]


# --- streams ---


def test_lower_stream_ids_are_sent_first():
    pair = good_pair()
    for stream in (22, 2, 14, 6):
        pair.dialer.send_stream_data(stream, bytes([stream]) * 3000)
    pair.step(12)
    order = []
    for event in pair.events["acceptor"]:
        if isinstance(event, StreamDataReceived) and event.stream_id not in order:
            order.append(event.stream_id)
    assert order == [2, 6, 14, 22]
    assert all(len(data) == 3000 for data in received(pair, "acceptor").values())


@pytest.mark.aioquic
def test_lower_stream_ids_are_sent_first_on_the_slow_path():
    pair = Pair(our_dialer(), our_acceptor()).step(1)
    pair._transmit("dialer")
    assert pair.acceptor.peer_id == A.node_id
    assert not all(each.was_sent for each in pair.acceptor._host_cids)
    for stream in (7, 3):
        pair.acceptor.send_stream_data(stream, bytes([stream]) * 4000)
    pair.step(12)
    order = [
        event.stream_id
        for event in pair.events["dialer"]
        if isinstance(event, StreamDataReceived)
        for _ in range(len(event.data) // 1_000)
    ]
    assert len(order) > 4
    assert order == sorted(order)


def test_urgent_lane_overtakes_data_blocked_by_congestion():
    pair = good_pair()
    pair.dialer.send_stream_data(22, bytes(500_000))
    pair.step()
    pair.dialer.send_stream_data(2, b"urgent")
    pair.step()
    got = received(pair, "acceptor")
    assert got[2] == b"urgent"
    assert len(got[22]) < 250_000


def test_lanes_may_open_in_any_order():
    pair = good_pair()
    for stream in (31, 3, 15):
        pair.acceptor.send_stream_data(stream, b"x%d" % stream)
    pair.step(3)
    assert received(pair, "dialer") == {31: b"x31", 3: b"x3", 15: b"x15"}


@pytest.mark.parametrize("stream", [0, 1, 3])
def test_only_local_unidirectional_streams_are_writable(stream):
    pair = good_pair()
    with pytest.raises(EngineFailed):
        pair.dialer.send_stream_data(stream, b"x")


def test_all_bytes_arrive_in_order_through_loss_and_reordering():
    rng = random.Random(5)

    def on_wire(from_dialer, datagram):
        if pair is not None and rng.random() < 0.2:
            return []
        return [datagram]

    pair = None
    lossy = good_pair(on_wire=on_wire)
    pair = lossy
    texts = {2: rng.randbytes(40_000), 6: rng.randbytes(40_000)}
    for stream, text in texts.items():
        pair.dialer.send_stream_data(stream, text)
    back = rng.randbytes(40_000)
    pair.acceptor.send_stream_data(3, back)
    pair.run(60.0)
    assert received(pair, "acceptor") == texts
    assert received(pair, "dialer") == {3: back}
    assert 0 < pair.dialer.path().lost < pair.dialer.path().sent
    assert pair.dialer.unacknowledged_bytes() == 0


def test_frames_of_one_turn_share_packets():
    pair = good_pair()
    pair.run(1.0)
    before = len(pair.sent["dialer"])
    for number in range(40):
        pair.dialer.send_stream_data(2 + 4 * (number % 4), b"frame of about 25 bytes .")
    pair.step()
    assert len(pair.sent["dialer"]) - before == 1


def test_acks_are_piggybacked_on_data():
    pair = good_pair()
    pair.run(1.0)
    before = len(pair.sent["acceptor"])
    for _ in range(50):
        pair.dialer.send_stream_data(2, b"ping")
        pair.acceptor.send_stream_data(3, b"pong")
        pair.step()
    assert len(pair.sent["acceptor"]) - before <= 52


def test_many_packets_trigger_an_immediate_ack():
    pair = good_pair()
    pair.dialer.send_stream_data(2, bytes(10_000))
    pair.step()
    assert pair.dialer.unacknowledged_bytes() < 10_000


@pytest.mark.aioquic
def test_two_large_packets_trigger_an_immediate_ack():
    pair = good_pair()
    pair.dialer.set_packet_size(16_000)
    window = pair.dialer.path().window_bytes
    assert window == 32_000
    pair.dialer.send_stream_data(2, bytes(100_000))
    pair.step()
    assert pair.dialer.path().window_bytes > window


def test_acknowledged_bytes_are_tracked_per_stream():
    pair = good_pair()
    pair.dialer.send_stream_data(2, b"gossip")
    pair.run(1.0)
    pair.dialer.send_stream_data(6, b"never acknowledged")
    assert pair.dialer.datagrams_to_send(pair.now)  # Not delivered.
    assert pair.dialer.acknowledged_bytes(6) == 0
    assert pair.dialer.acknowledged_bytes(2) == len(b"gossip")


@pytest.mark.parametrize("seed", rest_slow(range(10), quick=3))
def test_acknowledged_bytes_never_run_ahead_of_delivery_under_loss(seed):
    rng, loss = random.Random(seed), 0.0
    pair = good_pair(
        latency_s=0.001, on_wire=lambda _, datagram: [datagram][: int(rng.random() >= loss)]
    )
    pair.run(1.0)
    written, loss = 0, 0.3
    for turn in range(20):
        if turn < 5:
            text = rng.randbytes(rng.randrange(1, 3_000))
            written += len(text)
            pair.dialer.send_stream_data(2, text)
        pair.run(rng.random() * 0.02)
        if pair.dialer.acknowledged_bytes(2) == written:
            assert len(received(pair, "acceptor")[2]) == written
    loss = 0.0
    pair.run(3.0)
    pair.dialer.send_stream_data(6, b"never acknowledged")
    assert pair.dialer.datagrams_to_send(pair.now)  # Not delivered.
    assert pair.dialer.acknowledged_bytes(2) == written


def test_acknowledge_now_skips_the_ack_delay():
    pair = good_pair(latency_s=0.001)
    pair.run(1.0)
    for awaited in (False, True):
        pair.dialer.send_stream_data(2, b"one packet")
        pair.step()
        assert pair.dialer.unacknowledged_bytes()
        if awaited:
            pair.acceptor.acknowledge_now()
        pair.run(0.003)
        assert (pair.dialer.unacknowledged_bytes() == 0) is awaited
        pair.run(1.0)


def test_few_packets_wait_for_the_ack_delay():
    pair = good_pair(latency_s=0.001)
    pair.run(1.0)
    before = len(pair.sent["acceptor"])
    for _ in range(40):
        pair.dialer.send_stream_data(2, b"one a millisecond")
        pair.step()
    assert len(received(pair, "acceptor")[2]) == 40 * 17
    assert 4 <= len(pair.sent["acceptor"]) - before <= 40 // limits.ACK_THRESHOLD_PACKETS + 1


def small_windows(stream_bytes, link_bytes=1 << 20, **rest):
    """Return a pair whose acceptor has the given flow-control windows."""
    settings = EngineSettings(stream_window_bytes=stream_bytes, connection_window_bytes=link_bytes)
    pair = Pair(our_dialer(), our_acceptor(settings=settings), **rest)
    return pair.step(10)


@pytest.mark.aioquic
def test_window_update_is_sent_after_half_the_window_is_consumed():
    pair = small_windows(10_000, 10_000)
    pair.dialer.send_stream_data(2, bytes(4_999))
    pair.run(1.0)
    limits = pair.dialer._streams[2].max_stream_data_remote, pair.dialer._remote_max_data
    assert limits == (10_000, 10_000)
    pair.dialer.send_stream_data(2, bytes(1))
    pair.step(1)
    limits = pair.dialer._streams[2].max_stream_data_remote, pair.dialer._remote_max_data
    assert limits == (15_000, 15_000)


@pytest.mark.parametrize("windows", [(10_000, 1 << 20), (1 << 20, 10_000)])
def test_window_blocked_by_a_lost_packet_opens_after_retransmission(windows):
    lost = []

    def on_wire(from_dialer, datagram):
        if from_dialer and armed and not lost:
            lost.append(datagram)
            return []
        return [datagram]

    armed = False
    pair = small_windows(*windows, on_wire=on_wire)
    armed = True
    pair.dialer.send_stream_data(2, bytes(30_000))
    pair.run(5.0)
    assert lost
    assert len(received(pair, "acceptor")[2]) == 30_000


@pytest.mark.parametrize("windows", [(10_000, 1 << 20), (1 << 20, 10_000)])
def test_lost_window_update_is_retransmitted(windows):
    cut = 0

    def on_wire(from_dialer, datagram):
        nonlocal cut
        if not from_dialer and cut:
            cut -= 1
            return []
        return [datagram]

    pair = small_windows(*windows, on_wire=on_wire)
    cut = 2
    pair.dialer.send_stream_data(2, bytes(30_000))
    pair.run(5.0)
    assert cut == 0
    assert len(received(pair, "acceptor")[2]) == 30_000


@pytest.mark.aioquic
def test_timer_matches_aioquic_under_loss():
    rng, pair = random.Random(1), good_pair()
    pair._on_wire = lambda _, datagram: [datagram] if rng.random() > 0.2 else []
    for step in range(300):
        if step % 40 == 0:
            pair.dialer.send_stream_data(2, bytes(10_000))
        pair.step()
        for side in (pair.dialer, pair.acceptor):
            assert (side.get_timer(), side._loss_at) == (
                QuicConnection.get_timer(side),
                side._loss_at,
            )
    assert pair.dialer.path().lost


@pytest.mark.aioquic
@pytest.mark.parametrize(("from_rtt_s", "paced"), [(0.0005, True), (0.005, False)])
def test_pacing_applies_only_above_the_minimum_rtt(monkeypatch, from_rtt_s, paced):
    monkeypatch.setattr(recovery, "MIN_PACING_RTT_S", from_rtt_s)
    pair = good_pair()
    pair.dialer.send_stream_data(2, bytes(5_000))
    pair.step(5)
    assert 0.0005 < pair.dialer._loss._rtt_min < 0.005
    assert (pair.dialer._loss._pacer.packet_time is not None) is paced


@pytest.mark.aioquic
def test_window_update_delayed_by_pacing_is_sent_later(monkeypatch):
    pair = good_pair()
    pair.dialer.send_stream_data(2, bytes(131_000))
    pair.run(1.0)
    before = pair.dialer._streams[2].max_stream_data_remote
    monkeypatch.setattr(pair.acceptor._loss._pacer, "next_send_time", lambda now: now + 0.001)
    # This consumes half the window, and a single packet triggers no immediate ACK.
    pair.dialer.send_stream_data(2, bytes(100))
    pair.run(1.0)
    assert pair.dialer._streams[2].max_stream_data_remote > before


# --- datagrams and pings ---


def test_lost_datagrams_are_not_retransmitted():
    dropped = []

    def on_wire(from_dialer, datagram):
        if armed and from_dialer:
            dropped.append(datagram)
            return []
        return [datagram]

    armed = False
    pair = good_pair(on_wire=on_wire)
    pair.dialer.send_datagram_frame(b"one")
    pair.step(2)
    armed = True
    pair.dialer.send_datagram_frame(b"lost")
    pair.step(2)
    armed = False
    pair.run(3.0)
    got = [each.data for each in pair.events["acceptor"] if isinstance(each, DatagramFrameReceived)]
    assert got == [b"one"]
    assert dropped


def test_pending_datagrams_can_be_dropped():
    pair = good_pair()
    pair.dialer.send_datagram_frame(b"stale")
    assert pair.dialer.pending_datagrams() == 1
    pair.dialer.drop_pending_datagrams()
    pair.step(3)
    assert "DatagramFrameReceived" not in pair.kinds("acceptor")


def test_ping_is_acknowledged_with_its_uid():
    pair = good_pair()
    pair.dialer.ping(77)
    pair.step(4)
    assert pings(pair, "dialer") == [77]


# --- packet size ---


@pytest.mark.aioquic
def test_handshake_uses_packets_of_1200_bytes():
    pair = good_pair()
    assert max(map(len, pair.sent["dialer"] + pair.sent["acceptor"])) == 1200
    dialer = our_dialer()
    with pytest.raises(LocalProtocolError):
        dialer.set_packet_size(1400)


@pytest.mark.aioquic
@pytest.mark.parametrize("size", [1252, 1452, 4000, 16_000])
def test_set_packet_size_applies_to_later_packets(size):
    pair = good_pair()
    pair.dialer.set_packet_size(size)
    pair.acceptor.set_packet_size(size)
    pair.dialer.send_stream_data(2, bytes(200_000))
    pair.run(2.0)
    assert len(received(pair, "acceptor")[2]) == 200_000
    assert max(map(len, pair.sent["dialer"])) == size


def test_mtu_probe_has_the_exact_size_and_is_acknowledged():
    pair = good_pair()
    pair.dialer.probe_packet_size(1452, 9)
    pair.step(4)
    assert 1452 in map(len, pair.sent["dialer"])
    assert pings(pair, "dialer") == [9]


@pytest.mark.aioquic
def test_lost_mtu_probe_is_not_confirmed_by_a_small_packet():
    pair = good_pair(on_wire=lambda _, datagram: [datagram] if len(datagram) <= 1200 else [])
    pair.dialer.probe_packet_size(1452, 9)
    pair.run(5.0)
    pair.dialer.ping(1)
    pair.step(4)
    assert pings(pair, "dialer") == [1]


@pytest.mark.aioquic
def test_lost_mtu_probe_is_not_treated_as_congestion():
    pair = good_pair(on_wire=lambda _, datagram: [datagram] if len(datagram) <= 1200 else [])
    before = pair.dialer.path()
    for uid in (8, 9):
        pair.dialer.probe_packet_size(1452, uid)
    pair.step()
    pair.dialer.send_stream_data(2, bytes(100_000))
    pair.run(2.0)
    after = pair.dialer.path()
    assert len(received(pair, "acceptor")[2]) == 100_000
    assert (after.lost, pair.dialer.large_losses, after.bytes_in_flight) == (0, 0, 0)
    assert after.window_bytes > before.window_bytes + 90_000
    assert not pair.dialer._loss.size_probes


@pytest.mark.aioquic
def test_probe_timeout_counts_as_one_loss():
    pair = good_pair().run(1.0)
    dialer = pair.dialer
    dialer.set_packet_size(1452)
    dialer.send_stream_data(2, bytes(10_000))
    dialer.datagrams_to_send(pair.now)
    for timeouts in (1, 2):
        now = dialer.get_timer()
        dialer.handle_timer(now)
        assert dialer.datagrams_to_send(now)
        assert (dialer.path().lost, dialer.large_losses) == (timeouts, timeouts)


@pytest.mark.aioquic
def test_consecutive_large_losses_are_counted_until_one_arrives():
    blocked = True
    pair = good_pair(
        on_wire=lambda _, datagram: [datagram] if len(datagram) <= 1200 or not blocked else []
    )
    pair.dialer.set_packet_size(1452)
    pair.dialer.send_stream_data(2, bytes(20_000))
    pair.run(5.0)
    assert pair.dialer.large_losses >= 3
    blocked = False
    pair.run(5.0)
    assert pair.dialer.large_losses == 0


# --- path statistics ------------------------------------------------------------------------------


def test_path_reports_the_rtt_and_the_last_new_ack():
    pair = good_pair(latency_s=0.02)
    pair.dialer.ping(1)
    pair.step(4)
    path = pair.dialer.path()
    assert 0 < path.rtt_s < 0.1
    assert path.pto_s > path.rtt_s
    assert path.window_bytes >= 12_000
    assert path.bytes_in_flight == 0
    last_ack_at = path.last_ack_at
    assert 0 < last_ack_at <= pair.now
    pair.run(2.0)
    assert pair.dialer.path().last_ack_at == last_ack_at
    pair.dialer.ping(2)
    pair.step(4)
    assert pair.dialer.path().last_ack_at > last_ack_at


def test_silent_peer_leaves_bytes_in_flight_and_no_new_ack():
    cut = False
    pair = good_pair(on_wire=lambda _, datagram: [] if cut else [datagram])
    pair.run(1.0)
    last_ack_at = pair.dialer.path().last_ack_at
    cut = True
    pair.dialer.send_stream_data(2, b"x")
    pair.run(3.0)
    assert pair.dialer.path().bytes_in_flight > 0
    assert pair.dialer.path().last_ack_at == last_ack_at


def test_idle_connection_ends_after_15_seconds():
    pair = good_pair()
    pair.run(14.0)
    assert not pair.dialer.ended
    pair.run(3.0)
    assert pair.dialer.terminated
    assert pair.acceptor.terminated


def test_idle_connection_sends_nothing():
    pair = good_pair()
    pair.run(1.0)
    before = {name: len(each) for name, each in pair.sent.items()}
    pair.run(10.0)
    assert {name: len(each) for name, each in pair.sent.items()} == before


@pytest.mark.aioquic
def test_windows_and_limits_follow_the_settings():
    settings = EngineSettings(
        stream_window_bytes=50_000,
        connection_window_bytes=80_000,
        max_streams=3,
        idle_timeout_s=4.0,
    )
    pair = Pair(our_dialer(), our_acceptor(settings=settings)).step(10)
    pair.dialer.send_stream_data(2, bytes(300_000))
    for _ in range(30):
        pair.step()
        consumed = len(received(pair, "acceptor")[2])
        assert pair.dialer._streams[2].max_stream_data_remote <= consumed + 50_000
        assert pair.dialer._remote_max_data <= consumed + 80_000
    pair.run(3.0)
    assert len(received(pair, "acceptor")[2]) == 300_000
    pair.dialer.send_stream_data(14, b"a fourth stream")
    pair.step(4)
    assert pair.dialer._streams[14].is_blocked
    pair.run(6.0)
    assert pair.dialer.terminated


# --- closing --------------------------------------------------------------------------------------


def test_close_codes_and_reasons_reach_the_other_side():
    pair = good_pair()
    pair.dialer.close(0x10, None, "going away")
    pair.step(2)
    assert pair.dialer.ended
    assert pair.acceptor.ended
    event = pair.acceptor.close_event
    assert (event.error_code, event.reason_phrase) == (0x10, "going away")
    pair.run(3.0)
    assert pair.kinds("acceptor").count("ConnectionTerminated") == 1
    assert pair.dialer.terminated


def test_nothing_is_sent_before_connect():
    assert our_dialer().datagrams_to_send(1.0) == []


# --- Retry ---


def test_retry_validates_the_address():
    dialer = our_dialer()
    dialer.connect(ACCEPTOR, 1.0)
    first = header_of(dialer.datagrams_to_send(1.0)[0][0])
    new_cid = bytes(range(8))
    dialer.receive_datagram(
        encode_quic_retry(
            version=1,
            source_cid=new_cid,
            destination_cid=first.source_cid,
            original_destination_cid=first.destination_cid,
            retry_token=b"token",
        ),
        ACCEPTOR,
        1.01,
    )
    acceptor = accept(
        HandshakePolicy(B),
        settings=EngineSettings(),
        original_destination_cid=first.destination_cid,
        retry_source_cid=new_cid,
    )
    for datagram, _ in dialer.datagrams_to_send(1.02):
        assert header_of(datagram).token == b"token"
        acceptor.receive_datagram(datagram, DIALER, 1.02)
    assert acceptor._network_paths[0].is_validated
    now = 1.02
    for _ in range(6):
        now += 0.01
        for datagram, _ in acceptor.datagrams_to_send(now):
            dialer.receive_datagram(datagram, ACCEPTOR, now)
        for datagram, _ in dialer.datagrams_to_send(now):
            acceptor.receive_datagram(datagram, DIALER, now)
    assert acceptor.peer_id == A.node_id
    assert dialer.peer_id == B.node_id


def test_address_is_unvalidated_without_a_retry():
    pair = Pair(our_dialer(), our_acceptor())
    pair.step()
    assert not pair.acceptor._network_paths[0].is_validated


# --- connection IDs ---


def test_all_issued_connection_ids_are_listed():
    pair = good_pair()
    pair.run(1.0)
    for side in (pair.dialer, pair.acceptor):
        assert len(side.connection_ids) == 8
        assert all(len(each) == CONNECTION_ID_BYTES for each in side.connection_ids)
