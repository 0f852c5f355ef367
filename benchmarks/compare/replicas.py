"""The roles and the progress of a cluster with one publisher and a queue group's replicas."""

import asyncio
import time

from benchmarks.compare.run import DELIVERY_TIMEOUT_S, Cluster, Process

POLL_INTERVAL_S = 0.2


def roles_for(replicas: int) -> dict[str, str]:
    return {"publisher": "publisher"} | {f"replica{n}": "replica" for n in range(replicas)}


async def count_calls(count: int, replicas: list[Process]) -> int:
    counted = [await each.call("arrived", within_s=0) for each in replicas]
    return sum(count - each["lost"] + each["twice"] for each in counted)


async def wait_until_handled(count: int, cluster: Cluster) -> None:
    """Wait until every message is handled, or no call was made for DELIVERY_TIMEOUT_S."""
    replicas = cluster.members[1:]
    calls = 0
    progress_at = time.monotonic()
    while time.monotonic() < progress_at + DELIVERY_TIMEOUT_S:
        await asyncio.sleep(POLL_INTERVAL_S)
        previous = calls
        calls = await count_calls(count, replicas)
        if calls == previous:
            continue
        progress_at = time.monotonic()
        # Duplicates also count as calls, so the total alone does not prove completion.
        if calls >= count:
            handled = [await cluster.times(each) for each in replicas]
            if all(map(any, zip(*handled, strict=True))):
                return
