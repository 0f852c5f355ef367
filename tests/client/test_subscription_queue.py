"""The client-side buffer of a subscription."""

from types import SimpleNamespace

from plumtree_quic.api.subscribe import SubscribeOptions
from plumtree_quic.client.subscription_queue import SubscriptionQueue


def messages(count):
    return [SimpleNamespace(payload=b"x")] * count


def test_gap_does_not_count_as_a_dropped_message():
    options = SubscribeOptions.parse(
        topic=None, own=False, order="unordered", since=None, ack="auto", name="n", buffer=2
    )
    feed = SubscriptionQueue(options, reports_gaps=True)
    feed.put(messages(3))  # overflow: all three are replaced by a gap
    feed.put(messages(2))  # the gap and one message fill the buffer
    assert feed.dropped == 5
