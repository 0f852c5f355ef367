"""Fetches missing member records, requesting each from one peer at a time.

A record's rank is (epoch, incarnation). An unknown member is one that peers mention but whose
record is missing here. A joining node asks the seed only for the records of its likely neighbors,
then spreads the remaining requests over those neighbors. This way a seed does not send its whole
table to every new node.
"""

from collections.abc import Callable, Sequence
from math import inf

import attrs

from plumtree_quic import structs
from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.messages.membership import RecordsRequest
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.proto.effects import Effect, Send
from plumtree_quic.proto.membership.context import SwimContext

# The maximum number of unanswered record requests per link. The rest are queued.
MAX_OUTSTANDING_REQUESTS = 64
REQUEST_TIMEOUT_S = 2.0
MAX_QUEUED = 10_000
# To spread the load, a joining node asks each neighbor for only this many records at a time.
MAX_SPECULATIVE_PER_LINK = 8
# Those requests are speculative and time out sooner: a neighbor may not have the record yet.
SPECULATIVE_TIMEOUT_S = 0.5
# The limit across all links. Replies that arrive together are verified in one event loop iteration,
# at about 1 ms per record (benchmarks/join.py).
SPECULATIVE_WINDOW = 40
# An unanswered request leaves the window after this long, so that distant neighbors, and those that
# lack the record, do not hold up the others.
WINDOW_HOLD_S = 0.2
# If this node still has no neighbor after this long, ask the peer that mentioned the member.
NEIGHBOR_WAIT_S = 2.0
# Keep diverting requests away from the seeds for this long after joining. In a mass join, a seed's
# table keeps growing during the push-pull.
SEED_OFFLOAD_S = 10.0
# How many stale records to refresh per push-pull. A record is stale if it is older than the
# member's latest state update.
MAX_STALE_BATCH = 32
MAX_STALE_RECORDS = 10_000

# The minimum rank requested. A queued request is dropped once this node has a record that new.
_Rank = tuple[float, float]
_ANY_RECORD: _Rank = (0, 0)
_ALWAYS_REQUEST: _Rank = (inf, inf)


@structs.define(eq=False)
class _Source:
    """The requests to one peer.

    Attributes:
        is_join_link: the link is used only for joining, and the peer is not a neighbor.
        queue: the keys to request, each with the rank needed.
        outstanding: the requested keys, each with its deadline.
        last_turn: orders the neighbors by how recently they got a speculative request.
    """

    peer: NodeId
    is_join_link: bool
    queue: dict[MemberKey, _Rank] = attrs.field(factory=dict)
    outstanding: dict[MemberKey, float] = attrs.field(factory=dict)
    last_turn: int = 0


class RecordFetcher:
    """Queues, sends and retries record requests.

    Args:
        pick_neighbors: given member keys, returns those likely to be this node's neighbors.

    Attributes:
        is_joining: the node has no member list yet, and fetches only likely neighbors' records.
    """

    def __init__(
        self, context: SwimContext, pick_neighbors: Callable[[Sequence[MemberKey]], list[MemberKey]]
    ) -> None:
        self._table = context.table
        self._timer = context.timer
        self._pick_neighbors = pick_neighbors
        self._sources: dict[NodeId, _Source] = {}
        # The deadline of the outstanding request for each key.
        self._in_flight: dict[MemberKey, float] = {}
        # Other peers to try if that request times out, each with the rank needed.
        self._fallbacks: dict[MemberKey, dict[NodeId, _Rank]] = {}
        self._stale: dict[MemberKey, None] = {}
        self.is_joining = False
        # Unknown members not yet requested, each with the peer that mentioned it.
        self._unknown: dict[MemberKey, NodeId] = {}
        self._neighbor_deadline = float("-inf")
        self._offload_until = float("-inf")
        # Unknown members requested from a neighbor that may not have them, each with the time at
        # which the request leaves the window.
        self._speculative_keys: dict[MemberKey, float] = {}
        self._window_opens_at = inf
        self._turn = 0

    # --- links ----------------------------------------------------------------------------------

    def link_up(self, peer: NodeId, now: float, *, join_only: bool) -> None:
        """Add `peer` as a source of records."""
        self._sources[peer] = _Source(peer, join_only)
        self._wake_for_new_neighbor(join_only, now)

    def set_join_only(self, peer: NodeId, join_only: bool, now: float) -> bool:
        """Set whether the link to `peer` is used only for joining. Return whether that changed."""
        source = self._sources.get(peer)
        if source is None or source.is_join_link == join_only:
            return False
        source.is_join_link = join_only
        self._wake_for_new_neighbor(join_only, now)
        return True

    def _wake_for_new_neighbor(self, join_only: bool, now: float) -> None:
        if self._unknown and not join_only:
            self._timer.set(now)

    def link_down(self, peer: NodeId, now: float) -> None:
        """Redirect this peer's outstanding requests to other peers."""
        source = self._sources.pop(peer)
        for key, deadline in source.outstanding.items():
            self._fail_over(source, key, deadline, now)
        if self.is_joining:
            # Other peers will not mention these members again, so keep track of them.
            for key in (*source.queue, *source.outstanding):
                if self._table.get(key) is None:
                    self._unknown.setdefault(key, peer)

    def dissemination_peers(self, *, include_join_links: bool) -> list[NodeId]:
        """Return the peers to send state updates to, optionally including join links."""
        sources = self._sources.values()
        return [source.peer for source in sources if include_join_links or not source.is_join_link]

    # --- joining ----------------------------------------------------------------------------------

    def start_join(self) -> None:
        """Start joining: for now, request only the records of likely neighbors."""
        self.is_joining = True

    def finish_join(self, now: float) -> None:
        """Finish joining: request the remaining records from neighbors as their links come up."""
        self.is_joining = False
        self._neighbor_deadline = self._timer.set(now + NEIGHBOR_WAIT_S)
        self._offload_until = now + SEED_OFFLOAD_S
        self._timer.set(now)

    def unknown_count(self) -> int:
        """Return the number of members that have been mentioned but have no record here."""
        # Count each member once, even if it is in several queues, and skip those whose record has
        # arrived. Overcounting would make a 16-member cluster look too large for a full mesh.
        keys = dict.fromkeys(self._unknown)
        for source in self._sources.values():
            keys |= dict.fromkeys((*source.queue, *source.outstanding))
        return sum(self._table.record_of(key) is None for key in keys)

    def should_offload(self, peer: NodeId, now: float) -> bool:
        """Whether records of unknown members should be requested from peers other than `peer`."""
        is_seed = self._sources[peer].is_join_link and now < self._offload_until
        return self.is_joining or is_seed

    def on_unknown_member(self, peer: NodeId, key: MemberKey, now: float, *, offload: bool) -> None:
        """Fetch an unknown member's record from `peer`. If `offload`, ask another peer later."""
        if not offload and key not in self._unknown:
            self.request(peer, key, now)
        elif len(self._unknown) < MAX_QUEUED and key not in self._in_flight:
            self._unknown.setdefault(key, peer)

    def fetch_neighbor_records(self, peer: NodeId, now: float) -> None:
        """Request from `peer` the records of unknown members that are likely neighbors."""
        if self._unknown:
            for key in self._pick_neighbors([*self._unknown, *self._in_flight]):
                if self._unknown.pop(key, None) is not None:
                    self.request(peer, key, now)
            self._timer.set(now)

    # --- requests ---------------------------------------------------------------------------------

    def request(
        self, peer: NodeId, key: MemberKey, now: float, rank: _Rank = _ALWAYS_REQUEST
    ) -> bool:
        """Queue a request to `peer` for a record and its updates, to be sent by `flush`.

        The request is dropped if a record with at least `rank` arrives first. Return False if the
        link is gone or its queue is full.
        """
        source = self._sources.get(peer)
        if source is None:
            return False
        if key not in source.outstanding:
            if len(source.queue) >= MAX_QUEUED:
                return False
            source.queue[key] = _ANY_RECORD if self._table.get(key) is None else rank
            self._timer.set(now)
        return True

    def request_from_known_holder(self, peer: NodeId, key: MemberKey, now: float) -> bool:
        """Like `request`, for a peer known to have the record. Overrides a speculative request."""
        if key in self._speculative_keys:
            del self._speculative_keys[key]
            self._in_flight.pop(key, None)
        return self.request(peer, key, now)

    def has_pending(self, peer: NodeId) -> bool:
        """Whether any request to `peer` is queued or outstanding.

        While joining, requests to the other seeds count too. They are for the likely neighbors,
        without which the node would dial whichever members it learns of first.
        """
        if self.is_joining and any(each.outstanding for each in self._sources.values()):
            return True
        source = self._sources[peer]
        return bool(source.queue or source.outstanding)

    @property
    def has_any_pending(self) -> bool:
        """Whether any record has yet to be fetched."""
        return bool(self._unknown) or any(map(self.has_pending, self._sources))

    # --- replies ----------------------------------------------------------------------------------

    def on_reply(self, peer: NodeId, key: MemberKey, now: float) -> None:
        """Handle a record sent by `peer`."""
        if self._sources[peer].outstanding.pop(key, None) is not None:
            self._in_flight.pop(key, None)
            # A slot is free for the next request.
            self._timer.set(now)

    def on_record(self, key: MemberKey, now: float) -> None:
        """Handle the arrival of a record from any source."""
        self._unknown.pop(key, None)
        self._speculative_keys.pop(key, None)
        if key in self._fallbacks:
            # The fallback peers may have a newer record.
            self._try_fallbacks(key, now)

    # --- stale records ----------------------------------------------------------------------------

    def mark_stale(self, key: MemberKey) -> None:
        """Mark a member's record as older than its latest update."""
        self._stale[key] = None
        if len(self._stale) > MAX_STALE_RECORDS:
            del self._stale[next(iter(self._stale))]

    def clear_stale(self, key: MemberKey) -> None:
        """Mark a member's record as no longer needing a refresh."""
        self._stale.pop(key, None)

    def fetch_stale(self, peer: NodeId, now: float) -> None:
        """Request a batch of stale records from `peer`."""
        for key in list(self._stale)[:MAX_STALE_BATCH]:
            member = self._table.get(key)
            if (
                member
                and member.record.rank != member.rank
                and member.state is not MemberState.LEFT
            ):
                self.request(peer, key, now)
            else:
                del self._stale[key]

    # --- deadlines ------------------------------------------------------------------------------

    def flush(self, now: float) -> list[Effect]:
        """Expire overdue requests, and send as many queued ones as the limits allow."""
        effects: list[Effect] = []
        if self._unknown and not self.is_joining:
            effects += self._distribute_unknown(now)
        for source in self._sources.values():
            if source.outstanding:
                for key, deadline in list(source.outstanding.items()):
                    if deadline <= now:
                        del source.outstanding[key]
                        self._fail_over(source, key, deadline, now)
        for source in self._sources.values():
            if source.queue:
                effects += self._flush_source(source, now)
        return effects

    def on_stall(self, seconds: float, now: float) -> None:
        """Extend the requests by a local stall, during which they may not even have been sent."""
        for deadlines in (self._in_flight, *(each.outstanding for each in self._sources.values())):
            for key in deadlines:
                deadlines[key] += seconds
        self._speculative_keys = dict.fromkeys(self._speculative_keys, now + WINDOW_HOLD_S)

    def deadlines(self) -> list[float]:
        """Return the times at which `flush` has work to do."""
        sources = self._sources.values()
        deadlines = [min(source.outstanding.values()) for source in sources if source.outstanding]
        if self._unknown and not self.is_joining:
            deadlines += [self._neighbor_deadline, self._window_opens_at]
        return deadlines

    def _flush_source(self, source: _Source, now: float) -> list[Effect]:
        keys: list[MemberKey] = []
        while source.queue and len(source.outstanding) < MAX_OUTSTANDING_REQUESTS:
            key, rank = next(iter(source.queue.items()))
            del source.queue[key]
            record = self._table.record_of(key)
            if record is not None and record.rank >= rank:
                # Another peer already supplied it.
                continue
            if self._in_flight.get(key, now) > now:
                # Already requested from another peer. Keep this peer as a fallback.
                self._fallbacks.setdefault(key, {})[source.peer] = rank
                continue
            source.outstanding[key] = self._in_flight[key] = now + REQUEST_TIMEOUT_S
            keys.append(key)
        return [Send(source.peer, RecordsRequest(tuple(keys)))] if keys else []

    def _fail_over(self, source: _Source, key: MemberKey, deadline: float, now: float) -> None:
        """Fail over after the request with this `deadline` timed out or lost its link."""
        if self._in_flight.get(key, deadline) != deadline:
            return  # It has already been retried.
        has_fallback = any(peer in self._sources for peer in self._fallbacks.get(key, ()))
        if key in self._speculative_keys and not has_fallback:
            # The seed that listed this member is no longer linked. Without one more attempt, the
            # node would consider its member list complete.
            neighbors = self._neighbors()
            if others := [each for each in neighbors if each is not source] or neighbors:
                self._fallbacks[key] = {others[key[0] % len(others)].peer: _ANY_RECORD}
        self._try_fallbacks(key, now)

    def _neighbors(self) -> list[_Source]:
        return [source for source in self._sources.values() if not source.is_join_link]

    def _try_fallbacks(self, key: MemberKey, now: float) -> None:
        """Queue the request for the fallback peers, preferring neighbors over seeds."""
        self._in_flight.pop(key, None)
        self._speculative_keys.pop(key, None)
        fallbacks = [
            (self._sources[peer], rank)
            for peer, rank in self._fallbacks.pop(key, {}).items()
            if peer in self._sources
        ]
        neighbors = [item for item in fallbacks if not item[0].is_join_link]
        for source, rank in neighbors or fallbacks:
            source.queue[key] = rank
            self._timer.set(now)

    def _distribute_unknown(self, now: float) -> list[Effect]:
        """Spread the requests for members discovered during the join across the neighbors."""
        effects: list[Effect] = []
        neighbors = self._neighbors()
        window = [until for until in self._speculative_keys.values() if until > now]
        for source in sorted(neighbors, key=lambda neighbor: neighbor.last_turn):
            keys: list[MemberKey] = []
            while (
                self._unknown
                and len(source.outstanding) < MAX_SPECULATIVE_PER_LINK
                and len(window) < SPECULATIVE_WINDOW
            ):
                key, mentioned_by = self._unknown.popitem()
                if self._table.get(key) is None and self._in_flight.get(key, now) <= now:
                    deadline = self._timer.set(now + SPECULATIVE_TIMEOUT_S)
                    source.outstanding[key] = self._in_flight[key] = deadline
                    self._speculative_keys[key] = now + WINDOW_HOLD_S
                    window.append(now + WINDOW_HOLD_S)
                    self._fallbacks.setdefault(key, {})[mentioned_by] = _ANY_RECORD
                    keys.append(key)
            if keys:
                self._turn += 1
                source.last_turn = self._turn
                effects.append(Send(source.peer, RecordsRequest(tuple(keys))))
        self._window_opens_at = inf
        if self._unknown and len(window) >= SPECULATIVE_WINDOW:
            self._window_opens_at = self._timer.set(min(window))
        if self._unknown and now >= self._neighbor_deadline:
            self._neighbor_deadline = self._timer.set(now + NEIGHBOR_WAIT_S)
            if not neighbors:
                for key, peer in list(self._unknown.items()):
                    if peer in self._sources:
                        del self._unknown[key]
                        self.request(peer, key, now)
        return effects
