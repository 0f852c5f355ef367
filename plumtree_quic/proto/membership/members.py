"""The member table: each member's latest record, state and rank.

A member's rank is (epoch, incarnation), and never decreases. Within a rank, the state moves from
ALIVE to SUSPECT to DEAD, and LEFT is final for the epoch. "Live" means ALIVE or SUSPECT.

Members that are dead or have left remain as tombstones until their latest record expires. By then
any record from that epoch would be rejected as expired, so replaying it cannot revive the member.
"""

from collections.abc import Callable, Iterator

import attrs

from plumtree_quic import structs
from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.messages.broadcast import BUCKETS, HASH_BYTES
from plumtree_quic.messages.membership import MemberEntry
from plumtree_quic.messages.signed import MemberState, Record, StateUpdate
from plumtree_quic.proto.membership.directory import InitialMembers, entry_bytes, new_bucket_hasher
from plumtree_quic.proto.membership.instances import InstanceLimiter

MAX_MEMBERS = 10_000
# Records with an epoch further in the future than this are rejected.
MAX_EPOCH_SKEW_MS = 24 * 3600 * 1000
# The largest accepted jump in incarnation. An honest member raises its incarnation by one, or to
# just above the value that a peer reports for it.
MAX_INCARNATION_STEP = 1 << 16
# Rejection reasons that can indicate a misbehaving peer.
KEY_COLLISION = "member key collision"
INCARNATION_JUMP = "incarnation jump too large"
_EMPTY_HASH = new_bucket_hasher().digest()

_ALIVE = MemberState.ALIVE
_SUSPECT = MemberState.SUSPECT
_DEAD = MemberState.DEAD
_LEFT = MemberState.LEFT


@structs.define(eq=False)
class MemberInfo:
    """What this node knows about one member. Only `MemberTable` changes rank, record and state.

    Attributes:
        record: the latest record. A state update can raise the member's rank above the record's.
        reported_state: the state last reported to the application, or None if never reported.
        self_update: the latest update signed by the member itself (ALIVE or LEFT).
        relayed_rank: the rank of the latest `self_update` that this node relayed.
        needs_offer: the record has changed, and the neighbors have yet to be told to fetch it.
        votes: SUSPECT votes at the current rank, by signer, in arrival order.
    """

    key: MemberKey
    record: Record
    epoch: int
    incarnation: int
    state: MemberState
    reported_state: MemberState | None = None
    self_update: StateUpdate | None = None
    relayed_rank: tuple[int, int] = (0, -1)
    needs_offer: bool = False
    votes: dict[MemberKey, StateUpdate] = attrs.field(factory=dict)

    @property
    def node_id(self) -> NodeId:
        """The member's node ID."""
        return self.record.node_id

    @property
    def is_live(self) -> bool:
        """Whether the member is alive or suspect."""
        return self.state in (_ALIVE, _SUSPECT)

    @property
    def rank(self) -> tuple[int, int]:
        """(epoch, incarnation). A higher rank is newer."""
        return (self.epoch, self.incarnation)


class MemberTable:
    """All members known to a node, including itself.

    Args:
        wall_ms: the wall clock in Unix milliseconds, used only for validity checks.
        directory: in simulations, members that are alive from the start. All nodes share it, and
            `get` copies a member into the table on first access.
        max_instances: how many processes may share one identity.
    """

    def __init__(
        self,
        local_record: Record,
        wall_ms: Callable[[], int],
        directory: InitialMembers | None = None,
        *,
        max_instances: int = MAX_MEMBERS,
    ) -> None:
        self._wall_ms = wall_ms
        self.local_key = member_key(local_record.node_id)
        self._members: dict[MemberKey, MemberInfo] = {}
        self._shared_records: dict[MemberKey, Record] = {}
        self._shared_buckets: tuple[tuple[MemberKey, ...], ...] = ((),) * BUCKETS
        self._hashes: list[bytes | None] = [_EMPTY_HASH] * BUCKETS
        self._instances = InstanceLimiter(max_instances)
        if directory is not None:
            self._shared_records = directory.records
            self._shared_buckets = directory.buckets
            self._hashes = list(directory.hashes)
            for record in directory.instance_records:
                key = member_key(record.node_id)
                self._instances.update(record.node_id, key, record.epoch, is_live=True)
        self._concatenated_hashes: bytes | None = None
        # Members of the shared directory that have been removed from this table.
        self._removed_shared_keys: dict[MemberKey, None] = {}
        self._buckets: dict[int, dict[MemberKey, MemberInfo]] = {}
        self._count = self._live_count = len(self._shared_records) - (
            self.local_key in self._shared_records
        )
        self._tombstones: dict[MemberKey, None] = {}
        self.local_member = MemberInfo(
            self.local_key, local_record, *local_record.rank, _ALIVE, reported_state=_ALIVE
        )
        self._insert(self.local_member)

    # --- queries --------------------------------------------------------------------------------

    @property
    def local_record(self) -> Record:
        """This node's latest record."""
        return self.local_member.record

    def get(self, key: MemberKey) -> MemberInfo | None:
        """Return the member with this key, or None."""
        member = self._members.get(key)
        if member is None and key in self._shared_records and key not in self._removed_shared_keys:
            member = self._members[key] = _initial_member(key, self._shared_records[key])
            self._buckets.setdefault(key[0], {})[key] = member
        return member

    def __iter__(self) -> Iterator[MemberInfo]:
        """Iterate over all members. Do not modify them: some may be temporary copies."""
        yield from self._members.values()
        for key, record in self._shared_records.items():
            if key not in self._members and key not in self._removed_shared_keys:
                yield _initial_member(key, record)

    def members(self) -> list[tuple[Record, MemberState]]:
        """Return this node and all members reported to the application, sorted by node ID.

        Each record is paired with the last reported state.
        """
        return sorted(
            (
                (member.record, member.reported_state)
                for member in self
                if member.reported_state is not None
            ),
            key=lambda pair: pair[0].node_id,
        )

    def alive_count(self) -> int:
        """Return the number of live members, including this node."""
        return self._live_count

    def known_count(self) -> int:
        """Return the number of alive, suspect and dead members, including this node."""
        return self._live_count + len(self.dead_keys())

    def dead_keys(self) -> list[MemberKey]:
        """Return the keys of the members that have been reported as dead."""
        return [key for key in self._tombstones if self._members[key].reported_state is _DEAD]

    def state_of(self, key: MemberKey) -> MemberState | None:
        """Return the member's state, or None if it is unknown."""
        member = self._members.get(key)
        if member is not None:
            return member.state
        return _ALIVE if self._shared_record(key) is not None else None

    def is_live(self, key: MemberKey) -> bool:
        """Whether `key` is an alive or suspect member."""
        return self.state_of(key) in (_ALIVE, _SUSPECT)

    def record_of(self, key: MemberKey) -> Record | None:
        """Return the member's latest record, or None if it is unknown."""
        member = self._members.get(key)
        return member.record if member is not None else self._shared_record(key)

    def _shared_record(self, key: MemberKey) -> Record | None:
        return None if key in self._removed_shared_keys else self._shared_records.get(key)

    def node_id_of(self, key: MemberKey) -> NodeId | None:
        """Return the member's node ID, or None if it is unknown."""
        member = self._members.get(key)
        record = member.record if member is not None else self._shared_record(key)
        return record.node_id if record is not None else None

    def is_expired(self, record: Record) -> bool:
        """Whether `record` is past its `valid_until`."""
        return record.valid_until <= self._wall_ms()

    def is_future_epoch(self, epoch: int) -> bool:
        """Whether `epoch` is too far in the future to be explained by clock skew."""
        return epoch > self._wall_ms() + MAX_EPOCH_SKEW_MS

    def has_capacity(self, record: Record) -> bool:
        """Whether `record` fits within its identity's instance limit."""
        node_id = record.node_id
        return self._instances.has_capacity(node_id, member_key(node_id), record.epoch)

    def excess_instance(self, node_id: NodeId) -> MemberInfo | None:
        """Return the live instance of this member's identity that exceeds the limit, if any."""
        key = self._instances.excess_live(node_id)
        return None if key is None else self.get(key)

    def local_record_ttl_s(self) -> float:
        """Return the seconds until this node's record expires."""
        return (self.local_record.valid_until - self._wall_ms()) / 1000.0

    # --- changes --------------------------------------------------------------------------------

    def rejection_reason(self, record: Record) -> str | None:
        """Return the reason to reject `record`, or None if it is acceptable."""
        if self.is_expired(record):
            return "record expired"
        if self.is_future_epoch(record.epoch):
            return "epoch more than 24 h ahead"
        if not self.has_capacity(record):
            return "too many instances of its identity"
        member = self.get(member_key(record.node_id))
        if member is None:
            is_full = self._count >= MAX_MEMBERS and not self._tombstones
            return "table full" if is_full else None
        if member.record.node_id != record.node_id:
            return KEY_COLLISION
        incarnation_step = record.incarnation - member.incarnation
        if member.epoch == record.epoch and incarnation_step > MAX_INCARNATION_STEP:
            return INCARNATION_JUMP
        return None

    def add(self, record: Record) -> MemberInfo:
        """Add a new member as alive. The record must have passed `rejection_reason`."""
        if self._count >= MAX_MEMBERS:
            self.remove(next(iter(self._tombstones)))  # Evict the oldest tombstone.
        key = member_key(record.node_id)
        member = MemberInfo(key, record, record.epoch, record.incarnation, _ALIVE)
        self._insert(member)
        return member

    def replace_record(self, member: MemberInfo, record: Record) -> None:
        """Replace a member's record with a newer one, raising its rank if necessary."""
        member.record = record
        if record.rank > member.rank:
            self.raise_rank(member, record.epoch, record.incarnation)

    def raise_rank(self, member: MemberInfo, epoch: int, incarnation: int) -> None:
        """Raise a member's rank, which invalidates all votes against it."""
        member.epoch = epoch
        member.incarnation = incarnation
        member.votes.clear()
        self._track_instance(member)
        self._invalidate_hash(member.key)

    def set_state(self, member: MemberInfo, state: MemberState) -> None:
        """Set a member's state."""
        previous = member.state
        member.state = state
        self._live_count += (state in (_ALIVE, _SUSPECT)) - (previous in (_ALIVE, _SUSPECT))
        if state in (_DEAD, _LEFT):
            self._tombstones[member.key] = None
        else:
            self._tombstones.pop(member.key, None)
        self._track_instance(member)
        self._invalidate_hash(member.key)

    def remove(self, key: MemberKey) -> None:
        """Remove a tombstone."""
        del self._tombstones[key]
        self._instances.remove(key)
        del self._members[key]
        del self._buckets[key[0]][key]
        if key in self._shared_records:
            self._removed_shared_keys[key] = None
        self._count -= 1
        self._invalidate_hash(key)

    def expire(self) -> None:
        """Remove the tombstones whose record has expired."""
        for key in list(self._tombstones):
            if self.is_expired(self._members[key].record):
                self.remove(key)

    def _insert(self, member: MemberInfo) -> None:
        self._members[member.key] = member
        self._buckets.setdefault(member.key[0], {})[member.key] = member
        self._count += 1
        self._live_count += 1
        self._track_instance(member)
        self._invalidate_hash(member.key)

    def _track_instance(self, member: MemberInfo) -> None:
        # Count this node under epoch 0, which sorts first, so that it never evicts itself.
        epoch = 0 if member is self.local_member else member.epoch
        self._instances.update(member.node_id, member.key, epoch, is_live=member.is_live)
        excess = self._instances.excess_departed(member.node_id)
        if excess is not None:
            self.remove(excess)

    def _invalidate_hash(self, key: MemberKey) -> None:
        self._hashes[key[0]] = None
        self._concatenated_hashes = None

    # --- hashes and entries for push-pull (anti-entropy) ------------------------------------------

    def bucket_hashes(self) -> bytes:
        """Return the concatenated 8-byte hashes of the live members in each bucket.

        A member's bucket is the first byte of its key. Tombstones are excluded because new nodes
        never learn about them.
        """
        if self._concatenated_hashes is None:
            self._concatenated_hashes = b"".join(
                [cached or self._hash_bucket(bucket) for bucket, cached in enumerate(self._hashes)]
            )
        return self._concatenated_hashes

    def _hash_bucket(self, bucket: int) -> bytes:
        digest = new_bucket_hasher()
        for member in self._bucket_members(bucket):
            if member.is_live:
                digest.update(entry_bytes(member.key, *member.rank, member.state))
        self._hashes[bucket] = result = digest.digest()
        return result

    def _bucket_members(self, bucket: int) -> list[MemberInfo]:
        """Return a bucket's members sorted by key. Some may be temporary copies."""
        own = self._buckets.get(bucket, {})
        shared_keys = self._shared_buckets[bucket]
        keys = sorted({*own, *(key for key in shared_keys if key not in self._removed_shared_keys)})
        return [
            own[key] if key in own else _initial_member(key, self._shared_records[key])
            for key in keys
        ]

    def differing_buckets(self, hashes: bytes) -> tuple[int, ...]:
        """Return the buckets whose hash differs from the one in `hashes`."""
        own_hashes = self.bucket_hashes()
        if own_hashes == hashes:
            return ()
        return tuple(
            bucket
            for bucket in range(BUCKETS)
            if own_hashes[bucket * HASH_BYTES : (bucket + 1) * HASH_BYTES]
            != hashes[bucket * HASH_BYTES : (bucket + 1) * HASH_BYTES]
        )

    def entries(self, bucket: int) -> list[MemberEntry]:
        """Return a bucket's entries, including tombstones, sorted by key."""
        return [
            MemberEntry(member.key, *member.rank, member.state)
            for member in self._bucket_members(bucket)
        ]


def _initial_member(key: MemberKey, record: Record) -> MemberInfo:
    member = MemberInfo(
        key, record, record.epoch, record.incarnation, _ALIVE, reported_state=_ALIVE
    )
    # Every other node already knows this member, so there is nothing to relay.
    member.relayed_rank = member.rank
    return member
