"""Joins the seeds of a node: for `Node.join`, and in the background for `Node(seeds=...)`."""

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Sequence
from math import inf

import attrs

from plumtree_quic.concurrency.waiters import Waiters
from plumtree_quic.config.node import SEEDS_MAX
from plumtree_quic.driver.driver import Driver
from plumtree_quic.errors import JoinError, PlumtreeError
from plumtree_quic.node.status import Status

logger = logging.getLogger("plumtree_quic")

# After the first seed has answered, wait this long for the others.
OTHER_SEEDS_S = 0.05
# `join` waits this long for a new handshake with a member whose last one was rejected.
RETRY_S = 1.0
# A node counts as the first of its cluster when no seed has answered for this long. Nodes that are
# started together are up by then (a guess). The packets of a dial leave at 0, 0.2, 0.6, 1.4 and
# 3 s, so the last one has half a second for its answer.
VAIN_S = 3.5
# A node whose own address is among the seeds may be the first: `join` gives the others this time.
FIRST_S = 5.0
# How often to look for what no event tells: whether a seed's name has got an address, or whether
# the member list is complete.
LOOK_EVERY_S = 0.25
# A request waits this long for the member list of a node that joins.
MEET_WITHIN_S = 10.0
# Seeds that have not answered by then are named in the log: two dials can have failed.
SILENT_S = 10.0
SILENT_NAMED_MAX = 10


@attrs.define(eq=False)
class Joining:
    """The joins of one running node.

    Args:
        driver: returns the node's driver, or raises when the node has ended.
        status: is told whether the node is joining.
        changed: woken when a link comes up, and when a member joins.
        seeds: the seeds in the node's settings, "host:port".
        is_automatic: whether the node joins them by itself. Otherwise the application calls `join`.
    """

    _driver: Callable[[], Driver]
    _status: Status
    _changed: Waiters
    _seeds: Sequence[str]
    _is_automatic: bool
    _began_at: float = attrs.field(factory=time.monotonic)
    _has_told: bool = False

    async def join(self, seeds: Collection[str], timeout_s: float | None) -> int:
        """See `Node.join`."""
        others = self._dial(seeds)
        if not others:
            return 0
        self._status.is_joining = True
        began_at = time.monotonic()
        alone_at = began_at + FIRST_S
        try:
            async with asyncio.timeout(timeout_s):
                while not self._has_answer(others):
                    # A dial may have shown that a name leads to this node.
                    may_be_first = not self._driver().dialler.own_seeds.isdisjoint(seeds)
                    if may_be_first and time.monotonic() >= alone_at:
                        return 0
                    await self._changed.wait(FIRST_S / 5)
        except TimeoutError:
            why = ": check that a node listens there, and that UDP passes"
            error = self._driver().dialler.last_seed_error
            if error:
                why = f" (last: {error})"
            raise JoinError(
                f"none of {len(others)} seeds answered within {timeout_s:g} s: "
                f"{', '.join(others[:5])}{why}; trying goes on"
            )
        finally:
            self._status.has_joined = True
        await asyncio.sleep(OTHER_SEEDS_S)
        retry_until = time.monotonic() + RETRY_S
        end_by = inf if timeout_s is None else began_at + timeout_s
        # The node is ready when this returns, so wait for the member list, too.
        while (now := time.monotonic()) < end_by and (
            self._driver().member_sync.is_pending
            or (now < retry_until and self._is_retrying(others))
        ):
            await self._changed.wait(OTHER_SEEDS_S)
        return self._driver().core.seeds.greeted(others)

    def _is_retrying(self, others: Sequence[str]) -> bool:
        """Whether a live member that was rejected, or rejected this node, is being dialed again."""
        driver = self._driver()
        seeds = driver.core.seeds
        dialled = [each for each in others if driver.dialler.is_dialling(each)]
        return seeds.reached(dialled) > seeds.greeted(dialled)

    def _dial(self, seeds: Collection[str]) -> list[str]:
        """Dial these seeds until they answer. Return them without the node's own address."""
        driver = self._driver()
        others = [each for each in dict.fromkeys(seeds) if each != driver.author.address]
        driver.dialler.own_seeds.update(set(seeds).difference(others))
        if others:
            driver.dialler.dial_seeds(others)
        # A program may call `join` with new addresses for as long as it runs. Evict the oldest.
        configured = set(self._seeds)
        joined = [each for each in driver.dialler.seeds if each not in configured]
        for seed in joined[:-SEEDS_MAX]:
            driver.dialler.drop_seed(seed)
        return others

    def _has_answer(self, others: Sequence[str]) -> bool:
        """Whether a seed or a former neighbour has answered, or all seeds are this node itself."""
        driver = self._driver()
        dialler = driver.dialler
        return (
            driver.core.seeds.reached(others) > 0
            or dialler.own_seeds.issuperset(others)
            or dialler.is_rejoined
        )

    # --- a node that joins by itself ------------------------------------------------------------

    def begin(self) -> bool:
        """Dial the seeds of the settings, if the node joins by itself.

        Returns whether `settle` has to wait for any of them.
        """
        if not self._is_automatic or not self._dial(self._seeds):
            return False
        self._status.is_joining = True
        return True

    async def settle(self) -> None:
        """Wait until a seed has answered, or until all were tried in vain for VAIN_S.

        A seed counts as tried from the moment at which its name has an address. Dialling goes on.
        """
        others = self._others()
        until = time.monotonic() + VAIN_S
        try:
            while not (self._has_answer(others) and self._can_send(others)):
                dialler, now = self._driver().dialler, time.monotonic()
                if not {*dialler.places, *dialler.seed_errors}.issuperset(others):
                    until = now + VAIN_S
                if now >= until:
                    return
                await self._changed.wait(min(until - now, LOOK_EVERY_S))
            await asyncio.sleep(OTHER_SEEDS_S)
        finally:
            self._status.has_joined = True
            self._changed.wake()

    async def meet(self, is_met: Callable[[], bool]) -> None:
        """Wait until `is_met`, if this node joins and has no member list yet."""
        until = time.monotonic() + MEET_WITHIN_S
        joins_itself = self._is_automatic and bool(self._seeds)
        while time.monotonic() < until:
            core, status = self._driver().core, self._status
            is_joining = joins_itself and status.is_joining and not status.has_joined
            if is_met() or not (is_joining or (core.peers() and not core.is_informed)):
                return
            await self._changed.wait(LOOK_EVERY_S)

    @property
    def is_in_vain(self) -> bool:
        """Whether this node has asked others to let it in, and has not had a link yet."""
        driver = self._driver()
        own = {driver.author.address, *driver.dialler.own_seeds}
        return not driver.counters.links_up and not own.issuperset(driver.dialler.seeds)

    def _others(self) -> list[str]:
        """Return the seeds of the settings that are not this node itself."""
        driver = self._driver()
        own = {driver.author.address, *driver.dialler.own_seeds}
        return [each for each in dict.fromkeys(self._seeds) if each not in own]

    def _can_send(self, others: Sequence[str]) -> bool:
        """Whether there is a link, or nobody to link with.

        The first link ends at once after a restart with a clock that went back.
        """
        driver = self._driver()
        return bool(driver.core.peers()) or driver.dialler.own_seeds.issuperset(others)

    # --- the log --------------------------------------------------------------------------------

    def look(self) -> None:
        """Call this once a second: it logs, SILENT_S after the start, which seeds are silent."""
        if time.monotonic() - self._began_at >= SILENT_S:
            self.tell_silent()

    def tell_silent(self) -> None:
        """Log the seeds at which nobody has answered, unless that was done before."""
        if self._has_told:
            return
        self._has_told = True
        driver = self._driver()
        others = self._others()
        if self._is_automatic:
            silent = [each for each in others if not driver.core.seeds.reached([each])]
            if silent:
                errors = driver.dialler.seed_errors
                named = [_with_reason(each, errors.get(each)) for each in silent[:SILENT_NAMED_MAX]]
                logger.warning(
                    "nobody has answered at %d of %d seeds: %s",
                    len(silent),
                    len(others),
                    "; ".join(named),
                    extra={"event": "seeds.silent", "seeds": len(silent)},
                )
        elif others and not driver.dialler.seeds and not self._status.peer_count():
            logger.warning(
                "this node has %d seeds in its settings, and has joined none: pass join=True to "
                "from_env, or call join",
                len(others),
                extra={"event": "seeds.unused", "seeds": len(others)},
            )


def _with_reason(seed: str, error: PlumtreeError | None) -> str:
    """Name a silent seed once: most errors name it, too."""
    if error is None:
        return seed
    return str(error) if seed in str(error) else f"{seed} ({error})"
