"""Lazy push: batching and timing of IHAVE announcements.

A member gets each bundle pushed by one peer and announced by all the others, although one IHAVE is
enough to repair a lost push. If every IHAVE were sent within `ihave_interval`, IHAVEs and their
acks would cost more than the pushes. So an IHAVE is one of:

- immediate, while a tree converges (convergence.py decides);
- urgent, sent within `ihave_interval`: if the peer may have no other source, or after a sign of
  failure (plumtree.py decides);
- rotating: outside a full mesh, the links within a zone take turns, with about two turns per late
  interval. A node then gets IHAVEs from some neighbor that often, whatever the message rate, and
  each frame covers many bundles;
- late, sent within the late interval: all the others.

While an IHAVE waits, the peer often announces the same bundles, and then needs none.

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
from plumtree_quic.rates import TokenBucket

# Batch delays, as (min, max) fractions of the batch's interval. Both ends of a link get a bundle
# within milliseconds of each other; with jitter, one end's IHAVE usually suppresses the other's.
# The late interval is longer than the urgent one, so a narrower range gives the same spread.
URGENT_JITTER = (0.5, 1.0)
LATE_JITTER = (0.7, 0.95)
# These replace LATE_JITTER in a full mesh. Leaves announce before relays.
LEAF_JITTER = (0.5, 0.65)
RELAY_JITTER = (0.65, 0.8)
# The late interval as a multiple of `ihave_interval`. Not tuned.
LATE_INTERVAL_FACTOR = 4
# If another member has already announced a bundle, this node defers its own IHAVE by this many late
# intervals. Not tuned.
DEFERRAL_FACTOR = 10
# The time between turns of the rotation, as (min, max) fractions of the late interval.
TURN_JITTER = (0.35, 0.65)
# A node with more rotating links than this serves several per turn, to stay within
# `max_ihave_delay_s`.
MAX_TURNS = 16
# The delay during an alert, as a fraction of `ihave_interval`. It lets the repairs that answer
# one graft share a batch.
ALERT_DELAY_FRACTION = 1 / 8
# The (rate, burst) at which full batches are sent early. Beyond it, they grow until their timer
# fires, which keeps a small `ihave_batch_size` within the quota of IHAVE frames.
FULL_BATCHES_PER_S = (100.0, 1_000.0)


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
    """Schedules urgent, rotating and late IHAVEs. Link sets are bitmasks (see links.py).

    Attributes:
        deadline: when `pop_due` should next be called, or inf if idle.
    """

    def __init__(self, config: PlumtreeConfig, rng: Random, queue: IHaveQueue) -> None:
        self._rng = rng
        self._urgent_interval_s = config.ihave_interval
        self._late_interval_s = late_interval_s(config)
        self._batch_size = config.ihave_batch_size
        self._full_batches = TokenBucket(*FULL_BATCHES_PER_S)
        self._queue = queue
        self._rotating_links = 0
        self._is_mesh = False
        # Whether any queued bundle was also pushed to a child.
        self._has_pushed_to_children = False
        # The links to flush at `_urgent_at`, and the number of urgent entries for them.
        self._urgent_batch_links = 0
        self._urgent_entry_count = 0
        self._urgent_at = inf
        self._turn_at = inf
        self._late_at = inf
        self.deadline = inf
        self._added_at = 0.0

    def set_overlay(self, rotating_links: int, *, is_mesh: bool) -> None:
        """Set the links that take turns, and whether the overlay is a full mesh."""
        changed_links = rotating_links ^ self._rotating_links
        self._rotating_links = rotating_links
        self._is_mesh = is_mesh
        if changed_links:
            # Under their new schedule, queued IHAVEs would start waiting all over again.
            self.expedite(self._added_at, changed_links)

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
        urgent_links: int,
        now: float,
        *,
        is_pushed: bool = False,
        is_announced: bool = False,
    ) -> bool:
        """Queue an IHAVE for `links`, and return whether to send the full urgent batch now.

        Args:
            pending: the IHAVEs already queued for `key`, which identifies a publisher and epoch.
            urgent_links: those of `links` that need the IHAVE within `ihave_interval`.
            is_pushed: whether this node also pushes the bundle to children.
            is_announced: whether a peer has already announced the bundle.
        """
        is_deferred = is_announced and self._is_mesh
        queued_at = now + DEFERRAL_FACTOR * self._late_interval_s if is_deferred else now
        is_new = self._queue.add(
            pending, key, first, last, hop_count, links, queued_at, is_deferred=is_deferred
        )
        self._added_at = now
        self._has_pushed_to_children |= is_pushed
        links &= ~urgent_links
        if links & self._rotating_links and self._turn_at == inf:
            self._schedule_turn(now)
        if links & ~self._rotating_links and self._late_at > queued_at + self._late_interval_s:
            self._late_at = queued_at + self._late_delay_s()
            self._update_deadline()
        if not urgent_links:
            return False
        self._schedule_urgent(urgent_links, now)
        self._urgent_entry_count += is_new
        return self._urgent_entry_count >= self._batch_size and self._full_batches.take(now)

    def _update_deadline(self) -> None:
        self.deadline = min(self._urgent_at, self._turn_at, self._late_at)

    def _schedule_urgent(self, links: int, now: float) -> None:
        self._urgent_batch_links |= links
        if self._urgent_at == inf:
            self._urgent_at = now + self._rng.uniform(*URGENT_JITTER) * self._urgent_interval_s
            self._update_deadline()

    def _schedule_turn(self, now: float) -> None:
        self._turn_at = now + self._rng.uniform(*TURN_JITTER) * self._late_interval_s
        self._update_deadline()

    def _late_delay_s(self) -> float:
        jitter = LATE_JITTER
        if self._is_mesh:
            jitter = RELAY_JITTER if self._has_pushed_to_children else LEAF_JITTER
        return self._rng.uniform(*jitter) * self._late_interval_s

    def _schedule_late(self) -> None:
        oldest_at = self._queue.oldest_queued_at(~self._rotating_links)
        self._late_at = inf if oldest_at is None else oldest_at + self._late_delay_s()
        self._update_deadline()

    def defer(
        self, pending: list[PendingIHave], first: int, last: int, next_at: float | None
    ) -> None:
        """Defer the IHAVE for a range that another member of the mesh has announced.

        `next_at` is when this node received the bundle that follows the range, if known.
        """
        self._queue.defer(pending, first, last, DEFERRAL_FACTOR * self._late_interval_s, next_at)
        self._schedule_late()

    def expedite(self, now: float, links: int = -1) -> None:
        """Move the IHAVEs queued for `links` (by default, all) into the urgent batch."""
        links &= self._queue.links_queued_before(inf)
        if links:
            self._schedule_urgent(links, now)

    def shorten_delay(self, now: float) -> None:
        """Send the urgent batch after a fraction of its usual delay."""
        if self._urgent_batch_links:
            self._urgent_at = min(
                self._urgent_at, now + ALERT_DELAY_FRACTION * self._urgent_interval_s
            )
            self._update_deadline()

    def pop_due(self, now: float) -> IHavesByLink:
        """Remove and return the IHAVEs that are due."""
        links = self._close_urgent_batch() if self._urgent_at <= now else 0
        if self._turn_at <= now:
            links |= self._take_turn(self._rotating_links & ~links, now)
        if self._late_at > now:
            return self._queue.pop(links)
        # Skip links that have only recent entries. Their peers announced the older bundles before
        # this node did, and may do the same for the recent ones.
        min_delay_fraction, _ = LEAF_JITTER if self._is_mesh else LATE_JITTER
        cutoff = now - min_delay_fraction * self._late_interval_s
        links |= self._queue.links_queued_before(cutoff) & ~self._rotating_links
        ihaves = self._queue.pop(links)
        self._has_pushed_to_children = False
        self._schedule_late()
        return ihaves

    def _take_turn(self, candidates: int, now: float) -> int:
        """Return the links that have waited longest, and schedule the next turn if any remain."""
        waiting = self._queue.links_by_age(candidates, self._rng)
        count = -(-self._rotating_links.bit_count() // MAX_TURNS)
        if len(waiting) > count:
            self._schedule_turn(now)
        else:
            self._turn_at = inf
            self._update_deadline()
        return sum(waiting[:count])

    def pop_urgent(self) -> IHavesByLink:
        """Remove and return the urgent batch, due or not."""
        return self._queue.pop(self._close_urgent_batch())

    def _close_urgent_batch(self) -> int:
        links = self._urgent_batch_links
        self._urgent_batch_links = 0
        self._urgent_entry_count = 0
        self._urgent_at = inf
        self._update_deadline()
        return links
