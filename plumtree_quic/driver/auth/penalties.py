"""Penalties for misbehaving peers: counts and logs violations, and disconnects repeat offenders.

A strike is one recorded protocol violation.
"""

import logging

import attrs

from plumtree_quic.driver.auth.keys import Keys
from plumtree_quic.driver.auth.quota import PeerAccounts, QuotaAction
from plumtree_quic.driver.context import DriverContext
from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.messages.signed import Bundle
from plumtree_quic.net.interface import LinkProtocol
from plumtree_quic.net.link import CloseCode
from plumtree_quic.proto.effects import Equivocated, Strike
from plumtree_quic.security.cert_cache import SignatureVerdict
from plumtree_quic.security.verifier import Rejection

logger = logging.getLogger("plumtree_quic")


@attrs.define(eq=False, repr=False)
class Penalties:
    """Handles protocol and quota violations. `accounts` holds each peer's quota and strikes."""

    _driver: DriverContext
    _keys: Keys
    accounts: PeerAccounts = attrs.field(factory=PeerAccounts)

    def _log_event(self, kind: str, fields: dict[str, object]) -> None:
        self._driver.listener.on_security_event(kind, fields)

    def strike(self, effect: Strike, link: LinkProtocol | None, now: float) -> None:
        """Record a protocol violation, and close the link once the peer has too many strikes."""
        peer = effect.peer
        reason = effect.reason
        self._driver.counters.strikes += 1
        logger.warning(
            "protocol violation by %s: %s",
            peer,
            reason,
            extra={"event": "peer.strike", "peer": peer, "reason": reason},
        )
        if link is not None and self.on_protocol_error(peer, reason, now):
            link.close(CloseCode.PROTOCOL_ERROR, "too many strikes", now)

    def on_protocol_error(self, peer: NodeId, reason: str, now: float) -> bool:
        """Charge a strike to the peer's account, and return whether that gets it banned."""
        is_banned = self.accounts.strike(peer, now)
        if is_banned:
            self._log_event("limit.hit", {"peer": peer, "what": "strikes", "reason": reason})
        return is_banned

    def on_quota_exceeded(self, link: LinkProtocol, action: QuotaAction, now: float) -> None:
        """Handle a frame that was dropped because its sender exceeded a quota."""
        peer = link.peer
        counters = self._driver.counters
        counters.frames_throttled += 1
        quota = self.accounts.quota(peer)
        assert quota is not None
        fields: dict[str, object] = {
            "peer": peer,
            "what": quota.exceeded_limit,
            "frames": quota.dropped_frames,
        }
        match action:
            case QuotaAction.DEMOTE:
                counters.peers_demoted += 1
                self._log_event("quota.demoted", fields)
            case QuotaAction.DISCONNECT:
                counters.peers_cut += 1
                self._log_event("quota.cut", fields)  # "cut" means disconnected
                self.accounts.ban(peer, now)
                link.close(CloseCode.LIMIT_EXCEEDED, f"too many {quota.exceeded_limit}"[:32], now)
            case _:
                self._log_event("quota.throttled", fields)

    def on_signature_rejected(self, peer: NodeId, rejection: Rejection) -> None:
        """Log that something received from `peer` failed signature verification."""
        signer = self._keys.verifier.identity_of(rejection.key_id)
        fields: dict[str, object] = {
            "peer": peer,
            "signer": signer.with_instance(rejection.instance) if signer is not None else "",
            "what": rejection.kind,
            "reason": rejection.verdict.value,
            "key_id": rejection.key_id.hex(),
        }
        if signer is not None and rejection.verdict is SignatureVerdict.REVOKED:
            fields |= self._keys.explain_revoked_signer(rejection.key_id, signer)
        self._log_event("signature.refused", fields)

    def on_publish_denied(self, origin: NodeId, bundle: Bundle, topic: str, reason: str) -> None:
        """Log a bundle that the policy denies, because of its origin or of `topic`."""
        self._driver.counters.bundles_not_allowed += 1
        fields = {"origin": origin, "topics": ", ".join(bundle.topics), "messages": bundle.count}
        self._log_event("publish.refused", fields | {"topic": topic, "reason": reason})

    def on_plaintext(self, origin: NodeId | None, topic: str) -> None:
        """Log a bundle that has unencrypted messages on a private topic."""
        self._driver.counters.bundles_plaintext += 1
        self._log_event("plaintext.refused", {"origin": origin, "topic": topic})

    def on_messages_withheld(self, origin: NodeId, count: int, reason: str) -> None:
        """Log that `count` stored messages were withheld because `origin` is no longer trusted."""
        self._driver.counters.messages_revoked += count
        self._log_event("stored.revoked", {"origin": origin, "messages": count, "reason": reason})

    def on_delivery_blocked(self, origin: NodeId, reason: str) -> None:
        """Log that a subscription is blocked until the revocation status of `origin` is known."""
        self._log_event("stored.waiting", {"origin": origin, "reason": reason})

    def on_equivocation(self, effect: Equivocated, origin: NodeId | None) -> None:
        """Log the evidence that an origin signed two bundles with the same sequence number."""
        bundle = effect.bundle
        original = effect.original
        fields: dict[str, object] = {
            "origin": origin or bundle.origin.hex(),
            "epoch": bundle.epoch,
            "first": bundle.first,
            "last": bundle.last,
            "header": bundle.signed_parts[0].hex(),
            "signature": bundle.signature.hex(),
            # The "held" fields describe the conflicting bundle that this node received first.
            "held_header": original.signed_parts[0].hex() if original is not None else "",
            "held_signature": original.signature.hex() if original is not None else "",
        }
        is_local = origin == self._keys.node_id
        self._log_event("identity.conflict" if is_local else "origin.equivocated", fields)

    def on_malformed(self, origin: MemberKey, reason: str) -> None:
        """Log an undecodable bundle. The origin is at fault, since relays don't decode bodies."""
        self._driver.counters.bundles_malformed += 1
        origin_name = self._driver.core.node_id_of(origin) or origin.hex()
        self._log_event("bundle.malformed", {"origin": origin_name, "reason": reason})
