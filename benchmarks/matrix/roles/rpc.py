"""Our RPC callers, and a handler that echoes their requests."""

from typing import Any

from benchmarks.matrix.roles.nodes import start
from benchmarks.matrix.run import Run
from benchmarks.matrix.timing import measure
from plumtree_quic import Request


async def handler(run: Run) -> None:
    async def echo(request: Request) -> bytes:
        return request.payload

    node = await start(run, "worker", run.row.worker)
    node.handler("echo", echo if run.row.style == "async" else lambda request: request.payload)
    await run.serve()


async def requester(run: Run) -> None:
    node = await start(run, "caller", run.row.caller)
    headers = {"id": "4711", "type": "json"} if run.row.feature == "headers" else None

    def request_any() -> Any:
        return node.request_any(run.payload, handler="echo", headers=headers)

    async def request_all() -> list[object]:
        return [each async for each in node.request_all(run.payload, handler="echo")]

    await measure(run, request_all if run.row.feature == "all" else request_any)
