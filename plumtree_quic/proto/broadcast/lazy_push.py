"""Lazy push: batching and timing of IHAVE announcements.

In a full mesh, a member gets each bundle (a batch of messages) pushed by one peer and announced by
all the others, although one IHAVE is enough to repair a lost push. If every IHAVE were sent within
`ihave_interval`, IHAVEs and their acks would dominate the traffic of a quiet cluster. So only the
following IHAVEs are urgent, meaning that they are sent within that interval:

- those within a zone (e.g. a data center) in a partial mesh, where repairs can span several hops;
- those to peers that may have no other source, for example because their link was congested;
- all of them after a suspected member or path failure (`expedite`).

The rest go in a late batch, within LATE_INTERVAL_FACTOR times `ihave_interval`. By then most peers
have announced the same bundles to this node and need no IHAVE.

In a full mesh, a node sends its IHAVE to every member except its children, which get the push. One
node's IHAVE is therefore usually enough. A member that receives it defers its own by
DEFERRAL_FACTOR late intervals, and then sends it only to peers that still seem to be missing the
bundle. Nodes with children (relays) delay their late batch longer than leaves do, so that a leaf
announces first: a relay's IHAVE would not reach its own children.
"""

from math import inf
from random import Random

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.proto.broadcast.ihave_queue import IHaveQueue, IHavesByLink, PendingIHave
from plumtree_quic.proto.broadcast.missing import StreamKey

# Batch delays, as (min, max) fractions of the batch's interval. Both ends of a link get a bundle
# within milliseconds of each other; with jitter, one end's IHAVE usually suppresses the other's.
# The late interval is longer than the urgent one, so a narrower range gives the same spread.
URGENT_JITTER, LATE_JITTER = (0.5, 1.0), (0.7, 0.95)
# These replace LATE_JITTER in a full mesh. Leaves announce before relays.
LEAF_JITTER, RELAY_JITTER = (0.5, 0.65), (0.65, 0.8)
# The late interval as a multiple of `ihave_interval`. Not tuned.
LATE_INTERVAL_FACTOR = 4
# If another member has already announced a bundle, this node defers its own IHAVE by this many late
# intervals. Not tuned.
DEFERRAL_FACTOR = 10


def late_interval_s(config: PlumtreeConfig) -> float:
    """Return the maximum delay before a bundle is announced to the members that need it.

    It is capped at `ihave_interval + graft_timeout`. A longer delay would more than double the time
    it takes to repair a lost push.
    """
    late_s = LATE_INTERVAL_FACTOR * config.ihave_interval
    return min(late_s, config.ihave_interval + config.graft_timeout)


def max_ihave_delay_s(config: PlumtreeConfig) -> float:
    """Return the maximum delay of any IHAVE, including a deferred one."""
    return (DEFERRAL_FACTOR + 2) * late_interval_s(config)


class Announcer:
    """Schedules urgent and late IHAVE batches. Link sets are bitmasks (see links.py).

    Attributes:
        urgent_links: links that always get their IHAVEs within `ihave_interval`.
        is_mesh: whether the overlay is a full mesh.
    """

    def __init__(self, config: PlumtreeConfig, rng: Random, queue: IHaveQueue) -> None:
        self._rng = rng
        self._urgent_interval_s = config.ihave_interval
        self._late_interval_s = late_interval_s(config)
        self._batch_size = config.ihave_batch_size
        self._queue = queue
        self.urgent_links = 0
        self.is_mesh = False
        # Whether any queued bundle was also pushed to a child.
        self._has_pushed_to_children = False
        # The links to flush at `_urgent_at`, and the number of entries queued since the last flush.
        self._urgent_batch_links = 0
        self._urgent_entry_count = 0
        self._urgent_at = inf
        self._late_at = inf

    def remove_link(self, bit: int) -> None:
        """Drop the IHAVEs queued for a closed link."""
        self._queue.remove_link(bit)
        self._urgent_batch_links &= ~bit

    def add(
        self,
        pending: list[PendingIHave],
        key: StreamKey,
        first: int,
        last: int,
        hop_count: int,
        links: int,
        extra_urgent_links: int,
        now: float,
        *,
        is_pushed: bool = False,
        is_announced: bool = False,
    ) -> bool:
        """Queue an IHAVE for `links`, and return whether the urgent batch is full.

        Args:
            pending: the IHAVEs already queued for `key`, which identifies a publisher and epoch.
            extra_urgent_links: links to treat as urgent for this IHAVE, besides `urgent_links`.
            is_pushed: whether this node also pushes the bundle to children.
            is_announced: whether a peer has already announced the bundle.
        """
        is_deferred = is_announced and self.is_mesh
        queued_at = now + DEFERRAL_FACTOR * self._late_interval_s if is_deferred else now
        if self._queue.add(
            pending, key, first, last, hop_count, links, queued_at, is_deferred=is_deferred
        ):
            self._urgent_entry_count += 1
        extra_urgent_links |= links & self.urgent_links
        if extra_urgent_links:
            self._schedule_urgent(extra_urgent_links, now)
        self._has_pushed_to_children |= is_pushed
        if links != extra_urgent_links and self._late_at > queued_at + self._late_interval_s:
            self._late_at = queued_at + self._late_delay_s()
        return extra_urgent_links != 0 and self._urgent_entry_count >= self._batch_size

    def _schedule_urgent(self, links: int, now: float) -> None:
        self._urgent_batch_links |= links
        if self._urgent_at == inf:
            self._urgent_at = now + self._rng.uniform(*URGENT_JITTER) * self._urgent_interval_s

    def _late_delay_s(self) -> float:
        jitter = LATE_JITTER
        if self.is_mesh:
            jitter = RELAY_JITTER if self._has_pushed_to_children else LEAF_JITTER
        return self._rng.uniform(*jitter) * self._late_interval_s

    def _schedule_late(self) -> None:
        oldest_at = self._queue.oldest_queued_at()
        self._late_at = inf if oldest_at is None else oldest_at + self._late_delay_s()

    def defer(
        self, pending: list[PendingIHave], first: int, last: int, next_at: float | None
    ) -> None:
        """Defer the IHAVE for a range that another member of the mesh has announced.

        `next_at` is when this node received the bundle that follows the range, if known.
        """
        self._queue.defer(pending, first, last, DEFERRAL_FACTOR * self._late_interval_s, next_at)
        self._schedule_late()

    def next_deadline(self) -> float:
        """Return when `pop_due` should next be called, or inf if idle."""
        return self._urgent_at if self._urgent_at < self._late_at else self._late_at

    def expedite(self, now: float) -> None:
        """Move all queued IHAVEs into the urgent batch, after a suspected failure."""
        links = self._queue.links_queued_before(inf)
        if links:
            self._schedule_urgent(links, now)

    def pop_due(self, now: float) -> IHavesByLink:
        """Remove and return the IHAVEs that are due."""
        links = self._close_urgent_batch() if self._urgent_at <= now else 0
        if self._late_at > now:
            return self._queue.pop(links)
        # Skip links that have only recent entries. Their peers announced the older bundles before
        # this node did, and may do the same for the recent ones.
        min_delay_fraction, _ = LEAF_JITTER if self.is_mesh else LATE_JITTER
        links |= self._queue.links_queued_before(now - min_delay_fraction * self._late_interval_s)
        ihaves = self._queue.pop(links)
        self._has_pushed_to_children = False
        self._schedule_late()
        return ihaves

    def pop_urgent(self) -> IHavesByLink:
        """Remove and return the urgent batch, due or not."""
        return self._queue.pop(self._close_urgent_batch())

    def _close_urgent_batch(self) -> int:
        links, self._urgent_batch_links = self._urgent_batch_links, 0
        self._urgent_entry_count, self._urgent_at = 0, inf
        return links
