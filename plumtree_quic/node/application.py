"""Snapshots of a node's handlers, subscribers, groups and maps, for status and metrics."""

import time

from plumtree_quic.ids import NodeId
from plumtree_quic.node.node import Node, lifecycle_of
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
        self._lifecycle = lifecycle_of(node)

    def handlers(self) -> dict[str, CallStats]:
        """Return each handler's counters, by name."""
        return self._lifecycle.rpc.handlers.stats_by_name()

    def requests(self) -> dict[str, CallStats]:
        """Return the counters of outgoing requests, by handler name."""
        return self._lifecycle.rpc.requests.stats.snapshot()

    def subscribers(self) -> list[SubscriberStats]:
        """Return the state of the subscribers and other subscriptions."""
        delivery = self._lifecycle.running().delivery
        subscribers = self._lifecycle.subscribers
        return subscribers.subscriber_stats(delivery.subscriptions, delivery.live_offset)

    def subscriber_calls(self) -> list[tuple[tuple[str, str], CallStats]]:
        """See `Subscribers.call_stats`."""
        return self._lifecycle.subscribers.call_stats()

    def clients(self) -> CallStats:
        """Return the counters of local clients' subscribers."""
        return self._lifecycle.subscribers.client_stats.snapshot()

    def groups(self) -> list[GroupStats]:
        """Return the state of the queue groups."""
        return [group.stats() for group in self._lifecycle.groups]

    def kept_groups(self) -> list[KeptGroupStats]:
        """Return the state of the durable groups for which the node keeps messages."""
        keeper = self._lifecycle.running().groups.discovery.keeper
        return [] if keeper is None else keeper.group_stats()

    def kept_jobs(self) -> dict[str, dict[str, object]]:
        """Return the IDs of the jobs that `kept_groups` counts, by group."""
        if (keeper := self._lifecycle.running().groups.discovery.keeper) is None:
            return {}
        return {each.name: keeper.jobs.job_ids(each) for each in self.kept_groups()}

    def last_kept_groups(self) -> list[KeptGroupStats]:
        """Like `kept_groups`, but thread-safe, and up to a second old."""
        keeper = self._lifecycle.running().groups.discovery.keeper
        return [] if keeper is None else keeper.health.last_stats

    def retired_groups(self) -> list[str]:
        """Return the groups that `forget_group` has ended in the whole cluster. Thread-safe."""
        keeper = self._lifecycle.running().groups.discovery.keeper
        return [] if keeper is None else keeper.health.retired_names()

    def confirmations(self) -> list[ConfirmationStats]:
        """Return the `kept_by` calls of the node and its clients, by group. Thread-safe."""
        monitor = self._lifecycle.running().groups.discovery.confirmation_monitor
        return [] if monitor is None else monitor.stats(time.monotonic())

    def outboxes(self) -> dict[str, str]:
        """See `Siblings.outboxes`. Thread-safe, and a few seconds old."""
        adoption = self._lifecycle.running().groups.discovery.adoption
        return {} if adoption is None else adoption.outboxes

    def maps(self) -> list[MapStats]:
        """Return the state of the shared maps."""
        return self._lifecycle.maps.stats()

    def loss_alarms(self) -> dict[str, int]:
        """Return the losses that may have affected a consumer, as of a second ago. Thread-safe."""
        alarms = self._lifecycle.running().status.alarms.watch.alarms
        return {reason: alarms[reason] for reason in LOSSES}

    def replaced_members(self) -> frozenset[NodeId]:
        """Return the dead members that another instance of their identity has replaced."""
        return self._lifecycle.running().status.replaced_members()

    def policy(self) -> Policy:
        """Return the current policy."""
        return self._lifecycle.running().driver.policy

    def recent_rejections(self) -> tuple[str, ...]:
        """Describe the publishers that the node has rejected too rarely to be degraded."""
        return self._lifecycle.running().status.access.recent_rejections
