"""One node process of a fleet (fleet.py). It publishes, subscribes, and logs both.

It may be killed at any moment and restarted with the same directory; each start is a new
generation. Every event is one log line: a JSON list of the kind, the generation and the fields
below. Lines are written without buffering, so kill -9 loses none.

    started    epoch, time: the node is running
    attempted  digest: broadcast() is about to be called
    accepted   epoch, seq, digest, seconds, time: broadcast() returned after that many seconds
    delivered  origin, epoch, seq, digest, redelivered, time: received, not yet acknowledged
    acked      origin, epoch, seq: the acknowledgment is durable
    gap        origin, epoch, first, last: the ordered subscription reported a gap
    member     member, event, time: a membership event
    health     status, reasons, time: this node's health changed
    failed     text: subscribing or publishing raised an error

Commands are JSON lines on stdin: publish, pause, status, stop.

The upgrade test also runs this file under the released versions, so it may use only their API.
"""

import asyncio
import hashlib
import json
import os
import random
import sys
import time
from pathlib import Path

import attrs

from plumtree_quic import QuicConfig
from plumtree_quic.api.message import Gap
from plumtree_quic.config import PlumtreeConfig, StorageConfig, SyncConfig
from plumtree_quic.errors import JoinError, NodeClosed, PlumtreeError
from plumtree_quic.node import Node
from plumtree_quic.store.sqlite import SqliteStore

SUBSCRIPTION = "log"
# Longer than any run, so that no message expires and no subscription skips a gap.
RETENTION_S = 86_400.0
# This fraction of the messages is acknowledged immediately, the rest within ACK_DELAY_MAX_S.
IMMEDIATE_ACK_FRACTION = 0.5
ACK_DELAY_MAX_S = 2.0
SIZES = (64, 2_048)
# The limit on concurrent broadcast() calls, which may wait for the disk or for slow members.
MAX_CALLS = 64
# A publisher that falls behind its schedule catches up by at most this much.
CATCH_UP_MAX_S = 1.0
HEALTH_POLL_S = 0.25
# The logged name of each kind of membership event.
MEMBER_EVENTS = {
    "on_member_joined": "joined",
    "on_member_left": "left",
    "on_member_failed": "failed",
    "on_member_left_behind": "left behind",
    "on_member_caught_up": "caught up",
}


def digest_of(payload):
    """Return the digest that identifies a payload in the logs."""
    return hashlib.sha256(payload).hexdigest()[:16]


def build_config(options):
    """Return the plan's preset and settings, or else the configuration for a lossy network."""
    if "preset" in options:
        return getattr(PlumtreeConfig, options["preset"])(**options["settings"])
    return attrs.evolve(lossy_config(), engine=options["engine"])


def lossy_config():
    """Return a configuration for 150 ms of delay and 20% loss: `lan` with the timers of `wan`.

    Anti-entropy runs more often than in the preset, so that it happens in a one-minute run.
    """
    return PlumtreeConfig.lan(
        ihave_interval=0.1,
        graft_timeout=1.0,
        graft_max_retries=5,
        probe_interval=2.0,
        probe_timeout=1.5,
        suspicion_timeout=10.0,
        sync=SyncConfig(sync_interval=5.0),
        storage=StorageConfig(retention=RETENTION_S),
    )


def emit(event, **fields):
    sys.stdout.write(json.dumps({"event": event, **fields}) + "\n")
    sys.stdout.flush()


async def open_stdin():
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), sys.stdin
    )
    return reader


class Worker:
    def __init__(self, options):
        self.options = options
        self.generation = options["generation"]
        directory = Path(options["directory"])
        state_dir = directory / "state"
        # The store needs its directory before the node creates it.
        state_dir.mkdir(mode=0o700, exist_ok=True)
        # Without a store, delivery depends on the message caches and flow control alone.
        self.has_store = options["has_store"]
        store = (
            SqliteStore(state_dir / "messages.db", retention_s=RETENTION_S)
            if self.has_store
            else None
        )
        self.log = os.open(directory / "log", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        # Terminate any partial line left by a kill.
        os.write(self.log, b"\n")
        self.rng = random.Random(f"{options['seed']} {options['name']} {self.generation}")
        self.node = Node(
            QuicConfig(cert_path=options["cert"], key_path=options["key"], ca_path=options["ca"]),
            build_config(options),
            listen=options["listen"],
            advertise=options["advertise"],
            store=store,
            state_dir=state_dir,
            instance=options.get("instance"),
        )
        self.rate = 0.0
        self.sizes = options.get("sizes", SIZES)
        self.is_leaving = False
        self.publishing = asyncio.Event()
        self.calls = 0
        self.call_slots = asyncio.Semaphore(MAX_CALLS)
        self.tasks = set()

    def record(self, kind, *fields):
        os.write(self.log, json.dumps([kind, self.generation, *fields]).encode() + b"\n")

    def start(self, work):
        task = asyncio.create_task(self.supervise(work))
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
        # Avoid a "never awaited" warning if the task is canceled before its first step.
        task.add_done_callback(lambda _: work.close())

    async def supervise(self, work):
        """Await `work`, and log any unexpected error so that the run fails."""
        try:
            await work
        except NodeClosed, JoinError:
            pass  # shutting down, or the join is being retried in the background
        except Exception as error:
            self.record("failed", repr(error))
            raise

    async def run(self):
        commands = await open_stdin()
        await self.open()
        self.start(self.watch_health())
        emit("ready", address=self.node.address, node_id=self.node.id)
        try:
            while line := await commands.readline():
                request = json.loads(line)
                match request["op"]:
                    case "publish":
                        self.set_rate(request["rate"])
                    case "pause":
                        self.set_rate(0.0)
                    case "status":
                        emit("status", **self.status())
                    case "stop":
                        self.is_leaving = True
                        self.publishing.clear()
                        await self.node.leave()
                        break
        finally:
            await self.close()

    async def open(self):
        """Start the node, and join in the background."""
        await self.node.start()
        (local_member,) = self.node.members()
        self.record("started", local_member.epoch, time.monotonic())
        self.start(self.watch_members())
        self.start(self.consume())
        self.start(self.publish())
        self.start(self.node.join(self.options["seeds"]))

    async def close(self):
        for task in tuple(self.tasks):
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)
        await self.node.shutdown()

    def set_rate(self, rate):
        self.rate = rate
        if rate:
            self.publishing.set()
        else:
            self.publishing.clear()

    def status(self):
        health = self.node.health()
        return {
            "peers": self.node.peer_count(),
            "links": len(self.node.peers()),
            "calls": self.calls,
            "health": health.status.value,
            "reasons": health.reasons,
            "unsettled": self.node.unsettled(),
            "stats": self.node.stats(),
        }

    async def watch_members(self):
        async for event in self.node.events():
            if event.kind in MEMBER_EVENTS:
                self.record("member", event.node_id, MEMBER_EVENTS[event.kind], event.at)

    async def watch_health(self):
        before = None
        while not self.is_leaving:
            health = self.node.health()
            if health.status is not before:
                before = health.status
                self.record("health", before.value, health.reasons, time.monotonic())
            await asyncio.sleep(HEALTH_POLL_S)

    # --- publishing -------------------------------------------------------------------------

    async def publish(self):
        """Broadcast at random intervals, averaging `rate` per second even on a busy machine."""
        number, due = 0, 0.0
        while True:
            await self.publishing.wait()
            await self.call_slots.acquire()
            if not self.publishing.is_set():
                self.call_slots.release()
                continue
            number += 1
            self.start(self.publish_one(number))
            now = time.monotonic()
            due = max(due, now - CATCH_UP_MAX_S) + self.rng.expovariate(self.rate)
            await asyncio.sleep(max(0.0, due - now))

    async def publish_one(self, number):
        text = f"{self.options['name']} {self.generation} {number} ".encode()
        # Use random bytes so that the payload does not compress.
        payload = text + self.rng.randbytes(max(0, self.rng.randint(*self.sizes) - len(text)))
        digest = digest_of(payload)
        self.record("attempted", digest)
        started = time.monotonic()
        self.calls += 1
        try:
            receipt = await self.node.broadcast(payload)
        finally:
            self.calls -= 1
            self.call_slots.release()
        now = time.monotonic()
        took_s = round(now - started, 4)
        self.record("accepted", receipt.id.epoch, receipt.id.seq, digest, took_s, now)

    # --- subscribing ------------------------------------------------------------------------------

    async def consume(self):
        if self.has_store:
            subscription = self.node.subscribe(
                order="fifo", ack="manual", name=SUBSCRIPTION, gap_timeout=RETENTION_S
            )
        else:
            subscription = self.node.subscribe()
        async with subscription as messages:
            async for message in messages:
                if isinstance(message, Gap):
                    self.record("gap", message.origin, message.epoch, message.first, message.last)
                    continue
                message_id = (message.origin, message.epoch, message.seq)
                digest = digest_of(message.payload)
                self.record("delivered", *message_id, digest, message.redelivered, time.monotonic())
                if self.has_store:
                    self.start(self.acknowledge(message, message_id))

    async def acknowledge(self, message, message_id):
        if self.rng.random() >= IMMEDIATE_ACK_FRACTION:
            await asyncio.sleep(self.rng.uniform(0.0, ACK_DELAY_MAX_S))
        await message.ack()
        self.record("acked", *message_id)


def main(worker=Worker):
    """Run `worker` with the JSON options in argv[1] until it is stopped or killed."""
    options = json.loads(sys.argv[1])
    try:
        asyncio.run(worker(options).run())
    except PlumtreeError as error:
        sys.stderr.write(f"error: {error}\n")
        return 1
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
