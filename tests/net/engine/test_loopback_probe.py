"""On loopback, qh3 uses large packets only if the handshake has shown that they arrive."""

import attrs
import pytest

from plumtree_quic.net.settings import LOOPBACK_PACKET_BYTES, NetSettings
from tests.rigs.engines import needs_qh3
from tests.rigs.virtual_net import Net, direct

# These tests select the engine themselves.
pytestmark = [pytest.mark.aioquic, needs_qh3]
LOOPBACK = NetSettings(engine="auto", loopback=True, rate_limits=False)
ETHERNET = attrs.evolve(LOOPBACK, loopback=False)
FORWARDER_BYTES = 1_472
LARGE_BYTES = LOOPBACK_PACKET_BYTES - 100  # qh3 does not fill a packet to the last byte


def largest_packets(net, a, b):
    """Exchange large messages over an unbroken link. Return each side's largest packet."""
    sizes = {a: 0, b: 0}

    def measure(source, data, _address):
        if not data[0] & 0x80 and (net.path is None or net.path(source, None, data)):
            sizes[source] = max(sizes[source], len(data))

    net.wiretap = measure
    for one, other in ((a, b), (b, a)):
        for number in range(10):
            one.send(other, direct(number, 20_000))
        one.pump()
    net.run(0.5)
    for each in (a, b):
        assert [message.seq for message in each.messages()] == list(range(10))
        assert (len(each.ups), each.downs) == (1, [])
    return sizes[a], sizes[b]


def test_link_on_loopback_uses_large_packets():
    net = Net(latency_s=0.000_1)
    a, b = net.linked(settings=LOOPBACK)
    assert min(largest_packets(net, a, b)) > LARGE_BYTES


@pytest.mark.parametrize("limited", ["a", "b", "ab"])
@pytest.mark.parametrize("peer_settings", [LOOPBACK, ETHERNET], ids=["loopback", "container"])
@pytest.mark.parametrize("dialer", ["a", "b"])
def test_link_through_a_port_forwarder_loses_nothing(dialer, peer_settings, limited):
    def forward(source, _destination, data):
        return source.name not in limited or len(data) <= FORWARDER_BYTES

    net = Net(latency_s=0.000_1, path=forward)
    a, b = net.node("a", settings=LOOPBACK), net.node("b", settings=peer_settings)
    a.dial(b) if dialer == "a" else b.dial(a)
    net.run(0.1)
    largest_packets(net, a, b)


@pytest.mark.parametrize("dialer", ["a", "b"])
def test_peer_that_listens_on_all_addresses_still_gets_large_packets(dialer):
    net = Net(latency_s=0.000_1)
    a, b = net.node("a", settings=LOOPBACK), net.node("b", settings=ETHERNET)
    a.dial(b) if dialer == "a" else b.dial(a)
    net.run(0.1)
    from_a, from_b = largest_packets(net, a, b)
    assert from_a > LARGE_BYTES
    assert from_b <= ETHERNET.packet_bytes


@pytest.mark.parametrize("cut_after", range(20))
def test_outage_during_the_handshake_does_not_shrink_the_packets(cut_after):
    net = Net(latency_s=0.000_1)
    net.path = lambda *_: net.carried <= cut_after
    a, b = net.pair(settings=LOOPBACK)
    a.dial(b)
    net.run(1.0)
    net.path = None
    net.run(3.0)
    assert min(largest_packets(net, a, b)) > LARGE_BYTES


def test_other_links_send_no_probes():
    net = Net()
    sizes = []
    net.wiretap = lambda _source, data, _address: sizes.append(len(data))
    net.linked(settings=ETHERNET)
    assert max(sizes) <= ETHERNET.packet_bytes
