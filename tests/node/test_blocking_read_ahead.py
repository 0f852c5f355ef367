"""A blocking subscription reads ahead, and those messages remain part of its buffer."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from plumtree_quic import LocalProtocolError, MemoryStore, TimedOut
from plumtree_quic.concurrency.fork import disown
from plumtree_quic.node import blocking
from plumtree_quic.pubsub.backlog import Backlog
from plumtree_quic.pubsub.subscription import buffered_messages
from plumtree_quic.testing import cluster
from tests.rigs.waiting import WAIT_S


@pytest.fixture
def node():
    with cluster(1) as net:
        yield net[0]


def publish(node, numbers):
    """Publish the numbers, and wait until every subscription has them."""
    with node.subscribe("n", own=True) as witness:
        node.broadcast_many([b"%4d" % number for number in numbers], "n")
        for _ in numbers:
            witness.get(WAIT_S)


def read_ahead(node, count=10, **options):
    """Return a subscription that has returned message 0, and has read ahead the rest."""
    subscription = node.subscribe("n", own=True, **options)
    publish(node, range(count))
    assert int(subscription.get(WAIT_S).payload) == 0
    assert len(subscription._buffer.read_ahead) == count - 1
    return subscription


def rest_of(subscription):
    subscription.close()
    return [int(message.payload) for message in subscription]


def test_backlog_is_read_without_a_thread_switch_for_each_message(node, monkeypatch):
    subscription = node.subscribe("n", own=True)
    publish(node, range(10_000))
    switches = []
    wait_for = blocking.wait_for
    monkeypatch.setattr(blocking, "wait_for", lambda *args: switches.append(1) or wait_for(*args))
    assert [int(next(subscription).payload) for _ in range(10_000)] == list(range(10_000))
    assert len(switches) == 3


@pytest.mark.parametrize("limit", [{"buffer": 10}, {"buffer_bytes": 40}])
@pytest.mark.parametrize(
    ("when_full", "kept"), [("drop_oldest", range(4, 14)), ("drop_newest", range(1, 11))]
)
def test_drop_policy_applies_to_messages_that_were_read_ahead(node, limit, when_full, kept):
    subscription = read_ahead(node, when_full=when_full, **limit)
    publish(node, range(10, 14))
    assert (subscription.pending, subscription.dropped) == (10, 3)
    assert rest_of(subscription) == list(kept)


def test_messages_that_were_read_ahead_count_toward_an_overflow(node):
    subscription = read_ahead(node, buffer=10)
    publish(node, range(10, 12))
    assert [int(next(subscription).payload) for _ in range(10)] == list(range(1, 11))
    with pytest.raises(LocalProtocolError, match="behind"):
        next(subscription)


@pytest.mark.parametrize(
    ("when_full", "expected"),
    [
        ("drop_oldest", ["gap", *range(2, 12)]),
        ("drop_newest", [*range(1, 11), "gap"]),
        ("disconnect", ["gap"]),
    ],
)
def test_on_gap_is_called_where_the_messages_are_missing(node, when_full, expected):
    seen = []
    subscription = read_ahead(
        node, buffer=10, when_full=when_full, on_gap=lambda: seen.append("gap")
    )
    seen.clear()
    publish(node, range(10, 12))
    subscription.close()
    for message in subscription:
        seen.append(int(message.payload))
    assert seen == expected


def test_backpressure_sees_the_backlog_and_each_read(node):
    subscription = read_ahead(node, buffer=10)
    backlog = Backlog(subscription._buffer, tuple, max_lag_s=10, read_at=0)
    backlog.update(1)
    assert backlog.is_paced(1)
    assert not backlog.is_working(100)
    next(subscription)
    backlog.update(100)
    assert backlog.is_working(100)
    assert (subscription.pending, subscription._buffer.pending_bytes) == (8, 32)


def test_handover_gets_exactly_the_unread_messages(node):
    subscription = read_ahead(node)
    next(subscription)
    publish(node, [10])
    unread = buffered_messages(subscription._subscription)
    assert [int(message.payload) for message in unread] == list(range(2, 11))


def test_batches_and_single_reads_keep_the_order(node):
    subscription = read_ahead(node)
    publish(node, [10])
    assert [int(message.payload) for message in next(subscription.batches(3))] == [1, 2, 3]
    assert int(subscription.get(0).payload) == 4
    node.shutdown()
    assert rest_of(subscription) == list(range(5, 11))


def test_forked_child_cannot_read_what_its_parent_has_read_ahead(node):
    subscription = read_ahead(node)
    subscription.close()
    disown(subscription._subscription)
    with pytest.raises(LocalProtocolError, match="forked child"):
        next(subscription)


def test_waiting_threads_get_messages_that_another_has_read_ahead(node):
    subscription = node.subscribe("n", own=True)
    with ThreadPoolExecutor(4) as pool:
        reads = [pool.submit(subscription.get, WAIT_S) for _ in range(4)]
        while len(subscription._subscription._waiters.futures) < 4:
            threading.Event().wait(0.001)
        publish(node, range(4))
        assert sorted(int(read.result().payload) for read in reads) == [0, 1, 2, 3]
    with pytest.raises(TimedOut):
        subscription.get(0)


def test_threads_get_each_message_once_and_in_order(node):
    subscription = node.subscribe("n", own=True)
    with ThreadPoolExecutor(3) as pool:
        shares = [pool.submit(lambda: [int(m.payload) for m in subscription]) for _ in range(3)]
        publish(node, range(20_000))
        subscription.close()
    numbers = [share.result() for share in shares]
    assert all(each == sorted(each) for each in numbers)
    assert sorted(number for each in numbers for number in each) == list(range(20_000))


def test_emptied_read_ahead_is_refilled_from_the_store_at_once():
    with cluster(0) as net, net.node("a", store=MemoryStore()) as node:
        for first in range(0, 500, 50):
            publish(node, range(first, first + 50))
        with node.subscribe("n", own=True, since=0, buffer=100) as stored:
            assert [int(stored.get(0).payload) for _ in range(500)] == list(range(500))
