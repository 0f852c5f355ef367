"""Nodes forget origins that are gone, and never deliver one of their messages again."""

from collections import deque
from random import Random

import attrs
import pytest

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.ids import member_key
from plumtree_quic.messages import Gossip, MemberState, Repair, StateUpdates
from plumtree_quic.proto.broadcast import expiry as forgetting
from plumtree_quic.proto.core import Core
from plumtree_quic.proto.effects import (
    Deliver,
    EpochExpired,
    FloorMoved,
    OriginExpired,
    Push,
    Send,
    Skipped,
)
from plumtree_quic.store.memory import MemoryStore
from plumtree_quic.wire import build_bundle, parse_bundle
from tests.rigs.membership import WALL_MS, fact, hello, node_id, record

KEEPS_S = 300.0
# From the greatest age of a message until every node has forgotten its origin: clocks may differ by
# a minute, comparisons leave the origin out for three, and nodes look once a minute.
SOON_S, LATE_S = 240.0, 300.0


class Receiver:
    """One node, the writes of its store, and a wall clock that can be set."""

    def __init__(self, wall_s=0.0, *, name="me", cache_s=60.0):
        self.name = name
        self.cache_s = cache_s
        self.now = 0.0
        self.ahead_s = wall_s
        self.writes = []
        self.delivered = []
        self.begin()

    def begin(self):
        """Start the node, with what its earlier start has left in the store."""
        self.core = Core(
            record(self.name),
            PlumtreeConfig.lan(message_cache_ttl=self.cache_s),
            Random(1),
            make_record=lambda incarnation: record(self.name, incarnation=incarnation),
            make_update=lambda subject, epoch, incarnation, state: fact(self.name, state),
            wall_ms=self.wall_ms,
            decode=parse_bundle,
            max_age_s=KEEPS_S,
        )
        for stream in sorted(self.stored(), key=lambda each: each.key[1]):
            self.core.broadcasts.streams.recover(stream.key, stream.seen, stream.floor, ())
        self.core.broadcasts.baseline.mark_rejoined()
        self.core.start(self.now)
        self.core.link_up(node_id("peer"), hello(of=record("peer")), self.now)

    def wall_ms(self):
        return WALL_MS + int(1000 * (self.now + self.ahead_s))

    def note(self, effects):
        for each in effects:
            if isinstance(each, Deliver):
                key = (each.bundle.origin, each.bundle.epoch)
                self.delivered.append((*key, each.bundle.first))
                self.writes.append(("see", key, each.bundle.first, each.bundle.last))
            elif isinstance(each, Skipped):
                self.writes.append(("see", (each.origin, each.epoch), each.first, each.last))
            elif isinstance(each, FloorMoved):
                self.writes.append(("set_floor", (each.origin, each.epoch), each.floor))
            elif isinstance(each, EpochExpired):
                self.writes.append(("forget", (each.origin, each.epoch)))
        return effects

    def stored(self):
        """What the store would have after a crash now."""
        store = MemoryStore(retention_s=KEEPS_S)
        store.open(parse_bundle, 0)
        for name, key, *runs in self.writes:
            getattr(store, name)(key, *runs)
        return store.open(parse_bundle, 0).streams

    def crash(self, rng):
        """Kill the node, and start it again. Writes after the last delivery may be lost."""
        while self.writes and self.writes[-1][0] != "see" and rng.random() < 0.7:
            self.writes.pop()
        self.begin()

    def get(self, bundle, origin="stranger"):
        """A peer brings a bundle. Returns whether it was delivered."""
        self.core.add_origin(node_id(origin))
        before = len(self.delivered)
        self.note(self.core.receive(node_id("peer"), Gossip(1, bundle), self.now))
        return len(self.delivered) > before

    def wait(self, seconds):
        end = self.now + seconds
        effects = []
        while self.now < end:
            self.now = min(end, self.now + 30.0)
            effects += self.note(self.core.advance(self.now))
        return effects

    def get_jobs(self, numbers):
        """Instances of one identity broadcast a message each, a second apart, and are gone."""
        for number in numbers:
            self.wait(1.0)
            assert self.get(*job(number, self.now))

    def known_jobs(self):
        """The numbers of the jobs that the node remembers."""
        origins = self.core.broadcasts.streams.origins
        return {n for n in range(3_000) if member_key(node_id(f"jobs#{n}")) in origins}

    def knows(self, name):
        return member_key(node_id(name)) in self.core.broadcasts.streams.origins


def signed(first, at_s=0.0, *, origin="stranger", epoch=1):
    return build_bundle(
        origin=member_key(node_id(origin)),
        epoch=epoch,
        first=first,
        messages=[("", b"x")],
        signed_at=WALL_MS + int(1000 * at_s),
    )


def job(number, at_s):
    origin = f"jobs#{number}"
    return signed(1, at_s, origin=origin), origin


def test_an_origin_that_is_gone_is_forgotten_when_its_last_message_is_too_old_for_every_node():
    me = Receiver()
    assert me.get(signed(1))
    me.wait(KEEPS_S + SOON_S)
    assert me.knows("stranger")
    effects = me.wait(LATE_S - SOON_S)
    assert not me.knows("stranger")
    assert OriginExpired(member_key(node_id("stranger"))) in effects


def test_an_origin_is_remembered_as_long_as_it_is_a_member():
    me = Receiver()
    me.core.link_up(node_id("member"), hello(of=record("member")), 0.0)
    assert me.get(signed(1, origin="member"), "member")
    me.wait(10 * KEEPS_S)
    assert me.knows("member")
    left = StateUpdates((fact("member", MemberState.LEFT),))
    me.core.receive(node_id("peer"), left, me.now)
    me.wait(60.0)
    assert not me.knows("member")


def test_a_message_of_a_forgotten_origin_is_not_delivered_again_when_the_clock_is_set_back():
    me = Receiver()
    first, second = signed(1, 0.0), signed(2, 5.0)
    assert me.get(second)
    me.wait(2 * KEEPS_S)
    assert not me.knows("stranger")
    me.ahead_s = -me.now
    # The older message never came. It must not open the way for the newer one.
    assert not me.get(first)
    assert not me.get(second)
    assert me.core.broadcasts.counters.tree_forgotten == 2
    assert me.core.broadcasts.counters.tree_refused == 0
    assert me.get(signed(3, me.now))


def test_nodes_whose_clocks_differ_by_seconds_compare_messages_since_the_same_time():
    """Otherwise each would hash all that it has seen anew for every peer."""
    nodes = [Receiver(wall_s) for wall_s in (0.0, 5.0)]
    for each in nodes:
        each.get(signed(1))
        each.wait(3 * KEEPS_S)
    one, other = (each.core.broadcasts.sync.oldest_ms for each in nodes)
    assert one == other > WALL_MS


def test_a_restart_loses_no_floor():
    me = Receiver()
    assert me.get(signed(1))
    me.wait(2 * KEEPS_S)
    me.begin()
    assert not me.get(signed(1))
    assert me.get(signed(2, me.now))


def test_no_peer_can_set_the_floor():
    me = Receiver()
    evil = build_bundle(
        origin=bytes(16), epoch=1, first=1 << 50, messages=[("", b"x")], signed_at=WALL_MS
    )
    assert me.core.broadcasts.receive(node_id("peer"), Gossip(1, evil), 0.0) == []


@pytest.fixture
def few(monkeypatch):
    """Nodes remember fewer gone instances of an identity."""
    monkeypatch.setattr(forgetting, "DEPARTED_MAX", 100)
    monkeypatch.setattr(forgetting, "DEPARTED_TARGET", 90)


def test_of_one_identity_the_1000_newest_gone_instances_are_remembered_at_most():
    me = Receiver()
    for number in range(2_500):
        me.now += 0.05
        assert me.get(*job(number, me.now))
        assert len(me.core.broadcasts.streams.origins) <= 1_002, "and this node, and one more"
    known = me.known_jobs()
    assert 900 <= len(known) <= 1_000
    assert min(known) == 2_500 - len(known)


def test_instances_that_live_are_remembered_however_many_are_gone(few):
    me = Receiver()
    me.core.link_up(node_id("jobs#2000"), hello(of=record("jobs#2000")), 0.0)
    me.get_jobs([2_000, *range(250)])
    assert 2_000 in me.known_jobs()


@pytest.mark.parametrize("state", [MemberState.LEFT, MemberState.DEAD])
def test_instances_that_leave_or_die_later_count_as_gone(few, state):
    me = Receiver()
    names = [f"jobs#{number}" for number in range(150)]
    for name in names:
        me.core.link_up(node_id(name), hello(of=record(name)), 0.0)
    me.get_jobs(range(150))
    me.wait(60.0)
    assert len(me.known_jobs()) == 150
    table = me.core.table
    for name in names:
        table.set_state(table.get(member_key(node_id(name))), state)
    me.wait(60.0)
    assert me.known_jobs() == set(range(60, 150))


def test_no_message_of_an_instance_that_was_forgotten_early_is_delivered_again(few):
    me = Receiver()
    me.get_jobs(range(250))
    assert 0 not in me.known_jobs()
    for _ in range(2):
        assert not any(me.get(*job(number, 1.0 + number)) for number in range(250))
        # The floor must survive a restart.
        me.begin()


def test_other_identities_lose_nothing_to_one_that_has_endless_instances(few):
    me = Receiver()
    me.get_jobs(range(250))
    for name in ("other", "other#1", "jobs2#1"):
        assert me.get(signed(1, 5.0, origin=name), name), "though it was signed before all these"
    assert not me.get(signed(1, 5.0, origin="jobs"), "jobs")


def test_the_floor_of_an_identity_goes_when_the_common_one_is_as_high(few):
    me = Receiver()
    me.get_jobs(range(250))
    streams = me.core.broadcasts.streams
    assert list(streams.identity_floors_ms) == [member_key(node_id("jobs"))]
    me.wait(KEEPS_S + LATE_S)
    assert not streams.identity_floors_ms
    assert streams.floor_ms == WALL_MS + 250_000
    assert len(me.stored()) == 2, "the two times that a store always has"
    me.begin()
    assert not any(me.get(*job(number, 1.0 + number)) for number in range(250))


def test_no_peer_can_set_the_floor_of_an_identity():
    """In the store it looks like a stream of the epoch 100."""
    me = Receiver()
    me.get(signed(1 << 50, origin="victim", epoch=100), "victim")
    me.begin()
    assert me.get(signed(1, origin="victim#1"), "victim#1")


def test_neighbours_agree_on_the_gone_instances_that_they_remember(few):
    """Otherwise they would offer each other the same messages again and again."""
    a, b = (Receiver(name=name, cache_s=2 * KEEPS_S) for name in "ab")
    mail = deque()

    def post(sender, to, effects):
        for each in sender.note(effects):
            peers = each.peers if isinstance(each, Push) else [getattr(each, "peer", None)]
            if isinstance(each, Send | Push) and node_id(to.name) in peers:
                mail.append((sender, to, each.message))

    def live(seconds):
        """Return how many bundles were asked for."""
        repairs = 0
        for _ in range(seconds):
            for one, other in ((a, b), (b, a)):
                one.now += 1.0
                post(one, other, one.core.advance(one.now))
            while mail:
                sender, to, message = mail.popleft()
                repairs += isinstance(message, Repair)
                effects = to.core.receive(node_id(sender.name), message, to.now)
                post(to, sender, effects)
        return repairs

    # They were parted while the instances came and went.
    for number in range(250):
        for each in (a, b):
            each.wait(1.0)
            each.core.add_origin(node_id(job(number, 0.0)[1]))
            if number % 7 != (0 if each is a else 1):
                assert each.get(*job(number, each.now))
    assert a.known_jobs() != b.known_jobs()
    for one, other in ((a, b), (b, a)):
        greeting = attrs.evolve(hello(of=record(other.name)), minor=2)
        post(one, other, one.core.link_up(node_id(other.name), greeting, one.now))
    assert live(60) > 0
    live(60)
    assert a.known_jobs() == b.known_jobs() >= set(range(160, 250))
    assert live(60) == 0


def run(seed, *, jumps):
    """Short-lived origins send seven messages each. A peer brings everything that was ever sent
    again at any time, and the node is killed between two writes. All the while one identity signs
    messages of endless instances.
    """
    rng = Random(seed)
    me, sent = Receiver(), []
    for step in range(400):
        me.wait(rng.choice((1.0, 5.0, 60.0)))
        if jumps and rng.random() < 0.02:
            me.ahead_s = rng.choice((0, -1, 1)) * rng.choice((10.0, 400.0, 3_600.0, 172_800.0))
        if rng.random() < 0.02:
            me.crash(rng)
        origin = f"job{step // 7}"
        late_s = rng.choice((0.0, 0.0, 200.0))
        sent.append((signed(step % 7 + 1, me.now - late_s, origin=origin), origin))
        evil = [job(3 * step + number, me.now) for number in range(3)]
        for each in (sent[-1], *evil, *rng.choices(sent, k=5)):
            me.get(*each)
        sent += evil
    return me


def honest(delivered):
    """The messages of those that are no endless instances."""
    jobs = {member_key(node_id(f"jobs#{number}")) for number in range(1_200)}
    return [each for each in delivered if each[0] not in jobs]


@pytest.mark.parametrize("seed", range(8))
def test_no_message_is_delivered_twice_even_if_clocks_jump_by_days(few, seed):
    delivered = run(seed, jumps=True).delivered
    assert len(delivered) == len(set(delivered))
    assert len(honest(delivered)) > 200


@pytest.mark.parametrize("seed", range(3))
def test_every_message_is_delivered_once_while_clocks_are_right(few, seed):
    delivered = honest(run(seed, jumps=False).delivered)
    assert len(delivered) == len(set(delivered)) == 400


def test_what_an_older_release_has_stored_is_remembered_as_long_as_peers_may_have_it():
    me = Receiver()
    key = (member_key(node_id("stranger")), 1)
    me.core.broadcasts.streams.recover(key, [(1, 5)], [], [])
    me.wait(KEEPS_S)
    assert me.knows("stranger")
    me.wait(LATE_S)
    assert not me.knows("stranger")
