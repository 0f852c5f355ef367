"""Departed origins expire, and their messages are never delivered a second time."""

from collections import deque
from random import Random

import pytest

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.ids import member_key
from plumtree_quic.messages.broadcast import Gossip, Repair
from plumtree_quic.messages.membership import StateUpdates
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.proto.broadcast import expiry
from plumtree_quic.proto.core import Core
from plumtree_quic.proto.effects import (
    Deliver,
    EpochExpired,
    FloorMoved,
    Missed,
    OriginExpired,
    Push,
    Send,
    Skipped,
)
from plumtree_quic.store.memory import MemoryStore
from plumtree_quic.wire import build_bundle, parse_bundle
from tests.rigs.marks import sweep
from tests.rigs.membership import WALL_MS, hello, node_id, record, state_update

MAX_AGE_S = 300.0
# The earliest and latest expiry of an origin, counted from when its last message reaches the
# maximum age: one minute of clock skew, three minutes excluded from syncs, and one check per
# minute.
EXPIRY_MIN_S, EXPIRY_MAX_S = 240.0, 300.0


class Receiver:
    """A node with a log of its store writes and an adjustable wall clock."""

    def __init__(self, wall_s=0.0, *, name="me", cache_s=60.0):
        self.name = name
        self.cache_s = cache_s
        self.now = 0.0
        self.ahead_s = wall_s
        self.writes = []
        self.delivered = []
        self.restart()

    def restart(self):
        """Start the node from the store of its previous run."""
        self.core = Core(
            record(self.name),
            PlumtreeConfig.lan(message_cache_ttl=self.cache_s),
            Random(1),
            make_record=lambda incarnation: record(self.name, incarnation=incarnation),
            make_update=lambda subject, epoch, incarnation, state: state_update(self.name, state),
            wall_ms=self.wall_ms,
            decode=parse_bundle,
            max_age_s=MAX_AGE_S,
        )
        for stream in sorted(self.stored(), key=lambda each: each.key[1]):
            self.core.broadcasts.streams.recover(stream.key, stream.seen, stream.floor, ())
        self.core.broadcasts.baseline.mark_rejoined()
        self.core.start(self.now)
        self.core.link_up(node_id("peer"), hello(of=record("peer")), self.now)

    def wall_ms(self):
        return WALL_MS + int(1000 * (self.now + self.ahead_s))

    def apply(self, effects):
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
        """Return the streams that the store would hold after a crash now."""
        store = MemoryStore(retention_s=MAX_AGE_S)
        store.open(parse_bundle, 0)
        for name, key, *runs in self.writes:
            getattr(store, name)(key, *runs)
        return store.open(parse_bundle, 0).streams

    def crash(self, rng):
        """Kill the node, and start it again. Writes after the last delivery may be lost."""
        while self.writes and self.writes[-1][0] != "see" and rng.random() < 0.7:
            self.writes.pop()
        self.restart()

    def get(self, bundle, origin="departed"):
        """Receive a bundle from the peer, and return whether it was delivered."""
        self.core.add_origin(node_id(origin))
        before = len(self.delivered)
        self.apply(self.core.receive(node_id("peer"), Gossip(1, bundle), self.now))
        return len(self.delivered) > before

    def wait(self, seconds):
        end = self.now + seconds
        effects = []
        while self.now < end:
            self.now = min(end, self.now + 30.0)
            effects += self.apply(self.core.advance(self.now))
        return effects

    def receive_jobs(self, numbers):
        """Receive one message each from short-lived instances of one identity, a second apart."""
        for number in numbers:
            self.wait(1.0)
            assert self.get(*job(number, self.now))

    def known_jobs(self):
        """Return the numbers of the jobs that the node still tracks."""
        origins = self.core.broadcasts.streams.origins
        return {n for n in range(3_000) if member_key(node_id(f"jobs#{n}")) in origins}

    def knows(self, name):
        return member_key(node_id(name)) in self.core.broadcasts.streams.origins


def signed(first, at_s=0.0, *, origin="departed", epoch=1):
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


def test_departed_origin_expires_once_its_messages_are_too_old():
    me = Receiver()
    assert me.get(signed(1))
    me.wait(MAX_AGE_S + EXPIRY_MIN_S)
    assert me.knows("departed")
    effects = me.wait(EXPIRY_MAX_S - EXPIRY_MIN_S)
    assert not me.knows("departed")
    assert OriginExpired(member_key(node_id("departed"))) in effects


def test_origin_does_not_expire_while_it_is_a_member():
    me = Receiver()
    me.core.link_up(node_id("member"), hello(of=record("member")), 0.0)
    assert me.get(signed(1, origin="member"), "member")
    me.wait(10 * MAX_AGE_S)
    assert me.knows("member")
    left = StateUpdates((state_update("member", MemberState.LEFT),))
    me.core.receive(node_id("peer"), left, me.now)
    me.wait(60.0)
    assert not me.knows("member")


def test_clock_set_back_does_not_redeliver_an_expired_origin():
    me = Receiver()
    first, second = signed(1, 0.0), signed(2, 5.0)
    assert me.get(second)
    me.wait(2 * MAX_AGE_S)
    assert not me.knows("departed")
    me.ahead_s = -me.now
    # The older message never arrived. Accepting it would let the newer one in again.
    assert not me.get(first)
    assert not me.get(second)
    assert me.core.broadcasts.counters.tree_forgotten == 2
    assert me.core.broadcasts.counters.tree_refused == 0
    assert me.get(signed(3, me.now))


def test_nodes_with_small_clock_skew_use_the_same_sync_cutoff():
    """Otherwise each node would have to rehash its seen set for every peer."""
    nodes = [Receiver(wall_s) for wall_s in (0.0, 5.0)]
    for each in nodes:
        each.get(signed(1))
        each.wait(3 * MAX_AGE_S)
    one, other = (each.core.broadcasts.sync.oldest_ms for each in nodes)
    assert one == other > WALL_MS


def test_floor_survives_a_restart():
    me = Receiver()
    assert me.get(signed(1))
    me.wait(2 * MAX_AGE_S)
    me.restart()
    assert not me.get(signed(1))
    assert me.get(signed(2, me.now))


def test_peer_cannot_set_the_floor():
    me = Receiver()
    hostile = build_bundle(
        origin=bytes(16), epoch=1, first=1 << 50, messages=[("", b"x")], signed_at=WALL_MS
    )
    assert [
        type(each) for each in me.core.broadcasts.receive(node_id("peer"), Gossip(1, hostile), 0.0)
    ] == [Missed]


@pytest.fixture
def low_limit(monkeypatch):
    """Lower the limit on departed instances per identity."""
    monkeypatch.setattr(expiry, "MAX_DEPARTED", 100)
    monkeypatch.setattr(expiry, "DEPARTED_TARGET", 90)


@pytest.mark.slow
@pytest.mark.threat("sybil")
def test_only_the_newest_1000_departed_instances_are_tracked():
    """One identity publishes from 2,500 short-lived instances. A node tracks at most the newest
    1,000.
    """
    me = Receiver()
    for number in range(2_500):
        me.now += 0.05
        assert me.get(*job(number, me.now))
        assert len(me.core.broadcasts.streams.origins) <= 1_002, (
            "the limit, this node and one extra"
        )
    known = me.known_jobs()
    assert 900 <= len(known) <= 1_000
    assert min(known) == 2_500 - len(known)


def test_live_instances_are_never_evicted(low_limit):
    me = Receiver()
    me.core.link_up(node_id("jobs#2000"), hello(of=record("jobs#2000")), 0.0)
    me.receive_jobs([2_000, *range(250)])
    assert 2_000 in me.known_jobs()


@pytest.mark.parametrize("state", [MemberState.LEFT, MemberState.DEAD])
def test_instances_that_leave_or_fail_later_count_as_departed(low_limit, state):
    me = Receiver()
    names = [f"jobs#{number}" for number in range(150)]
    for name in names:
        me.core.link_up(node_id(name), hello(of=record(name)), 0.0)
    me.receive_jobs(range(150))
    me.wait(60.0)
    assert len(me.known_jobs()) == 150
    table = me.core.table
    for name in names:
        table.set_state(table.get(member_key(node_id(name))), state)
    me.wait(60.0)
    assert me.known_jobs() == set(range(60, 150))


def test_messages_of_an_evicted_instance_are_not_redelivered(low_limit):
    me = Receiver()
    me.receive_jobs(range(250))
    assert 0 not in me.known_jobs()
    for _ in range(2):
        assert not any(me.get(*job(number, 1.0 + number)) for number in range(250))
        # The floor must survive a restart.
        me.restart()


@pytest.mark.threat("sybil")
def test_instance_flood_does_not_affect_other_identities(low_limit):
    """One identity floods a node with instances to evict its deduplication state. Messages from
    other identities are unaffected.
    """
    me = Receiver()
    me.receive_jobs(range(250))
    for name in ("other", "other#1", "jobs2#1"):
        assert me.get(signed(1, 5.0, origin=name), name), "although signed before the evicted ones"
    assert not me.get(signed(1, 5.0, origin="jobs"), "jobs")


def test_identity_floor_is_dropped_once_the_global_floor_reaches_it(low_limit):
    me = Receiver()
    me.receive_jobs(range(250))
    streams = me.core.broadcasts.streams
    assert list(streams.identity_floors_ms) == [member_key(node_id("jobs"))]
    me.wait(MAX_AGE_S + EXPIRY_MAX_S)
    assert not streams.identity_floors_ms
    assert streams.floor_ms == WALL_MS + 250_000
    assert len(me.stored()) == 2, "only the two timestamps that every store has"
    me.restart()
    assert not any(me.get(*job(number, 1.0 + number)) for number in range(250))


def test_peer_cannot_set_an_identity_floor():
    """The store represents an identity floor as a stream with epoch 100."""
    me = Receiver()
    me.get(signed(1 << 50, origin="victim", epoch=100), "victim")
    me.restart()
    assert me.get(signed(1, origin="victim#1"), "victim#1")


def test_neighbors_converge_on_the_departed_instances_they_track(low_limit):
    """Otherwise they would offer each other the same messages forever."""
    a, b = (Receiver(name=name, cache_s=2 * MAX_AGE_S) for name in "ab")
    queue = deque()

    def route(sender, to, effects):
        for each in sender.apply(effects):
            peers = each.peers if isinstance(each, Push) else [getattr(each, "peer", None)]
            if isinstance(each, Send | Push) and node_id(to.name) in peers:
                queue.append((sender, to, each.message))

    def exchange(seconds):
        """Run both nodes and return the number of repairs."""
        repairs = 0
        for _ in range(seconds):
            for one, other in ((a, b), (b, a)):
                one.now += 1.0
                route(one, other, one.core.advance(one.now))
            while queue:
                sender, to, message = queue.popleft()
                repairs += isinstance(message, Repair)
                effects = to.core.receive(node_id(sender.name), message, to.now)
                route(to, sender, effects)
        return repairs

    # The nodes are partitioned while the instances come and go.
    for number in range(250):
        for each in (a, b):
            each.wait(1.0)
            each.core.add_origin(node_id(job(number, 0.0)[1]))
            if number % 7 != (0 if each is a else 1):
                assert each.get(*job(number, each.now))
    assert a.known_jobs() != b.known_jobs()
    for one, other in ((a, b), (b, a)):
        peer_hello = hello(of=record(other.name))
        route(one, other, one.core.link_up(node_id(other.name), peer_hello, one.now))
    assert exchange(60) > 0
    exchange(60)
    assert a.known_jobs() == b.known_jobs() >= set(range(160, 250))
    assert exchange(60) == 0


def run(seed, *, jumps):
    """Simulate short-lived origins that send seven messages each.

    A peer replays old messages at random, and the node crashes between writes. Meanwhile one
    identity floods it with messages from new instances.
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
        hostile = [job(3 * step + number, me.now) for number in range(3)]
        for each in (sent[-1], *hostile, *rng.choices(sent, k=5)):
            me.get(*each)
        sent += hostile
    return me


def honest(delivered):
    """Return the deliveries that are not part of the instance flood."""
    jobs = {member_key(node_id(f"jobs#{number}")) for number in range(1_200)}
    return [each for each in delivered if each[0] not in jobs]


@pytest.mark.slow
@pytest.mark.parametrize("seed", sweep(range(6), ci=[0]))
def test_no_message_is_delivered_twice_when_the_clock_jumps_by_days(low_limit, seed):
    delivered = run(seed, jumps=True).delivered
    assert len(delivered) == len(set(delivered))
    assert len(honest(delivered)) > 200


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_every_message_is_delivered_once_with_a_correct_clock(low_limit, seed):
    delivered = honest(run(seed, jumps=False).delivered)
    assert len(delivered) == len(set(delivered)) == 400


def test_legacy_stream_is_kept_while_peers_may_hold_its_messages():
    me = Receiver()
    key = (member_key(node_id("departed")), 1)
    me.core.broadcasts.streams.recover(key, [(1, 5)], [], [])
    me.wait(MAX_AGE_S)
    assert me.knows("departed")
    me.wait(EXPIRY_MAX_S)
    assert not me.knows("departed")
