"""Decides which members are replicas of a group."""

import logging
from collections.abc import Iterable, Mapping, Sequence

import attrs

from plumtree_quic.config.patterns import PatternTree
from plumtree_quic.driver.driver import Driver
from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.messages.builtin_names import (
    GROUP_PREFIX,
    OUTBOX_PREFIX,
    keep_name_for,
    replica_name,
)
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.keys import Audience
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.security.policy import Policy
from plumtree_quic.security.private.release import release_refusal

logger = logging.getLogger("plumtree_quic")

MAX_CACHED_RELEASES = 4_096


@attrs.define(eq=False, repr=False)
class GroupMembers:
    """Implements `ReplicaContext`. `patterns` match replicas besides this node's own identity.

    Attributes:
        split_from: a member whose group has the same name, but other topics or key, and does not
            take turns with this one.
        is_declared: whether a live member declares the group.
    """

    _driver: Driver
    _group: str
    _handler: str
    _patterns: PatternTree[bool]
    _is_durable: bool
    split_from: NodeId | None = None
    is_declared: bool = False
    _advertisers: list[Process] | None = None
    # The replicas of the other durable versions by handler, and those that do not take turns.
    _versions: dict[str, dict[Process, NodeId]] = attrs.field(factory=dict)
    _split_versions: frozenset[str] = frozenset()
    _has_warned: bool = False
    # The results of `may_receive` under `_policy`, and of the certificate checks behind them.
    _policy: Policy | None = None
    _releases: dict[tuple[NodeId, str, Audience], bool] = attrs.field(factory=dict)
    _is_trusted: dict[NodeId, bool] = attrs.field(factory=dict)
    _local_key: MemberKey = attrs.field(init=False)
    _identity: NodeId = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        node_id = self._driver.node_id
        self._local_key = member_key(node_id)
        self._identity = node_id.identity

    def invalidate(self) -> None:
        """Make `advertisers` scan the member list again, and `may_receive` decide again."""
        self._advertisers = None
        self._releases.clear()
        self._is_trusted.clear()

    def is_allowed(self, member: NodeId) -> bool:
        """Whether the member may be a replica. Any other could swallow the group's messages."""
        is_instance = member.identity == self._identity
        return is_instance or bool(self._patterns.find(member.path))

    def has_declared(self, member: NodeId) -> bool:
        """Whether a member has declared the group."""
        known = self._driver.members.get(member_key(member))
        return known is not None and known.record.has_handler(OUTBOX_PREFIX + self._group)

    def local(self) -> tuple[NodeId, int]:
        """See `ReplicaContext`."""
        return self._driver.node_id, self._driver.epoch

    def advertisers(self) -> Sequence[Process]:
        """See `ReplicaContext`."""
        if self._advertisers is None:
            self._advertisers = self._scan()
        replicas = [*self._advertisers, (self._local_key, self._driver.epoch)]
        return sorted(replicas, key=lambda process: process[::-1])

    def other_versions(self) -> Mapping[str, Mapping[Process, NodeId]]:
        """Return the replicas of a durable group's other durable versions, by handler."""
        if self._advertisers is None:
            self._advertisers = self._scan()
        return self._versions

    def set_split_versions(self, handlers: Iterable[str]) -> None:
        """Note which of the other versions do not take turns with this one, for the next scan."""
        self._split_versions = frozenset(handlers)

    def _scan(self) -> list[Process]:
        prefix = replica_name(GROUP_PREFIX, self._group)
        advertisers = []
        others = []
        declaration = OUTBOX_PREFIX + self._group
        self.is_declared = False
        self._versions = {}
        for member in self._driver.members:
            self.is_declared |= member.is_live and member.record.has_handler(declaration)
            if member.key == self._local_key or not member.is_live:
                continue
            handlers = member.record.handlers_with_prefix(prefix)
            if self._handler in handlers:
                if self._admits(member.node_id):
                    advertisers.append((member.key, member.record.epoch))
            elif handlers and self.is_allowed(member.node_id):
                record = member.record
                handler = handlers[0]
                is_version = self._is_durable and record.has_handler(keep_name_for(handler))
                if is_version:
                    replicas = self._versions.setdefault(handler, {})
                    replicas[member.key, record.epoch] = member.node_id
                if not is_version or handler in self._split_versions:
                    others.append(member.node_id)
        split_from = min(others, default=None)
        if split_from is not None and self.split_from is None:
            problem = split_problem(split_from)
            logger.warning("group %r %s", self._group, problem, extra={"event": "group.split"})
        self.split_from = split_from
        return advertisers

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
        """See `ReplicaContext`."""
        member = self._driver.members.get(process[0])
        if member is None or member.record.epoch != process[1] or self.is_gone(process):
            return None
        return member.node_id

    def is_gone(self, process: Process) -> bool:
        """See `ReplicaContext`."""
        member = self._driver.members.get(process[0])
        epoch = process[1]
        if member is None:
            return False
        has_ended = member.record.epoch > epoch or (
            member.record.epoch == epoch and not member.is_live
        )
        return has_ended or not self.is_allowed(member.node_id)

    def has_left(self, process: Process) -> bool:
        """See `ReplicaContext`."""
        member = self._driver.members.get(process[0])
        if member is None or member.record.epoch != process[1]:
            return False
        return member.state is MemberState.LEFT

    def rtt_s(self, member: NodeId) -> float:
        """See `ReplicaContext`."""
        return self._driver.direct.rtt_s(member)

    def may_read(self, member: NodeId, topic: str) -> bool:
        """See `ReplicaContext`."""
        return self._driver.policy.may_read(member, topic)

    def may_receive(self, member: NodeId, topic: str, audience: Audience) -> bool:
        """See `ReplicaContext`."""
        policy = self._driver.policy
        if policy is not self._policy or len(self._releases) >= MAX_CACHED_RELEASES:
            self._policy = policy
            self._releases.clear()
        query = (member, topic, audience)
        if (is_released := self._releases.get(query)) is None:
            is_trusted = self._check_certificate(member)
            refusal = release_refusal(member, audience, (topic,), policy, is_trusted=is_trusted)
            is_released = self._releases[query] = not refusal
        return is_released

    def _check_certificate(self, member: NodeId) -> bool:
        if member not in self._is_trusted:
            self._is_trusted[member] = self._driver.trust.is_trusted(member)
        return self._is_trusted[member]


def split_problem(member: NodeId) -> str:
    """Describe a split, as the rest of a sentence that starts with the group."""
    return (
        f"is split: {member} has other topics, or differs in having a key, so both sides handle "
        "the messages that they share; to change these options, use a new group name"
    )
