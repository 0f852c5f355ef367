"""A node's copy of one shared map: applies changes, and tells watchers about them."""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Container

import attrs

from plumtree_quic.api.map_reads import Changes
from plumtree_quic.api.message import Message
from plumtree_quic.concurrency.waiters import Waiters
from plumtree_quic.config.arguments import check_timeout
from plumtree_quic.errors import MapFull, MapNotReady, NotAllowed, TimedOut, WireError
from plumtree_quic.ids import NodeId
from plumtree_quic.maps.file import MapFile
from plumtree_quic.maps.protocol.state import DEFAULT_VERSION, MAX_TOMBSTONES, MapState
from plumtree_quic.maps.types import MapTypes
from plumtree_quic.messages.builtin_names import MAP_PREFIX
from plumtree_quic.messages.keys import MAX_AUDIENCE_BYTES, PUBLIC, Audience
from plumtree_quic.messages.maps import MAX_MAP_BYTES, UNKNOWN, Attribution, Attributions, MapItems
from plumtree_quic.pubsub.broadcaster import Broadcaster
from plumtree_quic.runtime.state import NodeState
from plumtree_quic.wire.maps import change_headers, read_change


@attrs.define(eq=False, repr=False)
class MapCopy:
    """One copy.

    Attributes:
        file: None until the node has started, and if it has no state directory.
        has_file: whether it started from a saved copy.
        refused: the entries that were not applied, by reason.
        changed: woken by each change, when the copy becomes ready, and when the node closes.
    """

    name: str
    node: NodeState
    _broadcaster: Broadcaster
    state: MapState = attrs.field(factory=MapState)
    file: MapFile | None = None
    has_file: bool = False
    is_ready: bool = False
    refused: Counter[str] = attrs.field(factory=Counter)
    was_full_at: float = float("-inf")
    types: MapTypes = attrs.field(init=False)
    changed: Waiters = attrs.field(factory=Waiters)
    wall_us: Callable[[], int] = lambda: time.time_ns() // 1_000

    def __attrs_post_init__(self) -> None:
        self.types = MapTypes(self.state.values)
        self.state.on_value = self.types.update

    @property
    def handler(self) -> str:
        """The name of the built-in handler, by which member records show who has a copy."""
        return MAP_PREFIX + self.name

    def may_read(self, member: NodeId) -> bool:
        """Whether the policy allows the member to have a copy."""
        policy = self.node.driver().policy
        return policy.may_join(member) and policy.may_read(member, self.name)

    def may_write(self, member: NodeId) -> bool:
        """Whether the member is a writer. A copy accepts entries from nobody else."""
        policy = self.node.driver().policy
        return self.may_read(member) and policy.may_publish(member, (self.name,))

    def author_of(self, key: str) -> NodeId | None:
        """Return who wrote the key's entry, or None if there is none or its author is unknown."""
        return self.state.attributions.get(key, UNKNOWN).author

    def time_of(self, key: str) -> float | None:
        """Return when a key that is set was written, in Unix seconds, or None for a default."""
        version = self.state.entries[key].version
        return None if version == DEFAULT_VERSION else version / 1e6

    def audience(self) -> Audience | None:
        """Return the map's readers according to this node's policy, or None if it is public."""
        policy = self.node.driver().policy
        return policy.audience(self.name) if policy.is_private_topic(self.name) else None

    def values(self) -> dict[str, bytes]:
        """Return the live values. Thread-safe. Raises MapNotReady."""
        if not self.is_ready:
            raise MapNotReady(f"map {self.name!r} has not been loaded yet: wait for its ready()")
        return self.state.values

    async def wait_ready(self, timeout_s: float | None) -> None:
        """Wait until the copy is complete. Raises TimedOut or NodeClosed."""
        self.node.check_loop()
        try:
            async with asyncio.timeout(timeout_s):
                while not self.is_ready:
                    self.node.driver()
                    await self.changed.wait()
        except TimeoutError:
            raise TimedOut(
                f"map {self.name!r} was not loaded within {timeout_s:g} s: this node must join its "
                "cluster, and reach a member that has the map and may publish to its topic"
            )

    async def write(
        self,
        changes: dict[str, bytes | None],
        timeout: object,  # noqa: ASYNC109
        *,
        is_default: bool = False,
        is_rewrite: bool = False,
    ) -> None:
        """Apply, save and broadcast validated changes. See `SharedMap.put` for errors."""
        timeout_s = check_timeout(timeout)
        started_at = time.monotonic()
        self._check_writable()
        await self.wait_ready(timeout_s)
        self._check_writable()
        if not is_rewrite and sum(value is None for value in changes.values()) > MAX_TOMBSTONES:
            # The first tombstones would be evicted at once, and not every copy keeps evicted ones.
            raise MapFull(
                f"cannot delete more than {MAX_TOMBSTONES:,} keys of map {self.name!r} at once: "
                "delete them in two steps"
            )
        if not is_rewrite:
            self.types.check(changes)
        attribution = Attribution(self.node.node_id, self.audience())
        items = (
            self.state.rewrite(list(changes), self.wall_us(), attribution)
            if is_rewrite
            else self.state.write(changes, self.wall_us(), attribution, is_default=is_default)
        )
        if items is None:
            raise MapFull(
                f"map {self.name!r} would exceed {MAX_MAP_BYTES:,} bytes: delete some keys"
            )
        self.changed.wake()
        try:
            remaining_s = None if timeout_s is None else started_at + timeout_s - time.monotonic()
            async with asyncio.timeout(remaining_s):
                # In the other order, a crash could leave a value that only readers have.
                if self.file is not None:
                    await self.file.save()
                await self._broadcast(items)
        except TimeoutError:
            raise TimedOut(f"the change to map {self.name!r} timed out, but may still take effect")
        await self._broadcaster.yielder.yield_if_due()

    async def _broadcast(self, items: MapItems) -> None:
        """Publish entries. They share bundles and commits, because only the last one waits."""
        for count, (key, entry) in enumerate(items, 1):
            await self._broadcaster.broadcast(
                (entry.value,),
                self.name,
                timeout=None,
                trace=None,
                headers=change_headers(key, entry),
                awaits_store=count == len(items),
            )
            await self._broadcaster.yielder.yield_if_due()

    def _check_writable(self) -> None:
        policy = self.node.driver_for_broadcast().policy
        if self._broadcaster.reject_reason:
            raise NotAllowed(self._broadcaster.reject_reason)
        if not self.may_write(self.node.node_id):
            raise NotAllowed(
                f"{policy.name} does not allow {self.node.node_id} to change map {self.name!r}: "
                "that takes the permission to publish to the topic of that name"
            )

    async def update_map(self, message: Message) -> None:
        """Apply a broadcast change."""
        if self.node.is_live() and self.may_write(message.origin):
            audience = None if message._audience == PUBLIC else message._audience
            try:
                key, entry = read_change(message.headers, message.payload)
                if audience is not None and audience.size > MAX_AUDIENCE_BYTES:
                    raise WireError("map audience is too large")
            except WireError:
                self.refused["malformed"] += 1
                return
            self.merge([(key, entry)], {key: Attribution(message.origin, audience)})

    def merge(
        self, items: MapItems, attributions: Attributions, evicted: Container[str] = ()
    ) -> int:
        """Apply a writer's entries, and return how many changed the hashes."""
        now_us = self.wall_us()
        changed_count = 0
        for key, entry in items:
            attribution = attributions.get(key, UNKNOWN)
            match self.state.merge(key, entry, now_us, attribution, is_evicted=key in evicted):
                case "merged":
                    changed_count += 1
                    self.changed.wake()
                case "attributed":
                    changed_count += 1
                case "ahead":
                    self.refused["ahead"] += 1
                case "full":
                    self.refused["full"] += 1
                    self.was_full_at = time.monotonic()
        return changed_count

    async def changes(self, cursor: list[int], wait_s: float | None) -> Changes:
        """Return the next page after `cursor`, once there is one or `wait_s` has passed."""
        await self.wait_ready(wait_s)
        state = self.state
        epoch = self.node.driver().epoch
        if cursor[:2] == [epoch, state.revision]:
            await self.changed.wait(wait_s)
        old_epoch, revision, evicted = cursor or (0, 0, 0)
        # Deletions may have been forgotten since the last page.
        is_reset = old_epoch != epoch or state.evicted_revision > max(revision, evicted)
        items, revision = state.changes_since(0 if is_reset else revision)
        cursor = [epoch, revision, state.evicted_revision]
        return Changes(items, cursor, is_reset, revision < state.revision)
