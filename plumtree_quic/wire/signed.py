"""Builds and parses member records and facts: what a member signs about itself and others."""

from collections.abc import Callable
from functools import lru_cache
from typing import Any, TypedDict

from plumtree_quic.errors import ConfigError, WireError
from plumtree_quic.ids import (
    INSTANCE_BYTES_MAX,
    NODE_ID_BYTES_MAX,
    ZONE_BYTES_MAX,
    MemberKey,
    NodeId,
    check_instance_name,
)
from plumtree_quic.messages import Fact, MemberState, Record, SignatureAlgorithm
from plumtree_quic.wire.calls import HANDLERS_BYTES_MAX
from plumtree_quic.wire.values import (
    INCARNATION_MAX,
    MILLISECONDS_MAX,
    SIGNATURE_BYTES_MAX,
    pack,
    read_array,
    read_bytes,
    read_epoch,
    read_id,
    read_integer,
    read_key,
    read_text,
    unpack_array,
)

# A hello holds two records: the sender's own, and the one it has of the receiver.
RECORD_BYTES_MAX = 8_000
# Nodes of wire version 1.1 take 640, and get no facts that members with instance names signed.
FACT_BYTES_MAX = 640 + 1 + INSTANCE_BYTES_MAX
META_BYTES_MAX = 512
POLICY_DIGEST_BYTES = 8
ADDRESSES_MAX = 8
ADDRESS_BYTES_MAX = 262
CHAIN_CERTIFICATES_MAX = 4
CERTIFICATE_BYTES_MAX = 4_096

# Every neighbour sends the same records and facts, so parsed ones are cached by their bytes. With
# at most 8,000 bytes a record and 704 a fact, these numbers bound the memory, too.
RECORDS_KEPT = 1_024
FACTS_KEPT = 4_096
_ALGORITHM_MAX = max(SignatureAlgorithm)
_STATE_MAX = max(MemberState)


def read_algorithm(value: object) -> SignatureAlgorithm:
    """The number of a signature algorithm."""
    return SignatureAlgorithm(read_integer(value, 0, _ALGORITHM_MAX))


def read_state(value: object) -> MemberState:
    """The number of a member's state."""
    return MemberState(read_integer(value, 0, _STATE_MAX))


Sign = Callable[[bytes, bytes], bytes]
"""Returns the signature of (header, body); an empty one in a cluster that does not sign."""


class Signed(TypedDict, total=False):
    """The arguments of the `build_` functions that say who signs, and how."""

    algorithm: SignatureAlgorithm
    key_id: bytes
    signed_at: int
    sign: Sign


def no_signature(_header: bytes, _body: bytes) -> bytes:
    """The signature in a cluster that does not sign."""
    return b""


def read_instance(value: object) -> str:
    """The instance name of the node that signed something; it may be empty."""
    name = read_text(value, INSTANCE_BYTES_MAX)
    if name:
        try:
            check_instance_name(name)
        except ConfigError:
            raise WireError("an instance name is not well-formed")
    return name


def _pull_signed(
    blob: object, bytes_max: int, fields_min: int
) -> tuple[tuple[Any, ...], bytes, tuple[int, int]]:
    """Return the fields, the signature, and the span of the signed part within `blob`."""
    raw = read_bytes(blob, 1, bytes_max)
    fields = unpack_array(raw, 2)
    signed = read_bytes(fields[0], 1, bytes_max)
    # The same bytes may stand in `raw` twice. Then either span is right.
    at = raw.index(signed)
    span = (at, at + len(signed))
    return unpack_array(signed, fields_min), read_bytes(fields[1], 0, SIGNATURE_BYTES_MAX), span


def read_chain(value: object, least: int) -> tuple[bytes, ...]:
    """A chain of at least `least` certificates (DER)."""
    chain = tuple(
        read_bytes(item, 1, CERTIFICATE_BYTES_MAX)
        for item in read_array(value, CHAIN_CERTIFICATES_MAX)
    )
    if len(chain) < least:
        raise WireError("a certificate chain is empty")
    return chain


def build_record(
    *,
    node_id: NodeId,
    epoch: int,
    incarnation: int,
    addresses: tuple[str, ...],
    valid_until: int,
    zone: str = "",
    meta: bytes = b"",
    chain: tuple[bytes, ...] = (),
    minor: int = 0,
    handlers: tuple[str, ...] = (),
    policy_digest: bytes = b"",
    algorithm: SignatureAlgorithm = SignatureAlgorithm.NONE,
    key_id: bytes = b"",
    signed_at: int = 0,
    sign: Sign = no_signature,
) -> Record:
    """Make and sign this node's own record.

    minor: the newest minor version that the node speaks; 0 leaves it out, as version 1.1 does.
    handlers, policy_digest: need a `minor`.

    Raises:
        ConfigError: other nodes would reject the record; the message says why.
    """
    signed = pack(
        (
            str(node_id),
            epoch,
            incarnation,
            addresses,
            zone,
            meta,
            valid_until,
            chain,
            int(algorithm),
            key_id,
            signed_at,
            *((minor,) if minor else ()),
            *((" ".join(handlers),) if handlers or policy_digest else ()),
            *((policy_digest,) if policy_digest else ()),
        )
    )
    for number, each in enumerate(chain):
        if len(each) > CERTIFICATE_BYTES_MAX:
            which = f"intermediate {number}" if number else "the certificate"
            raise ConfigError(
                f"{which} takes {len(each)} bytes, and other nodes accept {CERTIFICATE_BYTES_MAX}: "
                "use a smaller key (P-256), or leave names and extensions out"
            )
    raw = pack((signed, sign(signed, b"")))
    if len(raw) > RECORD_BYTES_MAX:
        raise ConfigError(
            f"our own record takes {len(raw)} bytes, and others accept {RECORD_BYTES_MAX}; the "
            f"certificate and its intermediates take {sum(map(len, chain))}: use smaller keys "
            "(P-256), or put the upper intermediates into everybody's ca_path"
        )
    try:
        return parse_record(raw)
    except WireError as error:
        raise ConfigError(
            f"our own record cannot be sent ({error}): shorten chain, meta, zone, handlers"
        )


@lru_cache(maxsize=RECORDS_KEPT)
def parse_record(raw: bytes) -> Record:
    """Decode a record, and check every rule but its signature. Raises WireError."""
    fields, signature, span = _pull_signed(raw, RECORD_BYTES_MAX, 11)
    text = read_text(fields[0], NODE_ID_BYTES_MAX)
    try:
        node_id = NodeId.parse(text)
    except ConfigError:
        raise WireError("a record's subject is not a well-formed identity")
    addresses = tuple(
        read_text(item, ADDRESS_BYTES_MAX) for item in read_array(fields[3], ADDRESSES_MAX)
    )
    digest = fields[13] if len(fields) > 13 else None
    return Record(
        node_id=node_id,
        epoch=read_epoch(fields[1]),
        incarnation=read_integer(fields[2], 0, INCARNATION_MAX),
        addresses=addresses,
        zone=read_text(fields[4], ZONE_BYTES_MAX),
        meta=read_bytes(fields[5], 0, META_BYTES_MAX),
        valid_until=read_integer(fields[6], 0, MILLISECONDS_MAX),
        chain=read_chain(fields[7], 0),
        algorithm=read_algorithm(fields[8]),
        key_id=read_id(fields[9]),
        signed_at=read_integer(fields[10], 0, MILLISECONDS_MAX),
        signature=signature,
        raw=raw,
        signed_span=span,
        minor=read_integer(fields[11], 0, 255) if len(fields) > 11 else 1,
        handlers=(
            tuple(read_text(fields[12], HANDLERS_BYTES_MAX).split()) if len(fields) > 12 else ()
        ),
        # Older nodes forward any value here, so a malformed one must not close their links.
        policy_digest=digest
        if type(digest) is bytes and len(digest) == POLICY_DIGEST_BYTES
        else b"",
    )


def pack_record(record: Record | None) -> bytes:
    """Return the bytes of `record`; none for None."""
    return record.raw if record is not None else b""


def build_fact(
    *,
    subject: MemberKey,
    epoch: int,
    incarnation: int,
    state: MemberState,
    signer: MemberKey,
    instance: str = "",
    algorithm: SignatureAlgorithm = SignatureAlgorithm.NONE,
    key_id: bytes = b"",
    signed_at: int = 0,
    sign: Sign = no_signature,
) -> Fact:
    """Make and sign a fact about a member. instance: the signer's."""
    fields = (subject, epoch, incarnation, int(state), signer, int(algorithm), key_id, signed_at)
    signed = pack((*fields, instance) if instance else fields)
    return _parse_fact(pack((signed, sign(signed, b""))))


def _parse_fact(raw: object) -> Fact:
    return _parse_fact_bytes(read_bytes(raw, 1, FACT_BYTES_MAX))


@lru_cache(maxsize=FACTS_KEPT)
def _parse_fact_bytes(blob: bytes) -> Fact:
    fields, signature, span = _pull_signed(blob, FACT_BYTES_MAX, 8)
    state = read_state(fields[3])
    if state is MemberState.DEAD:
        raise WireError("no member may declare another one dead; each node concludes it by itself")
    return Fact(
        subject=read_key(fields[0]),
        epoch=read_epoch(fields[1]),
        incarnation=read_integer(fields[2], 0, INCARNATION_MAX),
        state=state,
        signer=read_key(fields[4]),
        algorithm=read_algorithm(fields[5]),
        key_id=read_id(fields[6]),
        signed_at=read_integer(fields[7], 0, MILLISECONDS_MAX),
        signature=signature,
        raw=blob,
        signed_span=span,
        instance=read_instance(fields[8]) if len(fields) > 8 else "",
    )


def read_facts(value: object, high: int) -> tuple[Fact, ...]:
    """An array of at most `high` facts."""
    return tuple(_parse_fact(item) for item in read_array(value, high))
