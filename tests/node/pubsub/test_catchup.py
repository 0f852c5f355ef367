"""What a reader's place in the store costs, whoever reads and whatever it leaves unacknowledged."""

import pytest

from plumtree_quic import wire
from plumtree_quic.api.message import Message
from plumtree_quic.intervals import Intervals
from plumtree_quic.node.pubsub import catchup
from plumtree_quic.node.pubsub.catchup import CatchUp, Cursor
from plumtree_quic.node.pubsub.chunks import ChunkBuffer
from plumtree_quic.store import memory
from plumtree_quic.store.memory import MemoryStore
from tests.rigs.broadcast import bundle, node
from tests.rigs.store import TRUSTING

RUNS = 8


class Reader:
    """Acknowledges every other message."""

    own = False
    is_open = True
    on_room = None

    def __init__(self):
        self.handed, self.errors = 0, []

    def has_room(self, count, size=0):
        return True

    def wants(self, topic):
        return True

    def note_progress(self, kept, now):
        pass

    def take(self, kept, messages, now, last=0):
        for message in messages:
            self.handed += 1
            if self.handed % 2:
                message.ack()

    def fail(self, error):
        self.errors.append(error)


class Counting(Reader):
    def take(self, kept, messages, now, last=0):
        self.handed += len(messages)


def read(kept):
    return [
        Message(kept.origin, 1, kept.first, topic, payload, kept.hop, 0.0)
        for topic, payload in wire.open_bundle(kept.bundle)
    ]


def catch_up(store, reader, place=None):
    """As a node does: the reader "r" goes on where it was."""
    if place is None:
        state = store.reader("r", 1)
        place = Cursor(state.start, name="r", acked=Intervals.of(state.acked))
    catching = CatchUp(
        store, reader, place, me=node("me"), live_offset=lambda: store.head, decode=read,
        clock=lambda: 0.0, wait_durable=lambda ticket: ticket,
        assemble=lambda pieces: read(pieces[0]), chunks=ChunkBuffer(1 << 20, 10.0),
        signers=TRUSTING,
    )  # fmt: skip
    return catching, place


@pytest.fixture(autouse=True)
def bounds(monkeypatch):
    for module in (catchup, memory):
        monkeypatch.setattr(module, "ACKED_RUNS_MAX", RUNS)


@pytest.mark.parametrize("pieces", [1, 2])
def test_a_place_is_bounded_when_some_messages_are_never_acknowledged(pieces):
    store, reader = MemoryStore(messages_max=RUNS), Reader()
    catching, place = catch_up(store, reader)
    for seq in range(1, 401):
        chunk = ((seq - 1) % pieces, pieces, 2 * pieces if pieces > 1 else 0)
        store.put(bundle(seq, payload=b"xx", chunk=chunk), node("o"), 1, 0)
        catching.pull()
    assert reader.handed == 400 // pieces
    assert len(store.reader("r").acked) <= RUNS
    assert len(place.acked) <= RUNS


def test_what_the_store_let_go_before_it_was_read_is_told_however_much_is_not_acknowledged():
    store, reader, handed = MemoryStore(messages_max=2 * RUNS), Reader(), []
    catching, _ = catch_up(store, reader)
    for seq in range(1, 2 * RUNS + 1):
        store.put(bundle(seq), node("o"), 1, 0)
    reader.take = lambda _kept, messages, _now: handed.extend(messages)
    reader.has_room = lambda *_: len(handed) < 2 * RUNS
    catching.pull()
    for seq in range(2 * RUNS + 1, 5 * RUNS + 1):
        store.put(bundle(seq), node("o"), 1, 0)
    for message in handed[::2]:
        message.ack()
    later = Reader()
    catch_up(store, later)[0].pull()
    assert "the store let up to" in later.errors[0]


@pytest.mark.parametrize("page_bytes", [1, 1 << 20])
@pytest.mark.parametrize("gone", ["b", "c", "e"])
def test_what_was_gone_before_a_subscription_began_does_not_end_it(monkeypatch, gone, page_bytes):
    monkeypatch.setattr(catchup, "PAGE_BYTES", page_bytes)
    store, reader = MemoryStore(), Counting()
    for origin in "abcde":
        store.put(bundle(1, origin=origin), node(origin), 1, 0)
    # As if this bundle were damaged: the store has those before it.
    store.forget((bundle(1, origin=gone).origin, 1))
    catch_up(store, reader, Cursor(1, since_ms=0, new_from=store.head))[0].pull()
    assert (reader.handed, reader.errors) == (4, [])


def test_a_subscription_is_told_what_the_store_let_go_while_it_read_the_past():
    store, reader = MemoryStore(messages_max=4), Counting()
    reader.has_room = lambda *_: reader.handed < 2
    for seq in range(1, 5):
        store.put(bundle(seq), node("o"), 1, 0)
    catching, _ = catch_up(store, reader, Cursor(1, since_ms=0, new_from=store.head))
    catching.pull()
    for seq in range(5, 8):
        store.put(bundle(seq), node("o"), 1, 0)
    reader.has_room = lambda *_: True
    catching.pull()
    assert "the store let up to 1 messages" in reader.errors[0]
