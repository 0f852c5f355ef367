"""Remembers which gaps a node has reported, so that it does not repeat them after a restart.

The records are saved among the store's outbox values. A record that is missing or corrupt only
causes another report.
"""

import struct
from collections.abc import Mapping

import attrs

from plumtree_quic.proto.broadcast.streams import Stream
from plumtree_quic.proto.effects import Missed
from plumtree_quic.store.contract import MessageStore, StreamKey

# The losses that each process would find again. Their positions come from verified bundles.
RECURRING_REASONS = ("tree_ids_missed", "order_gaps", "bundles_expired")
# Beyond this, the records of the oldest epochs are deleted. Not tuned.
MAX_RECORDS = 1_024

_PREFIX = "gap "
_SEQ_FORMAT = struct.Struct(">Q")


def _name_of(reason: str, stream: StreamKey) -> str:
    origin, epoch = stream
    return f"{_PREFIX}{epoch:016x} {origin.hex()} {reason}"


@attrs.define(eq=False, repr=False)
class ReportedGaps:
    """The highest sequence number that needs no further report, for each stream and reason."""

    _store: MessageStore | None
    _restored: dict[str, int] = attrs.field(factory=dict)
    _saved: dict[str, int] = attrs.field(factory=dict)
    _unsaved: dict[str, int] = attrs.field(factory=dict)

    def restore(self, values: Mapping[str, bytes]) -> dict[str, bytes]:
        """Load this class's outbox values, and return the others."""
        for name, data in values.items():
            if name.startswith(_PREFIX):
                is_intact = len(data) == _SEQ_FORMAT.size
                self._restored[name] = _SEQ_FORMAT.unpack(data)[0] if is_intact else 0
        self._saved = dict(self._restored)
        return {name: data for name, data in values.items() if name not in self._restored}

    def settle(self, streams: Mapping[StreamKey, Stream]) -> None:
        """Keep the recovered streams' old gaps from being counted again."""
        for key, stream in streams.items():
            stream.settled_through = self._restored.get(_name_of("tree_ids_missed", key), 0)

    def covers(self, missed: Missed) -> bool:
        """Whether an earlier process has reported these messages."""
        return 0 < missed.last <= self._restored.get(_name_of(missed.reason, missed.stream), 0)

    def add(self, reason: str, stream: StreamKey, last: int) -> None:
        """Note a gap for the next `save`."""
        name = _name_of(reason, stream)
        is_new = last > self._unsaved.get(name, self._saved.get(name, 0))
        if is_new and reason in RECURRING_REASONS and len(self._unsaved) < MAX_RECORDS:
            self._unsaved[name] = last

    def save(self, streams: Mapping[StreamKey, Stream]) -> None:
        """Write what has changed. Call this only when every counted gap has been reported."""
        if self._store is None:
            return
        # This includes the gaps that predate the join, which only this process can recognize.
        for key, stream in streams.items():
            if stream.settled_through and not stream.seen.covers(1, stream.settled_through):
                self.add("tree_ids_missed", key, stream.settled_through)
        if not self._unsaved:
            return
        records = dict(sorted((self._saved | self._unsaved).items())[-MAX_RECORDS:])
        for name, seq in sorted(records.items() - self._saved.items()):
            self._store.put_outbox_value(name, _SEQ_FORMAT.pack(seq))
        for name in sorted(self._saved.keys() - records.keys()):
            self._store.forget_outbox_value(name)
        self._saved = records
        self._unsaved = {}
