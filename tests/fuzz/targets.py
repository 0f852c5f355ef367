"""Fuzz targets for untrusted input from peers.

A target takes bytes and handles the expected errors, so any exception is a bug. Targets use neither
the network nor the clock.
"""

import contextlib
import math
from math import inf
from random import Random

from plumtree_quic import wire
from plumtree_quic.api.message import decode_messages
from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.errors import WireError
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.broadcast import Digest, DigestHashes, Graft, GraftRefused, IHave, Prune
from plumtree_quic.messages.link import Hello, Lane
from plumtree_quic.messages.signed import chunk_span
from plumtree_quic.net.engine import EngineFailed
from plumtree_quic.net.framing import MAX_FRAME_BYTES_BY_LANE, FrameReader
from plumtree_quic.proto.broadcast.plumtree import Plumtree
from plumtree_quic.security.cert_cache import CertificateCache
from plumtree_quic.security.pki.identity import (
    CheckFailed,
    check_chain,
    check_key,
    parse_certificates,
    parse_identity,
    public_key_of,
)
from plumtree_quic.security.private.keyring import TopicKey
from plumtree_quic.security.rules import is_in_audience
from plumtree_quic.security.verifier import MessageVerifier
from plumtree_quic.wire import copies as copies_wire
from plumtree_quic.wire.keys import read_grant
from tests.rigs import handshakes
from tests.rigs.evil_quic import Initials, crypto_frame
from tests.rigs.pki import utc

ME, OTHER, THIRD = (NodeId.parse(f"spiffe://test/node/{name}") for name in ("me", "a", "b"))
CREDENTIALS = handshakes.A
NOW = utc()
NOW_MS = int(NOW.timestamp() * 1000)
PATH = ("192.0.2.1", 4433)


def tls(data: bytes) -> None:
    """Fuzz certificate chains, and handshake messages in unauthenticated Initial packets."""
    kind, data = data[:1], data[1:]
    if kind < b"\x80":
        cut = int.from_bytes(data[:2], "big")
        chain = [data[2 : 2 + cut], data[2 + cut :]] if cut else [data[2:]]
        try:
            leaf, *issuers = parse_certificates(chain)
            check_key(public_key_of(leaf))
            check_chain(leaf, issuers, CREDENTIALS.anchors, NOW)
            parse_identity(leaf, CREDENTIALS.trust_domain)
        except CheckFailed:
            return
        return
    cid = b"fuzzing!"
    acceptor = handshakes.our_acceptor()(cid)
    keys = Initials(cid, from_dialer=True)
    try:
        for number, at in enumerate(range(0, min(len(data), 4_000), 1_000)):
            part = data[at : at + 1_000]
            frames = crypto_frame(part, at) if kind < b"\xf0" else part
            packet = keys.packet(frames, to=cid, source=b"attacker", number=number, size=1_200)
            acceptor.receive_datagram(packet, PATH, 1.0 + number)
            acceptor.datagrams_to_send(1.0 + number)
    except EngineFailed:
        return
    assert acceptor.peer_id is None


def frame(data: bytes) -> None:
    """Fuzz stream framing, frame bodies and datagrams."""
    if not data:
        return
    lane = Lane(data[0] % len(Lane))
    reader, decoder = FrameReader(MAX_FRAME_BYTES_BY_LANE[lane]), wire.LinkDecoder()
    cut = data[0] * len(data) // 256
    try:
        for part in (data[1:cut], data[cut:]):
            for body, _ in reader.feed(part):
                _check_round_trip(lane, decoder.decode(lane, body))
        assert reader.buffered <= MAX_FRAME_BYTES_BY_LANE[lane] + 8
    except WireError:
        pass
    try:
        wire.decode_datagram(data)
    except WireError:
        pass


def _check_round_trip(lane: Lane, message: object) -> None:
    """Check that a decoded frame survives re-encoding."""
    body = b"".join(wire.LinkEncoder().encode(message))
    assert wire.LinkDecoder().decode(lane, body) == message


def bundle(data: bytes) -> None:
    """Fuzz bundle parsing, verification and decompression."""
    try:
        parsed = wire.parse_bundle(data)
    except WireError:
        return
    header, body = parsed.signed_parts
    assert header + body
    assert parsed.has_same_content(wire.parse_bundle(parsed.raw))
    lane = Lane.BULK if parsed.is_chunk else Lane.GOSSIP
    _verifier().admit(OTHER, wire.decode(lane, bytes(((lane << 4) + 1, 1)) + data), 1.0)
    try:
        if parsed.is_chunk:
            first, end = chunk_span(parsed.chunk_index, parsed.chunk_count, parsed.chunk_bytes)
            assert len(wire.open_chunk(parsed)) == end - first
        messages = wire.open_bundle(parsed)
    except WireError:
        return
    assert len(messages) == parsed.count
    assert sum(len(payload) for _, payload in messages) <= wire.values.MAX_BUNDLE_BYTES


class NullCipher:
    """Does not authenticate, so that mutations reach the plaintext, like a malicious origin's."""

    id = bytes(32)

    def encrypt(self, data: bytes, context: bytes) -> bytes:
        return data

    decrypt = encrypt


def sealed(data: bytes) -> None:
    """Fuzz grants, and the bodies of sealed bundles with and without their keys."""
    with contextlib.suppress(WireError):
        TopicKey(OTHER, data)
        is_in_audience(ME, read_grant(data).audience)
    try:
        parsed = wire.parse_bundle(data)
    except WireError:
        return
    for keys in ({}, dict.fromkeys(parsed.topics, NullCipher())) if parsed.topic_key_ids else ():
        with contextlib.suppress(WireError):
            messages = decode_messages(parsed, OTHER, 1, 0.0, keys)
            topics = wire.topics_of(parsed)
            assert all(each.topic == topics[each.seq - parsed.first] for each in messages)
            assert len(messages) == parsed.count if keys else len(messages) < parsed.count
            assert sum(len(each.payload) for each in messages) <= parsed.body_bytes


def record(data: bytes) -> None:
    """Fuzz the parsing and verification of records, state updates and Hello frames."""
    verifier = _verifier()
    try:
        parsed = wire.parse_record(data)
    except WireError:
        pass
    else:
        hello = Hello(1, 0, 0, "c", parsed, 1_200, bytes(16), True, b"", parsed)
        verifier.check_hello(ME, hello, 1.0)
    for lane, kind in ((Lane.CONTROL, 0x01), (Lane.CONTROL, 0x04), (Lane.CONTROL, 0x07),
                       (Lane.SYNC, 0x46)):  # fmt: skip
        try:
            message = wire.decode(lane, bytes((kind,)) + data)
        except WireError:
            continue
        verifier.admit(OTHER, message, 1.0)


def _verifier() -> MessageVerifier:
    cache = CertificateCache(CREDENTIALS, wall_ms=lambda: NOW_MS, retention_s=60.0)
    verifier = MessageVerifier(cache, seen=lambda _: False, differs=lambda _: False)
    verifier.link_up(OTHER)
    return verifier


def digest(data: bytes) -> None:
    """Fuzz a Plumtree core with IHAVE, graft, prune and sync frames on two links."""
    core = Plumtree(member_key(ME), 1, PlumtreeConfig.lan(), Random(1), wire.parse_bundle)
    links = (OTHER, THIRD)
    decoders = {peer: wire.LinkDecoder() for peer in links}
    now = 1.0
    for peer in links:
        core.link_up(peer, now)
        core.receive(peer, Digest(()), now)
    at = 0
    while at + 2 < len(data):
        peer = links[data[at] & 1]
        now += (data[at] >> 1) / 64
        size = data[at + 1] + 1
        body, at = data[at + 2 : at + 2 + size], at + 2 + size
        for lane in (Lane.IHAVE, Lane.GRAFT, Lane.SYNC):
            try:
                message = decoders[peer].decode(lane, body)
            except WireError:
                continue
            if isinstance(message, IHave | Graft | Prune | GraftRefused | DigestHashes | Digest):
                core.receive(peer, message, now)
        due = core.next_deadline()
        if due <= now:
            core.advance(now)
    stats = core.stats()
    assert stats["missing_ranges"] <= 3_000
    assert stats["tree_delivered"] == 0
    for _ in range(50):
        due = core.next_deadline()
        if due == inf:
            break
        assert not math.isnan(due)
        now = max(now, due) + 1e-6
        core.advance(now)


COPIES_CODECS = (
    (copies_wire.read_confirm, copies_wire.pack_confirm),
    (copies_wire.read_verdict, copies_wire.pack_verdict),
    (copies_wire.read_compare, copies_wire.pack_compare),
    (copies_wire.read_page, copies_wire.pack_page),
    (copies_wire.read_fetch, copies_wire.pack_fetch),
    (copies_wire.read_fetched, copies_wire.pack_fetched),
)


def copies(data: bytes) -> None:
    """Fuzz the calls that confirm, compare and fetch jobs, and their replies."""
    for read, pack in COPIES_CODECS:
        try:
            message = read(data)
        except WireError:
            continue
        assert read(pack(message)) == message


TARGETS = {
    "tls": tls,
    "frame": frame,
    "bundle": bundle,
    "sealed": sealed,
    "record": record,
    "digest": digest,
    "copies": copies,
}

__all__ = ["TARGETS"]
