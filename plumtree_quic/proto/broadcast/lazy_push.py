"""When each link gets its announcements: some soon, all others in later, larger batches.

In a full mesh one peer pushes a bundle to a member, and every other peer owes it an announcement.
One announcement is enough to repair a lost push. If all peers announced each bundle within
`ihave_interval`, most packets of a cluster with few messages would be announcements and their
acknowledgements. Therefore only these links get an announcement within `ihave_interval`:

- the soon links: outside of a full mesh all links within the own zone, for there an announcement
  may have to pass several nodes;
- links whose peers may have no other source, for example because a push to them had no room;
- all links, once a member or a path may have failed (`hurry`).

All other links wait up to LATE_INTERVALS times as long. Most of their peers announce the same
bundles to this node in the meantime, and then need no frame.

In a full mesh a node announces a bundle to all members except its own children. So one announcement
is enough, and the other members put theirs off for PUT_OFF_WAITS more waits. Then they announce the
bundle only to members that have still not shown that they have it. Nodes with children wait longer
than the others, because their children need the announcement of another node.
"""

from math import inf
from random import Random

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.proto.broadcast.ihave_queue import Frames, Owed, OwedAnnouncements
from plumtree_quic.proto.broadcast.missing import StreamKey

# A batch waits for a random part of its interval, between these two. Both ends of a link get a
# bundle within milliseconds. If both waited equally long, both would announce it to each other;
# so the announcement of one end mostly makes that of the other needless. A late batch has the same
# time for that in a smaller part of its longer interval.
SOON_SHARES, LATE_SHARES = (0.5, 1.0), (0.7, 0.95)
# The same in a full mesh: for nodes without children, and for nodes with children.
LEAF_SHARES, RELAY_SHARES = (0.5, 0.65), (0.65, 0.8)
# Links that can wait do so for so many `ihave_interval`. A guess.
LATE_INTERVALS = 4
# For how many such waits a node puts off an announcement that another member has made. A guess.
PUT_OFF_WAITS = 10


def late_within_s(config: PlumtreeConfig) -> float:
    """Within this time after its delivery a bundle is announced to every member that needs it.

    LATE_INTERVALS, but at most one `graft_timeout` more than `ihave_interval`: an even later
    announcement would double the time of a repair.
    """
    late_s = LATE_INTERVALS * config.ihave_interval
    return min(late_s, config.ihave_interval + config.graft_timeout)


def announced_within_s(config: PlumtreeConfig) -> float:
    """Within this time a bundle is announced on every link whose peer seems to lack it."""
    return (PUT_OFF_WAITS + 2) * late_within_s(config)


class Announcer:
    """The announcements of one node. Sets of links are bits, as in links.py.

    Args:
        config: see PlumtreeConfig.
        rng: draws how long batches wait.

    Attributes:
        soon_links: see above.
        is_mesh: every member is linked with every other.
    """

    def __init__(self, config: PlumtreeConfig, rng: Random) -> None:
        self._rng = rng
        self._soon_s = config.ihave_interval
        self._late_s = late_within_s(config)
        self._batch_size = config.ihave_batch_size
        self._owed = OwedAnnouncements()
        self.soon_links = 0
        self.is_mesh = False
        # Whether any bundle that waits was pushed to a child.
        self._relays = False
        # The links that get all their announcements at `_soon_at`, and how many entries were made
        # since the last such batch.
        self._soon_batch = 0
        self._soon_entries = 0
        self._soon_at = inf
        self._late_at = inf

    def __len__(self) -> int:
        """Return how many announcements wait; one covers bundles that follow each other."""
        return len(self._owed)

    # --- links ----------------------------------------------------------------------------------

    def forget_link(self, bit: int) -> None:
        """The link is down."""
        self._owed.forget_link(bit)
        self._soon_batch &= ~bit

    # --- bundles --------------------------------------------------------------------------------

    def add(
        self,
        own: list[Owed],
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
        """first .. last was delivered, and `links` need an announcement of it.

        soon: those of them that need it within `ihave_interval`, whether they are soon links or
        not. is_pushed: this node pushes it to children. is_announced: a peer has announced it.
        Returns whether the batch for the soon links is full: then `take_soon` is due.
        """
        put_off = is_announced and self.is_mesh
        at = now + PUT_OFF_WAITS * self._late_s if put_off else now
        if self._owed.add(own, key, first, last, hop, links, at, is_put_off=put_off):
            self._soon_entries += 1
        soon |= links & self.soon_links
        if soon:
            self._let_soon(soon, now)
        self._relays |= is_pushed
        if links != soon and self._late_at > at + self._late_s:
            self._late_at = at + self._draw_late()
        return soon != 0 and self._soon_entries >= self._batch_size

    def _let_soon(self, links: int, now: float) -> None:
        self._soon_batch |= links
        if self._soon_at == inf:
            self._soon_at = now + self._rng.uniform(*SOON_SHARES) * self._soon_s

    def _draw_late(self) -> float:
        shares = LATE_SHARES
        if self.is_mesh:
            shares = RELAY_SHARES if self._relays else LEAF_SHARES
        return self._rng.uniform(*shares) * self._late_s

    def _plan_late(self) -> None:
        oldest_at = self._owed.oldest()
        self._late_at = inf if oldest_at is None else oldest_at + self._draw_late()

    def settle(self, own: list[Owed], bit: int, first: int, last: int) -> None:
        """The peer of link `bit` has first .. last."""
        self._owed.settle(own, bit, first, last)

    def put_off(self, own: list[Owed], first: int, last: int, next_at: float | None) -> None:
        """Another member of the mesh has announced first .. last.

        next_at: when the bundle that follows was delivered, if that is known.
        """
        self._owed.put_off(own, first, last, PUT_OFF_WAITS * self._late_s, next_at)
        self._plan_late()

    def forget(self, own: list[Owed]) -> None:
        """The stream is closed."""
        self._owed.forget(own)

    # --- time -----------------------------------------------------------------------------------

    def next_deadline(self) -> float:
        """When `take_due` may have something; inf when nothing waits."""
        return self._soon_at if self._soon_at < self._late_at else self._late_at

    def hurry(self, now: float) -> None:
        """A member or a path may have failed: announce everything that waits soon, to all links."""
        links = self._owed.waiting_since(inf)
        if links:
            self._let_soon(links, now)

    def take_due(self, now: float) -> Frames:
        """What is to leave now."""
        links = self._close_soon_batch() if self._soon_at <= now else 0
        if self._late_at > now:
            return self._owed.take(links)
        # Leave out links that wait for new bundles only. Their peers have announced the older ones,
        # and may be first again.
        shortest, _ = LEAF_SHARES if self.is_mesh else LATE_SHARES
        links |= self._owed.waiting_since(now - shortest * self._late_s)
        frames = self._owed.take(links)
        self._relays = False
        self._plan_late()
        return frames

    def take_soon(self) -> Frames:
        """All that waits for the links of the soon batch, whether its time has come or not."""
        return self._owed.take(self._close_soon_batch())

    def _close_soon_batch(self) -> int:
        links, self._soon_batch = self._soon_batch, 0
        self._soon_entries, self._soon_at = 0, inf
        return links

    def take(self, bit: int) -> Frames:
        """All that waits for link `bit`, whether its time has come or not."""
        return self._owed.take(bit)
