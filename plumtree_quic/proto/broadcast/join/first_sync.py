"""A joining node's first anti-entropy sync: selects the peer that supplies its baseline.

The baseline is the set of messages that predate the join, which the node skips. The node syncs on
its first link only, and takes everything in that peer's digest as the baseline. Other digests are
buffered until that sync ends. baseline.py interprets the digests.
"""

from collections.abc import Iterable
from math import inf

import attrs

from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.messages.broadcast import Digest

DIGEST_TIMEOUT_S = 5.0  # for each page of a digest
FIRST_SYNC_TIMEOUT_S = 30.0  # for the whole first sync
MAX_BUFFERED_PAGES = 64
# How long to wait for an established member if the first peer is also joining.
MEMBER_WAIT_S = 0.5


@attrs.define(eq=False, repr=False)
class FirstSync:
    """State from a joining node's first link until its baseline is set.

    Attributes:
        is_done: whether the baseline is set, or was not needed.
        source: the peer that supplies the baseline.
        deadline: when the first sync times out; inf if no timer is running.
    """

    is_done: bool = False
    source: NodeId | None = None
    deadline: float = inf
    _awaited_peer: NodeId | None = None
    _overall_deadline: float = inf
    # Digest pages to process once the baseline is set.
    _buffered_pages: list[tuple[NodeId, Digest]] = attrs.field(factory=list)
    # The first digest from each peer that is also joining.
    _joiner_pages: dict[NodeId, list[Digest]] = attrs.field(factory=dict)
    _member_wait_deadline: float = inf
    _peer_epochs: dict[NodeId, int] = attrs.field(factory=dict)
    # The other links that came up before this node was admitted. A peer that connects later may
    # have messages that were published since, which the baseline must not include.
    _spare_sources: list[NodeId] = attrs.field(factory=list)

    def link_up(self, peer: NodeId, epoch: int, now: float, *, joined: bool) -> bool:
        """Return whether to request the baseline on this new link. See `link_down` for `joined`."""
        self._peer_epochs.setdefault(peer, epoch)
        if self._awaited_peer is not None or peer in self._joiner_pages:
            if not joined:
                self._spare_sources.append(peer)
            return False
        self._select_source(peer, now)
        return True

    def replace_source(self, lost_peer: NodeId, now: float) -> NodeId | None:
        """Handle a closed link. If it was the source's, return another peer to ask, if any."""
        self._spare_sources = [
            peer
            for peer in self._spare_sources
            if peer != lost_peer and peer not in self._joiner_pages
        ]
        if lost_peer != self._awaited_peer or not self._spare_sources:
            return None
        self._select_source(self._spare_sources[0], now)
        return self.source

    def link_down(self, peer: NodeId, *, joined: bool) -> bool:
        """Return whether losing this link ends the first sync.

        `joined` is true once some member has admitted this node to the cluster.
        """
        if self._awaited_peer != peer:
            return False
        if not joined:
            # Not admitted yet; the member that admits this node will supply the baseline.
            self._awaited_peer = None
            self.deadline = inf
        return joined

    def on_joiner(self, peer: NodeId, neighbors: Iterable[NodeId], now: float) -> list[NodeId]:
        """Handle a joiner (a peer that is also joining); return the peers to ask for a baseline.

        Nodes that start together often connect to each other first. A joiner supplies the baseline
        only if no established member connects in time.
        """
        peers_to_ask: list[NodeId] = []
        if peer not in self._joiner_pages:
            self._joiner_pages[peer] = []
            peers_to_ask.append(peer)
        if self._member_wait_deadline == inf:
            self._member_wait_deadline = now + MEMBER_WAIT_S
        if self._awaited_peer == peer:
            next_source = next(
                (other for other in neighbors if other not in self._joiner_pages), None
            )
            if next_source is None:
                self._awaited_peer = None
                self.deadline = self._member_wait_deadline
            else:
                self._select_source(next_source, now)
                peers_to_ask.append(next_source)
        return peers_to_ask

    def on_digest(self, peer: NodeId, page: Digest, now: float) -> bool:
        """Return whether `page` is part of the baseline. Other pages are buffered."""
        pages = self._joiner_pages.get(peer)
        if pages is not None and not (pages and pages[-1].is_last):
            if len(pages) < MAX_BUFFERED_PAGES:
                pages.append(page)
            return False
        is_baseline = peer == self._awaited_peer
        # If other peers are joining too, buffer the baseline pages as well: messages that those
        # peers published are excluded from the baseline, and must be fetched later.
        if (not is_baseline or self._joiner_pages) and len(
            self._buffered_pages
        ) < MAX_BUFFERED_PAGES:
            self._buffered_pages.append((peer, page))
        if is_baseline:
            self.deadline = min(now + DIGEST_TIMEOUT_S, self._overall_deadline)
        return is_baseline

    def joiners(self) -> dict[MemberKey, int]:
        """Return the key and epoch of each peer that is also joining."""
        return {member_key(peer): self._peer_epochs[peer] for peer in self._joiner_pages}

    def finish(self, *, from_member: bool) -> tuple[list[Digest], list[tuple[NodeId, Digest]]]:
        """End the first sync, and return (fallback baseline pages, buffered pages by sender).

        `from_member` is true if an established member supplied the baseline.
        """
        joiners = self._joiner_pages
        self._joiner_pages = {}
        self._peer_epochs = {}
        self._spare_sources = []
        buffered = self._buffered_pages
        self._buffered_pages = []
        fallback_pages: list[Digest] = []
        if joiners and not from_member:
            # Without an established member, fall back to the first joiner.
            self.source = next(iter(joiners))
            fallback_pages = joiners.pop(self.source)
        buffered += [(peer, page) for peer, pages in joiners.items() for page in pages]
        self.is_done = True
        self._awaited_peer = None
        self.deadline = inf
        return fallback_pages, buffered

    def _select_source(self, peer: NodeId, now: float) -> None:
        self._awaited_peer = self.source = peer
        self.deadline = now + DIGEST_TIMEOUT_S
        if self._overall_deadline == inf:
            self._overall_deadline = now + FIRST_SYNC_TIMEOUT_S
