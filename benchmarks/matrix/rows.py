"""The rows of the matrix, by name."""

from typing import Any

import attrs

from benchmarks.matrix.roles import lifecycle, maps, nats, pubsub, redis, rpc
from benchmarks.matrix.roles.nodes import keeper, local_node, member, store
from benchmarks.matrix.run import Role, Row


def ours(
    worker_role: Role,
    caller_role: Role,
    baseline: str = "",
    *,
    first: tuple[Role, ...] = (),
    workers: int = 1,
    **fields: Any,
) -> Row:
    """Return a row in which each client's role is preceded by its local node."""
    row = Row((), baseline, **fields)
    roles = list(first)
    if row.worker.endswith("client"):
        roles.append(local_node("worker"))
    roles += [worker_role] * workers
    if row.caller.endswith("client"):
        roles.append(local_node("caller"))
    return attrs.evolve(row, roles=(*roles, caller_role))


def broadcast(baseline: str = "nats/pub", **fields: Any) -> Row:
    return ours(pubsub.subscriber, pubsub.publisher, baseline, **fields)


def waiting(baseline: str, **options: Any) -> Row:
    return ours(pubsub.waiting_subscriber, pubsub.publisher, baseline, options=options)


def enqueue(baseline: str, **fields: Any) -> Row:
    return broadcast(baseline, first=KEEPERS, feature="enqueue", options=KEPT["options"], **fields)


def request(baseline: str = "nats/rpc", window: int = 50, **fields: Any) -> Row:
    return ours(rpc.handler, rpc.requester, baseline, window=window, **fields)


def shared_map(feature: str, baseline: str, **fields: Any) -> Row:
    return ours(maps.watcher, maps.user, baseline, feature=f"map-{feature}", window=0, **fields)


def of_nats(caller_role: Role = nats.caller, *, workers: int = 1, **fields: Any) -> Row:
    return Row((*[nats.worker] * workers, caller_role), broker="jetstream", **fields)


def cli(*arguments: str) -> Row:
    return Row((local_node("caller"), lifecycle.command(*arguments)), "nats/script")


MAP_KEYS = 10_000  # a map holds 4 MiB, so 100,000 keys do not fit
AIOQUIC = {"ENGINE": "aioquic"}
STORED = store("normal")
MANUAL = {"ack": "manual", "name": "reader"}
NOWAIT: dict[str, Any] = {"feature": "nowait", "style": "iterator", "window": 100}
GROUP = {"group": "g", "concurrency": 10}
PLAIN = GROUP | {"durable": False}
DURABLE = GROUP | {"durable": True}
KEPT = {"feature": "kept", "options": DURABLE | {"keepers": "/node/keeper"}}
BY_SEQ = {"concurrency": 10, "key": lambda message: str(message.id.seq % 100)}
KEEPERS = (keeper("normal"),) * 3
FSYNC_KEEPERS = (keeper("full"),) * 3
VISITED = (member, member, lifecycle.visitor)

ROWS = {
    # Baselines.
    "nats/pub": of_nats(),
    "nats/pub-10KB": of_nats(size=10_000),
    "nats/pub-100KB": of_nats(size=100_000),
    "nats/pub-4MB": of_nats(size=4_000_000),
    "nats/headers": of_nats(feature="headers"),
    "nats/pydantic": of_nats(feature="pydantic"),
    "nats/topics": of_nats(feature="topics", count=10_000),
    "nats/subscriptions": of_nats(feature="subscriptions", count=1_000),
    "nats/rpc": of_nats(feature="rpc", window=50),
    "nats/rpc-100KB": of_nats(feature="rpc", size=100_000, window=10),
    "nats/rpc-4MB": of_nats(feature="rpc", size=4_000_000, window=0),
    "nats/queue": of_nats(workers=3, options=GROUP),
    "nats/stream": of_nats(feature="stream", window=100),
    "nats/stream-r3": of_nats(feature="stream", window=100, servers=3),
    "nats/stream-r3-200/s": of_nats(feature="stream", window=0, servers=3, rate=200),
    "nats/stream-r3-1000/s": of_nats(feature="stream", window=0, servers=3, rate=1_000),
    "nats/kv-put": of_nats(nats.map_user, feature="map-put", count=MAP_KEYS, window=0),
    "nats/kv-load": of_nats(nats.map_user, feature="map-load", count=MAP_KEYS),
    "nats/kv-join": of_nats(nats.map_user, feature="map-join", count=MAP_KEYS),
    "nats/connect": of_nats(nats.visitor, workers=0, feature="join"),
    "nats/drain": of_nats(nats.visitor, workers=0, feature="stop"),
    "nats/script": of_nats(nats.script),
    "redis/pub": Row((redis.subscriber, redis.publisher), broker="redis"),
    "redis/get": Row((redis.getter,), broker="redis", window=0),
    "redis/set-fsync": Row((redis.setter,), broker="redis-fsync", window=0),
    # Publishing, to an `async def` subscriber on a Node.
    "pub/node": broadcast(),
    "pub/aioquic": broadcast(settings=AIOQUIC),
    "pub/blocking": broadcast("redis/pub", caller="blocking"),
    "pub/aclient": broadcast(caller="aclient"),
    "pub/client": broadcast("redis/pub", caller="client"),
    "pub/client-many": ours(
        pubsub.subscriber, pubsub.batch_publisher, caller="client", count=5_000
    ),
    "pub/10KB": broadcast("nats/pub-10KB", size=10_000),
    "pub/10KB-aioquic": broadcast("nats/pub-10KB", size=10_000, settings=AIOQUIC),
    "pub/100KB": broadcast("nats/pub-100KB", size=100_000),
    "pub/4MB": broadcast("nats/pub-4MB", size=4_000_000, window=0),
    "pub/headers": broadcast("nats/headers", feature="headers"),
    "pub/dataclass": broadcast("nats/pydantic", feature="dataclass"),
    "pub/pydantic": broadcast("nats/pydantic", feature="pydantic"),
    "pub/beside-group": broadcast("pub/node", feature="beside-group"),
    "pub/private": broadcast("pub/node", feature="private"),
    "pub/private-mixed": broadcast("pub/node", feature="private-mixed", count=2),
    "pub/policy": broadcast("pub/node", feature="policy"),
    "pub/tracing-idle": broadcast("pub/node", feature="tracing"),
    "pub/tracing-sampled": broadcast("pub/node", feature="tracing-sampled"),
    "pub/10k-topics": broadcast("nats/topics", feature="topics", count=10_000),
    "pub/covered": broadcast("nats/stream", feature="covered", window=0),
    "pub/covered-store": broadcast("nats/stream", feature="covered", window=0, settings=STORED),
    "pub/covered-many": broadcast("nats/stream", feature="covered", window=100),
    "pub/store": broadcast("nats/stream", settings=STORED, window=100),
    "pub/store-fsync": broadcast("redis/set-fsync", settings=store("full"), window=100),
    # Subscribing, to a Node that publishes.
    "sub/iterator": broadcast(style="iterator"),
    "sub/def": broadcast(style="def"),
    "sub/fifo": broadcast(options={"order": "fifo"}),
    "sub/concurrency": broadcast(options={"concurrency": 10}),
    "sub/def-concurrency": broadcast(style="def", options={"concurrency": 10}),
    "sub/key": broadcast(options=BY_SEQ),
    "sub/timeout": broadcast(options={"timeout": 30, "retries": 3}),
    "sub/retries": broadcast("pub/node", options={"retries": 1}),
    "sub/def-retries": broadcast("sub/def", style="def", options={"retries": 1}),
    "sub/1k-subscribers": broadcast("nats/subscriptions", feature="subscriptions", count=1_000),
    "sub/100-fifo": broadcast(
        "nats/subscriptions", feature="subscriptions", count=100, options={"order": "fifo"}
    ),
    "sub/blocking": broadcast("sub/iterator", worker="blocking", style="iterator"),
    "sub/aclient": broadcast(worker="aclient", style="iterator"),
    "sub/aclient-async": broadcast(worker="aclient"),
    "sub/client": broadcast(worker="client", style="iterator"),
    "sub/client-def": broadcast(worker="client", style="def"),
    "sub/ack": broadcast("nats/stream", settings=STORED, options=MANUAL, window=100),
    "sub/ack-def": broadcast(
        "nats/stream", settings=STORED, options=MANUAL, window=100, style="def"
    ),
    "sub/ack-client": broadcast(
        "nats/stream", settings=STORED, options=MANUAL, window=100, worker="client", style="def"
    ),
    "sub/ack-nowait": broadcast("nats/stream", settings=STORED, options=MANUAL, **NOWAIT),
    "sub/ack-nowait-client": broadcast(
        "nats/stream", settings=STORED, options=MANUAL, worker="client", **NOWAIT
    ),
    "sub/ack-fsync": broadcast(
        "pub/store-fsync", settings=store("full"), options=MANUAL, window=100
    ),
    # RPC, to a handler that echoes the request.
    "rpc/node": request(),
    "rpc/aioquic": request(settings=AIOQUIC),
    "rpc/def": request(style="def"),
    "rpc/headers": request(feature="headers"),
    "rpc/all": request(feature="all"),
    "rpc/blocking": request(caller="blocking", worker="blocking", style="def", window=0),
    "rpc/aclient": request(caller="aclient"),
    "rpc/client": request(caller="client", window=0),
    "rpc/100KB": request("nats/rpc-100KB", size=100_000, window=10),
    "rpc/100KB-aioquic": request("nats/rpc-100KB", size=100_000, window=10, settings=AIOQUIC),
    "rpc/4MB": request("nats/rpc-4MB", size=4_000_000, window=0),
    "rpc/4MB-aioquic": request("nats/rpc-4MB", size=4_000_000, window=0, settings=AIOQUIC),
    "rpc/4MB-client": request("nats/rpc-4MB", size=4_000_000, window=0, caller="client"),
    # Queues. With keepers, the call waits for two of the three.
    "queue/one-worker": broadcast("nats/queue", options=GROUP),
    "queue/default": broadcast("nats/queue", workers=3, options=GROUP),
    "queue/plain": broadcast("nats/queue", workers=3, options=PLAIN),
    "queue/def": broadcast("nats/queue", workers=3, options=GROUP, style="def"),
    "queue/key": broadcast("nats/queue", workers=3, options=GROUP | BY_SEQ),
    "queue/30-groups": broadcast(
        "queue/one-worker", options=GROUP, feature="subscriptions", count=30
    ),
    "queue/declared": broadcast(
        "nats/stream", feature="declared", options=DURABLE, settings=STORED, window=100
    ),
    "queue/accepted": broadcast("nats/stream", feature="accepted", options=DURABLE, window=100),
    "queue/confirmed": broadcast("nats/stream-r3", first=KEEPERS, window=100, **KEPT),
    "queue/confirmed-200/s": broadcast(
        "nats/stream-r3-200/s", first=KEEPERS, window=0, rate=200, **KEPT
    ),
    "queue/confirmed-1000/s": broadcast(
        "nats/stream-r3-1000/s", first=KEEPERS, window=0, rate=1_000, **KEPT
    ),
    "queue/confirmed-fsync": broadcast("queue/confirmed", first=FSYNC_KEEPERS, window=100, **KEPT),
    "queue/confirmed-client": broadcast(
        "nats/stream-r3", first=KEEPERS, window=0, caller="client", **KEPT
    ),
    "queue/confirmed-100KB": broadcast(
        "queue/confirmed", first=KEEPERS, window=10, size=100_000, **KEPT
    ),
    "queue/enqueue": enqueue("queue/confirmed", window=100),
    "queue/enqueue-100KB": enqueue("queue/confirmed-100KB", window=10, size=100_000),
    "queue/enqueue-blocking": enqueue("queue/enqueue", window=0, caller="blocking"),
    "queue/enqueue-aclient": enqueue("queue/enqueue", window=100, caller="aclient"),
    "queue/enqueue-client": enqueue("queue/confirmed-client", window=0, caller="client"),
    "queue/pending-100": Row((pubsub.job_lister,), settings=STORED, count=99_000, feature="first"),
    "queue/pending-99k": Row((pubsub.job_lister,), settings=STORED, count=99_000),
    "queue/read-99k": Row((pubsub.job_lister,), settings=STORED, count=99_000, feature="read"),
    # Maps. A put ends once a watcher on another node has seen it.
    "map/put": shared_map("put", "nats/kv-put"),
    "map/put-10k": shared_map("put", "nats/kv-put", count=MAP_KEYS),
    "map/put-disk": shared_map("put", "redis/set-fsync", has_state_dir=True),
    "map/put-disk-10k": shared_map("put", "redis/set-fsync", count=MAP_KEYS, has_state_dir=True),
    "map/put-client-10k": shared_map("put", "redis/set-fsync", count=MAP_KEYS, caller="client"),
    "map/get": shared_map("get", "redis/get"),
    "map/get-typed": shared_map("get-typed", "redis/get"),
    "map/get-client": shared_map("get", "redis/get", caller="client"),
    "map/load-10k": shared_map("load", "nats/kv-load", count=MAP_KEYS),
    "map/load-10k-store": shared_map("load", "nats/kv-load", count=MAP_KEYS, settings=STORED),
    "map/join-1": shared_map("join", "nats/connect", count=1),
    "map/join-10k": shared_map("join", "nats/kv-join", count=MAP_KEYS),
    # Growth. The larger row of each pair has the smaller as its baseline.
    "scale/groups-10": broadcast("", options=GROUP, feature="subscriptions", count=10),
    "scale/groups-100": broadcast(
        "scale/groups-10", options=GROUP, feature="subscriptions", count=100
    ),
    "scale/subscribers-100": broadcast("", feature="subscriptions", count=100),
    "scale/subscribers-1k": broadcast(
        "scale/subscribers-100", feature="subscriptions", count=1_000
    ),
    "scale/concurrency-10": waiting("", concurrency=10),
    "scale/concurrency-500": waiting("scale/concurrency-10", concurrency=500),
    "scale/group-slots-10": waiting("", **GROUP),
    "scale/group-slots-500": waiting("scale/group-slots-10", **GROUP | {"concurrency": 500}),
    "scale/put-many-1k": shared_map("load-per-key", "", count=1_000),
    "scale/put-many-10k": shared_map("load-per-key", "scale/put-many-1k", count=MAP_KEYS),
    # Starting and stopping, next to two other members. Only "script" and "cli" include imports.
    "life/join": Row(VISITED, "nats/connect", feature="join"),
    "life/join-worker": Row(VISITED, "nats/connect", feature="join", options=GROUP),
    "life/stop": Row(VISITED, "nats/drain", feature="stop"),
    "life/stop-worker": Row(VISITED, "nats/drain", feature="stop", options=GROUP),
    "life/script": Row((member, lifecycle.script), "nats/script"),
    "life/test-kit-3": Row((lifecycle.test_kit,), "life/join", count=3),
    "cli/help": cli("--help"),
    "cli/status": cli("status"),
    "cli/publish": cli("publish", "x"),
    "cli/certs": cli("certs", "a", "b"),
}
