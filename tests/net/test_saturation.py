"""A link that is offered more than its bandwidth stays up, and shares that among its lanes."""

from collections import Counter
from itertools import combinations, pairwise

import pytest

from plumtree_quic.messages.link import Lane
from plumtree_quic.messages.membership import Ping, StateUpdates
from plumtree_quic.net.engine.aioquic.engine import AioquicEngine
from plumtree_quic.net.interface import DatagramReceived
from plumtree_quic.net.lanes import ReceivingLanes
from plumtree_quic.net.settings import NetSettings
from tests.rigs.virtual_net import Net, direct

pytestmark = pytest.mark.slow

DATA_LANES = [lane for lane in Lane if lane is not Lane.CONTROL]
MIN_SHARE = 0.1  # docs/internals/protocol.md
STEP_S = 0.02


class SlowNet(Net):
    """Each direction has a bottleneck of `rate` bytes per second, with a drop-tail queue."""

    def __init__(self, rate, *, queue_s=0.05, **options):
        super().__init__(**options)
        self.rate = rate
        self.queue_s = queue_s
        self._free_at = Counter()

    def carry(self, source, data, address):
        starts_at = max(self._free_at[address], self.now)
        if starts_at - self.now < self.queue_s:
            self._free_at[address] = starts_at + len(data) / self.rate
            self.at(self._free_at[address], super().carry, source, data, address)


def flood(net, monkeypatch, lanes):
    """Link two nodes, and queue more raw bytes on each of `lanes` than a test can transmit.

    Returns the nodes, and a counter of the bytes that arrive on these lanes.
    """
    a, b = net.linked()
    received = Counter()
    decode = ReceivingLanes.decode

    def count(self, stream_id, data):
        if stream_id // 4 not in lanes:
            return decode(self, stream_id, data)
        received[stream_id // 4] += len(data)
        return ()

    monkeypatch.setattr(ReceivingLanes, "decode", count)
    for lane in lanes:
        a.link(b).engine.send_stream_data(2 + 4 * lane, bytes(2 << 20))
    a.pump()
    return a, b, received


def assert_shared(net, monkeypatch, lanes):
    _, _, received = flood(net, monkeypatch, lanes)
    assert net.until(lambda: received.total() > 600_000, 30.0)
    shares = {lane: received[lane] / received.total() for lane in lanes}
    assert min(shares.values()) >= MIN_SHARE, shares
    assert max(shares, key=shares.get) is lanes[0], shares


@pytest.mark.parametrize(
    "lanes", [*combinations(DATA_LANES, 2), DATA_LANES], ids=lambda lanes: "".join(map(str, lanes))
)
def test_each_lane_gets_its_share(monkeypatch, lanes):
    assert_shared(SlowNet(500_000), monkeypatch, lanes)


@pytest.mark.parametrize("lanes", [DATA_LANES[-2:], DATA_LANES], ids=["two", "all"])
@pytest.mark.parametrize(
    "path",
    [
        {"rate": 100_000, "queue_s": 0.5},
        {"rate": 500_000, "latency_s": 0.04},
        {"rate": 500_000, "loss": 0.03},
    ],
    ids=["slow", "long", "lossy"],
)
def test_shares_hold_on_any_path(monkeypatch, lanes, path):
    assert_shared(SlowNet(**path), monkeypatch, lanes)


@pytest.mark.aioquic
@pytest.mark.parametrize("lanes", [*pairwise(DATA_LANES), DATA_LANES])
def test_shares_hold_without_the_fast_write_path(monkeypatch, lanes):
    monkeypatch.setattr(AioquicEngine, "_can_fast_write", lambda _: False)
    assert_shared(SlowNet(500_000), monkeypatch, lanes)


def test_control_frames_and_probes_overtake_all_lanes(monkeypatch):
    net = SlowNet(500_000)
    a, b, received = flood(net, monkeypatch, DATA_LANES)
    net.run(1.0)
    before = received.total()
    for _ in range(4_000):
        a.send(b, StateUpdates(()))
    a.link(b).send_datagram(Ping(bytes(8)), net.now + 1.0)
    a.pump()
    in_flight = a.link(b).path().window_bytes
    assert net.until(lambda: len(b.messages(StateUpdates)) == 4_000, 1.0, step_s=0.001)
    assert b.of(DatagramReceived)
    assert received.total() - before < 2 * in_flight


@pytest.mark.parametrize(
    "path",
    [
        {"rate": 1_000_000},
        {"rate": 1_000_000, "latency_s": 0.04},
        {"rate": 1_000_000, "latency_s": 0.0002},
        {"rate": 1_000_000, "loss": 0.02},
    ],
    ids=["short", "long", "local", "lossy"],
)
def test_saturated_link_stays_up_and_reports_acknowledged_bytes(path):
    net = SlowNet(**path)
    a, b = net.linked()
    link = a.link(b)
    sent = 0
    lag = 0
    while len(b.messages()) < 330:  # more than an engine buffers for a stream
        while link.send_capacity(Lane.DIRECT) > 0:
            link.send(direct(sent, 16_000))
            sent += 1
        a.pump()
        net.run(STEP_S)
        assert not a.downs
        lag = max(lag, 16_000 * len(b.messages()) - link.acknowledged(Lane.DIRECT))
    assert lag < NetSettings().lane_window
