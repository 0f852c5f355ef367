"""Remembers the jobs that a replica has left to job stores. history.py decides which."""

import logging
from collections.abc import Iterable
from math import inf

import attrs

from plumtree_quic import structs
from plumtree_quic.driver.driver import Driver
from plumtree_quic.ids import MemberKey, NodeId, instance_from_address
from plumtree_quic.messages.builtin_names import OUTBOX_PREFIX
from plumtree_quic.messages.groups import Positions, Process
from plumtree_quic.messages.signed import Range
from plumtree_quic.queues.protocol.replica.backlog import Backlog
from plumtree_quic.queues.protocol.replica.barriers import BARRIER_TIMEOUT_S
from plumtree_quic.queues.protocol.replica.sets import SeqSets

logger = logging.getLogger("plumtree_quic")

# Long enough for a publisher to restart, or for a sibling to adopt its outbox.
WARNING_DELAY_S = 30.0
# For each identity, which can make up any number of instance names. The oldest is forgotten.
MAX_PUBLISHERS = 1_024
# For each publisher. Further jobs are not counted.
MAX_RANGES = 1_024


@structs.define(eq=False)
class _Publisher:
    """One publisher's skipped jobs.

    Attributes:
        last: the last of them, which its new jobs must not overtake.
        returned_at: since when that barrier has applied.
        unexplained: those that were neither offered, reported as finished nor logged.
        news_at: when the last of them was skipped, or the publisher was first seen again.
    """

    node_id: NodeId
    last: tuple[Process, int] | None = None
    returned_at: float = inf
    unexplained: SeqSets[Process] = attrs.field(factory=SeqSets)
    is_truncated: bool = False
    has_returned: bool = False
    news_at: float = -inf


@attrs.define(eq=False, repr=False)
class SkippedJobs:
    """Call `check` every second, once the replica is ready."""

    _driver: Driver
    _group: str
    _publishers: dict[MemberKey, _Publisher] = attrs.field(factory=dict)
    _by_identity: dict[NodeId, dict[MemberKey, _Publisher]] = attrs.field(factory=dict)

    def add(
        self, origin: NodeId, stream: Process, last: int, jobs: Iterable[Range], now: float
    ) -> None:
        """Note the jobs of a bundle that ends at `last`."""
        key = stream[0]
        instances = self._by_identity.setdefault(origin.identity, {})
        publisher = instances[key] = self._publishers.setdefault(key, _Publisher(origin))
        if len(instances) > MAX_PUBLISHERS:
            self._forget(next(iter(instances)))
        publisher.last = max((stream, last), publisher.last or (stream, last))
        publisher.news_at = now
        if sum(map(len, publisher.unexplained.values())) < MAX_RANGES:
            publisher.unexplained.add(stream, jobs)
        else:
            publisher.is_truncated = True

    def _forget(self, key: MemberKey) -> None:
        identity = self._publishers.pop(key).node_id.identity
        del self._by_identity[identity][key]
        if not self._by_identity[identity]:
            del self._by_identity[identity]

    def _is_live(self, key: MemberKey) -> bool:
        member = self._driver.members.get(key)
        return member is not None and member.is_live

    # --- order ------------------------------------------------------------------------------------

    def needs_barrier(self, key: MemberKey) -> bool:
        """Whether a publisher has returned, and its new jobs could overtake skipped ones."""
        publisher = self._publishers.get(key)
        return publisher is not None and publisher.last is not None and self._is_live(key)

    def barriers(self, backlog: Backlog, now: float) -> Positions:
        """Stand in for a returning publisher's barriers, since its gossip can precede its call."""
        positions = []
        for key, publisher in self._publishers.items():
            if publisher.last is None or not self._is_live(key):
                continue
            stream, last = publisher.last
            publisher.returned_at = min(publisher.returned_at, now)
            is_overdue = now > publisher.returned_at + BARRIER_TIMEOUT_S
            if is_overdue or backlog.has_received(stream, last):
                publisher.last = None
                publisher.returned_at = inf
            else:
                positions.append((stream, last + 1))
        return tuple(positions)

    # --- the warning ------------------------------------------------------------------------------

    def check(self, backlog: Backlog, now: float) -> None:
        """Warn of the jobs that nobody accounts for, for one publisher per identity at a time."""
        warned = set()
        for key, publisher in list(self._publishers.items()):
            identity = publisher.node_id.identity
            if self._is_overdue(key, publisher, backlog, now) and identity not in warned:
                warned.add(identity)
                self._log(publisher)
                publisher.unexplained.clear()
                publisher.is_truncated = False
            is_passed = publisher.last is None or backlog.has_received(*publisher.last)
            if is_passed and not publisher.unexplained:
                self._forget(key)

    def _is_overdue(
        self, key: MemberKey, publisher: _Publisher, backlog: Backlog, now: float
    ) -> bool:
        """Remove the jobs that are accounted for. Return whether the rest have waited too long."""
        if not publisher.has_returned and self._is_live(key):
            publisher.has_returned = True
            publisher.news_at = now
        news_at = publisher.news_at
        for stream, seqs in list(publisher.unexplained.items()):
            if (state := backlog.streams.get(stream)) is not None:
                publisher.unexplained.remove(
                    stream, state.received.within(seqs.lowest, seqs.highest)
                )
                news_at = max(news_at, state.updated_at)  # a job store sends older jobs first
        return bool(publisher.unexplained) and now >= news_at + WARNING_DELAY_S

    def _has_adopter(self, publisher: NodeId) -> bool:
        """Whether another worker of the same host runs, which normally adopts unfinished jobs.

        It reports nothing for an empty outbox, and each reload of a web server leaves one behind.
        With instance="auto", the names of such workers differ only in the port.
        """
        host = publisher.rpartition("-")[0]
        return any(
            each.is_live
            and each.node_id != publisher
            and each.node_id.rpartition("-")[0] == host
            and each.node_id.instance in map(instance_from_address, each.record.addresses)
            and each.record.has_handler(OUTBOX_PREFIX + self._group)
            for each in self._driver.members
        )

    def _log(self, publisher: _Publisher) -> None:
        count = publisher.unexplained.size()
        logger.log(
            logging.INFO if self._has_adopter(publisher.node_id) else logging.WARNING,
            "group %r skipped %s%d jobs from %s, which has neither offered them again nor reported "
            "them as finished; any unfinished ones wait until it runs again with its store",
            *(self._group, "at least " if publisher.is_truncated else "", count, publisher.node_id),
            extra={"event": "group.left_to_publisher", "peer": publisher.node_id, "count": count},
        )
