"""The publisher or a replica of a durable queue group (tests/e2e/test_durable_groups.py).

    python -m tests.e2e.durable_worker publisher FOLDER NAME RATE
    python -m tests.e2e.durable_worker replica FOLDER NAME SEED

Each prints its address once it is ready. Each line on the publisher's input starts or stops its
publishing. Each process appends the payloads that it has published or handled to a file of its own,
unbuffered, so that the record survives SIGKILL.
"""

import asyncio
import itertools
import os
import sys
import time
from pathlib import Path

from plumtree_quic import Node, PlumtreeConfig, QuicConfig, SqliteStore
from tests.soak.chaos_worker import open_stdin

TOPIC = "charges"
# Messages that are published together share a signature. One at a time, they would keep the four
# processes busy on most of two cores, which leaves nothing for recovery on a shared machine.
BURST = 10
WORK_S = 0.002
# Longer than the test, which has its own timeouts.
READY_TIMEOUT_S = 600.0
# New replicas wait until the killed ones are declared failed, which takes most of the test's time.
# A false suspicion on a busy machine may repeat messages, but must not lose any. A shorter
# `probe_timeout` would backfire: more stalls would count against local health, which multiplies the
# suspicion timeout.
FAILURE_DETECTION = {"probe_interval": 0.6, "probe_timeout": 0.5, "suspicion_timeout": 1.0}


def make_node(folder, identity, **options):
    quic = QuicConfig(folder / f"{identity}.crt", folder / f"{identity}.key", folder / "ca.crt")
    config = PlumtreeConfig.lan(require_private=[TOPIC], **FAILURE_DETECTION)
    return Node(quic, config, listen="127.0.0.1:0", policy=folder / "policy.toml", **options)


def open_record(path):
    descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    return lambda payload: os.write(descriptor, payload + b"\n")


def run_publisher(folder, name, rate):
    # The limits are raised so that nothing expires, however slow the machine is.
    store = SqliteStore(folder / "messages.db", retention_s=3_600, messages_max=1_000_000)
    node = make_node(folder, "web", store=store)
    record = open_record(folder / f"{name}.accepted")
    numbers = itertools.count()

    async def publish(payload):
        await node.broadcast(payload, TOPIC)
        record(payload)

    async def publish_until_next_line(commands):
        started_at = time.monotonic()
        # A task per message keeps the rate independent of the disk's latency.
        async with asyncio.TaskGroup() as tasks:
            stop = tasks.create_task(commands.readline())
            for sent in itertools.count(step=BURST):
                await asyncio.sleep(started_at + sent / int(rate) - time.monotonic())
                if stop.done():
                    break
                for _ in range(BURST):
                    tasks.create_task(publish(f"{name}:{next(numbers)}".encode()))

    async def main():
        commands = await open_stdin()
        print(node.address, flush=True)
        while await commands.readline():
            await publish_until_next_line(commands)
            print("stopped", flush=True)

    node.run(main)


def run_replica(folder, name, seed):
    node = make_node(folder, "billing", seeds=[seed], instance=name)
    record = open_record(folder / f"{name}.handled")

    @node.subscriber(TOPIC, group="billing", durable=True, concurrency=10)
    async def bill(message):
        await asyncio.sleep(WORK_S)
        record(message.payload)

    async def main():
        commands = await open_stdin()
        await node.ready(timeout=READY_TIMEOUT_S)
        print(node.address, flush=True)
        await commands.read()

    node.run(main)


if __name__ == "__main__":
    role, folder, *arguments = sys.argv[1:]
    {"publisher": run_publisher, "replica": run_replica}[role](Path(folder), *arguments)
