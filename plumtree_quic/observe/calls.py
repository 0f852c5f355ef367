"""Rate, errors and duration of handlers, subscribers and outgoing requests."""

from collections.abc import Iterable

import attrs

from plumtree_quic import structs
from plumtree_quic.observe.histogram import Histogram
from plumtree_quic.observe.measures import LATENCY_S

# Each name costs about 25 Prometheus series. Further names share OTHER, which is not a valid name.
MAX_SUBSCRIBER_NAMES = 100
MAX_HANDLER_NAMES = 256
OTHER = "(other)"

HANDLER_REASONS = ("error", "invalid", "unanswered")
SUBSCRIBER_REASONS = ("error", "invalid")


@structs.define
class CallStats:
    """The calls of one handler or subscriber, or the requests to one handler name.

    Attributes:
        failed: the failed calls, by reason. Empty if this node cannot see the calls.
        latency: the seconds that each finished call took.
        last_error: the type of the last exception. Its text could quote a payload.
        backlog: the requests or messages that are waiting for a call. Set only in snapshots.
    """

    failed: dict[str, int]
    latency: Histogram = attrs.field(factory=lambda: Histogram(LATENCY_S))
    retries: int = 0
    dead_letters: int = 0
    last_error: str = ""
    backlog: int = 0

    @classmethod
    def zero(cls, reasons: Iterable[str]) -> "CallStats":
        """Start every reason at 0, because Prometheus misses the first increase of a new series."""
        return cls(dict.fromkeys(reasons, 0))

    def record_failure(self, reason: str, error: BaseException) -> None:
        """Count a call that raised."""
        self.failed[reason] += 1
        self.last_error = type(error).__name__

    def add(self, other: "CallStats") -> None:
        """Add the counts of another handler or subscriber."""
        for reason, count in other.failed.items():
            self.failed[reason] += count
        for index, count in enumerate(other.latency.counts):
            self.latency.counts[index] += count
        self.latency.total += other.latency.total
        self.retries += other.retries
        self.dead_letters += other.dead_letters
        self.backlog += other.backlog
        self.last_error = other.last_error or self.last_error

    def snapshot(self, backlog: int = 0) -> "CallStats":
        """Return a copy that later calls do not change."""
        latency = attrs.evolve(self.latency, counts=list(self.latency.counts))
        return attrs.evolve(self, failed=dict(self.failed), latency=latency, backlog=backlog)
