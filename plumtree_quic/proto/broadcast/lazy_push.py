"""Lazy push: batching and timing of IHAVE announcements.

In a full mesh, one peer pushes a bundle to a member and all others announce it, although one IHAVE
is enough to repair a lost push. If all of them did so within `ihave_interval`, IHAVEs and their
acks would dominate the traffic of a quiet cluster. So only these IHAVEs are sent that soon:

- those on urgent links: all same-zone links of a partial mesh, where repairs can span several hops;
- those to peers that may have no other source, for example because their link was congested;
- all of them after a suspected member or path failure (`expedite`).

The rest go in a late batch, which waits up to LATE_INTERVALS times as long. By then most peers have
announced the same bundles to this node and need no IHAVE.

In a full mesh, one node's IHAVE reaches every member except its children. The other members
therefore defer theirs by DEFER_INTERVALS late intervals, and then notify only peers that still seem
to lack the bundle. Relays wait longer than leaves, because their children need an IHAVE from
another node.
"""

from math import inf
from random import Random

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.proto.broadcast.ihave_queue import Frames, Owed, OwedAnnouncements
from plumtree_quic.proto.broadcast.missing import StreamKey

# Batch delay, as a (min, max) fraction of the interval. Both ends of a link get a bundle within
# milliseconds; with jitter, the first IHAVE usually suppresses the other. The late interval is
# longer, so a narrower range gives the same spread.
SOON_SHARES, LATE_SHARES = (0.5, 1.0), (0.7, 0.95)
# Late batch delay in a full mesh, for nodes without and with children.
LEAF_SHARES, RELAY_SHARES = (0.5, 0.65), (0.65, 0.8)
# The late interval as a multiple of `ihave_interval`. Not tuned.
LATE_INTERVALS = 4
# Late intervals by which to defer an IHAVE that another member has already sent. Not tuned.
PUT_OFF_WAITS = 10


def late_within_s(config: PlumtreeConfig) -> float:
    """Return the maximum delay before a bundle is announced to the members that need it.

    It is capped at `ihave_interval + graft_timeout`, beyond which repair time would double.
    """
    late_s = LATE_INTERVALS * config.ihave_interval
    return min(late_s, config.ihave_interval + config.graft_timeout)


def announced_within_s(config: PlumtreeConfig) -> float:
    """Return the maximum delay of any IHAVE, including a deferred one."""
    return (PUT_OFF_WAITS + 2) * late_within_s(config)


class Announcer:
    """Schedules urgent and late IHAVE batches. Link sets are bitmasks (see links.py).

    Attributes:
        urgent_links: links that always get their IHAVEs within `ihave_interval`.
        is_mesh: whether the overlay is a full mesh.
    """

    def __init__(self, config: PlumtreeConfig, rng: Random) -> None:
        self._rng = rng
        self._soon_s = config.ihave_interval
        self._late_s = late_within_s(config)
        self._batch_size = config.ihave_batch_size
        self._owed = OwedAnnouncements()
        self.soon_links = 0
        self.is_mesh = False
        # Whether any queued bundle was also pushed to a child.
        self._relays = False
        # The links to flush at `_urgent_at`, and the entries queued since the last such flush.
        self._soon_batch = 0
        self._soon_entries = 0
        self._soon_at = inf
        self._late_at = inf

    def __len__(self) -> int:
        """Return the number of queued entries, each covering a range of bundles."""
        return len(self._owed)

    # --- links ----------------------------------------------------------------------------------

    def forget_link(self, bit: int) -> None:
        """Drop the IHAVEs queued for a closed link."""
        self._owed.forget_link(bit)
        self._soon_batch &= ~bit

    # --- bundles --------------------------------------------------------------------------------

    def add(
        self,
        pending: list[Owed],
        key: StreamKey,
        first: int,
        last: int,
        hop: int,
        links: int,
        soon: int,
        now: float,
        *,
        is_pushed: bool = False,
        is_announced: bool = False,
    ) -> bool:
        """Queue an IHAVE for `links`, and return whether the urgent batch is full.

        Args:
            urgent: links that need it within `ihave_interval`, in addition to `urgent_links`.
            is_pushed: whether this node also pushes the bundle to children.
            is_announced: whether a peer has already announced it.
        """
        is_deferred = is_announced and self.is_mesh
        queued_at = now + PUT_OFF_WAITS * self._late_s if is_deferred else now
        if self._owed.add(pending, key, first, last, hop, links, queued_at, is_put_off=is_deferred):
            self._soon_entries += 1
        soon |= links & self.soon_links
        if soon:
            self._let_soon(soon, now)
        self._relays |= is_pushed
        if links != soon and self._late_at > queued_at + self._late_s:
            self._late_at = queued_at + self._draw_late()
        return soon != 0 and self._soon_entries >= self._batch_size

    def _let_soon(self, links: int, now: float) -> None:
        self._soon_batch |= links
        if self._soon_at == inf:
            self._soon_at = now + self._rng.uniform(*SOON_SHARES) * self._soon_s

    def _draw_late(self) -> float:
        jitter = LATE_SHARES
        if self.is_mesh:
            jitter = RELAY_SHARES if self._relays else LEAF_SHARES
        return self._rng.uniform(*jitter) * self._late_s

    def _plan_late(self) -> None:
        oldest_at = self._owed.oldest()
        self._late_at = inf if oldest_at is None else oldest_at + self._draw_late()

    def settle(self, pending: list[Owed], bit: int, first: int, last: int) -> None:
        """Cancel the IHAVE for a range that the peer on link `bit` already has."""
        self._owed.settle(pending, bit, first, last)

    def put_off(self, pending: list[Owed], first: int, last: int, next_at: float | None) -> None:
        """Defer the IHAVE for a range that another member of the mesh has announced.

        `next_at` is the delivery time of the following bundle, if known.
        """
        self._owed.put_off(pending, first, last, PUT_OFF_WAITS * self._late_s, next_at)
        self._plan_late()

    def forget(self, pending: list[Owed]) -> None:
        """Drop the IHAVEs queued for a closed stream."""
        self._owed.forget(pending)

    # --- timers ---------------------------------------------------------------------------------

    def next_deadline(self) -> float:
        """Return when `pop_due` should next be called, or inf if idle."""
        return self._soon_at if self._soon_at < self._late_at else self._late_at

    def hurry(self, now: float) -> None:
        """Move all queued IHAVEs into the urgent batch, after a suspected failure."""
        links = self._owed.waiting_since(inf)
        if links:
            self._let_soon(links, now)

    def take_due(self, now: float) -> Frames:
        """Remove and return the IHAVEs that are due."""
        links = self._close_soon_batch() if self._soon_at <= now else 0
        if self._late_at > now:
            return self._owed.take(links)
        # Skip links with only recent entries. Their peers announced the older bundles first, and
        # may do so again.
        shortest, _ = LEAF_SHARES if self.is_mesh else LATE_SHARES
        links |= self._owed.waiting_since(now - shortest * self._late_s)
        frames = self._owed.take(links)
        self._relays = False
        self._plan_late()
        return frames

    def take_soon(self) -> Frames:
        """Remove and return the urgent batch, due or not."""
        return self._owed.take(self._close_soon_batch())

    def _close_soon_batch(self) -> int:
        links, self._soon_batch = self._soon_batch, 0
        self._soon_entries, self._soon_at = 0, inf
        return links

    def take(self, bit: int) -> Frames:
        """Remove and return all IHAVEs for link `bit`, due or not."""
        return self._owed.take(bit)
