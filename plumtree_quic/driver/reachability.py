"""Finds out whether members can be dialled at the addresses that they advertise.

A link works whichever end dialled it, so a wrong address shows only when the other end is to dial.
When a peer's link comes from another address than the one that it advertises, this node dials the
advertised one to find out, and tells the peer if that fails.
"""

import logging
from collections.abc import Callable

import attrs

from plumtree_quic.config.addresses import numeric_address
from plumtree_quic.ids import NodeId
from plumtree_quic.messages import SINCE, Record, Undialable
from plumtree_quic.net.interface import EndpointFace, LinkFace

logger = logging.getLogger("plumtree_quic")


@attrs.define(eq=False)
class Reach:
    """The results of one node and its peers.

    Args:
        address: the address that this node advertises.
        endpoint: dials.
        tell: sends a message to a peer.

    Attributes:
        undialable: peers that this node could not dial, and their advertised addresses.
        trials: the number of such dials.
        dials: those without a result yet, for `settle`.
    """

    _address: str
    _endpoint: EndpointFace
    _tell: Callable[[NodeId, Undialable], None]
    undialable: dict[NodeId, str] = attrs.field(factory=dict)
    trials: int = 0
    dials: dict[LinkFace, tuple[NodeId, str]] = attrs.field(factory=dict)
    _refused_by: set[NodeId] = attrs.field(factory=set)

    def accepted(self, peer: NodeId, source: str, record: Record, now: float) -> None:
        """Note that `peer` has dialled this node from the address `source`."""
        advertised = next(iter(record.addresses), "")
        numeric = numeric_address(advertised)
        if numeric is not None and source not in record.addresses:
            self.dials[self._endpoint.dial(numeric, peer, now)] = (peer, advertised)

    def settle(self) -> None:
        """Check the results of the dials."""
        for dial, (peer, address) in tuple(self.dials.items()):
            if not (dial.greeted or dial.ended):
                continue
            del self.dials[dial]
            if self._endpoint.link(peer) is None:
                continue
            self.trials += 1
            if dial.greeted:
                self.undialable.pop(peer, None)
                continue
            self.undialable[peer] = address
            logger.warning(
                "%s has a link to this node, and cannot be dialled at %s, which it advertises",
                peer,
                address,
                extra={"event": "member.undialable", "peer": peer, "address": address},
            )
            self._tell(peer, Undialable(address))

    def told(self, peer: NodeId, message: Undialable) -> None:
        """Note that `peer` could not dial this node."""
        if message.address != self._address:
            return
        self._refused_by.add(peer)
        logger.warning(
            "%s cannot dial this node at %s, which this node advertises",
            peer,
            self._address,
            extra={"event": "undialable", "peer": peer, "address": self._address},
        )

    def link_down(self, peer: NodeId) -> None:
        """Forget `peer`, whose link has ended."""
        self.undialable.pop(peer, None)
        self._refused_by.discard(peer)

    @property
    def is_undialable(self) -> bool:
        """Whether no peer could dial this node, among those whose version reports it."""
        since = SINCE[Undialable]
        able = [each.peer for each in self._endpoint.links() if each.version >= since]
        return bool(able) and self._refused_by.issuperset(able)
