"""Whom a keeper's ledgers believe, and what a member's ledgers can cost it."""

import itertools
from collections import Counter

import pytest

from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.groups import Mark, Suspicion
from plumtree_quic.messages.job_stores import Answer, Declaration, Progress, Shape
from plumtree_quic.queues.protocol.job_store import ledger, offer_planner
from plumtree_quic.queues.protocol.job_store.directory import Directory
from plumtree_quic.queues.protocol.job_store.ledger import Ledger
from plumtree_quic.queues.protocol.replica.sets import SeqSets

HANDLER = "keep:g:00000000"
STREAM = (b"web", 1)
MAX_LEDGERS_PER_IDENTITY = 16


@pytest.fixture(autouse=True)
def low_limit(monkeypatch):
    name = "plumtree_quic.queues.protocol.job_store.directory.MAX_LEDGERS_PER_IDENTITY"
    monkeypatch.setattr(name, MAX_LEDGERS_PER_IDENTITY)


def process_of(name, epoch=1):
    return member_key(NodeId(f"spiffe://shop/{name}")), epoch


def greet(directory, name, *replicas, handler=HANDLER, epoch=1):
    """Let a member advertise a group on all topics, and answer a greeting."""
    process = process_of(name, epoch)
    directory.advertisers.setdefault(handler, {})[process] = NodeId(f"spiffe://shop/{name}")
    directory.on_shape(
        handler, process, NodeId(f"spiffe://shop/{name}"), Shape(("**",), replicas, False)
    )
    directory.update(0.0)


def believed(directory):
    return [
        sorted(each.node_id.path for each in group.replicas.values()) for group in directory.groups
    ]


def index_of(*ranges):
    index = SeqSets()
    index.add((STREAM, "orders"), ranges)
    return index


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))), ids=str)
def test_newest_replica_decides_whom_its_identity_admits(order):
    directory = Directory(STREAM[0])
    greetings = [("evil", ["/**"], 1), ("billing#old", ["/evil"], 1), ("billing#new", [], 2)]
    for name, replicas, epoch in (greetings[each] for each in order):
        greet(directory, name, *replicas, epoch=epoch)
    assert sorted(believed(directory)) == [["/billing", "/billing"], ["/evil"]]


def test_ledgers_are_limited_in_total(monkeypatch):
    monkeypatch.setattr("plumtree_quic.queues.protocol.job_store.directory.MAX_LEDGERS", 2)
    directory = Directory(STREAM[0])
    for name in "cba":
        greet(directory, name)
    assert believed(directory) == [["/c"], ["/b"]]
    assert directory.refused == {(HANDLER, "spiffe://shop/a")}


def test_cost_of_a_message_grows_linearly_with_the_versions_of_a_group(monkeypatch):
    directory = Directory(STREAM[0])
    for version in range(MAX_LEDGERS_PER_IDENTITY):
        greet(directory, "evil", handler=f"keep:g:{version:08}")
    calls = []
    monkeypatch.setattr(Ledger, "finish", lambda *arguments: calls.append(arguments))
    for seq in (1, 2):  # one that was retained, and a new one
        for group in directory.groups:
            group.add(index_of((seq, seq)))
            group.ledger.finish_loading(1)
        assert len(calls) == MAX_LEDGERS_PER_IDENTITY


@pytest.mark.parametrize("fragmented", ["held", "dropped"])
def test_replica_cannot_fill_memory_with_answers_about_expired_messages(fragmented, monkeypatch):
    monkeypatch.setattr(offer_planner, "MAX_HELD_RANGES", 100)
    monkeypatch.setattr(ledger, "MAX_RANGES", 100)
    directory = Directory(STREAM[0])
    greet(directory, "evil")
    (group,) = directory.groups
    group.ledger.finish_loading(1)
    last = 1_000_000
    group.add(index_of((1, 1), (last, last)))
    session = group.replicas[process_of("evil")]
    session.held.add(STREAM, [(last, last)])
    now = 0.0
    for start in range(3, 1_000, 100):
        now += offer_planner.SWEEP_INTERVAL_S
        if group.choose(now, lambda _: True) is None:
            break
        offer = group.make_offer(process_of("evil"), now)
        ranges = tuple((seq, seq) for seq in range(start, start + 100, 2))
        if fragmented == "held":
            first = offer.questions[0].first  # each answer is cut short, and the next continues it
            held = ((1, 1), *ranges) if first == 1 else ranges
            progress = Progress(STREAM, first, start + 99, held)
        else:
            progress = Progress(STREAM, 1, last, ((1, last),), ranges, ranges)
        group.on_answer(offer, Answer(counter=1, room=0, progress=(progress,)), now)
        group.sweep(lambda _: Intervals(), now)
        assert len(session.held.get(STREAM, ())) + len(group.ledger.dropped.get(STREAM, ())) < 300
    assert directory.lost["expired"] == (2 if fragmented == "held" else 0)


def test_replicas_cannot_fill_memory_by_crashing():
    directory = Directory(STREAM[0])
    greet(directory, "evil")
    target = directory.groups[0].ledger
    target.add(index_of((1, 1_000)))
    ranges = tuple((seq, seq) for seq in range(1, 1_000, 2))
    for epoch in range(1, 30):
        replica = process_of("evil", epoch)
        target.on_crash(replica, ((Mark(STREAM, replica, Suspicion.SUSPECT), ranges),))
        assert 0 < sum(map(len, target.marks.values())) <= ledger.MAX_MARKED_RANGES


def test_every_replica_is_greeted_while_another_identity_advertises_the_group():
    directory = Directory(STREAM[0])
    greet(directory, "billing#old", "/evil")
    new = {process_of("billing#new", 2): NodeId("spiffe://shop/billing#new")}
    directory.advertisers[HANDLER] |= new
    directory.update(0.0)
    assert directory.to_greet == {}
    greet(directory, "evil", "/**")
    assert list(directory.to_greet.values()) == [new]


def test_answer_is_ignored_if_its_identity_lost_its_admission_during_the_call():
    directory = Directory(STREAM[0])
    greet(directory, "billing#old", "/evil")
    greet(directory, "evil", "/**")
    (group,) = directory.groups
    group.ledger.finish_loading(1)
    group.add(index_of((1, 5)))
    group.last_heard = process_of("evil")
    target, _ = group.choose(0.0, lambda _: True)
    offer = group.make_offer(target, 0.0)
    greet(directory, "billing#new", epoch=2)
    progress = Progress(STREAM, 1, 5, held=((1, 5),), done=((1, 5),))
    group.on_answer(offer, Answer(counter=1, room=0, progress=(progress,)), 0.0)
    assert (target, group.ledger.pending.size()) == (process_of("evil"), 5)


def test_remembered_groups_crowd_out_no_live_ones_and_neither_a_declared_one():
    directory = Directory(STREAM[0])
    directory.declare(Declaration("g", ("orders",), ("/billing",)))
    identity = NodeId("spiffe://shop/billing")
    for number in range(2 * MAX_LEDGERS_PER_IDENTITY):
        directory.remembered[f"keep:old{number}:00000000", identity] = Shape(("a",), (), False)
    directory.update(0.0)
    for number in range(2 * MAX_LEDGERS_PER_IDENTITY):
        greet(directory, "billing", handler=f"keep:new{number}:00000000")
    greet(directory, "billing")
    kinds = Counter(group.ledger.name[:3] for group in directory.groups)
    assert kinds == {"old": MAX_LEDGERS_PER_IDENTITY, "new": MAX_LEDGERS_PER_IDENTITY, "g": 1}
