"""Every frame type survives encoding and decoding, with any valid contents."""

import string
from unittest import mock

import attrs
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from plumtree_quic import wire
from plumtree_quic.errors import ConfigError, WireError
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.broadcast import (
    MAX_DIGEST_ROUND,
    MAX_WAITERS,
    Announcement,
    Behind,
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
from plumtree_quic.messages.direct import Direct, DirectKind, Piece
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
from plumtree_quic.messages.signed import Compression, MemberState, SignatureAlgorithm, chunk_span
from tests.rigs.marks import sweep
from tests.rigs.wire_examples import ALIVE, BARE_RECORD, EPOCH, KEY_A, KEY_B, RECORD, frames, read

keys = st.binary(min_size=16, max_size=16)
empty_or_16 = st.sampled_from((b"", bytes(16), b"k" * 16))
epochs = st.integers(1, wire.values.MAX_EPOCH)
seqs = st.integers(1, wire.values.MAX_SEQ)
incarnations = st.integers(0, wire.values.MAX_INCARNATION)
times = st.integers(0, wire.values.MAX_MILLISECONDS)
hops = st.integers(0, 255)


def texts(bytes_max):
    return st.text(st.characters(categories=("L", "N", "P", "S", "Zs")), max_size=bytes_max).filter(
        lambda text: len(text.encode()) <= bytes_max
    )


@st.composite
def range_lists(draw, limit=8):
    bounds = sorted(draw(st.sets(seqs, max_size=2 * limit)))
    return tuple(zip(bounds[::2], bounds[1::2], strict=False))


signatures = st.fixed_dictionaries(
    {
        "algorithm": st.sampled_from(SignatureAlgorithm),
        "key_id": empty_or_16,
        "signed_at": times,
        "sign": st.binary(max_size=128).map(lambda blob: lambda header, body: blob),
    }
)
segments = st.text(string.ascii_lowercase + string.digits + "-_", min_size=1, max_size=20)
node_ids = st.lists(segments, min_size=1, max_size=3).map(
    lambda path: NodeId.parse("spiffe://d.test/" + "/".join(path))
)
records = st.builds(
    lambda signature, **fields: wire.build_record(**fields, **signature),
    signature=signatures,
    node_id=node_ids,
    epoch=epochs,
    incarnation=incarnations,
    addresses=st.lists(texts(40), max_size=8).map(tuple),
    valid_until=times,
    zone=texts(64),
    meta=st.binary(max_size=512),
    chain=st.lists(st.binary(min_size=1, max_size=600), max_size=4).map(tuple),
)
state_updates = st.builds(
    lambda signature, **fields: wire.build_update(**fields, **signature),
    signature=signatures,
    target=keys,
    epoch=epochs,
    incarnation=incarnations,
    state=st.sampled_from((MemberState.ALIVE, MemberState.SUSPECT, MemberState.LEFT)),
    signer=keys,
)
topics = texts(24)
bundles = st.builds(
    lambda signature, names, payloads, **fields: wire.build_bundle(
        messages=[(names[at % len(names)], payload) for at, payload in enumerate(payloads)],
        **fields,
        **signature,
    ),
    signature=signatures,
    names=st.lists(topics, min_size=1, max_size=16, unique=True),
    payloads=st.lists(st.binary(max_size=200), min_size=1, max_size=20),
    previous=st.none() | st.tuples(st.just(1), seqs),
    origin=keys,
    epoch=st.integers(2, wire.values.MAX_EPOCH),
    first=st.integers(1, wire.values.MAX_SEQ - 20),
    zstd_level=st.sampled_from((None, 1, 3, 19)),
    min_zstd_bytes=st.sampled_from((0, 256)),
)


@st.composite
def chunks(draw):
    count = draw(st.integers(2, 9))
    total = draw(st.integers(count, 400).filter(lambda size: chunk_span(0, count, size)))
    index = draw(st.integers(0, count - 1))
    first, end = chunk_span(index, count, total)
    return wire.build_bundle(
        origin=draw(keys),
        epoch=draw(epochs),
        first=draw(st.integers(10, wire.values.MAX_SEQ - 20)),
        messages=[(draw(topics), draw(st.binary(min_size=end - first, max_size=end - first)))],
        zstd_level=draw(st.sampled_from((None, 3))),
        chunk=(index, count, total),
        **draw(signatures),
    )


update_lists = st.lists(state_updates, max_size=4).map(tuple)
announcements = st.builds(
    lambda origin, epoch, first, extra, hop: Announcement(
        origin, epoch, first, min(first + extra, wire.values.MAX_SEQ), hop
    ),
    st.sampled_from([bytes([n]) * 16 for n in range(6)]),
    st.integers(1, 3),
    seqs,
    st.integers(0, 1 << 20),
    hops,
)
digest_entries = st.builds(
    DigestEntry, st.sampled_from([bytes([n]) * 16 for n in range(6)]), st.integers(1, 3),
    range_lists(),
)  # fmt: skip
member_entries = st.builds(MemberEntry, keys, epochs, incarnations, st.sampled_from(MemberState))
calls = st.builds(
    wire.CallPayload,
    st.from_regex(r"[A-Za-z0-9._-]{1,63}", fullmatch=True),
    st.integers(1, 3_600_000).map(lambda ms: ms / 1000),
    st.binary(max_size=wire.headers.MAX_HEADERS_BYTES),
    st.binary(max_size=300),
    st.sampled_from([b"", bytes(range(1, 25)) + b"\x01"]),
)
large_sizes = st.integers(wire.MAX_PAYLOAD_BYTES + 1, wire.MAX_MESSAGE_BYTES)
# These kinds have structured payloads.
PACKED_KINDS = (
    DirectKind.CALL,
    DirectKind.LARGE_CALL,
    DirectKind.LARGE_REPLY,
    DirectKind.PIECES_WANTED,
    DirectKind.WATCH,
)

MESSAGES = {
    Hello: st.builds(
        Hello,
        st.integers(0, 255),
        st.integers(0, 255),
        st.integers(0, (1 << 62) - 1),
        texts(64),
        records,
        st.integers(1_200, 65_527),
        keys,
        st.booleans(),
        empty_or_16,
        st.none() | records,
    ),
    Credit: st.dictionaries(st.sampled_from(Lane), st.integers(0, wire.values.MAX_SEQ)).map(
        lambda consumed: Credit(tuple(consumed.items()))
    ),
    LinkWanted: st.builds(LinkWanted, st.booleans()),
    StateUpdates: st.builds(StateUpdates, update_lists),
    Goodbye: st.builds(Goodbye, st.integers(0, 0xFFFF), texts(128)),
    Graft: st.lists(
        st.builds(GraftEntry, keys, epochs, range_lists(4), st.booleans()), min_size=1, max_size=8
    ).map(lambda entries: Graft(tuple(entries))),
    Prune: st.lists(keys, min_size=1, max_size=20).map(lambda each: Prune(tuple(each))),
    GraftRefused: st.builds(
        GraftRefused, keys, epochs, range_lists(), st.sampled_from(GraftRefusedReason)
    ),
    IHave: st.lists(announcements, max_size=10).map(lambda each: IHave(tuple(each))),
    Gossip: st.builds(Gossip, hops, bundles),
    Chunk: st.builds(Chunk, hops, chunks()),
    Repair: st.builds(Repair, hops, bundles | chunks()),
    Digest: st.builds(
        Digest,
        st.lists(digest_entries, max_size=6).map(tuple),
        st.booleans(),
        st.booleans(),
        st.integers(0, MAX_DIGEST_ROUND),
    ),
    DigestHashes: st.builds(
        DigestHashes,
        st.binary(min_size=2_048, max_size=2_048),
        st.integers(0, MAX_DIGEST_ROUND),
        st.booleans(),
        st.booleans(),
        times,
    ),
    CoverageQuery: st.builds(
        lambda key, epoch, seq, number, wide, ms, more, since, waiters: CoverageQuery(
            key,
            epoch,
            seq,
            number,
            wide,
            ms / 1000,
            min(seq + more, wire.values.MAX_SEQ),
            min(since, seq),
            bytes(8 * waiters),
        ),
        keys,
        epochs,
        seqs,
        st.integers(1, wire.frames.MAX_COVERAGE_ROUND),
        st.booleans(),
        st.integers(1, wire.frames.MAX_COVERAGE_MS),
        st.integers(0, wire.values.MAX_CHUNKS - 1),
        st.one_of(st.just(0), seqs),
        st.integers(0, MAX_WAITERS),
    ),
    Behind: st.builds(
        Behind,
        keys,
        epochs,
        seqs,
        st.integers(1, wire.frames.MAX_COVERAGE_ROUND),
        st.lists(st.binary(min_size=8, max_size=8), min_size=1, max_size=9).map(b"".join),
    ),
    Undialable: st.builds(Undialable, texts(40)),
    CoverageReply: st.builds(
        CoverageReply,
        keys,
        epochs,
        seqs,
        st.integers(1, wire.frames.MAX_COVERAGE_ROUND),
        st.lists(st.binary(min_size=8, max_size=8), max_size=9).map(b"".join),
        st.booleans(),
    ),
    BucketHashes: st.binary(min_size=2_048, max_size=2_048).map(BucketHashes),
    MemberEntries: st.builds(
        MemberEntries,
        st.lists(st.integers(0, 255), max_size=256).map(tuple),
        st.lists(member_entries, max_size=10).map(tuple),
        st.booleans(),
    ),
    CertificatesRequest: st.lists(
        st.binary(min_size=16, max_size=16),
        min_size=1,
        max_size=wire.frames.MAX_CERTIFICATES_PER_REQUEST,
    ).map(lambda each: CertificatesRequest(tuple(each))),
    Certificates: st.lists(
        st.lists(st.binary(min_size=1, max_size=60), min_size=1, max_size=4).map(tuple), max_size=8
    ).map(lambda each: Certificates(tuple(each))),
    RecordsRequest: st.lists(keys, min_size=1, max_size=20).map(
        lambda each: RecordsRequest(tuple(each))
    ),
    Records: st.builds(
        Records,
        st.lists(records, max_size=3).map(tuple),
        update_lists,
        st.lists(texts(40), max_size=16).map(tuple),
    ),
    Direct: st.builds(
        Direct,
        st.sampled_from([kind for kind in DirectKind if kind not in PACKED_KINDS]),
        st.integers(0, wire.values.MAX_SEQ),
        st.binary(max_size=300),
    )
    | st.builds(
        Direct,
        st.sampled_from([DirectKind.CALL, DirectKind.WATCH]),
        st.integers(0, wire.values.MAX_SEQ),
        calls.map(wire.pack_call),
    )
    | st.builds(
        Direct,
        st.just(DirectKind.LARGE_CALL),
        st.integers(0, wire.values.MAX_SEQ),
        st.builds(
            lambda size, call: wire.pack_large_announcement(
                size, wire.pack_call(attrs.evolve(call, payload=b""))
            ),
            large_sizes,
            calls,
        ),
    )
    | st.builds(
        Direct,
        st.just(DirectKind.LARGE_REPLY),
        st.integers(0, wire.values.MAX_SEQ),
        large_sizes.map(wire.pack_large_announcement),
    ),
    Piece: st.builds(
        Piece,
        st.booleans(),
        st.integers(0, wire.values.MAX_SEQ),
        st.integers(0, 2_048),
        st.binary(min_size=1, max_size=300),
    ),
    Ping: st.builds(Ping, st.binary(min_size=8, max_size=8), update_lists),
    Ack: st.builds(Ack, st.binary(min_size=8, max_size=8), update_lists),
}


@pytest.mark.parametrize("kind", MESSAGES, ids=lambda kind: kind.__name__)
@pytest.mark.parametrize("examples", sweep([15, 70], ci=[15]))
def test_frame_round_trips(kind, examples):
    @settings(max_examples=examples)
    @given(MESSAGES[kind])
    def round_trips(message):
        assert read(frames((message,))) == (message,)

    round_trips()


def test_record_carries_handler_names():
    record = wire.build_record(
        node_id=NodeId.parse("spiffe://d.test/n"), epoch=EPOCH, incarnation=0, addresses=(),
        valid_until=1, minor=2, handlers=("price", "Stock.all"),
    )  # fmt: skip
    assert wire.parse_record(record.raw).handlers == record.handlers == ("price", "Stock.all")


def record_with_extra_handlers():
    return wire.build_record(
        node_id=NodeId.parse("spiffe://d.test/n"), epoch=EPOCH, incarnation=0, addresses=(),
        valid_until=1, minor=7, handlers=("price",), extra_handlers=("map:a", "sitemap:b", "map:c"),
    )  # fmt: skip


def test_record_is_searched_by_whole_names_in_both_fields():
    record = record_with_extra_handlers()
    assert record.handlers == ("price", "map:a", "sitemap:b", "map:c")
    assert all(map(record.has_handler, record.handlers))
    assert not any(map(record.has_handler, ("", "pric", "rice", "map:b")))
    assert record.handlers_with_prefix("map:") == ["map:a", "map:c"]
    assert not BARE_RECORD.handler_text  # or members would offer it to each other as changed


@pytest.mark.parametrize(
    "value", [7, None, b"a", ("a",), "a\nb", pytest.param("a" * 5_121, id="long")]
)
def test_invalid_extra_handlers_are_ignored_because_older_nodes_relay_them(value):
    fields = wire.values.unpack_array(record_with_extra_handlers().signed_parts[0], 15)
    raw = wire.values.pack((wire.values.pack((*fields[:14], value)), b""))
    assert wire.parse_record(raw).handlers == ("price",)


@pytest.mark.slow
@given(calls)
def test_call_round_trips(call):
    assert wire.read_call(wire.pack_call(call)) == call


@pytest.mark.slow
@settings(max_examples=30)
@given(st.lists(MESSAGES[IHave] | MESSAGES[Digest], max_size=20), st.integers(1, 8))
def test_origin_indexes_round_trip_across_table_resets(messages, limit):
    # A small limit makes the table reset in the middle of frames.
    with mock.patch("plumtree_quic.wire.link_codec.MAX_ORIGINS_PER_LINK", limit):
        assert read(frames(tuple(messages))) == tuple(messages)


def test_origin_is_sent_in_full_once_and_then_by_index():
    first, second = frames((IHave((Announcement(KEY_A, EPOCH, 9, 9, 1),)),) * 2)
    assert KEY_A in first
    assert KEY_A not in second
    assert len(first) - len(second) == 22


def test_each_lane_has_its_own_origin_table():
    ihave, digest = frames(
        (IHave((Announcement(KEY_A, EPOCH, 9, 9, 1),)), Digest((DigestEntry(KEY_A, EPOCH, ()),)))
    )
    assert KEY_A in ihave
    assert KEY_A in digest


@pytest.mark.parametrize("frame", [b"\x21\x02\x01\x00\x00", b"\x42\x01\x02\x00"])
def test_undefined_index_is_rejected(frame):
    lane = Lane.IHAVE if frame[0] == 0x21 else Lane.SYNC
    with pytest.raises(WireError, match="undefined origin index"):
        wire.LinkDecoder().decode(lane, frame)


def test_index_is_rejected_after_a_table_reset():
    decoder = wire.LinkDecoder()
    define = b"\x00" + KEY_A + EPOCH.to_bytes(6, "big")
    decoder.decode(Lane.IHAVE, b"\x21" + define + b"\x01\x00\x00" + b"\x02\x01\x00\x00")
    with pytest.raises(WireError, match="undefined origin index"):
        decoder.decode(Lane.IHAVE, b"\x21\x01\x02\x01\x00\x00")


def test_full_origin_table_rejects_definitions_until_reset():
    decoder = wire.LinkDecoder()
    entry = b"\x00" + KEY_A + EPOCH.to_bytes(6, "big") + b"\x01\x00\x00"
    left = wire.link_codec.MAX_ORIGINS_PER_LINK
    while left:
        batch = min(left, 2_048)
        decoder.decode(Lane.IHAVE, b"\x21" + entry * batch)
        left -= batch
    with pytest.raises(WireError, match="invalid origin definition"):
        decoder.decode(Lane.IHAVE, b"\x21" + entry)
    decoder.decode(Lane.IHAVE, b"\x21\x01" + entry)


@pytest.mark.parametrize("seq", [1, 63, 16_383, (1 << 30) - 1, wire.values.MAX_SEQ])
def test_single_announcement_costs_at_most_20_bytes(seq):
    # Worst case: the table is full, and this origin has the highest index.
    encoder = wire.LinkEncoder()
    many = tuple(
        Announcement(index.to_bytes(16, "big"), EPOCH, 1, 1, 1)
        for index in range(wire.link_codec.MAX_ORIGINS_PER_LINK - 1)
    )
    encoder.encode(IHave((*many, Announcement(KEY_A, EPOCH, 1, 1, 1))))
    (body,) = encoder.encode(IHave((Announcement(KEY_A, EPOCH, seq, seq, 255),)))
    assert len(wire.varint(len(body))) + len(body) <= 20


@settings(max_examples=30)
@given(bundles)
def test_bundle_is_forwarded_byte_for_byte(bundle):
    (arrived,) = read(frames((Gossip(4, bundle),)))
    assert frames((Gossip(5, arrived.bundle),)) == [b"\x31\x05" + bundle.raw]


@settings(max_examples=40)
@given(st.lists(st.tuples(topics, st.binary(max_size=300)), min_size=1, max_size=16))
def test_bundle_messages_round_trip(messages):
    for level in (None, 1):
        bundle = wire.build_bundle(
            origin=KEY_A, epoch=EPOCH, first=5, messages=messages, zstd_level=level
        )
        assert wire.open_bundle(wire.parse_bundle(bundle.raw)) == messages
        assert bundle == wire.parse_bundle(bundle.raw)
        assert bundle.last == 4 + len(messages)


def test_full_bundle_of_empty_messages_round_trips():
    messages = [("", b"")] * wire.MAX_BUNDLE_MESSAGES
    bundle = wire.build_bundle(origin=KEY_A, epoch=EPOCH, first=1, messages=messages)
    assert wire.open_bundle(wire.parse_bundle(bundle.raw)) == messages


@pytest.mark.parametrize("level", [None, 3])
def test_largest_message_with_the_longest_topic_fits_a_frame(level):
    bundle = wire.build_bundle(
        origin=KEY_A,
        epoch=wire.values.MAX_EPOCH,
        first=wire.values.MAX_SEQ,
        messages=[("t" * wire.MAX_TOPIC_BYTES, bytes(wire.MAX_PAYLOAD_BYTES))],
        zstd_level=level,
        algorithm=SignatureAlgorithm.RSA_PSS_SHA256,
        key_id=b"k" * 16,
        signed_at=wire.values.MAX_MILLISECONDS,
        sign=lambda header, body: b"s" * wire.MAX_SIGNATURE_BYTES,
    )
    (frame,) = frames((Gossip(255, bundle),))
    assert len(frame) <= wire.MAX_FRAME_BYTES
    assert wire.open_bundle(read([frame])[0].bundle)[0][1] == bytes(wire.MAX_PAYLOAD_BYTES)


def test_largest_configurable_bundle_fits_with_16_long_topics():
    topics = [f"{n:02}" + "t" * (wire.MAX_TOPIC_BYTES - 2) for n in range(16)]
    # bundle_bytes_max (61,440) counts each message as its payload and 8 bytes.
    messages = [(topics[n % 16], bytes(52)) for n in range(1_024)]
    bundle = wire.build_bundle(
        origin=KEY_A,
        epoch=wire.values.MAX_EPOCH,
        first=1,
        messages=messages,
        sign=lambda header, body: b"s" * wire.MAX_SIGNATURE_BYTES,
    )
    (frame,) = frames((Gossip(255, bundle),))
    assert len(frame) <= wire.MAX_FRAME_BYTES
    assert wire.open_bundle(read([frame])[0].bundle) == messages


def test_two_maximum_size_records_fit_a_hello():
    filler = wire.signed.MAX_RECORD_BYTES - len(BARE_RECORD.raw) - 160
    record = wire.build_record(
        node_id=NodeId.parse("spiffe://d.test/" + "n" * 112),
        epoch=wire.values.MAX_EPOCH,
        incarnation=wire.values.MAX_INCARNATION,
        addresses=(),
        valid_until=wire.values.MAX_MILLISECONDS,
        chain=(bytes(4_000), bytes(filler - 4_000)),
    )
    assert wire.signed.MAX_RECORD_BYTES - 160 < len(record.raw) <= wire.signed.MAX_RECORD_BYTES
    hello = Hello(1, 0, (1 << 62) - 1, "c" * 64, record, 65_527, b"L" * 16, True, b"R" * 16, record)
    (frame,) = frames((hello,))
    assert len(frame) <= wire.MAX_HELLO_BYTES
    assert read([frame]) == (hello,)


def test_building_an_invalid_record_raises_config_error():
    with pytest.raises(ConfigError, match="this node's record is invalid"):
        wire.build_record(
            node_id=NodeId.parse("spiffe://d.test/n"),
            epoch=1,
            incarnation=0,
            addresses=(),
            valid_until=1,
            meta=bytes(513),
        )


def test_compression_is_used_only_when_it_saves_space():
    def packed(payload, **options):
        return wire.build_bundle(
            origin=KEY_B, epoch=1, first=1, messages=[("", payload)], **options
        ).compression

    assert packed(bytes(300), zstd_level=3, min_zstd_bytes=256) is Compression.ZSTD
    assert packed(bytes(100), zstd_level=3, min_zstd_bytes=256) is Compression.NONE
    assert packed(bytes(range(256)) * 2, zstd_level=None) is Compression.NONE
    assert packed(bytes(range(256)), zstd_level=3) is Compression.NONE


def test_hop_count_saturates_at_255():
    bundle = wire.build_bundle(origin=KEY_B, epoch=1, first=1, messages=[("", b"x")])
    assert frames((Gossip(256, bundle),))[0][1] == 255
    assert frames((Repair(300, bundle),))[0][1] == 255
    assert wire.encode(Gossip(256, bundle))[1] == 255
    assert wire.encode(Repair(256, bundle))[1] == 255
    assert frames((IHave((Announcement(KEY_A, 1, 1, 1, 256),)),))[0][-1] == 255


def test_records_and_updates_are_parsed_once_and_cached():
    again = bytes(bytearray(RECORD.raw))
    assert wire.parse_record(again) is wire.parse_record(RECORD.raw)
    first = wire.decode(Lane.CONTROL, wire.encode(StateUpdates((ALIVE,))))
    other = wire.decode(Lane.CONTROL, wire.encode(StateUpdates((ALIVE, ALIVE))))
    assert other.updates[0] is other.updates[1] is first.updates[0]
    # Different bytes are cached separately, and invalid input is rejected every time.
    assert wire.parse_record(BARE_RECORD.raw) is not wire.parse_record(RECORD.raw)
    for _ in range(2):
        with pytest.raises(WireError):
            wire.parse_record(RECORD.raw[:-1])


@pytest.mark.parametrize(
    ("chunk", "is_abandoned"), [((1, 4, 40), True), ((3, 4, 40), False), ((0, 1, 0), False)]
)
def test_only_a_chunk_with_successors_can_be_abandoned(chunk, is_abandoned):
    built = wire.build_bundle(
        origin=bytes(16),
        epoch=1,
        first=5,
        messages=[("", bytes(10))],
        chunk=chunk,
        is_abandoned=True,
    )
    assert wire.parse_bundle(built.raw) == built
    assert built.extras.is_abandoned == is_abandoned
