"""Reads the other keepers' records of a group, and fetches the jobs that this one lacks.

Offers wait for a comparison, so that must never wait for the disk, or for a fetch.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Collection
from itertools import islice, starmap
from math import inf

import attrs

from plumtree_quic import wire
from plumtree_quic.concurrency.waiters import Waiters
from plumtree_quic.driver.driver import Driver
from plumtree_quic.errors import PlumtreeError, WireError
from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.builtin_names import COMPARE_HANDLER, FETCH_HANDLER
from plumtree_quic.messages.copies import Compare, Fetch, Fetched
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.job_stores import MAX_RANGES
from plumtree_quic.queues.job_store.indexer import JobIndexer
from plumtree_quic.queues.protocol.job_store.declared import DeclaredGroup
from plumtree_quic.queues.protocol.job_store.directory import Directory
from plumtree_quic.queues.protocol.job_store.offer_planner import CALL_TIMEOUT_S
from plumtree_quic.queues.protocol.job_store.peers import PeerKeeper
from plumtree_quic.rpc.requests import OutgoingRequest, Requests
from plumtree_quic.store.contract import StoredBundle
from plumtree_quic.wire import copies

logger = logging.getLogger("plumtree_quic")

POLL_INTERVAL_S = 0.5
INTERVAL_S = 5.0
# How often whole records are read, which finds the jobs that this keeper has lost to corruption.
FULL_INTERVAL_S = 300.0
KEY_WAIT_S = 2.0
KEY_POLL_INTERVAL_S = 0.01


@attrs.define(eq=False, repr=False)
class Comparisons:
    """Run `compare` and `refill` in a task each."""

    _driver: Driver
    _requests: Requests
    _directory: Directory
    _indexer: JobIndexer
    _prompted: Waiters = attrs.field(factory=Waiters)

    async def _call(self, peer: PeerKeeper, handler: str, payload: bytes) -> bytes:
        request = OutgoingRequest(handler, payload, b"", CALL_TIMEOUT_S)
        return await self._requests.request(peer.node_id, request)

    # --- comparing --------------------------------------------------------------------------------

    async def compare(self, declared: DeclaredGroup) -> None:
        """Compare with the other keepers until canceled."""
        peers = declared.peers
        full_at = time.monotonic()
        while True:
            started_at = time.monotonic()
            peers.live = {
                process: peers.live.get(process) or PeerKeeper(node_id)
                for process, node_id in self._instances().items()
            }
            if started_at >= full_at:
                full_at = started_at + FULL_INTERVAL_S
                for peer in peers.live.values():
                    peer.start_over()
            await asyncio.gather(*(self._compare(declared, *each) for each in peers.live.items()))
            now = time.monotonic()
            declared.is_changed |= peers.on_compared(started_at, now)
            while time.monotonic() < now + INTERVAL_S:
                await self._wait(declared)
                if any(each.awaits_comparison for each in self._directory.serving(declared)):
                    break
                asked = {each.node_id for each in peers.live.values()}
                if not asked.issuperset(peers.first_copy.uncompared):
                    break

    async def _wait(self, declared: DeclaredGroup) -> None:
        """Wait for one poll interval, and meanwhile read the records of prompting peers."""
        deadline = time.monotonic() + POLL_INTERVAL_S
        while (remaining_s := deadline - time.monotonic()) > 0:
            prompting = [each for each in declared.peers.live.items() if each[1].is_prompting]
            await asyncio.gather(*(self._read(declared, *each) for each in prompting))
            if not prompting:
                await self._prompted.wait(remaining_s)

    async def prompt(self, declared: DeclaredGroup, members: Collection[NodeId]) -> None:
        """Ask the keepers among these members to read this one's record now."""

        async def prompt(process: Process, peer: PeerKeeper) -> None:
            call = _first_call(declared, process, peer)._replace(is_prompt=True)
            with contextlib.suppress(PlumtreeError):  # the periodic comparisons remain
                await self._call(peer, COMPARE_HANDLER, copies.pack_compare(call))

        peers = [each for each in declared.peers.live.items() if each[1].node_id in members]
        await asyncio.gather(*starmap(prompt, peers))

    def on_prompted(self, declared: DeclaredGroup, keeper: NodeId) -> None:
        """Note that another keeper waits for this one to read its record."""
        for peer in declared.peers.live.values():
            peer.is_prompting |= peer.node_id == keeper
        self._prompted.wake()

    def _instances(self) -> dict[Process, NodeId]:
        driver = self._driver
        return {
            (each.key, each.epoch): each.node_id
            for each in driver.members
            if each.is_live and each.node_id != driver.node_id
            if driver.streams.has_local_identity(each.node_id)
        }

    async def _compare(self, declared: DeclaredGroup, process: Process, peer: PeerKeeper) -> None:
        await self._read(declared, process, peer)
        if peer.is_answering:
            peer.update_overdue(declared)

    async def _read(self, declared: DeclaredGroup, process: Process, peer: PeerKeeper) -> None:
        peer.is_prompting = False
        call = _first_call(declared, process, peer)
        try:
            while True:
                reply = await self._call(peer, COMPARE_HANDLER, copies.pack_compare(call))
                page = copies.read_page(reply)
                peer.page = None
                peer.is_answering = True
                if call.start is None:
                    call = call._replace(first_version=page.version)
                self._indexer.flush()
                for row in page.rows:
                    peer.merge(declared, row)
                if page.is_last:
                    peer.finish(declared, page, call.first_version)
                    return
                start = (page.rows[-1].stream, page.rows[-1].last + 1)
                if call.start is not None and start <= call.start:
                    raise WireError("the pages of a record do not ascend")
                call = call._replace(start=start)
        except PlumtreeError:
            peer.page = None  # if this lasts, the peer counts as missing
            peer.is_answering = False

    # --- readiness --------------------------------------------------------------------------------

    def _starting(self) -> list[DeclaredGroup]:
        groups = self._directory.declared.copy().values()
        return [
            each for each in groups if each.has_publishers and each.peers.first_copy.unready_reason
        ]

    def readiness(self) -> tuple[str, ...]:
        """Return why this keeper may not have the other keepers' jobs yet. Thread-safe."""
        return tuple(
            f"group {each.name!r} {unready_reason}"
            for each in self._starting()
            if (unready_reason := each.peers.first_copy.unready_reason)
        )

    def update_readiness(self) -> None:
        """Call this every second, once the member list has arrived."""
        instances = set(self._instances().values())
        progress = self._driver.seeds.progress(self._driver.seeds.dialed())
        is_isolated = bool(progress.others) and not progress.link_count
        for declared in self._starting():
            advertisers = self._directory.keepers_with_publishers.get(declared.name, ())
            if count := declared.peers.first_copy.update(
                keepers=instances.intersection(advertisers),
                seen=declared.seen,
                now=time.monotonic(),
                is_loaded=declared.is_loaded,
                # A volume that has had jobs or peers is not new, and may be the only one left.
                is_cut_off=is_isolated and declared.is_unused and not declared.peers.known,
            ):
                logger.warning(
                    "this keeper is ready, although it could not copy all jobs of group %r from "
                    "the other keepers (%d left); do not replace another disk until it has them",
                    declared.name,
                    count,
                    extra={"event": "group.uncopied"},
                )

    # --- refilling --------------------------------------------------------------------------------

    async def refill(self, declared: DeclaredGroup) -> None:
        """Fetch the other keepers' pending and failed jobs until canceled."""
        running: dict[PeerKeeper, asyncio.Task[None]] = {}
        # Each peer has a task, so that one with a hung disk does not hold up the others.
        async with asyncio.TaskGroup() as tasks:
            while True:
                await asyncio.sleep(POLL_INTERVAL_S)
                running = {peer: task for peer, task in running.items() if not task.done()}
                live = declared.peers.live.items() if declared.is_loaded else ()
                # Otherwise, one that keeps failing could always be the first to claim a stream.
                for process, peer in sorted(live, key=lambda each: each[1].fetch_failed_at):
                    if peer.lacking and peer not in running:
                        refill = self._refill_from(declared, process, peer)
                        running[peer] = tasks.create_task(refill, name="keeper")
                    peer.close_retried(declared)

    async def _refill_from(
        self, declared: DeclaredGroup, process: Process, peer: PeerKeeper
    ) -> None:
        peers = declared.peers
        # Retries first, and then the oldest jobs.
        for stream in sorted(peer.lacking, key=lambda at: (at not in peer.retry_streams, at[1])):
            # While a peer fails comparisons, each call could take its whole timeout.
            if peers.live.get(process) is not peer or not peer.is_answering:
                return
            try:
                await self._fetch(declared, process, peer, stream)
            except PlumtreeError:
                peer.fetch_failed_at = time.monotonic()
            finally:
                peers.release(stream, peer)
        peer.close_retried(declared)

    async def _fetch(
        self, declared: DeclaredGroup, process: Process, peer: PeerKeeper, stream: Process
    ) -> None:
        indexer = self._indexer
        outbox = indexer.outbox
        intake = indexer.intake
        assert outbox is not None
        assert intake is not None
        # A retry replaces a failed job, so it is copied even to a full outbox.
        needs_room = stream not in peer.retry_streams
        signer = b""
        origin = None
        wanted = Intervals()
        while True:
            is_amid_chunks = bool(wanted) and intake.waiting.inside(stream, [(wanted.lowest,) * 2])
            is_full = needs_room and outbox.declared_share >= 1 and not is_amid_chunks
            if is_full or intake.is_failing():
                return
            if not wanted:
                indexer.flush()
                lacking = peer.lacking.outside(stream, [declared.seen, peer.tried])
                if not (wanted := Intervals.of(islice(lacking, MAX_RANGES))):
                    return
                declared.peers.claim(stream, peer, time.monotonic())
            if declared.peers.sources.get(stream) is not peer:
                return
            call = Fetch(process[1], stream, tuple(wanted.ranges()[:MAX_RANGES]), signer)
            reply = await self._request(peer, call)
            if reply.head is not None and reply.signer != signer:
                signer = reply.signer
                origin = reply.head.origin
                self._driver.trust.add_chain(reply.head.chain, time.monotonic())
            elif reply.last < wanted.lowest:
                raise WireError("a keeper has sent none of the requested jobs")
            bundles = list(map(wire.parse_bundle, reply.bundles))
            page = [StoredBundle(0, each, 0, origin) for each in bundles if origin is not None]
            page = await self._verify(peer.node_id, page)
            if intake.is_failing():
                return  # they would count as tried until the next full comparison
            await indexer.add_fetched(declared, page, needs_room=needs_room)
            if outbox.declared_share < 1 or not needs_room:  # else they may only lack room
                peer.tried.add(stream, wanted.within(1, reply.last))
            if bundles and bundles[-1].is_chunk:
                wanted.add(*bundles[-1].chunk_range)
            wanted.remove(1, reply.last)

    async def _request(self, peer: PeerKeeper, call: Fetch) -> Fetched:
        """The largest bundles take two calls."""
        peer.fetching_since = time.monotonic()
        try:
            data = await self._call(peer, FETCH_HANDLER, copies.pack_fetch(call))
        finally:
            peer.fetch_s = time.monotonic() - peer.fetching_since
            peer.fetching_since = inf
        reply = copies.read_fetched(data)
        if not reply.is_partial or call.offset:
            return reply
        beginning = b"".join(reply.bundles)
        seq = next((max(at[0], reply.last + 1) for at in call.ranges if at[1] > reply.last), 1)
        rest = await self._request(peer, call._replace(ranges=((seq, seq),), offset=len(beginning)))
        return rest._replace(bundles=tuple(beginning + each for each in rest.bundles[:1]))

    async def _verify(self, sender: NodeId, page: list[StoredBundle]) -> list[StoredBundle]:
        """Return the authentic bundles, once their keys have had time to arrive."""
        now = time.monotonic()
        trust = self._driver.trust
        keys = self._driver.key_client
        page = [each for each in page if trust.verify(sender, each.bundle, each.origin, now, None)]
        by_keys = {
            (each.bundle.topic_key_ids, each.bundle.topics): each
            for each in page
            if each.bundle.topic_key_ids
        }
        for stored in filter(keys.fetch_for_replay, by_keys.values()):
            keys.ask(sender, stored.bundle)
        while time.monotonic() < now + KEY_WAIT_S and any(  # noqa: ASYNC110
            map(keys.fetch_for_replay, by_keys.values())
        ):
            await asyncio.sleep(KEY_POLL_INTERVAL_S)
        return page


def _first_call(declared: DeclaredGroup, process: Process, peer: PeerKeeper) -> Compare:
    return Compare(process[1], declared.name, declared.declaration.topics, peer.since)
