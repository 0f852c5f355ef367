"""Plumtree cores on simulated links, in virtual time and without signatures.

`bundle` builds unsigned bundles for any origin. `Net` runs many cores and records their effects.
"""

import heapq
import itertools
from collections import defaultdict
from random import Random

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.messages import LANE_OF
from plumtree_quic.messages.broadcast import Gossip, Repair
from plumtree_quic.proto.broadcast.plumtree import Plumtree
from plumtree_quic.proto.effects import Deliver, Push, Send
from plumtree_quic.wire import MAX_FRAME_BYTES, LinkDecoder, LinkEncoder, build_bundle, parse_bundle


def node(name: str) -> NodeId:
    return NodeId(f"spiffe://test/node/{name}")


def key(name: str) -> MemberKey:
    return member_key(node(name))


def bundle(first, *, origin="o", epoch=1, count=1, payload=b"x", chunk=(0, 1, 0), **options):
    return build_bundle(
        origin=key(origin),
        epoch=epoch,
        first=first,
        messages=[("", payload)] * count,
        chunk=chunk,
        **{"signed_at": 1, **options},  # when a core with the default epoch starts
    )


def core(name="me", *, config=None, seed=0, epoch=1):
    return Plumtree(key(name), epoch, config or PlumtreeConfig.lan(), Random(seed), parse_bundle)


class Net:
    """A network of named cores. Each link delivers frames in order, after `latency_s`.

    With `codec`, every frame is also encoded and decoded.
    """

    def __init__(self, config=None, *, seed=0, latency_s=0.0, codec=False):
        self.config = config or PlumtreeConfig.lan()
        self.rng = Random(seed)
        self.latency_s = latency_s
        self.now = 0.0
        self.cores = {}
        self.links = {}
        self.delivered = {}
        self.copies = 0
        self.events = []
        self.sent_hook = None
        self.codec = codec
        self._codecs = defaultdict(lambda: (LinkEncoder(), LinkDecoder()))
        self._queue = []
        self._order = itertools.count()
        self._next = {}
        self._generation = itertools.count()

    def add(self, name):
        self.cores[name] = core(name, config=self.config, seed=self.rng.randrange(1 << 30))
        self.delivered[name] = []
        self._next[name] = 1

    def link(self, a, b, latency_s=None):
        latency_s = self.latency_s if latency_s is None else latency_s
        generation = next(self._generation)
        for x, y in ((a, b), (b, a)):
            self.links[x, y] = (latency_s, generation)
        for x, y in ((a, b), (b, a)):
            self.perform(x, self.cores[x].link_up(node(y), self.now))
            self.cores[x].links.on_activity(node(y), self.now, 2 * latency_s, 10.0)

    def disconnect(self, a, b):
        """Take the link down, dropping the frames in flight."""
        for x, y in ((a, b), (b, a)):
            self.links.pop((x, y), None)
        for x, y in ((a, b), (b, a)):
            if x in self.cores:
                self.perform(x, self.cores[x].link_down(node(y), self.now))

    def crash(self, name):
        peers = [y for x, y in list(self.links) if x == name]
        del self.cores[name]
        for peer in peers:
            self.disconnect(name, peer)

    def neighbors(self, name):
        return [y for x, y in self.links if x == name]

    def publish(self, name, count=1):
        built = bundle(self._next[name], origin=name, count=count)
        self._next[name] += count
        self.perform(name, self.cores[name].broadcast(built, self.now))
        return built

    def perform(self, name, effects):
        for effect in effects:
            match effect:
                case Deliver(built):
                    self.delivered[name].append((built.origin, built.epoch, built.first))
                case Push(peers, message):
                    for peer in peers:
                        self._send(name, peer.name, message)
                case Send(peer, message):
                    self._send(name, peer.name, message)
                case _:
                    self.events.append((name, effect))

    def _send(self, name, peer, message):
        link = self.links.get((name, peer))
        assert link is not None, f"{name} sends to {peer} without a link"
        if self.sent_hook is not None:
            self.sent_hook(name, peer, message)
        if self.codec:
            message = self._through_codec(name, peer, link[1], message)
        heapq.heappush(
            self._queue,
            (self.now + link[0], next(self._order), name, peer, message, link[1]),
        )

    def run(self, seconds):
        """Advance virtual time by `seconds`."""
        end = self.now + seconds
        while True:
            when, due_name = min(
                ((c.next_deadline(), n) for n, c in self.cores.items()),
                default=(float("inf"), ""),
            )
            frame_at = self._queue[0][0] if self._queue else float("inf")
            if min(when, frame_at) > end:
                break
            if frame_at <= when:
                self._arrive()
            else:
                self.now = max(self.now, when)
                self.perform(due_name, self.cores[due_name].advance(self.now))
                after = self.cores[due_name].next_deadline()
                assert after > self.now - 1e-9
        self.now = end

    def settle(self):
        """Deliver all frames in flight without firing timers."""
        while self._queue:
            self._arrive()

    def _through_codec(self, name, peer, generation, message):
        encoder, decoder = self._codecs[name, peer, generation]
        body = b"".join(encoder.encode(message))
        assert len(body) <= MAX_FRAME_BYTES
        decoded = decoder.decode(LANE_OF[type(message)], body)
        assert decoded == message
        return decoded

    def _arrive(self):
        when, _, sender, receiver, message, generation = heapq.heappop(self._queue)
        self.now = max(self.now, when)
        link = self.links.get((sender, receiver))
        if link is None or link[1] != generation:
            return
        if isinstance(message, Gossip | Repair):
            self.copies += 1
        self.perform(receiver, self.cores[receiver].receive(node(sender), message, self.now))


def random_mesh(net, names, links_each):
    """Link the nodes in a ring, which guarantees connectivity, then add random links."""
    for a, b in zip(names, names[1:] + names[:1], strict=True):
        if (a, b) not in net.links:
            net.link(a, b)
    for a in names:
        while len(net.neighbors(a)) < links_each:
            b = net.rng.choice(names)
            if b != a and (a, b) not in net.links:
                net.link(a, b)
