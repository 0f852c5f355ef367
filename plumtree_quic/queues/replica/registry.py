"""A node's queue groups."""

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

import attrs

from plumtree_quic.concurrency.loop_thread import current_caller
from plumtree_quic.errors import ConfigError
from plumtree_quic.observe.application import DROP_REASONS
from plumtree_quic.observe.callback_health import HealthIssue
from plumtree_quic.queues.protocol.replica.isolation import Isolation
from plumtree_quic.rpc.handlers import Handlers

if TYPE_CHECKING:
    from plumtree_quic.queues.replica.group import Group


@attrs.define(eq=False, repr=False)
class Groups:
    """Registers groups. Iterating yields them once the node is running."""

    _handlers: Handlers
    isolation: Isolation = attrs.field(factory=Isolation)
    _by_name: "dict[str, Group]" = attrs.field(factory=dict)
    _attach: "Callable[[Group], None] | None" = None

    def __iter__(self) -> Iterator[Group]:
        return iter(list(self._by_name.values()) if self._attach is not None else ())

    def add(self, group: Group) -> None:
        """Register a group. Raises ConfigError if its name is taken, or it does not fit."""
        if (other := self._by_name.get(group.name)) is not None:
            raise ConfigError(
                f"group {group.name!r} already has subscriber {other.label}; give one subscriber "
                "a list of topics, or use another group name"
            )
        self._handlers.add_builtins(group.builtins)
        for name, builtin in group.unadvertised.items():
            self._handlers.add_unadvertised(name, builtin)
        if self._attach is not None:
            self._attach(group)
        self._by_name[group.name] = group

    def calling_group(self) -> str:
        """Return the name of the group whose call is running this code, or ""."""
        task, call = current_caller()
        for group in self:
            calls = group.calls()
            if task in group.pool.tasks or (call is not None and call in calls.values()):
                return group.name
        return ""

    def start(self, attach: Callable[[Group], None]) -> None:
        """Call `attach` for each group, now and when one is added."""
        for group in self._by_name.values():
            attach(group)
        self._attach = attach

    def readiness(self) -> tuple[str, ...]:
        """Return why the groups are not ready."""
        reasons = []
        for group in self:
            if not (group.replica.is_ready or group.replica.is_standby):
                reasons.append(f"group {group.name!r} has not heard from all of its replicas yet")
            elif group.awaits_other_version:
                reasons.append(f"group {group.name!r} is fetching the backlog of its other version")
            elif group.replica.awaits_large_message:
                reasons.append(f"group {group.name!r} is waiting for a large message to arrive")
            elif group.awaits_key:
                reasons.append(f"group {group.name!r} is waiting for the key of a private message")
        return tuple(reasons)

    def health_issues(self, now: float) -> list[HealthIssue]:
        """Return the groups' health issues for `Node.health`. Thread-safe."""
        return [
            HealthIssue(f"group {group.name!r}", problem=problem)
            for group in self
            for problem in group.problems(now)
        ]

    def stats(self) -> dict[str, int]:
        """Return the loss counters of all groups together."""
        return {
            f"group_dropped_{reason}": sum(group.replica.counts[reason] for group in self)
            for reason in DROP_REASONS
        }
