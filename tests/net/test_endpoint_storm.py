"""Four fully meshed endpoints under a seeded sequence of random faults.

The faults are restarts, partitions, closed and aborted links, redundant dials, replacements,
released links and packet loss. Each node's events stay consistent throughout, and every pair ends
up with one link.
"""

import itertools

import pytest

from plumtree_quic.net.interface import LinkDown, LinkReplaced, LinkUp
from plumtree_quic.net.link import CloseCode
from tests.rigs import inside
from tests.rigs.marks import sweep
from tests.rigs.virtual_net import EPOCH, Net, direct

STEPS = 25


class Storm:
    """Four nodes and a random fault injector."""

    def __init__(self, seed):
        self.net = Net(seed, jitter_s=0.01, loss=(0.0, 0.02, 0.1)[seed % 3])
        self.rng = self.net.rng
        self.nodes = [self.net.node(name) for name in "abcd"]
        self.epochs = itertools.count(EPOCH + 1)
        for one, other in itertools.permutations(self.nodes, 2):
            one.want(other)

    def step(self):
        self.net.run(self.rng.uniform(0.05, 2.0))
        one, other = self.rng.sample(self.nodes, 2)
        self.rng.choice(
            (
                self.replace,
                self.dial,
                self.close,
                self.restart,
                self.release,
                self.partition,
                self.abort,
                self.send,
            )
        )(one, other)

    def replace(self, one, other):
        one.endpoint.replace(other.id, self.net.now)
        one.pump()

    def dial(self, one, other):
        one.dial(other)

    def close(self, one, other):
        if (link := one.link(other)) is not None:
            link.close(CloseCode.GOING_AWAY, "storm", self.net.now)
            one.pump()

    def restart(self, one, _other):
        one.crash()
        restarted = self.net.node(one.name, host=one.address[0], epoch=next(self.epochs))
        self.nodes[self.nodes.index(one)] = restarted
        for other in self.nodes:
            if other is not restarted:
                restarted.want(other)

    def release(self, one, other):
        one.endpoint.release_link(other.id, self.net.now)
        one.pump()
        self.net.run(self.rng.uniform(0.0, 0.5))
        one.want(other)

    def partition(self, one, other):
        until, ends = self.net.now + self.rng.uniform(0.5, 20.0), {one.name, other.name}
        self.net.path = lambda source, destination, _data: (
            self.net.now >= until or {source.name, destination.name} != ends
        )

    def abort(self, one, other):
        if (link := one.link(other)) is not None:
            one.endpoint._abort(link, self.net.now)
            # An injected abort is not an internal error.
            one.endpoint.counters.hard_dropped -= 1
            one.pump()

    def send(self, one, other):
        one.send(other, direct(1))
        one.pump()

    def heal(self):
        self.net.path, self.net.loss = None, 0.0
        # Covers the maximum backoff plus the idle timeout of undetected dead links.
        self.net.run(80.0)


def check_event_order(node):
    """Assert that each peer's events repeat the pattern: up, any number of replacements, down."""
    now = {}
    for event in node.events:
        if isinstance(event, LinkUp):
            assert event.peer not in now, "LinkUp twice in a row"
            now[event.peer] = event.link
        elif isinstance(event, LinkReplaced):
            assert now[event.peer] is not event.link
            now[event.peer] = event.link
        elif isinstance(event, LinkDown):
            assert now.pop(event.peer) is event.link, "LinkDown for an inactive link"
    assert {link.peer: link for link in node.endpoint.links()} == now


def check_dials(node):
    """Assert that the timer fires no later than any scheduled dial."""
    endpoint = node.endpoint
    for peer, desired in inside.reconnector(endpoint)._desired.items():
        if desired.pending_dial is None and peer not in inside.peer_links(endpoint):
            assert endpoint.next_deadline() <= desired.dial_at


@pytest.mark.slow
@pytest.mark.parametrize("seed", sweep([2, 1, 0], ci=[2]))
def test_every_pair_has_one_link_and_nothing_leaks_after_a_storm(seed):
    storm = Storm(seed)
    for _ in range(STEPS):
        storm.step()
        for node in storm.nodes:
            check_event_order(node)
            check_dials(node)
    storm.heal()
    for node in storm.nodes:
        check_event_order(node)
        tables = node.tables()
        assert (tables["links"], tables["peers"], tables["half_open"]) == (3, 3, 0)
        # Eight connection IDs per link, plus two that were just retired.
        assert tables["cids"] <= 3 * 10
        assert len(node.open_links()) == 3
        assert node.endpoint.counters.hard_dropped == 0
    for one, other in itertools.combinations(storm.nodes, 2):
        ours, theirs = one.link(other), other.link(one)
        assert (ours.link_id, ours.hello.link_id) == (theirs.hello.link_id, theirs.link_id)
