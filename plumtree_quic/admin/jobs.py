"""Serves the ops for the pending and failed jobs of queue groups, on both Unix sockets."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from plumtree_quic.admin.instance_jobs import InstanceJobs
from plumtree_quic.api.failed import JobInfo
from plumtree_quic.api.work import check_group_name
from plumtree_quic.client.protocol.frames import MAX_REPLY_BYTES, ClientFrame
from plumtree_quic.client.protocol.jobs import (
    PAGE_SIZE,
    Page,
    pack_job,
    pack_page,
    unpack_ids,
)
from plumtree_quic.concurrency.threads import DaemonThreadPool
from plumtree_quic.errors import ConfigError, MessageTooLarge
from plumtree_quic.node.node import Node, runtime_of
lazy from plumtree_quic.admin.referral import referral

_OWNER_THREADS = 4


async def _own_pages(node: Node, fields: dict[str, Any]) -> AsyncIterator[Page]:
    """Yield this node's pending or failed jobs."""
    list_jobs = node.pending if fields["op"] == "pending" else node.failed
    jobs = await list_jobs(fields.get("group", ""), limit=fields.get("limit"))
    for page in _pages(jobs, fields):
        yield page
        await asyncio.sleep(0)


async def list_own(node: Node, fields: dict[str, Any]) -> AsyncIterator[dict[str, Any]]:
    """Yield the control socket's results. Older commands expect "jobs" in each of them."""
    async for page in _own_pages(node, fields):
        yield {"jobs": page}
    if text := referral(node, fields["group"]):
        yield {"jobs": [], "referral": text}


async def read_own(node: Node, fields: dict[str, Any], payload: bytes) -> AsyncIterator[list[Any]]:
    """Yield the contents of this node's jobs."""
    for job in await node.read_jobs(fields.get("group", ""), unpack_ids(payload)):
        yield pack_job(job)
        await asyncio.sleep(0)


async def change_own(node: Node, fields: dict[str, Any], payload: bytes) -> int:
    """Retry, discard or cancel this node's jobs, and return their number."""
    changes = {
        "retry_failed": node.retry_failed,
        "discard_failed": node.discard_failed,
        "cancel_pending": node.cancel_pending,
    }
    return await changes[fields["op"]](fields.get("group", ""), _selected_ids(fields, payload))


def _selected_ids(fields: dict[str, Any], payload: bytes) -> list[str] | None:
    # A request that has lost its IDs must not select every job.
    if (fields.get("all") is True) == bool(payload):
        raise ConfigError('send either "all": true or a payload with IDs')
    return unpack_ids(payload) if payload else None


def _pages(jobs: Sequence[JobInfo], fields: dict[str, Any]) -> Iterator[Page]:
    for start in range(0, len(jobs), PAGE_SIZE):
        yield pack_page(jobs[start : start + PAGE_SIZE], has_times=fields.get("times") is True)


def _line(row: list[Any]) -> bytes:
    return json.dumps(row, separators=(",", ":")).encode() + b"\n"


def _body(lines: list[bytes]) -> bytes:
    if sum(map(len, lines)) > MAX_REPLY_BYTES:
        raise MessageTooLarge(f"the reply exceeds {MAX_REPLY_BYTES >> 20} MiB; ask for fewer jobs")
    return b"".join(lines)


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

    def _in_thread[T](self, function: Callable[[], T], *, is_owner: bool) -> asyncio.Future[T]:
        if is_owner not in self._pools:
            threads = _OWNER_THREADS if is_owner else 1
            self._pools[is_owner] = DaemonThreadPool(threads, "plumtree-quic failed jobs")
        return asyncio.wrap_future(self._pools[is_owner].submit(function))

    def _is_shared(self, fields: dict[str, Any]) -> bool:
        # Any other node's subdirectories belong to unrelated nodes.
        return fields.get("shared") is True and runtime_of(self._node).instance is not None

    async def list_jobs(
        self, _number: int, fields: dict[str, Any], _payload: bytes, *, is_owner: bool
    ) -> ClientFrame:
        """Serve "pending" and "failed"."""
        if self._is_shared(fields):
            return {}, await self._in_thread(partial(self._list_all, fields), is_owner=is_owner)
        async with contextlib.nullcontext() if is_owner else self._guest_lock:
            return {}, _body([_line(page) async for page in _own_pages(self._node, fields)])

    async def read(self, _number: int, fields: dict[str, Any], payload: bytes) -> ClientFrame:
        """Serve "read_jobs"."""
        if self._is_shared(fields):
            read_all = partial(self._read_all, fields, payload)
            return {}, await self._in_thread(read_all, is_owner=True)
        return {}, _body([_line(row) async for row in read_own(self._node, fields, payload)])

    async def change(self, _number: int, fields: dict[str, Any], payload: bytes) -> ClientFrame:
        """Serve "retry_failed", "discard_failed" and "cancel_pending"."""
        if not self._is_shared(fields):
            return {"count": await change_own(self._node, fields, payload)}, b""
        count = await self._in_thread(partial(self._change_all, fields, payload), is_owner=True)
        return {"count": count}, b""

    def _fetch(self, fields: dict[str, Any], limit: int | None) -> InstanceJobs:
        group = check_group_name(fields.get("group"))
        instances = InstanceJobs.fetch(self._state_dir, group, limit, fields["op"])
        instances.raise_errors()
        return instances

    def _list_all(self, fields: dict[str, Any]) -> bytes:
        limit = fields.get("limit")  # the instances validate it
        jobs = [job for each in self._fetch(fields, limit).jobs.values() for job in each]
        return _body(list(map(_line, _pages(jobs[:limit], fields))))

    def _read_all(self, fields: dict[str, Any], payload: bytes) -> bytes:
        ids = unpack_ids(payload)
        instances = self._fetch(fields, 0)
        jobs = (job for directory in instances.jobs for job in instances.read(directory, ids))
        return _body([_line(pack_job(job)) for job in jobs])

    def _change_all(self, fields: dict[str, Any], payload: bytes) -> int:
        ids = _selected_ids(fields, payload)
        needs_list = ids is not None and fields["op"] != "cancel_pending"
        instances = self._fetch(fields, None if needs_list else 0)
        instances.change(fields["op"], ids)
        instances.raise_errors()
        return sum(instances.counts.values())
