"""The pull side of anti-entropy: turns peers' digests into paced retransmission requests.

A digest has one entry per stream, listing the ranges of sequence numbers (IDs) that the peer holds.
These are requested in pages. A page is about PAGE_BYTES of messages, or a few chunks of a large
message. Enough pages are kept in flight per link to hide the round trip, and at least two. Links
and streams take turns. Pages are paced by their measured processing cost, and by the time that is
left before peers evict the messages. There are no pauses while a publisher waits for the messages.
Requests stop altogether while a subscriber has too little room for more.

Requests reach at most MAX_AHEAD_IDS beyond the highest sequence number seen; the next sync finds
the rest. The highest seen number is a safe reference point because only a message signed by the
publisher can raise it. Measuring from the lowest gap instead would let one permanently lost message
stall catch-up. If all that a peer holds is beyond that limit, only its newest message is requested,
which raises the limit.

Digest entries are only hints. A range that the peer reports as gone is not requested again on that
link. After MAX_FAILURES consecutive failed requests, the peer is skipped with exponential backoff.
If the peer still serves other streams, only the failing stream is skipped. A malicious or slow
peer, or one that has lost its messages, thus costs only an occasional request.
"""

from collections.abc import Callable, Iterator, Mapping
from math import inf

import attrs

from plumtree_quic import structs
from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.broadcast import DigestEntry
from plumtree_quic.messages.signed import Range
from plumtree_quic.proto.broadcast.counters import Counters
from plumtree_quic.proto.broadcast.missing import MissingRanges, StreamKey
from plumtree_quic.proto.broadcast.sync.anti_entropy import (
    MAX_DIGEST_RANGES_PER_ENTRY,
    AntiEntropy,
    SyncStream,
)
from plumtree_quic.rates import TokenBucket

# How far beyond the highest seen sequence number messages are requested or awaited.
MAX_AHEAD_IDS = 65_536
# Limits on the state kept per link.
MAX_BACKLOG_RANGES = 16_384
MAX_ENTRY_STATES = 4_096
# Target page size.
PAGE_BYTES = 28_672
# Page size while a publisher waits, since larger pages cost less CPU per message. Two must fit in
# REPAIR_BACKLOG_BYTES (driver/driver.py).
AWAITED_PAGE_BYTES = 96 << 10
# How long that lasts. A publisher that still waits sends another coverage query by then.
AWAITED_S = 2.0
# Limits on messages per page. The minimum matters for chunks (32 KiB each): requesting them one at
# a time costs 25% more than four at a time, and eight are no faster than four (measured).
MIN_PAGE_IDS = 4
MAX_PAGE_IDS = 4_096
# Messages per page until their size is known. If `max_message_size` exceeds MAX_UNCHUNKED_BYTES,
# messages may be chunks, so MIN_PAGE_IDS is used instead; two such pages queue 256 KiB at the peer.
INITIAL_PAGE_IDS = 64
MAX_UNCHUNKED_BYTES = 65_536
# How much more is requested than a link carries in a round trip. It queues at the peer, so it must
# stay well below REPAIR_BACKLOG_BYTES (driver/driver.py).
MAX_QUEUED_BYTES = 128 << 10
# Streams take turns because the oldest messages of all of them expire first. A turn is several
# pages, because a bundle that straddles two turns can be sent twice.
TURN_BYTES = 256 << 10
# Rate and burst of the bundles pulled from one peer. They leave room for its pushes within
# OWN_BUNDLES_PER_S (driver/auth/quota.py), beyond which this node would slow down both.
BUNDLES_PER_S = (1_400.0, 10_000.0)
# After each page, the node pauses for this multiple of the page's processing time, so that catch-up
# does not hog a shared CPU or the peers. The multiple decays to zero over PAUSE_DECAY_S.
PAUSE_FACTOR = 19.0
PAUSE_DECAY_S = 20.0
# Pauses are shortened so that catch-up takes at most this share of the time until the oldest
# message expires. The rest is a margin for clock skew, retries and new traffic.
DEADLINE_SHARE = 0.5
# Cap on each pause, because catching up on 100,000 individually signed messages is already slow: it
# takes half a minute.
MAX_PAUSE_S = 0.1
# No pages are requested while a working subscriber's buffer is this full. The second ratio applies
# once peers may evict the messages, or their publisher waits for them.
PAUSE_FILL = 0.5
URGENT_PAUSE_FILL = 0.8
FILL_POLL_INTERVAL_S = 0.05
# Processing time is averaged over about this many pages.
COST_AVERAGE_PAGES = 8
# After MAX_FAILURES failed requests, back off for BACKOFF_S, doubling with each further failure.
# Not tuned.
MAX_FAILURES = 3
BACKOFF_S = 60.0
MAX_BACKOFF_S = 600.0
# Timeouts within this interval count as one failure, to allow for slow disks. Not tuned.
PAGE_TIMEOUT_S = 5.0
# BUSY rejections within this interval count as one failure, since a healthy peer can be busy for
# seconds. Not tuned.
BUSY_DEBOUNCE_S = 30.0

PullRequest = tuple[StreamKey, Range, float]
"""A range to request: (stream, range, arrival time of its digest entry)."""


@structs.define(eq=False)
class _Backoff:
    """Exponential backoff after consecutive failed requests."""

    failures: int = 0
    failed_at: float = -inf
    retry_at: float = -inf

    def record_failure(self, now: float, debounce_s: float) -> bool:
        """Count at most one failure per `debounce_s`, and return whether a backoff started."""
        if now - self.failed_at < debounce_s:
            return False
        self.failed_at = now
        self.failures += 1
        if self.failures < MAX_FAILURES:
            return False
        multiplier = 2 ** min(self.failures - MAX_FAILURES, 16)
        self.retry_at = now + min(BACKOFF_S * multiplier, MAX_BACKOFF_S)
        return True

    def reset(self) -> None:
        """Reset the backoff after a successful request."""
        self.failures = 0
        self.retry_at = -inf


@structs.define(eq=False)
class _EntryState:
    """Past requests for one stream on one link. `gone` lists what the peer no longer holds."""

    backoff: _Backoff = attrs.field(factory=_Backoff)
    gone: Intervals = attrs.field(factory=Intervals)
    unverified_at: float = -inf


@structs.define(eq=False)
class _PullLink:
    """Pull state for one link.

    Attributes:
        page_ids: the number of messages per request. It is normally `full_page_ids`, but grows
            while the peer keeps replying that the ranges are gone.
        backlog: per stream, the ranges to request and the arrival time of their digest entry.
        truncated: whether the digests offered more than fits in the backlog.
        requested_at, served_at: time of the last request and of the last reply.
        turn_bytes: bytes received since a stream last moved to the end of the backlog.
        bundles: rate limit for the bundles pulled from the peer.
        window_ids: how many messages may be in flight, if that is more than two pages.
        round_started_at, round_ids: start of the current round trip, and the messages since then.
    """

    peer: NodeId
    page_ids: int
    full_page_ids: int
    backlog: dict[StreamKey, tuple[list[Range], float]] = attrs.field(factory=dict)
    backlog_ranges: int = 0
    backlog_ids: int = 0
    turn_bytes: int = 0
    window_ids: int = 0
    min_rtt_s: float = inf
    round_started_at: float = -inf
    round_ids: int = 0
    bundles: TokenBucket = attrs.field(factory=lambda: TokenBucket(*BUNDLES_PER_S))
    truncated: bool = False
    requested_at: float = -inf
    bytes_per_id: float = 0.0
    served_at: float = -inf
    backoff: _Backoff = attrs.field(factory=_Backoff)
    entries: dict[StreamKey, _EntryState] = attrs.field(factory=dict)

    def update_window(self, count: int, now: float) -> None:
        """Count received messages, and set the window somewhat above the measured throughput."""
        self.round_ids += count
        elapsed_s = now - self.round_started_at
        if elapsed_s > self.min_rtt_s:
            ids_per_rtt = self.round_ids * self.min_rtt_s / elapsed_s
            queued_ids = min(ids_per_rtt, MAX_QUEUED_BYTES / self.bytes_per_id)
            self.window_ids = int(ids_per_rtt + queued_ids)
            self.round_started_at = now
            self.round_ids = 0


@structs.define(eq=False)
class PullPacer:
    """Paces requests by the measured cost of processing a page.

    Cost is tracked per page because one chunk costs as much as many small messages.

    Attributes:
        cost_s: average processing time per page, `spent_s / spent_pages` (both decaying sums).
        catch_up_started_at: start of the current series of pages.
        finish_by: when that series should be complete.
        awaited_until: until when a publisher is assumed to wait for the pages.
        last_page_ids: messages in the last page; each delays the next page by `delay_per_id_s`.
    """

    cost_s: float = 0.0
    spent_s: float = 0.0
    spent_pages: float = 0.0
    received_pages: float = 0.0
    catch_up_started_at: float = 0.0
    finish_by: float = inf
    awaited_until: float = -inf
    requested_at: float = -inf
    last_page_ids: int = 0
    delay_per_id_s: float = 0.0

    @property
    def resume_at(self) -> float:
        """When the next page may be requested."""
        return self.requested_at + self.last_page_ids * self.delay_per_id_s

    @property
    def is_awaited(self) -> bool:
        """Whether a publisher waits for the pages, so that there must be no pauses."""
        return self.requested_at < self.awaited_until

    def record_work(self, spent_s: float) -> None:
        """Record the time spent processing the retransmissions received since the last call."""
        if self.received_pages:
            # Weight by pages rather than by calls, because a call that completes a page costs more.
            decay = max(0.0, 1 - self.received_pages / COST_AVERAGE_PAGES)
            self.spent_s = decay * self.spent_s + spent_s
            self.spent_pages = decay * self.spent_pages + self.received_pages
            self.cost_s = self.spent_s / self.spent_pages
            self.received_pages = 0.0

    def record_expiry(self, remaining_s: float, now: float) -> None:
        """Record that peers keep a message that was just fetched for `remaining_s` more."""
        self.finish_by = min(self.finish_by, now + DEADLINE_SHARE * remaining_s)

    def record_request(self, id_count: int, link: _PullLink, now: float) -> None:
        """Record a request for `id_count` messages, which sets `resume_at`."""
        if now - self.requested_at > PAGE_TIMEOUT_S:
            self.catch_up_started_at = now
            self.finish_by = inf
        pause_factor = PAUSE_FACTOR * max(0.0, 1 - (now - self.catch_up_started_at) / PAUSE_DECAY_S)
        self.requested_at = now
        self.last_page_ids = id_count
        # An enlarged page (see `_PullLink.page_ids`) costs no more than a normal one.
        cost_s = self.cost_s * min(1.0, id_count / link.full_page_ids)
        available_s = (self.finish_by - now) * id_count / (id_count + link.backlog_ids)
        interval_s = max(cost_s, min(cost_s + min(pause_factor * cost_s, MAX_PAUSE_S), available_s))
        self.delay_per_id_s = 0.0 if self.is_awaited else interval_s / id_count


@attrs.define(eq=False, repr=False)
class Puller:
    """Selects the ranges to request from peers' digests.

    Attributes:
        pull_at: when to call `next_requests` again for each pending peer; inf if not needed.
        backlog_fill: returns the highest fill ratio of a working subscriber's buffer.
    """

    _local_key: StreamKey
    _config: PlumtreeConfig
    _streams: Mapping[StreamKey, SyncStream]
    _missing: MissingRanges
    _sync: AntiEntropy
    _counters: Counters
    _links: dict[NodeId, _PullLink] = attrs.field(factory=dict, init=False)
    pacer: PullPacer = attrs.field(factory=PullPacer, init=False)
    pull_at: float = attrs.field(default=inf, init=False)
    backlog_fill: Callable[[], float] = attrs.field(default=lambda: 0.0, init=False)

    def link_up(self, peer: NodeId) -> None:
        """Create the pull state for a new link."""
        may_be_chunked = self._config.max_message_size > MAX_UNCHUNKED_BYTES
        page_ids = MIN_PAGE_IDS if may_be_chunked else INITIAL_PAGE_IDS
        self._links[peer] = _PullLink(peer, page_ids, page_ids)

    def link_down(self, peer: NodeId) -> None:
        """Discard the pull state of a closed link."""
        del self._links[peer]

    def add(self, peer: NodeId, entry: DigestEntry, now: float) -> None:
        """Merge the unseen ranges of a digest entry into the peer's backlog."""
        key = (entry.origin, entry.epoch)
        link = self._links[peer]
        state = link.entries.get(key)
        if key == self._local_key or now < link.backoff.retry_at:
            return
        if state is not None and now < state.backoff.retry_at:
            return
        stream = self._streams.get(key)
        pending, received_at = link.backlog.get(key, ([], now))
        self._drop_stream_backlog(link, key)
        held = Intervals.of([*pending, *entry.held]).ranges()
        ranges = [span for span in held if stream is None or not stream.seen.covers(*span)]
        if state is not None and state.gone:
            ranges = [span for span in ranges if not state.gone.covers(*span)]
        capacity = MAX_BACKLOG_RANGES - link.backlog_ranges
        if capacity < len(ranges):
            link.truncated = True
            ranges = ranges[:capacity]
        if ranges:
            link.backlog[key] = (ranges, received_at)
            link.backlog_ranges += len(ranges)
            link.backlog_ids += _count_ids(ranges)

    def _drop_stream_backlog(self, link: _PullLink, key: StreamKey) -> None:
        ranges, _ = link.backlog.pop(key, ([], None))
        link.backlog_ranges -= len(ranges)
        link.backlog_ids -= _count_ids(ranges)

    def has_pending(self, peer: NodeId) -> bool:
        """Return whether `next_requests` has work to do for `peer`."""
        link = self._links[peer]
        return bool(link.backlog) or link.truncated

    def pending_peers(self) -> list[NodeId]:
        """Return the peers with pending work, starting with the one asked least recently."""
        links = [link for link in self._links.values() if link.backlog or link.truncated]
        links.sort(key=lambda link: link.requested_at)
        return [link.peer for link in links]

    def pending_streams(self) -> set[StreamKey]:
        """Return the streams with a backlog."""
        return {key for link in self._links.values() for key in link.backlog}

    def backlog_of(self, key: StreamKey) -> Iterator[Range]:
        """Yield the ranges of a stream that are yet to be requested. Some may have arrived."""
        for link in self._links.values():
            if key in link.backlog:
                yield from link.backlog[key][0]

    @property
    def is_truncated(self) -> bool:
        """Whether a peer offers more than its backlog lists."""
        return any(link.truncated for link in self._links.values())

    def is_paused(self, now: float) -> bool:
        """Return whether there are ranges to request, but a subscriber must first make room."""
        if not any(link.backlog for link in self._links.values()):
            return False
        is_urgent = now >= self.pacer.finish_by or self.pacer.is_awaited
        return self.backlog_fill() >= (URGENT_PAUSE_FILL if is_urgent else PAUSE_FILL)

    def next_requests(self, peer: NodeId, rtt_s: float, now: float) -> list[PullRequest]:
        """Remove and return the next ranges to request from `peer`.

        Returns nothing during a pause, while the window has no room for a page, or while more than
        `max_batch_size / 2` ranges are in flight. Waiting keeps requests batched: sending a graft
        each time a single range completes would exceed the peer's rate limit.
        """
        pacer = self.pacer
        if now < pacer.resume_at:
            self._wake_at(pacer.resume_at, now)
            return []
        if self.is_paused(now):
            self._wake_at(now + FILL_POLL_INTERVAL_S, now)
            return []
        link = self._links[peer]
        link.min_rtt_s = min(link.min_rtt_s, rtt_s or inf)
        link.bundles.refill(now)
        if link.bundles.level < 0:
            self._wake_at(now + (1 - link.bundles.level) / link.bundles.rate, now)
            return []
        max_ranges = self._config.sync.max_batch_size
        range_budget = max_ranges - self._missing.digest_range_count(peer)
        id_budget = max(2 * link.page_ids, link.window_ids) - self._missing.digest_id_count(peer)
        if range_budget * 2 < max_ranges or id_budget < link.page_ids:
            return []
        if pacer.cost_s and not pacer.is_awaited:
            id_budget = link.page_ids
        requests = self._pop_backlog(link, range_budget, id_budget)
        if requests and pacer.cost_s:
            # For a range that is in flight on another link, this peer is only a fallback.
            new = [
                part for key, span, _ in requests for part in self._missing.untracked(key, *span)
            ]
            if new:
                link.requested_at = now
                pacer.record_request(_count_ids(new), link, now)
            self._wake_at(pacer.resume_at, now)
        if not (requests or link.backlog or self._missing.digest_range_count(peer)):
            if link.truncated and self._sync.made_progress(peer):
                self._sync.schedule(peer, now, 0.0)
            link.truncated = False
        return requests

    def _wake_at(self, when: float, now: float) -> None:
        """Set `pull_at`, unless another link needs an earlier call."""
        if when > now and not now < self.pull_at < when:
            self.pull_at = when

    def _pop_backlog(self, link: _PullLink, range_budget: int, id_budget: int) -> list[PullRequest]:
        """Pop requests within both budgets."""
        requests: list[PullRequest] = []
        while link.backlog and range_budget > 0 and id_budget > 0:
            key = next(iter(link.backlog))
            ranges, received_at = link.backlog[key]
            remaining: list[Range] = []
            for span in self._requestable_ranges(link, key, ranges):
                if range_budget <= 0 or id_budget <= 0:
                    remaining.append(span)
                    continue
                first, last = span
                end = min(last, first + id_budget - 1)
                requests.append((key, (first, end), received_at))
                range_budget -= 1
                id_budget -= end - first + 1
                if end < last:
                    remaining.append((end + 1, last))
            link.backlog_ranges += len(remaining) - len(ranges)
            link.backlog_ids += _count_ids(remaining) - _count_ids(ranges)
            if remaining:
                link.backlog[key] = (remaining, received_at)
            else:
                del link.backlog[key]
        return requests

    def _requestable_ranges(
        self, link: _PullLink, key: StreamKey, ranges: list[Range]
    ) -> list[Range]:
        """Return the parts of `ranges` that are unseen, still held and not too far ahead."""
        stream = self._streams.get(key)
        state = link.entries.get(key)
        max_seq = MAX_AHEAD_IDS + (0 if stream is None else stream.seen.highest)
        result: list[Range] = []
        for offered_first, offered_last in ranges:
            first = offered_first
            last = min(offered_last, max_seq)
            link.truncated = link.truncated or last < offered_last
            if first > last:
                if result:
                    break
                # Unlike the oldest message, the newest is not about to be evicted.
                first = last = ranges[-1][1]
            unseen = [(first, last)] if stream is None else stream.seen.missing(first, last)
            if state is not None and state.gone:
                unseen = [part for span in unseen for part in state.gone.missing(*span)]
            result += unseen
        return result

    def served_at(self, peer: NodeId) -> float:
        """Return when `peer` last served a request."""
        return self._links[peer].served_at

    def on_reply(self, peer: NodeId, now: float) -> None:
        """Record a reply from `peer`, whether or not it was usable."""
        link = self._links.get(peer)
        if link is not None:
            link.served_at = now
            link.backoff.reset()

    def on_unverified(self, peer: NodeId, key: StreamKey, now: float) -> None:
        """Record a reply that failed verification or awaits it, such as a revoked signer's."""
        self.on_reply(peer, now)
        if (link := self._links.get(peer)) is not None:
            self._entry_state(link, key).unverified_at = now

    def on_deferred(self, peer: NodeId, key: StreamKey, now: float) -> None:
        """Schedule another sync, because `peer` sent messages that cannot be accepted yet."""
        self.on_reply(peer, now)
        self._entry_state(self._links[peer], key).backoff.reset()
        self._sync.schedule(peer, now, self._config.graft_timeout)

    def on_accepted(self, peer: NodeId, key: StreamKey, count: int, size: int, now: float) -> None:
        """Record `count` new messages totaling `size` bytes, and adapt the page size."""
        self.on_reply(peer, now)
        self._sync.record_progress(peer)
        link = self._links[peer]
        bytes_per_message = size / count
        link.bytes_per_id += (bytes_per_message - link.bytes_per_id) / (
            8 if link.bytes_per_id else 1
        )
        page_bytes = AWAITED_PAGE_BYTES if self.pacer.is_awaited else PAGE_BYTES
        page_ids = min(MAX_PAGE_IDS, int(page_bytes / link.bytes_per_id))
        link.page_ids = link.full_page_ids = max(MIN_PAGE_IDS, page_ids, count)
        link.update_window(count, now)
        link.bundles.spend(1, now)
        link.turn_bytes += size
        if link.turn_bytes >= TURN_BYTES and key in link.backlog:
            link.turn_bytes = 0
            link.backlog[key] = link.backlog.pop(key)
        self.pacer.received_pages += count / link.full_page_ids
        state = link.entries.get(key)
        if state is not None:
            state.backoff.reset()

    def on_awaited(self, key: StreamKey, first: int) -> None:
        """Stop pausing if the backlog reaches `first`, because the publisher waits for that."""
        for link in self._links.values():
            ranges, _ = link.backlog.get(key, ([], None))
            if ranges and ranges[-1][1] >= first:
                self.pacer.awaited_until = self.pacer.requested_at + AWAITED_S

    def on_none_in_flight(self, now: float) -> None:
        """Resume every backlog. A peer whose pages came from elsewhere sends no reply to do so."""
        if any(link.backlog or link.truncated for link in self._links.values()):
            self.pull_at = min(self.pull_at, max(now, self.pacer.resume_at))

    def on_gone(self, peer: NodeId, key: StreamKey, span: Range, now: float) -> None:
        """Record that `peer` no longer holds `span`."""
        self.on_reply(peer, now)
        link = self._links[peer]
        # Whatever the clocks say, the peer is already evicting the backlog.
        self.pacer.record_expiry(0.0, now)
        # "Gone" replies are cheap, so skip their pause, and enlarge pages until messages arrive.
        self.pacer.last_page_ids = max(0, self.pacer.last_page_ids - (span[1] - span[0] + 1))
        link.page_ids = min(MAX_PAGE_IDS, 2 * link.page_ids)
        self.skip(peer, key, span)

    def skip(self, peer: NodeId, key: StreamKey, span: Range) -> None:
        """Do not request `span` from `peer` again, until `retry_skipped` is called."""
        state = self._entry_state(self._links[peer], key)
        state.backoff.reset()
        if len(state.gone) < MAX_DIGEST_RANGES_PER_ENTRY or not state.gone.opens_gap(*span):
            state.gone.add(*span)

    def retry_skipped(self) -> None:
        """Request whatever the next digests list, because a revocation may have been lifted."""
        for link in self._links.values():
            for state in link.entries.values():
                state.gone = Intervals()

    def on_busy(self, peer: NodeId, now: float) -> None:
        """Count a BUSY rejection toward the peer's backoff."""
        link = self._links[peer]
        if link.backoff.record_failure(now, BUSY_DEBOUNCE_S):
            self._drop_backlog(link, now)

    def on_timeout(self, peer: NodeId, key: StreamKey, requested_at: float, now: float) -> None:
        """Count a timeout against the peer, or only against this stream if it served others."""
        link = self._links[peer]
        debounce_s = max(PAGE_TIMEOUT_S, self._config.graft_timeout)
        if link.served_at < requested_at:
            if link.backoff.record_failure(now, debounce_s):
                self._drop_backlog(link, now)
        elif (state := self._entry_state(link, key)).backoff.record_failure(now, debounce_s):
            # If the peer did supply them, its digest was true. The verifier counts rejections.
            self._counters.rows_disbelieved += state.unverified_at < requested_at
            self._drop_stream_backlog(link, key)
            self._missing.discard_digest(peer, now, key)

    def _drop_backlog(self, link: _PullLink, now: float) -> None:
        self._counters.rows_disbelieved += 1
        link.backlog.clear()
        link.backlog_ranges = 0
        link.backlog_ids = 0
        self._missing.discard_digest(link.peer, now)

    def _entry_state(self, link: _PullLink, key: StreamKey) -> _EntryState:
        state = link.entries.pop(key, None)
        if state is None:
            if len(link.entries) >= MAX_ENTRY_STATES:
                del link.entries[next(iter(link.entries))]
            state = _EntryState()
        # Reinsert to maintain LRU order.
        link.entries[key] = state
        return state


def _count_ids(ranges: list[Range]) -> int:
    return sum(last - first + 1 for first, last in ranges)
