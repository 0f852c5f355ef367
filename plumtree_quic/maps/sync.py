"""Loads and repairs a copy of a shared map: runs the comparisons that its planner asks for."""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable
from typing import ClassVar

import attrs

from plumtree_quic.concurrency.tasks import spawn
from plumtree_quic.concurrency.waiters import Waiters
from plumtree_quic.driver.driver import Driver
from plumtree_quic.errors import PlumtreeError
from plumtree_quic.ids import NodeId
from plumtree_quic.maps.comparisons import Comparisons
from plumtree_quic.maps.copy import MapCopy
from plumtree_quic.maps.protocol.audiences import AudienceUpdate
from plumtree_quic.maps.protocol.planner import MAX_PAUSE_S, MIN_PAUSE_S, OtherCopies, Planner
from plumtree_quic.rates import poll_interval
from plumtree_quic.rpc.transport import RpcTransport
from plumtree_quic.security.policy import Policy
from plumtree_quic.wire.maps import pack_page, read_comparison

logger = logging.getLogger("plumtree_quic")

# How long application code waits for a map at startup.
LOAD_TIMEOUT_S = 10.0
# How long a copy with a file tries to catch up first. Seeds get 3.5 s to respond.
CATCH_UP_TIMEOUT_S = 4.0
READY_POLL_S = 0.05
# How long a loading copy waits for a link to a writer, before it also dials the next one. Even if
# none of MAX_STARTUP_DIALS writers is reachable, their requests time out within LOAD_TIMEOUT_S.
DIAL_STAGGER_S = 0.5
# The pause between attempts to load a map whose entries are withheld, which can go on for long.
REFUSED_PAUSE_S = 2.0


@attrs.define(eq=False, repr=False)
class MapSync:
    """Keeps `copy` current. Start `run` once the node is running.

    Attributes:
        planner: None until the node has the member list.
        is_overdue: whether the copy was still not loaded after LOAD_TIMEOUT_S.
    """

    OVERDUE_PROBLEM: ClassVar[str] = (
        f"has not loaded within {LOAD_TIMEOUT_S:g} s, so reads raise MapNotReady: check that this "
        "node has joined its cluster, and that a writer of the map is running"
    )

    copy: MapCopy
    comparisons: Comparisons
    _transport: RpcTransport
    planner: Planner | None = None
    is_overdue: bool = False
    _wakeup: Waiters = attrs.field(factory=Waiters)
    # Whether `_policy` allows each holder of a copy to read and to write.
    _roles: dict[NodeId, tuple[bool, bool]] = attrs.field(factory=dict)
    _policy: object = None
    _applied_policy: Policy | None = None
    _audience_update: AudienceUpdate | None = None

    def copies(self, driver: Driver) -> OtherCopies:
        """Return the other copies."""
        local_id = driver.node_id
        handler = self.copy.handler
        policy = driver.policy
        holders = sorted(
            (member.record.epoch, member.node_id)
            for member in list(driver.members)
            if member.is_live and member.record.has_handler(handler) and member.node_id != local_id
        )
        # The answers are remembered, because a large cluster has many copies.
        roles = self._roles if policy is self._policy else {}
        self._policy = policy
        self._roles = {
            each: roles.get(each) or (self.copy.may_read(each), self.copy.may_write(each))
            for _, each in holders
        }
        linked = {link.peer for link in list(self._transport.links())}
        own_rank = (not self.copy.may_write(local_id), driver.epoch, local_id)
        return OtherCopies(
            [each for each, (_, may_write) in self._roles.items() if may_write],
            [each for each, role in self._roles.items() if role == (True, False)],
            linked,
            has_linked_senior=any(
                (not self._roles[each][1], epoch, each) < own_rank
                for epoch, each in holders
                if each in linked and self._roles[each][0]
                if each not in self.comparisons.incomplete
            ),
        )

    async def compare_soon(self) -> None:
        """Compare soon, because broadcasts may have been missed."""
        if self.planner is not None:
            self.planner.compare_soon(time.monotonic())
            self._wakeup.wake()

    def apply_policy(self) -> None:
        """Keep the audience of this identity's entries in line with the policy, once loaded."""
        copy = self.copy
        driver = copy.node.driver()
        if not copy.is_ready or self.planner is None:
            return
        if driver.policy is not self._applied_policy:
            self._on_new_policy(driver)
        if (update := self._audience_update) is None:
            return
        if update.apply(self.copies(driver).writers if update.deferred else (), copy.wall_us()):
            self.planner.compare_soon(time.monotonic())
            self._wakeup.wake()

    def _on_new_policy(self, driver: Driver) -> None:
        copy = self.copy
        if self._applied_policy is not None:
            self.comparisons.refusals.retry()
        self._applied_policy = driver.policy
        self._audience_update = None
        # A policy that calls the map public may be outdated, so only a new write lifts an audience.
        if (audience := copy.audience()) is not None and copy.may_write(copy.node.node_id):
            self._audience_update = AudienceUpdate(copy.state, copy.node.node_id, audience)
            self._audience_update.begin(copy.wall_us())

    def respond(self, peer: NodeId, payload: bytes) -> bytes | None:
        """Answer a comparison, or return None to refuse it. Raises WireError."""
        request = read_comparison(payload)
        page = self.comparisons.answer(peer, request) if self.copy.node.is_live() else None
        if page is None:
            return None
        if self.planner is not None and not request.hashes:
            self.planner.on_asked(peer, request.root, page.root, time.monotonic())
            self._wakeup.wake()
        return pack_page(page)

    async def run(self, is_node_ready: Callable[[], bool], is_cut_off: Callable[[], bool]) -> None:
        """Run until canceled. `is_cut_off` is true while no seed has ever answered."""
        driver = self.copy.node.driver()
        if self.copy.file is not None and self.planner is None and not self.copy.has_file:
            self.copy.has_file = await self.copy.file.load_with_retries()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CATCH_UP_TIMEOUT_S if self.copy.has_file else None):
                started_at = time.monotonic()
                while not is_node_ready():
                    delay_s = poll_interval(READY_POLL_S, time.monotonic() - started_at)
                    await self._wakeup.wait(delay_s)
                self.planner = self.planner or Planner(driver.rng, time.monotonic())
                await self._load(driver, self.planner, is_cut_off)
        planner = self.planner = self.planner or Planner(driver.rng, time.monotonic())
        self.copy.is_ready = True
        self.copy.changed.wake()
        self.copy.node.peer_waiters.wake()
        while True:
            while (pause_s := planner.next_at - time.monotonic()) > 0.001:
                await self._wakeup.wait(min(pause_s, MAX_PAUSE_S))
            copies = self.copies(driver)
            repaired = self.comparisons.repaired
            writer, reader = planner.plan(copies, time.monotonic())
            try:
                await self._compare(planner, writer)
                if reader is not None and await self.comparisons.differs_from(reader):
                    await self._compare(planner, planner.writer_to_dial(copies, time.monotonic()))
            finally:
                planner.end_round(time.monotonic(), had_news=self.comparisons.repaired > repaired)

    async def _load(self, driver: Driver, planner: Planner, is_cut_off: Callable[[], bool]) -> None:
        """Ask the writers, until the copy is complete."""
        copy = self.copy
        refusals = self.comparisons.refusals

        def is_complete() -> bool:
            now = time.monotonic()
            copies = self.copies(driver)
            if self.comparisons.is_refused or refusals.withheld(now):
                return False
            may_start = copy.may_write(driver.node_id) and (copy.has_file or not is_cut_off())
            return planner.is_ready(copies, now, may_start=may_start, has_file=copy.has_file)

        while not copy.is_ready:
            writers = planner.startup_writers(self.copies(driver))
            if await self._ask_until(is_complete, planner, writers):
                return
            is_withheld = refusals.withheld(time.monotonic())
            await asyncio.sleep(REFUSED_PAUSE_S if is_withheld else MIN_PAUSE_S)

    async def _ask_until(
        self, is_complete: Callable[[], bool], planner: Planner, writers: list[NodeId]
    ) -> bool:
        """Ask the writers in turn, without waiting on unreachable ones. Return `is_complete()`."""
        calls: list[asyncio.Task[None]] = []
        try:
            for writer in writers:
                calls.append(spawn(self._compare(planner, writer)))
                await asyncio.wait(calls[-1:], timeout=DIAL_STAGGER_S)
                if self._transport.link(writer) is not None:
                    await calls[-1]  # otherwise, two writers would each send the whole map
                if is_complete():
                    return True
            for call in asyncio.as_completed(calls):
                await call
                if is_complete():
                    return True
        finally:
            for task in calls:
                task.cancel()
        await self._compare(planner, None)
        return is_complete()

    async def report_if_overdue(self) -> None:
        """Set `is_overdue` and log a warning, unless the copy loads in time."""
        with contextlib.suppress(PlumtreeError):
            await self.copy.wait_ready(LOAD_TIMEOUT_S)
        if not self.copy.is_ready and self.copy.node.is_live():
            self.is_overdue = True
            self.copy.node.peer_waiters.wake()
            extra = {"event": "shared_map.not_loaded"}
            logger.warning("map %r %s", self.copy.name, self.OVERDUE_PROBLEM, extra=extra)

    async def _compare(self, planner: Planner, writer: NodeId | None) -> None:
        writers = [each for each, (_, may_write) in self._roles.items() if may_write]
        self.comparisons.refusals.prune(writers, time.monotonic())
        self.comparisons.incomplete.intersection_update(self._roles)
        if writer is None:
            return
        await self.comparisons.compare(writer, planner)
        # A writer accepts only a few dozen links, and other copies may be waiting for one.
        self._transport.channel.skip_linger(writer)
