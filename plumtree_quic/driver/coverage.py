"""Asks the cluster which members have this node's messages; see proto/flow/coverage.py."""

import asyncio
from collections.abc import Callable
from math import inf
from typing import TYPE_CHECKING

import attrs

from plumtree_quic.errors import NotCovered
from plumtree_quic.ids import MessageId, NodeId, member_key
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.proto.effects import Covered
from plumtree_quic.proto.flow.coverage import KEY_PREFIX_BYTES, MAX_QUERY_IDS
from plumtree_quic.rates import poll_interval

if TYPE_CHECKING:
    from plumtree_quic.driver.driver import Driver

ROUND_TIMEOUT_S = 2.0  # how long each round of queries waits for confirmations
ROUND_DELAY_S = 0.1  # between the first rounds
# Grace period beyond the core's own query timeout, for busy machines.
QUERY_GRACE_S = 0.1


@attrs.define(eq=False, repr=False)
class CoverageChecker:
    """Runs the coverage queries of a started driver."""

    _driver: "Driver"
    # Pending queries, by query number.
    _queries: dict[int, asyncio.Future[tuple[bytes, ...]]] = attrs.field(factory=dict)

    async def wait(
        self,
        first_id: Callable[[], MessageId],
        last_seq: int,
        min_count: int,
        min_fraction: float,
        timeout_s: float | None,
    ) -> tuple[int, tuple[NodeId, ...]]:
        """See `Receipt.covered`. Return how many members have confirmed, and which have not.

        `first_id` returns the first message's ID, whose epoch can change while the node is joining.
        It must raise once the node has stopped, because nothing else ends the wait in that case.
        """
        driver = self._driver
        message_id = first_id()
        started_at = driver.loop.time()
        deadline = inf if timeout_s is None else started_at + timeout_s
        # A coverage query spans at most MAX_QUERY_IDS messages. This maps the start of each such
        # range to the members that confirmed it, each identified by a prefix of its member key.
        confirmed_by: dict[int, set[bytes]] = {
            first: set() for first in range(message_id.seq, last_seq + 1, MAX_QUERY_IDS)
        }
        # The key prefixes of all other members; None until the first round completes.
        peer_prefixes: set[bytes] | None = None

        def needed(peer_count: int) -> float:
            return max(min_count, round(min_fraction * peer_count, 6))

        async def ask(first: int, round_s: float, enough: float, *, wide: bool) -> None:
            last = min(first + MAX_QUERY_IDS - 1, last_seq)
            keys = await self.query(first_id().epoch, first, last, round_s, enough, wide=wide)
            confirmed_by[first].update(keys)

        while True:
            round_s = max(0.001, min(deadline - driver.loop.time(), ROUND_TIMEOUT_S))
            enough = needed(driver.core.table.alive_count() - 1)
            # Only the first round follows the broadcast tree. A member that got the message by
            # retransmission may not be in it.
            queries = [
                ask(first, round_s, enough, wide=peer_prefixes is not None)
                for first, prefixes in confirmed_by.items()
                if peer_prefixes is None or not peer_prefixes <= prefixes
            ]
            await asyncio.gather(*queries)
            epoch = first_id().epoch
            prefix_by_peer = {
                record.node_id: member_key(record.node_id)[:KEY_PREFIX_BYTES]
                for record, state in driver.members.members()
                if state in (MemberState.ALIVE, MemberState.SUSPECT)
                and record.node_id != message_id.origin
            }
            peer_prefixes = set(prefix_by_peer.values())
            confirmed = set.intersection(*confirmed_by.values())
            missing = tuple(peer for peer, key in prefix_by_peer.items() if key not in confirmed)
            count = len(prefix_by_peer) - len(missing)
            is_enough = count >= needed(len(prefix_by_peer))
            # The messages may still be buffered, because nothing is sent until the node has joined.
            is_sent = last_seq <= driver.publisher.last_seq
            unfetched = driver.sealer.unfetched_topics((epoch, message_id.seq), (epoch, last_seq))
            if is_sent and is_enough and not unfetched:
                return count, missing
            if (now := driver.loop.time()) >= deadline:
                names = ", ".join(missing[:5])
                detail = f"missing: {names}" if missing else "no other members are alive"
                if is_enough and unfetched:
                    detail = f"no reader has fetched the key of the private topic {unfetched[0]!r}"
                raise NotCovered(
                    f"{count} of {len(prefix_by_peer)} other members confirmed message "
                    f"{message_id} within {timeout_s:g} s; {detail}",
                    missing,
                )
            await asyncio.sleep(min(poll_interval(ROUND_DELAY_S, now - started_at), deadline - now))

    async def query(
        self, epoch: int, first: int, last: int, timeout_s: float, enough: float, *, wide: bool
    ) -> tuple[bytes, ...]:
        """Ask the cluster which members have this node's messages `first` to `last`.

        Returns a prefix of the member key (hashed ID) of each member that confirmed in time. A
        `wide` query is flooded on all links instead of following the broadcast tree. It does not
        wait for silent members once `enough` others have confirmed.
        """
        now = self._driver.loop.time()
        query_number, effects = self._driver.core.tracker.coverage.query_message(
            epoch, first, last, timeout_s, now, wide=wide, enough=enough
        )
        future: asyncio.Future[tuple[bytes, ...]] = self._driver.loop.create_future()
        self._queries[query_number] = future
        try:
            self._driver.perform(effects, now)
            self._driver.schedule_turn()
            async with asyncio.timeout(timeout_s + QUERY_GRACE_S):
                return await future
        except TimeoutError:
            return ()
        finally:
            del self._queries[query_number]

    def on_covered(self, effect: Covered) -> None:
        """Resolve a pending coverage query with its result."""
        future = self._queries.get(effect.number)
        if future is not None and not future.done():
            future.set_result(effect.keys)
