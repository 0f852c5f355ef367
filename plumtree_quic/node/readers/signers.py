"""Checks the signer of a stored bundle again before a subscription gets its messages.

The signer may have been revoked, or removed from the policy, since the bundle arrived.
"""

from collections.abc import Callable

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.messages import Bundle
from plumtree_quic.security.revocation import Result, Status
from plumtree_quic.store.contract import Kept


@attrs.frozen
class StoredSigners:
    """The check for all subscriptions of one node.

    Args:
        check: returns the current status of a bundle's signer.
        report: counts and logs messages that were discarded.
    """

    _check: Callable[[Bundle, NodeId], Result]
    _report: Callable[[NodeId, int, str], None]

    def must_wait(self, kept: Kept) -> bool:
        """Whether its signer is rejected only for lack of a current CRL, which may yet come."""
        result = self._check(kept.bundle, kept.origin)
        return result.is_rejected and result.status is Status.UNKNOWN

    def is_revoked(self, kept: Kept) -> bool:
        """Whether its messages must be discarded."""
        return self._check(kept.bundle, kept.origin).status is Status.REVOKED

    def discard(self, kept: Kept, count: int) -> None:
        """Report that `count` of its messages were discarded."""
        if count:
            reason = self._check(kept.bundle, kept.origin).reason.partition("; ")[0]
            self._report(kept.origin, count, reason)
