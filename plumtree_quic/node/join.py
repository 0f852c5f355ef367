"""Joins a cluster through seeds, for `Node.join` or in the background for `Node(seeds=...)`.

A node may be in its own seed list. `dialer.self_seeds` holds the seeds found to be this node.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from math import inf

import attrs

from plumtree_quic.config.node import MAX_SEEDS
from plumtree_quic.errors import JoinError, PlumtreeError
from plumtree_quic.node.state import NodeState
from plumtree_quic.node.status import NodeStatus

logger = logging.getLogger("plumtree_quic")

# After the first seed responds, wait this long for the others.
OTHER_SEEDS_WAIT_S = 0.05
# If a seed is a live member whose last handshake was rejected, `join` waits this long for a retry.
HANDSHAKE_RETRY_WAIT_S = 1.0
# If no seed responds for this long, the node assumes it is the first in its cluster. Nodes started
# together should be up by then. A dial sends packets at 0, 0.2, 0.6, 1.4 and 3 s, so the last
# packet has half a second to get a response.
SEED_TIMEOUT_S = 3.5
# If this node is itself a seed, it may be the first node of the cluster, so `join` gives up on the
# other seeds after this long.
FIRST_NODE_WAIT_S = 5.0
# No event signals that a seed's name has resolved or that the member list is complete, so poll.
POLL_INTERVAL_S = 0.25
# How long an outgoing RPC waits for the member list while the node is joining.
MEMBER_LIST_TIMEOUT_S = 10.0
# Log the seeds that are still unresponsive after this long, which is enough for two dial attempts.
UNRESPONSIVE_SEEDS_WARNING_S = 10.0
MAX_LOGGED_SEEDS = 10


@attrs.define(eq=False, repr=False)
class Joiner:
    """Joins a running node to its cluster.

    Args:
        seeds: the configured seeds, as "host:port".
        is_automatic: True to join through the seeds on startup, False to wait for a `join` call.
    """

    _state: NodeState
    _status: NodeStatus
    _seeds: Sequence[str]
    is_automatic: bool
    _started_at: float = attrs.field(factory=time.monotonic)
    _has_logged_seeds: bool = False

    async def join(self, seeds: Collection[str], timeout_s: float | None) -> int:
        """See `Node.join`."""
        other_seeds = self._dial(seeds)
        if not other_seeds:
            return 0
        self._status.has_join_started = True
        started_at = time.monotonic()
        give_up_at = started_at + FIRST_NODE_WAIT_S
        try:
            async with asyncio.timeout(timeout_s):
                while not self._has_seed_response(other_seeds):
                    # Dialing may reveal that a seed's name resolves to this node.
                    may_be_first = not self._state.driver().dialer.self_seeds.isdisjoint(seeds)
                    if may_be_first and time.monotonic() >= give_up_at:
                        return 0
                    await self._state.peer_waiters.wait(FIRST_NODE_WAIT_S / 5)
        except TimeoutError:
            hint = ": check that a node is listening there and that UDP is not blocked"
            error = self._state.driver().dialer.last_seed_error
            if error:
                hint = f" (last error: {error})"
            raise JoinError(
                f"could not join through {', '.join(other_seeds[:5])} within {timeout_s:g} s "
                f"({len(other_seeds)} seeds tried){hint}; retrying in the background"
            )
        finally:
            self._status.has_join_finished = True
        await asyncio.sleep(OTHER_SEEDS_WAIT_S)
        retry_until = time.monotonic() + HANDSHAKE_RETRY_WAIT_S
        deadline = inf if timeout_s is None else started_at + timeout_s
        # The node must be ready when this returns, so also wait for the member list.
        while (now := time.monotonic()) < deadline and (
            self._state.driver().member_sync.is_pending
            or (now < retry_until and self._is_retrying(other_seeds))
        ):
            await self._state.peer_waiters.wait(OTHER_SEEDS_WAIT_S)
        return self._state.driver().core.seeds.count_accepted(other_seeds)

    def _is_retrying(self, other_seeds: Sequence[str]) -> bool:
        """Return whether a seed that is a live member is being redialed after a rejection."""
        driver = self._state.driver()
        tracker = driver.core.seeds
        dialing_seeds = [seed for seed in other_seeds if driver.dialer.is_dialing(seed)]
        return tracker.count_reached(dialing_seeds) > tracker.count_accepted(dialing_seeds)

    def _dial(self, seeds: Collection[str]) -> list[str]:
        """Start dialing these seeds, and return them without the node's own address."""
        driver = self._state.driver()
        other_seeds = [seed for seed in dict.fromkeys(seeds) if seed != driver.signer.address]
        driver.dialer.self_seeds.update(set(seeds).difference(other_seeds))
        if other_seeds:
            driver.dialer.dial_seeds(other_seeds)
        # An application may keep calling `join` with new addresses, so evict the oldest.
        configured = set(self._seeds)
        extra_seeds = [address for address in driver.dialer.seeds if address not in configured]
        for seed in extra_seeds[:-MAX_SEEDS]:
            driver.dialer.drop_seed(seed)
        return other_seeds

    def _has_seed_response(self, other_seeds: Sequence[str]) -> bool:
        """Return whether a seed or a remembered peer responded, or this node is the only seed."""
        driver = self._state.driver()
        dialer = driver.dialer
        return (
            driver.core.seeds.count_reached(other_seeds) > 0
            or dialer.self_seeds.issuperset(other_seeds)
            or dialer.has_rejoined
        )

    def start(self) -> bool:
        """Start the automatic join, if any. On True, the caller must await `wait_for_seeds`."""
        if not self.is_automatic or not self._dial(self._seeds):
            return False
        self._status.has_join_started = True
        return True

    async def wait_for_seeds(self) -> None:
        """Wait until a seed responds, or all have been unresponsive for SEED_TIMEOUT_S.

        The timeout starts once all seed names are resolved. Dialing continues afterward.
        """
        other_seeds = self._without_own_addresses(self._seeds)
        deadline = time.monotonic() + SEED_TIMEOUT_S
        try:
            while not (
                self._has_seed_response(other_seeds) and self._has_link_or_is_only_seed(other_seeds)
            ):
                dialer, now = self._state.driver().dialer, time.monotonic()
                if not {*dialer.seed_addresses, *dialer.seed_errors}.issuperset(other_seeds):
                    deadline = now + SEED_TIMEOUT_S
                if now >= deadline:
                    return
                await self._state.peer_waiters.wait(min(deadline - now, POLL_INTERVAL_S))
            await asyncio.sleep(OTHER_SEEDS_WAIT_S)
        finally:
            self._status.has_join_finished = True
            self._state.peer_waiters.wake()

    async def wait_for_members(self, condition: Callable[[], bool]) -> None:
        """Wait for `condition`, but stop once the node has joined and fetched the member list."""
        deadline = time.monotonic() + MEMBER_LIST_TIMEOUT_S
        auto_join = self.is_automatic and bool(self._seeds)
        while time.monotonic() < deadline:
            core, status = self._state.driver().core, self._status
            is_joining = auto_join and status.has_join_started and not status.has_join_finished
            if condition() or not (is_joining or (core.peers() and not core.is_synced)):
                return
            await self._state.peer_waiters.wait(POLL_INTERVAL_S)

    @property
    def never_connected(self) -> bool:
        """Whether this node has dialed seeds other than itself, but has never had a connection."""
        driver = self._state.driver()
        return not driver.counters.links_up and bool(
            self._without_own_addresses(driver.dialer.seeds)
        )

    def _without_own_addresses(self, seeds: Iterable[str]) -> list[str]:
        driver = self._state.driver()
        own_addresses = {driver.signer.address, *driver.dialer.self_seeds}
        return [seed for seed in dict.fromkeys(seeds) if seed not in own_addresses]

    def _has_link_or_is_only_seed(self, other_seeds: Sequence[str]) -> bool:
        """Return whether the node has a link (a connection to a peer), or is the only seed.

        A seed's response is not enough: if this node restarted with its clock set back, its first
        link is closed immediately.
        """
        driver = self._state.driver()
        return bool(driver.core.peers()) or driver.dialer.self_seeds.issuperset(other_seeds)

    def tick(self) -> None:
        """Log unresponsive seeds after UNRESPONSIVE_SEEDS_WARNING_S. Called once a second."""
        if time.monotonic() - self._started_at >= UNRESPONSIVE_SEEDS_WARNING_S:
            self.log_silent_seeds()

    def log_silent_seeds(self) -> None:
        """Log unresponsive or unused seeds, at most once."""
        if self._has_logged_seeds:
            return
        self._has_logged_seeds = True
        driver = self._state.driver()
        other_seeds = self._without_own_addresses(self._seeds)
        if self.is_automatic:
            silent = [seed for seed in other_seeds if not driver.core.seeds.count_reached([seed])]
            if silent:
                shown_seeds, errors = silent[:MAX_LOGGED_SEEDS], driver.dialer.seed_errors
                details = [_with_reason(seed, errors.get(seed)) for seed in shown_seeds]
                logger.warning(
                    "no response from %d of %d seeds: %s",
                    len(silent),
                    len(other_seeds),
                    "; ".join(details),
                    extra={"event": "seeds.silent", "seeds": len(silent)},
                )
        elif other_seeds and not driver.dialer.seeds and not self._status.peer_count():
            logger.warning(
                "this node has %d seeds configured but has not joined any: pass join=True to "
                "from_env, or call join",
                len(other_seeds),
                extra={"event": "seeds.unused", "seeds": len(other_seeds)},
            )


def _with_reason(seed: str, error: PlumtreeError | None) -> str:
    if error is None:
        return seed
    return str(error) if seed in str(error) else f"{seed} ({error})"
