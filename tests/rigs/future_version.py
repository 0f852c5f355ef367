"""A node that speaks future wire versions: the next minor version of 1, and 2.0.

``python -m tests.rigs.future_version node ...`` runs `plumtree-quic node ...` as such a node. It
uses every extension that docs/internals/protocol.md allows a newer minor version: it appends fields
to frames and to signed headers, and sends datagrams of an unknown type. Its version 2 has the same
frames.
"""

import sys

import msgpack

from plumtree_quic import wire
from plumtree_quic.cli.main import run
from plumtree_quic.messages.link import Versions
from plumtree_quic.net.link import Link
from plumtree_quic.wire import bundles, signed
from plumtree_quic.wire.values import pack

VERSIONS = Versions(wire.MAJOR, (wire.MINOR + 1, 0))
EXTRA_FIELDS = ("of a later version", 7, (b"x", None))
UNKNOWN_DATAGRAM = b"\x7e of a later version"
# Hello, Goodbye, GraftRefused, CoverageWanted, Coverage, Rows, Records, and from Absence to Claim.
ARRAYS = (0x01, 0x05, 0x13, 0x15, 0x16, 0x44, 0x46, 0x48, 0x49, 0x4A, 0x4B)
GRAFT = 0x11
# By frame type: the field count without the optional fields, and their defaults.
OPTIONAL = {0x01: (10, (b"",)), 0x15: (7, (0, b"")), 0x48: (8, ("", (), False, 0))}
RECORD_FIELDS, BUNDLE_FIELDS = 12, 13
# The defaults of a record's handlers and policy digest.
RECORD_DEFAULTS = ("", b"")


def extend_frame(body):
    """Append unknown fields to a frame."""
    kind = body[0]
    if kind not in (*ARRAYS, GRAFT):
        return body
    fields = msgpack.unpackb(body[1:], use_list=False)
    if kind == GRAFT:
        fields = tuple((*entry, *EXTRA_FIELDS) for entry in fields)
    else:
        # Append after the optional fields.
        count, defaults = OPTIONAL.get(kind, (0, ()))
        fields = (*fields, *defaults[len(fields) - count :], *EXTRA_FIELDS)
    return bytes((kind,)) + msgpack.packb(fields)


class Encoder(wire.LinkEncoder):
    def encode(self, message):
        parts = super().encode(message)
        return (extend_frame(parts[0]),) if len(parts) == 1 else parts


def extend_signed_header(fields):
    """Append unknown fields to the signed header of a record or a bundle."""
    if isinstance(fields, tuple | list) and fields:
        if len(fields) >= RECORD_FIELDS and str(fields[0]).startswith("spiffe://"):
            return (*fields, *RECORD_DEFAULTS[len(fields) - RECORD_FIELDS :], *EXTRA_FIELDS)
        if len(fields) >= BUNDLE_FIELDS and isinstance(fields[4], tuple | list):
            previous = () if len(fields) > BUNDLE_FIELDS else (None, None)
            return (*fields, *previous, *EXTRA_FIELDS)
    return fields


def become_newer():
    """Patch this process to speak the future versions."""
    send_datagram = Link.send_datagram

    def send_both(link, message, expires_at):
        link._datagrams.append((expires_at, UNKNOWN_DATAGRAM))
        send_datagram(link, message, expires_at)

    wire.VERSIONS = VERSIONS
    wire.LinkEncoder = Encoder
    signed.pack = bundles.pack = lambda fields: pack(extend_signed_header(fields))
    Link.send_datagram = send_both


if __name__ == "__main__":
    become_newer()
    sys.exit(run(sys.argv[1:]))
