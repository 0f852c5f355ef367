"""Sends one publisher's share of a workload, on schedule."""

import asyncio
import itertools
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

from plumtree_quic.cli.bench.load import TIMESTAMP_BYTES, random_bodies, wait_until_due
from plumtree_quic.cli.bench.tally import Sent, Tally
from plumtree_quic.cli.bench.workload import HANDLER, Workload
from plumtree_quic.errors import LinkError, NoHandler, PlumtreeError, TimedOut
from plumtree_quic.node import Node

KILL_AT = 0.3
# A paced publisher keeps to its schedule while the victims die, up to this share of the run.
_HOLD_AT = 0.9
# Requests and stored broadcasts wait for a reply or a commit, so they are sent concurrently. With a
# rate, the limit only bounds memory. At full speed, it determines the load.
_IN_FLIGHT = 100
_IN_FLIGHT_PACED = 1_000
_IN_FLIGHT_BYTES = 64 << 20
# If nodes are killed, a caller retries as it would for an idempotent handler.
_ATTEMPTS_WITH_KILL = 3

KillHook = Callable[[], Awaitable[object]]
"""Asks for the victims to be killed. The result completes when they have exited."""


class Sender:
    """The publisher at `position` sends every Nth message, so that N publishers take turns."""

    def __init__(
        self,
        node: Node,
        workload: Workload,
        position: int,
        *,
        tally: Tally,
        sample: bytes,
        is_durable: bool,
    ) -> None:
        self._node = node
        self._workload = workload
        self._index = position
        self._tally = tally
        self._topic = workload.topic
        self._bodies = (
            itertools.repeat(sample[TIMESTAMP_BYTES:])
            if workload.payload
            else random_bodies(workload.size - TIMESTAMP_BYTES)
        )
        self._is_concurrent = workload.requests or is_durable
        limit = _IN_FLIGHT_PACED if workload.rate else _IN_FLIGHT
        self._slots = asyncio.Semaphore(min(limit, _IN_FLIGHT_BYTES // workload.size))
        self._calls = asyncio.TaskGroup()
        self._start_ns = 0
        self._last_sent_ns = 0
        self._max_lag_ns = 0
        self._last_seq = 0
        self._retries = 0
        self._errors: Counter[str] = Counter()
        self.count = 0

    async def run(self, start_at: float, kill: KillHook | None = None) -> Sent:
        """Send the messages. The schedule of all publishers begins at `start_at`."""
        workload = self._workload
        self._start_ns = round(start_at * 1e9) if workload.rate else time.monotonic_ns()
        try:
            async with self._calls:
                if kill is not None:
                    await self._send_until(KILL_AT)
                    killed = kill()
                    if workload.rate:
                        await self._send_until(_HOLD_AT)
                    await killed
                await self._send_until(1.0)
        except ExceptionGroup as group:
            error = group.exceptions[0]
            if not isinstance(error, PlumtreeError):
                raise
            raise PlumtreeError(f"{self._node.id} cannot publish: {error}")
        await asyncio.sleep(start_at + workload.scheduled_s - time.monotonic())
        return {"count": 0 if workload.requests else self.count, "last_seq": self._last_seq}

    async def _send_until(self, share: float) -> None:
        """Send until `share` of the run is over. Only a share of 1 includes the last message."""
        workload = self._workload
        end_index = math.inf
        end_ns = math.inf
        if workload.messages is None:
            end_ns = self._start_ns + share * workload.scheduled_s * 1e9
        else:
            end_index = min(share * workload.messages, workload.messages - (share < 1))
        receipt = None
        now_ns = 0
        while self._index < end_index and now_ns < end_ns:
            if self._is_concurrent:
                await self._slots.acquire()
            if workload.rate:
                offset_ns = round(self._index * 1e9 / workload.rate)
                due_ns = await wait_until_due(self._start_ns + offset_ns)
                now_ns = time.monotonic_ns()
                self._max_lag_ns = max(self._max_lag_ns, now_ns - due_ns)
            else:
                now_ns = time.monotonic_ns()
                due_ns = now_ns
            payload = due_ns.to_bytes(TIMESTAMP_BYTES, "big") + next(self._bodies)
            if self._is_concurrent:
                self._calls.create_task(self._call(payload, due_ns))
            else:
                receipt = await self._node.broadcast(payload, self._topic)
            self._last_sent_ns = now_ns
            self._index += workload.publishers
            self.count += 1
        if receipt is not None:
            self._last_seq = receipt.id.seq

    async def _call(self, payload: bytes, due_ns: int) -> None:
        if self._workload.requests:
            await self._request(payload, due_ns)
        else:
            receipt = await self._node.broadcast(payload, self._topic)
            self._last_seq = max(self._last_seq, receipt.id.seq)
        self._slots.release()

    async def _request(self, payload: bytes, due_ns: int) -> None:
        self._tally.expected += 1
        for attempt in range(_ATTEMPTS_WITH_KILL if self._workload.kill else 1):
            self._retries += attempt > 0
            try:
                await self._node.request_any(payload, handler=HANDLER)
            except NoHandler:
                raise
            except (LinkError, TimedOut) as error:
                reason = type(error).__name__
            else:
                self._tally.record(due_ns)
                return
        self._errors[reason] += 1
        self._tally.last_delivery_at = time.monotonic()  # the run lasted until this failure

    def report(self) -> dict[str, Any]:
        """Return what was sent and when, as JSON data."""
        return {
            "count": self.count,
            "start_at": self._start_ns / 1e9 + self._tally.shift_s,
            "last_at": max(self._start_ns, self._last_sent_ns) / 1e9 + self._tally.shift_s,
            "max_lag_s": self._max_lag_ns / 1e9,
            "retries": self._retries,
            "errors": self._errors,
        }
