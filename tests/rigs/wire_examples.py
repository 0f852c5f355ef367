"""A fixed example of every frame type, from which the golden bytes are generated.

Only ``python -m tests.rigs.wire_examples --write`` writes the golden file. The bytes of a released
version must never change.
"""

import json
import sys
from pathlib import Path
from unittest import mock

from cryptography.hazmat.primitives.asymmetric import mlkem, x25519

from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.messages import Frame
from plumtree_quic.messages.absences import (
    Absence,
    Backlog,
    Claim,
    Keep,
    KeepReply,
    Purpose,
    Started,
    SubscriberName,
    Unread,
)
from plumtree_quic.messages.broadcast import (
    Announcement,
    Behind,
    Checkpoint,
    Chunk,
    CoverageQuery,
    CoverageReply,
    Digest,
    DigestEntry,
    DigestHashes,
    Gossip,
    Graft,
    GraftEntry,
    GraftRefused,
    GraftRefusedReason,
    IHave,
    Prune,
    Repair,
)
from plumtree_quic.messages.direct import Direct, DirectKind, Piece, RejectReason
from plumtree_quic.messages.keys import (
    Audience,
    Grant,
    GrantReceipt,
    HandedKey,
    KeyHandover,
    KeyReply,
    KeyRequest,
    KeysTaken,
    RelayedGrant,
    RelayedKeyRequest,
)
from plumtree_quic.messages.link import (
    Certificates,
    CertificatesRequest,
    Credit,
    Goodbye,
    Hello,
    Lane,
    LinkWanted,
    Undialable,
)
from plumtree_quic.messages.membership import (
    Ack,
    BucketHashes,
    MemberEntries,
    MemberEntry,
    Ping,
    Records,
    RecordsRequest,
    StateUpdates,
)
from plumtree_quic.messages.signed import MemberState, SignatureAlgorithm
from plumtree_quic.security.private import key_wrap, keyring
from plumtree_quic.wire import (
    CallPayload,
    LinkDecoder,
    LinkEncoder,
    build_bundle,
    build_record,
    build_update,
    decode_datagram,
    pack_call,
    pack_headers,
    pack_large_announcement,
    pack_refusal,
    pack_trace,
)
from plumtree_quic.wire.keys import pack_grant
from plumtree_quic.wire.relayed_keys import build_key_request

GOLDEN = Path(__file__).parent.parent / "wire" / "golden.json"

ALPHA = NodeId.parse("spiffe://cluster.test/node/alpha")
BETA = NodeId.parse("spiffe://cluster.test/node/beta")
KEY_A: MemberKey = member_key(ALPHA)
KEY_B: MemberKey = member_key(BETA)
EPOCH = 1_790_000_000_000
SIGNED = {
    "algorithm": SignatureAlgorithm.ECDSA_P256_SHA256,
    "key_id": bytes(range(16)),
    "signed_at": EPOCH + 5,
    "sign": lambda header, body: b"\x5a" * 64,
}

RECORD = build_record(
    node_id=ALPHA,
    epoch=EPOCH,
    incarnation=3,
    addresses=("10.0.0.1:7946", "[2001:db8::1]:7946"),
    zone="eu-1",
    meta=b"\x01\x02",
    valid_until=EPOCH + 86_400_000,
    chain=(b"leaf certificate", b"intermediate certificate"),
    **SIGNED,
)
BARE_RECORD = build_record(
    node_id=BETA, epoch=EPOCH + 1, incarnation=0, addresses=(), valid_until=EPOCH + 2
)
SUSPECT = build_update(
    target=KEY_B, epoch=EPOCH, incarnation=7, state=MemberState.SUSPECT, signer=KEY_A, **SIGNED
)
ALIVE = build_update(
    target=KEY_B, epoch=EPOCH, incarnation=8, state=MemberState.ALIVE, signer=KEY_B
)
LEFT = build_update(
    target=KEY_A, epoch=EPOCH, incarnation=3, state=MemberState.LEFT, signer=KEY_A, **SIGNED
)
BUNDLE = build_bundle(
    origin=KEY_A,
    epoch=EPOCH,
    first=41,
    messages=[("orders", b"one"), ("", b""), ("orders", b"\x00" * 70)],
    **SIGNED,
)
BARE_BUNDLE = build_bundle(origin=KEY_B, epoch=EPOCH, first=1, messages=[("", b"hello")])
ZSTD_BUNDLE = build_bundle(
    origin=KEY_A, epoch=EPOCH, first=44, messages=[("log", b"again " * 100)], zstd_level=3, **SIGNED
)

CHUNK_BUNDLE = build_bundle(
    origin=KEY_A,
    epoch=EPOCH,
    first=46,
    messages=[("film", b"second half")],
    chunk=(1, 2, 23),
    **SIGNED,
)

TRACE = pack_trace("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01")
TRACED_BUNDLE = build_bundle(
    origin=KEY_A,
    epoch=EPOCH,
    first=48,
    messages=[("orders", b"one"), ("orders", b"two")],
    traces=[(1, TRACE)],
    **SIGNED,
)
FIRST_TRACED_BUNDLE = build_bundle(
    origin=KEY_B,
    epoch=EPOCH,
    first=1,
    messages=[("", b"hello")],
    previous=(EPOCH - 1, 7),
    traces=[(0, TRACE)],
)
HEADERS_BUNDLE = build_bundle(
    origin=KEY_A,
    epoch=EPOCH,
    first=50,
    messages=[("orders", b"{}"), ("orders", b"[]"), ("orders", b"one"), ("orders", b"two")],
    traces=[(3, TRACE)],
    headers=[
        (0, 1, pack_headers({"content-type": "application/json", "tenant": "blå"})),
        (3, 3, pack_headers({"tenant": ""})),
    ],
    **SIGNED,
)

INSTANCE = ALPHA.with_instance("10.0.0.1-7947")
KEY_I = member_key(INSTANCE)
INSTANCE_RECORD = build_record(
    node_id=INSTANCE, epoch=EPOCH, incarnation=0, addresses=(), valid_until=EPOCH + 2, minor=2
)
INSTANCE_UPDATE = build_update(
    target=KEY_B,
    epoch=EPOCH,
    incarnation=7,
    state=MemberState.SUSPECT,
    signer=KEY_I,
    instance=INSTANCE.instance,
)
INSTANCE_BUNDLE = build_bundle(
    origin=KEY_I, epoch=EPOCH, first=1, messages=[("", b"hello")], instance=INSTANCE.instance
)

GRANT = pack_grant(Grant(bytes(range(32)), "pay", Audience(("/node/b*",), ("/node/bad",))))
TOPIC_KEY = keyring.TopicKey(ALPHA, GRANT)
with mock.patch.object(keyring.os, "urandom", bytes):  # nonces of zeros
    SEALED_BUNDLE = build_bundle(
        origin=KEY_A,
        epoch=EPOCH,
        first=54,
        messages=[("pay", b"4.20"), ("news", b"open"), ("pay", b"3.10")],
        headers=[(0, 0, pack_headers({"order": "17"}))],
        keys={"pay": TOPIC_KEY},
        **SIGNED,
    )
    SEALED_CHUNK = build_bundle(
        origin=KEY_A,
        epoch=EPOCH,
        first=58,
        messages=[("pay", b"second half")],
        chunk=(1, 2, 23),
        keys={"pay": TOPIC_KEY},
        **SIGNED,
    )

_MLKEM_KEY = mlkem.MLKEM768PrivateKey.from_seed_bytes(bytes(range(64)))
_X25519_KEY = x25519.X25519PrivateKey.from_private_bytes(bytes(range(32)))
REQUESTER_KEY = key_wrap.PrivateKey(_MLKEM_KEY, _X25519_KEY)
KEY_REQUEST = build_key_request(
    TOPIC_KEY.ref,
    requester=KEY_B,
    instance="",
    public_key=b"".join(key.public_key().public_bytes_raw() for key in (_MLKEM_KEY, _X25519_KEY)),
    **SIGNED,
)

# Golden name -> the frames that one side writes on a link, in order. Compressed output varies
# between zstd versions, so those bytes are only decoded, never compared.
STREAMS: dict[str, tuple[Frame, ...]] = {
    "hello": (
        Hello(
            major=1,
            minor=0,
            features=0,
            cluster="default",
            record=BARE_RECORD,
            max_datagram_bytes=1_472,
            link_id=b"L" * 16,
            wanted=True,
        ),
    ),
    "hello with all": (
        Hello(
            major=1,
            minor=7,
            features=5,
            cluster="blue",
            record=RECORD,
            max_datagram_bytes=65_527,
            link_id=b"L" * 16,
            wanted=False,
            replaces=b"R" * 16,
            receiver_record=BARE_RECORD,
        ),
    ),
    "credit": (
        Credit(((Lane.GOSSIP, 262_144), (Lane.SYNC, 63), (Lane.DIRECT, 0), (Lane.IHAVE, 1 << 40))),
    ),
    "wanted": (LinkWanted(True), LinkWanted(False)),
    "facts": (StateUpdates((SUSPECT, ALIVE, LEFT)), StateUpdates(())),
    "goodbye": (Goodbye(0x10, "maintenance"), Goodbye(0)),
    "certificates wanted": (CertificatesRequest((bytes(range(16)), b"k" * 16)),),
    "certificates": (
        Certificates(((b"leaf certificate", b"intermediate certificate"), (b"other leaf",))),
        Certificates(()),
    ),
    "graft": (
        Graft(
            (
                GraftEntry(KEY_A, EPOCH, ((1, 1), (3, 70_000)), True),
                GraftEntry(KEY_B, EPOCH + 1, (), False),
            )
        ),
    ),
    "prune": (Prune((KEY_A, KEY_B)),),
    "graft refused": (
        GraftRefused(KEY_A, EPOCH, ((3, 9),), GraftRefusedReason.BUSY),
        GraftRefused(KEY_A, EPOCH, (), GraftRefusedReason.FULL),
        GraftRefused(KEY_B, EPOCH, ((1, 1), (5, 6)), GraftRefusedReason.GONE),
    ),
    "ihave": (
        IHave((Announcement(KEY_A, EPOCH, 1, 3, 0), Announcement(KEY_B, EPOCH, 70_000, 70_000, 4))),
        IHave((Announcement(KEY_A, EPOCH, 4, 4, 2),)),
        IHave((Announcement(KEY_A, EPOCH + 1, 1, 1, 255),)),
    ),
    "gossip": (Gossip(1, BUNDLE), Gossip(2, BARE_BUNDLE)),
    "gossip with traces": (Gossip(1, TRACED_BUNDLE), Gossip(1, FIRST_TRACED_BUNDLE)),
    "gossip with headers": (Gossip(1, HEADERS_BUNDLE),),
    "gossip zstd": (Gossip(255, ZSTD_BUNDLE),),
    "gossip of an instance": (Gossip(1, INSTANCE_BUNDLE),),
    "sealed gossip": (Gossip(1, SEALED_BUNDLE),),
    "sealed chunk": (Chunk(1, SEALED_CHUNK),),
    "keys": (
        KeyRequest(*TOPIC_KEY.ref),
        KeyReply(*TOPIC_KEY.ref, GRANT),
        KeyReply(*TOPIC_KEY.ref, b""),
    ),
    "key outside its audience": (KeyReply(*TOPIC_KEY.ref, b"", is_outside_audience=True),),
    "key handover": (
        KeyHandover((HandedKey(TOPIC_KEY.origin, GRANT, EPOCH, ("pay", "failed")),)),
        KeysTaken((TOPIC_KEY.id,)),
        KeysTaken(()),
    ),
    "relayed keys": (
        RelayedKeyRequest(KEY_REQUEST, KEY_A, 11),
        RelayedKeyRequest(KEY_REQUEST, None, 0),
        RelayedGrant(KEY_REQUEST.id, KEY_A, bytes(1_200)),
        GrantReceipt(KEY_REQUEST.id, b"T" * 16),
    ),
    "repair": (Repair(3, BUNDLE),),
    "chunk": (Chunk(2, CHUNK_BUNDLE),),
    "repair of a chunk": (Repair(4, CHUNK_BUNDLE),),
    "digest": (
        Digest(
            (
                DigestEntry(KEY_A, EPOCH, ((1, 40), (44, 44), (100_000, 1 << 40))),
                DigestEntry(KEY_B, EPOCH, ()),
            ),
            is_last=False,
        ),
        Digest((DigestEntry(KEY_A, EPOCH, ((45, 45),)),), is_last=True),
        Digest(()),
    ),
    "pages of a digest": (
        Digest((DigestEntry(KEY_B, EPOCH, ((1, 39),)),), is_last=False, seen_only=True, round=1),
        Digest((), round=31),
    ),
    "checkpoint": (
        Checkpoint(KEY_B, 1_500, (DigestEntry(KEY_A, EPOCH, ((1, 40), (44, 44))),)),
        Checkpoint(KEY_B, 0, ()),
    ),
    "absence": (
        Absence(
            KEY_B,
            EPOCH,
            1_500,
            is_exact=True,
            positions=(Unread((KEY_A, EPOCH), 41, 44),),
            backlogs=(
                Backlog(
                    SubscriberName(b"topics..", b"function"),
                    is_shared=True,
                    message_count=7,
                    unread=(Unread((KEY_A, EPOCH), 30, 40),),
                ),
            ),
            groups=(b"billing.",),
        ),
        Absence(KEY_B, EPOCH, 0, is_exact=False, positions=(Unread((KEY_A, EPOCH), 1, 0),)),
    ),
    "absence with custody": (
        Absence(
            KEY_B,
            EPOCH,
            0,
            is_exact=True,
            positions=(Unread((KEY_A, EPOCH), 41, 40),),
            backlogs=(
                Backlog(
                    SubscriberName(b"topics..", b"function"),
                    is_shared=False,
                    message_count=2,
                    unread=(Unread((KEY_A, EPOCH), 30, 30), Unread((KEY_A, EPOCH), 40, 40)),
                    started=(Started((KEY_A, EPOCH), 30, 1),),
                    received=(Unread((KEY_A, EPOCH), 42, 43),),
                    left_ms=EPOCH + 5,
                ),
            ),
            node_id=BETA,
            topics=("orders.*",),
            purpose=Purpose.HAND_ON,
        ),
    ),
    "keep": (Keep(True, (Unread((KEY_A, EPOCH), 30, 40),), ((KEY_B, EPOCH),)),),
    "keep reply": (KeepReply(True, True, 11), KeepReply(False, False)),
    "claim": (Claim(KEY_B, EPOCH),),
    "digest hashes": (
        DigestHashes(bytes(range(256)) * 8, round=1, is_joining=True),
        DigestHashes(bytes(2_048), round=31, wants_reply=True),
    ),
    "coverage wanted": (
        CoverageQuery(KEY_A, EPOCH, 45, 1, all_links=False, timeout_s=2.0, last=45),
        CoverageQuery(KEY_A, EPOCH, 1, (1 << 32) - 1, all_links=True, timeout_s=0.001, last=4_096),
    ),
    "coverage wanted since": (
        CoverageQuery(KEY_A, EPOCH, 45, 1, all_links=False, timeout_s=2.0, last=60, start_seq=7),
    ),
    "coverage": (
        CoverageReply(KEY_A, EPOCH, 45, 1, b"", is_last=True),
        CoverageReply(KEY_A, EPOCH, 45, 7, KEY_A[:8] + KEY_B[:8], is_last=False),
    ),
    "behind": (Behind(KEY_A, EPOCH, 45, 3, KEY_B[:8]),),
    "undialable": (Undialable("10.0.0.9:7946"),),
    "bucket hashes": (BucketHashes(bytes(range(256)) * 8),),
    "rows": (
        MemberEntries(
            (0, 7, 255),
            (
                MemberEntry(KEY_A, EPOCH, 3, MemberState.ALIVE),
                MemberEntry(KEY_B, EPOCH, 0, MemberState.DEAD),
            ),
            True,
        ),
        MemberEntries((), (), False),
    ),
    "records wanted": (RecordsRequest((KEY_A, KEY_B)),),
    "records": (
        Records((RECORD, BARE_RECORD), (LEFT,), ("10.0.0.9:7946",)),
        Records(()),
    ),
    "records of instances": (Records((INSTANCE_RECORD,), (INSTANCE_UPDATE,)),),
    "direct": (
        Direct(DirectKind.MESSAGE, 1, b"for you alone"),
        Direct(DirectKind.REQUEST, 70_000, b""),
        Direct(DirectKind.REPLY, 2, b"\x00\xff"),
        Direct(DirectKind.FAILURE, 3, b"ValueError\nno such item"),
    ),
    "direct to a handler": (
        Direct(
            DirectKind.CALL,
            4,
            pack_call(CallPayload("price", 9.5, b"currency:EUR\n", b"coffee")),
        ),
        Direct(DirectKind.CANCEL, 4, b""),
        Direct(DirectKind.REFUSAL, 4, pack_refusal(RejectReason.BUSY)),
    ),
    "large call and reply": (
        Direct(
            DirectKind.LARGE_CALL,
            5,
            pack_large_announcement(
                70_000, pack_call(CallPayload("shrink", 9.5, b"size:64\n", b""))
            ),
        ),
        Direct(DirectKind.LARGE_REPLY, 5, pack_large_announcement(5_000_000)),
        Direct(DirectKind.PIECES_WANTED, 5, b"\x00"),
        Direct(DirectKind.PIECES_WANTED, 5, b"\x01"),
        Direct(DirectKind.REPLY_REFUSED, 5, b""),
        Direct(DirectKind.REFUSAL, 5, pack_refusal(RejectReason.TOO_LARGE)),
    ),
    "pieces": (Piece(False, 5, 0, b"\x89PNG"), Piece(True, 70_000, 152, b"\x00\xff")),
}
DATAGRAMS: dict[str, tuple[Ping | Ack, ...]] = {
    "ping": (Ping(b"12345678"), Ping(b"\x00" * 8, (SUSPECT,))),
    "ack": (Ack(b"12345678"), Ack(b"\xff" * 8, (ALIVE, LEFT))),
}


def frames(messages: tuple[Frame, ...]) -> list[bytes]:
    """Encode what one side writes on one link."""
    encoder = LinkEncoder()
    return [b"".join(encoder.encode(message)) for message in messages]


def lane_of(frame: bytes) -> Lane:
    """Return the lane that a well-formed frame travels on."""
    return Lane(frame[0] >> 4)


def read(bodies: list[bytes]) -> tuple[Frame, ...]:
    """Decode what one side wrote on one link."""
    decoder = LinkDecoder()
    return tuple(
        decoder.decode(lane_of(body), body) if body[0] < 0x70 else decode_datagram(body)
        for body in bodies
    )


def golden() -> dict[str, list[bytes]]:
    """Return the golden bytes of wire version 1, by example name."""
    stored = json.loads(GOLDEN.read_text())
    return {name: [bytes.fromhex(each) for each in bodies] for name, bodies in stored.items()}


if __name__ == "__main__":
    if sys.argv[1:] != ["--write"]:
        sys.exit("Pass --write to replace the golden bytes.")
    GOLDEN.write_text(
        json.dumps(
            {
                name: [frame.hex() for frame in frames(messages)]
                for name, messages in {**STREAMS, **DATAGRAMS}.items()
            },
            indent=1,
        )
        + "\n"
    )
