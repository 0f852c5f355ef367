"""Floods from unauthenticated peers, on-path attackers and malicious members, in virtual time.

Each flood is many times the size of the limit it tests. `scripts/soak floods` scales some of them
by 50 (PLUMTREE_FLOOD_SCALE=50).
"""

import logging
import os
import random
import struct
import time

import pytest
from aioquic import tls
from aioquic.buffer import encode_uint_var
from aioquic.quic.connection import QuicConnection
from aioquic.quic.packet import encode_quic_version_negotiation
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from plumtree_quic import wire
from plumtree_quic.messages.direct import Direct
from plumtree_quic.messages.link import Hello
from plumtree_quic.net.framing import add_length_prefix
from plumtree_quic.net.link import LinkState
from plumtree_quic.net.settings import NetSettings
from tests.rigs import inside
from tests.rigs.evil_quic import (
    Evil,
    Initials,
    crypto_frame,
    header_of,
    new_cid_frame,
    retire_cid_frame,
)
from tests.rigs.virtual_net import EPOCH, PKI, Net, direct

SCALE = int(os.environ.get("PLUMTREE_FLOOD_SCALE", "1"))
UNKNOWN_ADDRESS = ("198.51.100.9", 4433)
RATE_LIMITED = NetSettings()
SPOOFED = Initials(b"spoofed!", from_dialer=True).packet(
    crypto_frame(b"\x01"), to=b"spoofed!", source=b"attacker", number=0
)


@pytest.fixture
def live():
    """Return (net, a, b): two nodes with a link that must survive the flood."""
    net = Net(7)
    return (net, *net.linked())


def assert_link_works(net, a, b):
    got = len(b.messages())
    a.send(b, direct(got))
    a.pump()
    net.run(0.2)
    assert len(b.messages(Direct)) == got + 1
    assert a.downs == [each for each in b.downs if each.peer == a.id] == []


class EvilNode:
    """A stock QUIC peer with a valid certificate that dials `target` on the virtual network."""

    def __init__(self, net, target, *, host="203.0.113.1", port=5000, name="evil", **options):
        self.net, self.target = net, target
        self.address = (host, port)
        self.muted = False
        net.nodes[self.address] = self
        cert = options.pop("cert", None) or PKI.node(name)
        self.evil = Evil(cert, dials=True, **options)
        self.evil.connect(target.address, net.now)
        self.pump()

    def deliver(self, data, source):
        if not self.muted:
            self.evil.receive_datagram(data, source, self.net.now)
            self.pump()

    def pump(self):
        for data, address in self.evil.datagrams_to_send(self.net.now):
            self.net.carry(self, data, address)
        while self.evil.next_event() is not None:
            pass
        due = self.evil.get_timer()
        if due is not None:
            self.net.at(max(due, self.net.now) + 1e-6, self._fire, due)

    def _fire(self, due):
        if self.evil.get_timer() == due and not self.muted:
            self.evil.handle_timer(self.net.now)
            self.pump()

    def up(self):
        """Complete the handshake and the Hello exchange like an honest peer."""
        self.net.run(0.2)
        node_id = self.link().peer
        record = wire.build_record(
            node_id=node_id, epoch=EPOCH, incarnation=0, addresses=(), valid_until=EPOCH + 1
        )
        hello = Hello(
            major=wire.MAJOR,
            minor=wire.MINOR,
            features=0,
            cluster="default",
            record=record,
            max_datagram_bytes=1200,
            link_id=os.urandom(16),
            wanted=True,
        )
        body = b"".join(add_length_prefix(wire.LinkEncoder().encode(hello)))
        self.evil.send_stream_data(2, b"\0" + body)
        self.pump()
        self.net.run(0.2)
        assert self.link().state is LinkState.UP
        return self

    def link(self):
        return next(
            each for each in self.target.endpoint._links if each.initial_host == self.address[0]
        )

    def send(self, frames, *, source=None, number=None):
        """Send one 1-RTT packet with these frames."""
        self.net.inject(
            self.evil.packet(frames, number=number), self.target, source or self.address
        )


def send_initial(target, token=b"", *, source=UNKNOWN_ADDRESS, frames=None, size=1200, cid=None):
    """Send an unauthenticated Initial, and return its keys for further packets."""
    cid = cid if cid is not None else os.urandom(8)
    keys = Initials(cid, from_dialer=True)
    data = keys.packet(
        frames or crypto_frame(b"\x01"),
        to=cid,
        source=b"attacker",
        number=0,
        token=token,
        size=size,
    )
    target.endpoint.receive(data, source, target.net.now)
    return keys


def obtain_token(net, target, source):
    """Complete a Retry from `source`, and return (cid, token)."""
    out = []
    original = net.carry
    net.carry = lambda node, data, address: out.append(data) if address == source else None
    send_initial(target, source=source)
    target.pump()
    net.carry = original
    header = header_of(out[-1])
    return header.source_cid, header.token


def random_frames(rng):
    """Return a mostly valid QUIC frame type followed by random bytes."""
    return bytes([rng.randrange(0x32)]) + rng.randbytes(rng.randrange(60))


# --- unauthenticated peers ------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.threat("unauthenticated")
def test_spoofed_initials_cause_only_rate_limited_retries(live):
    """8,000 Initial packets arrive from spoofed addresses. The node keeps no state and sends at
    most 5,000 Retry packets per second.
    """
    net, a, b = live
    before, retries = b.tables(), b.endpoint.counters.retries
    for number in range(8_000):
        data_source = (f"10.{number % 200}.{number // 200}.1", number + 1)
        if number % 8 == 0:
            send_initial(b, source=data_source)
        else:
            # Building an Initial costs more than answering it, so reuse the same bytes.
            b.endpoint.receive(SPOOFED, data_source, net.now)
        b.endpoint._outgoing.clear()
    assert b.endpoint.counters.retries - retries == 5_000
    assert b.endpoint.counters.accepted == 1
    assert b.tables() == before
    assert_link_works(net, a, b)


@pytest.mark.slow
def test_half_open_connections_are_limited_to_64_and_expire_in_5_s(live):
    net, a, b = live
    for number in range(100):
        source = (f"198.51.100.{number % 10}", 1000 + number)
        cid, token = obtain_token(net, b, source)
        send_initial(b, token, source=source, cid=cid)
    assert len(inside.acceptor(b.endpoint)._half_open) == b.settings.max_half_open
    assert b.endpoint.counters.over_budget == 100 - b.settings.max_half_open
    assert len(b.endpoint._links) <= b.settings.max_half_open + 1
    b.pump()
    assert_link_works(net, a, b)
    net.run(b.settings.handshake_s + b.settings.close_s + 0.5)
    assert b.tables()["half_open"] == 0
    assert b.tables()["links"] == 1
    assert set(b.endpoint._by_cid.values()) == set(b.endpoint._links)
    assert_link_works(net, a, b)
    c = net.node("c")
    c.dial(b)
    net.run(0.5)
    assert len(c.ups) == 1


@pytest.mark.parametrize("size", [1_200, 64_000])
def test_coalesced_garbage_reaches_no_engine(live, size):
    net, a, b = live
    rng = random.Random(size)
    tiny = bytes([0xC3, 0, 0, 0, 1, 8]) + b"garbage!" + b"\x08sourceid\0\x15"
    data = b"".join(tiny + rng.randbytes(21) for _ in range(size // 44 + 1))[:size]
    before, filtered = b.tables(), b.endpoint.counters.filtered
    for _ in range(5_000):
        b.endpoint.receive(data, UNKNOWN_ADDRESS, net.now)
    assert b.endpoint.counters.filtered == filtered + 5_000
    assert b.tables() == before
    assert_link_works(net, a, b)


def cpu_s(work, times=300):
    """Return the CPU time of one call, as the minimum over many runs."""

    def once():
        started = time.process_time_ns()
        for _ in range(10):
            work()
        return (time.process_time_ns() - started) / 10e9

    return min(once() for _ in range(times // 10))


def signature_check_s():
    """Return the CPU time of one P-256 verification, typically 60 to 150 us.

    Costs are expressed in this unit so that the tests do not depend on the machine's speed.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    signature = key.sign(b"x", ec.ECDSA(hashes.SHA256()))
    public = key.public_key()
    return cpu_s(lambda: public.verify(signature, b"x", ec.ECDSA(hashes.SHA256())))


@pytest.mark.threat("unauthenticated")
@pytest.mark.parametrize("size", [1_200, 64_000])
def test_garbage_costs_less_than_half_a_signature_check(live, size):
    """A peer sends garbage to burn CPU. Outside a handshake, a datagram costs less than half a
    signature check.

    Measured: 7 us, against 62 us for a signature check.
    """
    net, _, b = live
    tiny = bytes([0xC3, 0, 0, 0, 1, 8]) + b"garbage!" + b"\x08sourceid\0\x15"
    data = (tiny + os.urandom(21)) * (size // 44)
    cost = cpu_s(lambda: b.endpoint.receive(data, UNKNOWN_ADDRESS, net.now))
    assert cost < signature_check_s() / 2


def test_bad_token_costs_less_than_a_quarter_of_a_signature_check(live):
    """Measured: 5 us."""
    net, _, b = live
    cid, token = obtain_token(net, b, UNKNOWN_ADDRESS)
    data = Initials(cid, from_dialer=True).packet(
        crypto_frame(b"\x01"), to=cid, source=b"attacker", number=0, token=os.urandom(len(token))
    )
    bad = b.endpoint.counters.bad_tokens
    cost = cpu_s(lambda: b.endpoint.receive(data, UNKNOWN_ADDRESS, net.now))
    assert b.endpoint.counters.bad_tokens > bad
    assert cost < signature_check_s() / 4


def test_version_negotiation_and_other_versions_get_no_reply(live):
    net, a, b = live
    before = b.tables()
    datagrams = [
        encode_quic_version_negotiation(
            source_cid=b"sourceid", destination_cid=cid, supported_versions=[1, 2, 0x1A2A3A4A]
        )
        for cid in (b"whatever", next(iter(b.endpoint._by_cid)))
    ]
    sizes = [7, 9, 17, 21, 40, 400, 1_200, 1_452, 1_500]
    for version in (0, 2, 0x6B3343CF, 0x1A2A3A4A):
        for size in sizes:
            head = b"\xc3" + version.to_bytes(4, "big") + b"\x08whatever\x08sourceid"
            datagrams.append((head + bytes(size))[:size])
    sent = b.endpoint.counters.datagrams_out
    for data in datagrams:
        b.endpoint.receive(data, UNKNOWN_ADDRESS, net.now)
        b.endpoint.receive(data, a.address, net.now)
    assert b.endpoint.transmit(net.now) == []
    assert b.endpoint.counters.datagrams_out == sent
    assert b.tables() == before
    assert_link_works(net, a, b)


def test_slowloris_handshake_is_closed_after_five_seconds(live):
    net, a, b = live
    cid, token = obtain_token(net, b, UNKNOWN_ADDRESS)
    keys = send_initial(b, token, source=UNKNOWN_ADDRESS, cid=cid, frames=crypto_frame(b"\x01"))
    link = next(each for each in b.endpoint._links if each.initial_host == UNKNOWN_ADDRESS[0])
    for number in range(1, 140):
        packet = keys.packet(
            crypto_frame(b"\0", number), to=cid, source=b"attacker", number=number, token=token
        )
        b.deliver(packet, UNKNOWN_ADDRESS)
        net.run(0.05)
    assert link not in b.endpoint._links
    # The token is valid for ten seconds, so the attacker can start one more five-second handshake.
    net.run(7.0)
    assert b.tables()["half_open"] == 0
    assert b.tables()["links"] == 1
    assert_link_works(net, a, b)


@pytest.mark.slow
def test_connections_that_raise_are_dropped_with_bounded_logging(live, monkeypatch, caplog):
    net, a, b = live
    count = 300 * SCALE
    parent = QuicConnection
    original = parent.receive_datagram
    rng = random.Random(5)
    errors = (IndexError, KeyError, AssertionError, ValueError, RuntimeError, TypeError)

    def explode(self, data, addr, now):
        if addr[0].startswith("198.51"):
            raise rng.choice(errors)("peer\ntext\x1b[31m")
        return original(self, data, addr, now)

    monkeypatch.setattr(parent, "receive_datagram", explode)
    with caplog.at_level(logging.DEBUG):
        for number in range(count):
            source = (f"198.51.100.{number % 200}", 1000 + number % 60_000)
            cid, token = obtain_token(net, b, source)
            send_initial(b, token, source=source, cid=cid)
            b.pump()
            if number % 1_000 == 999:
                # Stay below the Retry rate limit.
                net.run(1.0)
    assert b.endpoint.counters.hard_dropped == count
    assert b.tables()["links"] == 1
    net.run(6.0)
    assert set(b.endpoint._by_cid.values()) == set(b.endpoint._links)
    assert len([each for each in caplog.records if each.name == "plumtree_quic"]) <= 10
    assert not any(each.name.startswith("quic") for each in caplog.records)
    assert_link_works(net, a, b)


def test_node_joins_during_a_flood_of_spoofed_initials():
    """The flood is 4,000 Initials per second, each from a different address."""
    net = Net(1)
    b = net.node("b", settings=RATE_LIMITED)
    joiner = net.node("joiner")
    joiner.dial(b)
    for each in range(20):
        for number in range(200):
            b.deliver(SPOOFED, (f"198.51.{each}.{number}", 4001))
        net.run(0.05)
    assert len(joiner.ups) == 1
    assert b.endpoint.counters.accepted == 1


def test_forged_retry_does_not_affect_an_established_link(live):
    net, a, b = live
    for cid in b.link(a).engine.connection_ids:
        head = b"\xf0\0\0\0\1" + bytes([len(cid)]) + cid + b"\x08" + os.urandom(8)
        b.deliver(head + os.urandom(80), a.address)
    assert_link_works(net, a, b)


@pytest.mark.slow
def test_random_unauthenticated_frames_leave_no_state(live, caplog):
    net, a, b = live
    before = b.tables()
    rng = random.Random(8)
    for number in range(1, 61):
        source = (f"198.51.100.{number}", 4001)
        cid, token = obtain_token(net, b, source)
        keys = Initials(cid, from_dialer=True)
        for each in range(10):
            frames = random_frames(rng)
            packet = keys.packet(frames, to=cid, source=b"attacker", number=each, token=token)
            b.deliver(packet, source)
    assert len(caplog.records) <= 10
    assert_link_works(net, a, b)
    net.run(8.0)
    assert b.tables() | {"timers": 0} == before | {"timers": 0}


# --- authenticated peers --------------------------------------------------------------------------


@pytest.mark.threat("unauthenticated")
def test_address_churn_closes_the_link_without_amplification(live):
    """A peer spoofs 1,000 source addresses to reflect traffic at them. Each receives at most three
    times the bytes that came from it, and the link is closed.
    """
    net, a, b = live
    evil = EvilNode(net, b).up()
    link = evil.link()
    sent = {}
    carry = net.carry

    def count(node, data, address):
        sent[address] = sent.get(address, 0) + len(data)
        return carry(node, data, address)

    net.carry = count
    received = {}
    for number in range(1_000 * min(SCALE, 50)):
        source = ("203.0.113.1", 6000 + number)
        packet = evil.evil.packet(b"\x01")
        received[source] = len(packet)
        b.deliver(packet, source)
    net.run(3.0)
    assert link.state is LinkState.CLOSED
    for source, received_bytes in received.items():
        assert sent.get(source, 0) <= 3 * received_bytes
    changes = b.security("link.address_changed")
    assert 1 <= len(changes) <= 8
    assert b.tables()["links"] == 1
    assert_link_works(net, a, b)


def test_handshake_packet_does_not_validate_another_address(live):
    net, a, b = live

    class Pausing(EvilNode):
        def pump(self):
            self.muted = self.evil._cryptos[tls.Epoch.HANDSHAKE].send.is_valid()
            if not self.muted:
                super().pump()

    evil = Pausing(net, b, host="127.0.0.3", cert=None).evil
    net.run(0.03)
    ping, number, victim, sent = b"\x01\0\0\0", 50, ("203.0.113.1", 9), []
    net.wiretap = lambda _source, data, address: sent.extend(data if address == victim else b"")
    ids = b"".join(bytes([len(each)]) + each for each in (evil._peer_cid.cid, evil.host_cid))
    header = struct.pack("!BI", 0xE1, 1) + ids + struct.pack("!HH", 0x4012 + len(ping), number)
    packet = evil._cryptos[tls.Epoch.HANDSHAKE].encrypt_packet(header, ping, number)
    b.deliver(packet, victim)
    net.run(8.0)
    assert len(sent) <= 3 * len(packet)
    assert_link_works(net, a, b)


@pytest.mark.slow
def test_random_frames_from_members_affect_only_their_own_links(live, caplog):
    net, a, b = live
    before = b.tables()
    rng = random.Random(7)
    for number in range(1, 21):
        evil = EvilNode(net, b, host=f"203.0.113.{number}", name=f"evil{number}").up()
        evil.muted = True
        for _ in range(40):
            evil.send(random_frames(rng))
    assert len(caplog.records) <= 10
    assert_link_works(net, a, b)
    net.run(20.0)
    assert b.tables() | {"timers": 0} == before | {"timers": 0}


FLOODS = {
    "path_challenge": lambda number: b"\x1a" + number.to_bytes(8, "big"),
    "new_connection_id": lambda number: new_cid_frame(number + 8, retire_prior_to=number + 7),
    "retire_connection_id": retire_cid_frame,
    "ping": lambda number: b"\x01",
    "max_data": lambda number: b"\x10" + encode_uint_var(number),
    "new_token": lambda number: b"\x07\x04abcd",
    "data_blocked": lambda number: b"\x14" + encode_uint_var(number),
}


@pytest.mark.slow
@pytest.mark.threat("member")
@pytest.mark.parametrize("frame", FLOODS)
def test_control_frame_floods_are_bounded_or_end_the_link(live, frame):
    """A member floods a link with QUIC control frames. The node's tables stay bounded, and other
    links keep working.
    """
    net, a, b = live
    evil = EvilNode(net, b).up()
    link = evil.link()
    evil.muted = True
    for number in range(2_000 * SCALE):
        evil.send(FLOODS[frame](number))
        if number % 50 == 0:
            b.pump()
            net.run(0.001)
    engine = link.engine
    tables = [len(engine.connection_ids), len(link.connection_ids)]
    if engine.name == "aioquic":
        tables += [
            len(engine._peer_cid_available),
            len(engine._retire_connection_ids),
            sum(len(path.remote_challenges) for path in engine._network_paths),
        ]
    assert max(tables) <= 64, tables
    assert b.endpoint.counters.hard_dropped <= 1
    net.run(20.0)
    assert b.tables()["links"] == 1
    assert set(b.endpoint._by_cid.values()) == set(b.endpoint._links)
    assert_link_works(net, a, b)


def test_slowloris_hello_is_closed_after_five_seconds(live):
    net, a, b = live
    evil = EvilNode(net, b)
    net.run(0.2)
    link = evil.link()
    started = net.now
    evil.evil.send_stream_data(2, b"\0\x44")
    while link.state is LinkState.AWAITING_HELLO and net.now < started + 20:
        evil.evil.send_stream_data(2, b"\0")
        evil.pump()
        net.run(0.5)
    assert net.now - started <= b.settings.hello_timeout_s + 1.0
    net.run(2.0)
    assert link not in b.endpoint._links
    assert_link_works(net, a, b)


def test_junk_expired_and_foreign_tokens_are_dropped_silently(live):
    net, a, b = live
    cid, token = obtain_token(net, b, UNKNOWN_ADDRESS)
    _, foreign = obtain_token(net, a, UNKNOWN_ADDRESS)
    before = b.tables()
    bad = b.endpoint.counters.bad_tokens
    tries = [(os.urandom(size), UNKNOWN_ADDRESS, cid) for size in (1, 20, 36, len(token), 200, 256)]
    tries += [
        (foreign, UNKNOWN_ADDRESS, cid),
        (token, ("198.51.100.10", UNKNOWN_ADDRESS[1]), cid),
        (token, (UNKNOWN_ADDRESS[0], 1), cid),
        (token, UNKNOWN_ADDRESS, b"another!"),
    ]
    for junk, source, destination in tries:
        send_initial(b, junk, source=source, cid=destination)
    assert b.endpoint.transmit(net.now) == []
    assert b.endpoint.counters.bad_tokens == bad + len(tries)
    net.run(11.0)
    send_initial(b, token, source=UNKNOWN_ADDRESS, cid=cid)
    net.run(60.0)
    send_initial(b, token, source=UNKNOWN_ADDRESS, cid=cid)
    assert b.endpoint.counters.bad_tokens == bad + len(tries) + 2
    assert b.tables()["links"] == before["links"]
    assert_link_works(net, a, b)


@pytest.mark.slow
@pytest.mark.threat("unauthenticated")
def test_every_rejection_is_reported_and_escaped(live, caplog):
    """Rejected certificates carry newlines and terminal escapes. The text is escaped, and every
    rejection is counted.
    """
    net, _, b = live
    hostile = "spiffe://test/node/x\n2026 ERROR forged \x1b[31mline"
    with caplog.at_level(logging.DEBUG):
        for number in range(40):
            cert = PKI.node("x", uris=(hostile[: 21 + number],))
            EvilNode(net, b, cert=cert, host=f"203.0.113.{number + 1}")
            net.run(0.1)
    assert b.endpoint.counters.rejected == 40
    events = b.security("handshake.rejected")
    assert len(events) == 40
    text = "".join(str(each.fields) for each in events)
    assert "\n" not in text
    assert "\x1b" not in text
    assert len([each for each in caplog.records if each.name != "asyncio"]) <= 10
