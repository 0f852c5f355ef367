"""Compares member tables with neighbours, and serves the records that they ask for.

Two nodes exchange 256 hashes, one for each bucket of their tables, then the rows of the buckets
that differ. A row says only how new a member is here, and in what state. Each side asks for the
signed records and facts that are newer at the other end.
"""

import attrs

from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.messages import (
    HASH_BYTES,
    BucketHashes,
    Fact,
    MemberState,
    Record,
    Records,
    Row,
    Rows,
)
from plumtree_quic.proto.effects import Effect, Send
from plumtree_quic.proto.membership.context import Shared
from plumtree_quic.proto.membership.dissemination import fact_frames
from plumtree_quic.proto.membership.members import Member
from plumtree_quic.proto.membership.record_fetch import Fetching
from plumtree_quic.proto.membership.refutation import OwnWord
from plumtree_quic.proto.membership.state import Opinions
from plumtree_quic.rates import TokenBucket

# If the end of a link that should begin to compare has not done so by then, the other end does.
COMPARE_PATIENCE_S = 1.0
# A new link to a member that this node knows is no reason to compare again so soon.
COMPARE_GAP_S = 0.5
# Hashes that come on one link more often than this get no answer.
COMPARE_INTERVAL_MIN_S = 0.1
ROWS_PER_FRAME_MAX = 1_500
# Records that a node sends on one link: a table of 10,000 at once, a tenth of it a second. A guess.
RECORDS_SERVED_PER_S = 1_000.0
RECORDS_SERVED_BURST = 10_000.0
RECORDS_PER_REQUEST_MAX = 256
RECORDS_PER_FRAME_MAX = 128
RECORDS_BYTES_MAX = 60_000

_ALIVE, _SUSPECT = MemberState.ALIVE, MemberState.SUSPECT
_DEAD, _LEFT = MemberState.DEAD, MemberState.LEFT


@attrs.define(eq=False)
class _Compared:
    """The comparisons on one link.

    is_done: rows or equal hashes have come. begin_at: when this end begins, unless the other end
    does before. answered_at: when this end last answered hashes.
    """

    is_done: bool = False
    begin_at: float | None = None
    answered_at: float = float("-inf")
    records: TokenBucket = attrs.field(
        factory=lambda: TokenBucket(RECORDS_SERVED_PER_S, RECORDS_SERVED_BURST)
    )


class Comparing:
    """The comparisons of one node.

    Args:
        shared: of its settings this uses `maintenance_interval` and `maintenance_jitter`.
        fetching: asks for records that are missing here.
        opinions: has the evidence against suspects and dead members.
        own: answers rows about this node.
    """

    def __init__(
        self, shared: Shared, fetching: Fetching, opinions: Opinions, own: OwnWord
    ) -> None:
        self._table = shared.table
        self._config = shared.config
        self._rng = shared.rng
        self._counters = shared.counters
        self._timer = shared.timer
        self._fetching = fetching
        self._opinions = opinions
        self._own = own
        self._links: dict[NodeId, _Compared] = {}
        self._began_at = float("-inf")
        self._next_at: float | None = None

    def start(self, now: float) -> None:
        """Compare with a random neighbour every `maintenance_interval`."""
        if self._config.maintenance_interval > 0:
            self._next_at = self._timer.set(now + self._gap_s())

    def _gap_s(self) -> float:
        config = self._config
        return config.maintenance_interval + self._rng.uniform(0, config.maintenance_jitter)

    # --- links ----------------------------------------------------------------------------------

    def link_up(
        self, peer: NodeId, now: float, *, begin: bool | None, is_known: bool
    ) -> list[Effect]:
        """Compare on a new link; one comparison serves both ends.

        begin: whether this end begins; None: the smaller id does. is_known: the peer was a member
        here before the link came up.
        """
        self._links[peer] = link = _Compared()
        is_joining = self._fetching.is_joining
        needs_answer = is_joining or bool(begin)
        if begin is None:
            is_recent = now < self._began_at + COMPARE_GAP_S
            begin = not is_recent if is_joining else not (is_known and is_recent)
            begin = begin and (is_joining or self._table.own.node_id < peer)
        if begin and not self._own.has_left:
            return [self._begin(peer, link, now, needs_answer=needs_answer)]
        if is_joining or not is_known:
            self._begin_later(link, now)
        return []

    def link_down(self, peer: NodeId) -> None:
        """A link is gone, and the comparison that was under way on it."""
        del self._links[peer]
        if self._fetching.is_joining:
            self._began_at = float("-inf")

    def catch_up(self, peer: NodeId, now: float) -> None:
        """Facts travel on this link from now on. Compare, for those before did not."""
        link = self._links[peer]
        if not link.is_done and link.begin_at is None:
            self._begin_later(link, now)

    def has_compared(self) -> bool:
        """Whether tables were compared with any neighbour."""
        return any(link.is_done for link in self._links.values())

    def has_compared_with(self, peer: NodeId) -> bool:
        """Whether tables were compared with `peer`."""
        return peer in self._links and self._links[peer].is_done

    def _begin_later(self, link: _Compared, now: float) -> None:
        link.begin_at = self._timer.set(now + COMPARE_PATIENCE_S)

    def _begin(
        self, peer: NodeId, link: _Compared, now: float, *, needs_answer: bool = False
    ) -> Effect:
        link.begin_at = None
        self._began_at = now
        hashes = self._table.bucket_hashes()
        if needs_answer:
            # Equal hashes get no answer, and a joiner must know when its table is complete.
            hashes = bytes(HASH_BYTES) + hashes[HASH_BYTES:]
        return Send(peer, BucketHashes(hashes))

    # --- deadlines ------------------------------------------------------------------------------

    def advance(self, now: float) -> list[Effect]:
        """Begin the comparisons that are due."""
        effects = [
            self._begin(peer, link, now)
            for peer, link in self._links.items()
            if link.begin_at is not None and link.begin_at <= now
        ]
        if self._next_at is None or self._next_at > now:
            return effects
        self._next_at = now + self._gap_s()
        peers = [peer for peer in self._links if self._table.lives(member_key(peer))]
        if peers:
            peer = self._rng.choice(peers)
            self._fetching.fetch_old(peer, now)
            effects.append(self._begin(peer, self._links[peer], now))
        return effects

    def deadlines(self) -> list[float]:
        """When `advance` has something to do."""
        waits = [link.begin_at for link in self._links.values()]
        return [when for when in (self._next_at, *waits) if when is not None]

    # --- what comes on links ----------------------------------------------------------------------

    def on_hashes(self, peer: NodeId, hashes: bytes, now: float) -> list[Effect]:
        """Answer the hashes of a peer with the rows that differ."""
        link = self._links[peer]
        if now - link.answered_at < COMPARE_INTERVAL_MIN_S:
            return []
        link.answered_at = now
        link.begin_at = None
        differing = self._table.differing(hashes)
        # Without a difference no rows will come.
        link.is_done = link.is_done or not differing
        return self._send_rows(peer, differing, answer=True)

    def _send_rows(self, peer: NodeId, buckets: tuple[int, ...], *, answer: bool) -> list[Effect]:
        effects: list[Effect] = []
        page: list[int] = []
        rows: list[Row] = []
        for bucket in buckets:
            more = self._table.rows(bucket)[:ROWS_PER_FRAME_MAX]
            if page and len(rows) + len(more) > ROWS_PER_FRAME_MAX:
                effects.append(Send(peer, Rows(tuple(page), tuple(rows), answer)))
                page, rows = [], []
            page.append(bucket)
            rows += more
        if page:
            effects.append(Send(peer, Rows(tuple(page), tuple(rows), answer)))
        return effects

    def on_rows(self, peer: NodeId, message: Rows, now: float) -> list[Effect]:
        """Fetch what the peer knows better; send it evidence, and the own rows if it wants them."""
        link = self._links[peer]
        link.is_done, link.begin_at = True, None
        evidence: list[Fact] = []
        is_spared = self._fetching.spares(peer, now)
        for row in message.rows:
            if row.key == self._table.me:
                if self._own.on_row(row, now):
                    self._fetching.want(peer, row.key, now)
                continue
            known = self._table.get(row.key)
            if known is not None:
                evidence += self._on_row(peer, known, row, now)
            elif row.state in (_ALIVE, _SUSPECT):
                # A node that never knew a member need not learn that it is gone.
                self._fetching.meet_stranger(peer, row.key, now, spared=is_spared)
        if is_spared:
            self._fetching.fetch_neighbours(peer, now)
        effects = fact_frames(peer, evidence)
        if message.answer:
            # Each bucket once, whatever a peer repeats.
            buckets = tuple(dict.fromkeys(message.buckets))
            effects += self._send_rows(peer, buckets, answer=False)
        return effects

    def _on_row(self, peer: NodeId, known: Member, row: Row, now: float) -> list[Fact]:
        """Compare what both ends hold of one member; return evidence that the peer lacks."""
        theirs = (row.epoch, row.incarnation)
        if known.state is _LEFT and row.epoch <= known.epoch:
            return []
        is_newer = theirs > known.rank or row.state is _LEFT
        is_level = theirs == known.rank
        if is_newer or (is_level and known.state is _ALIVE and row.state is _SUSPECT):
            self._fetching.want(peer, row.key, now)
        elif is_level and known.state in (_SUSPECT, _DEAD) and row.state is _ALIVE:
            return self._opinions.evidence(known)
        return []

    def on_records_wanted(
        self, peer: NodeId, keys: tuple[MemberKey, ...], now: float
    ) -> list[Effect]:
        """Send the records that a peer asks for, and the facts that explain their states."""
        link = self._links[peer]
        effects: list[Effect] = []
        records: list[Record] = []
        facts: list[Fact] = []
        size = 0
        # Each once, whatever a peer repeats.
        for key in dict.fromkeys(keys[:RECORDS_PER_REQUEST_MAX]):
            row = self._table.get(key)
            if row is None or self._table.is_expired(row.record):
                continue
            if not link.records.take(now):
                # The peer asks for it again.
                self._counters.records_withheld += 1
                continue
            said = [] if row.spoken is None else [row.spoken]
            if row.state in (_SUSPECT, _DEAD):
                said += self._opinions.evidence(row)
            more = len(row.record.raw) + sum(len(fact.raw) for fact in said) + 8
            if records and (
                size + more > RECORDS_BYTES_MAX or len(records) >= RECORDS_PER_FRAME_MAX
            ):
                effects.append(Send(peer, Records(tuple(records), tuple(facts))))
                records, facts, size = [], [], 0
            records.append(row.record)
            facts += said
            size += more
        if records:
            effects.append(Send(peer, Records(tuple(records), tuple(facts))))
        return effects
