"""The baselines on Redis, with redis-py's blocking client and the hiredis parser."""

# redis-py is installed only once a row needs it.
lazy from redis import Redis

from benchmarks.matrix.run import Run
from benchmarks.matrix.timing import measure


def _connect(run: Run) -> Redis:
    host, _, port = run.broker_address.rpartition(":")
    return Redis(
        host=host,
        port=int(port),
        socket_timeout=None,
        ssl=True,
        ssl_ca_certs=run.directory / "ca.crt",
        ssl_certfile=run.directory / "caller.crt",
        ssl_keyfile=run.directory / "caller.key",
    )


async def subscriber(run: Run) -> None:
    channel = _connect(run).pubsub(ignore_subscribe_messages=True)
    channel.subscribe("t.0")
    channel.get_message(timeout=1)  # the server's confirmation
    run.ready()
    for _ in channel.listen():
        run.arrived()


async def publisher(run: Run) -> None:
    client = _connect(run)
    await measure(run, lambda: client.publish("t.0", run.payload), arrives=True)


async def getter(run: Run) -> None:
    client = _connect(run)
    client.set("k", run.payload)
    await measure(run, lambda: client.get("k"))


async def setter(run: Run) -> None:
    client = _connect(run)
    await measure(run, lambda: client.set("k", run.payload))
