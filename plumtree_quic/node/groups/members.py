"""Decides which members are replicas of a group."""

import logging
from collections.abc import Sequence

import attrs

from plumtree_quic.config.patterns import PatternTree
from plumtree_quic.driver.driver import Driver
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.groups import Process

logger = logging.getLogger("plumtree_quic")


@attrs.define(eq=False, repr=False)
class GroupMembers:
    """Implements `replica.Members`. `patterns` match replicas besides this node's own identity."""

    _driver: Driver
    _group: str
    _handler: str
    _patterns: PatternTree[bool]
    _advertisers: list[Process] | None = None
    _has_warned: bool = False

    def invalidate(self) -> None:
        """Make `advertisers` scan the member list again."""
        self._advertisers = None

    def is_allowed(self, member: NodeId) -> bool:
        """Whether the member may be a replica. Any other could swallow the group's messages."""
        is_instance = member.identity == self._driver.core.local_id.identity
        return is_instance or bool(self._patterns.find(member.path))

    def local(self) -> tuple[NodeId, int]:
        """See `replica.Members`."""
        return self._driver.core.local_id, self._driver.signer.epoch

    def advertisers(self) -> Sequence[Process]:
        """See `replica.Members`."""
        core = self._driver.core
        if self._advertisers is None:
            self._advertisers = []
            for member in core.table:
                if member.key == core.key or not member.is_live:
                    continue
                if self._handler in member.record.handlers and self._admits(member.node_id):
                    self._advertisers.append((member.key, member.record.epoch))
        replicas = [*self._advertisers, (core.key, self._driver.signer.epoch)]
        return sorted(replicas, key=lambda process: process[::-1])

    def _admits(self, member: NodeId) -> bool:
        if not (is_allowed := self.is_allowed(member)) and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "%s also has group %r, but another identity, so both handle every message; to "
                "share the work, pass replicas= on both",
                member,
                self._group,
                extra={"event": "group.foreign"},
            )
        return is_allowed

    def resolve(self, process: Process) -> NodeId | None:
        """See `replica.Members`."""
        member = self._driver.core.table.get(process[0])
        if member is None or member.record.epoch != process[1] or self.is_gone(process):
            return None
        return member.node_id

    def is_gone(self, process: Process) -> bool:
        """See `replica.Members`."""
        member, epoch = self._driver.core.table.get(process[0]), process[1]
        if member is None:
            return False
        has_ended = member.record.epoch > epoch or (
            member.record.epoch == epoch and not member.is_live
        )
        return has_ended or not self.is_allowed(member.node_id)

    def may_read(self, member: NodeId, topic: str) -> bool:
        """See `replica.Members`."""
        return self._driver.admission.policy.may_read(member, topic)
