"""Accept limits are reported in the security log, with the address."""

import attrs
import pytest

from plumtree_quic.net.settings import NetSettings
from tests.rigs.virtual_net import Net

UNLIMITED = NetSettings(rate_limits=False)


def dial_from_one_host(net, target, count, *, host="10.9.9.9", at_once=False):
    """Dial `target` from `count` nodes behind one address, sequentially or all at once."""
    nodes = []
    for number in range(count):
        node = net.node(f"n{number}", settings=UNLIMITED)
        del net.nodes[node.address]
        node.address = (host, 2_000 + number)
        net.nodes[node.address] = node
        nodes.append(node)
        node.dial(target)
        if not at_once:
            net.run(0.1)
    net.run(1.0)
    return nodes


@pytest.mark.parametrize(
    ("limits", "what"),
    [
        ({"max_links_per_address": 2}, "links per address"),
        ({"max_links": 2}, "links"),
        ({"max_half_open": 2}, "half-open connections per address"),
        ({"max_half_open": 2, "loopback": True}, "half-open connections"),
    ],
)
def test_exceeded_limit_is_logged_with_the_address(limits, what):
    net = Net()
    b = net.node("b", settings=attrs.evolve(UNLIMITED, **limits))
    nodes = dial_from_one_host(net, b, 3, at_once="half-open" in what)
    if "half-open" not in what:
        # The half-open limits are transient: a dialer retransmits until it gets in.
        assert sum(len(each.ups) for each in nodes) == 2
    events = b.security("limit.hit")
    assert {each.fields["what"] for each in events} == {what}
    assert {each.fields["address"].partition(":")[0] for each in events} == {"10.9.9.9"}


def test_handshake_rate_limit_is_logged(monkeypatch):
    monkeypatch.setattr("plumtree_quic.net.accept.acceptor.ADDRESS_BURST", 2.0)
    monkeypatch.setattr("plumtree_quic.net.accept.acceptor.ADDRESS_HANDSHAKES_PER_S", 0.001)
    net = Net()
    b = net.node("b", settings=NetSettings())
    dial_from_one_host(net, b, 3)
    assert {each.fields["what"] for each in b.security("limit.hit")} == {"handshakes per second"}


@pytest.mark.slow
def test_every_refusal_is_counted_and_reported():
    net = Net()
    b = net.node("b", settings=attrs.evolve(UNLIMITED, max_links=0))
    dial_from_one_host(net, b, 12)
    assert b.endpoint.counters.over_budget >= 12
    assert len(b.security("limit.hit")) == b.endpoint.counters.over_budget


def test_per_address_limit_does_not_apply_on_loopback():
    net = Net()
    settings = attrs.evolve(UNLIMITED, loopback=True, max_links_per_address=2)
    b = net.node("b", host="127.0.0.1", settings=settings)
    nodes = dial_from_one_host(net, b, 5, host="127.0.0.1")
    assert all(each.ups for each in nodes)
    assert not b.security("limit.hit")


def test_outgoing_links_do_not_count_toward_the_per_address_limit():
    net = Net()
    b = net.node("b", settings=attrs.evolve(UNLIMITED, max_links_per_address=1))
    one = net.node("c", host="10.9.9.9", settings=UNLIMITED)
    b.dial(one)
    net.run(0.5)
    (two,) = dial_from_one_host(net, b, 1)
    assert len(two.ups) == 1
    assert len(b.ups) == 2
