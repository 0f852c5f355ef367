"""Encodes and decodes the notices about durable groups."""

import hashlib

from plumtree_quic.errors import WireError
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.builtin_names import KEEP_HANDLER
from plumtree_quic.messages.job_stores import Shape
from plumtree_quic.messages.notices import Notice
from plumtree_quic.messages.signed import SignatureAlgorithm
from plumtree_quic.wire import values
from plumtree_quic.wire.calls import MAX_HANDLER_NAME_BYTES
from plumtree_quic.wire.groups import read_node_id, read_rows
from plumtree_quic.wire.job_stores import pack_shape, read_shape
from plumtree_quic.wire.signed import Sign, no_signature, read_algorithm, read_chain

# Enough for the largest shape, and for any chain that fits in a member record.
MAX_CONTENT_BYTES = 28_000
DIGEST_BYTES = 16


def build_notice(
    *,
    signer: NodeId,
    epoch: int,
    handler: str,
    subject: Shape | bytes,
    chain: tuple[bytes, ...] = (),
    algorithm: SignatureAlgorithm = SignatureAlgorithm.NONE,
    key_id: bytes = b"",
    signed_at: int = 0,
    sign: Sign = no_signature,
) -> Notice:
    """Build and sign a notice. `subject` is the group's shape, or the digest to retire."""
    body = ([pack_shape(subject)], b"") if isinstance(subject, Shape) else ([], subject)
    fields = (str(signer), epoch, handler, *body, chain, int(algorithm), key_id, signed_at)
    content = values.pack(fields)
    return _read_content(content, sign(content, b""))


def pack_notice(notice: Notice) -> bytes:
    """Encode a notice."""
    return values.pack((notice.content, notice.signature))


def read_notice(data: bytes) -> Notice:
    """Decode a notice, without checking its signature. Raises WireError."""
    fields = values.unpack_array(data, 2)
    return _read_content(
        values.read_bytes(fields[0], 1, MAX_CONTENT_BYTES),
        values.read_bytes(fields[1], 0, values.MAX_SIGNATURE_BYTES),
    )


def _read_content(content: bytes, signature: bytes) -> Notice:
    fields = values.unpack_array(content, 9)
    handler = values.read_text(fields[2], MAX_HANDLER_NAME_BYTES)
    if not KEEP_HANDLER.fullmatch(handler):
        raise WireError("a notice has an invalid handler name")
    shape = next(map(read_shape, read_rows(fields[3], 1, 3)), None)
    retires = values.read_id(fields[4])
    if (shape is None) != bool(retires):
        raise WireError("a notice must either describe or retire a group")
    return Notice(
        signer=read_node_id(fields[0]),
        epoch=values.read_epoch(fields[1]),
        handler=handler,
        shape=shape,
        retires=retires,
        chain=read_chain(fields[5], 0),
        algorithm=read_algorithm(fields[6]),
        key_id=values.read_id(fields[7]),
        signed_at=values.read_integer(fields[8], 0, values.MAX_MILLISECONDS),
        signature=signature,
        content=content,
        digest=hashlib.sha256(content).digest()[:DIGEST_BYTES],
    )
