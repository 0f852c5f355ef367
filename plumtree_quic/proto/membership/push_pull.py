"""Push-pull: anti-entropy for the member table.

Members are grouped into 256 buckets by key. One node sends a hash per bucket, then both exchange
the entries of the buckets that differ. An entry is unsigned and holds only a member's state and
rank, which is (epoch, incarnation). Where the peer's entry is newer, a node then requests the
member's record and signed state updates.
"""

from math import inf

import attrs

from plumtree_quic import structs
from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.messages.broadcast import HASH_BYTES
from plumtree_quic.messages.membership import BucketHashes, MemberEntries, MemberEntry, Records
from plumtree_quic.messages.signed import MemberState, Record, StateUpdate
from plumtree_quic.proto.effects import Effect, Send
from plumtree_quic.proto.membership.context import SwimContext
from plumtree_quic.proto.membership.dissemination import update_frames
from plumtree_quic.proto.membership.members import MAX_MEMBERS, MemberInfo
from plumtree_quic.proto.membership.record_fetch import RecordFetcher
from plumtree_quic.proto.membership.refutation import LocalMember
from plumtree_quic.proto.membership.state import StateMachine
from plumtree_quic.rates import TokenBucket

# If the expected initiator has not started a push-pull within this time, the other side does.
INITIATOR_TIMEOUT_S = 1.0
# Skip the push-pull on a new link to a known member if any push-pull started within this time.
COOLDOWN_S = 0.5
# Hashes that arrive on a link more often than this are ignored.
MIN_REPLY_INTERVAL_S = 0.1
MAX_ENTRIES_PER_FRAME = 1_500
# Per-link limit on records sent in reply to requests, chosen heuristically: a burst of one full
# member table, then a tenth of a table per second.
RECORDS_SERVED_PER_S = 1_000.0
RECORDS_SERVED_BURST = 10_000.0
MAX_RECORDS_PER_REQUEST = 256
MAX_RECORDS_PER_FRAME = 128
MAX_REPLY_BYTES = 60_000

_ALIVE = MemberState.ALIVE
_SUSPECT = MemberState.SUSPECT
_DEAD = MemberState.DEAD
_LEFT = MemberState.LEFT


@structs.define(eq=False)
class _Exchange:
    """The push-pull state of one link.

    Attributes:
        is_done: entries or matching hashes have been received.
        start_at: when this side initiates, unless the peer does so first.
    """

    is_done: bool = False
    start_at: float = inf
    replied_at: float = -inf
    record_budget: TokenBucket = attrs.field(
        factory=lambda: TokenBucket(RECORDS_SERVED_PER_S, RECORDS_SERVED_BURST)
    )


class PushPull:
    """Runs push-pull exchanges and serves record requests.

    Attributes:
        absent_at_join: the members that were suspected or gone when this node joined.
    """

    def __init__(
        self, context: SwimContext, fetcher: RecordFetcher, states: StateMachine, local: LocalMember
    ) -> None:
        self._table = context.table
        self._config = context.config
        self._rng = context.rng
        self._counters = context.counters
        self._timer = context.timer
        self._fetcher = fetcher
        self._states = states
        self._local = local
        self._exchanges: dict[NodeId, _Exchange] = {}
        self._last_started_at = -inf
        self._next_periodic_at = inf
        self.absent_at_join: set[MemberKey] = set()

    def start(self, now: float) -> None:
        """Schedule a push-pull with a random neighbor every `maintenance_interval`."""
        if self._config.maintenance_interval > 0:
            self._next_periodic_at = self._timer.set(now + self._next_interval_s())

    def _next_interval_s(self) -> float:
        config = self._config
        return config.maintenance_interval + self._rng.uniform(0, config.maintenance_jitter)

    def link_up(
        self, peer: NodeId, now: float, *, initiate: bool | None, is_known: bool
    ) -> list[Effect]:
        """Start or schedule the push-pull on a new link. One exchange updates both sides.

        Args:
            initiate: whether this side initiates. If None, the side with the smaller ID does.
            is_known: the peer was a live member before the link came up.
        """
        self._exchanges[peer] = exchange = _Exchange()
        is_joining = self._fetcher.is_joining
        needs_reply = is_joining or bool(initiate)
        if initiate is None:
            is_recent = now < self._last_started_at + COOLDOWN_S
            if is_joining:
                initiate = not is_recent
            else:
                has_smaller_id = self._table.local_record.node_id < peer
                initiate = has_smaller_id and not (is_known and is_recent)
        if initiate and not self._local.has_left:
            return [self._initiate(peer, exchange, now, needs_reply=needs_reply)]
        if is_joining or not is_known:
            self._initiate_later(exchange, now)
        return []

    def link_down(self, peer: NodeId) -> None:
        """Discard the state of a closed link."""
        del self._exchanges[peer]
        if self._fetcher.is_joining:
            self._last_started_at = -inf

    def catch_up(self, peer: NodeId, now: float) -> None:
        """Schedule a push-pull on a link that carried no updates while it was used only to join."""
        exchange = self._exchanges[peer]
        if not exchange.is_done and exchange.start_at == inf:
            self._initiate_later(exchange, now)

    def has_synced(self) -> bool:
        """Whether a push-pull has completed on any open link."""
        return any(exchange.is_done for exchange in self._exchanges.values())

    def has_synced_with(self, peer: NodeId) -> bool:
        """Whether a push-pull with `peer` has completed."""
        return peer in self._exchanges and self._exchanges[peer].is_done

    def _initiate_later(self, exchange: _Exchange, now: float) -> None:
        exchange.start_at = self._timer.set(now + INITIATOR_TIMEOUT_S)

    def _initiate(
        self, peer: NodeId, exchange: _Exchange, now: float, *, needs_reply: bool = False
    ) -> Effect:
        exchange.start_at = inf
        self._last_started_at = now
        hashes = self._doubt_deaths(self._table.bucket_hashes(), exchange)
        if needs_reply:
            # Force a mismatch. Equal hashes get no reply, and a join cannot finish without one.
            # A joining node also needs the tombstones, which no hash covers.
            blank = bytes(len(hashes) if self._fetcher.is_joining else HASH_BYTES)
            hashes = blank + hashes[len(blank) :]
        return Send(peer, BucketHashes(hashes))

    def _doubt_deaths(self, hashes: bytes, exchange: _Exchange) -> bytes:
        """Make the buckets of dead members differ, in the first exchange on a link.

        No hash covers them, but the peer may have seen them leave, on its side of a partition.
        """
        blanked = bytearray(hashes)
        for key in () if exchange.is_done else self._table.dead_keys():
            blanked[key[0] * HASH_BYTES : (key[0] + 1) * HASH_BYTES] = bytes(HASH_BYTES)
        return bytes(blanked)

    def advance(self, now: float) -> list[Effect]:
        """Start the exchanges that are due."""
        effects = [
            self._initiate(peer, exchange, now)
            for peer, exchange in self._exchanges.items()
            if exchange.start_at <= now
        ]
        if self._next_periodic_at > now:
            return effects
        self._next_periodic_at = now + self._next_interval_s()
        peers = [peer for peer in self._exchanges if self._table.is_live(member_key(peer))]
        if peers:
            peer = self._rng.choice(peers)
            self._fetcher.fetch_stale(peer, now)
            effects.append(self._initiate(peer, self._exchanges[peer], now))
        return effects

    def deadlines(self) -> list[float]:
        """Return the times at which `advance` has work to do."""
        return [self._next_periodic_at, *[each.start_at for each in self._exchanges.values()]]

    def on_hashes(self, peer: NodeId, hashes: bytes, now: float) -> list[Effect]:
        """Reply to a peer's hashes with the entries of the buckets that differ."""
        exchange = self._exchanges[peer]
        if now - exchange.replied_at < MIN_REPLY_INTERVAL_S:
            return []
        exchange.replied_at = now
        exchange.start_at = inf
        differing_buckets = self._table.differing_buckets(self._doubt_deaths(hashes, exchange))
        # If nothing differs, no entries will follow.
        exchange.is_done = exchange.is_done or not differing_buckets
        return self._send_entries(peer, differing_buckets, wants_reply=True)

    def _send_entries(
        self, peer: NodeId, buckets: tuple[int, ...], *, wants_reply: bool
    ) -> list[Effect]:
        frames: list[MemberEntries] = []
        frame_buckets: list[int] = []
        entries: list[MemberEntry] = []
        for bucket in buckets:
            bucket_entries = self._table.entries(bucket)[:MAX_ENTRIES_PER_FRAME]
            if frame_buckets and len(entries) + len(bucket_entries) > MAX_ENTRIES_PER_FRAME:
                frames.append(MemberEntries(tuple(frame_buckets), tuple(entries), wants_reply))
                frame_buckets = []
                entries = []
            frame_buckets.append(bucket)
            entries += bucket_entries
        if frame_buckets:
            frames.append(MemberEntries(tuple(frame_buckets), tuple(entries), wants_reply))
        return [Send(peer, frame) for frame in frames]

    def on_entries(self, peer: NodeId, frame: MemberEntries, now: float) -> list[Effect]:
        """Fetch newer records, send any SUSPECT votes the peer is missing, and reply if asked."""
        exchange = self._exchanges[peer]
        exchange.is_done = True
        exchange.start_at = inf
        votes: list[StateUpdate] = []
        offload = self._fetcher.should_offload(peer, now)
        for entry in frame.entries:
            if entry.key == self._table.local_key:
                if self._local.on_entry(entry, now):
                    self._fetcher.request(peer, entry.key, now)
                continue
            is_absent = self._fetcher.is_joining and entry.state is not _ALIVE
            if is_absent and len(self.absent_at_join) < MAX_MEMBERS:
                self.absent_at_join.add(entry.key)
            member = self._table.get(entry.key)
            if member is not None:
                votes += self._on_entry(peer, member, entry, now)
            elif entry.state in (_ALIVE, _SUSPECT):
                # Unknown members that are dead or have left are not worth fetching.
                self._fetcher.on_unknown_member(peer, entry.key, now, offload=offload)
        if offload:
            self._fetcher.fetch_neighbor_records(peer, now)
        effects = update_frames(peer, votes)
        if frame.wants_reply:
            # Deduplicate, since the peer may list a bucket more than once.
            buckets = tuple(dict.fromkeys(frame.buckets))
            effects += self._send_entries(peer, buckets, wants_reply=False)
        return effects

    def _on_entry(
        self, peer: NodeId, member: MemberInfo, entry: MemberEntry, now: float
    ) -> list[StateUpdate]:
        """Compare the peer's entry with the local one, and return the votes the peer is missing."""
        peer_rank = (entry.epoch, entry.incarnation)
        if member.state is _LEFT and entry.epoch <= member.epoch:
            return []
        is_newer = peer_rank > member.rank or entry.state is _LEFT
        is_same_rank = peer_rank == member.rank
        if is_newer or (is_same_rank and member.state is _ALIVE and entry.state is _SUSPECT):
            self._fetcher.request(peer, entry.key, now)
        elif is_same_rank and member.state in (_SUSPECT, _DEAD) and entry.state is _ALIVE:
            return self._states.evidence(member)
        return []

    def on_records_request(
        self, peer: NodeId, keys: tuple[MemberKey, ...], now: float
    ) -> list[Effect]:
        """Send the requested records, along with the updates that justify each member's state."""
        exchange = self._exchanges[peer]
        effects: list[Effect] = []
        records: list[Record] = []
        updates: list[StateUpdate] = []
        frame_size = 0
        # Deduplicate, since the peer may list a key more than once.
        for key in dict.fromkeys(keys[:MAX_RECORDS_PER_REQUEST]):
            member = self._table.get(key)
            if member is None or self._table.is_expired(member.record):
                continue
            if not exchange.record_budget.take(now):
                # The peer will retry.
                self._counters.records_withheld += 1
                continue
            member_updates = [] if member.self_update is None else [member.self_update]
            if member.state in (_SUSPECT, _DEAD):
                member_updates += self._states.evidence(member)
            size = len(member.record.raw) + sum(len(update.raw) for update in member_updates) + 8
            is_full = frame_size + size > MAX_REPLY_BYTES or len(records) >= MAX_RECORDS_PER_FRAME
            if records and is_full:
                effects.append(Send(peer, Records(tuple(records), tuple(updates))))
                records = []
                updates = []
                frame_size = 0
            records.append(member.record)
            updates += member_updates
            frame_size += size
        if records:
            effects.append(Send(peer, Records(tuple(records), tuple(updates))))
        return effects
