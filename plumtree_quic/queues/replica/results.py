"""Warns if the last replica of a durable group stops with results that no job store has.

Replicas keep results only in memory, so a publisher that was away offers those jobs again. A
job store asks just one replica. The others cannot see that, and assume it while the job store runs.

A replica counts only the jobs that it saw finish. With several replicas, it can miss undeclared
jobs, and those that finished before a crashed publisher was suspected. Replicas that stop together
each log the total.
"""

import logging
from collections import Counter
from collections.abc import Callable, Iterator

import attrs

from plumtree_quic.driver.driver import Driver
from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.messages.builtin_names import OUTBOX_PREFIX
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.job_stores import Offer
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.queues.protocol.replica.backlog import StreamState
from plumtree_quic.queues.protocol.replica.replica import Replica

logger = logging.getLogger("plumtree_quic")


@attrs.define(eq=False, repr=False)
class Results:
    """Maintains `StreamState.unsaved_count`. Call `check` every second, and when members change."""

    _driver: Driver
    _group: str
    _replica: Replica
    _has_keeper: Callable[[], bool]
    # For each job store, the other instances whose jobs it holds.
    _former_keys: dict[MemberKey, set[MemberKey]] = attrs.field(factory=dict)
    # As of the last check, the publishers whose job stores could have asked another replica.
    _served: set[MemberKey] = attrs.field(factory=set)

    def on_answered(self, caller: NodeId, offer: Offer) -> None:
        """Note that a job store has asked for the results of some streams, or has them already."""
        if former_ids := [each for each in offer.former_ids if each.identity == caller.identity]:
            self._former_keys[member_key(caller)] = set(map(member_key, former_ids))
        streams = [each.stream for each in offer.questions]
        streams += [stream for stream, _ in offer.done + offer.dropped]
        for stream in streams:
            if (state := self._replica.backlog.streams.get(stream)) is not None:
                state.unsaved_count = 0
                state.is_stored |= offer.has_store

    def _unsaved(self) -> Iterator[tuple[Process, StreamState, NodeId]]:
        for stream, state in self._replica.backlog.streams.items():
            if state.unsaved_count and state.origin is not None:
                yield stream, state, state.origin

    def check(self) -> None:
        """Forget the results that a job store has probably received from another replica."""
        members = self._driver.members
        self._former_keys = {key: ids for key, ids in self._former_keys.items() if members.get(key)}
        candidates = members if self._replica.peers else ()
        alive = {each.key for each in candidates if each.state is MemberState.ALIVE}
        served = alive.union(*(ids for key, ids in self._former_keys.items() if key in alive))
        recently_served = served | self._served
        self._served = served
        has_keeper = self._has_keeper()
        for (key, epoch), state, _ in self._unsaved():
            publisher = members.get(key)
            has_returned = publisher is not None and publisher.is_live and publisher.epoch > epoch
            if publisher is not None and publisher.epoch == epoch:
                state.is_stored |= publisher.record.has_handler(OUTBOX_PREFIX + self._group)
            if has_returned or has_keeper or key in recently_served:
                state.unsaved_count = 0

    def warn_if_last(self) -> None:
        """Log the jobs that will run again, unless a staying replica has their results."""
        if not all(peer.is_leaving for peer in self._replica.active_peers()):
            return
        self.check()
        members = self._driver.members
        counts: Counter[NodeId] = Counter()
        for stream, state, origin in self._unsaved():
            job_stores = (members.get(each[0]) for each in (stream, state.asked_by) if each)
            is_down = not any(each and each.state is MemberState.ALIVE for each in job_stores)
            if state.is_stored and is_down:
                counts[origin] += state.unsaved_count
        if counts:
            (origin, _), *others = counts.most_common()
            publishers = f"{origin} and {len(others)} more" if others else origin
            logger.warning(
                "the last replica of group %r is stopping, and about %d finished jobs will run "
                "again, because their publisher is down and lacks the results (%s); stop replicas "
                "before keepers, and before publishers that have a store on disk",
                *(self._group, counts.total(), publishers),
                extra={"event": "group.results_unsaved", "count": counts.total()},
            )
