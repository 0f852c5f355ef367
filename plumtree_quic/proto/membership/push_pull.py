"""Push-pull: anti-entropy for the member table.

One node sends 256 bucket hashes, then both exchange the entries of the buckets that differ. An
entry holds only a member's rank and state. Each side then requests the signed records and state
updates that are newer on the other side.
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

# If the expected initiator has not started a push-pull within this time, the other side does.
COMPARE_PATIENCE_S = 1.0
# A new link to a known member skips its push-pull if another one started this recently.
COMPARE_GAP_S = 0.5
# Hashes that arrive on a link more often than this are ignored.
COMPARE_INTERVAL_MIN_S = 0.1
ROWS_PER_FRAME_MAX = 1_500
# Per-link rate limit, chosen heuristically: a full table at once, then a tenth of it per second.
RECORDS_SERVED_PER_S = 1_000.0
RECORDS_SERVED_BURST = 10_000.0
RECORDS_PER_REQUEST_MAX = 256
RECORDS_PER_FRAME_MAX = 128
RECORDS_BYTES_MAX = 60_000

_ALIVE, _SUSPECT = MemberState.ALIVE, MemberState.SUSPECT
_DEAD, _LEFT = MemberState.DEAD, MemberState.LEFT


@attrs.define(eq=False)
class _Compared:
    """The push-pull state of one link.

    Attributes:
        is_done: entries or matching hashes have been received.
        start_at: when this side initiates, unless the peer does so first.
        replied_at: when this side last replied to hashes.
    """

    is_done: bool = False
    begin_at: float | None = None
    answered_at: float = float("-inf")
    records: TokenBucket = attrs.field(
        factory=lambda: TokenBucket(RECORDS_SERVED_PER_S, RECORDS_SERVED_BURST)
    )


class Comparing:
    """Runs push-pull exchanges and serves record requests.

    Args:
        context: shared SWIM state.
        fetcher: requests missing records.
        states: provides the votes against suspect and dead members.
        local: handles entries about this node.
    """

    def __init__(self, context: Shared, fetcher: Fetching, states: Opinions, own: OwnWord) -> None:
        self._table = context.table
        self._config = context.config
        self._rng = context.rng
        self._counters = context.counters
        self._timer = context.timer
        self._fetching = fetcher
        self._opinions = states
        self._own = own
        self._links: dict[NodeId, _Compared] = {}
        self._began_at = float("-inf")
        self._next_at: float | None = None

    def start(self, now: float) -> None:
        """Schedule a push-pull with a random neighbor every `maintenance_interval`."""
        if self._config.maintenance_interval > 0:
            self._next_at = self._timer.set(now + self._gap_s())

    def _gap_s(self) -> float:
        config = self._config
        return config.maintenance_interval + self._rng.uniform(0, config.maintenance_jitter)

    # --- links ----------------------------------------------------------------------------------

    def link_up(
        self, peer: NodeId, now: float, *, begin: bool | None, is_known: bool
    ) -> list[Effect]:
        """Start or schedule the push-pull on a new link. One exchange updates both sides.

        Args:
            initiate: whether this side initiates. If None, the side with the smaller ID does.
            is_known: the peer was a live member before the link came up.
        """
        self._links[peer] = link = _Compared()
        is_joining = self._fetching.is_joining
        needs_reply = is_joining or bool(begin)
        if begin is None:
            is_recent = now < self._began_at + COMPARE_GAP_S
            begin = not is_recent if is_joining else not (is_known and is_recent)
            begin = begin and (is_joining or self._table.own.node_id < peer)
        if begin and not self._own.has_left:
            return [self._begin(peer, link, now, needs_answer=needs_reply)]
        if is_joining or not is_known:
            self._begin_later(link, now)
        return []

    def link_down(self, peer: NodeId) -> None:
        """Discard the state of a closed link."""
        del self._links[peer]
        if self._fetching.is_joining:
            self._began_at = float("-inf")

    def catch_up(self, peer: NodeId, now: float) -> None:
        """Schedule a push-pull on a former join link, which carried no updates until now."""
        link = self._links[peer]
        if not link.is_done and link.begin_at is None:
            self._begin_later(link, now)

    def has_compared(self) -> bool:
        """Whether a push-pull has completed on any open link."""
        return any(link.is_done for link in self._links.values())

    def has_compared_with(self, peer: NodeId) -> bool:
        """Whether a push-pull with `peer` has completed."""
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
            # Force a mismatch: equal hashes get no reply, and a joining node needs one to finish.
            hashes = bytes(HASH_BYTES) + hashes[HASH_BYTES:]
        return Send(peer, BucketHashes(hashes))

    # --- deadlines ------------------------------------------------------------------------------

    def advance(self, now: float) -> list[Effect]:
        """Start the exchanges that are due."""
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
        """Return the times at which `advance` has work to do."""
        start_times = [link.begin_at for link in self._links.values()]
        return [when for when in (self._next_at, *start_times) if when is not None]

    # --- incoming frames --------------------------------------------------------------------------

    def on_hashes(self, peer: NodeId, hashes: bytes, now: float) -> list[Effect]:
        """Reply to a peer's hashes with the entries of the buckets that differ."""
        link = self._links[peer]
        if now - link.answered_at < COMPARE_INTERVAL_MIN_S:
            return []
        link.answered_at = now
        link.begin_at = None
        differing = self._table.differing(hashes)
        # If nothing differs, no entries will follow.
        link.is_done = link.is_done or not differing
        return self._send_rows(peer, differing, answer=True)

    def _send_rows(self, peer: NodeId, buckets: tuple[int, ...], *, answer: bool) -> list[Effect]:
        effects: list[Effect] = []
        page: list[int] = []
        entries: list[Row] = []
        for bucket in buckets:
            bucket_entries = self._table.rows(bucket)[:ROWS_PER_FRAME_MAX]
            if page and len(entries) + len(bucket_entries) > ROWS_PER_FRAME_MAX:
                effects.append(Send(peer, Rows(tuple(page), tuple(entries), answer)))
                page, entries = [], []
            page.append(bucket)
            entries += bucket_entries
        if page:
            effects.append(Send(peer, Rows(tuple(page), tuple(entries), answer)))
        return effects

    def on_rows(self, peer: NodeId, frame: Rows, now: float) -> list[Effect]:
        """Fetch newer records, send votes the peer lacks, and reply with entries if requested."""
        link = self._links[peer]
        link.is_done, link.begin_at = True, None
        votes: list[Fact] = []
        offload = self._fetching.spares(peer, now)
        for entry in frame.rows:
            if entry.key == self._table.me:
                if self._own.on_row(entry, now):
                    self._fetching.want(peer, entry.key, now)
                continue
            member = self._table.get(entry.key)
            if member is not None:
                votes += self._on_row(peer, member, entry, now)
            elif entry.state in (_ALIVE, _SUSPECT):
                # Unknown members that are dead or have left are not worth fetching.
                self._fetching.meet_stranger(peer, entry.key, now, spared=offload)
        if offload:
            self._fetching.fetch_neighbours(peer, now)
        effects = fact_frames(peer, votes)
        if frame.answer:
            # The peer may have repeated buckets.
            buckets = tuple(dict.fromkeys(frame.buckets))
            effects += self._send_rows(peer, buckets, answer=False)
        return effects

    def _on_row(self, peer: NodeId, member: Member, entry: Row, now: float) -> list[Fact]:
        """Compare the peer's entry with the local one, and return the votes the peer lacks."""
        peer_rank = (entry.epoch, entry.incarnation)
        if member.state is _LEFT and entry.epoch <= member.epoch:
            return []
        is_newer = peer_rank > member.rank or entry.state is _LEFT
        is_same_rank = peer_rank == member.rank
        if is_newer or (is_same_rank and member.state is _ALIVE and entry.state is _SUSPECT):
            self._fetching.want(peer, entry.key, now)
        elif is_same_rank and member.state in (_SUSPECT, _DEAD) and entry.state is _ALIVE:
            return self._opinions.evidence(member)
        return []

    def on_records_wanted(
        self, peer: NodeId, keys: tuple[MemberKey, ...], now: float
    ) -> list[Effect]:
        """Send the requested records, along with the updates that justify each member's state."""
        link = self._links[peer]
        effects: list[Effect] = []
        records: list[Record] = []
        updates: list[Fact] = []
        size = 0
        # The peer may have repeated keys.
        for key in dict.fromkeys(keys[:RECORDS_PER_REQUEST_MAX]):
            member = self._table.get(key)
            if member is None or self._table.is_expired(member.record):
                continue
            if not link.records.take(now):
                # The peer will retry.
                self._counters.records_withheld += 1
                continue
            member_updates = [] if member.spoken is None else [member.spoken]
            if member.state in (_SUSPECT, _DEAD):
                member_updates += self._opinions.evidence(member)
            added = len(member.record.raw) + sum(len(update.raw) for update in member_updates) + 8
            if records and (
                size + added > RECORDS_BYTES_MAX or len(records) >= RECORDS_PER_FRAME_MAX
            ):
                effects.append(Send(peer, Records(tuple(records), tuple(updates))))
                records, updates, size = [], [], 0
            records.append(member.record)
            updates += member_updates
            size += added
        if records:
            effects.append(Send(peer, Records(tuple(records), tuple(updates))))
        return effects
