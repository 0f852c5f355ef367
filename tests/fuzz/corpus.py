"""The fuzz corpus: generated seed inputs, and saved inputs from earlier runs."""

import os
from pathlib import Path

from plumtree_quic.messages import copies
from plumtree_quic.messages.groups import ForwardedBundle
from plumtree_quic.messages.link import Lane
from plumtree_quic.wire import build_bundle
from tests.fuzz.targets import COPIES_CODECS, OTHER, NullCipher
from tests.rigs.handshakes import PKI
from tests.rigs.wire_examples import (
    BARE_BUNDLE,
    BUNDLE,
    CHUNK_BUNDLE,
    GRANT,
    KEY_A,
    RECORD,
    SEALED_CHUNK,
    ZSTD_BUNDLE,
    golden,
    lane_of,
)

FOLDER = Path(__file__).parent / "corpus"


def seed_inputs(target: str) -> list[bytes]:
    """Return well-formed inputs for a target."""
    bodies = [body for each in golden().values() for body in each]
    match target:
        case "tls":
            leaf = PKI.node("fuzz").der
            return [
                b"\x00\x00\x00" + leaf,
                b"\x00" + len(leaf).to_bytes(2, "big") + leaf + PKI.ca.der,
                b"\x80\x01\x00\x00\x2a\x03\x03" + bytes(60),
                b"\xff\x01\x02\x00\x00\x00\x00",
            ]
        case "frame":
            return [
                bytes((lane_of(body) if body[0] < 0x70 else 0,))
                + len(body).to_bytes(4, "big").replace(b"\0\0", b"\x80\0", 1)
                + body
                for body in bodies
                if len(body) < 4_096
            ]
        case "bundle":
            return [each.raw for each in (BUNDLE, BARE_BUNDLE, ZSTD_BUNDLE, CHUNK_BUNDLE)]
        case "sealed":
            messages, keys = (
                [("pay", b"one"), ("news", b""), ("pay", b"two")],
                {"pay": NullCipher()},
            )
            fields = {"origin": KEY_A, "epoch": 1, "first": 1, "headers": [(0, 0, b"a:b\n")]}
            bundles = (build_bundle(messages=messages[:n], keys=keys, **fields) for n in (1, 3))
            return [GRANT, SEALED_CHUNK.raw, *(each.raw for each in bundles)]
        case "record":
            return [RECORD.raw, *(body[1:] for body in bodies if body[0] in (1, 4, 7, 0x46))]
        case "digest":
            chosen = [
                body
                for body in bodies
                if len(body) <= 256 and body[0] < 0x70
                and lane_of(body) in (Lane.IHAVE, Lane.GRAFT, Lane.SYNC)
            ]  # fmt: skip
            each = [bytes((number & 3, len(body) - 1)) + body for number, body in enumerate(chosen)]
            return [*each, b"".join(each)]
        case "copies":
            stream, spans = (KEY_A, 7), ((1, 2), (5, 9))
            row = copies.RecordRow(stream, 1, 9, True, spans, spans[:1], spans[1:], ())
            messages = (
                copies.Confirm(1, "billing", "charges", 7, spans),
                copies.Verdict(spans[:1], spans[1:], "full", 9, spans[1:]),
                copies.Compare(1, "billing", ("charges", "pay.*"), 3, (stream, 5), 4),
                copies.RecordPage(is_declared=True, has_same_topics=True, rows=(row,)),
                copies.Fetch(1, stream, spans, b"key"),
                copies.Fetched(9, b"key", ForwardedBundle(OTHER, (b"leaf",), b""), (BUNDLE.raw,)),
            )
            return [pack(each) for (_, pack), each in zip(COPIES_CODECS, messages, strict=True)]
    raise AssertionError(target)


def saved_inputs(target: str) -> list[bytes]:
    """Return the inputs saved by earlier runs."""
    folder = FOLDER / target
    if not folder.is_dir():
        return []
    return [(folder / name).read_bytes() for name in sorted(os.listdir(folder))]
