"""Serves the ops for the failed jobs of declared groups, on both Unix sockets."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from plumtree_quic.admin.failed_instances import InstanceJobs
from plumtree_quic.api.failed import FailedMessage
from plumtree_quic.api.work import check_group_name
from plumtree_quic.client.protocol.failed_jobs import PAGE_SIZE, Page, pack_page, unpack_ids
from plumtree_quic.client.protocol.frames import ClientFrame
from plumtree_quic.concurrency.threads import DaemonThreadPool
from plumtree_quic.errors import ConfigError
from plumtree_quic.node.node import Node, lifecycle_of

_OWNER_THREADS = 4

_T = TypeVar("_T")


async def own_pages(node: Node, fields: dict[str, Any]) -> AsyncIterator[Page]:
    """Yield this node's failed jobs."""
    jobs = await node.failed(fields.get("group", ""), limit=fields.get("limit"))
    for page in _pages(jobs, fields):
        yield page
        await asyncio.sleep(0)


async def change_own(node: Node, fields: dict[str, Any], payload: bytes) -> int:
    """Retry or discard this node's failed jobs, and return their number."""
    change = node.retry_failed if fields["op"] == "retry_failed" else node.discard_failed
    return await change(fields.get("group", ""), _selected_ids(fields, payload))


def _selected_ids(fields: dict[str, Any], payload: bytes) -> list[str] | None:
    # A request that has lost its IDs must not select every job.
    if (fields.get("all") is True) == bool(payload):
        raise ConfigError('send either "all": true or a payload with IDs')
    return unpack_ids(payload) if payload else None


def _pages(jobs: Sequence[FailedMessage], fields: dict[str, Any]) -> Iterator[Page]:
    for start in range(0, len(jobs), PAGE_SIZE):
        yield pack_page(jobs[start : start + PAGE_SIZE], has_times=fields.get("times") is True)


def _line(page: Page) -> bytes:
    return json.dumps(page, separators=(",", ":")).encode() + b"\n"


class FailedJobCalls:
    """Serves the calls of clients. With "shared", a call covers all instances in `state_dir`."""

    def __init__(self, node: Node, state_dir: Path) -> None:
        self._node = node
        self._state_dir = state_dir
        # By whether the caller is the owner, so that guests cannot delay its calls.
        self._pools: dict[bool, DaemonThreadPool] = {}
        # A guest could otherwise make the node build hundreds of large lists at once.
        self._guest_lock = asyncio.Lock()

    def close(self) -> None:
        """Stop the idle threads. A busy one ends when the other instances have answered."""
        while self._pools:
            self._pools.popitem()[1].shutdown()

    def _in_thread(self, function: Callable[[], _T], *, is_owner: bool) -> asyncio.Future[_T]:
        if is_owner not in self._pools:
            threads = _OWNER_THREADS if is_owner else 1
            self._pools[is_owner] = DaemonThreadPool(threads, "plumtree-quic failed jobs")
        return asyncio.wrap_future(self._pools[is_owner].submit(function))

    def _is_shared(self, fields: dict[str, Any]) -> bool:
        # Any other node's subdirectories belong to unrelated nodes.
        return fields.get("shared") is True and lifecycle_of(self._node).instance is not None

    async def list_jobs(
        self, _number: int, fields: dict[str, Any], _payload: bytes, *, is_owner: bool
    ) -> ClientFrame:
        """Serve "failed"."""
        if self._is_shared(fields):
            return {}, await self._in_thread(partial(self._list_all, fields), is_owner=is_owner)
        async with contextlib.nullcontext() if is_owner else self._guest_lock:
            return {}, b"".join([_line(page) async for page in own_pages(self._node, fields)])

    async def change(self, _number: int, fields: dict[str, Any], payload: bytes) -> ClientFrame:
        """Serve "retry_failed" and "discard_failed"."""
        if not self._is_shared(fields):
            return {"count": await change_own(self._node, fields, payload)}, b""
        count = await self._in_thread(partial(self._change_all, fields, payload), is_owner=True)
        return {"count": count}, b""

    def _fetch(self, fields: dict[str, Any], limit: int | None) -> InstanceJobs:
        failed = InstanceJobs.fetch(self._state_dir, check_group_name(fields.get("group")), limit)
        failed.raise_errors()
        return failed

    def _list_all(self, fields: dict[str, Any]) -> bytes:
        limit = fields.get("limit")  # the instances validate it
        jobs = [job for each in self._fetch(fields, limit).jobs.values() for job in each]
        return b"".join(map(_line, _pages(jobs[:limit], fields)))

    def _change_all(self, fields: dict[str, Any], payload: bytes) -> int:
        ids = _selected_ids(fields, payload)
        failed = self._fetch(fields, 0 if ids is None else None)
        failed.change(fields["op"], ids)
        failed.raise_errors()
        return sum(failed.counts.values())
