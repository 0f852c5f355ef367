"""Requests above 64 KiB travel in pieces: in virtual time, with what nodes use for them."""

from contextvars import copy_context
from types import SimpleNamespace

import attrs
import pytest

from plumtree_quic import LinkError, PlumtreeConfig, PlumtreeError, Policy, TimedOut
from plumtree_quic.concurrency.waiters import Waiters
from plumtree_quic.node.rpc.authorization import Authorization
from plumtree_quic.node.rpc.goaway import GoAway
from plumtree_quic.node.rpc.handlers import KINDS, Handlers
from plumtree_quic.node.rpc.requests import Requests
from plumtree_quic.node.rpc.transport import RpcTransport
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.faults import LAN_CONDITIONS

MIB = 1 << 20
CONFIG = PlumtreeConfig.lan(max_message_size=4 * MIB)


async def meet(_is_met):
    return


class Asking:
    """A request on its way. result: the reply, or the error. took_s: how long that took."""

    def __init__(self, host, request):
        self.result = self.took_s = None
        self.task = host.loop.create_task(self._ask(host, request))

    async def _ask(self, host, request):
        began_at = host.now()
        try:
            self.result = await request
        except PlumtreeError as error:
            self.result = error
        self.took_s = host.now() - began_at

    def is_over(self):
        return self.task.done()


class Service:
    """The requests and the handlers of one simulated node."""

    def __init__(self, host):
        self.host = host
        self.post = RpcTransport(host.id, lambda: host.driver, Waiters(), meet, self.receive)
        size = host.config.max_message_size
        rights = Authorization(SimpleNamespace(policy=Policy()), self.post, print)
        self.handlers = Handlers(size, self.post, rights, lambda _names: None)
        self.requests = Requests(size, self.post, rights, GoAway(lambda: host.driver))
        host.direct = self.receive_soon

    def receive_soon(self, peer, message):
        # With a context, the simulated loop counts as the running one.
        self.host.loop.call_soon(self.receive, peer, message, context=copy_context())

    def receive(self, peer, message):
        if message.kind in KINDS:
            self.handlers.receive(peer, message)
        else:
            self.requests.on_response(peer, message)

    def ask(self, other, payload, timeout=60.0, handler="echo"):
        """Begin to ask the handler of another node."""
        question = self.requests.prepare(payload, handler, None, timeout)
        return Asking(self.host, self.requests.request(other.host.id, question))

    @property
    def pieces(self):
        """What became of pieces here: sent, received, dropped, and the bytes that have room."""
        counters = self.host.driver.counters
        held = self.host.driver.piece_receiver.reserved_bytes()
        return counters.pieces_sent, counters.pieces_received, counters.pieces_dropped, held


def services(weather, count=2, config=CONFIG):
    cluster = Cluster(conditions=weather, seed=5, config=config)
    return cluster, [Service(host) for host in cluster.start_joined(count)]


async def echo(request):
    return request.payload[::-1]


def test_a_large_request_and_its_reply_arrive_on_a_path_that_loses_packets():
    cluster, (a, b) = services(attrs.evolve(LAN_CONDITIONS, loss=0.1, jitter_s=0.005))
    b.handlers.add("echo", echo, 1)
    payload = bytes(range(256)) * 8_000
    asking = a.ask(b, payload)
    assert cluster.run(60.0, asking.is_over)
    assert asking.result == payload[::-1]
    assert a.pieces == b.pieces == (63, 63, 0, 0)


def test_small_requests_and_broadcasts_pass_large_ones():
    """At 1 MB/s the large requests take seconds. Others wait for a piece or two, of 33 ms each."""
    cluster, (a, b) = services(attrs.evolve(LAN_CONDITIONS, bandwidth=1e6))
    delivered = []
    b.host.consumer = lambda kept: delivered.append(b.host.now())
    b.handlers.add("echo", echo, 10)
    a.host.publish()
    cluster.run(1.0)
    large = [a.ask(b, bytes(2 * MIB)) for _ in range(2)]
    cluster.run(0.5)
    for _ in range(10):
        sent_at, small = a.host.now(), a.ask(b, b"small")
        a.host.publish()
        cluster.run(0.2)
        assert small.took_s < 0.1
        assert delivered[-1] - sent_at < 0.1
    assert not any(each.is_over() for each in large)
    assert cluster.run(60.0, lambda: all(each.is_over() for each in large))
    assert all(each.result == bytes(2 * MIB) for each in large)


@pytest.mark.parametrize("end", ["cancelled", "late"])
@pytest.mark.parametrize("way", ["request", "reply"])
def test_pieces_stop_when_a_request_ends_in_the_middle_of_them(end, way):
    cluster, (a, b) = services(attrs.evolve(LAN_CONDITIONS, bandwidth=1e6))
    begun = []

    async def answer(request):
        begun.append(len(request.payload))
        return bytes(2 * MIB)

    b.handlers.add("echo", answer, 1)
    payload = bytes(2 * MIB) if way == "request" else b"small"
    asking = a.ask(b, payload, timeout=1.0 if end == "late" else 60.0)
    cluster.run(0.9)
    sender, receiver = (a, b) if way == "request" else (b, a)
    assert receiver.pieces[3] == 2 * MIB
    if end == "cancelled":
        asking.task.cancel()
    cluster.run(0.5)
    assert asking.is_over()
    if end == "late":
        assert isinstance(asking.result, LinkError if way == "request" else TimedOut)
    sent = sender.pieces[0]
    assert 10 < sent < 50
    cluster.run(5.0)
    assert sender.pieces[0] == sent
    assert sum(receiver.pieces[1:3]) == sent
    assert receiver.pieces[3] == 0
    assert begun == ([] if way == "request" else [5])
    assert b.handlers.stats()["handlers_running"] == 0
    # The node goes on.
    again = a.ask(b, b"small")
    assert cluster.run(60.0, again.is_over)
    assert again.result == bytes(2 * MIB)


def test_requests_of_one_member_wait_for_room_and_others_pass_them():
    cluster, (a, b, c) = services(attrs.evolve(LAN_CONDITIONS, bandwidth=4e6), 3)
    most = [0]

    async def work(request):
        most[0] = max(most[0], b.pieces[3])
        return request.payload[:1]

    b.handlers.add("echo", work, 1)
    many = [a.ask(b, bytes(4 * MIB)) for _ in range(6)]
    cluster.run(1.0)
    one = c.ask(b, b"c" + bytes(4 * MIB - 1))
    assert cluster.run(60.0, one.is_over)
    assert not all(each.is_over() for each in many)
    assert cluster.run(60.0, lambda: all(each.is_over() for each in many))
    assert one.result == b"c"
    assert {each.result for each in many} == {b"\0"}
    assert 8 * MIB <= most[0] <= 16 * MIB
    assert b.pieces[3] == 0
