"""Loads and repairs a copy of a shared map, by comparing it with other copies. Copies only pull."""

import asyncio
import contextlib
import time
from collections.abc import Callable

import attrs

from plumtree_quic.concurrency.waiters import Waiters
from plumtree_quic.driver.driver import Driver
from plumtree_quic.errors import NotAllowed, PlumtreeError, WireError
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.maps import Comparison, MapPage
from plumtree_quic.node.maps.copy import MapCopy
from plumtree_quic.node.rpc.requests import OutgoingRequest, Requests
from plumtree_quic.proto.maps.planner import MAX_PAUSE_S, MIN_PAUSE_S, Copies, Planner
from plumtree_quic.wire.maps import pack_comparison, pack_page, read_comparison, read_page

REQUEST_TIMEOUT_S = 5.0
READY_POLL_S = 0.05
MAX_PAGES = 1_024


@attrs.define(eq=False, repr=False)
class MapSync:
    """Keeps `copy` current. Start `run` once the node is running.

    Attributes:
        planner: None until the node has the member list.
        repaired: the number of entries that comparisons have supplied.
    """

    copy: MapCopy
    _requests: Requests
    planner: Planner | None = None
    has_file: bool = False
    repaired: int = 0
    _wakeup: Waiters = attrs.field(factory=Waiters)
    # Whether `_policy` allows each holder of a copy to read and to write.
    _roles: dict[NodeId, tuple[bool, bool]] = attrs.field(factory=dict)
    _policy: object = None

    @property
    def handler(self) -> str:
        """The name of the built-in handler, by which member records show who has a copy."""
        return f"map:{self.copy.name}"

    def copies(self, driver: Driver) -> Copies:
        """Return the other copies."""
        core, handler, policy = driver.core, self.handler, driver.admission.policy
        holders = sorted(
            (member.record.epoch, member.node_id)
            for member in list(core.table)
            if member.is_live and handler in member.record.handlers and member.key != core.key
        )
        # The answers are remembered, because a large cluster has many copies.
        roles = self._roles if policy is self._policy else {}
        self._policy = policy
        self._roles = {
            each: roles.get(each) or (self.copy.may_read(each), self.copy.may_write(each))
            for _, each in holders
        }
        return Copies(
            [each for each, (_, may_write) in self._roles.items() if may_write],
            [each for each, role in self._roles.items() if role == (True, False)],
            {link.peer for link in list(driver.endpoint.links())},
        )

    async def hurry(self) -> None:
        """Compare soon, because broadcasts may have been missed."""
        if self.planner is not None:
            self.planner.hurry(time.monotonic())
            self._wakeup.wake()

    def respond(self, peer: NodeId, payload: bytes) -> bytes:
        """Answer a comparison. Raises WireError."""
        request, state = read_comparison(payload), self.copy.state
        if self.planner is not None and not request.hashes:
            self.planner.on_asked(peer, request.root, state.root, time.monotonic())
            self._wakeup.wake()
        items, has_more = state.differences(request)
        return pack_page(MapPage(state.root, self.copy.is_ready, has_more, items))

    async def run(self, is_node_ready: Callable[[], bool], is_cut_off: Callable[[], bool]) -> None:
        """Run until canceled. `is_cut_off` is true while no seed has ever answered."""
        driver = self.copy.node.driver()
        while not is_node_ready():
            await self._wakeup.wait(READY_POLL_S)
        planner = self.planner = self.planner or Planner(driver.rng, time.monotonic())
        while not self.copy.is_ready:
            await self._load(driver, planner, is_cut_off)
        while True:
            while (pause_s := planner.next_at - time.monotonic()) > 0.001:
                await self._wakeup.wait(min(pause_s, MAX_PAUSE_S))
            copies, repaired = self.copies(driver), self.repaired
            writer, reader = planner.plan(copies, time.monotonic())
            try:
                await self._compare(planner, writer)
                if reader is not None and await self._differs(reader):
                    await self._compare(planner, planner.writer_to_dial(copies, time.monotonic()))
            finally:
                planner.end_round(time.monotonic(), had_news=self.repaired > repaired)

    async def _load(self, driver: Driver, planner: Planner, is_cut_off: Callable[[], bool]) -> None:
        """Ask the writers once each, or until the copy is ready."""
        copy = self.copy
        for writer in [*planner.startup_writers(self.copies(driver)), None]:
            await self._compare(planner, writer)
            may_start = copy.may_write(driver.core.local_id) and (self.has_file or not is_cut_off())
            copies, now = self.copies(driver), time.monotonic()
            if planner.is_ready(copies, now, may_start=may_start, has_file=self.has_file):
                copy.is_ready = True
                copy.changed.wake()
                copy.node.peer_waiters.wake()
                return
        await asyncio.sleep(MIN_PAUSE_S)

    async def _differs(self, reader: NodeId) -> bool:
        with contextlib.suppress(PlumtreeError):
            page = await self._ask(reader, Comparison(self.copy.state.root))
            return page.is_ready and page.root != self.copy.state.root
        return False

    async def _compare(self, planner: Planner, writer: NodeId | None) -> None:
        if writer is None:
            return
        state = self.copy.state
        try:
            # Readiness counts as of the first reply, since later pages may miss earlier keys.
            first = page = await self._ask(writer, Comparison(state.root))
            if page.root != state.root:
                page = await self._pull(writer)
        except PlumtreeError as error:
            self.copy.refused["malformed"] += isinstance(error, WireError)
            planner.on_failed(writer)
        else:
            roots = state.root, page.root
            planner.on_compared(writer, roots, time.monotonic(), is_ready=first.is_ready)
        # A writer accepts only a few dozen links, and other copies may be waiting for one.
        if (driver := self.copy.node.started_driver) is not None:
            driver.leases.skip_linger(writer)

    async def _pull(self, writer: NodeId) -> MapPage:
        """Fetch the entries of all differing buckets, and return the last page."""
        copy = self.copy
        request = Comparison(copy.state.root, tuple(copy.state.hashes))
        for _ in range(MAX_PAGES):
            page = await self._ask(writer, request)
            if not copy.may_write(writer):
                raise NotAllowed(f"{writer} is no longer a writer")
            self.repaired += copy.merge(page.items)
            if not page.has_more:
                return page
            if not page.items or page.items[-1][0] <= request.after:
                break
            request = attrs.evolve(request, after=page.items[-1][0])
        raise WireError("a map comparison does not end")

    async def _ask(self, member: NodeId, comparison: Comparison) -> MapPage:
        request = OutgoingRequest(self.handler, pack_comparison(comparison), b"", REQUEST_TIMEOUT_S)
        return read_page(await self._requests.request(member, request))
