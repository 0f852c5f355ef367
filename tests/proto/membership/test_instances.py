"""The instance limit: a node keeps only the oldest instances of each identity."""

from random import Random

import pytest

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.ids import member_key
from plumtree_quic.messages.membership import Records, StateUpdates
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.proto.core import Core
from plumtree_quic.proto.effects import MemberFailed, MemberJoined, MemberLeft, Send, Shed
from plumtree_quic.wire import parse_bundle
from tests.rigs import inside
from tests.rigs.effects import shows_effect_of
from tests.rigs.membership import WALL_MS, hello, node_id, record, state_update

LIMIT = 5
ALIVE, SUSPECT, LEFT = MemberState.ALIVE, MemberState.SUSPECT, MemberState.LEFT


def core(name="m", **config):
    instance = Core(
        record(name),
        PlumtreeConfig(**config),
        Random(1),
        make_record=lambda incarnation: record(name, incarnation=incarnation),
        make_update=lambda subject, epoch, incarnation, state: state_update(
            name, state, signer=name, epoch=epoch, incarnation=incarnation
        ),
        wall_ms=lambda: WALL_MS,
        decode=parse_bundle,
        max_age_s=300.0,
    )
    instance.start(0.0)
    instance.link_up(node_id("a"), hello(of=record("a")), 0.0)
    return instance


@pytest.fixture
def node():
    return core(max_instances=LIMIT)


def announce(node, *records, updates=(), now=1.0):
    """Receive records and state updates from the neighbor "a"."""
    return node.receive(node_id("a"), Records(records, updates), now)


def shop(number, epoch=None):
    return record(f"shop#{number}", epoch=number if epoch is None else epoch)


def live_instances(node):
    return {
        member.node_id.instance: member.epoch
        for member in node.table
        if member.is_live and member.node_id.identity == node_id("shop")
    }


def of(effects, kind):
    return [each for each in effects if type(each) is kind]


def test_oldest_instances_are_kept_above_the_limit(node):
    announce(node, *(shop(number) for number in range(10, 10 + LIMIT)))
    effects = announce(node, shop(20))
    assert of(effects, MemberJoined) == []
    assert set(live_instances(node)) == {"10", "11", "12", "13", "14"}
    effects = announce(node, shop(5))
    assert [each.record.node_id for each in of(effects, MemberJoined)] == [node_id("shop#5")]
    assert of(effects, MemberLeft) == [MemberLeft(node_id("shop#14"))]
    assert set(live_instances(node)) == {"5", "10", "11", "12", "13"}


def test_kept_instances_do_not_depend_on_arrival_order():
    records, kept = [shop(number, epoch=number // 2) for number in range(2, 40)], []
    for seed in range(5):
        node = core(max_instances=LIMIT)
        announce(node, *Random(seed).sample(records, len(records)))
        kept.append(live_instances(node))
        assert len(kept[-1]) == LIMIT
    assert kept == kept[:1] * 5


@shows_effect_of("max_instances")
@pytest.mark.parametrize("limit", [1, 7])
def test_max_instances_limits_the_members_of_one_identity(limit):
    node = core(max_instances=limit)
    announce(node, *(shop(number) for number in range(1, 20)), record("shop"), record("other#1"))
    # A member without an instance name does not count toward the limit.
    assert len(live_instances(node)) == limit + 1
    assert node.table.is_live(member_key(node_id("other#1")))


def test_updates_about_an_excess_instance_are_not_relayed(node):
    node.link_up(node_id("b"), hello(of=record("b")), 0.0)
    announce(node, *(shop(number) for number in range(1, LIMIT)))
    for number in (LIMIT, 9):
        # The update arrives first and makes the node request the record.
        node.receive(
            node_id("a"), StateUpdates((state_update(f"shop#{number}", ALIVE, epoch=number),)), 1.0
        )
        announce(node, shop(number))
    sent = [each.message for each in of(node.advance(2.0), Send) if each.peer == node_id("b")]
    subjects = {
        one.target for each in sent if isinstance(each, StateUpdates) for one in each.updates
    }
    assert member_key(node_id("shop#5")) in subjects
    assert member_key(node_id("shop#9")) not in subjects


def test_departed_instance_frees_its_slot(node):
    announce(node, *(shop(number) for number in range(1, 1 + LIMIT)))
    peer = node_id("shop#9")
    rejected = node.link_up(peer, hello(of=shop(9)), 2.0)
    assert rejected == [Shed(peer, too_many_instances=True)]
    assert peer not in [each.node_id for each in node.peers()]
    announce(node, updates=(state_update("shop#2", LEFT, epoch=2),))
    assert of(node.link_up(peer, hello(of=shop(9)), 3.0), Shed) == []
    assert set(live_instances(node)) == {"1", "3", "4", "5", "9"}


def test_restarted_instance_keeps_its_slot(node):
    announce(node, *(shop(number) for number in range(1, 1 + LIMIT)))
    announce(node, shop(1, epoch=100))
    assert live_instances(node) == {"1": 100, "2": 2, "3": 3, "4": 4, "5": 5}
    # It is now the most recently started instance, so it is evicted first.
    effects = announce(node, shop(6))
    assert of(effects, MemberLeft) == [MemberLeft(node_id("shop#1"))]


def test_link_to_an_evicted_instance_is_shed(node):
    announce(node, *(shop(number) for number in range(1, LIMIT)))
    peer = node_id("shop#9")
    node.link_up(peer, hello(of=shop(9)), 1.0)
    effects = announce(node, shop(5))
    assert of(effects, Shed) == [Shed(peer, too_many_instances=True)]


def test_dead_instance_that_refutes_needs_a_free_slot(node):
    announce(node, *(shop(number) for number in range(1, 1 + LIMIT)), record("b"))
    announce(node, updates=(state_update("shop#5", SUSPECT, signer="b", epoch=5),))
    now, effects = 1.0, []
    while not of(effects, MemberFailed):
        now = max(now, node.next_deadline())
        node.on_activity(node_id("a"), now, 0.01, 0.05)
        effects = node.advance(now)
    announce(node, shop(4, epoch=4), shop(0, epoch=1), now=now)
    assert set(live_instances(node)) == {"0", "1", "2", "3", "4"}
    announce(node, updates=(state_update("shop#5", ALIVE, epoch=5, incarnation=1),), now=now)
    assert set(live_instances(node)) == {"0", "1", "2", "3", "4"}


def test_node_never_evicts_itself():
    node = core("shop#50", max_instances=LIMIT)
    announce(node, *(shop(number) for number in range(1, 20)))
    assert set(live_instances(node)) == {"50", "1", "2", "3", "4"}


@pytest.mark.slow
def test_instance_flood_keeps_the_table_small_and_spares_tombstones(node):
    announce(node, record("old"))
    announce(node, updates=(state_update("old", LEFT),))
    for number in range(1, 500):
        name, epoch = f"shop#{number}", 1_000 - number
        announce(node, shop(number, epoch))
        node.receive(
            node_id("a"),
            StateUpdates((state_update(name, ALIVE, epoch=epoch, incarnation=1),)),
            1.0,
        )
        if number % 2:
            announce(node, updates=(state_update(name, LEFT, epoch=epoch, incarnation=1),))
    # This node, its neighbor, the member that left, and LIMIT each of live and departed instances.
    assert len(list(node.table)) <= 3 + 2 * LIMIT
    assert node.table.state_of(member_key(node_id("old"))) is LEFT
    assert len(inside.stale_records(node)) <= LIMIT
