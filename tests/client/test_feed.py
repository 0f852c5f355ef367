"""What a client keeps of a subscription for a program that is slow."""

from types import SimpleNamespace

from plumtree_quic.api.subscribe import SubscribeOptions
from plumtree_quic.client.feed import Feed


def messages(count):
    return [SimpleNamespace(payload=b"x")] * count


def test_a_gap_is_no_dropped_message():
    wanted = SubscribeOptions.parse(
        topic=None, own=False, order="unordered", since=None, ack="auto", name="n", buffer=2
    )
    feed = Feed(wanted, reports_gaps=True)
    feed.put(messages(3))  # all are dropped for a gap
    feed.put(messages(2))  # the gap and one message fill the buffer
    assert feed.dropped == 5
