"""Remembers enough about past epochs for a FIFO subscription to tell whether it has missed any.

A publisher with a store starts each epoch by naming the last message of the previous one, however
long ago that was. The core forgets a departed origin within minutes, and a node that joined after
that has never heard of it. One record per origin therefore outlives the core's state, and is saved
among the store's outbox values. The origin's earlier epochs are kept in memory too, because a peer
with a longer retention offers them again whenever the origin returns.

A node waits for an epoch that began before its first join only if it has seen that epoch running,
or a peer knows of its messages. Without a store, every start is a first join. The time of the join
is unknown if the store has no record of it. After a long outage, a gap can then include messages
that predate the node.
"""

import logging
import struct
from collections.abc import Mapping

import attrs

from plumtree_quic.ids import MemberKey
from plumtree_quic.store.contract import MessageStore

logger = logging.getLogger("plumtree_quic")

# Enough for every member of a large cluster, and for several times as many departed ones.
MAX_ORIGINS = 4_096
# The epochs that are remembered besides each origin's latest, in total. Not tuned.
MAX_EARLIER_EPOCHS = 4_096

_PREFIX = "epoch "
_JOINED = _PREFIX + "joined"
_JOINED_FORMAT = struct.Struct(">Q")
_RECORD_FORMAT = struct.Struct(">16sQQ")  # origin, epoch, last sequence number


@attrs.define(eq=False, repr=False)
class PastEpochs:
    """The latest past epoch of each origin, and the last message that this node saw in it."""

    _store: MessageStore | None
    # The epoch in which this node first joined, or 0 if that is unknown. An older epoch of another
    # node has a record if this node has ever seen it running.
    _joined_epoch: int = 0
    _saved_joined_epoch: int = 0
    # (epoch, last sequence number or 0) by origin, in the order of their last update.
    _records: dict[MemberKey, tuple[int, int]] = attrs.field(factory=dict)
    # The last sequence number by (origin, epoch), for epochs before the one in `_records`.
    _earlier: dict[tuple[MemberKey, int], int] = attrs.field(factory=dict)
    # `_earlier` may lack epochs up to this one, which were evicted or seen by an earlier process.
    _forgotten_through: int = 0
    # Corrupt values, which are deleted once the store has recorded that the join is unknown.
    _corrupt_names: set[str] = attrs.field(factory=set)

    def restore(self, values: Mapping[str, bytes], epoch: int, *, joined: bool) -> dict[str, bytes]:
        """Load this class's outbox values, and return the others. `epoch` is this node's own."""
        self._joined_epoch = 0 if joined else epoch
        self._forgotten_through = epoch
        for name, data in values.items():
            if name == _JOINED and len(data) == _JOINED_FORMAT.size:
                (self._joined_epoch,) = _JOINED_FORMAT.unpack(data)
                self._saved_joined_epoch = self._joined_epoch
            elif name.startswith(_PREFIX) and len(data) == _RECORD_FORMAT.size:
                origin, past_epoch, last = _RECORD_FORMAT.unpack(data)
                self._records[MemberKey(origin)] = past_epoch, last
            elif name.startswith(_PREFIX):
                self._corrupt_names.add(name)
        if self._corrupt_names:
            self._joined_epoch = 0
            logger.error(
                "the outbox's record of departed publishers is corrupt, so a FIFO subscription may "
                "report a gap for old messages; check the disk",
                extra={"event": "store.corrupt"},
            )
        self._records = dict(sorted(self._records.items(), key=lambda item: item[1]))
        return {name: data for name, data in values.items() if not name.startswith(_PREFIX)}

    @property
    def joined_ms(self) -> int:
        """When this node first joined, as a Unix time, or 0 if that is unknown."""
        return self._joined_epoch

    def seen_through(self, origin: MemberKey, epoch: int) -> int:
        """Return the last message that this node saw in an expired epoch, or 0."""
        past_epoch, last = self._records.get(origin, (0, 0))
        return last if past_epoch == epoch else self._earlier.get((origin, epoch), 0)

    def may_have_seen(self, origin: MemberKey, epoch: int) -> bool:
        """Whether an epoch's record may be gone, after a later one of its origin replaced it."""
        past_epoch, last = self._records.get(origin, (0, 0))
        is_replaced = last > 0 and epoch < past_epoch
        return (
            is_replaced
            and epoch <= self._forgotten_through
            and (origin, epoch) not in self._earlier
        )

    def predates_join(self, origin: MemberKey, epoch: int) -> bool:
        """Whether an epoch began before this node first joined, and was never seen running."""
        past_epoch, _ = self._records.get(origin, (0, 0))
        return epoch < self._joined_epoch and epoch != past_epoch

    def on_member(self, origin: MemberKey, epoch: int, local_epoch: int) -> None:
        """Record a live member. `local_epoch` decreases if this node corrects its clock."""
        self._limit_joined_epoch(local_epoch)
        while self._corrupt_names:
            self._forget(self._corrupt_names.pop())
        if epoch < self._joined_epoch:
            self.record(origin, epoch, 0)

    def record(self, origin: MemberKey, epoch: int, last: int) -> None:
        """Record the last message that this node saw in an epoch."""
        latest = self._records.get(origin, (0, 0))
        if epoch != latest[0]:
            self._record_earlier(origin, *min(latest, (epoch, last)))
        if (epoch, last) <= latest:
            return
        self._records.pop(origin, None)
        self._records[origin] = epoch, last
        self._save(_PREFIX + origin.hex(), _RECORD_FORMAT.pack(origin, epoch, last))
        if len(self._records) > MAX_ORIGINS:
            oldest = next(iter(self._records))
            # Without its record, the epoch would seem to predate the join, which could hide a gap.
            self._limit_joined_epoch(self._records.pop(oldest)[0])
            self._forget(_PREFIX + oldest.hex())

    def _record_earlier(self, origin: MemberKey, epoch: int, last: int) -> None:
        if last > self._earlier.get((origin, epoch), 0):
            self._earlier[origin, epoch] = last
        if len(self._earlier) > MAX_EARLIER_EPOCHS:
            oldest = next(iter(self._earlier))
            del self._earlier[oldest]
            self._forgotten_through = max(self._forgotten_through, oldest[1])

    def _limit_joined_epoch(self, epoch: int) -> None:
        self._joined_epoch = min(self._joined_epoch, epoch)
        if self._joined_epoch != self._saved_joined_epoch:
            self._saved_joined_epoch = self._joined_epoch
            self._save(_JOINED, _JOINED_FORMAT.pack(self._joined_epoch))

    def _save(self, name: str, data: bytes) -> None:
        self._corrupt_names.discard(name)
        if self._store is not None:
            self._store.put_outbox_value(name, data)

    def _forget(self, name: str) -> None:
        if self._store is not None:
            self._store.forget_outbox_value(name)
