"""Remembers across a restart which streams still lacked their announced end.

The next process fetches those messages, or counts them as lost if they have expired meanwhile. The
records are saved among the store's outbox values. They are claims, and move no position.
"""

import struct
from collections.abc import Mapping

import attrs

from plumtree_quic.ids import MemberKey
from plumtree_quic.store.contract import MessageStore, StreamKey

_PREFIX = "gap end "  # part of the stored format
_RECORD_FORMAT = struct.Struct(">16sQQ")  # origin, epoch, last sequence number


@attrs.define(eq=False, repr=False)
class AwaitedEnds:
    """The saved ends of streams.

    Attributes:
        saved: the last announced message of each stream that has a record.
    """

    _store: MessageStore | None
    saved: dict[StreamKey, int] = attrs.field(factory=dict)

    def restore(self, values: Mapping[str, bytes]) -> dict[str, bytes]:
        """Load this class's outbox values, and return the others."""
        for name, data in values.items():
            if name.startswith(_PREFIX) and len(data) == _RECORD_FORMAT.size:
                origin, epoch, last = _RECORD_FORMAT.unpack(data)
                self.saved[MemberKey(origin), epoch] = last
        return {name: data for name, data in values.items() if not name.startswith(_PREFIX)}

    def save(self, ends: dict[StreamKey, int]) -> None:
        """Replace the records with `ends`."""
        if self._store is None:
            return
        for stream in sorted(self.saved.keys() - ends.keys()):
            self._store.forget_outbox_value(_name_of(stream))
        for stream, last in sorted(ends.items() - self.saved.items()):
            self._store.put_outbox_value(_name_of(stream), _RECORD_FORMAT.pack(*stream, last))
        self.saved = ends


def _name_of(stream: StreamKey) -> str:
    origin, epoch = stream
    return f"{_PREFIX}{epoch:016x} {origin.hex()}"
