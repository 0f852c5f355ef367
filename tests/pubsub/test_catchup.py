"""`CatchUp`: cursors stay bounded, and only real losses fail a subscription."""

import pytest

from plumtree_quic import wire
from plumtree_quic.api.message import Message
from plumtree_quic.intervals import Intervals
from plumtree_quic.pubsub import catchup
from plumtree_quic.pubsub.catchup import CatchUp, Cursor
from plumtree_quic.pubsub.chunks import ChunkBuffer
from plumtree_quic.pubsub.encryption import Decrypter
from plumtree_quic.store import memory
from plumtree_quic.store.memory import MemoryStore
from tests.rigs.broadcast import bundle, node
from tests.rigs.delegates import StoreSource
from tests.rigs.store import TRUST_ALL_SIGNERS

RUNS = 8


class FakeSubscription:
    """Acknowledges every other message."""

    own = False
    is_open = True
    on_capacity = None

    def __init__(self):
        self.delivered, self.errors = 0, []

    def has_capacity(self, count, size=0):
        return True

    def matches(self, topic):
        return True

    def on_chunk(self, kept, now):
        pass

    def deliver(self, kept, messages, now, last=0, unreadable=()):
        for message in messages:
            self.delivered += 1
            if self.delivered % 2:
                message.ack()

    def fail(self, error):
        self.errors.append(error)


class Counting(FakeSubscription):
    def deliver(self, kept, messages, now, last=0, unreadable=()):
        self.delivered += len(messages)


def read(kept):
    return [
        Message(kept.origin, 1, kept.first, topic, payload, kept.hop, 0.0)
        for topic, payload in wire.open_bundle(kept.bundle)
    ]


class Source(StoreSource):
    decode_stored = staticmethod(read)

    def __init__(self, store):
        self._store = store

    @property
    def live_offset(self):
        return self._store.head


def catch_up(store, subscription, cursor=None):
    """Create a `CatchUp` as a node does. By default, it resumes the durable subscription "r"."""
    if cursor is None:
        state = store.reader("r", 1)
        cursor = Cursor(state.start, name="r", acked=Intervals.of(state.acked))
    chunks = ChunkBuffer(1 << 20, 10.0)
    feeder = CatchUp(
        store,
        subscription,
        cursor,
        node("me"),
        Source(store),
        chunks,
        TRUST_ALL_SIGNERS,
        Decrypter(None, None),
    )
    return feeder, cursor


@pytest.fixture(autouse=True)
def bounds(monkeypatch):
    for module in (catchup, memory):
        monkeypatch.setattr(module, "ACKED_RUNS_MAX", RUNS)


@pytest.mark.parametrize("chunk_count", [1, 2])
def test_cursor_stays_bounded_when_some_messages_are_never_acked(chunk_count):
    store, subscription = MemoryStore(messages_max=RUNS), FakeSubscription()
    feeder, cursor = catch_up(store, subscription)
    for seq in range(1, 401):
        chunk = ((seq - 1) % chunk_count, chunk_count, 2 * chunk_count if chunk_count > 1 else 0)
        store.put(bundle(seq, payload=b"xx", chunk=chunk), node("o"), 1, 0)
        feeder.pull()
    assert subscription.delivered == 400 // chunk_count
    assert len(store.reader("r").acked) <= RUNS
    assert len(cursor.acked) <= RUNS


def test_eviction_is_reported_despite_many_unacked_ranges():
    store, subscription, delivered = MemoryStore(messages_max=2 * RUNS), FakeSubscription(), []
    feeder, _ = catch_up(store, subscription)
    for seq in range(1, 2 * RUNS + 1):
        store.put(bundle(seq), node("o"), 1, 0)
    subscription.deliver = lambda _kept, messages, _now, *_rest: delivered.extend(messages)
    subscription.has_capacity = lambda *_: len(delivered) < 2 * RUNS
    feeder.pull()
    for seq in range(2 * RUNS + 1, 5 * RUNS + 1):
        store.put(bundle(seq), node("o"), 1, 0)
    for message in delivered[::2]:
        message.ack()
    later = FakeSubscription()
    catch_up(store, later)[0].pull()
    assert "the store evicted up to" in later.errors[0]


def test_eviction_error_does_not_count_acknowledged_messages():
    store = MemoryStore(messages_max=6)
    for seq in range(1, 7):
        store.put(bundle(seq), node("o"), 1, 0)
    earlier, later = FakeSubscription(), FakeSubscription()
    catch_up(store, earlier)[0].pull()
    for seq in range(7, 13):
        store.put(bundle(seq), node("o"), 1, 0)
    catch_up(store, later)[0].pull()
    assert "the store evicted up to 3 messages" in later.errors[0]


@pytest.mark.parametrize("page_bytes", [1, 1 << 20])
@pytest.mark.parametrize("gone", ["b", "c", "e"])
def test_bundle_lost_before_subscribing_does_not_fail_the_subscription(
    monkeypatch, gone, page_bytes
):
    monkeypatch.setattr(catchup, "PAGE_BYTES", page_bytes)
    store, subscription = MemoryStore(), Counting()
    for origin in "abcde":
        store.put(bundle(1, origin=origin), node(origin), 1, 0)
    # Simulate a corrupt bundle: the store still has the earlier ones.
    store.forget((bundle(1, origin=gone).origin, 1))
    catch_up(store, subscription, Cursor(1, since_ms=0, first_new_offset=store.head))[0].pull()
    assert (subscription.delivered, subscription.errors) == (4, [])


def test_eviction_during_replay_fails_the_subscription():
    store, subscription = MemoryStore(messages_max=4), Counting()
    subscription.has_capacity = lambda *_: subscription.delivered < 2
    for seq in range(1, 5):
        store.put(bundle(seq), node("o"), 1, 0)
    feeder, _ = catch_up(store, subscription, Cursor(1, since_ms=0, first_new_offset=store.head))
    feeder.pull()
    for seq in range(5, 8):
        store.put(bundle(seq), node("o"), 1, 0)
    subscription.has_capacity = lambda *_: True
    feeder.pull()
    assert "the store evicted up to 1 messages" in subscription.errors[0]
