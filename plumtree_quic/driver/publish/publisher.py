"""Numbers a node's own messages, and decides when they leave and how many share a bundle."""

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Collection, Sequence
from functools import partial

import attrs

from plumtree_quic import wire
from plumtree_quic.concurrency.waiters import Waiters
from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.driver.auth.signing import Author
from plumtree_quic.driver.clocks import Loop
from plumtree_quic.driver.counters import Counters
from plumtree_quic.driver.publish.backpressure import BLOCKED_S, Pressure
from plumtree_quic.driver.publish.batch import Outbox, check_message
from plumtree_quic.driver.publish.pacing import Pace
from plumtree_quic.messages import Bundle, Compression, Lane, chunk_span
from plumtree_quic.net.interface import EndpointFace, LinkFace
from plumtree_quic.observe.measures import Measures
from plumtree_quic.observe.publish_stall import Bottleneck, Stall
from plumtree_quic.proto.flow.controller import Flow

# A message that is too large for one bundle is cut into pieces of at most this size. Smaller pieces
# would delay small messages less, and cost more: each piece has a signature.
CHUNK_BYTES = 32_768
# A node's first bundle reaches every link, and the answers to it form the node's tree. It holds one
# message, and the next bundle waits for those answers: four round trips, within these bounds. Both
# are guesses, measured on 16 busy processes.
FORMING_S = (0.05, BLOCKED_S)
FORMING_ROUND_TRIPS = 4

# A message of this process: (restarts with a new epoch, sequence number).
_Place = tuple[int, int]


@attrs.define(eq=False)
class _Large:
    """A large message that is being sent piece by piece. Its pieces have the numbers first ..
    first + count - 1.

    trace, headers: packed, or nothing. at: the index of the next piece. unsafe: how many pieces are
    not in the store yet. done: set when that is none.
    """

    topic: str
    payload: bytes
    first: int
    count: int
    unsafe: int
    done: asyncio.Future[bool]
    trace: bytes
    headers: bytes = attrs.field(repr=False)
    at: int = 0


@attrs.define(eq=False, slots=False)
class Publisher:
    """Publishes for one node.

    Args:
        config: how long messages wait for others, and what one bundle may hold.
        author: writes and signs the bundles.
        flow: knows whether the members keep up with the node.
        pressure: knows whether links have room.
        endpoint: has the links.
        loop: the event loop.
        publish: sends a bundle, and calls the function beside it once the store has the bundle.
        ask_for_turn: makes the driver call `advance` soon.
        counters, measures: count what is published.

    Attributes:
        stall: how long broadcasts have waited without success.
    """

    _config: PlumtreeConfig
    _author: Author
    flow: Flow
    _pressure: Pressure
    _endpoint: EndpointFace
    _loop: Loop
    _publish: Callable[[Bundle, Callable[[], None], float], None]
    _ask_for_turn: Callable[[], None]
    _counters: Counters
    _measures: Measures
    stall: Stall = attrs.field(factory=Stall)
    _outbox: Outbox = attrs.field(init=False)
    _next_seq: int = 1
    # Whether the first bundle has left, and until when the next one waits for its answers.
    _formed: bool = False
    _forming_until: float = 0.0
    # One large message at a time, so that for receivers its numbers are one gap.
    _large: _Large | None = None
    # Large messages of which the store lacks pieces, also if all of them have left.
    _unsafe_large: set[_Large] = attrs.field(factory=set)
    _pace: Pace = attrs.field(factory=lambda: Pace(BLOCKED_S))
    # How much of each link's bulk lane must be acknowledged until the last burst has arrived.
    _underway: dict[LinkFace, int] = attrs.field(factory=dict)
    # The store has the messages up to this place; calls that wait for a later one.
    _restarts: int = 0
    _safe: _Place = (0, 0)
    _safe_waiters: deque[tuple[_Place, asyncio.Future[None]]] = attrs.field(factory=deque)
    _room_waiters: Waiters = attrs.field(factory=Waiters)
    _large_waiters: Waiters = attrs.field(factory=Waiters)
    _closed: bool = False

    def __attrs_post_init__(self) -> None:
        self._outbox = Outbox(self._config, self._loop.time, self.flush)

    def skip_forming(self) -> None:
        """Never wait for answers to the first bundle. Only for links that take no time."""
        self._formed = True

    def restart(self, flow: Flow) -> None:
        """Number messages from 1 again, for a new epoch. Call `flush` under the old one first."""
        self.flow, self._next_seq = flow, 1
        self._restarts += 1
        if (large := self._large) is not None:
            # The pieces of the old epoch are of no use, so send all of them again.
            large.unsafe += large.at
            large.first, large.at = 1, 0
            self._next_seq += large.count

    # --- small messages -------------------------------------------------------------------------

    @property
    def has_room(self) -> bool:
        """Whether the node's disk, the members and the links take another small message."""
        # Asked for each message: as `_must_wait` and `_is_forming`, in fewer calls.
        pressure = self._pressure
        return (
            not pressure.is_disk_full
            and self.flow.has_room(more=self._outbox.size)
            and not (self._forming_until and self._is_forming())
            and pressure.has_room(Lane.GOSSIP)
        )

    @property
    def _must_wait(self) -> bool:
        """Whether the disk is behind, or members lack too much of what was sent."""
        return self._pressure.is_disk_full or not self.flow.has_room(more=self._outbox.size)

    def _is_forming(self) -> bool:
        if self._loop.time() < self._forming_until:
            return True
        self._forming_until = 0.0
        return False

    async def wait_for_room(self) -> None:
        """Wait until `has_room`.

        Disk and members may take any time. A full link takes until it has room, or until bundles
        are announced there instead. While most links are congested, the wait ends after BLOCKED_S.
        """
        deadline = self._loop.time() + BLOCKED_S
        while not self._closed and not self.has_room:
            remaining = deadline - self._loop.time()
            if remaining <= 0 and not (self._must_wait or self._pressure.is_blocked(Lane.GOSSIP)):
                return
            await self._room_waiters.wait(remaining if remaining > 0 else BLOCKED_S)

    def accept(
        self, topic: str, payloads: Sequence[bytes], trace: bytes = b"", headers: bytes = b""
    ) -> tuple[int, int, bool]:
        """Number the first of these messages, and those after it that fit the same bundle.

        Returns the last number, how many were taken, and whether they filled the bundle.

        trace: their trace context, packed by `wire.pack_trace`, if they have one. headers: their
            headers, packed by `wire.pack_headers`.

        Raises:
            ConfigError, MessageTooLarge: no other node could decode it; nothing was numbered.
        """
        outbox, taken = self._outbox, 1
        full = outbox.add(topic, payloads[0], trace, headers)
        # The first bundle forms the tree, and holds one message.
        is_first = not self._formed and bool(self._endpoint.links())
        if len(payloads) > 1 and not full and not is_first:
            taken += outbox.add_more(payloads[1:], trace)
            full = taken < len(payloads) or outbox.is_full
        self._counters.messages_accepted += taken
        waiting = len(outbox)
        seq = self._next_seq + waiting - 1
        if full or is_first:
            self.flush()
            self._ask_for_turn()
        elif waiting == taken:
            # The turn sees when the bundle is due. Later messages change nothing about that.
            self._ask_for_turn()
        return seq, taken, full

    def flush(self) -> None:
        """Send the messages that wait for others to share their bundle."""
        if not self._outbox:
            return
        messages, traces, headers = self._outbox.contents()
        for size, times in Counter([len(payload) for _, payload in messages]).items():
            self._measures.message_size.observe(size, times)
        bundle = self._author.bundle(self._next_seq, messages, traces, headers)
        self._outbox.clear()
        self._next_seq += len(messages)
        self._send(bundle, partial(self._on_safe, (self._restarts, bundle.last)))

    def _send(self, bundle: Bundle, is_safe: Callable[[], None]) -> None:
        counters, now = self._counters, self._loop.time()
        counters.bundles_built += 1
        counters.bundle_bytes_built += len(bundle.raw)
        if bundle.compression is not Compression.NONE:
            counters.packed_messages += bundle.count
            counters.packed_bytes_in += bundle.body_bytes
            counters.packed_bytes_saved += bundle.body_bytes - len(bundle.raw) + bundle.body_at
        links = self._endpoint.links()
        if links and not self._formed:
            self._formed = True
            shortest, longest = FORMING_S
            wait_s = FORMING_ROUND_TRIPS * _slowest_rtt_s(links)
            self._forming_until = now + min(max(wait_s, shortest), longest)
        self._publish(bundle, is_safe, now)

    # --- large messages -------------------------------------------------------------------------

    async def wait_for_large(self) -> None:
        """Wait while another large message is being sent."""
        while self._large is not None and not self._closed:
            await self._large_waiters.wait()

    def accept_large(
        self, topic: str, payload: bytes, trace: bytes = b"", headers: bytes = b""
    ) -> tuple[int, int, asyncio.Future[bool]]:
        """Number a message that is too large for one bundle. No other may be on its way.

        Returns its first and last number, and a future. The future completes when all pieces have
        left and are in the store; with False when the node ends before. The pieces leave even if
        nobody waits for the future.

        The message takes all its numbers now, and messages that are published meanwhile take later
        ones. So receivers see one gap, which closes piece by piece.

        Raises:
            ConfigError, MessageTooLarge: as `accept`.
        """
        check_message(topic, payload, trace, wire.MESSAGE_BYTES_MAX)
        self.flush()
        count = -(-len(payload) // CHUNK_BYTES)
        first, self._next_seq = self._next_seq, self._next_seq + count
        done: asyncio.Future[bool] = self._loop.create_future()
        self._large = _Large(topic, payload, first, count, count, done, trace, headers)
        self._unsafe_large.add(self._large)
        self._counters.messages_accepted += 1
        self._ask_for_turn()
        return first, self._next_seq - 1, done

    def _may_send_piece(self, now: float) -> bool:
        """Return whether links have room for a piece, and small messages have had their share."""
        return (
            self.has_room
            and self.flow.has_room(Lane.BULK)
            and self._pressure.has_room(Lane.BULK)
            and self._pace.may_send(
                now, self._have_arrived, lambda: _slowest_rtt_s(self._endpoint.links())
            )
        )

    def _have_arrived(self) -> bool:
        """Return whether the neighbours have all pieces that were sent since the last pause."""
        links = self._endpoint.links()
        return all(
            link.acknowledged(Lane.BULK) >= written or link not in links
            for link, written in self._underway.items()
            if not self._pressure.is_congested(link.peer, Lane.BULK)
        )

    def _send_piece(self, large: _Large) -> None:
        """Send one piece. Small messages may leave before the next one, which waits for a turn."""
        index, total = large.at, len(large.payload)
        span = chunk_span(index, large.count, total)
        assert span is not None
        bundle = self._author.bundle(
            large.first + index,
            [(large.topic, large.payload[span[0] : span[1]])],
            [(0, large.trace)] if large.trace and index == 0 else (),
            [(0, 0, large.headers)] if large.headers and index == 0 else (),
            (index, large.count, total),
        )
        large.at += 1
        self._counters.chunks_sent += 1
        if large.at == large.count:
            self._large = None
            self._large_waiters.wake()
        self._send(bundle, lambda: self._on_piece_safe(large))
        if self._pace.sent():
            self._underway = {link: link.written(Lane.BULK) for link in self._endpoint.links()}
        self._ask_for_turn()

    # --- the store ------------------------------------------------------------------------------

    def _on_safe(self, place: _Place) -> None:
        self._safe = place
        while self._safe_waiters and self._safe_waiters[0][0] <= place:
            waiter = self._safe_waiters.popleft()[1]
            if not waiter.done():
                waiter.set_result(None)

    def _on_piece_safe(self, large: _Large) -> None:
        large.unsafe -= 1
        if not large.unsafe:
            self._finish_large(large, is_safe=True)

    def _finish_large(self, large: _Large, *, is_safe: bool) -> None:
        self._unsafe_large.discard(large)
        if not large.done.done():
            large.done.set_result(is_safe)

    def is_safe(self, last: int) -> bool:
        """Whether the message that ends with this number is known to have left, and to be in the
        store if there is one. A large one counts only after a later small one.
        """
        if any(each.first <= last < each.first + each.count for each in self._unsafe_large):
            return False
        return (self._restarts, last) <= self._safe

    async def wait_until_safe(self, seq: int) -> bool:
        """Wait until the store has this message; return False when the node ends before."""
        # A number above `last_seq` was given out just before a restart.
        place = (self._restarts - (seq > self.last_seq), seq)
        if place > self._safe and not self._closed:
            waiter = self._loop.create_future()
            self._safe_waiters.append((place, waiter))
            await waiter
        return place <= self._safe

    # --- time -----------------------------------------------------------------------------------

    def advance(self, now: float) -> None:
        """Send what is due."""
        if self._outbox.due <= now:
            self.flush()
        if self._large is None:
            self._pace.awaits(now, self._have_arrived)
        elif self._may_send_piece(now):
            self._send_piece(self._large)

    def next_deadline(self, now: float) -> float:
        """Return when `advance` has something to do though nothing happens until then."""
        deadline = self._outbox.due
        if now < self._forming_until < deadline:
            deadline = self._forming_until
        if self._large is not None:
            piece_at = self._pace.next_deadline(now)
            if piece_at is not None and piece_at < deadline:
                deadline = piece_at
        return deadline

    def wake(self) -> None:
        """Let calls go on that waited for room, if there is room."""
        if self._room_waiters.futures and self.has_room:
            self._room_waiters.wake()

    # --- what the driver asks -------------------------------------------------------------------

    @property
    def last_seq(self) -> int:
        """The number of the newest message; 0 before the first."""
        return self._next_seq - 1 + len(self._outbox)

    @property
    def has_begun(self) -> bool:
        """Whether a message has a number, which belongs to this start epoch."""
        return self.last_seq > 0

    @property
    def is_sending_large(self) -> bool:
        """Whether pieces of a large message have yet to leave."""
        return self._large is not None

    @property
    def is_pressed(self) -> bool:
        """Whether something waits for links to have room."""
        return self._large is not None or bool(self._room_waiters.futures)

    def bottleneck(self) -> Bottleneck:
        """Return why messages cannot be sent faster."""
        if self._pressure.is_disk_full:
            return "store"
        return "members" if self._must_wait or not self.flow.has_room(Lane.BULK) else "links"

    def unsent(self) -> int:
        """Return how many bytes were accepted and are in no bundle yet."""
        large, size = self._large, self._outbox.size
        if large is not None:
            size += len(large.payload) * (large.count - large.at) // large.count
        return size

    def close(self) -> None:
        """Let everything go on that waits here: nothing leaves any more."""
        self._closed = True
        for _, waiter in self._safe_waiters:
            if not waiter.done():
                waiter.set_result(None)
        for large in tuple(self._unsafe_large):
            self._finish_large(large, is_safe=False)
        self._room_waiters.wake()
        self._large_waiters.wake()


def _slowest_rtt_s(links: Collection[LinkFace]) -> float:
    return max((link.path().rtt_s for link in links), default=0.0)
