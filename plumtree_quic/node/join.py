"""Joins a cluster through seeds, for `Node.join` or in the background for `Node(seeds=...)`.

No seed can be heard while the application blocks the event loop, so the timeouts of this module
leave that time out. The `timeout` of `Node.join` is the caller's deadline, and includes it.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from math import inf
from typing import override

import attrs

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.driver.seeds import JoinProgress, Seeds
from plumtree_quic.errors import IdentityConflict, JoinError, NodeClosed, PlumtreeError
from plumtree_quic.ids import NodeId
from plumtree_quic.node.status import NodeStatus
from plumtree_quic.pubsub.broadcaster import Broadcaster
from plumtree_quic.pubsub.join_buffer import JoinBuffer
from plumtree_quic.resume.state_file import ResumeFile
from plumtree_quic.runtime.feature import Feature, Startup, Tick
from plumtree_quic.runtime.state import MEMBER_LIST_TIMEOUT_S, NodeState
from plumtree_quic.runtime.state_dir import KnownPeer, StateDir
from plumtree_quic.runtime.supervisor import SupervisedTask
lazy from plumtree_quic.observe.silent_members import SilentMembers

logger = logging.getLogger("plumtree_quic")

# After the first seed responds, wait this long for the others.
OTHER_SEEDS_WAIT_S = 0.05
# If a seed is a live member whose last handshake was rejected, `join` waits this long for a retry.
HANDSHAKE_RETRY_WAIT_S = 1.0
# If no seed responds for this long, the node assumes it is the first in its cluster. Nodes started
# together should be up by then. A dial sends packets at 0, 0.2, 0.6, 1.4 and 3 s, so the last
# packet has half a second to get a response.
SEED_TIMEOUT_S = 3.5
# Buffered broadcasts wait for a seed only this long. The node must not have given up on its seeds
# when they return, because the application may start one next.
SEED_WAIT_S = 1.5
# If this node is itself a seed, it may be the first node of the cluster, so `join` gives up on the
# other seeds after this long.
FIRST_NODE_WAIT_S = 5.0
# No event signals that a seed's name has resolved or that the member list is complete, so poll.
POLL_INTERVAL_S = 0.25
# Log the seeds that are still unresponsive after this long, which is enough for two dial attempts.
UNRESPONSIVE_SEEDS_WARNING_S = 10.0
# Ticks are a second apart, or two if reading the CRLs hangs. After this long, the loop was blocked.
MAX_TICK_INTERVAL_S = 2.5
MAX_LOGGED_SEEDS = 10


@attrs.define(eq=False, repr=False)
class Joiner(Feature):
    """Joins a running node to its cluster.

    Args:
        seeds: the configured seeds, as "host:port".
        known_peers: the members that this node knew before it restarted, which it dials too.
        is_automatic: True to join through the seeds on startup, False to wait for a `join` call.
    """

    _state: NodeState
    _config: PlumtreeConfig
    _status: NodeStatus
    _broadcaster: Broadcaster
    _seed_dialer: Seeds
    _resume_file: ResumeFile
    _seeds: Sequence[str]
    _known_peers: Sequence[KnownPeer]
    is_automatic: bool
    _ticked_at: float = attrs.field(factory=lambda: time.monotonic())  # noqa: PLW0108 - tests patch it
    # The time since the start, without the ticks during which the event loop was blocked.
    _unblocked_s: float = 0.0
    _was_blocked: bool = False
    _has_logged_seeds: bool = False
    # Quoted, because attrs evaluates annotations, which would load the lazy import.
    _silent: "SilentMembers | None" = None

    async def join(self, seeds: Collection[str], timeout_s: float | None) -> int:
        """See `Node.join`."""
        other_seeds = self._dial(seeds)
        if not other_seeds:
            return 0
        self._status.has_join_started = True
        started_at = time.monotonic()
        waited_s = 0.0
        try:
            async with asyncio.timeout(timeout_s):
                while not (progress := self.progress(other_seeds)).has_response:
                    # Dialing may reveal that a seed's name resolves to this node.
                    may_be_first = not progress.own_seeds.isdisjoint(seeds)
                    if may_be_first and waited_s >= FIRST_NODE_WAIT_S:
                        return 0
                    waited_s += await self._poll()
        except TimeoutError:
            raise JoinError(
                f"could not join through {', '.join(other_seeds[:5])} within {timeout_s:g} s "
                f"({len(other_seeds)} seeds tried){self._hint()}; retrying in the background"
            )
        finally:
            self._status.has_join_finished = True
        await asyncio.sleep(OTHER_SEEDS_WAIT_S)
        retry_until = time.monotonic() + HANDSHAKE_RETRY_WAIT_S
        deadline = inf if timeout_s is None else started_at + timeout_s
        # The node must be ready when this returns, so also wait for the member list.
        progress = self.progress(other_seeds)
        while (now := time.monotonic()) < deadline and (
            progress.is_first_sync_pending or (now < retry_until and progress.is_retrying)
        ):
            await self._state.peer_waiters.wait(OTHER_SEEDS_WAIT_S)
            progress = self.progress(other_seeds)
        return progress.accepted_count

    def unsent_error(self, count: int) -> JoinError | None:
        """Return the error for `count` broadcasts, if the node should have joined but never has.

        A node that is one of its own seeds may be the first of its cluster.
        """
        progress = self.progress()
        if progress.own_seeds or not progress.never_connected:
            return None
        messages = "1 message" if count == 1 else f"{count} messages"
        return JoinError(
            f"{messages} reached no other member, because no seed accepted the node{self._hint()}"
        )

    def _hint(self) -> str:
        if error := self.progress().last_error:
            return f" (last error: {error})"
        return ": check that a node is listening there and that UDP is not blocked"

    async def _poll(self, timeout_s: float = POLL_INTERVAL_S) -> float:
        """Wait for progress, and return how long that took, without any time past the timeout."""
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        await self._state.peer_waiters.wait(timeout_s)
        return min(loop.time() - started_at, timeout_s)

    def progress(self, seeds: Collection[str] = ()) -> JoinProgress:
        """Return the state of the join, and of the dials to `seeds`."""
        self._state.driver()  # raises if the node is not running
        return self._seed_dialer.progress(seeds)

    def silent_seeds(self) -> tuple[list[str], str]:
        """Return the other seeds that have never responded, and one of their errors or ""."""
        unresponsive = self.progress(self._seed_dialer.dialed()).unresponsive
        # A seed that has dialed this node first is a member, and is then not dialed.
        known = {at for each in self._state.driver().members for at in each.record.addresses}
        seeds = [seed for seed in unresponsive if seed not in known]
        errors = (_with_reason(seed, error) for seed in seeds if (error := unresponsive[seed]))
        return seeds, next(errors, "")

    def has_found_cluster(self) -> bool:
        """Return whether a seed or a former peer has responded, or there is no other seed."""
        knows_a_seed = bool(self._status.seed_ids() - {self._state.node_id})
        return knows_a_seed or self.progress(self._seed_dialer.dialed()).has_response

    def silent_members(self) -> list[NodeId]:
        """Return the members from before the node's restart that it has not heard of since."""
        if not self._silent:
            return []
        self._update_silent()
        live = {each.node_id for each in self._state.driver().members if each.is_live}
        return self._silent.members(live - {self._state.node_id})

    def _update_silent(self) -> None:
        assert self._silent is not None
        known = (each.node_id for each in self._state.driver().members)
        self._silent.update(known, time.monotonic())

    def _dial_known(self, peers: Sequence[KnownPeer]) -> None:
        self._seed_dialer.dial_remembered(peers)
        if others := {each.node_id for each in peers} - {self._state.node_id}:
            self._silent = SilentMembers.of(others, time.monotonic())

    def _dial(self, seeds: Collection[str]) -> list[str]:
        self._state.driver()  # raises if the node is not running
        return self._seed_dialer.dial(seeds, configured=self._seeds)

    def is_cut_off(self) -> bool:
        """See `Startup.is_cut_off`."""
        progress = self.progress()
        return progress.never_connected and not progress.own_seeds

    def expects_peers(self) -> bool:
        """See `Startup.expects_peers`."""
        return (self.is_automatic and bool(self._seeds)) or self.progress().seeks_former_peers

    @override
    def start(self, startup: Startup) -> None:
        """Dial the known peers, keep their file up to date, and start the automatic join."""
        state = self._state
        if (state_dir := state.slot.state_dir) is not None:
            self._dial_known(self._known_peers)
            state.peers_writer = SupervisedTask("known peers", partial(self._save_state, state_dir))
        if self.is_automatic and self._dial(self._seeds):
            self._status.has_join_started = True
            buffer = JoinBuffer(state, self._broadcaster.publisher, self._config)
            self._broadcaster.join_buffer = buffer
            state.tasks.append(SupervisedTask("join", partial(self._join_and_flush, buffer)))

    async def _save_state(self, state_dir: StateDir) -> None:
        await state_dir.save_peers_periodically(
            members=self._status.members,
            local_id=self._state.node_id,
            closed=self._state.links_closed,
            dial=self._dial_known,
        )
        await self._resume_file.save_stop()

    async def _join_and_flush(self, buffer: JoinBuffer) -> None:
        try:
            with contextlib.suppress(NodeClosed, IdentityConflict):
                await self._wait_for_seeds(on_slow=buffer.seed_wait_over.set)
                await buffer.flush()
        finally:
            self._broadcaster.join_buffer = None
            buffer.finish()

    async def _wait_for_seeds(self, on_slow: Callable[[], None]) -> None:
        """Wait until a seed responds, or all have been unresponsive for SEED_TIMEOUT_S.

        The timeout starts once all seed names are resolved. Dialing continues afterward. `on_slow`
        is called if none has responded within SEED_WAIT_S.
        """
        other_seeds = self.progress(self._seeds).others
        waited_s = 0.0
        limit_s = SEED_TIMEOUT_S
        try:
            while not _has_joined(progress := self.progress(other_seeds)):
                if not progress.are_resolved:
                    limit_s = waited_s + SEED_TIMEOUT_S
                if waited_s >= limit_s:
                    return
                if waited_s >= SEED_WAIT_S:
                    on_slow()
                waited_s += await self._poll(min(limit_s - waited_s, POLL_INTERVAL_S))
            await asyncio.sleep(OTHER_SEEDS_WAIT_S)
        finally:
            self._status.has_join_finished = True
            self._state.peer_waiters.wake()

    async def wait_for_members(self, condition: Callable[[], bool]) -> None:
        """Wait for `condition`, but stop once the node has joined and fetched the member list."""
        waited_s = 0.0
        auto_join = self.is_automatic and bool(self._seeds)
        while waited_s < MEMBER_LIST_TIMEOUT_S:
            self._state.driver()  # raises if the node has stopped meanwhile
            status = self._status
            is_joining = auto_join and status.has_join_started and not status.has_join_finished
            if condition() or not (is_joining or self.progress().is_fetching_members):
                return
            waited_s += await self._poll()

    def due_ticks(self) -> Iterator[Tick]:
        """Log unresponsive seeds after UNRESPONSIVE_SEEDS_WARNING_S, and track silent members."""
        if not self._has_logged_seeds:
            yield self._check_seeds
        if self._silent:
            yield self._update_silent

    def _check_seeds(self) -> None:
        self._count_time()
        if self._unblocked_s >= UNRESPONSIVE_SEEDS_WARNING_S:
            self._log_silent_seeds()

    def on_leave(self) -> None:
        """Log the seeds if the node has never had a link, unless it gave them no time."""
        self._count_time()
        is_cut_short = self._was_blocked and not self._status.has_join_finished
        if self.is_automatic and not (is_cut_short or self.progress().has_connected):
            self._log_silent_seeds()

    def _count_time(self) -> None:
        now = time.monotonic()
        if now - self._ticked_at > MAX_TICK_INTERVAL_S:
            self._was_blocked = True
        else:
            self._unblocked_s += now - self._ticked_at
        self._ticked_at = now

    def _log_silent_seeds(self) -> None:
        """Log unresponsive or unused seeds, at most once."""
        if self._has_logged_seeds:
            return
        self._has_logged_seeds = True
        progress = self.progress(self._seeds)
        other_seeds = progress.others
        if self.is_automatic:
            if silent := list(progress.unresponsive.items()):
                details = [_with_reason(seed, error) for seed, error in silent[:MAX_LOGGED_SEEDS]]
                logger.warning(
                    "no response from %d of %d seeds: %s",
                    len(silent),
                    len(other_seeds),
                    "; ".join(details),
                    extra={"event": "seeds.silent", "seeds": len(silent)},
                )
        elif other_seeds and not progress.has_dialed and not self._status.peer_count():
            logger.warning(
                "this node has %d seeds configured but has not joined any: call join, or do not "
                "pass join=False",
                len(other_seeds),
                extra={"event": "seeds.unused", "seeds": len(other_seeds)},
            )


def _has_joined(progress: JoinProgress) -> bool:
    """Return whether a seed has responded and the node has a link, or it is the only seed.

    A seed's response is not enough: if this node restarted with its clock set back, its first link
    is closed immediately.
    """
    return progress.is_only_seed or (progress.link_count > 0 and progress.has_response)


def _with_reason(seed: str, error: PlumtreeError | None) -> str:
    if error is None:
        return seed
    return str(error) if seed in str(error) else f"{seed} ({error})"
