"""Dispatches events to the delegate, to `Node.events` iterators and to the log."""

import logging
import time
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from pathlib import Path
from weakref import WeakSet

import attrs

from plumtree_quic import wire
from plumtree_quic.api.delegate import ClusterEvent
from plumtree_quic.concurrency.waiters import Waiters
from plumtree_quic.errors import ConfigError, PlumtreeError
from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.messages.signed import Record
from plumtree_quic.observe.losses import Loss
from plumtree_quic.proto.effects import (
    CaughtUp,
    Effect,
    FellBehind,
    GraftFailed,
    GraftSent,
    MemberFailed,
    MemberJoined,
    MemberLagging,
    MemberLeft,
    MemberSuspected,
    MemberUpdated,
    PeerDemoted,
    PeerPromoted,
    PruneSent,
)
from plumtree_quic.runtime.callbacks import Callbacks
from plumtree_quic.runtime.feature import Feature, Tick
from plumtree_quic.security.audit import OPERATOR_EVENTS, AuditLog

logger = logging.getLogger("plumtree_quic")
# `plumtree-quic node` shows this logger's output regardless of the configured log level.
members_logger = logging.getLogger("plumtree_quic.members")

# The buffer size of each `Node.events` iterator. On overflow, the oldest events are dropped.
MAX_BUFFERED_EVENTS = 1_024

# The events that are also logged, as {Delegate method name: (log event name, level, message)}.
_LOGGED_EVENTS = {
    "on_member_joined": ("member.joined", logging.INFO, "+ %s joined"),
    "on_member_left": ("member.left", logging.INFO, "- %s left"),
    "on_member_failed": ("member.failed", logging.WARNING, "- %s failed"),
    "on_member_left_behind": (
        "member.left_behind",
        logging.WARNING,
        "broadcast() no longer waits for %s, which is lagging behind this node's messages",
    ),
    "on_member_caught_up": (
        "member.caught_up",
        logging.WARNING,
        "%s has caught up; broadcast() waits for it again",
    ),
    "on_fell_behind": (
        "fell_behind",
        logging.WARNING,
        "the publisher %s no longer waits for this node, which is lagging behind its messages",
    ),
}


@attrs.define(eq=False, repr=False)
class EventIterator(AsyncIterator[ClusterEvent]):
    """The result of `Node.events`. Unlike an async generator, it outlasts a canceled read.

    Args:
        attach: called by the first read, to start the events.
    """

    _attach: "Callable[[EventIterator], None] | None"
    _queue: deque[ClusterEvent] = attrs.field(factory=lambda: deque(maxlen=MAX_BUFFERED_EVENTS))
    _waiters: Waiters = attrs.field(factory=Waiters)  # replaced by those of `Events`
    _has_ended: bool = False
    _error: PlumtreeError | None = None

    async def __anext__(self) -> ClusterEvent:
        if self._attach is not None:
            self._attach(self)
            self._attach = None
        while not (self._queue or self._has_ended):
            await self._waiters.wait()
        if self._queue:
            return self._queue.popleft()
        error = self._error
        self._error = None
        raise StopAsyncIteration if error is None else error.with_traceback(None)

    async def aclose(self) -> None:
        """End the iteration, and discard the unread events."""
        self._attach = None
        self._queue.clear()
        self._error = None
        self._end(None)

    def _put(self, event: ClusterEvent) -> None:
        if not self._has_ended:
            self._queue.append(event)
            self._waiters.wake()

    def _end(self, error: PlumtreeError | None) -> None:
        if not self._has_ended:
            self._has_ended = True
            self._error = error
            self._waiters.wake()


class Events(Feature):
    """A node's event dispatcher. Raises ConfigError if `security_log` cannot be written."""

    def __init__(self, callbacks: Callbacks, security_log: Path | None) -> None:
        self._callbacks = callbacks
        try:
            self._audit = AuditLog(
                security_log, lambda: time.time_ns() // 1_000_000, self._on_security_record
            )
        except OSError as error:
            raise ConfigError(
                f"security_log {str(security_log)!r} cannot be written: {error.strerror}"
            )
        # Event counts, keyed by Delegate method name.
        self._counts: Counter[str] = Counter()
        # An iterator that the application drops removes itself.
        self._iterators: WeakSet[EventIterator] = WeakSet()
        # Keeps the waiting tasks alive, which may be all that refers to their iterators.
        self._waiters = Waiters()

    def emit(self, kind: str, node_id: NodeId | None, record: Record | None = None) -> None:
        """Emit an event about a member.

        `kind` is a Delegate method name. Pass `record`, the membership record, if new or changed.
        """
        self._counts[kind] += 1
        if kind in _LOGGED_EVENTS:
            event, level, text = _LOGGED_EVENTS[kind]
            members_logger.log(level, text, node_id, extra={"event": event, "peer": node_id})
        self._callbacks.call(kind, node_id)
        if self._iterators:
            detail = {} if record is None else {"data": wire.read_data(record.meta)}
            self._enqueue(kind, node_id, detail)

    def emit_effect(self, effect: Effect, node_id_of: Callable[[MemberKey], NodeId | None]) -> None:
        """Emit a membership or tree event from the protocol core."""
        match effect:
            case MemberJoined(record):
                self.emit("on_member_joined", record.node_id, record)
            case MemberUpdated(record):
                self.emit("on_member_updated", record.node_id, record)
            case MemberSuspected(node_id):
                self.emit("on_member_suspected", node_id)
            case MemberFailed(node_id):
                self.emit("on_member_failed", node_id)
            case MemberLeft(node_id):
                self.emit("on_member_left", node_id)
            case MemberLagging(node_id):
                self.emit("on_member_left_behind", node_id)
            case CaughtUp(node_id):
                self.emit("on_member_caught_up", node_id)
            case FellBehind(origin):
                self.emit("on_fell_behind", origin)
            case PeerPromoted(peer):
                self.emit("on_eager_promotion", peer)
            case PeerDemoted(peer):
                self.emit("on_lazy_demotion", peer)
            case GraftSent(peer):
                self.emit("on_graft_sent", peer)
            case PruneSent(peer):
                self.emit("on_prune_sent", peer)
            case GraftFailed(origin):
                self.emit("on_graft_failed", node_id_of(origin))
            case _:
                raise AssertionError(f"unexpected effect: {effect}")

    def emit_loss(self, loss: Loss) -> None:
        """Report lost or delayed messages."""
        level = logging.WARNING if loss.is_final else logging.INFO
        extra = {"event": "loss", "reason": loss.reason, "count": loss.count}
        logger.log(level, "%s (%d)", loss.what, loss.count, extra=extra)
        self._callbacks.call("on_loss", loss)
        self._enqueue("on_loss", None, attrs.asdict(loss))

    def emit_security(self, kind: str, fields: dict[str, object]) -> None:
        """Emit a security event, rate-limited per source and kind."""
        self._audit.record(kind, fields, time.monotonic())

    def due_ticks(self) -> Iterator[Tick]:
        """Report the security events that were suppressed, or could not be written."""
        if self._audit.needs_flush:
            yield lambda: self._audit.flush(time.monotonic())

    def _on_security_record(self, kind: str, fields: dict[str, object]) -> None:
        # Repeat the fields in the message, because plain-text logs show nothing else.
        details = ", ".join(f"{name}={value}" for name, value in fields.items())
        # Prefix the keys: `logging` rejects LogRecord attribute names such as "name" or "args".
        extra = {f"security_{name}": value for name, value in fields.items()}
        if "suppressed" in fields:
            extra["suppressed"] = extra.pop("security_suppressed")
        level = logging.INFO if kind in OPERATOR_EVENTS else logging.WARNING
        logger.log(level, "security event: %s (%s)", kind, details, extra={"event": kind, **extra})
        self._callbacks.call("on_security_event", kind, fields)
        self._enqueue("on_security_event", None, dict(fields, kind=kind))

    def reset(self) -> None:
        """Reset the state for a restart of the node."""
        self._counts.clear()
        self._callbacks.errors = 0

    def close(self, error: PlumtreeError | None) -> None:
        """Flush the security log, and end all `Node.events` iterators with `error`, if set."""
        self._audit.flush(time.monotonic(), is_final=True)
        for iterator in self._iterators:
            iterator._end(error)
        self._iterators.clear()

    def attach(self, iterator: EventIterator) -> None:
        """Pass the events that occur from now on to `iterator`."""
        iterator._waiters = self._waiters
        self._iterators.add(iterator)

    def stats(self) -> dict[str, int]:
        """Return counters since startup."""
        counts = self._counts
        return {
            "delegate_errors": self._callbacks.errors,
            "security_events_suppressed": self._audit.suppressed,
            "security_log_errors": self._audit.write_errors,
            "eager_promotions": counts["on_eager_promotion"],
            "eager_demotions": counts["on_lazy_demotion"],
            # How often this node stopped waiting for a slow member, and how often one caught up.
            "members_left_behind": counts["on_member_left_behind"],
            "members_caught_up": counts["on_member_caught_up"],
            # How often a publisher stopped waiting for this node.
            "fell_behind": counts["on_fell_behind"],
        }

    def _enqueue(self, kind: str, node_id: NodeId | None, detail: Mapping[str, object]) -> None:
        event = ClusterEvent(kind, node_id, time.monotonic(), detail)
        for iterator in self._iterators:
            iterator._put(event)
