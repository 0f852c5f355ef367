"""Frame types of the node-to-node protocol. `wire` encodes and decodes them.

A link is one mutually authenticated QUIC connection between two nodes. The peer's certificate
identifies it, so **no frame has a sender field**. Each side opens one unidirectional stream per
lane (priority class) and keeps it open for the lifetime of the link::

    dialer                                    acceptor
      | ---- TLS 1.3, both certificates ------> |
      | ----- control: Hello -----------------> |   the link is up for the acceptor
      | <---- control: Hello ------------------ |   the link is up for the dialer
      | <==== lanes, DATAGRAM frames =========> |

In wire version 1.1, the acceptor sends its Hello first.

Broadcast (Plumtree, Leitao et al. 2007, with one tree per publishing node, called the origin)::

    A --- Gossip(bundle, hop) ---> B            eager push along the tree
    A --- IHave(first..last, hop) -> C          lazy push on all other links, batched
    C --- Graft(origin, ranges) ---> A          C requests missing messages and eager push
    A --- Repair(bundle, hop) -----> C          the retransmission, on the sync lane
    C --- Prune(origin) -----------> B          B sent a duplicate and must stop pushing
    A --- Chunk(bundle, hop) ------> B          part of a large message, at lowest priority
    A --- DigestHashes ------------> B          anti-entropy: 256 hashes of what A has seen
    B --- Digest(entries) ---------> A          what B holds in the buckets that differ

Membership (SWIM, Das et al. 2002; Lifeguard, Dadgar et al. 2018)::

    A ~~~ Ping(nonce, updates) ~~~~~~~~~~> B    a DATAGRAM, sent only on an idle link
    A <~~ Ack(nonce, updates) ~~~~~~~~~~~~ B
    A --- StateUpdates(suspect B) -------> all  no ack from B; its neighbors probe it too
    B --- StateUpdates(alive B, inc+1) --> all  B refutes

Every bundle, record and state update is signed, and carries a 16-byte ID of the signer's
certificate. A receiver that lacks the certificate requests it from the peer that sent the frame::

    A --- Gossip(bundle) --------> B            signed with a certificate unknown to B
    B --- CertificatesRequest ---> A            B buffers the bundle
    A --- Certificates ----------> B            B verifies the certificate, then the bundle

A `Record` holds a member's identity and addresses, is signed by that member, and is fetched on
demand over the sync lane. A `StateUpdate` is a short signed SWIM message, disseminated immediately.
A `MemberEntry` is an unsigned hint, used only to decide which records to fetch.

Sequence numbers start at 1. Ranges are inclusive ``(first, last)`` pairs. Wall-clock times and
epochs (a node's start time) are Unix timestamps in milliseconds.
"""

from collections.abc import Callable
from enum import IntEnum, IntFlag

import attrs

from plumtree_quic.ids import MemberKey, NodeId

__all__ = [
    "BUCKETS",
    "DATAGRAM_TYPES",
    "DIGEST_ROUND_MAX",
    "HASH_BYTES",
    "LANE_OF",
    "LINK_MESSAGES_MAX",
    "MIN_VERSION",
    "NODE_MESSAGES_MAX",
    "NO_EXTRAS",
    "UNCHUNKED",
    "Ack",
    "Announcement",
    "Behind",
    "BucketHashes",
    "Bundle",
    "Certificates",
    "CertificatesRequest",
    "Chunk",
    "Compression",
    "CoverageQuery",
    "CoverageReply",
    "Credit",
    "Digest",
    "DigestEntry",
    "DigestHashes",
    "Direct",
    "DirectKind",
    "Extras",
    "Feature",
    "Frame",
    "Goodbye",
    "Gossip",
    "Graft",
    "GraftEntry",
    "GraftRefused",
    "GraftRefusedReason",
    "Hello",
    "IHave",
    "Lane",
    "LinkWanted",
    "MemberEntries",
    "MemberEntry",
    "MemberState",
    "Piece",
    "Ping",
    "Prune",
    "Range",
    "Record",
    "Records",
    "RecordsRequest",
    "RejectReason",
    "Repair",
    "SignatureAlgorithm",
    "StateUpdate",
    "StateUpdates",
    "Undialable",
    "Versions",
    "chunk_span",
]

Range = tuple[int, int]
"""Inclusive sequence numbers ``(first, last)``, ``1 <= first <= last``."""


class Lane(IntEnum):
    """The unidirectional streams of a link, in priority order: lower numbers are sent first.

    Each stream starts with one byte, its lane number.
    """

    CONTROL = 0
    GRAFT = 1
    IHAVE = 2
    GOSSIP = 3
    SYNC = 4
    DIRECT = 5
    BULK = 6


class Compression(IntEnum):
    """How a bundle's body is compressed."""

    NONE = 0
    ZSTD = 1


class SignatureAlgorithm(IntEnum):
    """Signature algorithm. With NONE, `key_id` and `signature` are empty."""

    NONE = 0
    ECDSA_P256_SHA256 = 1
    ECDSA_P384_SHA384 = 2
    ED25519 = 3
    RSA_PSS_SHA256 = 4
    ECDSA_P521_SHA512 = 5
    """Not supported by release 0.1.0."""


class MemberState(IntEnum):
    """The SWIM state of a member."""

    # DEAD is a local decision and is never sent in a StateUpdate.
    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


# --- signed objects -------------------------------------------------------------------------------


@attrs.frozen
class Record:
    """A member's signed description of itself, which expires at `valid_until`.

    Receivers keep the newest record by (epoch, incarnation) and dial `addresses` when the overlay
    needs a link. They forward `raw` unchanged, so unknown fields survive.

    Attributes:
        minor: the member's highest minor version of wire version 1. Absent before 1.2.
        handlers: the names of the member's RPC handlers.
        policy_digest: a hash of the policy and CRLs that the member claims to use, or empty.
    """

    node_id: NodeId
    epoch: int
    incarnation: int
    addresses: tuple[str, ...]
    zone: str
    meta: bytes
    valid_until: int
    chain: tuple[bytes, ...]
    algorithm: SignatureAlgorithm
    key_id: bytes
    signed_at: int
    signature: bytes
    raw: bytes = attrs.field(repr=False)
    signed_span: tuple[int, int] = attrs.field(repr=False, eq=False)
    minor: int = 1
    handlers: tuple[str, ...] = attrs.field(default=(), repr=False)
    policy_digest: bytes = attrs.field(default=b"", repr=False)

    @property
    def instance(self) -> str:
        """The member's instance name, as in `StateUpdate` and `Bundle`."""
        return self.node_id.instance

    @property
    def is_legacy_compatible(self) -> bool:
        """Whether release 0.1.0 supports this member's ID and signature algorithm."""
        return self.node_id.is_plain and self.algorithm is not SignatureAlgorithm.ECDSA_P521_SHA512

    @property
    def signed_parts(self) -> tuple[bytes, bytes]:
        """The signed bytes, as (header, body)."""
        start, end = self.signed_span
        return self.raw[start:end], b""

    @property
    def rank(self) -> tuple[int, int]:
        """(epoch, incarnation). A newer record has a higher rank."""
        return (self.epoch, self.incarnation)


@attrs.frozen
class StateUpdate:
    """A signed claim about the state of member `subject` at (epoch, incarnation).

    ALIVE and LEFT must be signed by the subject. SUSPECT counts as one vote by the signer. A
    receiver applies a new update and forwards `raw` to the peers it has not received it from.

    `signer` is derived from the certificate's identity and `instance`, the signer's instance name.
    """

    subject: MemberKey
    epoch: int
    incarnation: int
    state: MemberState
    signer: MemberKey
    algorithm: SignatureAlgorithm
    key_id: bytes
    signed_at: int
    signature: bytes
    raw: bytes = attrs.field(repr=False)
    signed_span: tuple[int, int] = attrs.field(repr=False, eq=False)
    instance: str = ""

    @property
    def signed_parts(self) -> tuple[bytes, bytes]:
        """The signed bytes, as (header, body)."""
        start, end = self.signed_span
        return self.raw[start:end], b""


UNCHUNKED = (0, 1, 0)
"""The value of `Extras.chunk` for a bundle that is not a chunk of a large message."""


@attrs.frozen
class Extras:
    """The rarely used fields of a `Bundle`."""

    chunk: tuple[int, int, int] = UNCHUNKED
    previous: Range | None = None
    traces: bytes = b""
    instance: str = ""
    has_headers: bool = False


NO_EXTRAS = Extras()


@attrs.frozen(weakref_slot=False)
class Bundle:
    """A signed batch of messages from one origin: the unit of push, caching and repair.

    `raw` is the wire encoding, which relays forward unchanged. Its body starts at `body_offset` and
    holds messages `first` to `last` of (origin, epoch). Only subscribers need to decode it.

    Caches hold many small bundles for a long time. To save memory, derived values are properties
    and rarely used fields are in `extras`.

    A message too large for one bundle is split into `chunk_count` chunks: bundles with consecutive
    sequence numbers and the same topic. The message takes the sequence number of its first chunk.
    `chunk_span` gives the byte range of each chunk.

    Attributes:
        uncompressed_bytes: the body size before compression, or 0 if it is not compressed.
    """

    origin: MemberKey
    epoch: int
    first: int
    count: int
    topics: tuple[str, ...]
    compression: Compression
    uncompressed_bytes: int
    algorithm: SignatureAlgorithm
    key_id: bytes
    signed_at: int
    raw: bytes = attrs.field(repr=False)
    extras: Extras = NO_EXTRAS

    @property
    def previous(self) -> Range | None:
        """The origin's previous (epoch, last sequence number), set in an epoch's first bundle.

        Ordered subscriptions use it to detect that the previous epoch is complete.
        """
        return self.extras.previous

    @property
    def traces(self) -> bytes:
        """The packed W3C trace contexts; see `wire.traces_of`."""
        return self.extras.traces

    @property
    def instance(self) -> str:
        """The origin's instance name, if any. `origin` is derived from it and the identity."""
        return self.extras.instance

    @property
    def has_headers(self) -> bool:
        """Whether any message has headers; `wire.headers_of` reads them from `raw`."""
        return self.extras.has_headers

    @property
    def chunk_index(self) -> int:
        """The zero-based index of this chunk within its message."""
        return self.extras.chunk[0]

    @property
    def chunk_count(self) -> int:
        """The number of chunks in the message, or 1 if this bundle is not a chunk."""
        return self.extras.chunk[1]

    @property
    def chunk_bytes(self) -> int:
        """The payload size of the whole message, or 0 if this bundle is not a chunk."""
        return self.extras.chunk[2]

    @property
    def _signature_offset(self) -> int:
        return 4 + int.from_bytes(self.raw[:2], "big")

    @property
    def body_offset(self) -> int:
        """The offset of the body in `raw`, after header and signature."""
        offset = self._signature_offset
        return offset + int.from_bytes(self.raw[offset - 2 : offset], "big")

    @property
    def body_bytes(self) -> int:
        """The uncompressed size of the body."""
        return self.uncompressed_bytes or len(self.raw) - self.body_offset

    @property
    def signature(self) -> bytes:
        """The origin's signature, or empty if signing is disabled."""
        return self.raw[self._signature_offset : self.body_offset]

    @property
    def last(self) -> int:
        """The sequence number of the bundle's last message."""
        return self.first + self.count - 1

    @property
    def is_chunk(self) -> bool:
        """Whether this is a chunk of a large message."""
        return self.extras.chunk[1] > 1

    @property
    def chunk_range(self) -> Range:
        """The sequence number range of all chunks of this message."""
        first = self.first - self.chunk_index
        return (first, first + self.chunk_count - 1)

    @property
    def signed_parts(self) -> tuple[bytes, bytes]:
        """The signed bytes, as (header, body)."""
        raw = self.raw
        return raw[2 : 2 + int.from_bytes(raw[:2], "big")], raw[self.body_offset :]

    def has_same_content(self, other: "Bundle") -> bool:
        """Whether header and body are equal. Ignores signatures, which can be randomized."""
        return self.raw == other.raw or self.signed_parts == other.signed_parts


Decode = Callable[[bytes], Bundle]
"""The type of `wire.parse_bundle`, injected into layers that do not import the codec."""


# Limits on partially received large messages, per link and per node.
LINK_MESSAGES_MAX = 3
NODE_MESSAGES_MAX = 4


def chunk_span(index: int, count: int, total: int) -> Range | None:
    """Return the half-open byte range of chunk `index`, for `total` bytes in `count` chunks.

    Return None if the split is invalid because the last chunk would be empty.
    """
    size = -(-total // count)
    first = index * size
    return (first, min(first + size, total)) if (count - 1) * size < total else None


# --- control lane -------------------------------------------------------------------------------


class Feature(IntFlag):
    """Feature flags advertised in Hello. Unknown bits are ignored."""

    UNSIGNED = 1
    """The node neither signs nor verifies. Both ends of a link must agree on this."""
    PIECES = 2
    """The node accepts large calls and replies, sent as `Piece` frames. Since version 1.2."""
    AUTHORIZATION = 8
    """The node understands `RejectReason.NOT_ALLOWED`. Since release 0.3.0."""
    GOAWAY = 16
    """The node acknowledges `DirectKind.GOAWAY`. Since release 0.3.0."""


@attrs.frozen
class Versions:
    """The wire versions that a node supports.

    Major versions are consecutive from `lowest`. `minors` holds the highest minor version of each.
    """

    lowest: int
    minors: tuple[int, ...]

    def common(self, other: "Versions") -> tuple[int, int] | None:
        """Return the highest common major version, with the older of the two minor versions."""
        highest = min(self.lowest + len(self.minors), other.lowest + len(other.minors)) - 1
        if highest < max(self.lowest, other.lowest):
            return None
        return highest, min(side.minors[highest - side.lowest] for side in (self, other))

    def __str__(self) -> str:
        """Return "1.0", or "1.4 to 3.0" for several major versions."""
        first = f"{self.lowest}.{self.minors[0]}"
        if len(self.minors) == 1:
            return first
        return f"{first} to {self.lowest + len(self.minors) - 1}.{self.minors[-1]}"


@attrs.frozen
class Hello:
    """The first frame that each side sends on a link.

    The receiver closes the link if there is no common major version (VERSION), the cluster names
    differ (WRONG_CLUSTER), or the record does not match the certificate (IDENTITY_MISMATCH).

    Attributes:
        major, minor: the sender's lowest major version, and the highest minor version within it.
        minors: the highest minor version of each later major version, one byte each.
        record: the sender's record.
        datagram_bytes_max: the largest UDP payload that the sender accepts.
        link_id: 16 random bytes that identify this link.
        replaces: the `link_id` of an older link between the same nodes, or empty.
        wanted: whether the sender's overlay wants this link.
        yours: the sender's latest copy of the *receiver's* record. It tells a node that has lost
            its state which epochs it has already used.
    """

    major: int
    minor: int
    features: int
    cluster: str
    record: Record
    datagram_bytes_max: int
    link_id: bytes
    wanted: bool
    replaces: bytes = b""
    yours: Record | None = None
    minors: bytes = b""

    @property
    def versions(self) -> Versions:
        """All versions that the sender supports."""
        return Versions(self.major, (self.minor, *self.minors))


@attrs.frozen
class Credit:
    """Flow-control credit: the total bytes that the sender has consumed on each lane.

    The peer may run ahead of these totals by one window per lane: `lane_window`, or 136 KiB on the
    graft and ihave lanes.
    """

    consumed: tuple[tuple[Lane, int], ...]


@attrs.frozen
class LinkWanted:
    """Whether the sender's overlay wants this link. A link that neither side wants is closed."""

    wanted: bool


@attrs.frozen
class StateUpdates:
    """A batch of state updates, each of which is validated separately."""

    updates: tuple[StateUpdate, ...]


@attrs.frozen
class Goodbye:
    """Announces that the sender is about to close this link with close code `code`."""

    code: int
    reason: str = ""


@attrs.frozen
class CertificatesRequest:
    """Requests the certificates for signed objects that the receiver has forwarded.

    The receiver verified those objects, so it replies with the certificates it still has cached.
    `key_ids` holds up to 64 IDs of 16 bytes each.
    """

    key_ids: tuple[bytes, ...]


@attrs.frozen
class Certificates:
    """The requested certificate chains, DER-encoded, leaf first.

    The receiver validates each chain as it would a peer's, and ignores unsolicited ones.
    """

    chains: tuple[tuple[bytes, ...], ...]


@attrs.frozen
class Undialable:
    """Reports that the sender could not reach the receiver at its advertised `address`.

    Since version 1.2.
    """

    address: str


# --- graft lane ---------------------------------------------------------------------------------


@attrs.frozen
class GraftEntry:
    """Ranges of one origin's messages that the sender is missing.

    The receiver replies with Repair frames for the messages it has and GraftRefused for the rest.
    If `promote` is set, it also makes the sender an eager peer for this origin.
    """

    origin: MemberKey
    epoch: int
    ranges: tuple[Range, ...]
    promote: bool


@attrs.frozen
class Graft:
    """Requests messages that were announced but never arrived, from one or more origins."""

    entries: tuple[GraftEntry, ...]


@attrs.frozen
class Prune:
    """Asks the receiver to stop pushing these origins. The reverse direction is unaffected."""

    origins: tuple[MemberKey, ...]


class GraftRefusedReason(IntEnum):
    """Why a node refused a graft."""

    BUSY = 1
    """A rate or byte limit is exceeded. Retry later or with another peer."""
    FULL = 2
    """The node already has `max_eager_peers` eager peers. It may still send the messages."""
    GONE = 3
    """The node does not have the messages. Do not request them from it again."""


@attrs.frozen
class GraftRefused:
    """Refuses all or part of a graft. The receiver tries another peer that sent an IHave."""

    origin: MemberKey
    epoch: int
    ranges: tuple[Range, ...]
    reason: GraftRefusedReason


@attrs.frozen
class CoverageQuery:
    """Queries which members have received messages `seq` to `last` of (origin, epoch).

    The receiver forwards the query to its own neighbors and replies within `timeout_s` seconds.

    Attributes:
        round: distinguishes repeated queries about the same message.
        wide: forward on all links, not only to the eager peers for this origin.
        since: if nonzero, extends the range back to this sequence number. Version 1.1 ignores it.
    """

    origin: MemberKey
    epoch: int
    seq: int
    round: int
    wide: bool
    timeout_s: float
    last: int
    since: int = 0

    @property
    def first(self) -> int:
        """The first sequence number that the query covers."""
        return self.since or self.seq


@attrs.frozen
class CoverageReply:
    """The reply to a CoverageQuery: the members known to have the message.

    The reply is unsigned, so a malicious relay can list any member.

    Attributes:
        keys: the concatenated 8-byte prefixes of the members' keys.
        last: whether this is the final frame of the reply.
    """

    origin: MemberKey
    epoch: int
    seq: int
    round: int
    keys: bytes
    last: bool


@attrs.frozen
class Behind:
    """Lists the lagging members that the origin has stopped waiting for. Since version 1.2.

    They are missing messages up to `seq`, and notify their application. Every receiver forwards the
    unsigned frame once, to the listed members and down the origin's tree.

    Attributes:
        round: distinguishes notices from the same origin.
        keys: the concatenated 8-byte prefixes of the members' keys.
    """

    origin: MemberKey
    epoch: int
    seq: int
    round: int
    keys: bytes


# --- ihave, gossip and sync lanes ---------------------------------------------------------------


@attrs.frozen
class Announcement:
    """The sender has messages `first` to `last` of (origin, epoch), received after `hop` hops."""

    origin: MemberKey
    epoch: int
    first: int
    last: int
    hop: int


@attrs.frozen
class IHave:
    """Lazy push: announces messages that the receiver can graft if no eager push delivers them."""

    announcements: tuple[Announcement, ...]


@attrs.frozen
class Gossip:
    """Eager push of a bundle down the origin's tree. `hop` counts links, including this one.

    The receiver delivers the first copy and forwards it with hop + 1. A duplicate triggers a Prune,
    unless it comes from the receiver's parent.
    """

    hop: int
    bundle: Bundle


@attrs.frozen
class Chunk:
    """Like Gossip, for a chunk of a large message.

    Chunks use the lowest-priority lane so that they do not delay small messages.
    """

    hop: int
    bundle: Bundle


@attrs.frozen
class Repair:
    """A bundle sent in reply to a graft. It never counts as a duplicate or changes the tree."""

    hop: int
    bundle: Bundle


BUCKETS = 256
HASH_BYTES = 8
"""Anti-entropy and push-pull compare BUCKETS hashes of HASH_BYTES bytes each."""

DIGEST_ROUND_MAX = 31
"""Anti-entropy rounds on a link are numbered from 1 to this value, then wrap around."""


@attrs.frozen
class DigestHashes:
    """Starts anti-entropy: hashes of the messages the sender has **seen**, bucketed by origin.

    Sent on every new link and periodically afterward. The receiver replies with a Digest of the
    buckets that differ, or with an empty last page. The frame shares the graft lane, so the reply
    also tells a version 1.1 node that its earlier grafts have been processed.

    Attributes:
        round: echoed in the reply.
        answer: asks the receiver to send its own hashes back if they differ.
        joins: the sender has just joined. It also asks for the ranges that the receiver has seen
            but no longer holds, which predate the join.
        oldest_ms: if nonzero, one side rejects messages signed before this time, so origins with
            nothing newer are omitted. Since version 1.2.
    """

    hashes: bytes
    round: int = 0
    answer: bool = False
    joins: bool = False
    oldest_ms: int = 0


@attrs.frozen
class DigestEntry:
    """The ascending, disjoint ranges of (origin, epoch) that the sender can retransmit."""

    origin: MemberKey
    epoch: int
    held: tuple[Range, ...]


@attrs.frozen
class Digest:
    """The sender's entries for the buckets whose hashes differ.

    Like IHave, entries are only hints. The receiver requests missing messages with Graft.

    Attributes:
        last: whether this is the final page.
        past: the entries list messages the sender has seen but no longer holds, for a new member.
        round: the round of the DigestHashes being answered. 0 marks an unsolicited digest of the
            messages that a restarted receiver missed while it was down.
    """

    entries: tuple[DigestEntry, ...]
    last: bool = True
    past: bool = False
    round: int = 0


@attrs.frozen
class BucketHashes:
    """Starts a push-pull: hashes of the sender's member table, bucketed by member key.

    The receiver replies with MemberEntries for the buckets that differ.
    """

    hashes: bytes


@attrs.frozen
class MemberEntry:
    """An unsigned summary of one member, used only to decide which records to fetch."""

    key: MemberKey
    epoch: int
    incarnation: int
    state: MemberState


@attrs.frozen
class MemberEntries:
    """The sender's entries in `buckets`. The receiver fetches newer ones with RecordsRequest.

    If `answer` is set, the receiver replies with its own entries for these buckets.
    """

    buckets: tuple[int, ...]
    entries: tuple[MemberEntry, ...]
    answer: bool


@attrs.frozen
class RecordsRequest:
    """Requests the latest records and state updates of these members."""

    keys: tuple[MemberKey, ...]


@attrs.frozen
class Records:
    """The requested records and state updates. The receiver verifies each one before use.

    A node that has no capacity for the link lists other members to try in `busy_addresses`.
    """

    records: tuple[Record, ...]
    updates: tuple[StateUpdate, ...] = ()
    busy_addresses: tuple[str, ...] = ()


# --- direct lane --------------------------------------------------------------------------------


class DirectKind(IntEnum):
    """The purpose of a direct message."""

    MESSAGE = 0
    REQUEST = 1
    REPLY = 2
    FAILURE = 3
    """The reply to a request whose handler failed. Since version 1.2."""
    CALL = 4
    """A request to a named handler; the payload is a `wire.CallPayload`. Since version 1.2."""
    CANCEL = 5
    """Cancels the CALL with this `seq`. Since version 1.2."""
    REFUSAL = 6
    """Rejects a CALL or REQUEST before its handler ran, with a `RejectReason`. Since 1.2."""
    LARGE_CALL = 7
    """A CALL that carries only the size of its payload.

    The receiver requests the pieces when it has capacity. This kind and the next three require
    `Feature.PIECES`.
    """
    LARGE_REPLY = 8
    """Announces the size of a reply. The caller requests the pieces when it has capacity."""
    PIECES_WANTED = 9
    """Requests the pieces of a LARGE_CALL or LARGE_REPLY."""
    REPLY_REFUSED = 10
    """Rejects a LARGE_REPLY that exceeds the caller's size limit."""
    GOAWAY = 11
    """The sender is stopping and rejects further calls. Requires `Feature.GOAWAY`."""
    GOAWAY_ACK = 12
    """Acknowledges a GOAWAY: no more calls follow on this link."""


class RejectReason(IntEnum):
    """Why a node rejected a CALL without running its handler."""

    NO_HANDLER = 1
    """No handler with this name is registered."""
    BUSY = 2
    """The handler's queue is full, or the transfer of a large call stalled."""
    LEAVING = 3
    """The node is leaving the cluster."""
    TOO_LARGE = 4
    """The payload exceeds the node's size limit."""
    NOT_ALLOWED = 5
    """The node's policy denies the call. Requires `Feature.AUTHORIZATION`."""


@attrs.frozen
class Direct:
    """A point-to-point message, request or reply.

    Each direction has its own `seq` counter. Replies and CANCEL carry the `seq` of the request.
    """

    kind: DirectKind
    seq: int
    payload: bytes = attrs.field(repr=False)  # for a call, includes the headers


@attrs.frozen
class Piece:
    """Part of a large call or reply, sent at lowest priority and only after PIECES_WANTED.

    `seq` identifies the call. All pieces but the last are `wire.PIECE_BYTES` long.
    """

    is_reply: bool
    seq: int
    index: int
    payload: bytes


# --- datagrams ----------------------------------------------------------------------------------


@attrs.frozen
class Ping:
    """A SWIM probe with piggybacked `updates`.

    The receiver replies immediately with an Ack that echoes the 8-byte `nonce`. If it has no
    updates to piggyback, it relies on the QUIC acknowledgment instead.
    """

    nonce: bytes
    updates: tuple[StateUpdate, ...] = ()


@attrs.frozen
class Ack:
    """The reply to a Ping. It proves that the peer was alive after the Ping was sent."""

    nonce: bytes
    updates: tuple[StateUpdate, ...] = ()


Frame = (
    Hello
    | Credit
    | LinkWanted
    | StateUpdates
    | Goodbye
    | CertificatesRequest
    | Certificates
    | Undialable
    | Graft
    | Prune
    | GraftRefused
    | CoverageQuery
    | CoverageReply
    | Behind
    | IHave
    | Gossip
    | Chunk
    | Repair
    | DigestHashes
    | Digest
    | BucketHashes
    | MemberEntries
    | RecordsRequest
    | Records
    | Direct
    | Piece
    | Ping
    | Ack
)

LANE_OF: dict[type, Lane] = {
    Hello: Lane.CONTROL,
    Credit: Lane.CONTROL,
    LinkWanted: Lane.CONTROL,
    StateUpdates: Lane.CONTROL,
    Goodbye: Lane.CONTROL,
    CertificatesRequest: Lane.CONTROL,
    Certificates: Lane.CONTROL,
    Undialable: Lane.CONTROL,
    Graft: Lane.GRAFT,
    Prune: Lane.GRAFT,
    GraftRefused: Lane.GRAFT,
    DigestHashes: Lane.GRAFT,
    CoverageQuery: Lane.GRAFT,
    CoverageReply: Lane.GRAFT,
    Behind: Lane.GRAFT,
    IHave: Lane.IHAVE,
    Gossip: Lane.GOSSIP,
    Repair: Lane.SYNC,
    Digest: Lane.SYNC,
    BucketHashes: Lane.SYNC,
    MemberEntries: Lane.SYNC,
    RecordsRequest: Lane.SYNC,
    Records: Lane.SYNC,
    Direct: Lane.DIRECT,
    Chunk: Lane.BULK,
    Piece: Lane.BULK,
}
"""The lane of each frame type. Using any other lane is a protocol error."""

DATAGRAM_TYPES: tuple[type, ...] = (Ping, Ack)
"""Frame types sent as QUIC datagrams instead of on a lane."""

MIN_VERSION: dict[type | DirectKind, tuple[int, int]] = {
    Behind: (1, 2),
    Undialable: (1, 2),
    DirectKind.FAILURE: (1, 2),
    DirectKind.CALL: (1, 2),
    DirectKind.CANCEL: (1, 2),
    DirectKind.REFUSAL: (1, 2),
    Piece: (1, 2),
}
"""The minimum wire version of each frame type and direct kind added after 1.1."""
