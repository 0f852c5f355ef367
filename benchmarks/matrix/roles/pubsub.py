"""Our publishers and subscribers, with and without queue groups."""

import asyncio
import itertools
from collections.abc import Callable
from typing import Any

from benchmarks.matrix.roles.nodes import TRACER, start
from benchmarks.matrix.roles.payloads import ORDER, Order, OrderModel
from benchmarks.matrix.run import Run, resolve
from benchmarks.matrix.timing import Operation, Timed, measure, measure_step, wait_for_arrivals
from plumtree_quic import Queue
from plumtree_quic.typed import TypedTopic

KINDS = {"dataclass": Order, "pydantic": OrderModel}
QUEUE = Queue("t.0", bytes, publishers="caller", workers="worker", group="g")
CALL_S = 0.001
GROUP_FORMATION_S = 1.5  # until the replicas know each other


async def subscriber(run: Run) -> None:
    row = run.row
    node = await start(run, "worker", row.worker)
    is_manual = row.options.get("ack") == "manual" and row.feature != "nowait"
    topic = TypedTopic("t.0", KINDS[row.feature]) if row.feature in KINDS else "t.*"

    async def acknowledge(message: Any) -> None:
        await message.ack()
        run.arrived()

    def handle_blocking(message: Any) -> None:
        if is_manual:
            message.ack()
        elif row.feature == "nowait":
            message.ack_nowait()
        run.arrived()

    if row.feature == "beside-group":
        node.subscriber("jobs", run.on_message, group="g")
    if row.feature == "subscriptions":
        for number in range(row.count):
            group = {"group": f"g{number}"} if "group" in row.options else {}
            node.subscriber(f"t.{number}", run.on_message, **row.options | group)
    elif row.style != "iterator":
        handle_async = acknowledge if is_manual else run.on_message
        function = handle_blocking if row.style == "def" else handle_async
        node.subscriber(topic, function, **row.options)
        await resolve(node.members())  # starts a client's subscribers
        await asyncio.sleep(0.1)
    elif row.worker in ("node", "aclient"):
        async with node.subscribe(topic, **row.options) as messages:
            run.ready()
            async for message in messages:
                if is_manual:
                    await message.ack()
                elif row.feature == "nowait":
                    message.ack_nowait()
                run.arrived()
    else:
        with node.subscribe(topic, **row.options) as messages:
            run.ready()
            for message in messages:
                handle_blocking(message)
    await run.serve()


async def waiting_subscriber(run: Run) -> None:
    """Its calls overlap, so they fill the slots that `concurrency` allows."""

    async def wait(_message: object) -> None:
        await asyncio.sleep(CALL_S)
        run.arrived()

    node = await start(run, "worker")
    node.subscriber("t.*", wait, **run.row.options)
    await run.serve()


async def publisher(run: Run) -> None:
    row = run.row
    node = await start(run, "caller", row.caller)
    if row.feature == "declared":
        node.keep_for("g", topics="t.*", replicas="/node/worker")
    if "group" in row.options:
        await asyncio.sleep(GROUP_FORMATION_S)
    await measure(run, _publish_operation(run, node), arrives=True)


def _publish_operation(run: Run, node: Any) -> Operation:
    row = run.row
    payload = run.payload
    numbers = itertools.count()

    def publish() -> Any:
        return node.broadcast(payload, "t.0")

    async def publish_in_span() -> None:
        with TRACER.start_as_current_span("request"):
            await publish()

    def confirmed(wait: Callable[[Any], Any]) -> Operation:
        async def operation() -> None:
            receipt = await resolve(publish())
            await resolve(wait(receipt))

        return operation

    match row.feature:
        case "headers":
            return lambda: node.broadcast(
                payload, "t.0", headers={"id": str(next(numbers)), "type": "json"}
            )
        case "topics" | "subscriptions" | "private-mixed":
            return lambda: node.broadcast(payload, f"t.{next(numbers) % row.count}")
        case "dataclass" | "pydantic":
            topic = TypedTopic("t.0", KINDS[row.feature])
            value = KINDS[row.feature](**ORDER)
            return lambda: topic.publish(node, value)
        case "tracing-sampled":
            return publish_in_span
        case "covered":
            return confirmed(lambda receipt: receipt.covered())
        case "accepted":
            return confirmed(lambda receipt: receipt.accepted_by("g"))
        case "kept":
            return confirmed(lambda receipt: receipt.kept_by("/node/keeper", group="g"))
        case "enqueue":
            return lambda: QUEUE.enqueue(node, payload)
        case _:
            return publish


async def batch_publisher(run: Run) -> None:
    """Time `broadcast_many`, per message."""
    node = await start(run, "caller", run.row.caller)
    payloads = [run.payload] * run.row.count

    async def scenario(timed: Timed) -> None:
        run.expect(len(payloads))
        with timed():
            await resolve(node.broadcast_many(payloads, "t.0"))
            await wait_for_arrivals(run)

    await measure_step(run, scenario, items=len(payloads))


async def job_lister(run: Run) -> None:
    row = run.row
    node = await start(run, "caller")
    node.keep_for("g", topics="t.*", replicas="/node/worker")
    for _ in range(row.count // 100):
        await node.broadcast_many([run.payload] * 100, "t.0")

    async def scenario(timed: Timed) -> None:
        with timed():
            jobs = await node.pending("g", limit=100 if row.feature == "first" else None)
            if row.feature == "read":
                await node.read_jobs("g", [job.id for job in jobs])

    await measure_step(run, scenario)
