"""Links on high-latency paths: a slow peer must not be mistaken for a dead one."""

import pytest

from plumtree_quic.messages.direct import Direct, DirectKind
from plumtree_quic.messages.link import Lane
from tests.net.test_replacement import Traffic, assert_one_link
from tests.rigs.virtual_net import Net

pytestmark = [pytest.mark.slow, pytest.mark.aioquic]


def assert_converges(net, a, b, dials):
    """Run the (delay, dialer) pairs in `dials` under traffic, and assert that one link remains."""
    talk = Traffic(net, (a, b), every_s=0.1)
    for seconds, dialer in dials:
        net.at(net.now + seconds, dialer.dial, b if dialer is a else a)
    net.run(7.0)
    talk.on = False
    net.run(12.0)
    assert_one_link(a, b)
    assert (a.downs, b.downs) == ([], [])
    talk.check()


@pytest.mark.parametrize("latency_s", [0.6, 0.7])
@pytest.mark.parametrize("seed", range(3))
def test_simultaneous_dials_on_a_slow_path_lose_no_frame(seed, latency_s):
    # The RTT exceeds the one-second liveness timeout that applies on short paths.
    net = Net(seed, latency_s=latency_s, jitter_s=0.1)
    a, b = net.pair()
    assert_converges(net, a, b, [(0.0, a), (net.rng.uniform(0.0, 0.5), b), (0.5, a)])


def test_incumbent_without_an_rtt_sample_is_not_dropped():
    # On this path every handshake packet is declared lost before its ACK arrives, so the link comes
    # up without an RTT estimate.
    for seed in (3, 4, 5, 6):
        net = Net(seed, latency_s=0.7, jitter_s=0.1)
        a, b = net.pair()
        assert_converges(net, a, b, [(0.0, a), (net.rng.uniform(0.0, 0.02), a)])


@pytest.mark.parametrize(
    ("loss", "jitter_s", "least"),
    [(0.0, 0.0, 1_700_000), (0.01, 0.0, 900_000), (0.01, 0.003, 900_000)],
)
def test_lane_sends_its_window_in_full_packets_at_100_ms_rtt(loss, jitter_s, least):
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
    # Random loss must not be mistaken for an MTU black hole.
    assert a.link(b).engine._max_datagram_size == 1_452
    if not jitter_s:
        # A gap that was already reported must not trigger an ACK for every later packet. The ratio
        # is 0.22 to 0.36, depending on the seed.
        assert b.link(a).path().sent < 0.4 * a.link(b).path().sent
