"""Snapshots of a node's handlers, subscribers, groups and maps, for status and metrics."""

import time

from plumtree_quic.ids import NodeId
from plumtree_quic.node.node import Node, runtime_of
from plumtree_quic.observe.application import (
    ConfirmationStats,
    GroupStats,
    KeptGroupStats,
    MapStats,
    SubscriberStats,
)
from plumtree_quic.observe.calls import CallStats
from plumtree_quic.observe.losses import LOSSES
from plumtree_quic.security.policy import Policy


class ApplicationStatus:
    """Reports on the application that a node is running. Do not keep it: the node may restart."""

    def __init__(self, node: Node) -> None:
        self._runtime = runtime_of(node)

    def handlers(self) -> dict[str, CallStats]:
        """Return each handler's counters, by name."""
        return self._runtime.rpc.handlers.stats_by_name()

    def requests(self) -> dict[str, CallStats]:
        """Return the counters of outgoing requests, by handler name."""
        return self._runtime.rpc.requests.stats.snapshot()

    def subscribers(self) -> list[SubscriberStats]:
        """Return the state of the subscribers and other subscriptions."""
        delivery = self._runtime.running().delivery
        subscribers = self._runtime.subscribers
        return subscribers.subscriber_stats(delivery.subscriptions, delivery.live_offset)

    def subscriber_calls(self) -> list[tuple[tuple[str, str], CallStats]]:
        """See `Subscribers.call_stats`."""
        return self._runtime.subscribers.call_stats()

    def clients(self) -> CallStats:
        """Return the counters of local clients' subscribers."""
        return self._runtime.subscribers.client_stats.snapshot()

    def groups(self) -> list[GroupStats]:
        """Return the state of the queue groups."""
        return [group.stats() for group in self._runtime.queues]

    def kept_groups(self) -> list[KeptGroupStats]:
        """Return the state of the durable groups for which the node keeps messages."""
        job_store = self._runtime.running().queues.job_store
        return [] if job_store is None else job_store.group_stats()

    def kept_jobs(self) -> dict[str, dict[str, object]]:
        """Return the IDs of the jobs that `kept_groups` counts, by group."""
        if (job_store := self._runtime.running().queues.job_store) is None:
            return {}
        return {each.name: job_store.jobs.job_ids(each) for each in self.kept_groups()}

    def last_kept_groups(self) -> list[KeptGroupStats]:
        """Like `kept_groups`, but thread-safe, and up to a second old."""
        job_store = self._runtime.running().queues.job_store
        return [] if job_store is None else job_store.health.last_stats

    def retired_groups(self) -> list[str]:
        """Return the groups that `forget_group` has ended in the whole cluster. Thread-safe."""
        job_store = self._runtime.running().queues.job_store
        return [] if job_store is None else job_store.health.retired_names()

    def confirmations(self) -> list[ConfirmationStats]:
        """Return the `enqueue` and `kept_by` calls, also those of clients. Thread-safe."""
        monitor = self._runtime.running().queues.confirmation_monitor
        return [] if monitor is None else monitor.stats(time.monotonic())

    def outboxes(self) -> dict[str, str]:
        """See `Siblings.outboxes`. Thread-safe, and a few seconds old."""
        adoption = self._runtime.running().queues.adoption
        return {} if adoption is None else adoption.outboxes

    def maps(self) -> list[MapStats]:
        """Return the state of the shared maps."""
        return self._runtime.maps.stats()

    def loss_alarms(self) -> dict[str, int]:
        """Return the losses that may have affected a consumer, as of a second ago. Thread-safe."""
        alarms = self._runtime.running().status.alarms.watch.alarms
        return {reason: alarms[reason] for reason in LOSSES}

    def replaced_members(self) -> frozenset[NodeId]:
        """Return the dead members that another instance of their identity has replaced."""
        return self._runtime.running().status.replaced_members()

    def policy(self) -> Policy:
        """Return the current policy."""
        return self._runtime.running().driver.policy

    def recent_rejections(self) -> tuple[str, ...]:
        """Describe the publishers that the node has rejected too rarely to be degraded."""
        return self._runtime.running().status.access.recent_rejections
