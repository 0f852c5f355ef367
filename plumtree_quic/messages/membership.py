"""Frames of SWIM: probes, state updates and the push-pull exchange of member tables."""

from plumtree_quic import structs
from plumtree_quic.ids import MemberKey
from plumtree_quic.messages.signed import MemberState, Record, StateUpdate


@structs.frozen
class StateUpdates:
    """A batch of state updates, each of which is validated separately."""

    updates: tuple[StateUpdate, ...]


@structs.frozen
class BucketHashes:
    """Starts a push-pull: hashes of the sender's member table, bucketed by member key.

    The receiver replies with MemberEntries for the buckets that differ.
    """

    hashes: bytes


@structs.frozen
class MemberEntry:
    """An unsigned summary of one member, used only to decide which records to fetch."""

    key: MemberKey
    epoch: int
    incarnation: int
    state: MemberState


@structs.frozen
class MemberEntries:
    """The sender's entries in `buckets`. If `wants_reply` is set, the receiver sends its own too.

    For entries that are newer than its own, the receiver fetches the records with RecordsRequest.
    """

    buckets: tuple[int, ...]
    entries: tuple[MemberEntry, ...]
    wants_reply: bool


@structs.frozen
class RecordsRequest:
    """Requests the latest records and state updates of these members."""

    keys: tuple[MemberKey, ...]


@structs.frozen
class Records:
    """The requested records and state updates. The receiver verifies each one before use.

    A node that is too busy to keep the link redirects the peer: `busy_addresses` then lists the
    addresses of other members to try instead.
    """

    records: tuple[Record, ...]
    updates: tuple[StateUpdate, ...] = ()
    busy_addresses: tuple[str, ...] = ()


@structs.frozen
class Ping:
    """A SWIM probe with piggybacked `updates`.

    The receiver replies immediately with an Ack that echoes the 8-byte `nonce`. If that Ack would
    carry no updates, the receiver sends only an immediate QUIC acknowledgment instead.
    """

    nonce: bytes
    updates: tuple[StateUpdate, ...] = ()


@structs.frozen
class Ack:
    """The reply to a Ping. It proves that the peer was alive after the Ping was sent."""

    nonce: bytes
    updates: tuple[StateUpdate, ...] = ()
