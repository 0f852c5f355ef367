"""Each wire limit can be reached, and exceeding it by one is rejected."""

import msgpack
import pytest

from plumtree_quic import wire
from plumtree_quic.errors import ConfigError, WireError
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.broadcast import Announcement, IHave
from plumtree_quic.messages.link import Certificates, CertificatesRequest, Credit, Lane
from plumtree_quic.messages.membership import Records
from plumtree_quic.net import framing
from plumtree_quic.proto.broadcast.sync import anti_entropy
from plumtree_quic.proto.membership import dissemination, push_pull
from plumtree_quic.security import verifier
from tests.rigs.wire_examples import ALIVE, BUNDLE, EPOCH, KEY_A, KEY_B, RECORD, frames, read


def pack(*fields):
    return msgpack.packb(fields, use_bin_type=True)


def hello(cluster="default", link_id=b"L" * 16, *more):
    return b"\x01" + pack(1, 0, 0, cluster, RECORD.raw, 1_472, link_id, True, b"", b"", *more)


def record(**changes):
    fields = {
        "node_id": "spiffe://d.test/n",
        "epoch": 1,
        "incarnation": 0,
        "addresses": (),
        "zone": "",
        "meta": b"",
        "valid_until": 0,
        "chain": (),
        "algorithm": 0,
        "key_id": b"",
        "signed_at": 0,
        "signature": b"",
        "more": (),
    } | changes
    signature, more = fields.pop("signature"), fields.pop("more")
    return pack(pack(*fields.values(), *more), signature)


def bundle(topics=("t",), signature=b"", body=b"\x00\x00", body_bytes=None, compression=0, more=()):
    size = len(body) if body_bytes is None else body_bytes
    header = pack(KEY_A, 1, 1, 1, topics, 0, 1, 0, compression, size, 0, b"", 0, *more)
    return b"".join(
        (len(header).to_bytes(2, "big"), header, len(signature).to_bytes(2, "big"), signature, body)
    )


def largest_body(spare):
    """Return a body that fills the largest bundle. Relays do not decode it."""
    empty = len(bundle(body=b"", body_bytes=1, compression=1))
    return bytes(wire.values.MAX_BUNDLE_BYTES + 1_024 - empty + spare)


def control(body):
    return lambda: wire.decode(Lane.CONTROL, body)


def graft(body):
    return lambda: wire.decode(Lane.GRAFT, body)


def sync(body):
    return lambda: wire.LinkDecoder().decode(Lane.SYNC, body)


def backlog(stream_count):
    return bytes(8), bytes(8), False, 1, ((KEY_A, 1, 1, 1),) * stream_count


def absence(backlogs, groups=()):
    return sync(b"\x48" + pack(KEY_B, 1, 0, True, (), backlogs, groups, False))


LIMITS = {
    # name: (limit, function that returns a decoder for an input of that size)
    "bytes of a cluster's name": (64, lambda n: control(hello("c" * n))),
    "bytes of a zone": (64, lambda n: lambda: wire.parse_record(record(zone="z" * n))),
    "bytes of meta": (512, lambda n: lambda: wire.parse_record(record(meta=bytes(n)))),
    "addresses": (8, lambda n: lambda: wire.parse_record(record(addresses=("a",) * n))),
    "bytes of an address": (
        262,
        lambda n: lambda: wire.parse_record(record(addresses=("a" * n,))),
    ),
    "certificates": (4, lambda n: lambda: wire.parse_record(record(chain=(b"c",) * n))),
    "bytes of a certificate": (
        4_096,
        lambda n: lambda: wire.parse_record(record(chain=(bytes(n),))),
    ),
    "bytes of a record's signature": (
        512,
        lambda n: lambda: wire.parse_record(record(signature=bytes(n))),
    ),
    "bytes of a record": (
        8_000,
        lambda n: lambda: wire.parse_record(record(more=(1, "", bytes(n - len(record()) - 6)))),
    ),
    "bytes of a goodbye's reason": (128, lambda n: control(b"\x05" + pack(0, "r" * n))),
    "bytes of a hello": (
        wire.MAX_HELLO_BYTES,
        lambda n: control(hello("c", b"L" * 16, b"", bytes(n - len(hello("c")) - 5))),
    ),
    "updates in a frame": (4_096, lambda n: control(b"\x04" + pack(*[ALIVE.raw] * n))),
    "origins in a graft": (64, lambda n: graft(b"\x11" + pack(*[(KEY_A, 1, (), True)] * n))),
    "ranges in a graft": (
        64,
        lambda n: graft(
            b"\x11"
            + pack(
                (KEY_A, 1, ((1, 1),), True),
                (KEY_B, 1, tuple((each, each) for each in range(1, n)), True),
            )
        ),
    ),
    "origins in a prune": (4_096, lambda n: graft(b"\x12" + KEY_A * n)),
    "ranges in a GraftRefused": (
        64,
        lambda n: graft(
            b"\x13" + pack(KEY_A, 1, tuple((each, each) for each in range(1, n + 1)), 1)
        ),
    ),
    "entries in a checkpoint": (
        256,
        lambda n: sync(b"\x47" + pack(KEY_B, 0, ((KEY_A, 1, ()),) * n)),
    ),
    "ranges in a checkpoint": (
        256,
        lambda n: sync(
            b"\x47"
            + pack(
                KEY_B,
                0,
                ((KEY_A, 1, ((1, 1),)), (KEY_A, 2, tuple((each, each) for each in range(1, n)))),
            )
        ),
    ),
    "positions in an absence": (
        512,
        lambda n: sync(b"\x48" + pack(KEY_B, 1, 0, True, ((KEY_A, 1, 1, 1),) * n, (), (), False)),
    ),
    "backlogs in an absence": (256, lambda n: absence((backlog(0),) * n)),
    "streams in the backlogs of an absence": (768, lambda n: absence((backlog(1), backlog(n - 1)))),
    "groups in an absence": (256, lambda n: absence((), (bytes(8),) * n)),
    "keys of records": (4_096, lambda n: sync(b"\x45" + KEY_A * n)),
    "records in a frame": (256, lambda n: sync(b"\x46" + pack((record(),) * n, (), ()))),
    "busy addresses": (16, lambda n: sync(b"\x46" + pack((), (), ("a",) * n))),
    "bytes of a busy address": (262, lambda n: sync(b"\x46" + pack((), (), ("a" * n,)))),
    "member entries": (4_096, lambda n: sync(b"\x44" + pack(b"", ((KEY_A, 1, 0, 0),) * n, True))),
    "buckets": (256, lambda n: sync(b"\x44" + pack(bytes(n), (), True))),
    "entries in a digest": (
        4_096,
        lambda n: sync(
            b"\x42\x01" + (b"\x00" + KEY_A + bytes(5) + b"\x01\x00") + b"\x02\x00" * (n - 1)
        ),
    ),
    "ranges in a digest entry": (
        4_096,
        lambda n: sync(
            b"\x42\x01\x00" + KEY_A + bytes(5) + b"\x01" + wire.varint(n) + b"\x02\x00" * n
        ),
    ),
    "announcements": (
        4_096,
        lambda n: (
            lambda: wire.LinkDecoder().decode(
                Lane.IHAVE,
                b"\x21\x00"
                + KEY_A
                + bytes(5)
                + b"\x01\x01\x00\x00"
                + b"\x02\x01\x00\x00" * (n - 1),
            )
        ),
    ),
    "updates on a probe": (
        32,
        lambda n: lambda: wire.decode_datagram(b"\x71" + bytes(8) + pack(*[ALIVE.raw] * n)),
    ),
    "lanes in a credit": (7, lambda n: control(b"\x02" + b"\x00\x05" * n)),
    "topics of a bundle": (
        16,
        lambda n: lambda: wire.parse_bundle(bundle(tuple(str(each) for each in range(n)))),
    ),
    "bytes of a topic": (255, lambda n: lambda: wire.parse_bundle(bundle(("t" * n,)))),
    "bytes of a bundle's signature": (
        512,
        lambda n: lambda: wire.parse_bundle(bundle(signature=bytes(n))),
    ),
    "bytes of a bundle": (
        wire.values.MAX_BUNDLE_BYTES + 1_024,
        lambda n: (
            lambda: wire.parse_bundle(
                bundle(
                    body=largest_body(n - wire.values.MAX_BUNDLE_BYTES - 1_024),
                    body_bytes=1,
                    compression=1,
                )
            )
        ),
    ),
    "bytes of an unpacked body": (
        wire.values.MAX_BUNDLE_BYTES,
        lambda n: lambda: wire.parse_bundle(bundle(body=bytes(n))),
    ),
    "bytes of a direct message": (
        65_536,
        lambda n: lambda: wire.decode(Lane.DIRECT, b"\x51\x00\x01" + bytes(n)),
    ),
}


@pytest.mark.parametrize("name", LIMITS)
def test_limit_is_accepted_and_one_more_is_rejected(name):
    limit, decode = LIMITS[name]
    decode(limit)()
    with pytest.raises(WireError):
        decode(limit + 1)()


@pytest.mark.parametrize(
    ("value", "size"),
    [
        (0, 1),
        (0x3F, 1),
        (0x40, 2),
        (0x3FFF, 2),
        (0x4000, 4),
        (0x3FFF_FFFF, 4),
        (0x4000_0000, 8),
        (wire.values.MAX_SEQ, 8),
    ],
)
def test_varint_uses_the_shortest_rfc_9000_encoding(value, size):
    assert len(wire.varint(value)) == size
    credit = Credit(((Lane.GOSSIP, value),))
    assert read(frames((credit,))) == (credit,)


def test_negative_varint_is_rejected():
    with pytest.raises(OverflowError):
        wire.varint(-1)


@pytest.mark.parametrize("cut", range(1, 8))
def test_truncated_varint_is_rejected(cut):
    with pytest.raises(WireError, match="truncated varint"):
        wire.decode(Lane.CONTROL, b"\x02\x03" + wire.varint(wire.values.MAX_SEQ)[:cut])
    with pytest.raises(WireError, match="truncated varint"):
        wire.decode(Lane.CONTROL, b"\x02\x03")


def test_key_list_with_a_partial_key_is_rejected():
    for size in (0, 1, 15, 17, 31, 33):
        for lane, kind in ((Lane.GRAFT, b"\x12"), (Lane.SYNC, b"\x45")):
            with pytest.raises(WireError):
                wire.decode(lane, kind + bytes(size))


def test_digest_without_flags_is_rejected():
    with pytest.raises(WireError, match="truncated digest"):
        wire.LinkDecoder().decode(Lane.SYNC, b"\x42")


def test_announcement_without_a_hop_count_is_rejected():
    whole = frames((IHave((Announcement(KEY_A, EPOCH, 1, 1, 3),)),))[0]
    with pytest.raises(WireError, match=r"announcement is .*truncated"):
        wire.LinkDecoder().decode(Lane.IHAVE, whole[:-1])


@pytest.mark.parametrize("data", [b"", b"x"])
def test_msgpack_extension_is_rejected_even_in_an_unknown_field(data):
    with pytest.raises(WireError):
        wire.parse_record(record(more=(1, "", msgpack.ExtType(5, data))))


def test_building_a_record_too_large_for_a_hello_fails():
    def build(chain_bytes):
        return wire.build_record(
            node_id=NodeId("spiffe://test/node/a"),
            epoch=1,
            incarnation=0,
            addresses=(),
            valid_until=1,
            chain=(bytes(4_000), bytes(chain_bytes - 4_000)),
            sign=lambda _header, _body: bytes(64),
        )

    overhead = len(build(7_000).raw) - 7_000
    assert len(build(8_000 - overhead).raw) == 8_000
    with pytest.raises(ConfigError, match="is 8001 bytes long"):
        build(8_001 - overhead)


def test_oversized_records_frame_is_rejected():
    record = wire.build_record(
        node_id=NodeId("spiffe://test/node/a"),
        epoch=1,
        incarnation=0,
        addresses=(),
        valid_until=1,
        chain=(bytes(3_000),),
    )
    fits = (wire.frames.MAX_RECORDS_FRAME_BYTES - 64) // (len(record.raw) + 3)
    body = wire.encode(Records((record,) * fits))
    assert len(wire.decode(Lane.SYNC, body).records) == fits
    with pytest.raises(WireError, match="Records frame is too large"):
        wire.decode(Lane.SYNC, wire.encode(Records((record,) * (fits + 1))))


def test_oversized_certificates_frame_is_rejected():
    chain = (bytes(3_000),)
    fits = (wire.frames.MAX_CERTIFICATES_FRAME_BYTES - 8) // 3_004
    body = wire.encode(Certificates((chain,) * fits))
    assert len(wire.decode(Lane.CONTROL, body).chains) == fits
    with pytest.raises(WireError, match="Certificates frame is too large"):
        wire.decode(Lane.CONTROL, wire.encode(Certificates((chain,) * (fits + 1))))


def test_certificate_chain_has_one_to_four_entries():
    assert wire.decode(Lane.CONTROL, wire.encode(Certificates(((b"x",) * 4,))))
    for chain in ((), (b"x",) * 5, (b"",), (bytes(wire.signed.MAX_CERTIFICATE_BYTES + 1),)):
        with pytest.raises(WireError):
            wire.decode(Lane.CONTROL, wire.encode(Certificates((chain,))))


@pytest.mark.parametrize("count", [0, wire.frames.MAX_CERTIFICATES_PER_REQUEST + 1])
def test_certificates_request_has_1_to_64_key_ids(count):
    with pytest.raises(WireError, match="key ID list"):
        wire.decode(Lane.CONTROL, wire.encode(CertificatesRequest((bytes(16),) * count)))
    with pytest.raises(WireError, match="key ID list"):
        wire.decode(Lane.CONTROL, wire.encode(CertificatesRequest((bytes(15),))))


@pytest.mark.parametrize("thing", [RECORD, ALIVE, BUNDLE], ids=lambda each: type(each).__name__)
def test_signed_parts_exclude_the_signature(thing):
    header, body = thing.signed_parts
    assert header in thing.raw
    assert thing.raw.endswith(body)
    assert thing.signature not in header + body or not thing.signature


def test_verifier_limits_match_the_wire_limits():
    assert verifier.MAX_REQUESTED_CERTIFICATES == wire.frames.MAX_CERTIFICATES_PER_REQUEST
    assert verifier.MAX_CERTIFICATES_BYTES == wire.frames.MAX_CERTIFICATES_FRAME_BYTES


def test_sender_frame_sizes_fit_the_lane_limits():
    """A frame over its lane's limit closes the link."""
    control, sync = (
        framing.MAX_FRAME_BYTES_BY_LANE[Lane.CONTROL],
        framing.MAX_FRAME_BYTES_BY_LANE[Lane.SYNC],
    )
    assert control > dissemination.MAX_BATCH_BYTES + wire.signed.MAX_UPDATE_BYTES
    assert control > wire.frames.MAX_CERTIFICATES_FRAME_BYTES
    assert 2 * wire.signed.MAX_RECORD_BYTES < wire.MAX_HELLO_BYTES < control
    assert push_pull.MAX_REPLY_BYTES < wire.frames.MAX_RECORDS_FRAME_BYTES < sync
    assert sync > anti_entropy.DIGEST_PAGE_BYTES
    entry_bytes = 16 + 9 + 9 + 3
    assert push_pull.MAX_ENTRIES_PER_FRAME * entry_bytes + 300 < sync
