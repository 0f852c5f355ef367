"""Counters shared by all components of a driver. They are totals since the node started."""

import attrs

from plumtree_quic import structs
from plumtree_quic.net.link import CloseCode

# Reason labels by close code. "silent" (0) means that the link ended without a close code.
_REASON_BY_CODE = {0: "silent"} | {
    code: name.lower() for name, code in vars(CloseCode).items() if not name.startswith("_")
}
LINK_DOWN_REASONS = (*_REASON_BY_CODE.values(), "other")
"""The reasons why links close. `Counters.as_dict` reports each as links_down_REASON."""


@structs.define
class Counters:
    """The driver's counters, as they appear in `Node.stats()`."""

    bundles_sent: int = 0
    bundles_built: int = 0
    bundle_bytes_built: int = 0
    messages_accepted: int = 0
    messages_duplicate: int = 0
    messages_revoked: int = 0  # stored messages withheld because their signer is now rejected
    chunks_sent: int = 0
    pieces_sent: int = 0
    pieces_received: int = 0
    pieces_dropped: int = 0
    pieces_stalled: int = 0  # transfers aborted because their pieces stopped arriving
    # Copies received, including duplicates. gossip: pushed, bulk: chunks, repair: retransmitted.
    copies_gossip: int = 0
    copies_bulk: int = 0
    copies_repair: int = 0
    bundles_delivered: int = 0
    bundles_malformed: int = 0
    bundles_not_allowed: int = 0  # denied by the policy
    bundles_plaintext: int = 0  # rejected because they had a private topic in plaintext
    topic_keys_created: int = 0
    topic_keys_fetched: int = 0
    topic_keys_granted: int = 0
    topic_keys_refused: int = 0
    topic_keys_relayed: int = 0
    grafts_busy: int = 0  # retransmission requests rejected because the link was backlogged
    strikes: int = 0  # protocol violations by peers
    frames_throttled: int = 0
    lanes_paused: int = 0
    peers_demoted: int = 0  # peers dropped as tree parents for exceeding a quota
    peers_cut: int = 0  # disconnected for exceeding a quota
    blocked: int = 0  # times that a lane filled up
    congested: int = 0  # times that a full lane was switched to IHAVEs
    links_up: int = 0
    dials_refused: int = 0  # failed because a certificate was rejected
    dials_failed: int = 0  # failed for any other reason
    packed_messages: int = 0  # messages sent in compressed ("packed") bundles
    packed_bytes_in: int = 0
    packed_bytes_saved: int = 0
    store_full: int = 0  # times that the store's write backlog triggered backpressure
    turns: int = 0  # iterations of the driver's I/O loop
    errors: int = 0
    _links_down: dict[str, int] = attrs.field(factory=lambda: dict.fromkeys(LINK_DOWN_REASONS, 0))

    def count_link_down(self, code: int) -> None:
        """Count a link that closed with `code`."""
        self._links_down[_REASON_BY_CODE.get(code, "other")] += 1

    def as_dict(self) -> dict[str, int]:
        """Return all counters."""
        counters = structs.as_dict(self)
        by_reason = counters.pop("_links_down")
        counters["links_down"] = sum(by_reason.values())
        return counters | {f"links_down_{reason}": count for reason, count in by_reason.items()}
