"""What to ask each peer for, out of the rows in its digests.

A node asks for pages: each brings about PAGE_BYTES, or a few pieces of a large message. Two pages
are under way on a link, so the link is never idle for a round trip. The time that pages cost this
node decides how far apart they are, over all links together, and links take turns.

Nothing is asked for that lies more than AHEAD_IDS_MAX above the highest message that was seen; the
next comparison shows the rest. (The lowest hole would be a bad measure: one message that no node
has any more would end the catching up. A liar cannot raise the highest, which takes a signature of
the origin.)

A row is a hint. If the peer answers that it no longer has a range, its row is corrected for as long
as the link lives. If it serves nothing VAIN_MAX times in a row, it is asked for nothing for a
while, and each time for longer. The same holds for a single row, if the peer serves others. A liar,
a slow peer and one that has lost its messages are treated alike: each costs a request now and then.
"""

from collections.abc import Mapping
from math import inf

import attrs

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages import DigestRow, Range
from plumtree_quic.proto.broadcast.counters import Counters
from plumtree_quic.proto.broadcast.missing import Missing, StreamKey
from plumtree_quic.proto.broadcast.sync.anti_entropy import DIGEST_RANGES_PER_ROW_MAX, Stream, Sync

# How far above the highest message seen anything is asked for or waited for.
AHEAD_IDS_MAX = 65_536
# What is remembered of one link.
BACKLOG_RANGES_MAX = 16_384
ROWS_REMEMBERED_MAX = 4_096
# What one request should bring. Pieces of large messages, of 32 KiB, come by the minimum: one by
# one each costs a quarter more, and eight are no better than four (measured). PAGE_IDS_FIRST holds
# before anything is known of sizes, and the minimum if there may be large messages. Then two
# requests are under way, and the other side queues 256 KiB of answers.
PAGE_BYTES = 28_672
PAGE_IDS_MIN = 4
PAGE_IDS_FIRST = 64
WHOLE_BYTES_MAX = 65_536
PAGE_IDS_MAX = 4_096
# Handling a page takes the node some time, which it measures. It then rests REST_SHARE times as
# long: so a node that catches up takes little of processors that many nodes share, and its peers
# are not asked for everything at once. The longer it takes, the shorter the rests, and after
# CATCH_UP_S there are none. No rest is longer than REST_S_MAX: 100,000 messages that each have a
# signature of their own are half a minute of work. The cost is averaged over about COST_PAGES.
REST_SHARE = 19.0
CATCH_UP_S = 20.0
REST_S_MAX = 0.1
COST_PAGES = 8
# After so many requests in vain, ask again after VAIN_WAIT_S. The wait doubles with each further
# request in vain. A guess.
VAIN_MAX = 3
VAIN_WAIT_S, VAIN_WAIT_S_MAX = 60.0, 600.0
# Requests that fail within this time of one another count once, for a disk may be slow. A guess.
PAGE_TIMEOUT_S = 5.0
# The same for "busy": honest peers are busy for seconds. A guess.
BUSY_S = 30.0

Piece = tuple[StreamKey, Range, float]
"""What to ask for: the stream, a range of it, and when the row came that names it."""


@attrs.define(eq=False)
class _Trust:
    """Requests in a row that brought nothing, the last of them at vain_at."""

    vain: int = 0
    vain_at: float = -inf
    ask_again_at: float = -inf

    def failed(self, now: float, apart_s: float) -> bool:
        """Count a request in vain. Returns whether to ask for nothing until ask_again_at."""
        if now - self.vain_at < apart_s:
            return False
        self.vain_at = now
        self.vain += 1
        if self.vain < VAIN_MAX:
            return False
        longer = 2 ** min(self.vain - VAIN_MAX, 16)
        self.ask_again_at = now + min(VAIN_WAIT_S * longer, VAIN_WAIT_S_MAX)
        return True

    def served(self) -> None:
        """A request was answered."""
        self.vain = 0
        self.ask_again_at = -inf


@attrs.define(eq=False)
class _Row:
    """What requests have shown of one row of a peer. gone: what the peer no longer holds."""

    trust: _Trust = attrs.field(factory=_Trust)
    gone: Intervals = attrs.field(factory=Intervals)


@attrs.define(eq=False)
class _Link:
    """What one peer offers.

    wanted: by stream, the ranges to ask for, and when their row came; wanted_ranges: their number.
    more: the rows named more than was taken. full_ids: how many messages make a page. page_ids: how
    many are asked for at once; more than a page where many are gone. drawn_at, served_at: when the
    peer was last asked, and last served anything.
    """

    peer: NodeId
    page_ids: int
    full_ids: int
    wanted: dict[StreamKey, tuple[list[Range], float]] = attrs.field(factory=dict)
    wanted_ranges: int = 0
    more: bool = False
    drawn_at: float = -inf
    bytes_per_id: float = 0.0
    served_at: float = -inf
    trust: _Trust = attrs.field(factory=_Trust)
    rows: dict[StreamKey, _Row] = attrs.field(factory=dict)


@attrs.define(eq=False)
class Rests:
    """When the next page may be asked for, by what pages have cost so far.

    cost_s: what handling a page takes, out of the last spent_s for spent_pages. (By pages, because
    a piece of a large message costs as much as many small ones.) behind_since: pages have followed
    one another since then. ids: messages in the last page; each puts off the next one by s_per_id.
    """

    cost_s: float = 0.0
    spent_s: float = 0.0
    spent_pages: float = 0.0
    taken_pages: float = 0.0
    behind_since: float = 0.0
    drawn_at: float = -inf
    ids: int = 0
    s_per_id: float = 0.0

    @property
    def ends_at(self) -> float:
        """When the rest after the last page is over."""
        return self.drawn_at + self.ids * self.s_per_id

    def worked(self, spent_s: float) -> None:
        """Messages that were served since the last call took the node `spent_s` to handle."""
        if self.taken_pages:
            # Of all that was spent, not of each call alike: the last part of a page costs more.
            kept = max(0.0, 1 - self.taken_pages / COST_PAGES)
            self.spent_s = kept * self.spent_s + spent_s
            self.spent_pages = kept * self.spent_pages + self.taken_pages
            self.cost_s = self.spent_s / self.spent_pages
            self.taken_pages = 0.0

    def drawn(self, ids: int, full_ids: int, now: float) -> float:
        """A page with `ids` messages is asked for. Returns when its rest is over."""
        if now - self.drawn_at > PAGE_TIMEOUT_S:
            self.behind_since = now
        rest_share = REST_SHARE * max(0.0, 1 - (now - self.behind_since) / CATCH_UP_S)
        self.drawn_at = now
        self.ids = ids
        # The page may be larger than a full one where many messages are gone.
        cost_s = self.cost_s * min(1.0, ids / full_ids)
        apart_s = cost_s + min(rest_share * cost_s, REST_S_MAX)
        self.s_per_id = apart_s / ids
        return now + apart_s


@attrs.define(eq=False)
class Wants:
    """What one node wants out of the digests of its peers.

    Args:
        own: the stream of this node, which it never asks for.
        config: see PlumtreeConfig.
        streams: all streams by their keys.
        missing: what is already asked for.
        sync: begins comparisons.
        counters: of the broadcast half.

    Attributes:
        rests: when the next page may be asked for.
        draw_at: when to call `draw` for `waiting` again; inf for never.
    """

    _own: StreamKey
    _config: PlumtreeConfig
    _streams: Mapping[StreamKey, Stream]
    _missing: Missing
    _sync: Sync
    _counters: Counters
    _links: dict[NodeId, _Link] = attrs.field(factory=dict, init=False)
    rests: Rests = attrs.field(factory=Rests, init=False)
    draw_at: float = attrs.field(default=inf, init=False)

    # --- links ----------------------------------------------------------------------------------

    def link_up(self, peer: NodeId) -> None:
        """A link is up."""
        has_large = self._config.max_message_size > WHOLE_BYTES_MAX
        ids = PAGE_IDS_MIN if has_large else PAGE_IDS_FIRST
        self._links[peer] = _Link(peer, ids, ids)

    def link_down(self, peer: NodeId) -> None:
        """A link is down."""
        del self._links[peer]

    # --- rows -----------------------------------------------------------------------------------

    def add(self, peer: NodeId, row: DigestRow, now: float) -> None:
        """Ask for what `peer` holds and this node has not seen, when its turn comes."""
        key = (row.origin, row.epoch)
        link = self._links[peer]
        known = link.rows.get(key)
        if key == self._own or now < link.trust.ask_again_at:
            return
        if known is not None and now < known.trust.ask_again_at:
            return
        stream = self._streams.get(key)
        wanted = [
            run for run in row.held if stream is None or not stream.seen.covers(run[0], run[1])
        ]
        if known is not None and known.gone:
            wanted = [run for run in wanted if not known.gone.covers(run[0], run[1])]
        since = self._drop(link, key)
        room = BACKLOG_RANGES_MAX - link.wanted_ranges
        if room < len(wanted):
            link.more = True
            wanted = wanted[:room]
        if wanted:
            # The newer row replaces the older one, and keeps the time of its arrival.
            link.wanted[key] = (wanted, now if since is None else since)
            link.wanted_ranges += len(wanted)

    def _drop(self, link: _Link, key: StreamKey) -> float | None:
        ranges, since = link.wanted.pop(key, ([], None))
        link.wanted_ranges -= len(ranges)
        return since

    def has_any(self, peer: NodeId) -> bool:
        """Whether `draw` may return something for `peer`."""
        link = self._links[peer]
        return bool(link.wanted) or link.more

    def waiting(self) -> list[NodeId]:
        """The peers for which `draw` may return something, the longest waiting one first."""
        links = [link for link in self._links.values() if link.wanted or link.more]
        links.sort(key=lambda link: link.drawn_at)
        return [link.peer for link in links]

    def streams(self) -> set[StreamKey] | None:
        """The streams out of which something is wanted; None if it may be any stream."""
        if any(link.more for link in self._links.values()):
            return None
        return {key for link in self._links.values() for key in link.wanted}

    # --- pages ----------------------------------------------------------------------------------

    def draw(self, peer: NodeId, now: float) -> list[Piece]:
        """Take out the next pages to ask `peer` for.

        There are none before the last rest is over, nor while more than one page is under way, or
        more than half of max_batch_size ranges. (One frame for each answered range would exceed the
        rate at which the peer answers.)
        """
        rests = self.rests
        if now < rests.ends_at:
            self.draw_at = rests.ends_at
            return []
        link = self._links[peer]
        batch = self._config.sync.max_batch_size
        room = batch - self._missing.digest_ranges(peer)
        ids = 2 * link.page_ids - self._missing.digest_ids(peer)
        if room * 2 < batch or ids < link.page_ids:
            return []
        if rests.cost_s:
            ids = link.page_ids
        out, left = self._take(link, room, ids)
        if out and rests.cost_s:
            link.drawn_at = now
            self.draw_at = rests.drawn(link.page_ids - left, link.full_ids, now)
        if not (out or link.wanted or self._missing.digest_ranges(peer)):
            if link.more and self._sync.has_news(peer):
                self._sync.ask(peer, now, 0.0)
            link.more = False
        return out

    def _take(self, link: _Link, room: int, ids: int) -> tuple[list[Piece], int]:
        """Take out `room` ranges at most, with `ids` messages at most.

        Returns them, and how many more messages there might have been.
        """
        out: list[Piece] = []
        while link.wanted and room > 0 and ids > 0:
            key = next(iter(link.wanted))
            ranges, since = link.wanted[key]
            rest: list[Range] = []
            for run in self._unseen(link, key, ranges):
                if room <= 0 or ids <= 0:
                    rest.append(run)
                    continue
                first, last = run
                end = min(last, first + ids - 1)
                out.append((key, (first, end), since))
                room -= 1
                ids -= end - first + 1
                if end < last:
                    rest.append((end + 1, last))
            link.wanted_ranges += len(rest) - len(ranges)
            if rest:
                link.wanted[key] = (rest, since)
            else:
                del link.wanted[key]
        return out, ids

    def _unseen(self, link: _Link, key: StreamKey, ranges: list[Range]) -> list[Range]:
        """What of `ranges` may be asked for: not seen, not gone, not too far ahead."""
        stream, known = self._streams.get(key), link.rows.get(key)
        end = AHEAD_IDS_MAX + (0 if stream is None else stream.seen.highest)
        out: list[Range] = []
        for first, highest in ranges:
            last = min(highest, end)
            link.more = link.more or last < highest
            if first > last:
                break
            unseen = [(first, last)] if stream is None else stream.seen.missing(first, last)
            if known is not None and known.gone:
                unseen = [part for run in unseen for part in known.gone.missing(*run)]
            out += unseen
        return out

    # --- answers --------------------------------------------------------------------------------

    def served_at(self, peer: NodeId) -> float:
        """When `peer` last served anything."""
        return self._links[peer].served_at

    def came(self, peer: NodeId, now: float) -> None:
        """`peer` has served a bundle, whether the node can use it or not."""
        link = self._links.get(peer)
        if link is not None:
            link.served_at = now
            link.trust.served()

    def put_off(self, peer: NodeId, key: StreamKey, now: float) -> None:
        """`peer` has served what the node cannot use yet: compare again, to ask for it again."""
        self.came(peer, now)
        self._row_of(self._links[peer], key).trust.served()
        self._sync.ask(peer, now, self._config.graft_timeout)

    def taken(self, peer: NodeId, key: StreamKey, count: int, size: int, now: float) -> None:
        """`peer` has served `count` new messages in `size` bytes."""
        self.came(peer, now)
        self._sync.note_news(peer)
        link = self._links[peer]
        per_id = size / count
        link.bytes_per_id += (per_id - link.bytes_per_id) / (8 if link.bytes_per_id else 1)
        page_ids = min(PAGE_IDS_MAX, int(PAGE_BYTES / link.bytes_per_id))
        link.page_ids = link.full_ids = max(PAGE_IDS_MIN, page_ids)
        self.rests.taken_pages += count / link.full_ids
        row = link.rows.get(key)
        if row is not None:
            row.trust.served()

    def gone(self, peer: NodeId, key: StreamKey, run: Range, now: float) -> None:
        """`peer` no longer holds `run`: correct its row."""
        self.came(peer, now)
        link = self._links[peer]
        # Such answers cost nothing, so pages grow until bundles come again, and need no rest.
        self.rests.ids = max(0, self.rests.ids - (run[1] - run[0] + 1))
        link.page_ids = min(PAGE_IDS_MAX, 2 * link.page_ids)
        row = self._row_of(link, key)
        row.trust.served()
        if len(row.gone) < DIGEST_RANGES_PER_ROW_MAX or not row.gone.opens_gap(*run):
            row.gone.add(*run)

    def busy(self, peer: NodeId, now: float) -> None:
        """`peer` answers that it is too busy to serve."""
        link = self._links[peer]
        if link.trust.failed(now, BUSY_S):
            self._distrust(link, now)

    def unanswered(self, peer: NodeId, key: StreamKey, asked_at: float, now: float) -> None:
        """`peer` was asked at `asked_at` for what its row says, and has not served it."""
        link = self._links[peer]
        apart_s = max(PAGE_TIMEOUT_S, self._config.graft_timeout)
        if link.served_at < asked_at:
            if link.trust.failed(now, apart_s):
                self._distrust(link, now)
        elif self._row_of(link, key).trust.failed(now, apart_s):
            self._counters.rows_disbelieved += 1
            self._drop(link, key)
            self._missing.disbelieve(peer, now, key)

    def _distrust(self, link: _Link, now: float) -> None:
        self._counters.rows_disbelieved += 1
        link.wanted.clear()
        link.wanted_ranges = 0
        self._missing.disbelieve(link.peer, now)

    def _row_of(self, link: _Link, key: StreamKey) -> _Row:
        row = link.rows.pop(key, None)
        if row is None:
            if len(link.rows) >= ROWS_REMEMBERED_MAX:
                del link.rows[next(iter(link.rows))]
            row = _Row()
        # The newest last: rows without news for the longest time are forgotten first.
        link.rows[key] = row
        return row
