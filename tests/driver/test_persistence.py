"""What a node and its store owe each other: order, safety, and what others ask the store for."""

from functools import partial
from types import SimpleNamespace

from plumtree_quic.driver import persistence as ledger
from plumtree_quic.driver.persistence import PAGE_BYTES, Persistence
from plumtree_quic.messages import GraftRefusedReason, Repair
from plumtree_quic.proto.effects import (
    BaselineSet,
    Deliver,
    EpochExpired,
    FloorMoved,
    RepairFromStore,
    Skipped,
)
from plumtree_quic.store.contract import Committed
from plumtree_quic.store.memory import MemoryStore
from plumtree_quic.wire import parse_bundle
from tests.rigs.broadcast import bundle, core, key, node

STREAM = (key("o"), 1)
P, Q = node("p"), node("q")


class Endpoint:
    """Has links with as much room as the test says."""

    def __init__(self):
        self.answers = []
        self.backlogs = {P: 0, Q: 0}

    def link(self, peer):
        if peer not in self.backlogs:
            return None
        return SimpleNamespace(
            room=lambda lane: 1,
            backlog=lambda lane: self.backlogs[peer],
            send=partial(self.send, peer),
        )

    def send(self, peer, message):
        if isinstance(message, Repair):
            self.backlogs[peer] += len(message.bundle.raw)
            self.answers.append((peer, message.bundle.first))
        else:
            self.answers.append((peer, message.reason, *message.ranges))


class Slow(MemoryStore):
    """Durable in name: the test says when something is safe."""

    durable = True


class Rig:
    def __init__(self, store=None):
        self.store = store or MemoryStore()
        self.core = core()
        self.links = Endpoint()
        self.handed = []
        certificates = SimpleNamespace(chain=lambda key_id: (b"chain of " + key_id,))
        self.ledger = Persistence(
            self.store,
            SimpleNamespace(node_id=node("me"), verifier=certificates),
            lambda: self.core,
            self.links,
            loop=None,
            wall_ms=lambda: 0,
            deliver=lambda kept: self.handed.append((kept.bundle.first, kept.at)),
            penalties=None,
        )
        self.store.attach(lambda then: then(), self.ledger.on_committed)

    def deliver(self, first, **what):
        made = bundle(first, **what)
        self.ledger.store_received(Deliver(made, 1, P), node("o"))

    def asked(self, *ranges, peer=P):
        self.ledger.apply(RepairFromStore(peer, *STREAM, ranges))


def test_what_is_delivered_is_handed_over_when_it_is_safe_and_in_that_order():
    rig = Rig(Slow())
    rig.deliver(1)
    rig.deliver(2)
    assert rig.handed == []
    assert rig.ledger.is_pending(STREAM)
    rig.ledger.on_committed(Committed(1))
    assert rig.handed == [(1, 1)]
    assert rig.ledger.is_pending(STREAM)
    rig.ledger.on_committed(Committed(2))
    assert rig.handed == [(1, 1), (2, 2)]
    assert not rig.ledger.is_pending(STREAM)
    assert not rig.ledger.last_pending_ticket


def test_a_store_that_is_not_durable_holds_nothing_up():
    rig = Rig()
    rig.deliver(1)
    assert rig.handed == [(1, 1)]


def test_a_broadcast_is_accepted_when_it_is_safe():
    rig = Rig(Slow())
    accepted = []
    rig.ledger.store_published(bundle(1, origin="me"), lambda: accepted.append(1))
    assert accepted == []
    rig.ledger.on_committed(Committed(1))
    assert accepted == [1]


def test_only_what_is_safe_is_on_offer_and_what_was_let_go_is_not():
    rig = Rig(Slow())
    rig.core.streams.recover(STREAM, [(1, 9)], [], [])
    rig.deliver(1, count=3)
    held = rig.core.streams.by_key[STREAM].available_ranges
    assert held() == []
    rig.ledger.on_committed(Committed(1))
    assert held() == [(1, 3)]
    rig.ledger.on_committed(Committed(1, ((STREAM, (1, 2)),)))
    assert held() == [(3, 3)]


def test_what_the_core_says_of_seen_floor_and_epochs_is_remembered():
    rig = Rig()
    rig.ledger.apply(Skipped(*STREAM, 1, 2))
    rig.ledger.apply(FloorMoved(*STREAM, ((5, 6),)))
    rig.ledger.apply(Skipped(key("p"), 1, 1, 1))
    rig.ledger.apply(EpochExpired(key("p"), 1))
    rig.ledger.apply(BaselineSet())
    recovered = rig.store.open(parse_bundle, 0)
    assert recovered.joined
    assert [(each.key, each.seen, each.floor) for each in recovered.streams] == [
        (STREAM, ((1, 2),), ((5, 6),))
    ]


def test_a_core_is_told_what_a_former_life_left():
    former = Rig()
    former.deliver(3, count=2)
    former.ledger.apply(FloorMoved(*STREAM, ((1, 2),)))
    former.ledger.apply(BaselineSet())
    rig = Rig(former.store)
    rig.ledger.recover(former.store.open(parse_bundle, 0))
    stream = rig.core.streams.by_key[STREAM]
    assert stream.seen.ranges() == [(1, 4)]
    assert stream.baseline.ranges() == [(1, 2)]
    assert stream.available_ranges() == [(3, 4)]
    assert rig.core.baseline.is_set


def test_certificates_go_into_the_store_with_what_they_signed():
    rig = Rig()
    rig.deliver(1)
    assert rig.store.open(parse_bundle, 0).chains == {b"": (b"chain of ",)}


def test_what_is_asked_for_is_served_page_by_page_as_the_link_has_room():
    rig = Rig()
    for first in range(1, 5):
        rig.deliver(first, payload=b"x" * (PAGE_BYTES - 2_000))
    rig.asked((1, 4))
    # One page, and one more, for the lane took the first one with less than a page waiting.
    served = [first for _, first in rig.links.answers]
    assert served == [1, 2]
    rig.ledger.advance(0.0)
    assert len(rig.links.answers) == 2
    rig.links.backlogs[P] = 0
    rig.ledger.advance(0.0)
    assert [first for _, first in rig.links.answers] == [1, 2, 3, 4]


def test_what_was_let_go_since_it_was_announced_is_gone():
    rig = Rig(MemoryStore(messages_max=3))
    for first in (1, 2, 4, 5, 7):
        rig.deliver(first)
    rig.asked((1, 8))
    gone = GraftRefusedReason.GONE
    assert rig.links.answers == [
        (P, gone, (1, 3)), (P, 4), (P, 5), (P, gone, (6, 6)), (P, 7), (P, gone, (8, 8)),
    ]  # fmt: skip


def test_the_same_question_is_answered_once_while_its_answer_waits():
    rig = Rig()
    rig.deliver(1)
    rig.links.backlogs[P] = 1 << 20
    rig.asked((1, 1), (1, 1))
    rig.asked((1, 1))
    rig.links.backlogs[P] = 0
    rig.ledger.advance(0.0)
    assert rig.links.answers == [(P, 1)]


def test_a_link_that_asks_for_too_much_is_told_that_we_are_busy(monkeypatch):
    monkeypatch.setattr(ledger, "REPAIR_RANGES_MAX", 2)
    rig = Rig()
    rig.links.backlogs[P] = 1 << 20
    rig.asked((1, 1), (3, 3), (5, 5))
    assert rig.links.answers == [(P, GraftRefusedReason.BUSY, (5, 5))]
    assert rig.ledger.counters.ranges_unserved == 1
    rig.asked((1, 1), peer=Q)
    assert (Q, GraftRefusedReason.GONE, (1, 1)) in rig.links.answers


def test_what_a_link_asked_for_that_is_gone_is_not_read():
    rig = Rig()
    rig.links.backlogs[P] = 1 << 20
    rig.asked((1, 1), (3, 3))
    del rig.links.backlogs[P]
    rig.ledger.link_down(P)
    rig.ledger.advance(0.0)
    assert rig.links.answers == []
    assert rig.ledger.counters.ranges_unserved == 2
