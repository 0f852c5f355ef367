"""Messages missed while offline are counted once no peer offers them any more."""

from math import inf

import attrs
import pytest

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.intervals import Intervals
from plumtree_quic.proto.broadcast.lost import LostMessageCounter
from plumtree_quic.proto.broadcast.streams import Origin, Stream
from tests.rigs.broadcast import Net, bundle, key

TTL_S = PlumtreeConfig.lan().message_cache_ttl


def pair():
    """Return a network of two linked nodes, "a" and "b"."""
    net = Net(PlumtreeConfig.lan(), latency_s=0.005)
    for name in "ab":
        net.add(name)
    net.link("a", "b")
    net.run(8.0)
    return net


def after_outage(seconds, *, messages=100, is_first=False):
    """Return a pair in which "a" was disconnected for `seconds` while "b" published."""
    net = pair()
    if is_first:
        net.run(2 * TTL_S)
    else:
        net.publish("b")
    net.run(1.0)
    net.disconnect("a", "b")
    for _ in range(messages):
        net.publish("b")
    net.run(seconds)
    net.link("a", "b")
    return net


def missed(net):
    return net.cores["a"].stats()["tree_ids_missed"]


def test_messages_missed_during_a_long_outage_are_counted_once():
    net = after_outage(2 * TTL_S)
    net.run(5.0)
    assert missed(net) == 0, "no later message has revealed the gap yet"
    for _ in range(3):
        net.publish("b")
        net.run(5 * TTL_S)
        assert missed(net) == 100


def test_missed_first_messages_of_a_cluster_are_counted():
    net = after_outage(2 * TTL_S, is_first=True)
    net.publish("b")
    net.run(5 * TTL_S)
    assert missed(net) == 100


def test_nodes_that_meet_just_before_joining_ignore_old_messages():
    net = pair()
    for _ in range(100):
        net.publish("b")
    net.run(3 * TTL_S)
    for name in "cd":
        net.add(name)
    net.link("c", "d")
    net.run(3.0)
    net.link("c", "b")
    net.publish("b")
    net.run(5 * TTL_S)
    assert len(net.delivered["c"]) == 1
    assert net.cores["c"].stats()["tree_ids_missed"] == 0


def test_idle_node_stops_checking():
    net = after_outage(2 * TTL_S)
    net.publish("b")
    net.run(10 * TTL_S)
    assert net.cores["a"]._lost.check_at == float("inf")


@pytest.mark.parametrize("seconds", [1.0, TTL_S / 2])
def test_messages_still_cached_by_peers_are_fetched_not_counted(seconds):
    net = after_outage(seconds)
    for _ in range(20):
        net.publish("b")
        net.run(TTL_S / 4)
    assert len(net.delivered["a"]) == 121
    assert missed(net) == 0


def test_joiner_does_not_count_messages_its_peers_missed():
    net = after_outage(2 * TTL_S)
    net.publish("b")
    net.run(5 * TTL_S)
    net.add("new")
    net.link("new", "a")
    net.run(1.0)
    net.link("new", "b")
    for _ in range(3):
        net.publish("b")
        net.run(2 * TTL_S)
    assert len(net.delivered["new"]) == 3
    assert net.cores["new"].stats()["tree_ids_missed"] == 0


def test_two_joiners_that_meet_first_count_nothing():
    net = pair()
    for _ in range(100):
        net.publish("b")
        net.run(1.0)
    for name in "ij":
        net.add(name)
    net.link("i", "j")
    net.run(0.1)
    for ends in ("ia", "ib", "ja", "jb"):
        net.link(*ends)
    for _ in range(100):
        net.publish("b")
        net.run(1.0)
    assert [net.cores[name].stats()["tree_ids_missed"] for name in "ij"] == [0, 0]


def test_loss_soon_after_the_first_message_is_counted():
    net = after_outage(TTL_S + 2)
    net.publish("b")
    net.run(5 * TTL_S)
    assert missed(net) == 100


def counter(*seen, offered=inf):
    """Return a counter that started at 1,000 ms, and its only stream."""
    stream = Stream((key("o"), 1), Origin(key("o")), Intervals.of(seen))
    return LostMessageCounter(TTL_S, 1_000, {stream.key: stream}, lambda _: offered), stream


def scan(lost):
    return lost.check(0.0, is_uncertain=False)


def test_large_message_is_not_counted_while_chunks_arrive():
    lost, stream = counter((1, 10), (500, 510))
    for chunk in range(11, 20):
        lost.on_chunk(stream.key, 11)
        stream.seen.add(chunk, chunk)
        assert scan(lost) == 0
    assert scan(lost) == 480


def test_gap_is_counted_while_later_messages_are_offered():
    lost, _ = counter((1, 10), (21, 30), (41, 50), offered=31)
    assert [scan(lost) for _ in range(3)] == [0, 10, 0]


def test_missed_message_that_arrives_later_neither_counts_again_nor_hides_a_new_loss():
    lost, stream = counter((1, 10), (21, 30))
    found = []
    for run in [(30, 30), (30, 30), (32, 40), (11, 15), (41, 41)]:
        stream.seen.add(*run)
        found.append(scan(lost))
    assert found == [0, 10, 0, 1, 0]


@pytest.mark.parametrize(
    ("epoch", "signed_at", "is_first", "expected"),
    [(1, 2_000, True, 0), (1, 500, False, 0), (1, 2_000, False, 10), (1_500, 2_000, True, 10)],
)
def test_gap_right_after_a_join_is_counted_unless_it_may_be_history(
    epoch, signed_at, is_first, expected
):
    lost, stream = counter((11, 11))
    stream.origin.active_at = inf if is_first else 0.0
    lost.skip_history(stream, attrs.evolve(bundle(11, epoch=epoch), signed_at=signed_at))
    assert scan(lost) + scan(lost) == expected


@pytest.mark.parametrize("is_overtaken", [False, True])
def test_expected_messages_are_not_taken_for_history(is_overtaken):
    lost, stream = counter((11, 11))
    if is_overtaken:
        lost.skip_history(stream, bundle(11))
    lost.expect(stream.key, 4, 0.0)
    lost.expect(stream.key, 8, 0.0)
    lost.skip_history(stream, bundle(11))
    assert scan(lost) + scan(lost) == 7


def test_late_offer_does_not_make_a_gap_count_again():
    lost, stream = counter((11, 11))
    lost.on_joined(0.0)
    assert scan(lost) + scan(lost) == 10
    lost.expect(stream.key, 1, 2 * TTL_S)
    assert scan(lost) + scan(lost) == 0


def test_expected_streams_are_limited(monkeypatch):
    monkeypatch.setattr("plumtree_quic.proto.broadcast.lost.MAX_EXPECTED_STREAMS", 3)
    lost, _ = counter()
    for epoch in range(10):
        lost.expect((key("false"), epoch), 1, 0.0)
    assert len(lost._expected_from) == 3


def test_stopping_node_does_not_count_a_gap_that_has_just_opened():
    net = after_outage(2 * TTL_S)
    net.publish("b")
    for seconds, expected in [(1.0, 0), (2.0, 100)]:
        net.run(seconds)
        net.cores["a"].count_open_gaps(net.now)
        assert missed(net) == expected
