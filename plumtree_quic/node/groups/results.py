"""Warns if the last replica of a durable group stops with results that no keeper has.

Replicas keep results only in memory, so a publisher that was away offers those jobs again. A keeper
asks just one replica. The others cannot see that, and assume it while a likely keeper is running.
"""

import logging
from collections import Counter
from collections.abc import Callable, Iterator

import attrs

from plumtree_quic.driver.driver import Driver
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.groups import OUTBOX_PREFIX, Process
from plumtree_quic.messages.keepers import Offer
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.proto.groups.backlog import StreamState
from plumtree_quic.proto.groups.replica import Replica

logger = logging.getLogger("plumtree_quic")


@attrs.define(eq=False, repr=False)
class Results:
    """Maintains `StreamState.unsaved_count`. Call `check` every second, and when members change."""

    _driver: Driver
    _group: str
    _replica: Replica
    _has_named_keeper: Callable[[], bool]
    # As of the last check, the identities that could have asked another replica.
    _possible_askers: set[NodeId] = attrs.field(factory=set)

    def on_answered(self, offer: Offer) -> None:
        """Note that a keeper has asked for the results of some streams, or has them already."""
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
        """Forget the results that a keeper has probably received from another replica."""
        members = self._driver.members
        earlier_askers = self._possible_askers
        # Another instance may have adopted the outbox, or restarted with it under a new name.
        candidates = members if self._replica.peers else ()
        askers = {each.node_id.identity for each in candidates if each.state is MemberState.ALIVE}
        self._possible_askers = askers
        has_named_keeper = self._has_named_keeper()
        for (key, epoch), state, origin in self._unsaved():
            publisher = members.get(key)
            has_returned = publisher is not None and publisher.is_live and publisher.epoch > epoch
            if publisher is not None and publisher.epoch == epoch:
                state.is_stored |= OUTBOX_PREFIX + self._group in publisher.record.handlers
            may_have_asked = origin.identity in askers or origin.identity in earlier_askers
            if has_returned or has_named_keeper or may_have_asked:
                state.unsaved_count = 0

    def warn_if_last(self) -> None:
        """Log the jobs that will run again, unless a staying replica has their results."""
        if not all(peer.is_leaving for peer in self._replica.active_peers()):
            return
        self.check()
        counts: Counter[NodeId] = Counter()
        for stream, state, origin in self._unsaved():
            keepers = (
                self._driver.members.get(each[0]) for each in (stream, state.asked_by) if each
            )
            is_down = not any(each and each.state is MemberState.ALIVE for each in keepers)
            if state.is_stored and is_down:
                counts[origin] += state.unsaved_count
        if counts:
            (origin, _), *others = counts.most_common()
            logger.warning(
                "the last replica of group %r is stopping, and about %d finished jobs will run "
                "again, because their publisher is down and lacks the results (%s%s); stop "
                "replicas before publishers",
                *(
                    self._group,
                    counts.total(),
                    origin,
                    f" and {len(others)} more" if others else "",
                ),
                extra={"event": "group.results_unsaved", "count": counts.total()},
            )
