"""Checks the signer of a stored bundle again before a subscription gets its messages.

The signer may have been revoked, or removed from the policy, since the bundle arrived.
"""

from collections.abc import Callable

import attrs

from plumtree_quic.driver.auth.penalties import Offences
from plumtree_quic.ids import NodeId
from plumtree_quic.messages import Bundle
from plumtree_quic.security.revocation import Result, Status
from plumtree_quic.store.contract import Kept


@attrs.frozen
class StoredSigners:
    """The check for all subscriptions of one node.

    Args:
        check: returns the current status of a bundle's signer.
        offences: counts and logs what a subscription does not get.
    """

    _check: Callable[[Bundle, NodeId], Result]
    _offences: Offences

    def is_undecided(self, kept: Kept) -> bool:
        """Whether its signer is rejected only for lack of a current CRL, which may yet come."""
        result = self._check(kept.bundle, kept.origin)
        return result.is_rejected and result.status is Status.UNKNOWN

    def is_rejected(self, kept: Kept) -> bool:
        """Whether its messages must not be delivered."""
        return self._check(kept.bundle, kept.origin).is_rejected

    def note_waiting(self, kept: Kept) -> None:
        """Report that a subscription waits at this bundle."""
        self._offences.stored_waiting(kept.origin, self._check(kept.bundle, kept.origin).reason)

    def withhold(self, kept: Kept, count: int) -> bool:
        """Report that `count` of its messages are not delivered. Return whether that is final, so
        that a durable subscription should acknowledge them.
        """
        result = self._check(kept.bundle, kept.origin)
        if count:
            self._offences.stored_revoked(kept.origin, count, result.reason.partition("; ")[0])
        return result.status is Status.REVOKED
