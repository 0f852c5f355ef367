"""Runs one subscriber with `group=`: drives its `Replica`, and sends and receives its reports."""

import asyncio
import contextlib
import hashlib
import json
import time
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Any

import attrs

from plumtree_quic.api.message import Message
from plumtree_quic.config.patterns import PatternTree, Topic
from plumtree_quic.driver.driver import Driver
from plumtree_quic.errors import NotAllowed, PlumtreeError
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.groups import Report
from plumtree_quic.node.groups.feed import Feed
from plumtree_quic.node.groups.members import GroupMembers
from plumtree_quic.node.groups.parcels import Parcels
from plumtree_quic.node.pubsub.delivery import Delivery
from plumtree_quic.node.pubsub.subscriber import NodeSubscriber
from plumtree_quic.node.rpc.builtins import Builtin
from plumtree_quic.node.rpc.requests import OutgoingRequest, Requests
from plumtree_quic.observe.application import DROP_REASONS, GroupStats
from plumtree_quic.proto.groups.backlog import Entry, Parcel
from plumtree_quic.proto.groups.replica import Replica
from plumtree_quic.security.rules import compile_patterns
from plumtree_quic.wire.groups import pack_report, read_report

REPORT_TIMEOUT_S = 5.0
READY_POLL_S = 0.1
# No event reports that a member has added a group. A new replica also announces itself.
RESCAN_INTERVAL_S = 1.0
# Added to the maximum age of gossip, for clock skew in both directions.
MEMORY_MARGIN_S = 180.0


class Group(NodeSubscriber):
    """A subscriber that is one replica of a group. It needs `attach` before it is started.

    Attributes:
        handler: the name of its built-in handler. It has a hash of the topics and of whether there
            is a key, so replicas that differ in these duplicate messages instead of losing them.
    """

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        assert self.work.group is not None
        self.name, topic = self.work.group, self.options.topic
        self._patterns = ("**",) if topic is None else (topic,) if isinstance(topic, str) else topic
        is_literal = [isinstance(each, Topic) and "*" in each for each in self._patterns]
        shape = (sorted(zip(map(str, self._patterns), is_literal, strict=True)), not self.work.key)
        digest = hashlib.sha256(json.dumps(shape).encode()).hexdigest()
        self.handler = f"group:{self.name}:{digest[:8]}"
        self.builtin = Builtin(lambda peer: self._members.is_allowed(peer), self._on_report)  # noqa: PLW0108
        self._sending: set[asyncio.Task[None]] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at, self._rescan_at = inf, -inf
        self._is_closed = False

    def attach(
        self,
        driver: Driver,
        delivery: Delivery,
        requests: Requests,
        is_node_ready: Callable[[], bool],
        max_message_age_s: float,
    ) -> None:
        """Connect the group to a running node."""
        options, topics = self.options, PatternTree[bool]()
        for pattern in self._patterns:
            topics.add(pattern, True)
        replicas = compile_patterns(self.work.replicas, "/")
        self._members = GroupMembers(driver, self.name, self.handler, replicas)
        self._requests, self._loop = requests, asyncio.get_running_loop()
        self._is_node_ready: Callable[[], bool] | None = is_node_ready
        limits = (options.buffer, options.buffer_bytes, max_message_age_s + MEMORY_MARGIN_S)
        self.replica = Replica(self._members, self.work.concurrency, *limits)
        self._parcels = Parcels(
            driver,
            delivery,
            self._callbacks,
            self.replica,
            lambda topic: options.topic is None or bool(topics.find(topic)),
            self.key_of,
        )
        feed = partial(Feed, self._parcels.make, self._receive, options.is_ordered)
        self.options = attrs.evolve(options, own=True, is_ordered=True, factory=feed)
        assert self.pool is not None
        self.pool.take, self.pool.finish = self._take, self._finish
        self._drop_count = 0
        self._schedule()

    # --- the subscriber ---------------------------------------------------------------------------

    @property
    def backlog(self) -> int:
        """The number of messages that wait for this replica."""
        return self.replica.waiting_count

    @property
    def is_busy(self) -> bool:
        """Whether the group has messages, or this replica is leaving and has not handed over."""
        if self.replica.is_leaving:
            return super().is_busy or not (self._is_closed or self.replica.has_informed_all)
        return super().is_busy or bool(self.replica.backlog.entries)

    def stop(self) -> None:
        """Start no more calls. Only the last replica still has messages of its own by now."""
        if not self.is_stopped:
            self.replica.counts["abandoned"] += self.backlog
        super().stop()

    def _receive(self, parcel: Parcel) -> None:
        self.replica.receive(parcel, time.monotonic())
        self._wake()

    def _take(self) -> tuple[Entry, Message] | None:
        if (item := self.replica.take(time.monotonic())) is None:
            self._schedule()  # there may be claims to announce
            return None
        entry, is_taken_over = item
        message = attrs.evolve(entry.message, redelivered=True) if is_taken_over else entry.message
        return entry, message

    def _finish(self, entry: Entry, is_handled: bool) -> None:
        self.replica.finish(entry, time.monotonic(), is_handled=is_handled)
        self._schedule()

    def stats(self) -> GroupStats:
        """Return the group's current state."""
        replica, oldest = self.replica, self.replica.backlog.oldest
        return GroupStats(
            self.name,
            len(replica.active_peers()) + (not replica.is_standby),
            len(replica.backlog.entries),
            0.0 if oldest is None else round(time.monotonic() - oldest.arrived_at, 3),
            replica.counts["handled"],
            replica.counts["taken_over"],
            {reason: replica.counts[reason] for reason in DROP_REASONS},
        )

    # --- the protocol -----------------------------------------------------------------------------

    def on_members_changed(self) -> None:
        """Look for new and departed replicas soon."""
        self._members.invalidate()
        self._schedule(-inf)

    def on_policy_changed(self) -> None:
        """Reassign the messages, since other replicas may be readers now."""
        self.replica.new_view()
        self._schedule()

    def leave(self) -> None:
        """Begin to hand over."""
        self.replica.leave()
        self._schedule(-inf)

    def close(self) -> None:
        """Stop sending reports."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        for task in self._sending:
            task.cancel()

    def _wake(self) -> None:
        assert self.pool is not None
        self.pool.wake()
        self._schedule()
        if (
            count := self.replica.counts["overflow"] + self.replica.counts["poison"]
        ) > self._drop_count:
            self._drop_count = count
            self.gap_pending.set()

    def _schedule(self, at: float = inf) -> None:
        at = min(at, self.replica.deadline)
        if at < self._timer_at and not self._is_closed:
            if self._timer is not None:
                self._timer.cancel()
            delay_s = max(0.0, at - time.monotonic())
            self._timer_at, self._timer = at, self._loop.call_later(delay_s, self._advance)

    def _advance(self) -> None:
        # A timer can fire slightly early.
        now, self._timer_at = max(time.monotonic(), self._timer_at), inf
        if not self.replica.is_ready or now >= self._rescan_at:
            self._rescan_at = now + RESCAN_INTERVAL_S
            self._members.invalidate()
        if self._is_node_ready is not None and self._is_node_ready():
            self._is_node_ready = None
            self.replica.start(now)
        for receiver, report in self.replica.advance(now):
            task = self._loop.create_task(self._send(receiver, report), name=self.handler)
            self._sending.add(task)
            task.add_done_callback(partial(self._on_sent, receiver, report))
        self._wake()
        if self._is_node_ready is not None:
            self._schedule(now + READY_POLL_S)

    async def _send(self, receiver: NodeId, report: Report) -> None:
        request = OutgoingRequest(self.handler, pack_report(report), b"", REPORT_TIMEOUT_S)
        await self._requests.request(receiver, request)

    def _on_sent(self, receiver: NodeId, report: Report, task: asyncio.Task[None]) -> None:
        self._sending.remove(task)
        is_delivered = False
        with contextlib.suppress(PlumtreeError, asyncio.CancelledError):
            if isinstance(task.exception(), NotAllowed):
                self.replica.on_excluded(receiver)
            task.result()
            is_delivered = True
        self.replica.on_sent(receiver, report, time.monotonic(), is_delivered=is_delivered)
        self._wake()

    def _on_report(self, sender: NodeId, payload: bytes) -> bytes | None:
        report, now = read_report(payload), time.monotonic()
        if not (
            self.replica.accepts(sender, report) and self._parcels.receive(report.bundles, now)
        ):
            return None
        self.replica.on_report(sender, report, now)
        self._wake()
        return b""
