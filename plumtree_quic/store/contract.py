"""The interface between a node and its message store, and the values that cross it.

For each (origin, epoch) a store keeps three things: the bundles that it can serve; the sequence
numbers that were seen, whether they were delivered, rejected, given up or deleted since; and the
floor, those numbers that are older than the membership of this node. It also keeps the certificates
that signed its bundles, and the position of each named reader.

Each message gets an arrival number, without gaps, in the order of arrival. Readers count by them.
The store writes everything in the order of the calls. After a crash it holds the effect of the
first n calls, for some n that includes the last call that it had reported as safe.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

import attrs

from plumtree_quic.config.arguments import check_number
from plumtree_quic.errors import StoreError
from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.messages import Bundle, Decode, Range

__all__ = [
    "ACKED_RUNS_MAX",
    "READERS_MAX",
    "READER_NAME_BYTES_MAX",
    "Committed",
    "Decode",
    "Kept",
    "MessageStore",
    "Page",
    "ReaderState",
    "Recovered",
    "StoredStream",
    "StreamKey",
    "check_reader",
]

StreamKey = tuple[MemberKey, int]
"""(origin, epoch)."""

READERS_MAX = 64
"""The most named readers of one user."""
ACKED_RUNS_MAX = 4_096
"""The most gaps in what a reader has acknowledged. Above it, the store closes gaps that nothing can
fill any more: those below the oldest readable bundle, and below the last acknowledgement."""
READER_NAME_BYTES_MAX = 255
# A longer retention, such as infinity, counts as these hundred years.
RETENTION_S_MAX = 100 * 365 * 86_400.0


@attrs.frozen(eq=False)
class Kept:
    """A bundle in a store.

    at: the arrival number of its first message; 0 without a store.
    hop: the number of links that it crossed to this node; 0 for its own bundles.
    origin: the node that broadcast it.
    history: it is older than this node's membership, so only readers that asked for older messages
      get it.
    link: the peer that has just brought it; None for this node's own, and for bundles read from a
      store.
    """

    at: int
    bundle: Bundle
    hop: int
    origin: NodeId
    history: bool = False
    link: NodeId | None = None

    @property
    def first(self) -> int:
        """The sequence number of its first message."""
        return self.bundle.first

    @property
    def last(self) -> int:
        """The sequence number of its last message."""
        return self.bundle.last

    @property
    def next_at(self) -> int:
        """The arrival number after that of its last message."""
        return self.at + self.bundle.count


@attrs.frozen
class Page:
    """The bundles that a call asked for, ascending, and whether there are more.

    more: the answer ended at its limit in bytes. If it has no bundle at all, they could not be read
      now. The log says why, so ask again later.
    """

    kept: tuple[Kept, ...]
    more: bool


@attrs.frozen
class StoredStream:
    """What an earlier start has left of one (origin, epoch), as ascending, disjoint ranges.

    seen: messages that must not be delivered again, without those in `floor`.
    floor: messages that are older than this node's membership.
    held: messages that can be read.
    """

    key: StreamKey
    seen: tuple[Range, ...]
    floor: tuple[Range, ...]
    held: tuple[Range, ...]


@attrs.frozen
class Recovered:
    """What an earlier start has left.

    joined: the node was a member, so messages that it has not seen are missed ones, not older ones.
    chains: certificates (DER) by key_id, leaf first.
    """

    streams: tuple[StoredStream, ...] = ()
    joined: bool = False
    chains: Mapping[bytes, tuple[bytes, ...]] = attrs.field(factory=dict)

    def last_of(self, origin: MemberKey) -> Range | None:
        """Return the newest (epoch, number) of `origin` that was seen."""
        streams = [each for each in self.streams if each.key[0] == origin and each.seen]
        if not streams:
            return None
        newest = max(streams, key=lambda each: each.key[1])
        return (newest.key[1], newest.seen[-1][1])


@attrs.frozen
class ReaderState:
    """The position of a named reader, in arrival numbers.

    start: the first message for this reader.
    acked: the messages that it has acknowledged, from `start` on.
    is_new: no reader had this name before.
    """

    start: int
    acked: tuple[Range, ...] = ()
    is_new: bool = attrs.field(default=False, eq=False)


@attrs.frozen
class Committed:
    """All calls up to the ticket `through` are safe now. evicted: what cannot be read any more."""

    through: int
    evicted: tuple[tuple[StreamKey, Range], ...] = ()


class MessageStore(Protocol):
    """The type of a `SqliteStore` and a `MemoryStore`.

    Example::

        def make_store(path: str | None) -> MessageStore:
            return SqliteStore(path, retention_s=3600) if path else MemoryStore()


        keeper = Node(quic, listen="127.0.0.1:0", store=make_store("messages.db"))

    Attributes:
        durable: whether written messages survive the end of the process.
        retention_s: how many seconds after its broadcast a message expires.
        failing: why nothing can be written now, in words for an operator; "" if all is well.
    """

    # Calls come from the event loop's thread, but those of `open`, `close` and `stats` may come
    # from others. Only `open` and `close` may block. Methods that change something return a ticket,
    # a growing number. Those without one are covered by the next ticket.

    # A store that is not durable commits within each call.
    durable: bool
    retention_s: float
    # While this has a text, the store keeps the data and tries again.
    failing: str
    # The arrival number of the next message.
    head: int
    # The bytes that are not committed yet.
    waiting_bytes: int

    def open(self, decode: Decode, now_ms: int) -> Recovered:
        """Open what an earlier start has left, or begin with nothing. Blocks.

        Call it before all other methods, and again after `close`.

        now_ms: the wall clock in milliseconds since 1970. Data older than `retention_s` is deleted.

        Raises:
            StoreError: the store cannot be used. The message names the file and the remedy.
        """

    def attach(
        self,
        post: Callable[[Callable[[], None]], object],
        on_commit: Callable[[Committed], None],
    ) -> None:
        """Report commits from now on.

        post: runs a function on the event loop's thread. It can be called from any thread.
        on_commit: is called on that thread after each commit. A store that is not durable calls it
          only if something was evicted.
        """

    def put(
        self,
        bundle: Bundle,
        origin: NodeId,
        hop: int,
        now_ms: int,
        *,
        chain: Sequence[bytes] = (),
        history: bool = False,
    ) -> tuple[int, int]:
        """Keep a bundle with new numbers, mark them as seen, and remove them from the floor.

        Return the ticket, and the arrival number of its first message.

        chain: the certificates that signed it. They are kept as long as a bundle names their
          key_id.
        """

    def mark_joined(self) -> int:
        """Remember that this node is a member (see `Recovered.joined`)."""

    def see(self, key: StreamKey, first: int, last: int) -> int:
        """Mark messages as seen that are not kept, because they were rejected or given up."""

    def set_floor(self, key: StreamKey, floor: Sequence[Range]) -> int:
        """Set the messages of this stream that are older than this node's membership."""

    def forget(self, key: StreamKey) -> int:
        """Forget everything of this epoch, which is over."""

    def read(
        self,
        key: StreamKey,
        first: int,
        last: int,
        bytes_max: int,
        done: Callable[[Page], None],
    ) -> None:
        """Call `done` with the bundles that hold any of first .. last, ascending, at once or later.

        The answer has at least one bundle, if there is any, and otherwise at most `bytes_max`
        bytes. It has committed bundles only. Call `attach` before.
        """

    def read_from(self, at: int, bytes_max: int, done: Callable[[Page], None]) -> None:
        """Like `read`, in order of arrival: the bundle that holds `at`, and later ones.

        If that one was deleted, the answer begins with a larger arrival number.
        """

    # A node gives names to other local users only if the store has `isolates_users = True`; see
    # names.py.
    def reader(self, name: str, begin: int | None = None) -> ReaderState:
        """Return the position of the reader `name`. A new one starts at `begin`, or at `head`.

        Raises:
            StoreError: there are READERS_MAX others, or the name is not allowed.
        """

    def acknowledge(self, name: str, first: int, last: int) -> int:
        """Note that a reader has processed the arrival numbers first .. last."""

    def forget_reader(self, name: str) -> int:
        """Forget a reader that nobody uses any more."""

    def expire(self, now_ms: int) -> None:
        """Delete what is older than `retention_s`. Call it now and then."""

    def close(self) -> None:
        """Write what waits, and close. Blocks. Only `open` may follow.

        Questions without an answer get none. It may be called twice.
        """

    def stats(self) -> dict[str, int]:
        """Return counters and sizes by name. Each name begins with store_."""


def check_retention(value: object) -> float:
    """Take the seconds for which a store keeps messages."""
    return min(check_number("retention_s", value, "seconds, 0 or more"), RETENTION_S_MAX)


def check_reader(name: str, others: int) -> None:
    """Raise StoreError if a reader cannot have this name, or there are too many readers."""
    # isprintable() also excludes lone surrogates, which cannot be encoded.
    if not name or not name.isprintable() or len(name.encode()) > READER_NAME_BYTES_MAX:
        raise StoreError(
            f"reader {name[:40]!r}: a name of 1 to {READER_NAME_BYTES_MAX} bytes without control "
            "characters is needed"
        )
    if others >= READERS_MAX:
        raise StoreError(
            f"reader {name!r}: the limit is {READERS_MAX} durable subscription names per user; "
            "forget one with Node.forget_reader"
        )
