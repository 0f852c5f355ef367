"""Tells a group which messages have yet to reach its backlog."""

import time
from collections.abc import Callable, Sequence

from plumtree_quic import structs
from plumtree_quic.driver.driver import Driver
from plumtree_quic.driver.streams import Streams
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.signed import MemberState, Range
from plumtree_quic.queues.protocol.replica.members import InTransit


@structs.frozen
class GroupArrivals:
    """Implements `Arrivals`. For `awaits_chunks`, see `Delivery`."""

    _driver: Driver
    _streams: Streams
    _in_transit: Callable[[], list[InTransit]]
    _awaits_chunks: Callable[[Process, int, bool], bool]

    def horizon(self) -> Sequence[tuple[Process, int]]:
        """See `Arrivals`."""
        last_seen = [(key, seq) for key, seq in self._streams.last_seen().items() if seq]
        return sorted(last_seen, key=lambda item: -item[0][1])

    def is_missing(self, stream: Process, seq: int) -> bool:
        """See `Arrivals`."""
        return self._streams.is_missing(stream, seq, time.monotonic())

    def ranges_in_transit(self, stream: Process, seq: int) -> Sequence[Range]:
        """See `Arrivals`."""
        if self._streams.is_uncommitted(stream, (1, seq)):
            return [(1, seq)]
        awaited = filter(self._is_awaited, self._up_to(stream, seq))
        # A large message is received once its first number is.
        return sorted(
            (each.first, each.first if each.is_incomplete else min(each.last, seq))
            for each in awaited
        )

    def incomplete(self) -> Sequence[tuple[Process, int]]:
        """See `Arrivals`."""
        large = (each for each in self._in_transit() if each.is_incomplete)
        return [(each.stream, each.first) for each in filter(self._is_awaited, large)]

    def _is_awaited(self, message: InTransit) -> bool:
        # Once its publisher has ended, an incomplete message may never complete.
        return not message.is_incomplete or self._awaits_chunks(
            message.stream, message.first, self._may_be_running(message.stream)
        )

    def is_receiving(self, stream: Process, seq: int) -> bool:
        """See `Arrivals`."""
        return any(
            each.is_incomplete
            and self._awaits_chunks(stream, each.first, False)
            and not self._is_fetchable(each)
            for each in self._up_to(stream, seq)
        )

    def in_transit(self) -> list[InTransit]:
        """Return the messages in transit, with `is_fetchable` set."""
        return [each._replace(is_fetchable=self._is_fetchable(each)) for each in self._in_transit()]

    def _is_fetchable(self, message: InTransit) -> bool:
        if not (message.is_incomplete and self._is_live(message.stream)):
            return False
        return self._streams.retained(message.stream).covers(message.first, message.first)

    def _up_to(self, stream: Process, seq: int) -> list[InTransit]:
        return [each for each in self._in_transit() if each.stream == stream and each.first <= seq]

    def _is_live(self, stream: Process) -> bool:
        publisher = self._driver.members.get(stream[0])
        return publisher is not None and publisher.is_live and publisher.epoch == stream[1]

    def _may_be_running(self, stream: Process) -> bool:
        """A publisher that was declared dead may only be paused or cut off."""
        publisher = self._driver.members.get(stream[0])
        if publisher is None or publisher.epoch != stream[1]:
            return False
        return publisher.state is not MemberState.LEFT
