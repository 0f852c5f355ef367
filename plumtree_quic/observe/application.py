"""Snapshots of the application's handlers and subscribers, for the live page."""

from typing import Literal

import attrs

from plumtree_quic.observe.histogram import Histogram
from plumtree_quic.observe.measures import LATENCY_S


@attrs.define
class HandlerStats:
    """One RPC handler's counters since it was registered.

    Attributes:
        latency: seconds from a request's arrival until the handler finished, including queuing.
        errors: calls that raised or returned an invalid reply.
        unanswered: requests that timed out, were canceled, or were rejected for lack of capacity.
        queued: the requests that are waiting for a concurrency slot. Set only in snapshots.
    """

    latency: Histogram = attrs.field(factory=lambda: Histogram(LATENCY_S))
    errors: int = 0
    unanswered: int = 0
    queued: int = 0

    def snapshot(self, queued: int) -> "HandlerStats":
        """Return a copy that later calls do not change."""
        latency = attrs.evolve(self.latency, counts=list(self.latency.counts))
        return attrs.evolve(self, latency=latency, queued=queued)


@attrs.frozen
class SubscriberStats:
    """The current state of one subscription.

    Attributes:
        kind: what reads it: a `Node.subscriber` callback, an `async for` loop or a local client.
        function: the callback's qualified name, or "".
        durable_name: the name of a durable subscription, or "".
        backlog: the unprocessed messages in this node's memory. A client's own buffer is unknown.
        unread_in_store: stored messages that it has yet to read, on any topic.
        dropped: the messages dropped because its buffer was full.
    """

    kind: Literal["callback", "iterator", "client"]
    function: str
    durable_name: str
    patterns: tuple[str, ...]
    backlog: int
    unread_in_store: int
    dropped: int


DROP_REASONS = ("overflow", "poison", "abandoned")


@attrs.frozen
class GroupStats:
    """One queue group, as this replica sees it.

    Attributes:
        backlog, oldest_s: the messages that no replica has handled, and the age of the oldest.
        handled, taken_over: the messages handled here, and those of them whose owner had failed.
        dropped: the messages that were given up, by reason.
    """

    name: str
    replicas: int
    backlog: int
    oldest_s: float
    handled: int
    taken_over: int
    dropped: dict[str, int]


REFUSAL_REASONS = ("malformed", "ahead", "full", "invalid")


@attrs.frozen
class MapStats:
    """One shared map, without its keys and values.

    Attributes:
        writers: the live members that have the map and may change it, including this node.
        last_comparison_s: the time since the last complete comparison with a writer.
        repaired: the entries that comparisons have supplied.
        refused: the entries that were not applied or not shown to a watcher, by reason.
    """

    name: str
    keys: int
    bytes: int
    is_ready: bool
    writers: int
    last_comparison_s: float
    repaired: int
    refused: dict[str, int]
