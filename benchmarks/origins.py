"""Cost of per-origin broadcast trees at one node: memory, and CPU for an origin's first bundles.

    python -m benchmarks.origins                    10,000 origins, 12 links
    python -m benchmarks.origins --origins 1000 --json

Runs one Plumtree object in a ring overlay, with fake neighbors and no links or signatures. Each
origin's first bundle arrives from every neighbor, as in a flood. After pruning, one parent pushes
the later bundles. Times are single-core, and comparable within one run. Memory is what Python
allocated (tracemalloc).
"""

import argparse
import json
import time
import tracemalloc
from random import Random

import attrs

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.broadcast import Digest, DigestHashes, Gossip, Prune
from plumtree_quic.proto.broadcast.plumtree import Plumtree
from plumtree_quic.proto.broadcast.streams import CONVERGENCE_BUNDLES
from plumtree_quic.proto.effects import Push, Send
from plumtree_quic.wire import build_bundle, parse_bundle

PAYLOAD = bytes(64)
# A new tree announces this many bundles immediately (proto/broadcast/streams.py). LATER follow.
CONVERGING = CONVERGENCE_BUNDLES
LATER = 8
INTERVAL_S = 0.001
HOP = 3
SETTLE_S = 10.0
IDLE_S = 3_600.0


@attrs.frozen
class Cost:
    """The results.

    Attributes:
        first_us: CPU time for all copies of an origin's first bundle.
        settling_us: CPU time per bundle while the tree converges.
        later_us: CPU time per bundle after that.
        first_frames, settling_frames, later_frames: Frames sent per bundle, on all links.
        held_bytes: Memory per origin while its bundles are cached.
        idle_bytes: Memory per origin after they have expired.
        down_ms: Time to handle the loss of a neighbor that is the parent in its share of trees.
        compare_ms: Time to hash the digest when every entry has changed.
        joiner_rows: Digest entries sent to a joiner.
        agreed_rows: Digest entries sent to a new peer that has seen the same messages.
    """

    origins: int
    links: int
    first_us: float
    settling_us: float
    later_us: float
    first_frames: float
    settling_frames: float
    later_frames: float
    held_bytes: float
    idle_bytes: float
    down_ms: float
    compare_ms: float
    joiner_rows: float
    agreed_rows: float


def _node(name):
    return NodeId(f"spiffe://bench/node/{name}")


def _frames(effects):
    return sum(
        len(each.peers) if isinstance(each, Push) else isinstance(each, Send) for each in effects
    )


class Harness:
    """A Plumtree object with fake neighbors. All push targets but one reply with Prune."""

    def __init__(self, links):
        self.now = 0.0
        self.peers = [_node(f"peer{number}") for number in range(links)]
        me = member_key(_node("me"))
        self.core = Plumtree(me, 1, PlumtreeConfig.lan(), Random(1), parse_bundle)
        self.core.set_overlay((), mesh=False)
        for peer in self.peers:
            self.core.link_up(peer, 0.0)
        self.core.receive(self.peers[0], Digest(()), 0.0)
        self.frames = 0

    def push(self, peer, bundle):
        """Receive a bundle from `peer`, and a Prune from all push targets but the first."""
        effects = self.core.receive(peer, Gossip(HOP, bundle), self.now)
        self.frames += _frames(effects)
        targets = [to for each in effects if isinstance(each, Push) for to in each.peers]
        for target in targets[1:]:
            prune = Prune((bundle.origin,))
            self.frames += _frames(self.core.receive(target, prune, self.now))

    def compare(self, effects, kind):
        """Return the messages of this type that `effects` send."""
        sends = [each.message for each in effects if isinstance(each, Send)]
        return [message for message in sends if isinstance(message, kind)]

    def rows_for(self, peer, hashes):
        """Return the number of digest entries sent in reply to `hashes`."""
        pages = self.compare(self.core.receive(peer, hashes, self.now), Digest)
        while not pages[-1].last:
            self.now = self.core.next_deadline()
            pages += self.compare(self.core.advance(self.now), Digest)
        return sum(len(page.entries) for page in pages)

    def advance(self, seconds):
        """Advance time and run the timers that are due."""
        end = self.now + seconds
        while (due := self.core.next_deadline()) is not None and due <= end:
            self.now = max(self.now, due)
            self.frames += _frames(self.core.advance(self.now))
        self.now = end


def _run(origins, links):
    """Yield (name, value) for each measurement, pausing so that memory can be sampled."""
    keys = [member_key(_node(f"origin{number}")) for number in range(origins)]
    harness = Harness(links)
    harness.advance(SETTLE_S)
    yield "begin", 0.0
    for sequence in range(1, 1 + CONVERGING + LATER + 1):
        bundles = [
            build_bundle(origin=key, epoch=1, first=sequence, messages=[("", PAYLOAD)])
            for key in keys
        ]
        harness.frames = 0
        started_at = time.process_time()
        for number, bundle in enumerate(bundles):
            for step in range(links if sequence == 1 else 1):
                harness.push(harness.peers[(number + step) % links], bundle)
            harness.advance(INTERVAL_S)
        name = "first" if sequence == 1 else "settling" if sequence <= 1 + CONVERGING else "later"
        yield f"{name}_us", 1e6 * (time.process_time() - started_at) / origins
        yield f"{name}_frames", harness.frames / origins
    started_at = time.process_time()
    (hashes,) = harness.compare(harness.core.link_up(_node("new"), harness.now), DigestHashes)
    yield "compare_ms", 1e3 * (time.process_time() - started_at)
    yield "agreed_rows", harness.rows_for(_node("new"), hashes)
    harness.core.link_up(_node("newer"), harness.now)
    yield "joiner_rows", harness.rows_for(_node("newer"), DigestHashes(bytes(2_048)))
    started_at = time.process_time()
    harness.core.link_down(harness.peers[0], harness.now)
    yield "down_ms", 1e3 * (time.process_time() - started_at)
    del bundles
    yield "held", 0.0
    harness.advance(IDLE_S)
    yield "idle", 0.0


def measure(origins, links):
    """Run twice, because tracemalloc would distort the timings."""
    found = {}
    for name, value in _run(origins, links):
        # Repeated measurements are averaged below.
        found.setdefault(name, []).append(value)
    memory = {}
    tracemalloc.start()
    for name, _ in _run(origins, links):
        memory[name] = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    means = {
        name: sum(values) / len(values)
        for name, values in found.items()
        if name in attrs.fields_dict(Cost)
    }
    return Cost(
        origins=origins,
        links=links,
        held_bytes=(memory["held"] - memory["begin"]) / origins,
        idle_bytes=(memory["idle"] - memory["begin"]) / origins,
        **means,
    )


def table(cost):
    """Format the results as text."""
    return "\n".join(
        [
            f"{cost.origins} origins, {cost.links} links, bundles of one message of "
            f"{len(PAYLOAD)} bytes",
            f"an origin's first bundle, all copies  {cost.first_us:9.1f} us  "
            f"{cost.first_frames:6.2f} frames sent",
            f"each of {CONVERGING} while the tree converges   {cost.settling_us:9.1f} us  "
            f"{cost.settling_frames:6.2f} frames sent",
            f"a later bundle                        {cost.later_us:9.1f} us  "
            f"{cost.later_frames:6.2f} frames sent",
            f"memory per origin, bundles cached     {cost.held_bytes:9.0f} bytes",
            f"memory per origin, an hour later      {cost.idle_bytes:9.0f} bytes",
            f"digest for a joiner                   {cost.joiner_rows:9.0f} entries",
            f"digest for a peer that is in sync     {cost.agreed_rows:9.0f} entries",
            f"hashing the digest                    {cost.compare_ms:9.1f} ms",
            f"losing the parent of many trees       {cost.down_ms:9.1f} ms",
        ]
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--origins", type=int, default=10_000)
    parser.add_argument("--links", type=int, default=12)
    parser.add_argument("--json", action="store_true", help="print JSON on the last line")
    options = parser.parse_args()
    cost = measure(options.origins, options.links)
    print(table(cost))
    if options.json:
        print(json.dumps(attrs.asdict(cost)))


if __name__ == "__main__":
    main()
