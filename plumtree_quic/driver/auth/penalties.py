"""Penalties for misbehaving peers: counts and logs violations, and disconnects repeat offenders."""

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

# Minimum interval between security log entries for malformed bundles, and for each throttled peer.
TOLD_EVERY_S = 10.0


@attrs.define(eq=False)
class Offences:
    """Handles the protocol and quota violations that a node detects.

    Args:
        keys: maps key IDs to signer names.
        log_event: writes to the security log.
        name_of: returns the node ID for a member key, if known.

    Attributes:
        accounts: each peer's quota usage and strikes.
    """

    _keys: Keys
    _counters: Counters
    _tell: Callable[[str, dict[str, object]], None]
    _name_of: Callable[[MemberKey], NodeId | None]
    accounts: Accounts = attrs.field(factory=Accounts)
    _malformed_told_at: float = float("-inf")

    def strike(self, effect: Strike, link: LinkFace | None, now: float) -> None:
        """Record a protocol violation, and close the link once the peer has too many strikes."""
        peer, reason = effect.peer, effect.reason
        self._counters.strikes += 1
        logger.warning(
            "protocol violation by %s: %s",
            peer,
            reason,
            extra={"event": "peer.strike", "peer": peer, "reason": reason},
        )
        if link is not None and self.accounts.strike(peer, now):
            self._tell("limit.hit", {"peer": peer, "what": "strikes", "reason": reason})
            link.close(CloseCode.PROTOCOL_ERROR, "too many strikes", now)

    def above_quota(self, link: LinkFace, step: Step, now: float) -> None:
        """Handle a frame that was dropped because its sender exceeded a quota."""
        peer, counters = link.peer, self._counters
        counters.frames_throttled += 1
        quota = self.accounts.quota(peer)
        assert quota is not None
        fields: dict[str, object] = {"peer": peer, "what": quota.above, "frames": quota.refused}
        match step:
            case Step.DEMOTE:
                counters.peers_demoted += 1
                self._tell("quota.demoted", fields)
            case Step.CUT:
                counters.peers_cut += 1
                self._tell("quota.cut", fields)
                self.accounts.cut(peer, now)
                link.close(CloseCode.LIMIT_EXCEEDED, f"too many {quota.above}"[:32], now)
            case _:
                if now - quota.told_at >= TOLD_EVERY_S:
                    quota.told_at = now
                    self._tell("quota.throttled", fields)

    def refused(self, peer: NodeId, rejection: Refusal) -> None:
        """Log that something received from `peer` failed signature verification."""
        signer = self._keys.verifier.name_of(rejection.key_id)
        self._tell(
            "signature.refused",
            {
                "peer": peer,
                "signer": signer.with_instance(rejection.instance) if signer is not None else "",
                "what": rejection.what,
                "reason": rejection.verdict.value,
                "key_id": rejection.key_id.hex(),
            },
        )

    def published(self, origin: NodeId, bundle: Bundle) -> None:
        """Log a bundle that the policy denies, because of its origin or its topics."""
        self._counters.bundles_not_allowed += 1
        fields = {"origin": origin, "topics": ", ".join(bundle.topics), "messages": bundle.count}
        self._tell("publish.refused", fields)

    def stored_revoked(self, origin: NodeId, count: int, reason: str) -> None:
        """Log that `count` stored messages were withheld because `origin` is no longer trusted."""
        self._counters.messages_revoked += count
        self._tell("stored.revoked", {"origin": origin, "messages": count, "reason": reason})

    def stored_waiting(self, origin: NodeId, reason: str) -> None:
        """Log that a subscription is blocked until the revocation status of `origin` is known."""
        self._tell("stored.waiting", {"origin": origin, "reason": reason})

    def equivocated(self, effect: Equivocated, origin: NodeId | None) -> None:
        """Log both bundles as evidence that an origin signed two with the same sequence number."""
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
        """Log an undecodable bundle. The origin is at fault, since relays don't decode bodies."""
        self._counters.bundles_malformed += 1
        if now - self._malformed_told_at >= TOLD_EVERY_S:
            self._malformed_told_at = now
            self._tell(
                "bundle.malformed",
                {"origin": self._name_of(origin) or origin.hex(), "reason": reason},
            )
