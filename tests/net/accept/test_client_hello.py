"""A ClientHello spans two datagrams.

Retry, the amplification limit and the half-open limits hold in any arrival order, and after a
HelloRetryRequest.
"""

import itertools

import pytest
from aioquic.quic.packet import QuicPacketType
from cryptography import x509

from plumtree_quic.net.settings import NetSettings
from tests.net.accept.test_floods import UNKNOWN_ADDRESS, EvilNode, obtain_token, send_initial
from tests.net.engine.test_key_exchange import RETRY_GROUPS, offers
from tests.rigs.evil_quic import ACCEPTOR, DIALER, Evil, Pair, header_of
from tests.rigs.handshakes import credentials, our_acceptor
from tests.rigs.virtual_net import PKI, Net

CERT = PKI.node("evil")
WANTS_RETRY = offers(RETRY_GROUPS["dialer"])
# Which of the two datagrams arrive, in order.
ORDERS = [(0, 1), (1, 0), (0,), (1,), (), (0, 0, 1, 1), (1, 1, 0, 1, 0)]


class Dialer:
    """A stock QUIC client at `address` whose datagrams a test delivers by hand."""

    def __init__(self, target, address=UNKNOWN_ADDRESS, **options):
        self.target, self.address = target, address
        self.quic = Evil(CERT, dials=True, **options)
        self.quic.connect(target.address, target.net.now)

    def flight(self):
        return [data for data, _ in self.quic.datagrams_to_send(self.target.net.now)]

    def send(self, datagrams, source=None):
        """Deliver datagrams one at a time, and return the replies."""
        endpoint, now, replies = self.target.endpoint, self.target.net.now, []
        source = source or self.address
        for data in datagrams:
            endpoint.receive(data, source, now)
            replies += [reply for reply, to in endpoint.transmit(now) if to == source]
        return replies

    def exchange(self):
        """Send a flight, process the replies, and return the next flight."""
        return self.receive_replies(self.send(self.flight()))

    def receive_replies(self, replies):
        for reply in replies:
            self.quic.receive_datagram(reply, self.target.address, self.target.net.now)
        return self.flight()


def reorder(net, source, first, order):
    """Let datagrams `first` and `first + 1` of `source` arrive in `order`."""
    carry, numbers, held = net.carry, itertools.count(), []

    def reordering_carry(node, data, address):
        if node is not source or next(numbers) not in (first, first + 1):
            carry(node, data, address)
            return
        held.append(data)
        for index in order if len(held) == 2 else ():
            carry(node, held[index], address)

    net.carry = reordering_carry
    return held


def size(datagrams):
    return sum(map(len, datagrams))


# --- honest dialers ---


@pytest.mark.parametrize("order", ORDERS, ids=str)
@pytest.mark.parametrize("has_token", [False, True])
def test_reordered_lost_and_duplicated_fragments_make_one_link(has_token, order):
    net = Net()
    a, b = net.pair()
    held = reorder(net, a, 2 * has_token, order)
    a.dial(b)
    net.run(1.0)
    assert [bool(header_of(each).token) for each in held] == [has_token] * 2
    assert (len(a.ups), len(b.ups), b.endpoint.counters.accepted) == (1, 1, 1)
    assert a.link(b).engine.key_exchange == "X25519MLKEM768"
    assert (b.tables()["half_open"], b.endpoint.counters.bad_tokens) == (0, 0)


@pytest.mark.parametrize("order", ORDERS, ids=str)
def test_fragments_of_a_second_client_hello_make_one_link_in_any_order(order):
    net = Net()
    b = net.node("b")
    evil = EvilNode(net, b, arm=WANTS_RETRY)
    # The first ClientHello, a single datagram, is already sent. It is resent with the token.
    held = reorder(net, evil, 1, order)
    net.run(1.0)
    assert [header_of(each).packet_type for each in held] == [QuicPacketType.INITIAL] * 2
    assert evil.evil.tls.hello_retry_requested
    assert evil.up().link().engine.key_exchange == "X25519MLKEM768"
    assert b.endpoint.counters.accepted == 1


def test_clean_handshake_counts_no_filtered_or_lost_packets():
    a, b = Net().linked()
    assert a.endpoint.counters.filtered == b.endpoint.counters.filtered == 0
    assert a.link(b).path().lost == b.link(a).path().lost == 0


def test_second_retry_does_not_make_a_long_path_look_short():
    net = Net(latency_s=0.05)
    a, b = net.linked(settings=NetSettings(engine="auto"))
    assert a.link(b).engine.name == b.link(a).engine.name == "aioquic"


def test_fragments_over_the_half_open_limit_spend_no_handshake_budget():
    net = Net()
    b = net.node("b", settings=NetSettings(max_half_open=2))
    first, second = (Dialer(b, (UNKNOWN_ADDRESS[0], port)) for port in (1, 2))
    first.send(first.exchange())
    hello = second.exchange()
    assert second.send(hello * 100) == []
    (link,) = b.open_links()
    link.close(0, "", net.now)
    b.endpoint._dirty[link] = None
    b.pump()
    assert second.send(hello) != []


# --- Retry and amplification ---


@pytest.mark.parametrize("order", ORDERS, ids=str)
def test_fragments_without_a_token_get_a_small_retry_and_no_state(order):
    b = Net().node("b")
    before, dialer = b.tables(), Dialer(b)
    hello = dialer.flight()
    assert len(hello) == 2
    sent = [hello[index] for index in order]
    replies = dialer.send(sent)
    assert [header_of(each).packet_type for each in replies] == [QuicPacketType.RETRY] * len(sent)
    assert size(replies) <= size(sent) / 10
    assert b.tables() == before


def test_no_hello_retry_request_is_sent_before_the_address_is_validated():
    b = Net().node("b")
    before, dialer = b.tables(), Dialer(b, arm=WANTS_RETRY)
    (reply,) = dialer.send(dialer.flight())
    assert header_of(reply).packet_type is QuicPacketType.RETRY
    assert b.tables() == before


@pytest.mark.parametrize("has_token", [False, True])
def test_undersized_initial_gets_no_reply_and_no_state(has_token):
    net = Net()
    b = net.node("b")
    cid, token = obtain_token(net, b, UNKNOWN_ADDRESS) if has_token else (None, b"")
    before = b.tables()
    send_initial(b, token, cid=cid, size=1_199)
    assert b.endpoint.transmit(net.now) == []
    assert b.tables() == before


@pytest.mark.parametrize("arm", [None, WANTS_RETRY], ids=["first", "second"])
def test_client_hello_cannot_be_completed_from_another_address(arm):
    b = Net().node("b")
    dialer, victim = Dialer(b, arm=arm), ("203.0.113.9", 53)
    hello = dialer.exchange()
    if arm is not None:
        hello = dialer.receive_replies(dialer.send(hello))
    start, end = hello
    dialer.send([start])
    assert dialer.send([end, start, end], victim) == []
    (link,) = b.open_links()
    assert (link.address, link.engine.key_exchange) == (UNKNOWN_ADDRESS, "")
    dialer.send([end])
    assert link.engine.key_exchange == "X25519MLKEM768"


@pytest.mark.parametrize("arm", [None, WANTS_RETRY], ids=["one hello", "two hellos"])
@pytest.mark.filterwarnings("ignore:.*too large to sign with")
def test_engine_without_a_retry_obeys_the_amplification_limit(arm):
    padding = x509.UnrecognizedExtension(x509.ObjectIdentifier("2.5.29.99"), bytes(14_000))
    ours = credentials("long", extensions=[(padding, False)])
    pair = Pair(Evil(CERT, dials=True, arm=arm), our_acceptor(ours))
    received, sent, now = [], [], pair.now
    while pair.acceptor is None or not pair.acceptor.key_exchange:
        for data in sent:
            pair.dialer.receive_datagram(data, ACCEPTOR, now)
        for data, _ in pair.dialer.datagrams_to_send(now):
            received.append(data)
            pair.deliver(data, to="acceptor", source=DIALER)
        sent += [data for data, _ in pair.acceptor.datagrams_to_send(now)]
    while not pair.acceptor.ended:
        now = pair.acceptor.get_timer() + 1e-6
        pair.acceptor.handle_timer(now)
        sent += [data for data, _ in pair.acceptor.datagrams_to_send(now)]
    assert 2 * size(received) < size(sent) <= 3 * size(received)


# --- half-open connections ---

# What a dialer with a valid token sends before it falls silent.
STALLS = {
    "first fragment": (None, slice(0, 1)),
    "second fragment": (None, slice(1, 2)),
    "whole ClientHello": (None, slice(None)),
    "HelloRetryRequest": (WANTS_RETRY, slice(None)),
}


@pytest.mark.threat("unauthenticated")
@pytest.mark.parametrize("stall", STALLS)
def test_stalled_handshakes_count_as_half_open_and_expire(stall):
    """Peers stall partway through a ClientHello. Their connections count against the half-open
    limit and expire.
    """
    arm, part = STALLS[stall]
    net = Net()
    b = net.node("b", settings=NetSettings(max_half_open=8))
    for host, expected in (("198.51.100.1", 4), ("198.51.100.2", 8), ("198.51.100.3", 8)):
        for port in range(1, 7):
            dialer = Dialer(b, (host, port), arm=arm)
            dialer.send(dialer.exchange()[part])
        assert b.tables()["half_open"] == b.tables()["links"] == expected
    b.pump()
    net.run(b.settings.handshake_s + b.settings.close_s + 0.1)
    assert b.tables()["half_open"] == b.tables()["links"] == b.tables()["cids"] == 0
    assert b.endpoint.counters.hard_dropped == 0


def test_second_client_hello_does_not_extend_the_handshake_deadline():
    net = Net()
    b = net.node("b")
    dialer = Dialer(b, arm=WANTS_RETRY)
    second_hello = dialer.receive_replies(dialer.send(dialer.exchange()))
    b.pump()
    net.run(b.settings.handshake_s - 0.1)
    dialer.send(second_hello)
    (link,) = b.open_links()
    assert link.engine.key_exchange == "X25519MLKEM768"
    b.pump()
    net.run(0.2)
    assert b.tables()["half_open"] == 0


def test_late_fragment_cannot_reuse_the_token_of_an_expired_handshake():
    net = Net()
    b = net.node("b")
    dialer = Dialer(b)
    start, end = dialer.exchange()
    dialer.send([start])
    b.pump()
    net.run(b.settings.handshake_s + b.settings.close_s + 0.1)
    assert dialer.send([end, start]) == []
    assert (b.tables()["links"], b.endpoint.counters.bad_tokens) == (0, 2)
