"""Keeps the subscription of a client's subscriber for the process that replaces that client.

A closing client sends three ops (docs/wire.md). `pause` takes back what the client has not received
from the socket, `return` brings back each message that it has not finished, and `park` leaves the
subscription open without a reader. A successor then takes over the subscription itself, so that no
message falls between the two, and those that are held back for their order stay so.

A client that crashes cannot say what it has finished, so its subscription just closes.
"""

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Sequence
from math import inf
from typing import Any

import attrs

from plumtree_quic import structs
from plumtree_quic.admin.client_feed import GAP, Forwarder
from plumtree_quic.admin.client_quota import ReturnQuota
from plumtree_quic.api.buffer import MessageBuffer, size_of
from plumtree_quic.api.message import Gap, Message
from plumtree_quic.api.subscribe import SubscribeOptions, WhenFull
from plumtree_quic.client.protocol.decoding import decode_message
from plumtree_quic.config.patterns import Topic
from plumtree_quic.ids import MAX_IDENTITY_BYTES, MessageId
from plumtree_quic.node.node import Node, runtime_of
from plumtree_quic.pubsub.delivery import Delivery
from plumtree_quic.pubsub.subscription import (
    AnySubscription,
    buffer_of,
    buffered_messages,
    put_back,
)

logger = logging.getLogger("plumtree_quic")

# How long a subscription waits for a successor, and how long before its close a replacement may
# have opened. It is gunicorn's default `graceful_timeout`.
SUCCESSION_S = 30.0
# A message is given up once this many processes have left it unfinished.
MAX_CUTOFFS = 3
# The limit on parked subscriptions for the node's own user, and for all other users together.
MAX_PARKED = 256
MAX_PARKED_PER_GUEST = 64
# The longest node ID, with an instance name. Topics and trace contexts are shorter.
_MAX_TEXT_LENGTH = MAX_IDENTITY_BYTES + 64


@structs.frozen
class _Name:
    """What a successor has in common with its predecessor."""

    uid: int | None
    topics: frozenset[tuple[str, bool]]
    function: str

    @classmethod
    def of(cls, options: SubscribeOptions, function: str) -> "_Name":
        topics = frozenset((str(each), isinstance(each, Topic)) for each in options.patterns)
        return cls(options.uid, topics, function)


@attrs.define(eq=False, repr=False)
class Tenure:
    """One process's use of a subscription, including the time for which it is parked afterward.

    Attributes:
        opened_at: -inf if it has inherited or only reconnected, and so replaces no running process.
        cutoffs: how many processes have left each message unfinished.
        returned, returned_bytes: what the client has sent back so far.
        backlog_count: the messages that are lost if no successor comes.
    """

    name: _Name
    options: SubscribeOptions
    forwarder: Forwarder
    opened_at: float
    cutoffs: Counter[MessageId] = attrs.field(factory=Counter)
    returned: list[Message | Gap] = attrs.field(factory=list)
    returned_bytes: int = 0
    backlog_count: int = 0
    when_full: WhenFull = "disconnect"
    timer: asyncio.TimerHandle | None = None

    def on_backlog(self, buffer: MessageBuffer[Any], _items: Sequence[object]) -> None:
        """Close a parked subscription that is full. That is a loss only if a successor comes."""
        if buffer.fill_ratio > 1:
            asyncio.get_running_loop().call_soon(self._close_if_parked)  # not during a delivery

    def _close_if_parked(self) -> None:
        if self.timer is not None:
            self.forwarder.subscription.close()


class Succession:
    """The subscribers of one node's clients, and the subscriptions that wait for a successor."""

    def __init__(self, node: Node) -> None:
        self._runtime = runtime_of(node)
        self._open: dict[Forwarder, Tenure] = {}
        self._parked: list[Tenure] = []
        self._quota = ReturnQuota()

    @property
    def _delivery(self) -> Delivery:
        return self._runtime.running().delivery

    # --- opening ----------------------------------------------------------------------------------

    def predecessor(self, options: SubscribeOptions, function: str) -> Tenure | None:
        """Return the oldest parked subscription that a new one may inherit."""
        name = _Name.of(options, function)
        return next((each for each in self._parked if each.name == name), None)

    def inherit(self, parked: Tenure, options: SubscribeOptions) -> tuple[AnySubscription, str]:
        """Return the successor's subscription and its resume ID. Raises like `Node.subscribe`."""
        old = parked.forwarder.subscription
        has_missed = not old.is_open
        if not has_missed and _behavior(options) == _behavior(parked.options):
            self._unpark(parked)
            buffer = buffer_of(old)
            buffer.when_full = parked.when_full
            buffer.double_limits()  # it also holds what was in the client
            if options.slows_publishers:
                self._delivery.backpressure.watch(old)
            return old, parked.options.resume_id
        new = self._runtime.subscribe(options)
        self._unpark(parked)
        old.close()
        buffer_of(new).double_limits()
        items = [item or GAP for item in buffer_of(old).items]
        put_back(new, [*items, GAP])
        if has_missed:
            self._delivery.subscriptions.count_client_losses(dropped=0, overflows=1)
            logger.error(
                "subscriber %.200r has missed messages: its buffer overflowed during its restart",
                parked.name.function,
                extra={"event": "subscription.overflow", "topic": options.topic},
            )
        return new, options.resume_id

    def add(
        self,
        forwarder: Forwarder,
        options: SubscribeOptions,
        function: str,
        *,
        is_new: bool,
        predecessor: Tenure | None,
    ) -> None:
        """Record a subscriber that has opened. `is_new` is false if it has only reconnected."""
        opened_at = time.monotonic() if is_new and predecessor is None else -inf
        tenure = Tenure(_Name.of(options, function), options, forwarder, opened_at)
        self._open[forwarder] = tenure
        if predecessor is not None:
            tenure.cutoffs = predecessor.cutoffs
            forwarder.pending_echoes = predecessor.forwarder.pending_echoes

    # --- closing ----------------------------------------------------------------------------------

    def take_back(
        self, forwarder: Forwarder | None, fields: dict[str, Any], payload: bytes, frame_size: int
    ) -> None:
        """Serve the `return` op. Raises ValueError if it is malformed."""
        item = GAP if fields.get("gap") else _parse_message(fields, payload)
        failures = self._runtime.subscribers.failures
        if forwarder is None or (tenure := self._open.get(forwarder)) is None:
            failures.messages_abandoned += item is not GAP
            return
        buffer = buffer_of(forwarder.subscription)
        count = buffer.pending + len(tenure.returned)
        size = buffer.size + tenure.returned_bytes + len(payload)
        fits = count < 2 * buffer.max_items and size <= 2 * buffer.max_bytes
        if fits and tenure.name.uid is not None and item is not GAP:
            fits = self._quota.charge(tenure.name.uid, item, frame_size)
        if not fits:
            failures.messages_abandoned += forwarder.is_needed(item)
            if tenure.returned[-1:] != [GAP]:
                tenure.returned.append(GAP)
            return
        if isinstance(item, Message) and fields.get("started"):
            tenure.cutoffs[item.id] += 1
            if tenure.cutoffs[item.id] >= MAX_CUTOFFS:
                reason = f"{MAX_CUTOFFS} processes have left {str(item.id)!r} unfinished"
                self._abandon(tenure, 1, reason)
                return
        tenure.returned.append(item)
        tenure.returned_bytes += size_of(item)

    def park(self, forwarder: Forwarder, *, is_leaving: bool) -> None:
        """Serve the `park` op: keep a subscription that has lost its reader, or else close it."""
        if (tenure := self._open.get(forwarder)) is None or forwarder.is_stopped:
            self.close(forwarder)
            return
        del self._open[forwarder]
        subscription = forwarder.subscription
        buffer = buffer_of(subscription)
        others = (each.opened_at for each in self._open.values() if each.name == tenure.name)
        replaced_at = max(others, default=-inf)
        is_replaced = time.monotonic() - replaced_at < SUCCESSION_S
        # A replacement has received the later messages itself.
        before = replaced_at if is_replaced else inf
        tenure.backlog_count = _count_returned(tenure, before) + forwarder.count_backlog(before)
        put_back(subscription, tenure.returned)
        tenure.returned = []
        if is_replaced:
            self._give_up(tenure, "its replacement was already running")
        elif is_leaving or not self._runtime.state.is_live():
            self._give_up(tenure, "the node is stopping")
        elif not self._has_room(tenure.name.uid):
            self._give_up(tenure, "too many subscriptions are waiting for a successor")
        else:
            marked = {each.id for each in buffered_messages(subscription) if each.redelivered}
            tenure.cutoffs = Counter({key: tenure.cutoffs[key] for key in marked})
            self._delivery.backpressure.unwatch(subscription)
            tenure.when_full = buffer.when_full
            buffer.when_full = "wait"  # `Tenure.on_backlog` enforces the limits
            buffer.watcher = tenure
            tenure.timer = asyncio.get_running_loop().call_later(
                SUCCESSION_S, self._give_up, tenure, "no successor has subscribed in time"
            )
            self._parked.append(tenure)

    def close(self, forwarder: Forwarder) -> None:
        """End a subscription that its client has not parked."""
        if (tenure := self._open.pop(forwarder, None)) is not None:
            self._abandon(
                tenure, _count_returned(tenure), "its node or connection closed during the handover"
            )
        if not forwarder.is_stopped:
            forwarder.close()

    def give_up_all(self) -> None:
        """Report every parked backlog. The node's next process could not match it to a client."""
        for tenure in list(self._parked):
            self._give_up(tenure, "the node is stopping")

    def _has_room(self, uid: int | None) -> bool:
        uids = [each.name.uid for each in self._parked if (each.name.uid is None) == (uid is None)]
        return len(uids) < MAX_PARKED and (uid is None or uids.count(uid) < MAX_PARKED_PER_GUEST)

    def _unpark(self, tenure: Tenure) -> None:
        if tenure.timer is not None:
            tenure.timer.cancel()
            tenure.timer = None
            self._parked.remove(tenure)
            buffer_of(tenure.forwarder.subscription).watcher = None

    def _give_up(self, tenure: Tenure, reason: str) -> None:
        self._unpark(tenure)
        tenure.forwarder.subscription.close()
        self._abandon(tenure, tenure.backlog_count, reason)

    def _abandon(self, tenure: Tenure, count: int, reason: str) -> None:
        failures = self._runtime.subscribers.failures
        failures.messages_abandoned += count
        if count and failures.should_log("backlog of a client"):
            logger.warning(
                "a client's subscriber %.200r has lost %d messages: %s",
                tenure.name.function,
                count,
                reason,
                extra={"event": "subscriber.unfinished"},
            )


def _behavior(options: SubscribeOptions) -> object:
    """Return the options that an open subscription cannot change."""
    return options.is_ordered, options.is_unordered, options.on_gap


def _count_returned(tenure: Tenure, before: float = inf) -> int:
    """Like `Forwarder.count_backlog`, for the messages that the client has sent back."""
    later_ids = tenure.forwarder.sent_ids(since=before)
    needed = filter(tenure.forwarder.is_needed, tenure.returned)
    return sum(not later_ids or each.id not in later_ids for each in needed)


def _parse_message(frame_fields: dict[str, Any], payload: bytes) -> Message:
    """Rebuild a returned message. Only its user sees it again, so only its size matters."""
    fields = frame_fields.get("message")
    if not isinstance(fields, dict):
        raise ValueError("a 'return' needs a 'message' or a 'gap'")
    for name in ("epoch", "seq", "hops"):
        if type(number := fields.get(name)) is not int or number.bit_length() > 64:
            raise ValueError(f"a returned message has the invalid {name} {number!r:.40}")
    for text in (fields.get("origin"), fields.get("topic"), fields.get("trace", "")):
        if type(text) is not str or len(text) > _MAX_TEXT_LENGTH:
            raise ValueError(f"a returned message has the invalid field {text!r:.40}")
    fields["redelivered"] = bool(fields.get("redelivered") or frame_fields.get("started"))
    return decode_message(fields, payload, None)
