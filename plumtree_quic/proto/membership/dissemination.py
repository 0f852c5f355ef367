"""Dissemination of SWIM state updates, by flooding and by piggybacking on probes.

Each update is sent once on the control stream of every link, but never back to a peer that sent it.
It is also piggybacked on a limited number of probes (SWIM, section 4.1), which are datagrams and so
bypass congested streams.

An update spreads faster than the matching record. A node that has fetched a changed record
therefore tells its neighbors that they can now fetch it too. This "offer" is a Records frame that
contains the update but no record.
"""

import math
from collections.abc import Callable, Iterable

from plumtree_quic import structs
from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.messages.membership import Records, StateUpdates
from plumtree_quic.messages.signed import MemberState, StateUpdate
from plumtree_quic.proto.effects import Effect, Send
from plumtree_quic.proto.membership.context import SwimContext

# Updates are batched at this interval, except for urgent ones and the first after an idle period.
# If half of 1,000 members fail, each survivor relays 2,000 SUSPECT votes within a second or two.
# The value is not tuned. Even summed over all hops, it is small compared to a suspicion timeout.
FLUSH_INTERVAL_S = 0.05
# The maximum total size of the updates in one frame. It fits the control stream's frame limit.
MAX_BATCH_BYTES = 30_000

# What remains of a 1,100-byte probe after the type, nonce and array header.
MAX_PIGGYBACK_BYTES = 1_080
MAX_UPDATES_PER_PROBE = 32
# The msgpack overhead of each update in an array.
ITEM_OVERHEAD_BYTES = 3
# The lambda in SWIM's lambda * log(n). Papers commonly use 3; memberlist's RetransmitMult is 4.
RETRANSMIT_MULT = 3
MAX_PIGGYBACK_ENTRIES = 256

_UpdateId = tuple[MemberKey, int, int, MemberState, MemberKey]


class Disseminator:
    """Queues state updates for this node's neighbors."""

    def __init__(self, context: SwimContext) -> None:
        self._table = context.table
        self._counters = context.counters
        self._timer = context.timer
        # Unsent updates, each with the peers it was received from.
        self._pending: dict[_UpdateId, tuple[StateUpdate, dict[NodeId, None]]] = {}
        self._offers: dict[MemberKey, StateUpdate] = {}
        self._is_urgent = False
        self._next_flush_at = float("-inf")
        self._piggyback = Piggyback()

    def absorb_duplicate(self, update: StateUpdate, peer: NodeId) -> bool:
        """If `update` is already queued, exclude `peer` from its recipients and return True."""
        pending = self._pending.get(_update_id(update))
        if pending is None:
            return False
        pending[1][peer] = None
        return True

    def add(
        self, update: StateUpdate, source: NodeId | None, now: float, *, urgent: bool = False
    ) -> None:
        """Queue `update` for every peer except `source`, and for piggybacking.

        An `urgent` update, such as a refutation, is sent without waiting for the flush interval.
        """
        self._is_urgent = self._is_urgent or urgent
        _, sources = self._pending.setdefault(_update_id(update), (update, {}))
        if source is not None:
            sources[source] = None
        self._piggyback.add(update)
        self._timer.set(now if urgent else max(now, self._next_flush_at))

    def offer_record(self, update: StateUpdate, now: float) -> None:
        """Tell the neighbors that this node has a changed record for the update's target."""
        self._offers[update.target] = update
        self._timer.set(max(now, self._next_flush_at))

    def send(self, peers: Callable[[], Iterable[NodeId]], now: float) -> list[Effect]:
        """Send the queued updates to `peers` if they are due, in as few frames as possible."""
        if not (self._pending or self._offers):
            return []
        if not self._is_urgent and now < self._next_flush_at:
            return []
        self._is_urgent = False
        self._next_flush_at = now + FLUSH_INTERVAL_S
        pending = list(self._pending.values())
        self._pending.clear()
        offers = _paginate(self._offers.values())
        self._offers.clear()
        effects: list[Effect] = []
        for peer in peers():
            updates = [update for update, sources in pending if peer not in sources]
            self._counters.facts_relayed += len(updates)
            effects += update_frames(peer, updates)
            effects += [Send(peer, Records((), page)) for page in offers]
        return effects

    def piggyback(self, receiver: MemberKey) -> tuple[StateUpdate, ...]:
        """Return the updates to piggyback on one probe to `receiver`."""
        return self._piggyback.select(self._table.alive_count(), receiver)

    def deadlines(self) -> list[float]:
        """Return the times at which `send` has work to do."""
        return [self._next_flush_at] if self._pending or self._offers else []


def _update_id(update: StateUpdate) -> _UpdateId:
    return (update.target, update.epoch, update.incarnation, update.state, update.signer)


def update_frames(peer: NodeId, updates: Iterable[StateUpdate]) -> list[Effect]:
    """Return the effects that send `updates` to `peer`, in as few frames as possible."""
    return [Send(peer, StateUpdates(page)) for page in _paginate(updates)]


def _paginate(updates: Iterable[StateUpdate]) -> list[tuple[StateUpdate, ...]]:
    pages: list[list[StateUpdate]] = []
    remaining_bytes = 0
    for update in updates:
        size = len(update.raw) + ITEM_OVERHEAD_BYTES
        if not pages or size > remaining_bytes:
            pages.append([])
            remaining_bytes = MAX_BATCH_BYTES
        pages[-1].append(update)
        remaining_bytes -= size
    return [tuple(page) for page in pages]


def retransmit_limit(member_count: int) -> int:
    """Return how many times to piggyback an update: 3 * ceil(log2(member_count + 1))."""
    return RETRANSMIT_MULT * math.ceil(math.log2(member_count + 1))


@structs.define
class _PiggybackEntry:
    update: StateUpdate
    transmits: int = 0


class Piggyback:
    """The piggyback buffer, which holds the latest update per (target, signer)."""

    def __init__(self) -> None:
        self._entries: dict[tuple[MemberKey, MemberKey], _PiggybackEntry] = {}
        # Signers indexed by target, so that `add` need not scan the buffer. A mass join produces
        # thousands of updates.
        self._signers: dict[MemberKey, dict[MemberKey, None]] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def add(self, update: StateUpdate) -> None:
        """Add `update`, evicting the oldest one if the buffer is full."""
        target = update.target
        signer = update.signer
        if signer == target:
            # A member's own update supersedes earlier SUSPECT votes against it.
            for earlier_signer in self._signers.pop(target, ()):
                del self._entries[target, earlier_signer]
            if update.state is MemberState.ALIVE and update.incarnation == 0:
                # A join takes effect only with the member's record, which needs the streams anyway.
                return
        else:
            self._entries.pop((target, signer), None)
            # Sent late, the suspect's own update would revive it on a node that joins meanwhile.
            if (target, target) in self._entries:
                self._drop(target, target)
        self._entries[target, signer] = _PiggybackEntry(update)
        self._signers.setdefault(target, {})[signer] = None
        while len(self._entries) > MAX_PIGGYBACK_ENTRIES:
            self._drop(*next(iter(self._entries)))

    def _drop(self, target: MemberKey, signer: MemberKey) -> None:
        del self._entries[target, signer]
        signers = self._signers[target]
        del signers[signer]
        if not signers:
            del self._signers[target]

    def select(self, member_count: int, receiver: MemberKey) -> tuple[StateUpdate, ...]:
        """Select the updates for one probe to `receiver`.

        Updates about `receiver` come first, since no other node can refute them. The rest are
        ordered by fewest transmissions, then newest first.
        """
        if not self._entries:
            return ()
        max_transmits = retransmit_limit(member_count)
        ranked_entries = sorted(
            enumerate(self._entries.values()),
            key=lambda item: (item[1].update.target != receiver, item[1].transmits, -item[0]),
        )
        updates: list[StateUpdate] = []
        remaining_bytes = MAX_PIGGYBACK_BYTES
        for _, entry in ranked_entries:
            size = len(entry.update.raw) + ITEM_OVERHEAD_BYTES
            if size > remaining_bytes:
                continue
            remaining_bytes -= size
            entry.transmits += 1
            updates.append(entry.update)
            if entry.transmits >= max_transmits:
                self._drop(entry.update.target, entry.update.signer)
            if len(updates) >= MAX_UPDATES_PER_PROBE:
                break
        return tuple(updates)
