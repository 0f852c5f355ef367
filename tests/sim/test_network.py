"""Links on the virtual network behave like QUIC connections."""

from itertools import combinations
from random import Random

import attrs
import pytest

from plumtree_quic.ids import NodeId
from plumtree_quic.messages import LANE_OF
from plumtree_quic.messages.broadcast import Gossip
from plumtree_quic.messages.direct import Direct, DirectKind
from plumtree_quic.messages.link import Lane, LinkWanted
from plumtree_quic.messages.membership import Ping
from plumtree_quic.sim.faults import LAN_CONDITIONS, WAN_CONDITIONS, NetworkConditions
from plumtree_quic.sim.network import IDLE_TIMEOUT_S, Connection, Network, VirtualClock
from plumtree_quic.wire import build_bundle
from tests.rigs.broadcast import bundle

WINDOW = 262_144


class RecordingOwner:
    """A link owner that records every callback."""

    def __init__(self, time, name):
        self.id = NodeId(f"spiffe://sim/node/{name}")
        self.time = time
        self.frames = []
        self.datagrams = []
        self.acks = []
        self.writable_at = []
        self.downs = []
        self.asleep = False
        self.wakes_at = None

    def is_running(self):
        return not self.asleep and (self.wakes_at is None or self.time.now >= self.wakes_at)

    def pause_remaining_s(self):
        return 0.0 if self.wakes_at is None else max(0.0, self.wakes_at - self.time.now)

    def on_frame(self, end, message):
        self.frames.append((self.time.now, message))

    def on_datagram(self, end, message):
        self.datagrams.append((self.time.now, message))

    def read(self):
        pass

    def on_ack(self, end):
        self.acks.append(self.time.now)

    def on_writable(self, end, lane):
        self.writable_at.append(self.time.now)

    def on_down(self, end, reason):
        self.downs.append((self.time.now, reason))

    def messages(self):
        return [message for _, message in self.frames]


class Pair:
    def __init__(self, conditions=LAN_CONDITIONS, *, window=WINDOW, seed="1"):
        self.time = VirtualClock(100.0)
        self.network = Network(self.time, seed, conditions)
        self.a, self.b = RecordingOwner(self.time, "a"), RecordingOwner(self.time, "b")
        self.link = Connection(self.network, self.a, self.b, window)
        self.end = self.link.dialer


def direct(number):
    return Direct(DirectKind.MESSAGE, number, b"x")


def test_events_run_in_time_order_then_creation_order():
    rng = Random(1)
    time = VirtualClock(100.0)
    fired, created = [], []

    def act(number, when):
        fired.append((when, number))
        assert time.now == when
        for _ in range(rng.choice((0, 0, 1, 2))):
            schedule(rng.choice((0.0, 0.0003, 0.001, 0.0017, 0.5, 3.0)))

    def schedule(seconds):
        if len(created) < 5_000:
            when = time.now + seconds
            created.append((when, len(created)))
            time.at(when, act, len(created) - 1, when)

    for _ in range(100):
        schedule(rng.uniform(0.0, 2.0))
    while len(fired) < len(created):
        before = time.now
        time.run(rng.choice((0.0001, 0.01, 0.7)))
        # Schedule more between runs, some of it ahead of pending events.
        schedule(rng.choice((0.0, 0.0004, 0.3)))
        assert time.now > before
    assert fired == sorted(created)
    assert len(created) > 1_000


@pytest.mark.parametrize("loss", [0.0, 0.3])
def test_lane_is_ordered_and_reliable_under_packet_loss(loss):
    pair = Pair(NetworkConditions(loss=loss, jitter_s=0.05))
    sent = [direct(number) for number in range(200)]
    for message in sent:
        pair.end.send(message)
        pair.time.run(0.001)
    pair.time.run(60.0)
    assert pair.b.messages() == sent


def test_packet_loss_delays_frames_and_drops_datagrams():
    lossless, lossy = Pair(LAN_CONDITIONS), Pair(attrs.evolve(LAN_CONDITIONS, loss=0.3))
    for pair in (lossless, lossy):
        for number in range(500):
            pair.end.send(direct(number + 1))
            pair.end.send_datagram(Ping(number.to_bytes(8, "big")), 1.0)
        pair.time.run(14.0)
    assert len(lossless.b.datagrams) == 500
    assert 300 < len(lossy.b.datagrams) < 400
    assert lossy.b.frames[-1][0] - 100.0 > 10 * (lossless.b.frames[-1][0] - 100.0)


def test_lanes_do_not_block_each_other_on_loss():
    pair = Pair(attrs.evolve(LAN_CONDITIONS, loss=0.5), seed="3")
    for number in range(1, 50):
        pair.end.send(direct(number))
        pair.end.send(LinkWanted(True))
    pair.time.run(14.0)
    order = [type(message) for message in pair.b.messages()]
    assert order.count(LinkWanted) == order.count(Direct) == 49
    assert order != sorted(order, key=order.index)
    assert order[:98:2] != [Direct] * 49


def test_datagrams_are_duplicated_and_replayed():
    pair = Pair(attrs.evolve(LAN_CONDITIONS, duplicate=0.5, replay=0.5))
    for number in range(200):
        pair.end.send_datagram(Ping(number.to_bytes(8, "big")), 1.0)
    pair.time.run(1.0)
    soon = len(pair.b.datagrams)
    pair.time.run(10.0)
    assert soon > 270
    assert len(pair.b.datagrams) > soon + 50
    assert {message.nonce for _, message in pair.b.datagrams} == {
        number.to_bytes(8, "big") for number in range(200)
    }


def test_broken_link_drops_frames_in_flight():
    pair = Pair(WAN_CONDITIONS)
    pair.end.send(direct(1))
    pair.link.break_now()
    pair.time.run(60.0)
    assert pair.b.frames == []
    assert [reason for _, reason in pair.a.downs + pair.b.downs] == ["broken", "broken"]


def test_close_reaches_the_peer_after_the_one_way_latency():
    pair = Pair()
    pair.end.close("not wanted")
    assert pair.a.downs == [(100.0, "not wanted")]
    pair.time.run(1.0)
    assert pair.b.downs == [(100.0 + pair.end.latency_s, "not wanted")]


def test_frames_for_a_paused_process_are_buffered():
    pair = Pair()
    pair.b.wakes_at = 105.0
    pair.end.send(direct(1))
    pair.end.send_datagram(Ping(bytes(8)), 1.0)
    pair.time.run(4.9)
    assert pair.b.frames == pair.b.datagrams == []
    pair.time.run(0.2)
    assert pair.b.frames == [(105.0, direct(1))]
    assert pair.b.datagrams == [(105.0, Ping(bytes(8)))]


@pytest.mark.parametrize("loss", [0.0, 0.1])
def test_keepalives_keep_a_quiet_link_open(loss):
    pair = Pair(attrs.evolve(LAN_CONDITIONS, loss=loss))
    pair.time.run(20 * IDLE_TIMEOUT_S)
    assert pair.link.is_up()


def test_quiet_link_to_a_dead_peer_times_out():
    pair = Pair()
    pair.b.asleep = True
    pair.time.run(60.0)
    assert pair.a.downs == [(pytest.approx(100.0 + IDLE_TIMEOUT_S), "idle")]


def test_dead_peer_is_detected_by_idle_timeout():
    pair = Pair()
    pair.end.send(direct(1))
    pair.time.run(1.0)
    acked_at = pair.a.acks[-1]
    pair.b.asleep = True
    pair.end.send(direct(2))
    pair.time.run(60.0)
    assert pair.a.downs == [(pytest.approx(acked_at + IDLE_TIMEOUT_S), "idle")]


def test_path_can_be_cut_in_one_direction():
    pair = Pair()
    pair.network.cut(pair.a.id, pair.b.id)
    pair.end.send(direct(1))
    pair.link.acceptor.send(direct(2))
    pair.time.run(1.0)
    assert (pair.b.messages(), pair.a.messages()) == ([], [direct(2)])
    assert pair.b.acks == []
    pair.network.heal()
    pair.time.run(5.0)
    assert pair.b.messages() == [direct(1)]
    assert pair.a.acks
    assert pair.b.acks


def test_partition_cuts_all_paths_between_its_sides():
    network = Network(VirtualClock(0.0), "1")
    a, b, c = (NodeId(f"spiffe://sim/node/{name}") for name in "abc")
    network.partition((a, b), (c,))
    assert network.can_reach(a, b)
    assert not network.can_reach(a, c)
    assert not network.can_reach(c, b)
    network.heal()
    assert network.can_reach(c, b)


def test_bandwidth_is_shared_and_lanes_are_sent_by_priority():
    pair = Pair(attrs.evolve(LAN_CONDITIONS, bandwidth=100_000.0))
    for number in range(1, 21):
        pair.end.send(Gossip(1, bundle(number, payload=b"x" * 10_000)))
    pair.end.send(LinkWanted(True))
    pair.time.run(10.0)
    assert pair.b.frames[-1][0] - 100.0 == pytest.approx(2.0, abs=0.1)
    # It follows the frame in transmission and overtakes the queue. Jitter may swap the two.
    assert LinkWanted in [type(message) for message in pair.b.messages()[:2]]


@pytest.mark.parametrize("sizes", [(500, 30_000), (30_000, 500), (8_000, 8_000)])
@pytest.mark.parametrize("lanes", [*combinations(list(Lane)[1:], 2), list(Lane)[1:]])
def test_each_lane_gets_its_share_of_the_bandwidth(monkeypatch, lanes, sizes):
    pair = Pair(attrs.evolve(LAN_CONDITIONS, bandwidth=1e6), window=10**7)
    for lane in lanes:
        monkeypatch.setitem(LANE_OF, Direct, lane)
        size = sizes[lane is not lanes[0]]
        for _ in range(1_000_000 // size):
            pair.end.send(Direct(DirectKind.MESSAGE, 1, bytes(size)))
    monkeypatch.setattr(pair.network, "decode", lambda *_: None)
    pair.time.run(1.0)
    shares = [pair.end.acknowledged(lane) / 1e6 for lane in lanes]
    assert min(shares) >= 0.1
    assert max(shares) == shares[0]


def test_full_window_blocks_until_credit_and_signals_writable():
    pair = Pair(WAN_CONDITIONS, window=50_000)
    for number in range(1, 21):
        pair.end.send(Gossip(1, bundle(number, payload=b"x" * 10_000)))
    assert pair.end.capacity(Lane.GOSSIP) < 0
    assert pair.end.backlog(Lane.GOSSIP) > 100_000
    pair.time.run(pair.end.latency_s + 0.01)
    assert len(pair.b.frames) <= 6
    assert pair.a.writable_at == []
    pair.time.run(10.0)
    assert len(pair.b.frames) == 20
    assert len(pair.a.writable_at) == 1
    assert pair.end.capacity(Lane.GOSSIP) == 50_000


def test_latency_of_a_pair_is_independent_of_lookup_order():
    a, b, c = (NodeId(f"spiffe://sim/node/{name}") for name in "abc")
    one, other = Network(VirtualClock(0.0), "1"), Network(VirtualClock(0.0), "1")
    one.latencies(a, b)
    assert one.latencies(a, c) == other.latencies(c, a)


def test_identical_frames_are_decoded_once():
    pair = Pair()
    created = build_bundle(origin=bytes(16), epoch=1, first=1, messages=[("", b"x")])
    for _ in range(2):
        pair.end.send(Gossip(1, created))
    pair.time.run(1.0)
    first, second = pair.b.messages()
    assert first is second
    assert first.bundle == created
