"""What becomes of peers that break rules: counted, told to the security log, and in the end cut."""

import logging
from collections.abc import Callable

import attrs

from plumtree_quic.driver.auth.keys import Keys
from plumtree_quic.driver.auth.quota import Accounts, Step
from plumtree_quic.driver.counters import Counters
from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.messages import Bundle
from plumtree_quic.net.interface import LinkFace
from plumtree_quic.net.link import CloseCode
from plumtree_quic.proto.effects import Equivocated, Strike
from plumtree_quic.security.verifier import Refusal

logger = logging.getLogger("plumtree_quic")

# The security log is told at most this often of malformed bundles, and of each peer's frames above
# a limit.
TOLD_EVERY_S = 10.0


@attrs.define(eq=False)
class Offences:
    """The offences that one node has noticed.

    Args:
        keys: know the names behind signatures.
        counters: count the offences.
        tell: writes to the security log.
        name_of: the identity behind a key, if it is known.

    Attributes:
        accounts: remember what each peer has sent, and its strikes.
    """

    _keys: Keys
    _counters: Counters
    _tell: Callable[[str, dict[str, object]], None]
    _name_of: Callable[[MemberKey], NodeId | None]
    accounts: Accounts = attrs.field(factory=Accounts)
    _malformed_told_at: float = float("-inf")

    def strike(self, effect: Strike, link: LinkFace | None, now: float) -> None:
        """A peer did what no honest peer does. After a few strikes its link is closed."""
        peer, reason = effect.peer, effect.reason
        self._counters.strikes += 1
        logger.warning(
            "%s broke a rule: %s",
            peer,
            reason,
            extra={"event": "peer.strike", "peer": peer, "reason": reason},
        )
        if link is not None and self.accounts.strike(peer, now):
            self._tell("limit.hit", {"peer": peer, "what": "strikes", "reason": reason})
            link.close(CloseCode.PROTOCOL_ERROR, "too many strikes", now)

    def above_quota(self, link: LinkFace, step: Step, now: float) -> None:
        """A peer sent more than its quota allows, and its frame was dropped."""
        peer, counters = link.peer, self._counters
        counters.frames_throttled += 1
        quota = self.accounts.quota(peer)
        assert quota is not None
        told: dict[str, object] = {"peer": peer, "what": quota.above, "frames": quota.refused}
        match step:
            case Step.DEMOTE:
                counters.peers_demoted += 1
                self._tell("quota.demoted", told)
            case Step.CUT:
                counters.peers_cut += 1
                self._tell("quota.cut", told)
                self.accounts.cut(peer, now)
                link.close(CloseCode.LIMIT_EXCEEDED, f"too many {quota.above}"[:32], now)
            case _:
                if now - quota.told_at >= TOLD_EVERY_S:
                    quota.told_at = now
                    self._tell("quota.throttled", told)

    def refused(self, peer: NodeId, refusal: Refusal) -> None:
        """Something that `peer` brought has no valid signature."""
        signer = self._keys.verifier.name_of(refusal.key_id)
        self._tell(
            "signature.refused",
            {
                "peer": peer,
                "signer": signer.with_instance(refusal.instance) if signer is not None else "",
                "what": refusal.what,
                "reason": refusal.verdict.value,
                "key_id": refusal.key_id.hex(),
            },
        )

    def published(self, origin: NodeId, bundle: Bundle) -> None:
        """The policy does not let `origin` join, or publish under the topics of this bundle."""
        self._counters.bundles_not_allowed += 1
        told = {"origin": origin, "topics": ", ".join(bundle.topics), "messages": bundle.count}
        self._tell("publish.refused", told)

    def stored_revoked(self, origin: NodeId, count: int, reason: str) -> None:
        """A subscription did not get `count` stored messages, because `origin` is now rejected."""
        self._counters.messages_revoked += count
        self._tell("stored.revoked", {"origin": origin, "messages": count, "reason": reason})

    def stored_waiting(self, origin: NodeId, reason: str) -> None:
        """A subscription waits until the status of a stored message's signer is known."""
        self._tell("stored.waiting", {"origin": origin, "reason": reason})

    def equivocated(self, effect: Equivocated, origin: NodeId | None) -> None:
        """An origin signed two bundles under one number. The log gets both, as a proof."""
        bundle, held = effect.bundle, effect.held
        self._tell(
            "origin.equivocated" if origin != self._keys.node_id else "identity.conflict",
            {
                "origin": origin or bundle.origin.hex(),
                "epoch": bundle.epoch,
                "first": bundle.first,
                "last": bundle.last,
                "header": bundle.signed_parts[0].hex(),
                "signature": bundle.signature.hex(),
                "held_header": held.signed_parts[0].hex() if held is not None else "",
                "held_signature": held.signature.hex() if held is not None else "",
            },
        )

    def malformed(self, origin: MemberKey, reason: str, now: float) -> None:
        """A bundle cannot be opened. Its origin is to blame: relays don't open bundles."""
        self._counters.bundles_malformed += 1
        if now - self._malformed_told_at >= TOLD_EVERY_S:
            self._malformed_told_at = now
            self._tell(
                "bundle.malformed",
                {"origin": self._name_of(origin) or origin.hex(), "reason": reason},
            )
