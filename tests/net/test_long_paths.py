"""Links on paths of a second and more: slow is not silent, and an answer may take its time."""

import pytest

from plumtree_quic.messages import Direct, DirectKind, Lane
from tests.net.test_replacement import Talk, one_link
from tests.rigs.virtual_net import Net

pytestmark = pytest.mark.aioquic


def settle(net, a, b, dials):
    """Dial as listed, (seconds, dialler) each, talk all the while, and end with one link."""
    talk = Talk(net, (a, b), every_s=0.1)
    for seconds, dialler in dials:
        net.at(net.now + seconds, dialler.dial, b if dialler is a else a)
    net.run(7.0)
    talk.on = False
    net.run(12.0)
    one_link(a, b)
    assert (a.downs, b.downs) == ([], [])
    talk.check()


@pytest.mark.parametrize("latency_s", [0.6, 0.7])
def test_dials_that_cross_on_a_slow_path_lose_no_frame(latency_s):
    # A round trip is longer than the second that an incumbent has on a short path.
    for seed in range(8):
        net = Net(seed, latency_s=latency_s, jitter_s=0.1)
        a, b = net.pair()
        settle(net, a, b, [(0.0, a), (net.rng.uniform(0.0, 0.5), b), (0.5, a)])


def test_an_incumbent_without_a_measured_round_trip_is_not_given_up():
    # On such a path all packets of a handshake count as lost before their acknowledgement comes:
    # a link is up, and nothing is known yet of how long an answer may take.
    for seed in (3, 4, 5, 6):
        net = Net(seed, latency_s=0.7, jitter_s=0.1)
        a, b = net.pair()
        settle(net, a, b, [(0.0, a), (net.rng.uniform(0.0, 0.02), a)])


@pytest.mark.parametrize(
    ("loss", "jitter_s", "least"),
    [(0.0, 0.0, 1_700_000), (0.01, 0.0, 900_000), (0.01, 0.003, 900_000)],
)
def test_one_lane_over_100_ms_carries_its_window_in_full_packets(loss, jitter_s, least):
    net = Net(3, latency_s=0.05, jitter_s=jitter_s)
    a, b = net.pair()
    a.dial(b)
    net.run(2.5)
    net.loss = loss
    body = bytes(1_024)

    def keep_full():
        while a.link(b).send_capacity(Lane.DIRECT) > 2 * len(body):
            a.send(b, Direct(DirectKind.MESSAGE, 1, body))
        a.pump()
        net.at(net.now + 0.005, keep_full)

    keep_full()
    net.run(2.0)
    before = len(b.messages())
    net.run(4.0)
    assert (len(b.messages()) - before) * len(body) / 4 > least
    # Packets lost here and there are no sign of a path that takes no large ones.
    assert a.link(b).engine._max_datagram_size == 1_452
    if not jitter_s:
        # A gap that is known costs no acknowledgement for each later packet.
        # The share is 0.22 to 0.36, depending on the seed.
        assert b.link(a).path().sent < 0.4 * a.link(b).path().sent
