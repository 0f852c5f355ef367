"""A seeded network of endpoints in virtual time, with latency, loss, reordering and corruption.

Endpoints, links and handshakes are real; only the clock and the network are simulated. Certificates
are cached per process because they are the most expensive part.
"""

import datetime
import functools
import heapq
import random
from math import inf

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.messages.direct import Direct, DirectKind
from plumtree_quic.net.endpoint import Endpoint
from plumtree_quic.net.interface import (
    DialFailed,
    FrameReceived,
    LinkDown,
    LinkReplaced,
    LinkUnwanted,
    LinkUp,
    SecurityEvent,
)
from plumtree_quic.net.link import CloseCode, LinkState
from plumtree_quic.net.settings import NetSettings
from plumtree_quic.security.pki.credentials import QuicConfig
from plumtree_quic.wire import build_record
from tests.rigs import engines, inside
from tests.rigs.delegates import endpoint_delegate
from tests.rigs.pki import Pki

EPOCH = 1_790_000_000_000
START = 1_000.0
PKI = Pki("test")


@functools.cache
def credentials(name, cluster="default"):
    """Return valid credentials, cached by name."""
    cert = PKI.node(name)
    return QuicConfig.from_pem(
        cert=cert.cert_pem, key=cert.key_pem, ca=PKI.ca_pem, cluster=cluster
    ).credentials


def credentials_of(cert, pki=PKI):
    """Return credentials for a certificate that the test issued."""
    return QuicConfig.from_pem(cert=cert.cert_pem, key=cert.key_pem, ca=pki.ca_pem).credentials


class Node:
    """An endpoint with an address and the events it has emitted.

    wall_offset_s: the skew of its wall clock, which otherwise follows virtual time.
    """

    def __init__(self, net, name, *, host=None, epoch=EPOCH, creds=None, settings=None, **options):
        self.net = net
        self.name = name
        self.address = (host or f"192.0.2.{len(net.nodes) + 1}", 7946)
        self.epoch = epoch
        self.creds = creds if creds is not None else credentials(name)
        self.id = self.creds.node_id
        self.settings = settings if settings is not None else NetSettings(rate_limits=False)
        if self.settings.engine == "aioquic":
            self.settings = attrs.evolve(self.settings, engine=engines.under_test)
        self.wall_offset_s = 0.0
        self.record_of = self.id
        self.up = True
        self.events = []
        self.timer_at = inf
        rules = {name: options.pop(name) for name in ("admit", "is_revoked") if name in options}
        self.delegate = endpoint_delegate(self.record, **rules)
        self.endpoint = Endpoint(
            lambda: self.creds,
            self.settings,
            self.delegate,
            rng=random.Random(f"{net.seed} {name} {epoch}"),
            wall_clock=self.wall,
            **options,
        )

    def wall(self):
        seconds = self.net.now - START + self.wall_offset_s
        return self.net.wall_start + datetime.timedelta(seconds=seconds)

    def record(self):
        return build_record(
            node_id=NodeId(self.record_of),
            epoch=self.epoch,
            incarnation=0,
            addresses=(f"{self.address[0]}:{self.address[1]}",),
            valid_until=EPOCH + 86_400_000,
        )

    def dial(self, other, *, expect=True):
        link = self.endpoint.dial(other.address, other.id if expect else None, self.net.now)
        self.pump()
        return link

    def want(self, other):
        self.endpoint.maintain_link(other.id, [other.address], self.net.now)
        self.pump()

    def link(self, other):
        return self.endpoint.link(other.id)

    def send(self, other, message):
        """Send on the active link, as the driver does. Return False if there is none."""
        link = self.link(other)
        if link is None:
            return False
        link.send(message)
        return True

    def pump(self):
        """Transmit pending datagrams, collect events and arm the timer."""
        if not self.up:
            return
        now = self.net.now
        self._poll()
        for data, address in self.endpoint.transmit(now):
            self.net.carry(self, data, address)
        self._poll()
        due = self.endpoint.next_deadline()
        if due < self.timer_at:
            self.timer_at = due
            # A real timer fires slightly late, and aioquic's loss timer relies on that.
            self.net.at(max(due, now) + 1e-6, self._fire, due)

    def _poll(self):
        """Collect events. Close unwanted links at once, as a driver does with older peers."""
        for event in self.endpoint.poll():
            if not isinstance(event, LinkUnwanted):
                self.events.append(event)
            elif (link := self.endpoint.link(event.peer)) is not None:
                link.close(CloseCode.GOING_AWAY, "not wanted", self.net.now)
                self.net.at(self.net.now, self.pump)

    def _fire(self, due):
        if not self.up or self.timer_at != due:
            return
        self.timer_at = inf
        self.endpoint.advance(self.net.now)
        self.pump()

    def deliver(self, data, source):
        if self.up:
            self.endpoint.receive(data, source, self.net.now)
            self.pump()

    def crash(self):
        """Stop sending and receiving, without closing anything."""
        self.up = False

    # --- recorded events --------------------------------------------------------------------------

    def of(self, kind):
        return [each for each in self.events if isinstance(each, kind)]

    @property
    def ups(self):
        return self.of(LinkUp)

    @property
    def downs(self):
        return self.of(LinkDown)

    @property
    def replaced(self):
        return self.of(LinkReplaced)

    @property
    def failures(self):
        return self.of(DialFailed)

    def messages(self, kind=Direct):
        return [each.message for each in self.of(FrameReceived) if isinstance(each.message, kind)]

    def security(self, kind):
        return [each for each in self.of(SecurityEvent) if each.kind == kind]

    def open_links(self):
        """Return all links that are not closing or closed."""
        return [
            each
            for each in self.endpoint._links
            if each.state not in (LinkState.CLOSING, LinkState.CLOSED)
        ]

    def tables(self):
        """Return the size of every table that a connection could leak into."""
        endpoint = self.endpoint
        return {
            "cids": len(endpoint._by_cid),
            "links": len(endpoint._links),
            "half_open": len(inside.acceptor(endpoint)._half_open),
            "per_address": len(inside.acceptor(endpoint)._connections_per_host),
            "peers": len(inside.peer_links(endpoint)),
            "dirty": len(endpoint._dirty),
            "timers": len(endpoint._timers._heap),
            "outgoing": len(endpoint._outgoing),
        }


class Net:
    """The network and the clock. Deterministic for a given seed and sequence of calls.

    Args:
        latency_s: one-way delay.
        jitter_s: maximum random extra delay, which reorders packets.
        loss, corruption: probability per datagram.
        burst: the number of consecutive datagrams dropped by one loss.
        path: `path(source, destination, data)` returns False to drop a datagram, which simulates a
            partition or a path MTU.
    """

    def __init__(
        self, seed=0, *, latency_s=0.005, jitter_s=0.0, loss=0.0, corruption=0.0, burst=1, path=None
    ):
        self.seed = seed
        self.rng = random.Random(seed)
        self.latency_s, self.jitter_s = latency_s, jitter_s
        self.loss, self.corruption, self.burst = loss, corruption, burst
        self.path = path
        self.now = START
        self.wall_start = datetime.datetime.now(datetime.UTC)
        self.nodes = {}
        self.carried = 0
        self.wiretap = None
        self._losing = {}
        self._queue = []
        self._number = 0

    def node(self, name, **options):
        node = Node(self, name, **options)
        self.nodes[node.address] = node
        return node

    def pair(self, **options):
        """Return nodes a and b; a has the smaller NodeId."""
        return self.node("a", **options), self.node("b", **options)

    def linked(self, **options):
        """Return nodes a and b with an idle link that a dialed."""
        a, b = self.pair(**options)
        a.dial(b)
        self.run(0.5)
        assert len(a.ups) == len(b.ups) == 1
        return a, b

    def at(self, when, call, *args):
        self._number += 1
        heapq.heappush(self._queue, (when, self._number, call, args))

    def carry(self, source, data, address):
        self.carried += 1
        if self.wiretap is not None:
            self.wiretap(source, data, address)
        destination = self.nodes.get(address)
        if destination is None or self._is_lost(source, destination, data):
            return
        if self.corruption and self.rng.random() < self.corruption:
            at = self.rng.randrange(len(data))
            data = data[:at] + bytes((data[at] ^ 1 << self.rng.randrange(8),)) + data[at + 1 :]
        delay_s = self.latency_s + self.rng.random() * self.jitter_s
        self.at(self.now + delay_s, destination.deliver, data, source.address)

    def _is_lost(self, source, destination, data):
        if self.path is not None and self.path(source, destination, data) is False:
            return True
        route = (source.address, destination.address)
        if self._losing.get(route, 0):
            self._losing[route] -= 1
            return True
        if self.loss and self.rng.random() < self.loss / self.burst:
            self._losing[route] = self.burst - 1
            return True
        return False

    def inject(self, data, to, source=("198.51.100.9", 9)):
        """Deliver a datagram with a spoofed source address."""
        to.deliver(data, source)

    def run(self, seconds):
        """Advance virtual time."""
        end = self.now + seconds
        steps = 0
        while self._queue and self._queue[0][0] <= end:
            when, _, call, args = heapq.heappop(self._queue)
            self.now = max(self.now, when)
            call(*args)
            steps += 1
            assert steps < 2_000_000, "the network never becomes idle"
        self.now = end
        return self

    def until(self, condition, seconds, step_s=0.05):
        """Run until `condition()` is true. Return False on timeout."""
        end = self.now + seconds
        while not condition():
            if self.now >= end:
                return False
            self.run(min(step_s, end - self.now) or step_s)
        return True


def direct(number, size=0):
    """Return a numbered message for the direct lane."""
    return Direct(DirectKind.MESSAGE, number, number.to_bytes(4, "big").ljust(size, b"."))
