"""One process of a rolling update. It runs on both versions.

    python rolling_member.py NAME ROLE SEED...     (with the files of a `Site` in this directory)

ROLE is a JSON object, in which each key is optional:

    store      whether the node has a store on disk
    keep_for   the arguments with which it declares the group
    publish    whether it publishes jobs at a steady rate
    kept_by    the arguments with which it has each job confirmed
    work       the further arguments of its worker. With `dead_letter`, every fifth job fails
    topics     those of its worker, if it has more than one
    letters    whether it reads the dead letters

All processes append lines of the form "KIND PROCESS TEXT" to the file "events".
Commands on stdin:

    pause      stop publishing, and print "paused"
    state      print "state" and a JSON object

At EOF it leaves the cluster gracefully.
"""

import asyncio
import itertools
import json
import logging
import os
import sys

from plumtree_quic import Node, PlumtreeConfig, QuicConfig, StorageConfig, __version__
from plumtree_quic.observe.losses import LOSSES

GROUP = "billing"
TOPIC = "orders"
LETTERS = "letters"
WORKERS = "/node/worker"
INTERVAL_S = 0.04
# Long enough that a worker often stops during a call.
WORK_S = 0.02
FAULTS = (*LOSSES, "strikes", "links_down_protocol_error", "errors")


def fails(job: str) -> bool:
    return job.endswith(("0", "5"))


class Events(logging.Handler):
    """Appends to the shared file, also each warning that the library logs."""

    def __init__(self, process: str) -> None:
        super().__init__(logging.WARNING)
        self.process = process
        self.file = os.open("events", os.O_WRONLY | os.O_APPEND)

    def add(self, kind: str, text: str) -> None:
        os.write(self.file, f"{kind} {self.process} {' '.join(text.split())}\n".encode())

    def emit(self, record: logging.LogRecord) -> None:
        self.add("logged", f"{getattr(record, 'event', '-')} {record.getMessage()}")


def subscribe(node: Node, role: dict, events: Events) -> None:
    async def bill(message):
        await asyncio.sleep(WORK_S)
        events.add("ran", job := message.payload.decode())
        if "dead_letter" in role["work"] and fails(job):
            raise ValueError("declined")

    async def read_letter(message):
        events.add("letter", message.payload.decode())

    if "work" in role:
        options = {"replicas": WORKERS, "concurrency": 8, "retries": 0} | role["work"]
        node.subscriber(role.get("topics", TOPIC), group=GROUP, **options)(bill)
    if role.get("letters"):
        node.subscriber(LETTERS)(read_letter)


async def publish(node: Node, role: dict, events: Events, paused: asyncio.Event) -> None:
    for number in itertools.count():
        if paused.is_set() or not role.get("publish"):
            return
        job = f"{events.process}/{os.getpid()}/{number}"
        receipt = await node.broadcast(job.encode(), TOPIC)
        if "kept_by" in role:
            await receipt.kept_by(**role["kept_by"], group=GROUP, timeout=60)
        events.add("published", job)
        await asyncio.sleep(INTERVAL_S)


async def watch_health(node: Node, events: Events) -> None:
    seen = set()
    while True:
        for reason in set(node.health().reasons) - seen:
            events.add("unhealthy", reason)
            seen.add(reason)
        await asyncio.sleep(0.25)


async def state_of(node: Node, role: dict) -> dict:
    if "keep_for" not in role:
        return {"pending": node.stats().get("outbox_undeclared_bytes", 0)}
    pending = await node.pending(GROUP)  # first, or a job that fails meanwhile is in neither list
    failed = await node.read_jobs(GROUP, [each.id for each in await node.failed(GROUP)])
    jobs = [each.payload.decode() for each in failed]
    return {"pending": len(pending), "failed": jobs}


async def main(name: str, role: dict, seeds: list[str]) -> None:
    loop, lines = asyncio.get_running_loop(), asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    events = Events(f"{name}@{__version__}")
    logging.getLogger("plumtree_quic").addHandler(events)
    identity, _, instance = name.partition("#")
    has_store = role.get("store", False)
    node = Node(
        QuicConfig(f"{identity}.crt", f"{identity}.key", "ca.crt"),
        PlumtreeConfig.lan(storage=StorageConfig(enabled=has_store)),
        listen="127.0.0.1:0",
        instance=instance or None,
        seeds=seeds,
        policy="policy.toml",
        state_dir=f"state-{identity}-{instance}" if has_store else None,
    )
    if "keep_for" in role:
        node.keep_for(GROUP, topics=TOPIC, replicas=WORKERS, **role["keep_for"])
    subscribe(node, role, events)
    paused = asyncio.Event()
    async with node, asyncio.TaskGroup() as tasks:
        await node.ready()
        watching = tasks.create_task(watch_health(node, events))
        publishing = tasks.create_task(publish(node, role, events, paused))
        print("at", node.address, flush=True)
        while command := (await lines.readline()).strip():
            if command == b"pause":
                paused.set()
                await publishing
                print("paused", flush=True)
            else:
                print("state", json.dumps(await state_of(node, role)), flush=True)
        paused.set()
        watching.cancel()
        # Later losses are logged.
        for counter, count in node.stats().items():
            if count and counter in FAULTS:
                events.add("counted", f"{counter} {count}")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], json.loads(sys.argv[2]), sys.argv[3:]))
