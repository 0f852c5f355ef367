"""Handshakes that start before a credential change and complete after it.

Such links are treated like established ones: they are replaced under the new credentials, and
closed if the peer is no longer trusted.
"""

import attrs
import pytest

from tests.net.test_replacement import assert_one_link
from tests.rigs import inside
from tests.rigs.pki import Pki
from tests.rigs.virtual_net import PKI, Net, credentials_of, direct

# After three 5 ms trips (Initial, Retry, Initial) the acceptor has replied, but neither end is up.
HALF_WAY_S = 0.017


def renew(node, **changes):
    """Give `node` a new certificate, as a file reload would."""
    renewed = credentials_of(PKI.node(node.name))
    node.creds = attrs.evolve(
        renewed, generation=2, link_generation=2, anchors=node.creds.anchors, **changes
    )
    node.endpoint.on_credentials_changed(node.net.now)
    node.pump()


def start_handshake(net, dialer, acceptor):
    dialer.dial(acceptor)
    net.run(HALF_WAY_S)
    assert len(dialer.open_links()) == len(acceptor.open_links()) == 1
    assert dialer.ups == acceptor.ups == []


@pytest.mark.parametrize("renewing", ["a", "b"])
@pytest.mark.parametrize("dialing", ["a", "b"])
def test_link_established_with_old_credentials_is_replaced(renewing, dialing):
    net = Net(1)
    a, b = net.pair()
    start_handshake(net, *((a, b) if dialing == "a" else (b, a)))
    renewed, other = (a, b) if renewing == "a" else (b, a)
    renew(renewed)
    net.run(5.0)
    assert len(a.ups) == len(b.ups) == 1
    assert (a.downs, b.downs) == ([], [])
    assert_one_link(a, b)
    serial = renewed.creds.leaf.serial_number
    assert renewed.link(other).policy.credentials.link_generation == 2
    assert other.link(renewed).engine.peer_certificates[0].serial_number == serial
    assert len(inside.revalidator(renewed.endpoint)._replacements) == 0


def test_peer_distrusted_during_the_handshake_is_closed_and_logged():
    net = Net(1)
    other = Pki("test")
    theirs = credentials_of(other.node("b"), pki=other)
    a, b = net.pair()
    both = (*a.creds.anchors, *theirs.anchors)
    a.creds, b.creds = (attrs.evolve(each, anchors=both) for each in (a.creds, theirs))
    start_handshake(net, a, b)
    a.creds = attrs.evolve(a.creds, anchors=both[:1])
    renew(a)
    net.run(9.0)
    assert a.security("link.untrusted") == []
    net.run(3.0)
    (event,) = a.security("link.untrusted")
    assert event.fields["peer"] == b.id
    assert a.link(b) is None
    assert b.link(a) is None


@pytest.mark.slow
def test_repeated_reloads_do_not_postpone_closing_an_untrusted_link():
    net = Net(1)
    other = Pki("test")
    theirs = credentials_of(other.node("b"), pki=other)
    a, b = net.pair()
    both = (*a.creds.anchors, *theirs.anchors)
    a.creds, b.creds = (attrs.evolve(each, anchors=both) for each in (a.creds, theirs))
    a.dial(b)
    net.run(0.5)
    a.creds = attrs.evolve(a.creds, anchors=both[:1])
    for _ in range(6):
        renew(a)
        net.run(2.0)
    assert a.security("link.untrusted")
    assert a.link(b) is None


def test_outdated_winner_of_simultaneous_dials_is_replaced():
    net = Net(1)
    a, b = net.pair()
    b.dial(a)
    half_way_s = 0.012
    net.run(half_way_s)
    # a's dial starts before the renewal and wins over the link that b establishes first.
    a.dial(b)
    net.run(0.001)
    renew(a)
    net.run(8.0)
    assert (a.downs, b.downs) == ([], [])
    assert_one_link(a, b)
    assert a.link(b).policy.credentials.link_generation == 2
    assert a.send(b, direct(1))
    a.pump()
    net.run(0.5)
    assert len(b.messages()) == 1
