"""The UDP socket: batching, addresses, bind errors and the bounded send queue."""

import asyncio
import contextlib
import errno
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from plumtree_quic import system
from plumtree_quic.config.addresses import numeric_address, parse_address
from plumtree_quic.errors import ConfigError, LinkError
from plumtree_quic.net import udp
from plumtree_quic.net.udp import UdpSocket, reaches_socket
from tests.rigs.systems import AS_ROOT

pytestmark = pytest.mark.aioquic


class Inbox:
    """Records the batches that a socket delivers."""

    def __init__(self):
        self.batches = []
        self._changed = asyncio.Event()

    def __call__(self, datagrams):
        self.batches.append(list(datagrams))
        self._changed.set()

    @property
    def datagrams(self):
        return [each for batch in self.batches for each in batch]

    async def wait(self, count):
        async with asyncio.timeout(10):
            while len(self.datagrams) < count:
                self._changed.clear()
                await self._changed.wait()
        return self.datagrams


@pytest.fixture
def bind_socket():
    opened = []

    def bind(host="127.0.0.1", port=0):
        inbox = Inbox()
        bound = UdpSocket.bind(host, port, inbox)
        opened.append(bound)
        return bound, inbox

    yield bind
    for each in opened:
        each.close()


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
async def test_datagrams_arrive_with_the_senders_address(bind_socket, host):
    (a, _), (b, inbox) = bind_socket(host), bind_socket(host)
    a.send([(b"one", b.address), (b"two", b.address)])
    got = await inbox.wait(2)
    assert got == [(b"one", a.address), (b"two", a.address)]
    assert a.is_loopback


async def test_wakeup_delivers_a_bounded_batch_of_datagrams(bind_socket):
    (a, _), (b, inbox) = bind_socket(), bind_socket()
    a.send([(bytes([number]), b.address) for number in range(200)])
    got = await inbox.wait(200)
    assert [data[0] for data, _ in got] == list(range(200))
    assert len(inbox.batches) < 20
    assert max(map(len, inbox.batches)) <= 2 * udp.DATAGRAMS_PER_WAKEUP


@pytest.mark.linux
async def test_datagram_boundaries_are_preserved_for_any_size(bind_socket):
    (a, _), (b, inbox) = bind_socket(), bind_socket()
    sizes = [1, 1200, 1200, 1200, 300, 16_000, 16_000, 5, 1452, 1452, 1453, 60_000, 1452]
    a.send([(bytes([number]) * size, b.address) for number, size in enumerate(sizes)])
    got = await inbox.wait(len(sizes))
    assert [(len(data), data[0]) for data, _ in got] == [
        (size, number) for number, size in enumerate(sizes)
    ]


async def test_order_is_preserved_per_destination(bind_socket):
    (a, _), (b, first), (c, second) = bind_socket(), bind_socket(), bind_socket()
    a.send([(bytes([number]) * 1200, (b, c)[number % 2].address) for number in range(40)])
    assert [data[0] for data, _ in await first.wait(20)] == list(range(0, 40, 2))
    assert [data[0] for data, _ in await second.wait(20)] == list(range(1, 40, 2))


async def test_address_in_use_error_suggests_a_fix(bind_socket):
    bound, _ = bind_socket()
    with pytest.raises(LinkError, match=r"in use by another process or node; .*another port"):
        UdpSocket.bind(*bound.address, Inbox())


async def test_binding_a_foreign_address_fails_with_the_address(bind_socket):
    with pytest.raises(LinkError, match=r"192\.0\.2\.1"):
        UdpSocket.bind("192.0.2.1", 0, Inbox())


async def test_unsendable_datagram_is_dropped_and_the_rest_are_sent(bind_socket):
    (a, _), (b, inbox) = bind_socket(), bind_socket()
    closed = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    closed.bind(("127.0.0.1", 0))
    closed_address = closed.getsockname()
    closed.close()
    a.send([(bytes(70_000), b.address), (b"x", closed_address), (b"kept", b.address)])
    a.send([(b"too", b.address)])
    assert [data for data, _ in await inbox.wait(2)] == [b"kept", b"too"]
    assert a.dropped >= 1


class FullSocket:
    """A socket whose kernel buffer is full until `open` is set."""

    def __init__(self, real):
        self._real = real
        self.open = False

    def __getattr__(self, name):
        return getattr(self._real, name)

    def sendto(self, data, address):
        if not self.open:
            raise BlockingIOError(errno.EAGAIN, "full")
        return self._real.sendto(data, address)

    def sendmsg(self, *arguments):
        if not self.open:
            raise BlockingIOError(errno.EAGAIN, "full")
        return self._real.sendmsg(*arguments)


async def test_full_kernel_buffer_queues_a_bounded_number_in_order(bind_socket):
    (a, _), (b, inbox) = bind_socket(), bind_socket()
    full = a._socket = FullSocket(a._socket)
    datagrams = [(number.to_bytes(4, "big"), b.address) for number in range(1500)]
    a.send(datagrams[:10])
    a.send(datagrams[10:])
    assert len(a._unsent) == udp.MAX_UNSENT_DATAGRAMS
    assert a.dropped == 1500 - udp.MAX_UNSENT_DATAGRAMS
    full.open = True
    got = await inbox.wait(udp.MAX_UNSENT_DATAGRAMS)
    assert [int.from_bytes(data, "big") for data, _ in got] == list(range(udp.MAX_UNSENT_DATAGRAMS))
    a.send([(b"next", b.address)])
    assert (await inbox.wait(udp.MAX_UNSENT_DATAGRAMS + 1))[-1][0] == b"next"


async def test_close_frees_the_address_and_is_idempotent(bind_socket):
    bound, _ = bind_socket()
    where = bound.address
    bound.close()
    bound.close()
    again, _ = bind_socket(*where)
    assert again.address == where


OVERSIZED = """
import asyncio, subprocess, sys
from pathlib import Path
from plumtree_quic.net.udp import UdpSocket

subprocess.run(["ip", "link", "set", "lo", "up", "mtu", "1400"], check=True)

def fragments():
    names, values, *_ = (line.split() for line in Path("/proc/self/net/snmp").open())
    new = [line.split()[1] for line in Path("/proc/self/net/snmp6").open() if "FragCreates" in line]
    return int(values[names.index("FragCreates")]) + sum(map(int, new))

async def main():
    got = []
    for host, to in (("127.0.0.1", "127.0.0.1"), ("::1", "::1"), ("", "127.0.0.1")):
        one = UdpSocket.bind(host, 0, got.extend)
        address = (to, one.address[1])
        one.send([(bytes(1_452), address)] * 4 + [(bytes(1_300), address)] * 4)
        await asyncio.sleep(0.1)
        one.close()
    print([len(data) for data, _ in got], fragments())

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.linux
async def test_oversized_packet_is_dropped_instead_of_fragmented():
    """Covers single and batched sends, over IPv4 and IPv6, with an MTU of 1,400 bytes."""
    namespace = ["unshare", "--net", *AS_ROOT]
    try:
        subprocess.run([*namespace, "ip", "link"], check=True, capture_output=True)
    except OSError, subprocess.CalledProcessError:
        pytest.skip("cannot create a network namespace")
    done = subprocess.run(
        [*namespace, sys.executable, "-c", OVERSIZED], capture_output=True, text=True, check=True
    )
    assert done.stdout.strip() == f"{[1_300] * 12} 0"


@pytest.mark.linux
@pytest.mark.parametrize("host", ["127.0.0.1", "::1", ""])
async def test_fragmentation_is_disabled_for_both_families(bind_socket, host):
    bound = bind_socket(host)[0]._socket
    levels = [(socket.IPPROTO_IP, 10)]  # IP_MTU_DISCOVER
    if bound.family is socket.AF_INET6:
        levels.append((socket.IPPROTO_IPV6, 23))
    assert [bound.getsockopt(*each) for each in levels] == [3] * len(levels)  # PMTUDISC_PROBE


async def test_bind_succeeds_without_the_dont_fragment_option(bind_socket, monkeypatch):
    monkeypatch.setattr(system, "_IP_DONT_FRAGMENT", (9_999, 1))
    monkeypatch.setattr(system, "_IPV6_DONT_FRAGMENT", (9_999, 1))
    (a, _), (b, inbox) = bind_socket("::1"), bind_socket("::1")
    a.send([(b"x", b.address)])
    assert await inbox.wait(1)


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("10.0.0.5:7946", ("10.0.0.5", 7946)),
        ("[::1]:7946", ("::1", 7946)),
        (":7946", ("", 7946)),
        ("node-1.example:0", ("node-1.example", 0)),
        ("[fe80::1%eth0]:65535", ("fe80::1%eth0", 65_535)),
    ],
)
def test_valid_addresses_are_parsed(text, address):
    assert parse_address(text) == address


@pytest.mark.parametrize(
    "text",
    ["", "7946", "host", "host:", "host:port", "host:-1", "host:65536", "::1:7946", "h:٣", "h:1 "],
)
def test_invalid_addresses_are_rejected(text):
    with pytest.raises(ConfigError):
        parse_address(text)


async def test_dual_stack_socket_reports_ipv4_senders_as_ipv4(bind_socket):
    (a, _), (b, inbox) = bind_socket("127.0.0.1"), bind_socket("::")
    a.send([(b"over IPv4", ("127.0.0.1", b.address[1]))])
    assert await inbox.wait(1) == [(b"over IPv4", a.address)]


async def test_dual_stack_socket_sends_to_an_ipv4_address(bind_socket):
    (a, inbox), (b, _) = bind_socket("127.0.0.1"), bind_socket("::")
    b.send([(b"back", a.address)])
    assert await inbox.wait(1) == [(b"back", ("127.0.0.1", b.address[1]))]


async def test_empty_host_binds_both_families(bind_socket):
    (old, from_old), (new, from_new), (b, inbox) = (
        bind_socket("127.0.0.1"),
        bind_socket("::1"),
        bind_socket(""),
    )
    port = b.address[1]
    old.send([(b"over IPv4", ("127.0.0.1", port))])
    new.send([(b"over IPv6", ("::1", port))])
    assert {*await inbox.wait(2)} == {(b"over IPv4", old.address), (b"over IPv6", new.address)}
    b.send([(b"back", old.address), (b"back", new.address)])
    assert await from_old.wait(1) == [(b"back", ("127.0.0.1", port))]
    assert await from_new.wait(1) == [(b"back", ("::1", port))]


async def test_empty_host_binds_ipv4_if_ipv6_is_unavailable(bind_socket, monkeypatch):
    monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: False)
    (a, _), (b, inbox) = bind_socket("127.0.0.1"), bind_socket("")
    a.send([(b"x", ("127.0.0.1", b.address[1]))])
    assert await inbox.wait(1) == [(b"x", a.address)]
    assert b.address[0] == "0.0.0.0"


@pytest.mark.parametrize(
    ("host", "bound", "reaches"),
    [
        ("127.0.0.1", "127.0.0.1", True),
        ("127.0.0.2", "127.0.0.1", False),
        ("127.0.0.2", "0.0.0.0", True),
        ("127.0.0.2", "::", True),
        ("::1", "::", True),
        ("::1", "0.0.0.0", False),
        ("0.0.0.0", "::", True),
        # Documentation addresses, which no machine has.
        ("203.0.113.1", "::", False),
        ("2001:db8::1", "::", False),
    ],
)
def test_reaches_socket_matches_the_bound_address_and_port(host, bound, reaches):
    assert reaches_socket((host, 7946), (bound, 7946)) is reaches
    assert not reaches_socket((host, 7946), (bound, 7947))


def test_interface_address_reaches_a_wildcard_socket():
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as out:
        # Without a network, this falls back to the loopback address.
        with contextlib.suppress(OSError):
            out.connect(("203.0.113.1", 9))
        own = out.getsockname()[0].replace("0.0.0.0", "127.0.0.1")
    assert reaches_socket((own, 7946), ("::", 7946))
    assert not reaches_socket((own, 7946), ("127.0.0.3", 7946))


@pytest.mark.parametrize("host", ["not an address", "nul\0", "127.0.0.1\0", "999.1.1.1"])
async def test_invalid_host_is_a_link_error(host):
    with pytest.raises(LinkError):
        UdpSocket.bind(host, 0, Inbox())


async def test_send_to_an_invalid_address_is_dropped_without_raising(bind_socket):
    (a, _), (b, inbox) = bind_socket(), bind_socket()
    for invalid in (("", -1), ("nul\0", 1), ("127.0.0.1", 70_000), ("127.0.0.1", "x")):
        a.send([(b"lost", invalid)])
    assert a.dropped == 4
    a.send([(b"kept", b.address)])
    assert await inbox.wait(1) == [(b"kept", a.address)]


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("10.0.0.5:7946", ("10.0.0.5", 7946)),
        ("[::1]:7946", ("::1", 7946)),
        ("localhost:7946", None),
        ("10.0.0.5:0", None),
        (":7946", None),
        ("[10.0.0.5]:7946", None),
        ("999.0.0.1:1", None),
        ("nul\0:1", None),
        ("x" * 5_000, None),
    ],
)
def test_addresses_from_peers_must_be_numeric(text, address):
    assert numeric_address(text) == address


async def test_gso_batch_with_a_short_last_segment_arrives_intact(bind_socket):
    (a, _), (b, inbox) = bind_socket(), bind_socket()
    sent = [bytes((number,)) * 1_200 for number in range(60)] + [b"short", b"x" * 700, b"y" * 900]
    a.send([(data, b.address) for data in sent])
    got = await inbox.wait(len(sent))
    assert [data for data, _ in got] == sent
    assert {address for _, address in got} == {a.address}
    assert a.dropped == 0


async def test_failed_gso_falls_back_to_single_datagrams(bind_socket, monkeypatch):
    (a, _), (b, inbox) = bind_socket(), bind_socket()

    def fail(*_):
        raise OSError(errno.EINVAL, "no segments here")

    monkeypatch.setattr(a, "_send_batch", fail)
    sent = [bytes((number,)) * 1_200 for number in range(10)]
    a.send([(data, b.address) for data in sent])
    assert [data for data, _ in await inbox.wait(10)] == sent
    assert a.dropped == 0


@pytest.mark.parametrize(("host", "fits"), [("127.0.0.1", 1_472), ("::1", 1_452)])
@pytest.mark.linux
async def test_loopback_packets_fit_the_interface_mtu(bind_socket, monkeypatch, host, fits):
    bound, _ = bind_socket(host)
    mtu = int(Path("/sys/class/net/lo/mtu").read_text())
    monkeypatch.setattr(udp, "LOOPBACK_PACKET_BYTES", 60_000)
    assert udp.loopback_packet_bytes(bound.address) == min(60_000, mtu - 1_500 + fits)
    monkeypatch.setattr(socket.socket, "getsockopt", lambda *_: 1_500)
    assert udp.loopback_packet_bytes(bound.address) == fits
