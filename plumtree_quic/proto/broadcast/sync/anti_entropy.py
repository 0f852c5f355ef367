"""Anti-entropy: finds messages that both eager push and IHAVE failed to deliver.

In a sync round, one end of a link sends hashes of the messages it has **seen** (hashes.py). Nodes
that have seen the same messages agree, whatever their caches have evicted, so an idle cluster
exchanges only hashes. For each bucket that differs, the peer replies with one digest entry per
stream. Entries list what the peer **holds**, because only that can be pulled (pull.py).

A joining node sets a flag in its first request. The reply then also lists messages that the peer
has seen but no longer holds, to complete the node's baseline (join/baseline.py).
"""

from collections.abc import Mapping, Sequence
from math import ceil, inf
from random import Random
from typing import Protocol

import attrs

from plumtree_quic.config import SyncConfig
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages import DIGEST_ROUND_MAX, Digest, DigestHashes, DigestRow, Range
from plumtree_quic.proto.broadcast.counters import Counters
from plumtree_quic.proto.broadcast.missing import ANNOUNCED_IDS_MAX, Missing, StreamKey
from plumtree_quic.proto.broadcast.sync.hashes import SeenHashes
from plumtree_quic.proto.effects import Effect, Send
from plumtree_quic.rates import TokenBucket

# Limits that keep a digest page within one frame.
PAGE_OF_ROWS_BYTES = 60_000
FRAME_BYTES = 64
DIGEST_ROWS_MAX = 4_096
DIGEST_RANGES_PER_ROW_MAX = 256
# Minimum interval per link between replies to syncs, and between on-demand syncs.
ANSWER_EVERY_S = 0.5
ASK_EVERY_S = 1.0
# On-demand syncs that find nothing back off up to this interval. Not tuned.
ASK_EVERY_S_MAX = 8.0
# Digest pacing: the interval between pages on a link, and the byte rate across all links. Not
# tuned; sized so that 64 joiners learn of 10,000 streams within 5 s.
PAGE_EVERY_S = 0.02
ROWS_BYTES_PER_S = 4_000_000.0
ROWS_BYTES_BURST = 2_000_000.0
# A node that is still joining delays its empty reply to another joiner by this long. If the reply
# overtook this node's own join request, the peer would treat all old messages as new. Not tuned.
NOTICE_S = 0.25
# The first sync on a link normally takes one round trip. Stop waiting for it after this long.
ANSWER_WITHIN_S = 10.0


def full_minutes(ms: int) -> int:
    """Round down to a whole minute, so that most peers can share one set of hashes."""
    return max(0, ms - ms % 60_000)


class Stream(Protocol):
    """The view of a stream that anti-entropy needs."""

    @property
    def seen(self) -> Intervals:
        """Messages that need not be fetched."""

    @property
    def past(self) -> Intervals:
        """Pre-join messages that are still being fetched."""

    def held_runs(self) -> list[Range]:
        """Return the ranges that can be retransmitted, in ascending order."""

    def held_since(self, since: float) -> list[Range]:
        """Return the cached ranges received at or after `since`, in ascending order."""


@attrs.define(eq=False)
class _Link:
    """Sync state for one link.

    Attributes:
        supports_cutoff, oldest_ms: whether the peer reads `oldest_ms`, and its latest value.
        round: number of our last request (1 to 31, wrapping), sent at `requested_at`.
        backoff_s: minimum delay between that request and the next.
        made_progress: whether our last request yielded a new message.
        request_reverse: whether our next request asks the peer to sync as well.
        reply_round: number of the peer's last request, handled at `compared_at`.
        buckets, cursor: the buckets left to send, and the position within the first one.
        include_past: whether to also list messages that were seen but are not held.
        deferred: the latest request that arrived too early.
        joined_at: when the peer joined without history, or -inf.
        synced_until: the time up to which the peer's previous run had all messages, or inf.
    """

    peer: NodeId
    up_at: float
    knows_oldest: bool = False
    oldest_ms: int = 0
    round: int = 0
    asked_at: float = -inf
    ask_wait_s: float = ASK_EVERY_S
    has_news: bool = False
    is_invited: bool = False
    greeted: bool = False
    answers: int = 0
    buckets: list[int] = attrs.field(factory=list)
    after: StreamKey | None = None
    past: bool = False
    owes_last: bool = False
    page_at: float = -inf
    compared_at: float = -inf
    waiting: DigestHashes | None = None
    joined_at: float = -inf
    had_until: float = inf
    is_compared: bool = False


@attrs.define(eq=False)
class Sync:
    """Starts sync rounds, and replies to those of peers.

    Attributes:
        oldest_ms: cutoff; this node accepts no bundles signed earlier.
        has_baseline: whether this node knows which messages predate its join.
    """

    _config: SyncConfig
    _rng: Random
    _streams: Mapping[StreamKey, Stream]
    _hashes: SeenHashes
    _missing: Missing
    _counters: Counters
    _links: dict[NodeId, _Link] = attrs.field(factory=dict, init=False)
    # Start times of scheduled syncs, links with digest pages to send (round-robin), and links with
    # a deferred request.
    _asks: dict[NodeId, float] = attrs.field(factory=dict, init=False)
    _answering: dict[NodeId, None] = attrs.field(factory=dict, init=False)
    _waiting: dict[NodeId, None] = attrs.field(factory=dict, init=False)
    _bytes: TokenBucket = attrs.field(
        factory=lambda: TokenBucket(ROWS_BYTES_PER_S, ROWS_BYTES_BURST), init=False
    )
    _sync_at: float = attrs.field(default=inf, init=False)
    oldest_ms: int = attrs.field(default=0, init=False)
    knows_past: bool = attrs.field(default=False, init=False)

    # --- links ----------------------------------------------------------------------------------

    def link_up(self, peer: NodeId, now: float, *, knows_oldest: bool) -> None:
        """Register a link; `start_first_sync` then sends its first request.

        `supports_cutoff` is true if the peer speaks wire version 1.2 or later.
        """
        self._links[peer] = _Link(peer, now, knows_oldest)
        if self._sync_at == inf:
            self._plan(now)

    def link_down(self, peer: NodeId) -> None:
        """Discard the sync state of a closed link."""
        del self._links[peer]
        self._asks.pop(peer, None)
        self._answering.pop(peer, None)
        self._waiting.pop(peer, None)

    def greet(self, peer: NodeId, now: float, effects: list[Effect], *, joins: bool) -> None:
        """Send a link's first request, once. Set `joins` if this node needs a baseline."""
        link = self._links[peer]
        if not link.greeted:
            link.greeted = True
            self._send_hashes(link, now, effects, joins=joins)

    def greet_all(self, now: float, effects: list[Effect]) -> None:
        """Send the first request on every link that has not had one."""
        for peer in self._links:
            self.greet(peer, now, effects, joins=False)

    def note_compared(self, peer: NodeId) -> None:
        """Record that `peer` has sent the last page of a digest."""
        self._links[peer].is_compared = True

    def is_greeting(self, now: float) -> bool:
        """Return whether any link is still waiting for its first sync to finish."""
        return any(
            not link.is_compared and now - link.up_at < ANSWER_WITHIN_S
            for link in self._links.values()
        )

    def up_since(self) -> float:
        """Return when the newest link came up, or -inf if there are no links."""
        return max((link.up_at for link in self._links.values()), default=-inf)

    def joined_since(self, since: float) -> int:
        """Count the peers that joined without history at or after `since`."""
        return sum(link.joined_at >= since for link in self._links.values())

    def returns(self, peer: NodeId, synced_until: float | None) -> None:
        """Record that the previous run of a joining `peer` had all messages up to `synced_until`.

        Later messages are left out of its baseline, so that it pulls them afterward.
        """
        self._links[peer].had_until = inf if synced_until is None else synced_until

    def tells_missed(self, peer: NodeId) -> bool:
        """Return whether `peer` understands `send_missed` digests (wire version 1.2)."""
        return self._links[peer].knows_oldest

    def tell_missed(self, peer: NodeId, since: float, effects: list[Effect]) -> None:
        """Send a restarted `peer` up to one page of the messages received during its outage."""
        if not self.tells_missed(peer):
            return
        entries: list[DigestRow] = []
        budget = PAGE_OF_ROWS_BYTES
        for (origin, epoch), stream in self._streams.items():
            ranges = stream.held_since(since)[-DIGEST_RANGES_PER_ROW_MAX:]
            budget -= _row_bytes(ranges)
            if budget < 0 or len(entries) == DIGEST_ROWS_MAX:
                break
            if ranges and origin != member_key(peer):
                entries.append(DigestRow(origin, epoch, tuple(ranges)))
        if entries:
            self._counters.digest_rows_sent += len(entries)
            self._send_digest(self._links[peer], entries, effects, last=True, past=False, answers=0)

    # --- replying to sync requests --------------------------------------------------------------

    def on_hashes(
        self, peer: NodeId, frame: DigestHashes, now: float, effects: list[Effect]
    ) -> None:
        """Reply to a sync request with digest entries for the buckets that differ.

        Requests that arrive too early are deferred, and only the latest is kept.
        """
        self._counters.digest_hashes_received += 1
        link = self._links[peer]
        if link.owes_last or now - link.compared_at < ANSWER_EVERY_S:
            link.waiting = frame
            self._waiting[peer] = None
        else:
            self._compare(link, frame, now, effects)

    def _compare(self, link: _Link, frame: DigestHashes, now: float, effects: list[Effect]) -> None:
        link.waiting = None
        self._waiting.pop(link.peer, None)
        # A joiner gets no cutoff, because its baseline must include idle origins.
        link.oldest_ms, link.compared_at = 0 if frame.joins else frame.oldest_ms, now
        differing = self._hashes.differing(frame.hashes, link.oldest_ms)
        if frame.answer and differing:
            self._send_hashes(link, now, effects)
        link.answers = frame.round
        link.buckets, link.after, link.past = differing, None, frame.joins
        if frame.joins:
            link.joined_at = now
            if not differing and not self.knows_past:
                link.page_at = now + NOTICE_S
        link.owes_last = True
        self._answering[link.peer] = None
        self._send_rows(now, effects)

    def _send_rows(self, now: float, effects: list[Effect]) -> None:
        """Send one page on each link with a reply in progress, subject to the rate limit."""
        self._bytes.refill(now)
        for peer in tuple(self._answering):
            if self._bytes.level <= 0:
                return
            link = self._links[peer]
            if now < link.page_at:
                continue
            del self._answering[peer]
            self._bytes.level -= self._send_page(link, effects)
            link.page_at = now + PAGE_EVERY_S
            if link.owes_last:
                self._answering[peer] = None
            elif link.had_until < inf:
                link.had_until, link.is_invited = inf, True
                self.ask(peer, now, 0.0)

    def _send_page(self, link: _Link, effects: list[Effect]) -> int:
        held: list[DigestRow] = []
        past: list[DigestRow] = []
        budget = PAGE_OF_ROWS_BYTES
        is_full = False
        while link.buckets and not is_full:
            for key in self._hashes.streams_of(link.buckets[0], link.after, link.oldest_ms):
                entries = self._rows_of(key, link)
                size = sum(_row_bytes(entry.held) for entry in entries if entry is not None)
                if size > budget or len(held) + len(past) + 2 > DIGEST_ROWS_MAX:
                    is_full = True
                    break
                budget -= size
                link.after = key
                for entry, page in zip(entries, (held, past), strict=True):
                    if entry is not None:
                        page.append(entry)
            else:
                del link.buckets[0]
                link.after = None
        last = not link.buckets
        link.owes_last = not last
        self._counters.digest_rows_sent += len(held) + len(past)
        if past:
            self._send_digest(
                link, past, effects, last=last and not held, past=True, answers=link.answers
            )
        if held or not past:
            self._send_digest(link, held, effects, last=last, past=False, answers=link.answers)
        return PAGE_OF_ROWS_BYTES - budget + FRAME_BYTES

    def _send_digest(
        self,
        link: _Link,
        entries: list[DigestRow],
        effects: list[Effect],
        *,
        last: bool,
        past: bool,
        answers: int,
    ) -> None:
        self._counters.digests_sent += 1
        digest = Digest(tuple(entries), last=last, past=past, round=answers)
        effects.append(Send(link.peer, digest))

    def _rows_of(self, key: StreamKey, link: _Link) -> tuple[DigestRow | None, DigestRow | None]:
        """Return a stream's entries: ranges held and, for a joiner, ranges seen but not held.

        If the ranges do not fit in one entry, successive rounds rotate through them. The lowest go
        first, because a peer at its gap limit abandons its lowest gaps.

        Messages below the first held one are omitted; a joiner treats them as old anyway.
        """
        stream = self._streams[key]
        held = offered = stream.held_runs()
        if link.had_until < inf and key[0] != member_key(link.peer):
            offered = _without(held, stream.held_since(link.had_until))
        parts = max(1, ceil(len(offered) / DIGEST_RANGES_PER_ROW_MAX))
        start = (link.answers - 1) % parts * DIGEST_RANGES_PER_ROW_MAX
        shown = offered[start : start + DIGEST_RANGES_PER_ROW_MAX]
        entry = DigestRow(key[0], key[1], tuple(shown)) if shown else None
        if not link.past:
            return entry, None
        # History that this node is still fetching predates the joiner too.
        unavailable = _without(
            Intervals.of(stream.seen.ranges() + stream.past.ranges()).ranges(), held
        )
        if shown and unavailable and unavailable[0] == (1, shown[0][0] - 1):
            del unavailable[0]
        unavailable = unavailable[-DIGEST_RANGES_PER_ROW_MAX:]
        return entry, DigestRow(key[0], key[1], tuple(unavailable)) if unavailable else None

    # --- starting syncs -------------------------------------------------------------------------

    def ask(self, peer: NodeId, now: float, delay_s: float) -> None:
        """Schedule a sync with `peer` after `delay_s`, subject to the link's backoff."""
        if self._config.enabled:
            link = self._links[peer]
            self._asks.setdefault(peer, max(now + delay_s, link.asked_at + link.ask_wait_s))

    def is_asking(self) -> bool:
        """Return whether an on-demand sync is scheduled."""
        return bool(self._asks)

    def note_news(self, peer: NodeId) -> None:
        """Record that a sync with `peer` yielded a new message, and reset the backoff."""
        link = self._links[peer]
        link.has_news = True
        link.ask_wait_s = ASK_EVERY_S

    def has_news(self, peer: NodeId) -> bool:
        """Return whether the last sync with `peer` yielded a new message."""
        return self._links[peer].has_news

    def _send_hashes(
        self,
        link: _Link,
        now: float,
        effects: list[Effect],
        *,
        answer: bool = False,
        joins: bool = False,
    ) -> None:
        link.round = link.round % DIGEST_ROUND_MAX + 1
        link.asked_at = now
        self._counters.digest_hashes_sent += 1
        oldest_ms = 0
        if link.knows_oldest and not joins:
            # A peer with a shorter retention may have expired more origins.
            elapsed_ms = int(1000 * (now - link.compared_at)) if link.oldest_ms else 0
            oldest_ms = max(self.oldest_ms, full_minutes(link.oldest_ms + elapsed_ms))
        hashes = self._hashes.all(oldest_ms)
        frame = DigestHashes(hashes, link.round, answer, joins, oldest_ms)
        effects.append(Send(link.peer, frame))

    def _fire_asks(self, now: float, delay_s: float, effects: list[Effect]) -> None:
        for peer, due in list(self._asks.items()):
            if due > now:
                continue
            if self._missing.announced_ids(peer) > ANNOUNCED_IDS_MAX // 2:
                self._asks[peer] = now + delay_s
                continue
            del self._asks[peer]
            link = self._links[peer]
            link.ask_wait_s = min(ASK_EVERY_S_MAX, link.ask_wait_s * (1 if link.has_news else 2))
            link.has_news = False
            self._send_hashes(link, now, effects, answer=link.is_invited)
            link.is_invited = False

    def _plan(self, now: float) -> None:
        if self._config.enabled:
            # Jitter keeps nodes that started together from syncing in lockstep.
            self._sync_at = now + self._config.sync_interval * self._rng.uniform(0.75, 1.25)

    # --- timers ---------------------------------------------------------------------------------

    def next_deadline(self) -> float:
        """Return when `advance` should next be called, or inf if idle."""
        deadline = self._sync_at
        if self._asks:
            deadline = min(deadline, *self._asks.values())
        if self._waiting:
            # A deferred request also waits for the reply in progress.
            links = [self._links[peer] for peer in self._waiting]
            deadline = min(
                deadline,
                *(link.compared_at + ANSWER_EVERY_S for link in links if not link.owes_last),
                inf,
            )
        if self._answering:
            soonest = min(self._links[peer].page_at for peer in self._answering)
            if self._bytes.at is not None and self._bytes.level <= 0:
                # Aim for one token rather than zero, to allow for rounding.
                refilled = self._bytes.at + (1.0 - self._bytes.level) / self._bytes.rate
                soonest = max(soonest, refilled)
            deadline = min(deadline, soonest)
        return deadline

    def advance(self, now: float, delay_s: float, effects: list[Effect]) -> None:
        """Run the timers that are due at `now`.

        Syncs with a peer that has many announced messages outstanding are postponed by `delay_s`.
        """
        if self._waiting:
            for peer in tuple(self._waiting):
                link = self._links[peer]
                due = link.compared_at + ANSWER_EVERY_S
                if link.waiting is not None and not link.owes_last and now >= due:
                    self._compare(link, link.waiting, now, effects)
        if self._answering:
            self._send_rows(now, effects)
        if self._asks:
            self._fire_asks(now, delay_s, effects)
        if self._sync_at <= now:
            self._plan(now)
            if self._links:
                link = self._rng.choice(list(self._links.values()))
                self._send_hashes(link, now, effects, answer=True)


def _without(ranges: list[Range], others: list[Range]) -> list[Range]:
    """Subtract `others` from `ranges`. Both must be sorted."""
    excluded = Intervals.of(others)
    return [part for span in ranges for part in excluded.missing(*span)]


def _row_bytes(ranges: Sequence[Range]) -> int:
    """Return an upper bound on an entry's encoded size: its header plus 16 bytes per range."""
    return 26 + 16 * len(ranges)
