"""Every message between nodes, and what its receiver does with it. `wire` turns them into bytes.

A link is one QUIC connection between two nodes that have proved their identities to each other. The
link's certificate names the sender, so **no message carries a sender**. Each side opens one
unidirectional stream for each lane, and writes frames on it for the life of the link::

    dialler                                   acceptor
      | ---- TLS 1.3, both certificates ------> |
      | ----- control: Hello -----------------> |   only now is the link up for the acceptor
      | <---- control: Hello ------------------ |   only now is it up for the dialler
      | <==== lanes, DATAGRAM frames =========> |

With nodes of wire version 1.1 the acceptor says Hello first.

Broadcast (Leitao, Pereira, Rodrigues 2007, with one tree per origin)::

    A --- Gossip(bundle, hop) ---> B            pushed on the tree's links, at once
    A --- IHave(first..last, hop) -> C          announced on all other links, in batches
    C --- Graft(origin, ranges) ---> A          C lacks them: A sends them, and pushes from now on
    A --- Repair(bundle, hop) -----> C          the answer, on the sync lane
    C --- Prune(origin) -----------> B          B sent a second copy: it stops pushing this origin
    A --- Chunk(bundle, hop) ------> B          a piece of a large message, after all other traffic
    A --- DigestHashes ------------> B          256 hashes over all that A has seen
    B --- Digest(rows) ------------> A          what B can serve, where the hashes differ

Membership (SWIM, Das et al. 2002; Lifeguard, Dadgar et al. 2018)::

    A ~~~ Ping(nonce, facts) ~~~~> B            a DATAGRAM, only when the link was silent
    A <~~ Ack(nonce, facts) ~~~~~~ B
    A --- Facts(suspect B) ------> all          B did not answer; every monitor of B probes at once
    B --- Facts(alive B, inc+1) -> all          B refutes

Signatures: the author signs each bundle, record and fact. 16 bytes name its certificate. A receiver
that lacks the certificate requests it on the link that brought the message::

    A --- Gossip(bundle) --------> B            signed with a certificate that B has not seen
    B --- CertificatesWanted ----> A            the bundle waits
    A --- Certificates ----------> B            B checks the certificate, then the bundle

A `Record` holds a member's identity and addresses, signed by the member. It travels on the sync
lane only. A `Fact` is one short signed statement about a member, and travels at once. A `Row` is a
hint: it helps to choose which records to fetch, and changes nothing else.

Sequence numbers start at 1. Ranges are inclusive pairs ``(first, last)``. Wall-clock times are
milliseconds since 1970, and so are epochs.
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
    "NODE_MESSAGES_MAX",
    "PLAIN",
    "SINCE",
    "WHOLE",
    "Ack",
    "Announcement",
    "Behind",
    "BucketHashes",
    "Bundle",
    "Certificates",
    "CertificatesWanted",
    "Chunk",
    "Compression",
    "Coverage",
    "CoverageWanted",
    "Credit",
    "Digest",
    "DigestHashes",
    "DigestRow",
    "Direct",
    "DirectKind",
    "Extras",
    "Fact",
    "Facts",
    "Feature",
    "Goodbye",
    "Gossip",
    "Graft",
    "GraftEntry",
    "GraftRefused",
    "Hello",
    "IHave",
    "Lane",
    "MemberState",
    "Message",
    "Piece",
    "Ping",
    "Prune",
    "Range",
    "Record",
    "Records",
    "RecordsWanted",
    "Refusal",
    "RefusedReason",
    "Repair",
    "Row",
    "Rows",
    "SignatureAlgorithm",
    "Undialable",
    "Versions",
    "Wanted",
    "chunk_span",
]

Range = tuple[int, int]
"""Inclusive sequence numbers ``(first, last)``, ``1 <= first <= last``."""


class Lane(IntEnum):
    """The unidirectional streams of a link, most urgent first: lower numbers are sent first.

    The first byte on each stream is the number of its lane.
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
    """How a message is signed. NONE: it is not, and `key_id` and `signature` are empty."""

    NONE = 0
    ECDSA_P256_SHA256 = 1
    ECDSA_P384_SHA384 = 2
    ED25519 = 3
    RSA_PSS_SHA256 = 4
    ECDSA_P521_SHA512 = 5
    """Nodes of release 0.1.0 cannot read it."""


class MemberState(IntEnum):
    """The state of a member."""

    # Each node concludes DEAD by itself, and never sends it as a Fact.
    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


# --- what is signed -----------------------------------------------------------------------------


@attrs.frozen
class Record:
    """A member's signed statement about itself, valid until `valid_until`.

    The receiver keeps the newest one by (epoch, incarnation), and dials `addresses` when the
    overlay wants a link. It forwards `raw` unchanged, with fields that it may not know.

    minor: the newest minor version of wire version 1 that the member speaks. Records of 1.1 and
        older do not say it.
    handlers: the names of the functions with which the member answers requests.
    policy_digest: identifies the policy and the CRLs that the member says it uses; or empty.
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
        """Which process of its identity the member is, as in `Fact` and `Bundle`."""
        return self.node_id.instance

    @property
    def is_plain(self) -> bool:
        """Whether nodes of release 0.1.0 can read the member's name and its signatures."""
        return self.node_id.is_plain and self.algorithm is not SignatureAlgorithm.ECDSA_P521_SHA512

    @property
    def signed_parts(self) -> tuple[bytes, bytes]:
        """What the signature covers, as it is on the wire: (header, body)."""
        first, end = self.signed_span
        return self.raw[first:end], b""

    @property
    def rank(self) -> tuple[int, int]:
        """(epoch, incarnation). A newer record has a higher rank."""
        return (self.epoch, self.incarnation)


@attrs.frozen
class Fact:
    """One signed statement about the member `subject` at (epoch, incarnation).

    ALIVE and LEFT are valid only if the subject itself signs them. SUSPECT is one vote of the
    signer. The receiver acts on a new fact, and forwards `raw` on the links that have not brought
    it.

    instance: the signer's instance name. With the identity of the certificate it makes `signer`.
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
        """What the signature covers, as it is on the wire: (header, body)."""
        first, end = self.signed_span
        return self.raw[first:end], b""


WHOLE = (0, 1, 0)
"""`Extras.chunk` of a bundle that is no piece of a large message."""


@attrs.frozen
class Extras:
    """Fields that most bundles lack; `Bundle` explains them."""

    chunk: tuple[int, int, int] = WHOLE
    previous: Range | None = None
    traces: bytes = b""
    instance: str = ""
    has_headers: bool = False


PLAIN = Extras()


@attrs.frozen(weakref_slot=False)
class Bundle:
    """Messages that one origin broadcast together: nodes push, cache and repair whole bundles.

    `raw` holds the bytes of the wire, which relays forward unchanged. The body in it, from
    `body_at` on, has the messages first .. last of (origin, epoch). Only readers need to open it.

    Caches keep many small bundles for long. To save memory, values that follow from other fields
    are properties, and rare ones stand in `extras`.

    A message that is too large for one bundle becomes `chunk_count` bundles with consecutive
    numbers and one topic. The message has the number of the first. `chunk_index` is the place of
    this piece, and `chunk_bytes` the size of the whole payload. `chunk_span` says which bytes a
    piece holds.

    packed_from: the size of the body before compression; 0 for a body that is not compressed.
    previous: in the first bundle of an epoch, the origin's previous epoch and the last number in
    it.
        Ordered readers need it to know when that epoch is complete.
    traces: the W3C trace contexts of messages that have one (`wire.traces_of`).
    instance: the origin's instance name. With the identity of the certificate it makes `origin`.
    has_headers: whether any message has headers (`wire.headers_of`).
    """

    origin: MemberKey
    epoch: int
    first: int
    count: int
    topics: tuple[str, ...]
    compression: Compression
    packed_from: int
    algorithm: SignatureAlgorithm
    key_id: bytes
    signed_at: int
    raw: bytes = attrs.field(repr=False)
    extras: Extras = PLAIN

    @property
    def previous(self) -> Range | None:
        """The origin's previous epoch, and the last number in it."""
        return self.extras.previous

    @property
    def traces(self) -> bytes:
        """The packed trace contexts."""
        return self.extras.traces

    @property
    def instance(self) -> str:
        """The origin's instance name; empty if its identity has one process."""
        return self.extras.instance

    @property
    def has_headers(self) -> bool:
        """Whether any message has headers. They stay in `raw`, because only readers need them."""
        return self.extras.has_headers

    @property
    def chunk_index(self) -> int:
        """The place of this piece within its message, from 0."""
        return self.extras.chunk[0]

    @property
    def chunk_count(self) -> int:
        """The number of pieces of this message; 1 for a bundle that is no piece."""
        return self.extras.chunk[1]

    @property
    def chunk_bytes(self) -> int:
        """The size of the whole message's payload; 0 for a bundle that is no piece."""
        return self.extras.chunk[2]

    @property
    def _signature_at(self) -> int:
        return 4 + int.from_bytes(self.raw[:2], "big")

    @property
    def body_at(self) -> int:
        """The offset of the body in `raw`, after header and signature."""
        at = self._signature_at
        return at + int.from_bytes(self.raw[at - 2 : at], "big")

    @property
    def body_bytes(self) -> int:
        """The size of the body without compression."""
        return self.packed_from or len(self.raw) - self.body_at

    @property
    def signature(self) -> bytes:
        """The origin's signature; empty in a cluster that does not sign."""
        return self.raw[self._signature_at : self.body_at]

    @property
    def last(self) -> int:
        """The sequence number of the last message inside."""
        return self.first + self.count - 1

    @property
    def is_chunk(self) -> bool:
        """Whether this is a piece of a large message."""
        return self.extras.chunk[1] > 1

    @property
    def run(self) -> Range:
        """The numbers of all pieces of this message."""
        first = self.first - self.chunk_index
        return (first, first + self.chunk_count - 1)

    @property
    def signed_parts(self) -> tuple[bytes, bytes]:
        """What the signature covers, as it is on the wire: (header, body)."""
        raw = self.raw
        return raw[2 : 2 + int.from_bytes(raw[:2], "big")], raw[self.body_at :]

    def says_the_same(self, other: "Bundle") -> bool:
        """Whether header and body are equal. The signatures may differ: a text can have several."""
        return self.raw == other.raw or self.signed_parts == other.signed_parts


Decode = Callable[[bytes], Bundle]
"""Turns the bytes of a bundle into a `Bundle`, or raises WireError: `wire.parse_bundle`, for
stores, which do not import the codec.
"""


# Large messages that may be incomplete at a time, for one link and for the node.
LINK_MESSAGES_MAX = 3
NODE_MESSAGES_MAX = 4


def chunk_span(index: int, count: int, total: int) -> Range | None:
    """Return which bytes piece `index` of `count` holds of a message of `total` bytes: from, to
    (not included). Return None if a message of this size has no such piece.
    """
    size = -(-total // count)
    first = index * size
    return (first, min(first + size, total)) if (count - 1) * size < total else None


# --- control lane -------------------------------------------------------------------------------


class Feature(IntFlag):
    """Properties that a node states in its Hello. The receiver ignores unknown bits."""

    UNSIGNED = 1
    """The node neither signs nor checks signatures. Both ends of a link must agree on this."""
    PIECES = 2
    """The node takes large calls and replies, whose payloads travel as `Piece`. Since version 1.2.
    """
    AUTHORIZATION = 8
    """The node understands `Refusal.NOT_ALLOWED`. Since release 0.3.0."""
    GOAWAY = 16
    """The node answers `DirectKind.GOAWAY`. Since release 0.3.0."""


@attrs.frozen
class Versions:
    """The wire versions that a node speaks: the major version `lowest` and those that follow it.

    minors: the newest minor version of each.
    """

    lowest: int
    minors: tuple[int, ...]

    def common(self, other: "Versions") -> tuple[int, int] | None:
        """Return the highest common major version, with the older of the two minor versions."""
        highest = min(self.lowest + len(self.minors), other.lowest + len(other.minors)) - 1
        if highest < max(self.lowest, other.lowest):
            return None
        return highest, min(each.minors[highest - each.lowest] for each in (self, other))

    def __str__(self) -> str:
        """Return "1.0", or "1.4 to 3.0" for several major versions."""
        first = f"{self.lowest}.{self.minors[0]}"
        if len(self.minors) == 1:
            return first
        return f"{first} to {self.lowest + len(self.minors) - 1}.{self.minors[-1]}"


@attrs.frozen
class Hello:
    """The first frame that either side sends on a link.

    The receiver refuses a sender without a common major version (VERSION), of another cluster
    (WRONG_CLUSTER), or whose record and certificate have different identities (IDENTITY_MISMATCH).

    major, minor: the oldest version that the sender speaks. minors: one byte for each major version
        after it: the newest minor version.
    record: the sender's record, for the receiver's member table.
    datagram_bytes_max: the largest UDP payload that the sender accepts.
    link_id: 16 random bytes that name this link. replaces: the link_id of an older link between the
        same nodes; empty if there is none.
    wanted: whether the sender's overlay wants this link.
    yours: the newest record of the *receiver* that the sender has. A node that has lost its state
        learns from it which epochs it has used.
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
        """All versions that the sender speaks."""
        return Versions(self.major, (self.minor, *self.minors))


@attrs.frozen
class Credit:
    """The bytes that the sender of this frame has processed on each lane since the link began.

    Beyond these, the receiver may have sent one window of bytes on each lane: `lane_window`, or
    136 KiB on the graft and ihave lanes.
    """

    consumed: tuple[tuple[Lane, int], ...]


@attrs.frozen
class Wanted:
    """Whether the sender's overlay wants this link. The link ends when neither side wants it."""

    wanted: bool


@attrs.frozen
class Facts:
    """Facts that the receiver has not sent on this link. It judges each one by itself."""

    facts: tuple[Fact, ...]


@attrs.frozen
class Goodbye:
    """The sender closes this link soon, with the close code `code`."""

    code: int
    reason: str = ""


@attrs.frozen
class CertificatesWanted:
    """Requests the certificates of signatures that the receiver has forwarded.

    The receiver has verified these signatures, so it had the certificates. It answers with those
    that it still has.

    key_ids: 16 bytes each, at most 64.
    """

    key_ids: tuple[bytes, ...]


@attrs.frozen
class Certificates:
    """The requested certificate chains, as DER, each with the leaf first.

    The receiver checks each chain like that of a peer, and ignores chains that it did not request.
    """

    chains: tuple[tuple[bytes, ...], ...]


@attrs.frozen
class Undialable:
    """The sender could not reach the receiver at `address`, which the receiver's record names.

    Since version 1.2.
    """

    address: str


# --- graft lane ---------------------------------------------------------------------------------


@attrs.frozen
class GraftEntry:
    """Ranges of one origin's messages that the sender lacks.

    The receiver sends the messages it has in Repair frames, and GraftRefused for the others. With
    `promote` it also pushes this origin to the sender from now on.
    """

    origin: MemberKey
    epoch: int
    ranges: tuple[Range, ...]
    promote: bool


@attrs.frozen
class Graft:
    """Requests messages that were announced and did not arrive, of one origin or several."""

    entries: tuple[GraftEntry, ...]


@attrs.frozen
class Prune:
    """The receiver stops pushing these origins to the sender. The sender may go on pushing them."""

    origins: tuple[MemberKey, ...]


class RefusedReason(IntEnum):
    """Why a node did not serve a graft."""

    BUSY = 1
    """The node is above a rate or a byte limit. Request again later, or from another node."""
    FULL = 2
    """The node already pushes to `max_eager_peers` links. It may still send the messages."""
    GONE = 3
    """The node does not have the messages. Do not request them from it again."""


@attrs.frozen
class GraftRefused:
    """The answer to a graft, or a part of it, that the sender does not serve.

    The receiver requests the messages from another node that has announced them.
    """

    origin: MemberKey
    epoch: int
    ranges: tuple[Range, ...]
    reason: RefusedReason


@attrs.frozen
class CoverageWanted:
    """Asks which members have messages `seq` to `last` of (origin, epoch).

    The receiver asks its own neighbours in turn, and answers within `within_s` seconds.

    round: distinguishes several questions about one message. wide: ask over all links, not only
    over those on which the receiver pushes this origin. since: ask for all messages since this
    number, too; 0 asks for none before `seq`. A receiver of version 1.1 ignores this field.
    """

    origin: MemberKey
    epoch: int
    seq: int
    round: int
    wide: bool
    within_s: float
    last: int
    since: int = 0

    @property
    def first(self) -> int:
        """The first number in question."""
        return self.since or self.seq


@attrs.frozen
class Coverage:
    """The answer to CoverageWanted: the members that have the message, as far as the sender knows.

    Nobody signs this answer, so a hostile relay can name any member.

    keys: the first 8 bytes of each member's key. last: no further frame follows.
    """

    origin: MemberKey
    epoch: int
    seq: int
    round: int
    keys: bytes
    last: bool


@attrs.frozen
class Behind:
    """Names members that the origin no longer waits for. They lack messages up to `seq`.

    A receiver that is named informs its application. Each receiver forwards the frame once, to the
    members named and down the origin's tree. Like `Coverage`, it is not signed. Since version 1.2.

    round: distinguishes the notices of one origin.
    keys: the first 8 bytes of each member's key.
    """

    origin: MemberKey
    epoch: int
    seq: int
    round: int
    keys: bytes


# --- ihave, gossip and sync lanes ---------------------------------------------------------------


@attrs.frozen
class Announcement:
    """The sender has messages first .. last of (origin, epoch), which reached it in `hop` hops."""

    origin: MemberKey
    epoch: int
    first: int
    last: int
    hop: int


@attrs.frozen
class IHave:
    """Announces messages. The receiver waits for the push, and remembers who has announced them."""

    announcements: tuple[Announcement, ...]


@attrs.frozen
class Gossip:
    """A bundle on its way down the origin's tree. `hop` counts the links it has crossed, with this.

    The receiver delivers the first copy and forwards it with hop + 1. It answers further copies
    with Prune, except those of its parent.
    """

    hop: int
    bundle: Bundle


@attrs.frozen
class Chunk:
    """Like Gossip, for a piece of a large message. It has the last lane, so that small messages
    need not wait for large ones.
    """

    hop: int
    bundle: Bundle


@attrs.frozen
class Repair:
    """A bundle that answers a graft. It never counts as a duplicate, and never changes a parent."""

    hop: int
    bundle: Bundle


BUCKETS = 256
HASH_BYTES = 8
"""Two nodes compare their tables by this many buckets, with a hash of this many bytes for each."""

DIGEST_ROUND_MAX = 31
"""The comparisons on a link have numbers from 1 to this, and then start at 1 again."""


@attrs.frozen
class DigestHashes:
    """Hashes over the messages that the sender has **seen**, in buckets by the origin's key.

    A node sends them once on each new link, and now and then afterwards. The receiver answers with
    the Digest rows of the buckets in which it differs, or with an empty last page. This frame
    travels behind the grafts, so the answer tells nodes of version 1.1 what became of them.

    round: the number that the answer has.
    answer: a receiver that differs sends its own hashes back.
    joins: the sender has just joined. It also wants to know what the receiver has seen and cannot
        serve: these messages are older than the sender's membership.
    oldest_ms: one of the two ends accepts no messages that were signed earlier, so origins whose
        newest message is older are left out. 0: none are. Since version 1.2.
    """

    hashes: bytes
    round: int = 0
    answer: bool = False
    joins: bool = False
    oldest_ms: int = 0


@attrs.frozen
class DigestRow:
    """The messages of one (origin, epoch) that the sender can serve: ascending, disjoint ranges."""

    origin: MemberKey
    epoch: int
    held: tuple[Range, ...]


@attrs.frozen
class Digest:
    """The sender's rows of the buckets in which its hashes differ from those of the receiver.

    The receiver requests the messages it lacks with Graft. Rows are hints, like IHave.

    last: no further page follows.
    past: the rows name messages that the sender has seen and cannot serve, for a new member.
    round: the number of the DigestHashes that this answers. 0: it answers none, and the rows name
    what came while an earlier start of the receiver was gone.
    """

    rows: tuple[DigestRow, ...]
    last: bool = True
    past: bool = False
    round: int = 0


@attrs.frozen
class BucketHashes:
    """Hashes over the rows of the sender's member table, in buckets by the member's key.

    The receiver answers with the Rows of the buckets in which it differs.
    """

    hashes: bytes


@attrs.frozen
class Row:
    """One line of a member table. It is a hint which records to fetch, and changes nothing else."""

    key: MemberKey
    epoch: int
    incarnation: int
    state: MemberState


@attrs.frozen
class Rows:
    """The sender's rows in `buckets`. Both sides then fetch what they lack with RecordsWanted.

    answer: the receiver sends its own rows of these buckets back, without `answer`.
    """

    buckets: tuple[int, ...]
    rows: tuple[Row, ...]
    answer: bool


@attrs.frozen
class RecordsWanted:
    """Requests the newest records and facts of these members."""

    keys: tuple[MemberKey, ...]


@attrs.frozen
class Records:
    """The requested records and facts. The receiver verifies each before it uses it.

    busy_addresses: other members to try, from a node that has no room for this link.
    """

    records: tuple[Record, ...]
    facts: tuple[Fact, ...] = ()
    busy_addresses: tuple[str, ...] = ()


# --- direct lane --------------------------------------------------------------------------------


class DirectKind(IntEnum):
    """The purpose of a direct message."""

    MESSAGE = 0
    REQUEST = 1
    REPLY = 2
    FAILURE = 3
    """Answers a request whose handler failed. Since version 1.2."""
    CALL = 4
    """A request to a named handler; `wire.Call` has its fields. Since version 1.2."""
    CANCEL = 5
    """Nobody waits for the reply to the CALL with this `seq` any more. Since version 1.2."""
    REFUSAL = 6
    """Answers a CALL or a REQUEST that nothing has begun to handle, with a `Refusal`. Since version
    1.2.
    """
    LARGE_CALL = 7
    """A CALL without its payload, and how long that is. The receiver asks for the pieces when it
    has room. This kind and the next three need `Feature.PIECES`.
    """
    LARGE_REPLY = 8
    """How long the reply is. The asker asks for its pieces when it has room."""
    PIECES_WANTED = 9
    """Answers a LARGE_CALL or a LARGE_REPLY: send the pieces."""
    REPLY_REFUSED = 10
    """Answers a LARGE_REPLY that is longer than the asker accepts."""
    GOAWAY = 11
    """The sender is stopping, and rejects further calls. Needs `Feature.GOAWAY`."""
    GOAWAY_ACK = 12
    """Answers a GOAWAY: no more calls follow on this link."""


class Refusal(IntEnum):
    """Why a node did not start the handler of a CALL."""

    NO_HANDLER = 1
    """It has no handler of this name."""
    BUSY = 2
    """As many requests wait for this handler as may wait, or the pieces of a large one stopped."""
    LEAVING = 3
    """The node leaves the cluster."""
    TOO_LARGE = 4
    """The payload is longer than the node accepts."""
    NOT_ALLOWED = 5
    """The node's policy does not let the sender call it. Needs `Feature.AUTHORIZATION`."""


@attrs.frozen
class Direct:
    """A payload for one peer. `seq` counts the messages of one direction. An answer, and a CANCEL,
    has the `seq` of its request.
    """

    kind: DirectKind
    seq: int
    payload: bytes = attrs.field(repr=False)  # that of a call has its headers


@attrs.frozen
class Piece:
    """A part of the payload of a large call or reply. It travels after all other traffic, and only
    if the receiver has asked for it with PIECES_WANTED.

    is_reply: whether it belongs to a reply. seq: the number of the call. index: its place. All
    pieces but the last have `wire.PIECE_BYTES`.
    """

    is_reply: bool
    seq: int
    index: int
    payload: bytes


# --- datagrams ----------------------------------------------------------------------------------


@attrs.frozen
class Ping:
    """A probe. The receiver answers at once with an Ack that has the same `nonce` (8 bytes). If it
    has no news for the sender, it lets QUIC acknowledge the Ping instead.

    facts: news of members that travel with it.
    """

    nonce: bytes
    facts: tuple[Fact, ...] = ()


@attrs.frozen
class Ack:
    """The answer to a Ping: its sender was alive after the Ping left."""

    nonce: bytes
    facts: tuple[Fact, ...] = ()


Message = (
    Hello
    | Credit
    | Wanted
    | Facts
    | Goodbye
    | CertificatesWanted
    | Certificates
    | Undialable
    | Graft
    | Prune
    | GraftRefused
    | CoverageWanted
    | Coverage
    | Behind
    | IHave
    | Gossip
    | Chunk
    | Repair
    | DigestHashes
    | Digest
    | BucketHashes
    | Rows
    | RecordsWanted
    | Records
    | Direct
    | Piece
    | Ping
    | Ack
)

LANE_OF: dict[type, Lane] = {
    Hello: Lane.CONTROL,
    Credit: Lane.CONTROL,
    Wanted: Lane.CONTROL,
    Facts: Lane.CONTROL,
    Goodbye: Lane.CONTROL,
    CertificatesWanted: Lane.CONTROL,
    Certificates: Lane.CONTROL,
    Undialable: Lane.CONTROL,
    Graft: Lane.GRAFT,
    Prune: Lane.GRAFT,
    GraftRefused: Lane.GRAFT,
    DigestHashes: Lane.GRAFT,
    CoverageWanted: Lane.GRAFT,
    Coverage: Lane.GRAFT,
    Behind: Lane.GRAFT,
    IHave: Lane.IHAVE,
    Gossip: Lane.GOSSIP,
    Repair: Lane.SYNC,
    Digest: Lane.SYNC,
    BucketHashes: Lane.SYNC,
    Rows: Lane.SYNC,
    RecordsWanted: Lane.SYNC,
    Records: Lane.SYNC,
    Direct: Lane.DIRECT,
    Chunk: Lane.BULK,
    Piece: Lane.BULK,
}
"""The lane of each message. On any other lane it is a protocol error."""

DATAGRAM_TYPES: tuple[type, ...] = (Ping, Ack)
"""Messages that travel in QUIC DATAGRAM frames, and on no lane."""

SINCE: dict[type | DirectKind, tuple[int, int]] = {
    Behind: (1, 2),
    Undialable: (1, 2),
    DirectKind.FAILURE: (1, 2),
    DirectKind.CALL: (1, 2),
    DirectKind.CANCEL: (1, 2),
    DirectKind.REFUSAL: (1, 2),
    Piece: (1, 2),
}
"""The messages that wire version 1.1 lacks, each with the first version that has it."""
