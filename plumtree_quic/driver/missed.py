"""Tells a node that is catching up which of a publisher's messages it still lacks."""

from math import inf
from typing import TYPE_CHECKING

import attrs

from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.proto.broadcast.plumtree import SYNC_GRACE_S
from plumtree_quic.proto.broadcast.streams import Stream
from plumtree_quic.store.contract import StreamKey

if TYPE_CHECKING:
    from plumtree_quic.driver.components import Components

# A restarted node expects the gaps in its baseline to be offered within this long.
OFFER_TIMEOUT_S = 2 * SYNC_GRACE_S


@attrs.define(eq=False, repr=False)
class MissedMessages:
    """The messages that a started driver has missed, and its progress in fetching them."""

    _driver: "Components"

    @property
    def has_predecessor(self) -> bool:
        """Whether a peer knew an earlier process of this node when it joined."""
        return self._driver.core.broadcasts.baseline.has_predecessor

    @property
    def is_paused(self) -> bool:
        """Whether the node itself is the reason why no missed message arrives."""
        broadcasts = self._driver.core.broadcasts
        is_joining = self.has_predecessor and not broadcasts.baseline.is_set
        return is_joining or broadcasts.puller.is_paused(self._driver.loop.time())

    def is_syncing(self, now: float) -> bool:
        """Return whether a new link's peer has yet to say which messages it offers."""
        return self._driver.core.broadcasts.sync.is_first_sync_pending(now)

    def links(self) -> dict[NodeId, float]:
        """Return the linked peers, and when each link came up."""
        links = self._driver.core.broadcasts.links.by_peer
        return {peer: link.up_at for peer, link in links.items()}

    def pending_streams(self) -> set[StreamKey]:
        """Return the streams of which peers offer messages that have yet to be requested."""
        return self._driver.core.broadcasts.puller.pending_streams()

    def first_missing(self, key: StreamKey, start: int, ignored: Intervals, now: float) -> float:
        """Return the first message from `start` on that may yet reach the subscriptions.

        That is the stream's next message if it has no gap. History and `ignored` do not count.
        """
        broadcasts = self._driver.core.broadcasts
        stream = broadcasts.streams.by_key.get(key)
        if stream is None:
            return inf
        missing: float = _first_unseen(stream, start, ignored)
        baseline = broadcasts.baseline
        is_joining = not baseline.is_set or (
            baseline.has_predecessor and now - baseline.established_at < OFFER_TIMEOUT_S
        )
        if missing <= stream.settled_through and not is_joining:
            # These count as lost or as history, unless a peer turns out to have them.
            offered = broadcasts.first_offered(key)
            missing = _first_unseen(stream, stream.settled_through + 1, ignored)
            if offered < missing:
                missing = _first_unseen(stream, max(start, int(offered)), ignored)
        uncommitted = self._driver.persistence.uncommitted(key)
        return min([missing, *(first for first, _ in uncommitted.within(start, int(missing)))])

    def expects_earlier(self, origin: MemberKey, since: int, epoch: int, now: float) -> bool:
        """See `Core.expects_earlier`. The store may also have yet to commit such messages."""
        core = self._driver.core
        epochs = core.broadcasts.streams.origins[origin].epochs
        return core.expects_earlier(origin, since, epoch, now) or any(
            self._driver.persistence.is_uncommitted((origin, each))
            for each in epochs
            if since <= each < epoch
        )


def _first_unseen(stream: Stream, start: int, ignored: Intervals) -> int:
    while True:
        end = max(each.end_of(start) for each in (stream.seen, stream.history, ignored))
        if end < start:
            return start
        start = end + 1
