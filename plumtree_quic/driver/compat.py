"""What nodes of release 0.1.0 are shown of a cluster: they cannot read all names and signatures.

They close a link that brings a name with an instance, with capital letters or above 128 bytes, or a
signature of a P-521 key. So a link without wire version 1.2 carries nothing that such a member has
signed, or that is about it.
"""

from collections.abc import Callable

import attrs

from plumtree_quic.ids import MemberKey
from plumtree_quic.messages import (
    Ack,
    Bundle,
    Chunk,
    CoverageWanted,
    Digest,
    Fact,
    Facts,
    Gossip,
    Graft,
    IHave,
    Message,
    Ping,
    Prune,
    Records,
    Repair,
    Rows,
    SignatureAlgorithm,
)
from plumtree_quic.proto.core import Core


@attrs.frozen
class Shown:
    """Leaves out what a node of release 0.1.0 cannot read. core: returns the core of this node."""

    _core: Callable[[], Core]

    def _is_plain(self, key: MemberKey) -> bool:
        core = self._core()
        name = core.node_id_of(key)
        return name is None or (name.is_plain and name not in core.hearing.unread)

    def show(self, message: Message) -> Message | None:
        """Return the part of `message` that such a node can read; None if there is none."""
        is_plain = self._is_plain
        match message:
            case Gossip(bundle=bundle) | Chunk(bundle=bundle) | Repair(bundle=bundle):
                return message if is_plain(bundle.origin) and _is_read(bundle) else None
            case IHave(announcements):
                some = tuple(each for each in announcements if is_plain(each.origin))
                return IHave(some) if some else None
            case Graft(entries):
                wanted = tuple(each for each in entries if is_plain(each.origin))
                return attrs.evolve(message, entries=wanted) if wanted else None
            case Prune(origins):
                pruned = tuple(each for each in origins if is_plain(each))
                return Prune(pruned) if pruned else None
            case CoverageWanted(origin=origin):
                return message if is_plain(origin) else None
            case Digest(rows=rows):
                return attrs.evolve(message, rows=tuple(x for x in rows if is_plain(x.origin)))
            case Rows(rows=members):
                return attrs.evolve(message, rows=tuple(x for x in members if is_plain(x.key)))
            case Facts() | Ping() | Ack() | Records():
                facts = tuple(
                    fact
                    for fact in message.facts
                    if is_plain(fact.subject) and is_plain(fact.signer) and _is_read(fact)
                )
                if isinstance(message, Records):
                    records = tuple(each for each in message.records if each.is_plain)
                    return attrs.evolve(message, records=records, facts=facts)
                return attrs.evolve(message, facts=facts)
        return message


def _is_read(signed: Bundle | Fact) -> bool:
    return not signed.instance and signed.algorithm is not SignatureAlgorithm.ECDSA_P521_SHA512
