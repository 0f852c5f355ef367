"""What passed while a node was away is counted when nobody offers it any more."""

from types import SimpleNamespace

import pytest

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.intervals import Intervals
from plumtree_quic.proto.broadcast.lost import LostMessages
from tests.rigs.broadcast import Net, key

TTL_S = PlumtreeConfig.lan().message_cache_ttl


def pair():
    """Two nodes, "a" and "b", that have met."""
    net = Net(PlumtreeConfig.lan(), latency_s=0.005)
    for name in "ab":
        net.add(name)
    net.link("a", "b")
    net.run(8.0)
    return net


def away(seconds, *, messages=100, is_first=False):
    """Two nodes; "a" is cut off while "b" publishes, and for so long."""
    net = pair()
    if is_first:
        net.run(2 * TTL_S)
    else:
        net.publish("b")
    net.run(1.0)
    net.cut("a", "b")
    for _ in range(messages):
        net.publish("b")
    net.run(seconds)
    net.link("a", "b")
    return net


def missed(net):
    return net.cores["a"].stats()["tree_ids_missed"]


def test_messages_missed_during_a_long_absence_are_counted_once():
    net = away(2 * TTL_S)
    net.run(5.0)
    assert missed(net) == 0, "nothing shows yet that there was anything"
    for _ in range(3):
        net.publish("b")
        net.run(5 * TTL_S)
        assert missed(net) == 100


def test_missed_messages_are_counted_if_they_were_the_first_ones_of_the_cluster():
    net = away(2 * TTL_S, is_first=True)
    net.publish("b")
    net.run(5 * TTL_S)
    assert missed(net) == 100


def test_nodes_that_met_each_other_just_before_the_cluster_do_not_count_its_old_messages():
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


def test_an_idle_node_stops_looking():
    net = away(2 * TTL_S)
    net.publish("b")
    net.run(10 * TTL_S)
    assert net.cores["a"]._lost.check_at == float("inf")


@pytest.mark.parametrize("seconds", [1.0, TTL_S / 2])
def test_messages_that_peers_still_have_are_fetched_and_not_counted(seconds):
    net = away(seconds)
    for _ in range(20):
        net.publish("b")
        net.run(TTL_S / 4)
    assert len(net.delivered["a"]) == 121
    assert missed(net) == 0


def test_a_joiner_does_not_count_messages_that_its_peers_had_missed():
    net = away(2 * TTL_S)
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


def test_two_joiners_that_meet_each_other_first_have_missed_nothing():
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


def test_the_rest_of_a_large_message_is_not_missed_while_pieces_come():
    stream = SimpleNamespace(seen=Intervals.of([(1, 10), (500, 510)]), past=Intervals())
    holes, streams = LostMessages(TTL_S, is_joining=False), {(key("o"), 1): stream}
    for piece in range(11, 20):
        holes.on_chunk((key("o"), 1))
        stream.seen.add(piece, piece)
        assert holes.check(streams, lambda _: False, piece * TTL_S) == 0
    assert holes.check(streams, lambda _: False, 20 * TTL_S) == 480


def test_a_missed_message_that_comes_after_all_is_not_counted_again():
    stream = SimpleNamespace(seen=Intervals.of([(1, 10), (21, 30)]), past=Intervals())
    holes, streams = LostMessages(TTL_S, is_joining=False), {(key("o"), 1): stream}
    found = []
    for now, run in enumerate([(30, 30), (30, 30), (11, 15), (32, 40), (41, 41)]):
        stream.seen.add(*run)
        found.append(holes.check(streams, lambda _: False, now * TTL_S))
    assert found == [0, 10, 0, 0, 1]
