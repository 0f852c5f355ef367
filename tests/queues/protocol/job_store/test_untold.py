"""The offers that tell a replica of canceled jobs."""

import random
from collections import Counter

import pytest

from plumtree_quic import NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.job_stores import Answer, Declaration, Offer, Progress, Shape
from plumtree_quic.queues.protocol.job_store import untold
from plumtree_quic.queues.protocol.job_store.declared import DeclaredGroup
from plumtree_quic.queues.protocol.job_store.ledger import Ledger
from plumtree_quic.queues.protocol.replica.sets import SeqSets
from plumtree_quic.wire.job_stores import pack_offer, read_offer

STREAM = (b"a" * 16, 1)
PREVIOUS = Offer(receiver_epoch=1, barriers=((STREAM, 5),), confirms=7, has_marks=True)


def make_ledger(publishers=()):
    declared = DeclaredGroup(Declaration("g", ("orders",), ("/node/w",), publishers))
    shape = Shape(("orders",), (), is_named=True)
    ledger = Ledger("keep:g", NodeId("spiffe://test/node/w"), shape, Counter(), declared=declared)
    declared.ledgers = [ledger]
    return ledger


def add(ledger, stream, seq, topic="orders"):
    index = SeqSets()
    index.add((stream, topic), [(seq, seq)])
    ledger.declared.add(index)
    ledger.add(index)


def obey(offer, **fields):
    done = dict(offer.done)
    progress = tuple(Progress(*each, done=done[each.stream]) for each in offer.questions)
    return Answer(counter=1, room=1, progress=progress, **fields)


@pytest.mark.parametrize("stream_count", [1, 150])
def test_offers_have_every_canceled_job_and_no_open_or_unknown_one(stream_count):
    rng = random.Random(stream_count)
    ledger = make_ledger()
    fates = {}
    for stream in [(b"a" * 16, epoch) for epoch in range(1, stream_count + 1)]:
        for seq in range(1, 9_000 // stream_count):
            fate = rng.choice(["canceled"] * 4 + ["news", "pending", "failed", "done", "unknown"])
            fates[stream, seq] = fate
            span = [(seq, seq)]
            if fate != "unknown":
                add(ledger, stream, seq, "news" if fate == "news" else "orders")
            if fate == "canceled":
                ledger.declared.cancel(stream, span)
            elif fate in ("failed", "done"):
                ledger.declared.finish(stream, span, span if fate == "failed" else ())
    told = set()
    while ledger.untold:
        offer = read_offer(pack_offer(untold.make_offer(ledger, PREVIOUS, 100)))
        assert (offer.barriers, offer.confirms, offer.has_marks) == (PREVIOUS.barriers, 7, True)
        for stream, ranges in offer.done:
            told |= {(stream, seq) for first, last in ranges for seq in range(first, last + 1)}
        assert untold.on_answer(ledger, offer, obey(offer))
    assert {fates[each] for each in told} == {"canceled", "news", "done"}
    assert told >= {each for each, fate in fates.items() if fate == "canceled"}


def test_long_range_is_split():
    ledger = make_ledger()
    ledger.untold[STREAM] = Intervals.of([(1, 100_000)])
    assert untold.make_offer(ledger, PREVIOUS, 100).done == ((STREAM, ((1, untold.MAX_JOBS),)),)


@pytest.mark.parametrize("publishers", [(), ("/node/web",)])
def test_only_a_staying_replica_confirms(publishers):
    ledger = make_ledger(publishers)
    ledger.untold.add(STREAM, [(1, 2)])
    offer = untold.make_offer(ledger, PREVIOUS, 100)
    assert not untold.on_answer(ledger, offer, obey(offer, is_leaving=True))
    refusal = Answer(counter=1, room=1, progress=(Progress(STREAM, 1, 2),))
    assert not untold.on_answer(ledger, offer, refusal)
    # The replicas can come to name a keeper, but never to accept a publisher's former identity.
    untold.on_answer(ledger, offer, Answer(counter=1, room=1))
    assert bool(ledger.untold) == bool(publishers)
