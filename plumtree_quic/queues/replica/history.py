"""Separates a durable group's new work from gossiped history (rule 11 in replica.py).

Peers retain a job whether or not it is finished, and a new replica cannot tell. If the publisher
has declared the group, its outbox can, so the replica leaves the job to the job stores. Any other
job may have no job store left, and runs even if that repeats it. It first waits for keepers, if the
group has any: see held.py.
"""

import attrs

from plumtree_quic import wire
from plumtree_quic.driver.driver import Driver
from plumtree_quic.errors import WireError
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.signed import Bundle, Range
from plumtree_quic.pubsub.encryption import Matches
from plumtree_quic.queues.replica.skipped import SkippedJobs
from plumtree_quic.security.cert_cache import CLOCK_SKEW_MS
from plumtree_quic.wire.job_stores import declared_topics


@attrs.define(eq=False, repr=False)
class History:
    """For a replica that started at `started_ms`. `matches` selects the group's topics."""

    _driver: Driver
    _group: str
    _matches: Matches
    _is_durable: bool
    _started_ms: int
    _skipped: SkippedJobs
    _known: set[Process] = attrs.field(factory=set)

    def scan(self, now_ms: int) -> None:
        """Remember the members' processes, which restarts replace. Call this periodically."""
        if now_ms <= self._started_ms + CLOCK_SKEW_MS:
            self._known.update((each.key, each.epoch) for each in self._driver.members)

    def is_declared(self, bundle: Bundle) -> bool:
        """Whether an outbox on disk keeps all of a bundle's jobs for this replica's identity."""
        if not (self._is_durable and (declarations := wire.declarations_of(bundle))):
            return False
        declared = declared_topics(declarations, self._group, self._driver.node_id)
        wanted = {index for index, topic in enumerate(bundle.topics) if self._matches(topic)}
        return bool(wanted) and wanted <= declared

    def is_old(self, stream: Process, signed_at: int) -> bool:
        """Whether earlier replicas may have finished a bundle, and its publisher cannot tell."""
        if signed_at > self._started_ms + CLOCK_SKEW_MS:
            return False
        origin, epoch = stream
        publisher = self._driver.members.get(origin)
        if publisher is not None and publisher.is_live and publisher.epoch == epoch:
            return False  # it tells the first replicas what is finished (rule 8)
        # After a restart of all nodes, nobody knows the process, and its clock may have been ahead.
        is_known = stream in self._known or (publisher is not None and publisher.epoch <= epoch)
        return not (is_known and signed_at >= self._started_ms)

    def covers(self, bundle: Bundle) -> bool:
        """Whether a bundle has declared jobs that earlier replicas may have finished."""
        is_old = self.is_old((bundle.origin, bundle.epoch), bundle.signed_at)
        return is_old and self.is_declared(bundle)

    def skip(self, bundle: Bundle, origin: NodeId, now: float) -> bool:
        """Return whether a bundle from gossip is left to the job stores, and note it if so."""
        if not self.covers(bundle):
            return False
        stream = (bundle.origin, bundle.epoch)
        self._skipped.add(origin, stream, bundle.last, self._jobs_in(bundle), now)
        return True

    def _jobs_in(self, bundle: Bundle) -> list[Range]:
        if bundle.is_chunk:
            return [(bundle.chunk_range[0], bundle.chunk_range[0])]
        if all(map(self._matches, bundle.topics)):
            return [(bundle.first, bundle.last)]
        try:
            topics = enumerate(wire.topics_of(bundle), bundle.first)
        except WireError:
            return []  # its delivery reports this
        return [(seq, seq) for seq, topic in topics if self._matches(topic)]
