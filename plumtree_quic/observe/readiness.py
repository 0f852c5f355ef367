"""Readiness checks: whether other services should rely on this node now, as /readyz reports.

A node that cannot reach any other member is unready, but only for a limited time: it may be the
cluster's first or last member, or a network failure may have isolated all nodes at once. If
isolated nodes stayed unready, an orchestrator that starts members one at a time would wait forever,
and a service whose members are all working would have no endpoints left.
"""

from collections.abc import Iterator

from plumtree_quic import structs
from plumtree_quic.observe.health import NodeSnapshot, isolation_cause
from plumtree_quic.security.pki.identity import is_not_yet_valid

# How long a node with no links stays unready. At startup, allow time for a group of nodes to start.
# After losing the last link, allow time for a network switch to reboot. Not measured.
STARTUP_UNREADY_S = 30.0
ISOLATED_UNREADY_S = 60.0
# A node stays ready if its last link is replaced within this time.
RECONNECT_GRACE_S = 2.0


def evaluate_readiness(snapshot: NodeSnapshot) -> tuple[str, ...]:
    """Return the reasons why the node is not ready, or an empty tuple if it is ready."""
    return (*_certificate(snapshot), *_store(snapshot), *_connectivity(snapshot))


def _certificate(snapshot: NodeSnapshot) -> Iterator[str]:
    if is_not_yet_valid(snapshot.not_before, snapshot.utc_now):
        yield f"this node's certificate is not valid before {snapshot.not_before}"
    if snapshot.utc_now > snapshot.not_after:
        yield f"this node's certificate expired at {snapshot.not_after}"
    if snapshot.revocation_reason:
        yield "this node's certificate is revoked, or denied by its own policy"
    if snapshot.ca_error:
        yield f"this node's certificate no longer chains to a trusted CA: {snapshot.ca_error}"


def _store(snapshot: NodeSnapshot) -> Iterator[str]:
    if snapshot.store_error:
        yield f"publishing is disabled, because the store is not writable: {snapshot.store_error}"


def _connectivity(snapshot: NodeSnapshot) -> Iterator[str]:
    expects_peers = snapshot.known_members or (snapshot.seeds and not snapshot.is_seed)
    if snapshot.links:
        if snapshot.is_syncing:
            yield "the member list is still being fetched"
        return
    if snapshot.is_joining:
        yield "still joining: no seed has answered yet"
    elif snapshot.seed_rejection:
        # This state has no time limit: a seed is running, so this node cannot be the only member.
        reason = snapshot.seed_rejection
        yield f"isolated: none of {snapshot.seeds} seeds accepts this node (last: {reason})"
    elif snapshot.was_linked:
        if snapshot.known_members and RECONNECT_GRACE_S <= snapshot.isolated_s < ISOLATED_UNREADY_S:
            detail = isolation_cause(snapshot) or (
                f"this node becomes ready again after {ISOLATED_UNREADY_S:.0f} s alone, since it "
                "may be the last one"
            )
            yield f"all {snapshot.known_members} other members are unreachable; {detail}"
    elif expects_peers and snapshot.isolated_s < STARTUP_UNREADY_S:
        yield (
            "no other member has responded yet; this node becomes ready "
            f"{STARTUP_UNREADY_S:.0f} s after startup, since it may be the first member"
        )


@structs.define
class IsolationTracker:
    """Tracks how long a node has had no link to a live member.

    Attributes:
        since: the monotonic time when the node last had a link, or else when it started.
        was_linked: whether the node has ever had a link.
    """

    since: float
    was_linked: bool = False

    def update(self, link_count: int, now: float) -> float:
        """Return the seconds since the node last had a link, or 0 if it has one."""
        if link_count:
            self.since = now
            self.was_linked = True
        return now - self.since
