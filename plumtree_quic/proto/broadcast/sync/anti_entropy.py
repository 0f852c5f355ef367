"""Anti-entropy: finds messages that neither a push nor an announcement has brought.

The two ends of a link compare what they have **seen**, by hashes (hashes.py). Two nodes that have
seen the same need nothing from each other, whatever their caches have dropped since. If buckets
differ, a peer answers with rows, one for each stream in them. Rows say what the peer **holds**,
because only that can be asked for (wants.py). An idle cluster exchanges hashes alone.

A node that joins says so with its first hashes. Everything that its peer has seen was sent before
it joined, so the peer also names messages that it has seen and does not hold (arrival.py).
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

# What fits one frame.
PAGE_OF_ROWS_BYTES = 60_000
FRAME_BYTES = 64
DIGEST_ROWS_MAX = 4_096
DIGEST_RANGES_PER_ROW_MAX = 256
# One comparison per link is answered in this time, and one is begun in this time at most.
ANSWER_EVERY_S = 0.5
ASK_EVERY_S = 1.0
# Comparisons that bring nothing become rarer, up to this. A guess.
ASK_EVERY_S_MAX = 8.0
# Rows leave page by page: on one link after this time, and on all links together this many bytes a
# second. A guess: 64 joiners learn of 10,000 streams within 5 s.
PAGE_EVERY_S = 0.02
ROWS_BYTES_PER_S = 4_000_000.0
ROWS_BYTES_BURST = 2_000_000.0
# Two nodes may join at the same time. One that has seen nothing waits so long to say so. If it came
# before the news that this one joins, the other one would take all messages for new. A guess.
NOTICE_S = 0.25
# An answer to the first comparison on a link comes in a round trip. On a link that drops it, nobody
# waits for longer than this.
ANSWER_WITHIN_S = 10.0


def full_minutes(ms: int) -> int:
    """Round down, so that one set of hashes does for the comparisons with most peers."""
    return max(0, ms - ms % 60_000)


class Stream(Protocol):
    """The messages of one (origin, epoch)."""

    @property
    def seen(self) -> Intervals:
        """Messages that the node does not ask for."""

    @property
    def past(self) -> Intervals:
        """Messages from before the node joined that it is still fetching."""

    def held_runs(self) -> list[Range]:
        """Messages that it can serve, ascending."""

    def held_since(self, at: float) -> list[Range]:
        """Those of them that came at `at` or later, ascending."""


@attrs.define(eq=False)
class _Link:
    """The comparisons on one link.

    Begun by this node: round numbers them from 1 to 31, then again. asked_at: when the last one
    began; the next one waits ask_wait_s. has_news: the last one has brought something.
    is_invited: the next one asks the peer to compare as well.

    Begun by the peer: answers is the number of the last one. buckets: those whose rows are still to
    be sent, the first one from `after` on. past: also name what was seen and is not held. waiting:
    hashes that came too soon. joined_at: when the peer joined without history, or -inf. had_until:
    an earlier start of the peer had all messages until then, or inf.

    knows_oldest: the peer reads `DigestHashes.oldest_ms`. oldest_ms: the one that it sent last.

    up_at: when the link came up. is_compared: the first comparison is over.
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
    """The comparisons of one node.

    Args:
        config: see SyncConfig.
        rng: chooses when, and with whom, to compare.
        streams: all streams by their keys.
        hashes: over these streams.
        missing: says which peers have announced a lot that is still to come.
        counters: of the broadcast half.

    Attributes:
        oldest_ms: this node accepts no bundles that were signed earlier.
        knows_past: whether this node knows what was sent before it joined.
    """

    _config: SyncConfig
    _rng: Random
    _streams: Mapping[StreamKey, Stream]
    _hashes: SeenHashes
    _missing: Missing
    _counters: Counters
    _links: dict[NodeId, _Link] = attrs.field(factory=dict, init=False)
    # Links on which to begin a comparison, and when; links that still get rows, in turn; links with
    # hashes that came too soon.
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
        """A link is up; `greet` begins its first comparison.

        knows_oldest: the peer speaks wire version 1.2 or later.
        """
        self._links[peer] = _Link(peer, now, knows_oldest)
        if self._sync_at == inf:
            self._plan(now)

    def link_down(self, peer: NodeId) -> None:
        """A link is down."""
        del self._links[peer]
        self._asks.pop(peer, None)
        self._answering.pop(peer, None)
        self._waiting.pop(peer, None)

    def greet(self, peer: NodeId, now: float, effects: list[Effect], *, joins: bool) -> None:
        """Begin the first comparison on a link. joins: this node has no history."""
        link = self._links[peer]
        if not link.greeted:
            link.greeted = True
            self._send_hashes(link, now, effects, joins=joins)

    def greet_all(self, now: float, effects: list[Effect]) -> None:
        """Begin the first comparison on all links that still wait for it."""
        for peer in self._links:
            self.greet(peer, now, effects, joins=False)

    def note_compared(self, peer: NodeId) -> None:
        """`peer` has said all that it has beyond what this node has seen."""
        self._links[peer].is_compared = True

    def is_greeting(self, now: float) -> bool:
        """Whether the first comparison on some link is not over."""
        return any(
            not link.is_compared and now - link.up_at < ANSWER_WITHIN_S
            for link in self._links.values()
        )

    def up_since(self) -> float:
        """When the newest link came up; -inf without links."""
        return max((link.up_at for link in self._links.values()), default=-inf)

    def joined_since(self, at: float) -> int:
        """How many peers have joined since then, without history."""
        return sum(link.joined_at >= at for link in self._links.values())

    def returns(self, peer: NodeId, had_until: float | None) -> None:
        """`peer` joins without history; an earlier start of it had all messages until `had_until`.

        So later messages are not named as older than the peer, and it asks for them afterwards.
        """
        self._links[peer].had_until = inf if had_until is None else had_until

    def tells_missed(self, peer: NodeId) -> bool:
        """Whether `peer` speaks wire version 1.2, which has what `tell_missed` sends."""
        return self._links[peer].knows_oldest

    def tell_missed(self, peer: NodeId, since: float, effects: list[Effect]) -> None:
        """Name what came since the end of an earlier start of `peer`, as far as one page goes."""
        if not self.tells_missed(peer):
            return
        rows: list[DigestRow] = []
        room = PAGE_OF_ROWS_BYTES
        for (origin, epoch), stream in self._streams.items():
            runs = stream.held_since(since)[-DIGEST_RANGES_PER_ROW_MAX:]
            room -= _row_bytes(runs)
            if room < 0 or len(rows) == DIGEST_ROWS_MAX:
                break
            if runs and origin != member_key(peer):
                rows.append(DigestRow(origin, epoch, tuple(runs)))
        if rows:
            self._counters.digest_rows_sent += len(rows)
            self._send_digest(self._links[peer], rows, effects, last=True, past=False, answers=0)

    # --- answering the hashes of peers ----------------------------------------------------------

    def on_hashes(
        self, peer: NodeId, message: DigestHashes, now: float, effects: list[Effect]
    ) -> None:
        """Answer hashes with the rows of the buckets that differ.

        Of hashes that come too soon, only the newest are answered, later.
        """
        self._counters.digest_hashes_received += 1
        link = self._links[peer]
        if link.owes_last or now - link.compared_at < ANSWER_EVERY_S:
            link.waiting = message
            self._waiting[peer] = None
        else:
            self._compare(link, message, now, effects)

    def _compare(
        self, link: _Link, message: DigestHashes, now: float, effects: list[Effect]
    ) -> None:
        link.waiting = None
        self._waiting.pop(link.peer, None)
        # A node that joins must learn which messages of quiet origins are older than itself.
        link.oldest_ms, link.compared_at = 0 if message.joins else message.oldest_ms, now
        differing = self._hashes.differing(message.hashes, link.oldest_ms)
        if message.answer and differing:
            self._send_hashes(link, now, effects)
        link.answers = message.round
        link.buckets, link.after, link.past = differing, None, message.joins
        if message.joins:
            link.joined_at = now
            if not differing and not self.knows_past:
                link.page_at = now + NOTICE_S
        link.owes_last = True
        self._answering[link.peer] = None
        self._send_rows(now, effects)

    def _send_rows(self, now: float, effects: list[Effect]) -> None:
        """Send one page on each link that still gets rows, as long as there are bytes for it."""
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
        room = PAGE_OF_ROWS_BYTES
        full = False
        while link.buckets and not full:
            for key in self._hashes.streams_of(link.buckets[0], link.after, link.oldest_ms):
                rows = self._rows_of(key, link)
                size = sum(_row_bytes(row.held) for row in rows if row is not None)
                if size > room or len(held) + len(past) + 2 > DIGEST_ROWS_MAX:
                    full = True
                    break
                room -= size
                link.after = key
                for row, page in zip(rows, (held, past), strict=True):
                    if row is not None:
                        page.append(row)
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
        return PAGE_OF_ROWS_BYTES - room + FRAME_BYTES

    def _send_digest(
        self,
        link: _Link,
        rows: list[DigestRow],
        effects: list[Effect],
        *,
        last: bool,
        past: bool,
        answers: int,
    ) -> None:
        self._counters.digests_sent += 1
        digest = Digest(tuple(rows), last=last, past=past, round=answers)
        effects.append(Send(link.peer, digest))

    def _rows_of(self, key: StreamKey, link: _Link) -> tuple[DigestRow | None, DigestRow | None]:
        """What this node holds of a stream; and for a joiner, what it has seen and does not hold.

        If a row is too short for all ranges, each comparison shows others. The lowest come first: a
        peer with more holes than it remembers gives up the lowest, and must not lack what is below.

        Numbers below the first one that is held are not named: they are old for a joiner anyway.
        """
        stream = self._streams[key]
        held = told = stream.held_runs()
        if link.had_until < inf and key[0] != member_key(link.peer):
            told = _without(held, stream.held_since(link.had_until))
        parts = max(1, ceil(len(told) / DIGEST_RANGES_PER_ROW_MAX))
        begin = (link.answers - 1) % parts * DIGEST_RANGES_PER_ROW_MAX
        shown = told[begin : begin + DIGEST_RANGES_PER_ROW_MAX]
        row = DigestRow(key[0], key[1], tuple(shown)) if shown else None
        if not link.past:
            return row, None
        # History that this node is still fetching is older than the joiner, too.
        gone = _without(Intervals.of(stream.seen.ranges() + stream.past.ranges()).ranges(), held)
        if shown and gone and gone[0] == (1, shown[0][0] - 1):
            del gone[0]
        gone = gone[-DIGEST_RANGES_PER_ROW_MAX:]
        return row, DigestRow(key[0], key[1], tuple(gone)) if gone else None

    # --- beginning comparisons ------------------------------------------------------------------

    def ask(self, peer: NodeId, now: float, delay_s: float) -> None:
        """Compare with `peer` soon: after `delay_s`, and once a second at most."""
        if self._config.enabled:
            link = self._links[peer]
            self._asks.setdefault(peer, max(now + delay_s, link.asked_at + link.ask_wait_s))

    def is_asking(self) -> bool:
        """Whether a comparison is about to begin."""
        return bool(self._asks)

    def note_news(self, peer: NodeId) -> None:
        """The last comparison with `peer` has brought a new message."""
        link = self._links[peer]
        link.has_news = True
        link.ask_wait_s = ASK_EVERY_S

    def has_news(self, peer: NodeId) -> bool:
        """Whether the last comparison with `peer` has brought a new message."""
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
            # The peer may have forgotten more, if it keeps messages for a shorter time.
            past_ms = int(1000 * (now - link.compared_at)) if link.oldest_ms else 0
            oldest_ms = max(self.oldest_ms, full_minutes(link.oldest_ms + past_ms))
        hashes = self._hashes.all(oldest_ms)
        message = DigestHashes(hashes, link.round, answer, joins, oldest_ms)
        effects.append(Send(link.peer, message))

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
            # Spread, so that nodes that started together do not compare together.
            self._sync_at = now + self._config.sync_interval * self._rng.uniform(0.75, 1.25)

    # --- time -----------------------------------------------------------------------------------

    def next_deadline(self) -> float:
        """When `advance` has work, or inf."""
        deadline = self._sync_at
        if self._asks:
            deadline = min(deadline, *self._asks.values())
        if self._waiting:
            # Rows that are still to be sent come first.
            links = [self._links[peer] for peer in self._waiting]
            deadline = min(
                deadline, *(x.compared_at + ANSWER_EVERY_S for x in links if not x.owes_last), inf
            )
        if self._answering:
            soonest = min(self._links[peer].page_at for peer in self._answering)
            if self._bytes.at is not None and self._bytes.level <= 0:
                # One byte more than none, because rounding could leave it at none.
                refilled = self._bytes.at + (1.0 - self._bytes.level) / self._bytes.rate
                soonest = max(soonest, refilled)
            deadline = min(deadline, soonest)
        return deadline

    def advance(self, now: float, delay_s: float, effects: list[Effect]) -> None:
        """Do what is due at `now`.

        delay_s: how long to wait for a peer that has announced a lot that is still to come.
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
    """What of `ranges` is in none of `others`; both ascend."""
    held = Intervals.of(others)
    return [part for run in ranges for part in held.missing(*run)]


def _row_bytes(runs: Sequence[Range]) -> int:
    """How much a row takes at most: 23 bytes name its origin, and 16 a range."""
    return 26 + 16 * len(runs)
