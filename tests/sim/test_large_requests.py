"""Requests above 64 KiB travel in pieces. Runs the production RPC classes in virtual time."""

from contextvars import copy_context
from types import SimpleNamespace

import attrs
import pytest

from plumtree_quic import LinkError, PlumtreeConfig, PlumtreeError, Policy, TimedOut
from plumtree_quic.rpc.service import RpcService
from plumtree_quic.runtime.callbacks import Callbacks
from plumtree_quic.runtime.metadata import Metadata
from plumtree_quic.runtime.state import NodeState
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.faults import LAN_CONDITIONS

MIB = 1 << 20
CONFIG = PlumtreeConfig.lan(max_message_size=4 * MIB)


async def wait_while_joining(_is_joined):
    return


class PendingCall:
    """A request in flight. `result` is the reply or the error, and `took_s` the latency."""

    def __init__(self, host, request):
        self.result = self.took_s = None
        self.task = host.loop.create_task(self._run(host, request))

    async def _run(self, host, request):
        started_at = host.now()
        try:
            self.result = await request
        except PlumtreeError as error:
            self.result = error
        self.took_s = host.now() - started_at

    def is_done(self):
        return self.task.done()


class Service:
    """The RPC client and handlers of one simulated node."""

    def __init__(self, host):
        self.host = host
        state = NodeState(host.id, None, phase="running", started_driver=host.driver)
        reloader = SimpleNamespace(policy=Policy())
        metadata = Metadata(NodeState(host.id, None))  # Without a driver, it publishes no records.
        size, callbacks = host.config.max_message_size, Callbacks(None)
        self.rpc = RpcService(state, size, callbacks, reloader, metadata, print, wait_while_joining)
        self.rpc.bind(host.loop, host.driver.direct, seed=0)
        self.handlers, self.requests = self.rpc.handlers, self.rpc.requests
        host.direct_handler = self.receive_soon

    def receive_soon(self, peer, message):
        # With a context, the simulated loop counts as the running one.
        self.host.loop.call_soon(self.rpc.receive, peer, message, context=copy_context())

    def start_request(self, other, payload, timeout=60.0, handler="echo"):
        """Start a request to a handler on another node."""
        prepared = self.requests.prepare(payload, handler, None, timeout)
        return PendingCall(self.host, self.requests.request(other.host.id, prepared))

    @property
    def pieces(self):
        """Pieces sent, received and dropped, and the bytes reserved for reassembly."""
        counters = self.host.driver.counters
        held = self.host.driver.piece_receiver.reserved_bytes()
        return counters.pieces_sent, counters.pieces_received, counters.pieces_dropped, held


def services(conditions, count=2, config=CONFIG):
    cluster = Cluster(conditions=conditions, seed=5, config=config)
    return cluster, [Service(host) for host in cluster.start_joined(count)]


async def echo(request):
    return request.payload[::-1]


def test_large_request_and_reply_survive_packet_loss():
    cluster, (a, b) = services(attrs.evolve(LAN_CONDITIONS, loss=0.1, jitter_s=0.005))
    b.handlers.add("echo", echo, 1)
    payload = bytes(range(256)) * 8_000
    call = a.start_request(b, payload)
    assert cluster.run(60.0, call.is_done)
    assert call.result == payload[::-1]
    assert a.pieces == b.pieces == (63, 63, 0, 0)


def test_small_requests_and_broadcasts_overtake_large_requests():
    """At 1 MB/s the large requests take seconds. Others wait for one or two 33 ms pieces."""
    cluster, (a, b) = services(attrs.evolve(LAN_CONDITIONS, bandwidth=1e6))
    delivered = []
    b.host.consumer = lambda stored: delivered.append(b.host.now())
    b.handlers.add("echo", echo, 10)
    a.host.publish()
    cluster.run(1.0)
    large = [a.start_request(b, bytes(2 * MIB)) for _ in range(2)]
    cluster.run(0.5)
    for _ in range(10):
        sent_at, small = a.host.now(), a.start_request(b, b"small")
        a.host.publish()
        cluster.run(0.2)
        assert small.took_s < 0.1
        assert delivered[-1] - sent_at < 0.1
    assert not any(each.is_done() for each in large)
    assert cluster.run(60.0, lambda: all(each.is_done() for each in large))
    assert all(each.result == bytes(2 * MIB) for each in large)


@pytest.mark.parametrize("end", ["cancelled", "timed out"])
@pytest.mark.parametrize("direction", ["request", "reply"])
def test_pieces_stop_when_a_request_ends_mid_transfer(end, direction):
    cluster, (a, b) = services(attrs.evolve(LAN_CONDITIONS, bandwidth=1e6))
    request_sizes = []

    async def large_reply(request):
        request_sizes.append(len(request.payload))
        return bytes(2 * MIB)

    b.handlers.add("echo", large_reply, 1)
    payload = bytes(2 * MIB) if direction == "request" else b"small"
    call = a.start_request(b, payload, timeout=1.0 if end == "timed out" else 60.0)
    cluster.run(0.9)
    sender, receiver = (a, b) if direction == "request" else (b, a)
    assert receiver.pieces[3] == 2 * MIB
    if end == "cancelled":
        call.task.cancel()
    cluster.run(0.5)
    assert call.is_done()
    if end == "timed out":
        assert isinstance(call.result, LinkError if direction == "request" else TimedOut)
    sent = sender.pieces[0]
    assert 10 < sent < 50
    cluster.run(5.0)
    assert sender.pieces[0] == sent
    assert sum(receiver.pieces[1:3]) == sent
    assert receiver.pieces[3] == 0
    assert request_sizes == ([] if direction == "request" else [5])
    assert b.handlers.stats()["handlers_running"] == 0
    # Later requests still work.
    retry = a.start_request(b, b"small")
    assert cluster.run(60.0, retry.is_done)
    assert retry.result == bytes(2 * MIB)


@pytest.mark.slow
def test_reassembly_limit_of_one_caller_does_not_block_others():
    cluster, (a, b, c) = services(attrs.evolve(LAN_CONDITIONS, bandwidth=4e6), 3)
    peak_bytes = [0]

    async def work(request):
        peak_bytes[0] = max(peak_bytes[0], b.pieces[3])
        return request.payload[:1]

    b.handlers.add("echo", work, 1)
    many = [a.start_request(b, bytes(4 * MIB)) for _ in range(6)]
    cluster.run(1.0)
    one = c.start_request(b, b"c" + bytes(4 * MIB - 1))
    assert cluster.run(60.0, one.is_done)
    assert not all(each.is_done() for each in many)
    assert cluster.run(60.0, lambda: all(each.is_done() for each in many))
    assert one.result == b"c"
    assert {each.result for each in many} == {b"\0"}
    assert 8 * MIB <= peak_bytes[0] <= 16 * MIB
    assert b.pieces[3] == 0
