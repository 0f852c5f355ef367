"""The UDP socket under kernel errors, full buffers and restrictive systems."""

import asyncio
import errno
import socket

import pytest

from plumtree_quic.config.addresses import parse_address
from plumtree_quic.errors import ConfigError, LinkError
from plumtree_quic.net.udp import UdpSocket

pytestmark = pytest.mark.aioquic

TO = ("127.0.0.1", 9)


class FakeKernel:
    """Wraps a real socket. Receives raise `errors` first, and sends block while `full` is set."""

    def __init__(self, real):
        self._real = real
        self.errors = []
        self.full = False
        self.sent = []

    def __getattr__(self, name):
        return getattr(self._real, name)

    def sendto(self, data, address):
        if self.full:
            raise BlockingIOError
        self.sent.append(data)
        return len(data)

    def sendmsg(self, buffers, *_):
        if self.full:
            raise BlockingIOError
        self.sent += buffers
        return sum(map(len, buffers))

    def recvfrom(self, *arguments):
        self._raise()
        return self._real.recvfrom(*arguments)

    def recvmsg_into(self, *arguments):
        self._raise()
        return self._real.recvmsg_into(*arguments)

    def _raise(self):
        if self.errors:
            raise self.errors.pop()


@pytest.fixture
def bind():
    """Return a function that binds a socket and returns (socket, received batches, fake kernel)."""
    bound = []

    def make():
        batches = []
        one = UdpSocket.bind("127.0.0.1", 0, batches.append)
        kernel = one._socket = FakeKernel(one._socket)
        bound.append(one)
        return one, batches, kernel

    yield make
    for each in bound:
        each.close()


async def test_icmp_error_does_not_end_the_receive_batch(bind):
    """ICMP messages are unauthenticated (RFC 9000, section 14.2.1)."""
    one, batches, kernel = bind()
    kernel.errors = [ConnectionRefusedError(), OSError(113, "no route")]
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
        other.bind(("127.0.0.1", 0))
        other.sendto(b"x", one.address)
        one._on_readable()
        assert batches == [[(b"x", other.getsockname())]]


async def test_endless_receive_errors_do_not_block_the_loop(bind):
    one, batches, kernel = bind()

    class Endless(list):
        taken = 0

        def pop(self):
            self.taken += 1
            return OSError(113, "no route")

    kernel.errors = Endless([1])
    one._on_readable()
    assert kernel.errors.taken == 64
    assert batches == []


async def test_no_batch_is_empty(bind):
    one, batches, _ = bind()
    one._on_readable()
    assert batches == []


async def test_new_datagrams_do_not_overtake_queued_ones(bind):
    one, _, kernel = bind()
    kernel.full = True
    one.send([(b"a", TO)])
    kernel.full = False
    one.send([(b"b", TO)])
    assert kernel.sent == []
    one._on_writable()
    assert kernel.sent == [b"a", b"b"]


async def test_queue_is_kept_while_the_buffer_stays_full(bind):
    one, _, kernel = bind()
    kernel.full = True
    one.send([(b"a", TO), (b"b", TO)])
    one._on_writable()
    assert (kernel.sent, len(one._unsent), one.dropped) == ([], 2, 0)


async def test_writer_is_removed_when_the_queue_is_empty(bind):
    one, _, kernel = bind()
    kernel.full = True
    one.send([(b"a", TO)])
    kernel.full = False
    one._on_writable()
    # remove_writer() returns whether a writer was registered.
    assert not asyncio.get_running_loop().remove_writer(kernel.fileno())


async def test_bind_succeeds_if_large_buffers_are_denied(monkeypatch):
    class Small(socket.socket):
        def setsockopt(self, level, option, *value):
            if option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
                raise OSError(105, "no buffer space available")
            return super().setsockopt(level, option, *value)

    monkeypatch.setattr(socket, "socket", Small)
    one = UdpSocket.bind("127.0.0.1", 0, lambda _: None)
    assert one.address[1]
    one.close()


@pytest.mark.parametrize("host", ["a\0b", "x" * 80 + "..y", "300.1.1.1", "192.0.2.1"])
async def test_failed_bind_leaves_no_socket_open(host, monkeypatch):
    opened = []

    class Watched(socket.socket):
        def __init__(self, *arguments):
            super().__init__(*arguments)
            opened.append(self)

    monkeypatch.setattr(socket, "socket", Watched)
    with pytest.raises(LinkError):
        UdpSocket.bind(host, 0, lambda _: None)
    # Name resolution must not create a second socket.
    assert [each.fileno() for each in opened] == [-1]


@pytest.mark.parametrize("digits", [6, 5_000])
def test_overlong_port_is_reported_as_an_invalid_address(digits):
    """Above 4,300 digits int() raises its own error, which does not explain the format."""
    with pytest.raises(ConfigError, match="is not host:port") as raised:
        parse_address("h:" + "9" * digits)
    assert len(str(raised.value)) < 500


def test_port_with_leading_zeros_is_rejected():
    with pytest.raises(ConfigError):
        parse_address("h:000001")


# --- generic segmentation offload (GSO) -----------------------------------------------------------


class GsoKernel(FakeKernel):
    """Fails batched sends with the errno in `error`, and records the size of each send."""

    def __init__(self, real):
        super().__init__(real)
        self.error = None
        self.calls = []

    def sendto(self, data, address):
        self.calls.append(1)
        return super().sendto(data, address)

    def sendmsg(self, buffers, *arguments):
        if self.error is not None:
            raise OSError(self.error, "refused")
        self.calls.append(len(buffers))
        return super().sendmsg(buffers, *arguments)


@pytest.fixture
async def offloading(bind):
    one, _, kernel = bind()
    one._socket = GsoKernel(kernel._real)
    one._has_gso = True
    return one


BATCH = [(bytes(1_200), TO)] * 4


@pytest.mark.parametrize("number", [errno.EINVAL, errno.EIO, errno.EMSGSIZE])
async def test_unsupported_gso_batch_is_sent_singly_and_gso_stays_enabled(offloading, number):
    offloading._socket.error = number
    offloading.send(BATCH)
    assert offloading._socket.calls == [1, 1, 1, 1]
    offloading._socket.error = None
    offloading.send(BATCH)
    assert offloading._socket.calls == [1, 1, 1, 1, 4]
    assert offloading.dropped == 0


@pytest.mark.parametrize("number", [errno.ENETUNREACH, errno.EACCES, errno.EPERM])
async def test_routing_error_drops_the_batch_and_keeps_gso_enabled(offloading, number):
    offloading._socket.error = number
    offloading.send(BATCH)
    assert (offloading._socket.calls, offloading.dropped) == ([], 4)
    offloading._socket.error = None
    offloading.send(BATCH)
    assert offloading._socket.calls == [4]


async def test_wrong_address_family_keeps_gso_enabled():
    """Any member can advertise such an address in its record."""
    one = UdpSocket.bind("127.0.0.1", 0, lambda _: None)
    before = one._has_gso
    one.send([(bytes(1_200), ("2001:db8::1", 7946))] * 2)
    assert (one._has_gso, one.dropped) == (before, 2)
    one.close()


async def test_gso_fallback_preserves_order(offloading):
    offloading._socket.error = errno.EIO
    datagrams = [(bytes([number]) * 100, TO) for number in range(6)]
    offloading.send(datagrams)
    assert offloading._socket.sent == [data for data, _ in datagrams]
