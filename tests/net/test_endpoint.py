"""The endpoint: dialing, accepting, maintained links, limits, backoff and cleanup."""

import itertools
import random
from math import inf

import attrs
import pytest
from aioquic import tls

from plumtree_quic.errors import IdentityError, LinkError
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.membership import Ping, StateUpdates
from plumtree_quic.net import peer_links
from plumtree_quic.net.interface import DatagramReceived, LinkDown, LinkUp
from plumtree_quic.net.link import CloseCode, Link, LinkState
from plumtree_quic.net.settings import NetSettings
from plumtree_quic.net.udp import ReturnAddress
from tests.net.accept.test_floods import EvilNode
from tests.rigs import inside
from tests.rigs.pki import Pki, utc
from tests.rigs.virtual_net import PKI, START, Net, Node, credentials_of, direct

UNLIMITED = NetSettings(rate_limits=False)
EMPTY = {
    "cids": 0,
    "links": 0,
    "half_open": 0,
    "per_address": 0,
    "peers": 0,
    "dirty": 0,
    "timers": 0,
    "outgoing": 0,
}


def delivers(net, a, b):
    """Return whether a message from a reaches b."""
    before = len(b.messages())
    assert a.send(b, direct(before))
    a.pump()
    net.run(0.3)
    return len(b.messages()) == before + 1


def record_dials(net, node):
    """Return a list that records the time and address of each dial by `node`."""
    times = []
    original = node.endpoint.dial

    def dial(address, peer, now):
        times.append((now, address))
        return original(address, peer, now)

    node.endpoint.dial = dial
    return times


# --- dialing and accepting ---


def test_endpoint_without_links_is_idle():
    net = Net()
    a = net.node("a")
    assert a.endpoint.next_deadline() == inf
    assert a.endpoint.transmit(net.now) == a.endpoint.poll() == a.endpoint.links() == []
    assert a.link(a) is None
    a.endpoint.advance(net.now)


def test_dial_costs_one_link_and_one_retry_per_client_hello_datagram():
    net = Net()
    a, b = net.linked()
    assert (b.endpoint.counters.retries, b.endpoint.counters.accepted) == (2, 1)
    assert a.endpoint.counters.dialled == 1
    assert [len(each.open_links()) for each in (a, b)] == [1, 1]


def test_dial_without_an_expected_peer_accepts_any_identity():
    net = Net()
    a, b = net.pair()
    a.dial(b, expect=False)
    net.run(0.3)
    assert a.ups[0].peer == b.id


def test_unexpected_identity_is_rejected_and_logged():
    net = Net()
    a, b = net.pair()
    c = net.node("c")
    a.endpoint.dial(b.address, c.id, net.now)
    a.pump()
    net.run(0.5)
    assert a.ups == b.ups == []
    assert isinstance(a.failures[0].error, IdentityError)
    assert a.failures[0].peer == c.id
    assert a.security("handshake.rejected")[0].fields["step"] == 12


def test_dialing_our_own_address_is_an_identity_conflict():
    net = Net()
    a = net.node("a")
    a.dial(a, expect=False)
    net.run(0.5)
    assert a.ups == []
    assert a.security("identity.conflict")
    assert "its own certificate" in str(a.failures[0].error)
    assert not a.failures[0].incompatible


def test_second_process_with_our_identity_reports_the_conflict():
    net = Net()
    a, second = net.node("a"), net.node("a")
    second.endpoint.dial(a.address, None, net.now)
    second.pump()
    net.run(0.5)
    assert a.ups == second.ups == []
    assert second.security("identity.conflict")


def test_acceptor_reports_a_conflict_if_the_dialer_skips_its_checks():
    net = Net()
    a = net.node("a")
    evil = EvilNode(net, a, cert=PKI.node("a"))
    net.run(0.5)
    assert a.ups == []
    assert evil.evil.alert == 49
    (event,) = a.security("identity.conflict")
    assert event.fields["address"].startswith(evil.address[0])


@pytest.mark.slow
def test_rejection_flood_does_not_suppress_identity_conflict_events():
    net = Net()
    a = net.node("a")
    for number in range(15):
        EvilNode(net, a, cert=Pki("test").node("s"), host=f"203.0.113.{number + 1}")
    net.run(0.5)
    assert len(a.security("handshake.rejected")) == 15
    for number in range(15):
        EvilNode(net, a, cert=PKI.node("a"), host=f"203.0.114.{number + 1}")
    net.run(0.5)
    assert a.endpoint.counters.rejected == 30
    assert len(a.security("identity.conflict")) == 15


def test_rejected_dialer_gets_the_alert_and_the_acceptor_logs_it():
    net = Net()
    a, b = net.pair()
    other_pki = Pki("test")
    a.creds = credentials_of(attrs.evolve(other_pki.node("a"), chain=()), pki=other_pki)
    a.creds = attrs.evolve(a.creds, anchors=b.creds.anchors)
    a.dial(b)
    net.run(0.5)
    assert "48" in str(a.failures[0].error)
    assert a.failures[0].incompatible
    (event,) = b.security("handshake.rejected")
    assert event.fields["alert"] == 48
    assert a.ups == b.ups == []


@pytest.mark.parametrize("message", ["push_server_hello", "push_finished"])
def test_tls_data_at_the_wrong_encryption_level_is_logged(message, monkeypatch):
    original = getattr(tls, message)

    def push_with_trailing_data(buf, value):
        original(buf, value)
        buf.push_bytes(b"\x08\x00")

    net = Net()
    a, b = net.pair()
    monkeypatch.setattr(tls, message, push_with_trailing_data)
    a.dial(b)
    net.run(0.5)
    (event,) = a.security("handshake.rejected")
    assert (event.fields["step"], event.fields["alert"]) == (1, 10)
    assert a.ups == b.ups == []


def test_unanswered_dial_is_a_link_error_with_the_address():
    net = Net()
    a = net.node("a")
    a.endpoint.dial(("192.0.2.99", 1234), None, net.now)
    a.pump()
    net.run(7.0)
    assert isinstance(a.failures[0].error, LinkError)
    assert "192.0.2.99:1234" in str(a.failures[0].error)
    assert a.tables() == EMPTY


# --- bad networks ---------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    "conditions",
    [
        {"loss": 0.3, "burst": 3},
        {"loss": 0.3},
        {"corruption": 0.3},
        {"latency_s": 0.75},
        {"jitter_s": 0.2},
    ],
    ids=str,
)
def test_dial_succeeds_within_five_attempts_on_a_bad_network(conditions):
    up = 0
    for seed in range(10):
        net = Net(seed, **conditions)
        a, b = net.pair()
        for _ in range(5):
            a.dial(b)
            if net.until(lambda a=a, b=b: a.ups and b.ups, 6.5, step_s=0.5):
                up += 1
                break
        assert {each.peer for each in a.ups} <= {b.id}
        assert {each.peer for each in b.ups} <= {a.id}
        assert a.endpoint.counters.hard_dropped == b.endpoint.counters.hard_dropped == 0
    assert up == 10


# --- maintain_link and release_link ---------------------------------------------------------------


def test_maintained_link_is_redialed_after_a_close():
    net = Net()
    a, b = net.pair()
    a.want(b)
    net.run(0.5)
    assert len(a.ups) == 1
    b.link(a).close(CloseCode.GOING_AWAY, "test", net.now)
    b.pump()
    net.run(0.8)
    assert len(a.ups) == 2
    assert delivers(net, a, b)


def test_link_events_alternate_between_up_and_down():
    net = Net()
    a, b = net.pair()
    a.want(b)
    for _ in range(3):
        net.run(2.0)
        b.link(a).close(CloseCode.GOING_AWAY, "test", net.now)
        b.pump()
    net.run(2.0)
    kinds = [type(each) for each in a.events if isinstance(each, LinkUp | LinkDown)]
    assert kinds == [LinkUp, LinkDown] * 3 + [LinkUp]


def test_link_stays_open_while_either_end_wants_it():
    net = Net()
    a, b = net.pair()
    a.want(b)
    net.run(0.5)
    b.want(a)
    net.run(0.5)
    a.endpoint.release_link(b.id, net.now)
    a.pump()
    net.run(30.0)
    assert a.downs == b.downs == []
    b.endpoint.release_link(a.id, net.now)
    b.pump()
    net.run(1.0)
    assert a.downs[0].code == b.downs[0].code == CloseCode.GOING_AWAY
    net.run(5.0)
    assert len(a.ups) == 1


def test_simultaneous_release_closes_the_link():
    net = Net()
    a, b = net.pair()
    a.want(b)
    b.want(a)
    net.run(1.0)
    a.endpoint.release_link(b.id, net.now)
    b.endpoint.release_link(a.id, net.now)
    a.pump()
    b.pump()
    net.run(1.0)
    assert a.open_links() == b.open_links() == []
    assert (len(a.downs), len(b.downs)) == (1, 1)


def test_releasing_a_pending_dial_cancels_it_without_events():
    net = Net()
    a, b = net.pair()
    a.want(b)
    net.run(0.02)
    a.endpoint.release_link(b.id, net.now)
    a.pump()
    net.run(10.0)
    assert a.events == b.ups == []
    assert a.tables() == EMPTY


def test_releasing_a_dial_that_is_up_at_the_peer_keeps_the_link():
    net = Net()
    a, b = net.pair()
    a.want(b)
    b.endpoint.maintain_link(a.id, [("192.0.2.1", 1)], net.now)
    assert net.until(lambda: b.ups, 1.0, step_s=0.001)
    assert not a.ups
    a.endpoint.release_link(b.id, net.now)
    a.pump()
    net.run(1.0)
    assert a.downs == b.downs == []
    assert not b.link(a).wanted_by_peer


def test_maintain_link_without_an_address_waits_for_one():
    net = Net()
    a, b = net.pair()
    a.endpoint.maintain_link(b.id, [], net.now)
    assert a.endpoint.next_deadline() == inf
    a.want(b)
    net.run(0.5)
    assert len(a.ups) == 1


def test_turn_does_not_iterate_over_desired_links():
    class Untouched(dict):
        def __iter__(self):
            raise AssertionError("iterated over all desired links")

        items = keys = values = __iter__

    net = Net()
    a, b = net.linked()
    for number in range(100):
        peer = NodeId(f"spiffe://test/node/{number}")
        a.endpoint.maintain_link(peer, [("192.0.2.99", 1)], net.now + 1.0 + number)
    inside.reconnector(a.endpoint)._desired = Untouched(inside.reconnector(a.endpoint)._desired)
    for _ in range(3):
        a.endpoint.next_deadline()
        a.endpoint.advance(net.now)
    assert delivers(net, a, b)


def test_each_desired_link_is_dialed_at_its_scheduled_time():
    net = Net()
    a = net.node("a")
    dials = record_dials(net, a)
    delays_s = [3.0, 1.0, 2.0, 2.0]
    for number, wait_s in enumerate(delays_s):
        peer = NodeId(f"spiffe://test/node/z{number}")
        a.endpoint.maintain_link(peer, [("192.0.2.99", number)], START + wait_s)
    a.pump()
    net.run(3.5)
    assert [(round(at - START, 3), address[1]) for at, address in dials] == [
        (1.0, 1),
        (2.0, 2),
        (2.0, 3),
        (3.0, 0),
    ]


def test_dial_that_raises_is_retried():
    net = Net()
    a, b = net.pair()
    a.endpoint.maintain_link(b.id, [b.address], net.now)
    dial = a.endpoint.dial

    def raising(address, peer, now):
        raise OSError("no credentials")

    a.endpoint.dial = raising
    with pytest.raises(OSError, match="no credentials"):
        a.endpoint.advance(net.now)
    assert a.endpoint.next_deadline() <= net.now
    a.endpoint.dial = dial
    a.pump()
    net.run(0.5)
    assert len(a.ups) == 1


def test_duplicate_link_takes_over_from_an_unwanted_link_and_then_closes_too():
    """The peer may already be sending requests on it."""
    net = Net()
    a, b = net.linked()
    a.want(b)
    net.run(0.2)
    b.dial(a)
    assert net.until(lambda: inside.peer_links(a.endpoint)[b.id].candidates, 1.0, step_s=0.002)
    a.endpoint.release_link(b.id, net.now)
    a.pump()
    net.run(3.0)
    assert len(a.downs) == len(a.ups) == 2
    assert a.open_links() == b.open_links() == []


@pytest.mark.slow
@pytest.mark.parametrize("as_datagrams", [False, True])
def test_undecided_duplicate_link_holds_a_limited_number_of_bytes(monkeypatch, as_datagrams):
    monkeypatch.setattr("plumtree_quic.net.endpoint.MAX_HELD_BYTES", 3_000)
    monkeypatch.setattr(peer_links.PeerLinks, "resolve_duplicates", lambda *_: None)
    net = Net()
    a, b = net.linked()
    duplicate = b.dial(a)
    net.run(0.2)

    def send(count):
        for _ in range(count):
            if as_datagrams:
                duplicate.send_datagram(Ping(bytes(8), ()), inf)
            else:
                duplicate.send(direct(0, 5))
            b.endpoint._dirty[duplicate] = None
            b.pump()
            net.run(0.001)
        net.run(0.1)
        return len(a.of(DatagramReceived)) + len(a.messages())

    assert send(100) == 0
    assert send(250) == 350


# --- redialing ------------------------------------------------------------------------------------


@pytest.mark.slow
def test_failed_dials_back_off_with_full_jitter_up_to_a_minute():
    net = Net(5)
    a = net.node("a")
    b = Node(net, "b", host="192.0.2.50")
    times = record_dials(net, a)
    a.want(b)
    net.run(1_800.0)
    ends = [each + 5.0 for each, _ in times]
    waits = [after - end for (after, _), end in zip(times[1:], ends, strict=False)]
    for number, wait in enumerate(waits):
        assert 0.0 <= wait <= min(60.0, 2.0**number) + 0.1
    assert max(waits) > 20.0
    assert len(set(waits)) == len(waits)
    assert len(a.failures) in (len(times), len(times) - 1)


def test_peer_addresses_are_tried_round_robin():
    net = Net(5)
    a, b = net.pair()
    times = record_dials(net, a)
    unreachable = ("192.0.2.250", 1)
    a.endpoint.maintain_link(b.id, [unreachable, b.address], net.now)
    a.pump()
    net.run(20.0)
    assert [address for _, address in times] == [unreachable, b.address]
    assert len(a.ups) == 1


@pytest.mark.parametrize("alert", ["expired", "unknown"])
def test_rejected_certificate_backs_off_for_at_least_30_seconds(alert):
    net = Net(5)
    a, b = net.pair()
    if alert == "expired":
        # Valid when loaded, expired by the time of the dial.
        a.creds = credentials_of(PKI.node("a", not_after=utc(seconds=5)))
        net.run(20.0)
    else:
        other_pki = Pki("test")
        theirs = credentials_of(other_pki.node("a"), pki=other_pki)
        a.creds = attrs.evolve(theirs, anchors=b.creds.anchors)
    times = record_dials(net, a)
    a.want(b)
    net.run(100.0)
    starts = [each for each, _ in times]
    assert len(starts) >= 2
    assert all(later - earlier >= 30.0 for earlier, later in itertools.pairwise(starts))


def test_smaller_node_id_redials_first():
    for seed in range(5):
        net = Net(seed)
        a, b = net.pair()
        a.want(b)
        b.want(a)
        net.run(1.0)
        of_a, of_b = record_dials(net, a), record_dials(net, b)
        down_at = net.now
        net.path = lambda source, to, data: False
        for node in (a, b):
            link = next(iter(node.endpoint._links))
            node.endpoint._abort(link, net.now)
            node.pump()
        net.run(1.6)
        assert 0.05 <= of_a[0][0] - down_at <= 0.51
        assert 0.55 <= of_b[0][0] - down_at <= 1.51


def test_rejected_hello_is_retried_with_backoff():
    net = Net(5)
    a, b = net.pair()
    a.record_of = "spiffe://test/node/mallory"
    times = record_dials(net, a)
    a.want(b)
    net.run(120.0)
    assert all(each.code == CloseCode.IDENTITY_MISMATCH for each in a.downs)
    assert 3 <= len(times) <= 20


def test_failed_dial_to_a_connected_peer_is_silent_and_blocks_no_redial():
    net = Net(1)
    a, b = net.pair()
    a.endpoint.maintain_link(b.id, [("192.0.2.250", 1)], net.now)
    a.pump()
    b.dial(a)
    net.run(8.0)
    assert a.failures == []
    assert len(a.ups) == 1
    a.endpoint.maintain_link(b.id, [b.address], net.now)
    b.link(a).close(CloseCode.GOING_AWAY, "test", net.now)
    b.pump()
    net.run(3.0)
    assert len(a.ups) == 2


def test_links_recover_after_a_partition():
    net = Net(9)
    a, b = net.pair()
    a.want(b)
    b.want(a)
    net.run(1.0)
    net.path = lambda source, to, data: False
    net.run(60.0)
    assert a.open_links() == [] or not delivers(net, a, b)
    net.path = None
    assert net.until(lambda: len(a.ups) >= 2 and len(b.ups) >= 2, 70.0)
    net.run(5.0)
    assert len(a.open_links()) == len(b.open_links()) == 1
    assert delivers(net, a, b)
    assert delivers(net, b, a)


# --- limits ---------------------------------------------------------------------------------------


def dial_many(net, target, count, *, host=None, first=0):
    """Connect `count` nodes with distinct identities to `target`."""
    nodes = []
    for number in range(first, first + count):
        node = net.node(
            f"n{number}", host=host or f"10.{number // 250}.{number % 250}.1", settings=UNLIMITED
        )
        node.address = (node.address[0], 1_000 + number)
        net.nodes[node.address] = node
        node.dial(target)
        net.run(0.05)
        nodes.append(node)
    net.run(0.5)
    return nodes


@pytest.mark.slow
def test_links_per_address_are_limited_to_64():
    net = Net()
    b = net.node("b")
    crowd = dial_many(net, b, 66, host="10.9.9.9")
    assert sum(len(each.ups) for each in crowd) == len(b.ups) == 64
    (other,) = dial_many(net, b, 1, host="10.9.9.10", first=70)
    assert len(other.ups) == 1
    assert b.endpoint.counters.over_budget >= 2
    # Once the rejected dials have timed out, closing a link frees a slot.
    net.run(6.0)
    crowd[0].endpoint.close(net.now, CloseCode.GOING_AWAY, "bye")
    crowd[0].pump()
    net.run(2.0)
    (again,) = dial_many(net, b, 1, host="10.9.9.9", first=80)
    assert len(again.ups) == 1


@pytest.mark.slow
def test_outgoing_dials_do_not_count_toward_the_half_open_limit():
    net = Net()
    a, b = net.pair()
    for number in range(70):
        b.endpoint.dial(("192.0.2.250", number + 1), None, net.now)
    b.pump()
    a.dial(b)
    net.run(0.5)
    assert len(b.ups) == 1


# --- internal errors ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "where", ["flush", "receive", "process_events", "advance", "next_deadline"]
)
def test_exception_in_one_link_closes_only_that_link(where, monkeypatch):
    net = Net()
    a, b = net.linked()
    c = net.node("c")
    c.dial(b)
    net.run(0.5)
    victim = b.link(a)
    original = getattr(Link, where)

    def explode(link, *args):
        if link is victim:
            raise IndexError("pop from empty list")
        return original(link, *args)

    monkeypatch.setattr(Link, where, explode)
    a.send(b, direct(1))
    a.pump()
    net.run(7.0)
    assert [each.peer for each in b.downs] == [a.id]
    assert b.endpoint.counters.hard_dropped == 1
    assert victim not in b.endpoint._links
    assert delivers(net, c, b)
    assert b.tables()["cids"] == sum(len(each.connection_ids) for each in b.endpoint.links())


def test_exception_while_sending_hello_closes_the_link(monkeypatch):
    monkeypatch.setattr(Link, "send_hello", lambda link, hello: [].pop())
    net = Net()
    a, b = net.pair()
    a.dial(b)
    net.run(10.0)
    assert b.tables() == a.tables() == EMPTY


def test_random_datagrams_raise_nothing_and_leave_no_state():
    net = Net()
    a, b = net.linked()
    cids = sorted(b.link(a).connection_ids)
    rng = random.Random(5)
    for _ in range(4_000):
        data = bytearray(rng.randbytes(rng.choice((1, 20, 40, 200, 1_200, 1_400))))
        if len(data) > 20 and rng.random() < 0.5:
            data[0] = rng.choice((0x40, 0x43, 0xC0, 0xD3, 0xE0, 0xF0))
            if data[0] & 0x80:
                data[1:6] = b"\0\0\0\1\x08"
                data[6:14] = rng.choice(cids)
            else:
                data[1:9] = rng.choice(cids)
        net.inject(bytes(data), b)
    assert delivers(net, a, b)
    assert b.endpoint.counters.hard_dropped == 0
    assert len(b.endpoint._links) == 1


@pytest.mark.slow
def test_repeated_connects_leak_nothing():
    count = 150
    net = Net()
    a, b = net.pair()
    for number in range(count):
        a.dial(b)
        net.run(0.09)
        link = (a if number % 2 else b).link(b if number % 2 else a)
        link.close(CloseCode.GOING_AWAY, "next", net.now)
        (a if number % 2 else b).pump()
        net.run(0.03)
        assert b.tables()["links"] <= 20
        assert b.tables()["timers"] <= 100
    assert len(a.ups) == len(b.ups) == len(a.downs) == len(b.downs) == count
    net.run(30.0)
    assert a.tables() == b.tables() == EMPTY
    assert not a.endpoint._links_with_input
    assert a.endpoint.next_deadline() == inf


def test_datagram_touches_only_its_own_link(monkeypatch):
    net = Net()
    b = net.node("b")
    nodes = dial_many(net, b, 5)
    net.run(0.5)
    called = []
    for name in (
        "flush",
        "process_events",
        "receive",
        "next_deadline",
        "writable_events",
        "advance",
    ):
        original = getattr(Link, name)

        def count(link, *args, original=original):
            called.append(link)
            return original(link, *args)

        monkeypatch.setattr(Link, name, count)
    seen = []
    net.wiretap = lambda source, data, address: seen.append(data)
    nodes[0].send(b, direct(1))
    nodes[0].pump()
    called.clear()
    net.run(0.006)
    touched = {id(each) for each in called if not each.dialed}
    assert touched == {id(b.link(nodes[0]))}


# --- addresses ---


def test_migrating_peer_keeps_its_link_and_the_change_is_logged():
    net = Net()
    a, b = net.linked()
    moved = ("198.51.100.77", 5_555)
    del net.nodes[a.address]
    a.address = moved
    net.nodes[moved] = a
    a.send(b, direct(1))
    a.pump()
    net.run(1.0)
    assert delivers(net, b, a)
    assert b.link(a).address == moved
    assert len(b.security("link.address_changed")) == 1
    # The change expiring from the one-minute window must not be logged as another change.
    net.run(120.0)
    assert len(b.security("link.address_changed")) == 1
    assert (a.downs, b.downs) == ([], [])


def test_link_uses_the_return_address_after_migration_but_a_dial_does_not():
    net = Net()
    a, b = net.linked()
    del net.nodes[a.address]
    a.address = ReturnAddress(("198.51.100.77", 5_555))
    net.nodes[a.address] = a
    a.send(b, direct(1))
    a.pump()
    net.run(1.0)
    b.send(a, direct(2))
    assert {type(to) for _, to in b.endpoint.transmit(net.now)} == {ReturnAddress}
    assert type(b.endpoint.dial(b.link(a).address, None, net.now).address) is tuple


# --- shutdown -------------------------------------------------------------------------------------


@pytest.mark.slow
def test_close_closes_all_links_and_accepts_no_more():
    net = Net()
    b = net.node("b")
    nodes = dial_many(net, b, 5)
    assert not b.endpoint.closed
    b.endpoint.close(net.now, CloseCode.GOING_AWAY, "shutdown")
    b.pump()
    assert b.endpoint.closed
    net.run(0.5)
    for node in nodes:
        assert (node.downs[0].code, node.downs[0].by_peer) == (CloseCode.GOING_AWAY, True)
    late = net.node("late")
    late.dial(b)
    b.endpoint.maintain_link(late.id, [late.address], net.now)
    net.run(8.0)
    assert late.ups == []
    assert b.tables() == EMPTY


def test_close_aborts_a_pending_handshake():
    net = Net()
    a, b = net.pair()
    link = a.dial(b)
    net.run(0.012)
    a.endpoint.close(net.now, CloseCode.GOING_AWAY, "shutdown")
    a.pump()
    net.run(10.0)
    assert link.state is LinkState.CLOSED
    assert a.tables() == b.tables() == EMPTY


def test_send_on_a_closed_link_is_ignored():
    net = Net()
    a, b = net.linked()
    link = a.link(b)
    b.endpoint.close(net.now, CloseCode.GOING_AWAY, "bye")
    b.pump()
    net.run(0.2)
    for _ in range(100):
        link.send(StateUpdates(()))
        link.send(direct(1, 60_000))
    assert link.unacknowledged() < 1_000
    assert not a.send(b, direct(1))


@pytest.mark.slow
@pytest.mark.threat("member")
def test_links_per_identity_are_bounded(monkeypatch):
    """A member dials repeatedly to fill the link table. It holds at most 32 links besides the one
    in use, and the extra links soon close.

    Repeated dials cannot exhaust the link table, and one link survives.
    """
    monkeypatch.setattr(peer_links, "MAX_LINKS_PER_PEER", 3)
    net = Net()
    a, b = net.linked()
    for _ in range(3):
        for _ in range(10):
            a.dial(b)
        for _ in range(40):
            net.run(0.002)
            for one, other in ((a, b), (b, a)):
                pair = inside.peer_links(one.endpoint).get(other.id)
                assert pair is None or len(pair.links()) <= 4
    over = [one.endpoint.counters.links_over_pair for one in (a, b)]
    assert sum(over) > 0
    net.run(30.0)
    assert a.tables()["links"] == b.tables()["links"] == 1
    assert a.send(b, direct(1))
