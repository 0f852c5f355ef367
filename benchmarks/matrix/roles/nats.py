"""The baselines on NATS: core pub/sub and RPC, JetStream work queues and key-value buckets.

nats-py is installed only once a row needs it, so its imports are lazy.
"""

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable
from typing import Any

lazy from nats.js.api import RetentionPolicy

from benchmarks.compare.__main__ import SYSTEMS
from benchmarks.compare.run import python_of
from benchmarks.matrix.roles.lifecycle import measure_command, step
from benchmarks.matrix.roles.payloads import ORDER, OrderModel, map_values
from benchmarks.matrix.run import TIMEOUT_S, Run
from benchmarks.matrix.timing import Timed, measure, measure_step
lazy from benchmarks.compare.systems.nats import connect

ELECTION_ATTEMPTS = 100
CONCURRENT_PUTS = 100
SCRIPT = """
import asyncio, os, ssl, nats

async def main():
    certs = os.environ["CERTS"]
    tls = ssl.create_default_context(cafile=certs + "/ca.crt")
    tls.load_cert_chain(certs + "/caller.crt", certs + "/caller.key")
    client = await nats.connect("tls://" + os.environ["SERVER"], tls=tls)
    await client.publish("t.0", b"x")
    await client.drain()

asyncio.run(main())
"""


async def _connect(run: Run) -> Any:
    return await connect({"certs": run.directory, "name": "caller", "server": run.broker_address})


async def _retry(operation: Callable[[], Awaitable[object]]) -> None:
    """A cluster rejects JetStream calls until it has elected a leader."""
    for _ in range(ELECTION_ATTEMPTS):
        with contextlib.suppress(Exception):
            await operation()
            return
        await asyncio.sleep(0.1)
    await operation()


async def worker(run: Run) -> None:
    row = run.row
    client = await _connect(run)
    jetstream = client.jetstream(timeout=1)

    async def echo(message: Any) -> None:
        await message.respond(message.data)

    async def acknowledge(message: Any) -> None:
        await message.ack()
        run.arrived()

    async def decode(message: Any) -> None:
        OrderModel.model_validate_json(message.data)
        run.arrived()

    if row.feature == "stream":
        config = {"num_replicas": row.servers, "retention": RetentionPolicy.WORK_QUEUE}
        await _retry(lambda: jetstream.add_stream(name="s", subjects=["t.*"], **config))
        await _retry(lambda: jetstream.subscribe("t.*", queue="g", cb=acknowledge, manual_ack=True))
    elif row.feature.startswith("map"):
        bucket = await jetstream.create_key_value(bucket="m")
        watcher = await bucket.watch("watched")
        run.ready()
        while True:
            if await watcher.updates(timeout=TIMEOUT_S) is not None:
                run.arrived()
    elif row.feature == "subscriptions":
        for number in range(row.count):
            await client.subscribe(f"t.{number}", cb=run.on_message)
    else:
        callback = {"rpc": echo, "pydantic": decode}.get(row.feature, run.on_message)
        await client.subscribe("t.*", queue=row.options.get("group", ""), cb=callback)
    await client.flush()
    await run.serve()


async def caller(run: Run) -> None:
    row = run.row
    payload = run.payload
    client = await _connect(run)
    jetstream = client.jetstream()
    numbers = itertools.count()
    order = OrderModel(**ORDER)

    def to_many_topics() -> Any:
        return client.publish(f"t.{next(numbers) % row.count}", payload)

    operations = {
        "": lambda: client.publish("t.0", payload),
        "headers": lambda: client.publish(
            "t.0", payload, headers={"id": str(next(numbers)), "type": "json"}
        ),
        "topics": to_many_topics,
        "subscriptions": to_many_topics,
        "pydantic": lambda: client.publish("t.0", order.model_dump_json().encode()),
        "stream": lambda: jetstream.publish("t.0", payload),
        "rpc": lambda: client.request("t.0", payload, timeout=30),
    }
    await measure(run, operations[row.feature], arrives=row.feature != "rpc")


async def map_user(run: Run) -> None:
    client = await _connect(run)
    bucket = await client.jetstream().key_value("m")

    async def load(timed: Timed) -> None:
        items = iter(map_values(run.row).items())

        async def put_some() -> None:
            for key, value in items:
                await bucket.put(key, value)

        with timed():
            await asyncio.gather(*(put_some() for _ in range(CONCURRENT_PUTS)))

    async def join(timed: Timed) -> None:
        with timed():
            guest = await _connect(run)
            replica = await guest.jetstream().key_value("m")
            watcher = await replica.watchall()
            while await watcher.updates() is not None:
                pass
        await guest.close()

    if run.row.feature == "map-load":
        await measure_step(run, load)
        return
    await load(contextlib.nullcontext)
    if run.row.feature == "map-join":
        await measure_step(run, join)
    else:
        await measure(run, lambda: bucket.put("watched", run.payload), arrives=True)


async def visitor(run: Run) -> None:
    """Connect, publish once and drain."""
    warm_up = await _connect(run)
    await warm_up.close()

    async def scenario(timed: Timed) -> None:
        with step(run, "join", timed):
            client = await _connect(run)
        await client.publish("t.0", run.payload)
        with step(run, "stop", timed):
            await client.drain()

    await measure_step(run, scenario)


async def script(run: Run) -> None:
    # Its own environment lacks aiohttp, which nats-py would otherwise import.
    python = python_of(SYSTEMS["nats"])
    variables = {"CERTS": str(run.directory), "SERVER": run.broker_address}
    await measure_command(run, [python, "-c", SCRIPT], variables)
