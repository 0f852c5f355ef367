"""Keeps a node, its message store and its application in step. No I/O.

A bundle must be safe in the store before the application gets it, and a broadcast before it counts
as accepted. Other nodes can fetch what is safe, as fast as their links have room. The driver passes
the effects that concern the store. Without a store, the application gets every bundle at once.
"""

import asyncio
from collections import deque
from collections.abc import Callable

import attrs

from plumtree_quic.driver.auth.keys import Keys
from plumtree_quic.driver.auth.penalties import Offences
from plumtree_quic.driver.clocks import Loop
from plumtree_quic.errors import NodeClosed, WireError
from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages import Bundle, GraftRefused, Lane, Range, RefusedReason, Repair
from plumtree_quic.net.interface import EndpointFace
from plumtree_quic.proto.broadcast.plumtree import Plumtree
from plumtree_quic.proto.effects import Deliver, FloorMoved, Forgotten, Greeted, Serve, Skipped
from plumtree_quic.store.contract import Committed, Kept, MessageStore, Page, Recovered, StreamKey

LEDGER_EFFECTS = (Skipped, FloorMoved, Greeted, Forgotten, Serve)
"""Effects that only the ledger handles."""

# When this much waits for the disk, the node holds back its links. A guess: what a fast link brings
# in a second.
WAITING_BYTES_MAX = 8 << 20
# The most that is read at once for one link, and the backlog of its sync lane at which reading
# stops.
PAGE_BYTES = 64 << 10
# The most unserved ranges of one link. A peer requests 64 in a frame, and has one or two frames on
# their way.
SERVING_RANGES_MAX = 256
HOP_MAX = 255
# A store is asked to drop old bundles so many times in its retention time, but once a second at
# most.
EXPIRIES = 20
EXPIRE_EVERY_S_MIN = 1.0


@attrs.define
class LedgerCounters:
    """Counts since the start of the node.

    ranges_unserved: requests of links that had too many others, or that ended.
    repairs_from_store: bundles.
    """

    ranges_unserved: int = 0
    repairs_from_store: int = 0


@attrs.define(eq=False)
class _Serving:
    """The requests of one link. reading: the store has not answered yet."""

    ranges: deque[tuple[StreamKey, Range]] = attrs.field(factory=deque)
    reading: bool = False


@attrs.define(eq=False)
class Ledger:
    """What one node has seen, stored and handed over.

    Args:
        store: the open store, or None.
        keys: the node's identity, and the certificates that the store keeps beside bundles.
        broadcasts: returns the broadcast half of the core, which a new epoch replaces.
        endpoint: has the links on which other nodes ask for messages.
        loop: the event loop.
        wall_ms: the wall clock in milliseconds since 1970.
        deliver: passes a bundle to the application. Raises WireError if it is malformed.
        offences: told who sent such a bundle.
    """

    _store: MessageStore | None
    _keys: Keys
    _broadcasts: Callable[[], Plumtree]
    _endpoint: EndpointFace
    _loop: Loop
    _wall_ms: Callable[[], int]
    _deliver: Callable[[Kept], None]
    _offences: Offences
    counters: LedgerCounters = attrs.field(factory=LedgerCounters)
    _expire_at: float = 0.0
    _through: int = 0
    # Functions to call once a ticket is safe, in the order of the tickets.
    _after: deque[tuple[int, Callable[[], None]]] = attrs.field(factory=deque)
    # The futures of `when_safe` that are not complete yet.
    _unsafe: dict[asyncio.Future[None], None] = attrs.field(factory=dict)
    # The bundles of each stream that are not safe yet.
    _pending: dict[StreamKey, Intervals] = attrs.field(factory=dict)
    _serving: dict[NodeId, _Serving] = attrs.field(factory=dict)

    @property
    def _is_durable(self) -> bool:
        return self._store is not None and self._store.durable

    # --- at the start ---------------------------------------------------------------------------

    def attach(self, recovered: Recovered, on_commit: Callable[[Committed], None]) -> None:
        """Begin, with what an earlier start has left. `on_commit` must call `committed`."""
        for key_id, chain in recovered.chains.items():
            if not self._keys.verifier.offer(chain, self._loop.time()):
                self._keys.retired_chains[key_id] = chain
        if self._store is not None:
            self._store.attach(self._loop.call_soon_threadsafe, on_commit)
        self.recover(recovered)

    def recover(self, recovered: Recovered) -> None:
        """Pass to a new core what an earlier start has left in the store."""
        broadcasts = self._broadcasts()
        # The oldest epochs first, because they are forgotten in this order, too.
        for stream in sorted(recovered.streams, key=lambda each: each.key[1]):
            for effect in broadcasts.streams.recover(
                stream.key, stream.seen, stream.floor, stream.held
            ):
                self.note(effect)  # type: ignore[arg-type]
        if recovered.joined:
            broadcasts.arrival.returned()

    # --- what comes in --------------------------------------------------------------------------

    def delivered(self, effect: Deliver, origin: NodeId) -> None:
        """Pass a bundle to the application once it is safe."""
        bundle, hop, link = effect.bundle, effect.hop, effect.peer
        if self._store is None:
            self.hand_over(Kept(0, bundle, hop, origin, link=link))
        else:
            self._put(self._store, bundle, origin, hop, history=effect.history, link=link)

    def broadcast(self, bundle: Bundle, accepted: Callable[[], None]) -> None:
        """Store a bundle of this node, and call `accepted` once it is safe."""
        me = self._keys.node_id
        if self._store is None:
            accepted()
            self.hand_over(Kept(0, bundle, 0, me))
        else:
            self.after(self._put(self._store, bundle, me, 0, history=False), accepted)

    def _put(
        self,
        store: MessageStore,
        bundle: Bundle,
        origin: NodeId,
        hop: int,
        *,
        history: bool,
        link: NodeId | None = None,
    ) -> int:
        chain = self._keys.verifier.chain(bundle.key_id) or ()
        ticket, at = store.put(bundle, origin, hop, self._wall_ms(), chain=chain, history=history)
        key = (bundle.origin, bundle.epoch)
        self._pending.setdefault(key, Intervals()).add(bundle.first, bundle.last)
        self.after(ticket, lambda: self._on_safe(Kept(at, bundle, hop, origin, history, link)))
        return ticket

    def _on_safe(self, kept: Kept) -> None:
        bundle = kept.bundle
        key = (bundle.origin, bundle.epoch)
        pending = self._pending[key]
        pending.remove(bundle.first, bundle.last)
        if not pending:
            del self._pending[key]
        self._broadcasts().streams.stored(key, bundle.first, bundle.last)
        self.hand_over(kept)

    def note(self, effect: Skipped | FloorMoved | Greeted | Forgotten | Serve) -> None:
        """Store or look up what an effect of the core asks for."""
        store = self._store
        if store is None:
            return
        match effect:
            case Skipped(origin, epoch, first, last):
                store.see((origin, epoch), first, last)
            case FloorMoved(origin, epoch, floor):
                store.set_floor((origin, epoch), floor)
            case Greeted():
                store.mark_joined()
            case Forgotten(origin, epoch):
                store.forget((origin, epoch))
            case Serve():
                self._on_serve(effect)

    def hand_over(self, kept: Kept) -> None:
        """Pass a bundle to the application. It is safe, or need not be."""
        try:
            self._deliver(kept)
        except WireError as error:
            self._offences.malformed(kept.bundle.origin, str(error), self._loop.time())

    # --- what is safe ---------------------------------------------------------------------------

    def after(self, ticket: int, then: Callable[[], None]) -> None:
        """Call `then` once `ticket` is safe, or now if it is."""
        if not self._is_durable or ticket <= self._through:
            then()
        else:
            self._after.append((ticket, then))

    def when_safe(self, ticket: int) -> asyncio.Future[None]:
        """Return a future that completes when the store has written everything up to `ticket`."""
        safe: asyncio.Future[None] = self._loop.create_future()

        def done() -> None:
            self._unsafe.pop(safe, None)
            if not safe.done():
                safe.set_result(None)

        self._unsafe[safe] = None
        self.after(ticket, done)
        return safe

    def give_up(self) -> None:
        """Fail all futures of `when_safe`: the store is closed."""
        for safe in self._unsafe:
            if not safe.done():
                safe.set_exception(
                    NodeClosed("the node was shut down before that was in its store")
                )
                # Most callers that acknowledge do not await the future.
                safe.exception()
        self._unsafe.clear()

    def committed(self, commit: Committed) -> None:
        """Note what the store has written and deleted."""
        self._through = max(self._through, commit.through)
        while self.has_due:
            self._after.popleft()[1]()
        broadcasts = self._broadcasts()
        for key, (first, last) in commit.evicted:
            broadcasts.streams.evicted(key, first, last)

    @property
    def has_due(self) -> bool:
        """Whether functions of `after` are due. Some remain if `committed` has raised."""
        return bool(self._after) and self._after[0][0] <= self._through

    @property
    def is_full(self) -> bool:
        """Whether so much waits for the disk that the node must accept no more."""
        return self._store is not None and self._store.waiting_bytes > WAITING_BYTES_MAX

    def is_pending(self, key: StreamKey, run: Range | None = None) -> bool:
        """Whether any of this run of (origin, epoch), or of all of it, is not safe yet."""
        pending = self._pending.get(key)
        return pending is not None and (run is None or pending.overlaps(*run))

    @property
    def last_waiting(self) -> int:
        """The newest ticket that is not safe yet; 0 if all are."""
        return self._after[-1][0] if self._after else 0

    def is_safe(self, ticket: int) -> bool:
        """Whether nothing waits for this ticket, or for an older one."""
        return not self._after or self._after[0][0] > ticket

    # --- what was handed over -------------------------------------------------------------------

    def seen_through(self, origin: MemberKey, epoch: int, seq: int) -> int:
        """Return the last number of the run from `seq` on that was seen and handed to readers."""
        if self.is_pending((origin, epoch)):
            return seq - 1
        return self._broadcasts().streams.seen_through(origin, epoch, seq)

    # --- what others ask for --------------------------------------------------------------------

    def _on_serve(self, effect: Serve) -> None:
        serving = self._serving.setdefault(effect.peer, _Serving())
        key = (effect.origin, effect.epoch)
        for run in effect.ranges:
            if len(serving.ranges) >= SERVING_RANGES_MAX:
                self.counters.ranges_unserved += 1
                self._refuse(effect.peer, key, run, RefusedReason.BUSY)
            elif (key, run) not in serving.ranges:
                # The peer repeated its request before the first answer left. One answer is enough.
                serving.ranges.append((key, run))
        self._serve(effect.peer, serving)

    def _refuse(self, peer: NodeId, key: StreamKey, run: Range, reason: RefusedReason) -> None:
        self._answer(peer, GraftRefused(*key, (run,), reason))

    def _answer(self, peer: NodeId, message: Repair | GraftRefused) -> None:
        link = self._endpoint.link(peer)
        if link is not None:
            link.send(message)

    def link_down(self, peer: NodeId) -> None:
        """Drop the requests of a link that has ended. Its peer will request again."""
        serving = self._serving.pop(peer, None)
        if serving is not None:
            self.counters.ranges_unserved += len(serving.ranges)

    def advance(self, now: float) -> None:
        """Read on for links that may have room again, and let the store drop old bundles."""
        store = self._store
        if store is None:
            return
        for peer, serving in tuple(self._serving.items()):
            self._serve(peer, serving)
        if now >= self._expire_at:
            store.expire(self._wall_ms())
            self._expire_at = now + max(EXPIRE_EVERY_S_MIN, store.retention_s / EXPIRIES)

    def _serve(self, peer: NodeId, serving: _Serving) -> None:
        assert self._store is not None
        while serving.ranges and not serving.reading:
            link = self._endpoint.link(peer)
            # A full link is asked for its room, so that it reports when it has some again.
            if link is None or link.room(Lane.SYNC) <= 0 or link.backlog(Lane.SYNC) > PAGE_BYTES:
                return
            key, (first, last) = serving.ranges[0]
            serving.reading = True
            self._store.read(
                key, first, last, PAGE_BYTES, lambda page: self._on_page(peer, serving, page)
            )
        if not serving.ranges and self._serving.get(peer) is serving:
            del self._serving[peer]

    def _on_page(self, peer: NodeId, serving: _Serving, page: Page) -> None:
        serving.reading = False
        if self._serving.get(peer) is not serving or not serving.ranges:
            return
        key, (first, last) = serving.ranges[0]
        if page.more and not page.kept:
            # The disk fails at the moment, and reports that itself.
            serving.ranges.popleft()
            self._refuse(peer, key, (first, last), RefusedReason.BUSY)
        for kept in page.kept:
            bundle = kept.bundle
            if bundle.first > first:
                # These messages were deleted after their announcement.
                self._refuse(peer, key, (first, bundle.first - 1), RefusedReason.GONE)
            first = bundle.last + 1
            self.counters.repairs_from_store += 1
            self._answer(peer, Repair(min(kept.hop + 1, HOP_MAX), bundle))
        if page.more and page.kept:
            serving.ranges[0] = (key, (first, last))
        elif not page.more:
            serving.ranges.popleft()
            if first <= last:
                self._refuse(peer, key, (first, last), RefusedReason.GONE)
        if self._is_durable:
            # The store has called this function, and not `_serve`.
            self._serve(peer, serving)

    def stats(self) -> dict[str, int]:
        """Return the counters of store and ledger by name; none without a store."""
        if self._store is None:
            return {}
        return {**self._store.stats(), **attrs.asdict(self.counters)}
