"""The pull side of anti-entropy: turns peers' digest entries into paced repair requests.

Messages are requested in pages of about PAGE_BYTES, or a few chunks of a large message. Two pages
are kept in flight per link to hide the round trip. Pages are paced across all links by their
measured processing cost, and links are served round-robin.

Requests reach at most AHEAD_IDS_MAX beyond the highest message seen; the next sync finds the rest.
The highest message is a safe reference because raising it takes the origin's signature. Measuring
from the lowest gap would let one permanently lost message stall catch-up.

Digest entries are only hints. A range that the peer reports as gone is excluded for the lifetime of
the link. After FAILURES_MAX consecutive failed requests, the peer is skipped with exponential
backoff. If it still serves other streams, only the failing entry is skipped. A malicious or slow
peer, or one that lost its messages, thus costs only an occasional request.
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

# How far beyond the highest seen sequence number messages are requested or awaited.
AHEAD_IDS_MAX = 65_536
# Limits on the state kept per link.
BACKLOG_RANGES_MAX = 16_384
ROWS_REMEMBERED_MAX = 4_096
# Target page size. Chunks (32 KiB each) use PAGE_IDS_MIN: single chunks cost 25% more, and eight
# are no faster than four (measured). Until sizes are known, a page has PAGE_IDS_INITIAL messages,
# or PAGE_IDS_MIN if chunking is possible; two such pages queue 256 KiB at the peer.
PAGE_BYTES = 28_672
PAGE_IDS_MIN = 4
PAGE_IDS_FIRST = 64
WHOLE_BYTES_MAX = 65_536
PAGE_IDS_MAX = 4_096
# After each page the node pauses for PAUSE_FACTOR times its processing cost, averaged over about
# COST_PAGES pages, so that catch-up hogs neither a shared CPU nor the peers. Pauses shrink to zero
# over PAUSE_DECAY_S. They are capped at PAUSE_S_MAX, because 100,000 individually signed messages
# already take half a minute to process.
REST_SHARE = 19.0
CATCH_UP_S = 20.0
REST_S_MAX = 0.1
COST_PAGES = 8
# After FAILURES_MAX failed requests, back off for BACKOFF_S, doubling with each further failure.
# Not tuned.
VAIN_MAX = 3
VAIN_WAIT_S, VAIN_WAIT_S_MAX = 60.0, 600.0
# Timeouts within this interval count as one failure, to allow for slow disks. Not tuned.
PAGE_TIMEOUT_S = 5.0
# The same for BUSY rejections, since a healthy peer can be busy for seconds. Not tuned.
BUSY_S = 30.0

Piece = tuple[StreamKey, Range, float]
"""A range to request: (stream, range, arrival time of its digest entry)."""


@attrs.define(eq=False)
class _Trust:
    """Exponential backoff after consecutive failed requests."""

    vain: int = 0
    vain_at: float = -inf
    ask_again_at: float = -inf

    def failed(self, now: float, debounce_s: float) -> bool:
        """Count at most one failure per `debounce_s`, and return whether a backoff started."""
        if now - self.vain_at < debounce_s:
            return False
        self.vain_at = now
        self.vain += 1
        if self.vain < VAIN_MAX:
            return False
        multiplier = 2 ** min(self.vain - VAIN_MAX, 16)
        self.ask_again_at = now + min(VAIN_WAIT_S * multiplier, VAIN_WAIT_S_MAX)
        return True

    def served(self) -> None:
        """Reset the backoff after a successful request."""
        self.vain = 0
        self.ask_again_at = -inf


@attrs.define(eq=False)
class _Row:
    """Request history for one digest entry. `gone` lists what the peer no longer holds."""

    trust: _Trust = attrs.field(factory=_Trust)
    gone: Intervals = attrs.field(factory=Intervals)


@attrs.define(eq=False)
class _Link:
    """Pull state for one link.

    Attributes:
        page_ids: messages per request; grows past `full_page_ids` while ranges are gone.
        backlog: per stream, the ranges to request and the arrival time of their entry.
        truncated: whether the digests offered more than the backlog accepted.
        requested_at, served_at: time of the last request and of the last reply.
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
    """Paces requests by the measured cost of processing a page.

    Cost is tracked per page because one chunk costs as much as many small messages.

    Attributes:
        cost_s: time per page, the ratio of the decaying sums `spent_s` and `spent_pages`.
        behind_since: start of the current series of pages.
        ids: messages in the last page; each delays the next page by `s_per_id`.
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
        """When the next page may be requested."""
        return self.drawn_at + self.ids * self.s_per_id

    def worked(self, spent_s: float) -> None:
        """Record that the repairs received since the last call took `spent_s` to process."""
        if self.taken_pages:
            # Weight by pages rather than by calls, because the end of a page costs more.
            decay = max(0.0, 1 - self.taken_pages / COST_PAGES)
            self.spent_s = decay * self.spent_s + spent_s
            self.spent_pages = decay * self.spent_pages + self.taken_pages
            self.cost_s = self.spent_s / self.spent_pages
            self.taken_pages = 0.0

    def drawn(self, ids: int, full_page_ids: int, now: float) -> float:
        """Record a request for `ids` messages, and return when the next one is allowed."""
        if now - self.drawn_at > PAGE_TIMEOUT_S:
            self.behind_since = now
        pause_factor = REST_SHARE * max(0.0, 1 - (now - self.behind_since) / CATCH_UP_S)
        self.drawn_at = now
        self.ids = ids
        # A page can exceed the full size while ranges are gone.
        cost_s = self.cost_s * min(1.0, ids / full_page_ids)
        interval_s = cost_s + min(pause_factor * cost_s, REST_S_MAX)
        self.s_per_id = interval_s / ids
        return now + interval_s


@attrs.define(eq=False)
class Wants:
    """Selects the ranges to request from peers' digests.

    Attributes:
        pull_at: when to call `next_requests` for the `pending_peers` again, or inf.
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
        """Create the pull state for a new link."""
        has_large = self._config.max_message_size > WHOLE_BYTES_MAX
        ids = PAGE_IDS_MIN if has_large else PAGE_IDS_FIRST
        self._links[peer] = _Link(peer, ids, ids)

    def link_down(self, peer: NodeId) -> None:
        """Discard the pull state of a closed link."""
        del self._links[peer]

    # --- digest entries -------------------------------------------------------------------------

    def add(self, peer: NodeId, entry: DigestRow, now: float) -> None:
        """Add the unseen ranges of a digest entry to the peer's backlog."""
        key = (entry.origin, entry.epoch)
        link = self._links[peer]
        state = link.rows.get(key)
        if key == self._own or now < link.trust.ask_again_at:
            return
        if state is not None and now < state.trust.ask_again_at:
            return
        stream = self._streams.get(key)
        ranges = [
            span
            for span in entry.held
            if stream is None or not stream.seen.covers(span[0], span[1])
        ]
        if state is not None and state.gone:
            ranges = [span for span in ranges if not state.gone.covers(span[0], span[1])]
        since = self._drop(link, key)
        capacity = BACKLOG_RANGES_MAX - link.wanted_ranges
        if capacity < len(ranges):
            link.more = True
            ranges = ranges[:capacity]
        if ranges:
            # A newer entry replaces the older one but keeps its arrival time.
            link.wanted[key] = (ranges, now if since is None else since)
            link.wanted_ranges += len(ranges)

    def _drop(self, link: _Link, key: StreamKey) -> float | None:
        ranges, since = link.wanted.pop(key, ([], None))
        link.wanted_ranges -= len(ranges)
        return since

    def has_any(self, peer: NodeId) -> bool:
        """Return whether `next_requests` has work to do for `peer`."""
        link = self._links[peer]
        return bool(link.wanted) or link.more

    def waiting(self) -> list[NodeId]:
        """Return the peers with pending work, least recently requested first."""
        links = [link for link in self._links.values() if link.wanted or link.more]
        links.sort(key=lambda link: link.drawn_at)
        return [link.peer for link in links]

    def streams(self) -> set[StreamKey] | None:
        """Return the streams with a backlog, or None if truncation makes that unknown."""
        if any(link.more for link in self._links.values()):
            return None
        return {key for link in self._links.values() for key in link.wanted}

    # --- pages ----------------------------------------------------------------------------------

    def draw(self, peer: NodeId, now: float) -> list[Piece]:
        """Remove and return the next ranges to request from `peer`.

        Returns nothing during a pause, or while more than one page or half of `max_batch_size`
        ranges are in flight. A new graft for every completed range would exceed the peer's rate
        limit.
        """
        pacer = self.rests
        if now < pacer.ends_at:
            self.draw_at = pacer.ends_at
            return []
        link = self._links[peer]
        batch = self._config.sync.max_batch_size
        range_budget = batch - self._missing.digest_ranges(peer)
        ids = 2 * link.page_ids - self._missing.digest_ids(peer)
        if range_budget * 2 < batch or ids < link.page_ids:
            return []
        if pacer.cost_s:
            ids = link.page_ids
        requests, unused = self._take(link, range_budget, ids)
        if requests and pacer.cost_s:
            link.drawn_at = now
            self.draw_at = pacer.drawn(link.page_ids - unused, link.full_ids, now)
        if not (requests or link.wanted or self._missing.digest_ranges(peer)):
            if link.more and self._sync.has_news(peer):
                self._sync.ask(peer, now, 0.0)
            link.more = False
        return requests

    def _take(self, link: _Link, range_budget: int, ids: int) -> tuple[list[Piece], int]:
        """Pop up to `range_budget` ranges and `ids` messages; also return the unused `ids`."""
        requests: list[Piece] = []
        while link.wanted and range_budget > 0 and ids > 0:
            key = next(iter(link.wanted))
            ranges, since = link.wanted[key]
            remaining: list[Range] = []
            for span in self._unseen(link, key, ranges):
                if range_budget <= 0 or ids <= 0:
                    remaining.append(span)
                    continue
                first, last = span
                end = min(last, first + ids - 1)
                requests.append((key, (first, end), since))
                range_budget -= 1
                ids -= end - first + 1
                if end < last:
                    remaining.append((end + 1, last))
            link.wanted_ranges += len(remaining) - len(ranges)
            if remaining:
                link.wanted[key] = (remaining, since)
            else:
                del link.wanted[key]
        return requests, ids

    def _unseen(self, link: _Link, key: StreamKey, ranges: list[Range]) -> list[Range]:
        """Return the parts of `ranges` that are not seen, gone or too far ahead."""
        stream, state = self._streams.get(key), link.rows.get(key)
        end = AHEAD_IDS_MAX + (0 if stream is None else stream.seen.highest)
        result: list[Range] = []
        for first, highest in ranges:
            last = min(highest, end)
            link.more = link.more or last < highest
            if first > last:
                break
            unseen = [(first, last)] if stream is None else stream.seen.missing(first, last)
            if state is not None and state.gone:
                unseen = [part for span in unseen for part in state.gone.missing(*span)]
            result += unseen
        return result

    # --- replies --------------------------------------------------------------------------------

    def served_at(self, peer: NodeId) -> float:
        """Return when `peer` last served a request."""
        return self._links[peer].served_at

    def came(self, peer: NodeId, now: float) -> None:
        """Record a reply from `peer`, whether or not it was usable."""
        link = self._links.get(peer)
        if link is not None:
            link.served_at = now
            link.trust.served()

    def put_off(self, peer: NodeId, key: StreamKey, now: float) -> None:
        """Schedule another sync, because `peer` sent a bundle that cannot be accepted yet."""
        self.came(peer, now)
        self._row_of(self._links[peer], key).trust.served()
        self._sync.ask(peer, now, self._config.graft_timeout)

    def taken(self, peer: NodeId, key: StreamKey, count: int, size: int, now: float) -> None:
        """Record `count` new messages totaling `size` bytes, and adapt the page size."""
        self.came(peer, now)
        self._sync.note_news(peer)
        link = self._links[peer]
        per_id = size / count
        link.bytes_per_id += (per_id - link.bytes_per_id) / (8 if link.bytes_per_id else 1)
        page_ids = min(PAGE_IDS_MAX, int(PAGE_BYTES / link.bytes_per_id))
        link.page_ids = link.full_ids = max(PAGE_IDS_MIN, page_ids)
        self.rests.taken_pages += count / link.full_ids
        state = link.rows.get(key)
        if state is not None:
            state.trust.served()

    def gone(self, peer: NodeId, key: StreamKey, span: Range, now: float) -> None:
        """Record that `peer` no longer holds `span`."""
        self.came(peer, now)
        link = self._links[peer]
        # These replies are cheap, so skip their pause and grow pages until bundles arrive again.
        self.rests.ids = max(0, self.rests.ids - (span[1] - span[0] + 1))
        link.page_ids = min(PAGE_IDS_MAX, 2 * link.page_ids)
        state = self._row_of(link, key)
        state.trust.served()
        if len(state.gone) < DIGEST_RANGES_PER_ROW_MAX or not state.gone.opens_gap(*span):
            state.gone.add(*span)

    def busy(self, peer: NodeId, now: float) -> None:
        """Count a BUSY rejection toward the peer's backoff."""
        link = self._links[peer]
        if link.trust.failed(now, BUSY_S):
            self._distrust(link, now)

    def unanswered(self, peer: NodeId, key: StreamKey, requested_at: float, now: float) -> None:
        """Count a timeout against the peer, or against one entry if it served other streams."""
        link = self._links[peer]
        debounce_s = max(PAGE_TIMEOUT_S, self._config.graft_timeout)
        if link.served_at < requested_at:
            if link.trust.failed(now, debounce_s):
                self._distrust(link, now)
        elif self._row_of(link, key).trust.failed(now, debounce_s):
            self._counters.rows_disbelieved += 1
            self._drop(link, key)
            self._missing.disbelieve(peer, now, key)

    def _distrust(self, link: _Link, now: float) -> None:
        self._counters.rows_disbelieved += 1
        link.wanted.clear()
        link.wanted_ranges = 0
        self._missing.disbelieve(link.peer, now)

    def _row_of(self, link: _Link, key: StreamKey) -> _Row:
        state = link.rows.pop(key, None)
        if state is None:
            if len(link.rows) >= ROWS_REMEMBERED_MAX:
                del link.rows[next(iter(link.rows))]
            state = _Row()
        # Reinsert to maintain LRU order.
        link.rows[key] = state
        return state
