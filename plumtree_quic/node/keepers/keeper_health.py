"""Tells when a keeper's messages are at risk, for health, the log, metrics and `status`."""

import logging
from collections import defaultdict

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.node.keepers.archive import READ_RETRY_S, Archive
from plumtree_quic.observe.application import KeptGroupStats
from plumtree_quic.observe.callback_health import CallbackIssue
from plumtree_quic.proto.keepers.directory import (
    MAX_LEDGERS,
    MAX_LEDGERS_PER_IDENTITY,
    Candidate,
    Directory,
)
from plumtree_quic.proto.keepers.kept_group import KeptGroup
from plumtree_quic.store.contract import MessageStore

logger = logging.getLogger("plumtree_quic")

# How long a new group has to answer.
UNREACHABLE_S = 10.0
# The share of its time or space that a pending message may use.
WARNING_SHARE = 1 / 3


@attrs.define(eq=False, repr=False)
class KeeperHealth:
    """The health of one keeper's groups. Other threads may read the attributes.

    Attributes:
        problems: one for each group name, as the rest of a sentence about that group.
        last_stats: the result of `group_stats` at the last `update`.
    """

    _directory: Directory
    _archive: Archive
    _store: MessageStore | None
    problems: dict[str, str] = attrs.field(factory=dict)
    last_stats: list[KeptGroupStats] = attrs.field(factory=list)
    _logged: set[tuple[str, str]] = attrs.field(factory=set)
    _unknown_since: dict[Candidate, float] = attrs.field(factory=dict)

    def update(self, now: float, *, has_published: bool, may_relay: bool) -> None:
        """Find the problems, and log the new ones."""
        directory = self._directory
        identities = self._identities()
        # By name and identity, so that another member cannot hide a group's problem with its own.
        found: defaultdict[str, dict[NodeId, str]] = defaultdict(dict)
        for group in directory.groups:
            ledger = group.ledger
            if problem := self._problem(group, now, may_relay=may_relay):
                owner = f"of {ledger.identity} " if len(identities[ledger.name]) > 1 else ""
                found[ledger.name].setdefault(ledger.identity, owner + problem)
        self._unknown_since = {key: self._unknown_since.get(key, now) for key in directory.unknown}
        for (handler, identity), since in sorted(self._unknown_since.items()):
            if has_published and now - since > UNREACHABLE_S:
                found[handler.split(":")[1]][identity] = (
                    f"of {identity} has no replica that this node can reach, so this node keeps no "
                    "messages for it; allow a direct connection"
                )
        for handler, identity in sorted(directory.refused)[:MAX_LEDGERS]:
            found[handler.split(":")[1]][identity] = (
                f"of {identity} is not kept: the limits are {MAX_LEDGERS_PER_IDENTITY} durable "
                f"groups per identity and {MAX_LEDGERS} in total; remove some with forget_group"
            )
        current = {(name, each) for name in found for each in found[name].values()}
        for name, problem in sorted(current - self._logged):
            logger.warning("group %r %s", name, problem, extra={"event": "group.unserved"})
        self._logged = current
        self.problems = {name: "; the group ".join(found[name].values()) for name in found}
        self.last_stats = self.group_stats()

    def _identities(self) -> dict[str, set[NodeId]]:
        """Return the identities that use each group name."""
        directory = self._directory
        kept = {(each.ledger.handler, each.ledger.identity) for each in directory.groups}
        identities = defaultdict(set)
        for handler, identity in kept | directory.unknown | directory.refused:
            identities[handler.split(":")[1]].add(identity)
        return identities

    def _problem(self, group: KeptGroup, now: float, *, may_relay: bool) -> str:
        place = "message cache" if self._store is None else "store"
        problems = []
        is_waiting = group.ledger.pending or not group.ledger.is_loaded
        if is_waiting and now - self._archive.read_failed_at < 3 * READ_RETRY_S:
            problems.append("waits for messages that this node cannot read from its store")
        elif problem := group.problem(now):
            problems.append(f"{problem}, so messages wait in this node's {place} until they expire")
        if self._used(group) >= WARNING_SHARE:
            problems.append(
                f"has pending messages that have used a third of their time or space in the {place}"
            )
        if problems and group.replicas:
            problems[-1] += "; check the health of its replicas, or add more"
        elif problems:
            problems[-1] += "; start a replica, or use forget_group if the group is retired"
        if group.ledger.shape.is_named and self._store is not None and not may_relay:
            problems.append("names this node in keepers, but the policy does not allow it to relay")
        return "; it ".join(problems)

    def _used(self, group: KeptGroup) -> float:
        now = self._archive.now()
        pending = group.ledger.pending.items() if group.ledger.is_loaded else ()
        retention = self._archive.retention
        return max((retention.used(key, each.lowest, now) for key, each in pending), default=0.0)

    def issues(self) -> list[CallbackIssue]:
        """Return the problems for `Node.health`. Thread-safe."""
        problems = self.problems.items()
        return [CallbackIssue(f"group {name!r}", problem=problem) for name, problem in problems]

    def group_stats(self) -> list[KeptGroupStats]:
        """Return the state of the groups, by name."""
        names = {group.ledger.name for group in self._directory.groups}.union(self.problems)
        return [self._stats_of(name) for name in sorted(names)]

    def _stats_of(self, name: str) -> KeptGroupStats:
        groups = self._directory.named(name)
        waiting = [group for group in groups if group.ledger.pending] or groups
        return KeptGroupStats(
            name=name,
            # Another identity with the same name must not hide an outage.
            replicas=min((len(group.replicas) for group in waiting), default=0),
            pending=sum(group.ledger.pending.size() for group in groups),
            used=round(max(map(self._used, groups), default=0.0), 3),
            problem=self.problems.get(name, ""),
        )
