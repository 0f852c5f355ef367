"""Backward compatibility: strips anything that a 0.1.0 node cannot parse from outgoing frames.

A 0.1.0 node closes the link when it receives a P-521 signature or a node ID that it cannot parse:
one with an instance name, uppercase letters or more than 128 bytes (see `NodeId.is_plain`). Links
with a wire version below 1.2 therefore carry nothing that is signed by, or refers to, a member with
a P-521 key or such an ID.
"""

import attrs

from plumtree_quic.ids import MemberKey
from plumtree_quic.messages import Frame
from plumtree_quic.messages.broadcast import (
    Chunk,
    CoverageQuery,
    Digest,
    Gossip,
    Graft,
    IHave,
    Prune,
    Repair,
)
from plumtree_quic.messages.membership import Ack, MemberEntries, Ping, Records, StateUpdates
from plumtree_quic.messages.signed import Bundle, SignatureAlgorithm, StateUpdate
from plumtree_quic.proto.core import Core


def filter_for_legacy(core: Core, message: Frame) -> Frame | None:
    """Return the part of `message` that a 0.1.0 node can parse, or None if nothing is left."""

    def is_compatible(key: MemberKey) -> bool:
        node_id = core.node_id_of(key)
        return node_id is None or (node_id.is_plain and node_id not in core.legacy.incompatible_ids)

    match message:
        case Gossip(bundle=bundle) | Chunk(bundle=bundle) | Repair(bundle=bundle):
            is_parsable = is_compatible(bundle.origin) and _has_compatible_signature(bundle)
            return message if is_parsable else None
        case IHave(announcements):
            kept_ihaves = tuple(item for item in announcements if is_compatible(item.origin))
            return IHave(kept_ihaves) if kept_ihaves else None
        case Graft(entries):
            kept_entries = tuple(entry for entry in entries if is_compatible(entry.origin))
            return attrs.evolve(message, entries=kept_entries) if kept_entries else None
        case Prune(origins):
            kept_origins = tuple(key for key in origins if is_compatible(key))
            return Prune(kept_origins) if kept_origins else None
        case CoverageQuery(origin=origin):
            return message if is_compatible(origin) else None
        case Digest(entries=items):
            return attrs.evolve(message, entries=tuple(x for x in items if is_compatible(x.origin)))
        case MemberEntries(entries=members):
            return attrs.evolve(message, entries=tuple(x for x in members if is_compatible(x.key)))
        case StateUpdates() | Ping() | Ack() | Records():
            updates = tuple(
                update
                for update in message.updates
                if is_compatible(update.target)
                and is_compatible(update.signer)
                and _has_compatible_signature(update)
            )
            if isinstance(message, Records):
                records = tuple(record for record in message.records if record.is_legacy_compatible)
                return attrs.evolve(message, records=records, updates=updates)
            return attrs.evolve(message, updates=updates)
    return message


def _has_compatible_signature(signed: Bundle | StateUpdate) -> bool:
    return not signed.instance and signed.algorithm is not SignatureAlgorithm.ECDSA_P521_SHA512
