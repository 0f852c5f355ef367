"""The sans-I/O link: what it sends when, and what it reports when the connection ends."""

from pathlib import Path

from plumtree_quic import ReplyLost
from plumtree_quic.client.frames import FrameParser, pack
from plumtree_quic.client.session import CallNotStarted, Session


def link_to_release_0_2():
    link = Session(Path("node.sock"), lambda _: None, lambda _: None)
    sent(link)
    link.receive(pack({"version": 1, "payload_bytes_max": 65_536}))
    return link


def sent(link):
    parser, frames = FrameParser(65_536), []
    while link.outgoing:
        parser.feed(link.outgoing)
        link.on_sent(len(link.outgoing))
    while frame := parser.next_buffered():
        frames.append(frame[0])
    return frames


def test_slow_calls_stay_below_the_limit_at_which_a_node_stops_reading():
    link = link_to_release_0_2()
    for number in range(1_000):
        link.start({"op": "request", "handler": f"h{number % 20}"}, bytes(60_000))
        link.start({"op": "publish"}, bytes(60_000))
    assert 40 < len(sent(link)) < 64
    link.start({"op": "ack"})
    assert [each["op"] for each in sent(link)] == ["ack"]


def test_waiting_calls_take_freed_slots_in_order():
    link = link_to_release_0_2()
    calls = [link.start({"op": "request"}) for _ in range(100)]
    running = len(sent(link))
    link.cancel(calls[running])  # the node never sees it
    link.cancel(calls[0])
    link.receive(pack({"number": 2, "answer": {}}))
    expected = [("cancel", 1), ("request", running + 2), ("request", running + 3)]
    assert [(each["op"], each["number"]) for each in sent(link)] == expected


def test_only_a_completely_sent_call_may_have_run():
    link = link_to_release_0_2()
    calls = [link.start({"op": "publish"}) for _ in range(3)]
    link.on_sent(2 * calls[0].size - 1)
    link.close("")
    assert [type(each.error) for each in calls] == [ReplyLost, CallNotStarted, CallNotStarted]
