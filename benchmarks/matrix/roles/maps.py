"""A user of a shared map, and another node that watches one of its keys."""

import asyncio
import contextlib
import itertools

from benchmarks.matrix.roles.nodes import environment, start
from benchmarks.matrix.roles.payloads import ORDER, OrderModel, map_values
from benchmarks.matrix.run import TIMEOUT_S, Run, resolve
from benchmarks.matrix.timing import Timed, measure, measure_step, wait_for_arrivals
from plumtree_quic import Node

REPLICATION_S = 1.0


async def watcher(run: Run) -> None:
    node = await start(run, "worker", run.row.worker)
    shared = node.shared_map("m")
    run.ready()
    async for _ in shared.watch("watched"):
        run.arrived()


async def user(run: Run) -> None:
    row = run.row
    is_typed = row.feature == "map-get-typed"
    node = await start(run, "caller", row.caller)
    shared = node.shared_map("m", OrderModel if is_typed else bytes)
    await resolve(shared.ready())
    numbers = itertools.count()

    async def put() -> None:
        await resolve(shared.put("watched", b"%100d" % next(numbers)))

    async def load(timed: Timed) -> None:
        values = map_values(row)
        run.expect(1)
        with timed():
            await resolve(shared.put_many(values, timeout=TIMEOUT_S))
            await put()  # the watcher sees this after the others
            await wait_for_arrivals(run)

    async def join(timed: Timed) -> None:
        variables = environment(run, "guest", LISTEN="127.0.0.1:0", INSTANCE=next(numbers))
        guest = Node.from_env(variables, join=True)
        replica = guest.shared_map("m")
        async with contextlib.AsyncExitStack() as stack:
            with timed():
                await stack.enter_async_context(guest)
                await replica.ready()
            assert len(replica) >= row.count

    if row.count and not row.feature.startswith("map-load"):
        await resolve(shared.put_many(map_values(row), timeout=TIMEOUT_S))
        await asyncio.sleep(REPLICATION_S)
    match row.feature:
        case "map-load":
            await measure_step(run, load)
        case "map-load-per-key":
            await measure_step(run, load, items=row.count)
        case "map-put":
            await measure(run, put, arrives=True)
        case "map-join":
            await measure_step(run, join)
        case _:
            await resolve(shared.put("k", OrderModel(**ORDER) if is_typed else run.payload))
            await measure(run, lambda: shared.get("k"))
