"""Follow-up packets after each outcome of the accept policy.

The first Initial gets a Retry, is rejected (over a limit), is dropped (bad token) or is accepted.
In each case later packets raise nothing, create no state for an unvalidated address, and get at
most one reply.
"""

import os

import attrs
import pytest

from plumtree_quic.net.settings import NetSettings
from tests.net.accept.test_floods import (
    UNKNOWN_ADDRESS,
    assert_link_works,
    obtain_token,
    send_initial,
)
from tests.rigs import inside
from tests.rigs.evil_quic import Initials, crypto_frame
from tests.rigs.virtual_net import Net

ELSEWHERE = ("198.51.100.77", 4433)


class UnauthenticatedPeer:
    """An unauthenticated peer whose packets can be replayed byte for byte."""

    def __init__(self, net, target, *, token=b"", cid=None):
        self.net, self.target = net, target
        self.cid = cid if cid is not None else os.urandom(8)
        self.token = token
        self.keys = Initials(self.cid, from_dialer=True)
        self.first = self.packet(0)

    def packet(self, number, *, token=None, frames=None):
        return self.keys.packet(
            frames or crypto_frame(b"\x01"),
            to=self.cid,
            source=b"attacker",
            number=number,
            token=self.token if token is None else token,
            size=1200,
        )

    def send(self, data, source=UNKNOWN_ADDRESS):
        """Deliver one datagram, and return the number of immediate replies."""
        self.target.endpoint.receive(data, source, self.net.now)
        return len(self.target.endpoint.transmit(self.net.now))


def retried(net, target):
    return UnauthenticatedPeer(net, target), 1


def rejected(net, target):
    cid, token = obtain_token(net, target, UNKNOWN_ADDRESS)
    peer = UnauthenticatedPeer(net, target, token=token, cid=cid)
    inside.acceptor(target.endpoint)._settings = attrs.evolve(target.settings, max_links=0)
    return peer, 0


def dropped(net, target):
    return UnauthenticatedPeer(net, target, token=os.urandom(64)), 0


def accepted(net, target):
    cid, token = obtain_token(net, target, UNKNOWN_ADDRESS)
    return UnauthenticatedPeer(net, target, token=token, cid=cid), 1


STATES = (retried, rejected, dropped, accepted)
FOLLOW_UPS = {
    "duplicate Initial": lambda s: (s.first, UNKNOWN_ADDRESS),
    "late Initial": lambda s: (s.packet(7), UNKNOWN_ADDRESS),
    "replayed token": lambda s: (
        UnauthenticatedPeer(s.net, s.target, token=s.token, cid=s.cid).packet(0), UNKNOWN_ADDRESS,
    ),
    "replayed token for another connection": lambda s: (
        UnauthenticatedPeer(s.net, s.target, token=s.token).first, UNKNOWN_ADDRESS,
    ),
    "token from another address": lambda s: (s.packet(0), ELSEWHERE),
    "Initial without its token": lambda s: (s.packet(1, token=b""), UNKNOWN_ADDRESS),
}  # fmt: skip


@pytest.fixture
def live():
    net = Net(7)
    return (net, *net.linked())


@pytest.mark.threat("unauthenticated")
@pytest.mark.parametrize("state", STATES)
@pytest.mark.parametrize("follow_up", FOLLOW_UPS)
def test_follow_up_packets_get_at_most_one_reply_and_no_state(live, state, follow_up):
    """A peer reuses a Retry token, or sends it late or from another address. Each packet gets at
    most one reply and creates no state.
    """
    net, a, b = live
    peer, replies = state(net, b)
    before = b.tables()
    assert peer.send(peer.first) <= replies
    held = b.tables()
    links = held["links"] - before["links"]
    assert links == (1 if state is accepted else 0)
    data, source = FOLLOW_UPS[follow_up](peer)
    for _ in range(5):
        assert peer.send(data, source) <= 1
    assert b.endpoint.counters.hard_dropped == 0
    # An accepted peer gets no second connection, and an unvalidated one gets none.
    assert b.tables()["links"] == held["links"]
    assert b.tables()["half_open"] == held["half_open"]
    # An abandoned handshake expires, and its token stays spent.
    net.run(b.settings.handshake_s + b.settings.close_s + 0.5)
    assert b.tables()["half_open"] == 0
    assert b.tables()["links"] == before["links"]
    for _ in range(5):
        assert peer.send(data, source) <= 1
    assert b.tables()["links"] == before["links"]
    assert_link_works(net, a, b)


def test_token_rejected_by_a_limit_is_not_spent(live):
    net, _, b = live
    peer, _ = rejected(net, b)
    peer.send(peer.first)
    inside.acceptor(b.endpoint)._settings = b.settings
    accepted_before = b.endpoint.counters.accepted
    peer.send(peer.packet(1))
    assert b.endpoint.counters.accepted == accepted_before + 1


@pytest.mark.threat("unauthenticated")
def test_one_address_holds_at_most_half_of_the_half_open_connections():
    """One address opens handshakes and never finishes them. It gets 32 of the 64 half-open slots,
    and other peers still connect. The per-address limit does not apply on loopback.
    """
    net = Net(3)
    b = net.node("b", settings=NetSettings(rate_limits=False))
    half = b.settings.max_half_open // 2
    for number in range(half + 5):
        source = ("198.51.100.7", 1000 + number)
        cid, token = obtain_token(net, b, source)
        send_initial(b, token, source=source, cid=cid)
    assert len(inside.acceptor(b.endpoint)._half_open) == half
    assert b.endpoint.counters.over_budget == 5
    c = net.node("c")
    c.dial(b)
    net.run(0.5)
    assert len(c.ups) == 1


@pytest.mark.slow
def test_64_simultaneous_dials_from_one_host_all_succeed():
    """Dialers over the half-open limit retransmit, and by then others have completed."""
    net = Net(3)
    target = net.node("b", settings=NetSettings())
    dialers = []
    for number in range(64):
        node = net.node(f"n{number}")
        del net.nodes[node.address]
        node.address = ("198.51.100.7", 1000 + number)
        net.nodes[node.address] = node
        dialers.append(node)
    for node in dialers:
        node.endpoint.dial(target.address, target.id, net.now)
    for node in dialers:
        node.pump()
    net.run(target.settings.handshake_s)
    assert target.endpoint.counters.over_budget > 0
    assert [len(node.ups) for node in dialers] == [1] * 64
    assert [node.failures for node in dialers] == [[]] * 64


def test_closing_endpoint_sends_no_replies():
    net = Net(7)
    b = net.node("b")
    cid, token = obtain_token(net, b, UNKNOWN_ADDRESS)
    b.endpoint.close(net.now, 0, "bye")
    before = b.tables()
    for peer in (UnauthenticatedPeer(net, b), UnauthenticatedPeer(net, b, token=token, cid=cid)):
        assert peer.send(peer.first) == 0
    assert b.tables() == before
    assert b.endpoint.counters.hard_dropped == 0


def test_per_address_half_open_limit_does_not_apply_on_loopback():
    net = Net(3)
    b = net.node("b", settings=NetSettings(loopback=True))
    for number in range(b.settings.max_half_open):
        source = ("127.0.0.1", 1000 + number)
        cid, token = obtain_token(net, b, source)
        send_initial(b, token, source=source, cid=cid)
    assert len(inside.acceptor(b.endpoint)._half_open) == b.settings.max_half_open
