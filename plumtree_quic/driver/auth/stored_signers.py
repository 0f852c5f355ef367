"""Rechecks, before delivery, whether the signer of a stored bundle of messages was revoked."""

from collections.abc import Callable

from plumtree_quic import structs
from plumtree_quic.driver.auth.penalties import Penalties
from plumtree_quic.errors import Diagnostic
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.signed import Bundle
from plumtree_quic.security.pki.revocation import RevocationResult, RevocationStatus
from plumtree_quic.store.contract import StoredBundle


@structs.frozen
class StoredSignerValidator:
    """Revalidates signers on behalf of all of a node's subscriptions.

    Args:
        check: returns the current revocation status of a bundle's signer.
        penalties: counts and logs withheld messages.
    """

    _check: Callable[[Bundle, NodeId], RevocationResult]
    _penalties: Penalties

    def is_waiting_for_crl(self, stored: StoredBundle) -> bool:
        """Return whether the signer is rejected only because no current CRL is available yet."""
        result = self._check(stored.bundle, stored.origin)
        return result.is_rejected and result.status is RevocationStatus.UNKNOWN

    def is_rejected(self, stored: StoredBundle) -> bool:
        """Return whether the bundle's messages must be withheld."""
        return self._check(stored.bundle, stored.origin).is_rejected

    def report_waiting(self, stored: StoredBundle) -> None:
        """Report that a subscription cannot proceed until this bundle's signer can be checked."""
        result = self._check(stored.bundle, stored.origin)
        self._penalties.on_delivery_blocked(stored.origin, result.reason)

    def report_withheld(self, stored: StoredBundle, count: int) -> bool:
        """Report `count` withheld messages, and return whether the rejection is permanent.

        After a permanent rejection, a durable subscription should acknowledge the messages.
        """
        result = self._check(stored.bundle, stored.origin)
        if count:
            reason = Diagnostic(result.reason).problem
            self._penalties.on_messages_withheld(stored.origin, count, reason)
        return result.status is RevocationStatus.REVOKED
