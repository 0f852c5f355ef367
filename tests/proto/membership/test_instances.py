"""A node keeps a limited number of instances of one identity: the oldest."""

from random import Random

import pytest

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.ids import member_key
from plumtree_quic.messages import MemberState, Records, StateUpdates
from plumtree_quic.proto.core import Core
from plumtree_quic.proto.effects import MemberFailed, MemberJoined, MemberLeft, Send, Shed
from plumtree_quic.wire import parse_bundle
from tests.rigs import inside
from tests.rigs.effects import shows_effect_of
from tests.rigs.membership import WALL_MS, fact, hello, node_id, record

MOST = 5
ALIVE, SUSPECT, LEFT = MemberState.ALIVE, MemberState.SUSPECT, MemberState.LEFT


def core(name="m", **config):
    made = Core(
        record(name),
        PlumtreeConfig(**config),
        Random(1),
        make_record=lambda incarnation: record(name, incarnation=incarnation),
        make_update=lambda subject, epoch, incarnation, state: fact(
            name, state, signer=name, epoch=epoch, incarnation=incarnation
        ),
        wall_ms=lambda: WALL_MS,
        decode=parse_bundle,
        max_age_s=300.0,
    )
    made.start(0.0)
    made.link_up(node_id("a"), hello(of=record("a")), 0.0)
    return made


@pytest.fixture
def node():
    return core(max_instances=MOST)


def tell(node, *records, facts=(), now=1.0):
    """The node hears of members from its neighbour."""
    return node.receive(node_id("a"), Records(records, facts), now)


def shop(number, epoch=None):
    return record(f"shop#{number}", epoch=number if epoch is None else epoch)


def living(node):
    return {
        row.node_id.instance: row.epoch
        for row in node.table
        if row.is_live and row.node_id.identity == node_id("shop")
    }


def of(effects, kind):
    return [each for each in effects if type(each) is kind]


def test_above_the_limit_the_oldest_instances_stay(node):
    tell(node, *(shop(number) for number in range(10, 10 + MOST)))
    effects = tell(node, shop(20))
    assert of(effects, MemberJoined) == []
    assert set(living(node)) == {"10", "11", "12", "13", "14"}
    effects = tell(node, shop(5))
    assert [each.record.node_id for each in of(effects, MemberJoined)] == [node_id("shop#5")]
    assert of(effects, MemberLeft) == [MemberLeft(node_id("shop#14"))]
    assert set(living(node)) == {"5", "10", "11", "12", "13"}


def test_all_nodes_keep_the_same_instances_in_whatever_order_they_hear_of_them():
    records, kept = [shop(number, epoch=number // 2) for number in range(2, 40)], []
    for seed in range(5):
        node = core(max_instances=MOST)
        tell(node, *Random(seed).sample(records, len(records)))
        kept.append(living(node))
        assert len(kept[-1]) == MOST
    assert kept == kept[:1] * 5


@shows_effect_of("max_instances")
@pytest.mark.parametrize("most", [1, 7])
def test_max_instances_limits_the_members_of_one_identity(most):
    node = core(max_instances=most)
    tell(node, *(shop(number) for number in range(1, 20)), record("shop"), record("other#1"))
    # A member without an instance name is not one of them.
    assert len(living(node)) == most + 1
    assert node.table.is_live(member_key(node_id("other#1")))


def test_facts_of_an_instance_above_the_limit_are_not_passed_on(node):
    node.link_up(node_id("b"), hello(of=record("b")), 0.0)
    tell(node, *(shop(number) for number in range(1, MOST)))
    for number in (MOST, 9):
        # The fact comes first, and makes the node ask for the record.
        node.receive(
            node_id("a"), StateUpdates((fact(f"shop#{number}", ALIVE, epoch=number),)), 1.0
        )
        tell(node, shop(number))
    sent = [each.message for each in of(node.advance(2.0), Send) if each.peer == node_id("b")]
    told = {one.subject for each in sent if isinstance(each, StateUpdates) for one in each.updates}
    assert member_key(node_id("shop#5")) in told
    assert member_key(node_id("shop#9")) not in told


def test_when_an_instance_ends_another_one_has_room(node):
    tell(node, *(shop(number) for number in range(1, 1 + MOST)))
    peer = node_id("shop#9")
    refused = node.link_up(peer, hello(of=shop(9)), 2.0)
    assert refused == [Shed(peer, too_many_instances=True)]
    assert peer not in [each.node_id for each in node.peers()]
    tell(node, facts=(fact("shop#2", LEFT, epoch=2),))
    assert of(node.link_up(peer, hello(of=shop(9)), 3.0), Shed) == []
    assert set(living(node)) == {"1", "3", "4", "5", "9"}


def test_a_restarted_instance_keeps_its_place(node):
    tell(node, *(shop(number) for number in range(1, 1 + MOST)))
    tell(node, shop(1, epoch=100))
    assert living(node) == {"1": 100, "2": 2, "3": 3, "4": 4, "5": 5}
    # It is the latest start now.
    effects = tell(node, shop(6))
    assert of(effects, MemberLeft) == [MemberLeft(node_id("shop#1"))]


def test_the_link_of_an_instance_that_is_one_too_many_ends(node):
    tell(node, *(shop(number) for number in range(1, MOST)))
    peer = node_id("shop#9")
    node.link_up(peer, hello(of=shop(9)), 1.0)
    effects = tell(node, shop(5))
    assert of(effects, Shed) == [Shed(peer, too_many_instances=True)]


def test_a_dead_instance_that_speaks_again_needs_room(node):
    tell(node, *(shop(number) for number in range(1, 1 + MOST)), record("b"))
    tell(node, facts=(fact("shop#5", SUSPECT, signer="b", epoch=5),))
    now, effects = 1.0, []
    while not of(effects, MemberFailed):
        now = max(now, node.next_deadline())
        node.on_activity(node_id("a"), now, 0.01, 0.05)
        effects = node.advance(now)
    tell(node, shop(4, epoch=4), shop(0, epoch=1), now=now)
    assert set(living(node)) == {"0", "1", "2", "3", "4"}
    tell(node, facts=(fact("shop#5", ALIVE, epoch=5, incarnation=1),), now=now)
    assert set(living(node)) == {"0", "1", "2", "3", "4"}


def test_a_node_never_counts_itself_out():
    node = core("shop#50", max_instances=MOST)
    tell(node, *(shop(number) for number in range(1, 20)))
    assert set(living(node)) == {"50", "1", "2", "3", "4"}


def test_endless_instances_leave_the_table_small_and_the_tombstones_of_others_in_it(node):
    tell(node, record("old"))
    tell(node, facts=(fact("old", LEFT),))
    for number in range(1, 500):
        name, epoch = f"shop#{number}", 1_000 - number
        tell(node, shop(number, epoch))
        node.receive(
            node_id("a"), StateUpdates((fact(name, ALIVE, epoch=epoch, incarnation=1),)), 1.0
        )
        if number % 2:
            tell(node, facts=(fact(name, LEFT, epoch=epoch, incarnation=1),))
    # This node, its neighbour, the member that left, and as many gone instances.
    assert len(list(node.table)) <= 3 + 2 * MOST
    assert node.table.state_of(member_key(node_id("old"))) is LEFT
    assert len(inside.records_behind(node)) <= MOST
