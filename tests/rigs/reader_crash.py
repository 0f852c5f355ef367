"""Runs a node's persistence layer repeatedly, killing the process at each SQLite call in turn.

    python -m tests.rigs.reader_crash <directory>

Each call in turn is the crash point. Each run receives the remote messages that it has not
seen, publishes its own, and feeds a durable subscription. The first run acknowledges every other
message and is killed. The second and third acknowledge everything and finish.

Prints a JSON object that maps each crash point, such as "7-before" or "7-after", to a list of [run,
kind, *message] events. The kinds are:

    accepted: a local broadcast became durable.
    recovered: a local broadcast was found after a restart.
    auto: a message was delivered to a subscription with automatic acknowledgment.
    delivered: a message was delivered to the durable subscription.
    redelivered: the same, but marked as redelivered.
    acked: its acknowledgment became durable.
"""

import json
import os
import queue
import signal
import sqlite3
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace

from plumtree_quic import wire
from plumtree_quic.api.message import Message
from plumtree_quic.driver.persistence import Persistence
from plumtree_quic.intervals import Intervals
from plumtree_quic.proto.effects import Deliver
from plumtree_quic.pubsub.catchup import CatchUp, Cursor
from plumtree_quic.pubsub.chunks import ChunkBuffer
from plumtree_quic.pubsub.encryption import Decrypter
from tests.rigs.broadcast import bundle, key, node
from tests.rigs.delegates import StoreSource
from tests.rigs.store import TRUST_ALL_SIGNERS, sqlite_store
from tests.rigs.store_crash import CrashingConnection, crash_hook
from tests.rigs.waiting import WAIT_S

ME, REMOTE = "me", "o"
MESSAGES = 8
OWN = 2


class Core:
    """The part of the core that `Persistence` uses."""

    def __init__(self):
        self.seen = {}
        self.by_key = {}
        self.streams = self

    def recover(self, stream, seen, floor, held):
        for run in (*seen, *floor):
            self.see(stream, *run)
        return []

    def see(self, stream, first, last):
        self.seen.setdefault(stream, Intervals()).add(first, last)

    def on_stored(self, stream, first, last):
        pass

    def on_evicted(self, stream, first, last):
        pass


class Run(StoreSource):
    """One process run: a store, `Persistence` and two subscriptions, without the rest of a node."""

    own = False
    is_open = True
    on_capacity = None

    def __init__(self, directory, number, report, connect):
        self.number = number
        self.core = Core()
        self.report = lambda kind, *fields: report([number, kind, *fields])
        self.posted = queue.SimpleQueue()
        self.store = sqlite_store(directory, connect=connect, messages_max=1_000)
        recovered = self.store.open(wire.parse_bundle, 0)
        certificates = SimpleNamespace(chain=lambda key_id: ())
        queries = SimpleNamespace(on_received=lambda *_: None)
        driver = SimpleNamespace(
            core=SimpleNamespace(broadcasts=self.core, tracker=SimpleNamespace(coverage=queries)),
            loop=SimpleNamespace(call_soon_threadsafe=self.posted.put),
            listener=SimpleNamespace(deliver=self.on_delivered),
        )
        keys = SimpleNamespace(node_id=node(ME), verifier=certificates)
        self.persistence = Persistence(driver, self.store, keys, lambda: 0, penalties=None)
        self.persistence.attach(recovered, self.persistence.on_committed)
        for stream in recovered.streams:
            if stream.key[0] == key(ME):
                self.find_own(stream)
        self.live_offset = self.store.head
        state = self.store.reader("log")
        acked = Intervals()
        for run in state.acked:
            acked.add(*run)
        cursor = Cursor(state.start, name="log", acked=acked, redelivered_below=self.store.head)
        chunks = ChunkBuffer(0, 0.0)
        self.catch_up = CatchUp(
            store=self.store,
            subscription_ref=self,
            cursor=cursor,
            local_id=node(ME),
            source=self,
            chunks=chunks,
            signer_validator=TRUST_ALL_SIGNERS,
            decrypter=Decrypter(None, None),
        )
        self.catch_up.pull()

    def find_own(self, stream):
        for run in stream.held:
            self.store.read(stream.key, *run, 1 << 20, self.on_own)

    def on_own(self, page):
        for kept in page.kept:
            (_, payload), *_ = wire.open_bundle(kept.bundle)
            self.report("recovered", kept.bundle.epoch, kept.bundle.first, payload.decode())

    # --- callbacks and the subscription interface -------------------------------------------------

    def on_delivered(self, kept):
        self.live_offset = kept.next_at
        if kept.origin != node(ME):
            self.report("auto", kept.bundle.first)
        self.catch_up.offer(kept)

    def decode_stored(self, kept):
        signed = kept.bundle
        return [
            Message(kept.origin, signed.epoch, seq, topic, payload, kept.hop, 0.0)
            for seq, (topic, payload) in enumerate(wire.open_bundle(signed), signed.first)
        ]

    def has_capacity(self, count, size=0):
        return True

    def matches(self, topic):
        return True

    def deliver(self, kept, messages, now, *_):
        for message in messages:
            self.report("redelivered" if message.redelivered else "delivered", message.seq)
            if self.number > 1 or message.seq % 2:
                self.persistence.call_when_durable(
                    message.ack(), partial(self.report, "acked", message.seq)
                )

    # --- the workload -----------------------------------------------------------------------------

    def settle(self):
        """Wait until everything is durable and delivered."""
        while self.persistence.last_pending_ticket or not self.catch_up.is_live:
            self.posted.get(timeout=WAIT_S)()
        self.store.forget((key("unused"), 1))

    def run(self):
        for seq in range(1, MESSAGES + 1):
            signed = bundle(seq, origin=REMOTE)
            stream = (signed.origin, signed.epoch)
            if not self.core.seen.get(stream, Intervals()).covers(seq, seq):
                self.core.see(stream, seq, seq)
                self.persistence.store_received(Deliver(signed, 1, node("peer")), node(REMOTE))
            if seq % 3 == 0:
                self.settle()
        for seq in range(1, OWN + 1):
            payload = f"{self.number} {seq}".encode()
            signed = bundle(seq, origin=ME, epoch=self.number, payload=payload)
            on_durable = partial(self.report, "accepted", self.number, seq, payload.decode())
            self.persistence.store_published(signed, on_durable)
            self.settle()
        self.settle()
        self.store.close()
        while not self.posted.empty():
            self.posted.get()()


def crash_and_restart(directory, report):
    """Run once until the crash point, then twice to completion. Return whether it crashed."""
    connect = partial(sqlite3.connect, factory=CrashingConnection)
    read_fd, report_fd = os.pipe()
    child = os.fork()
    if not child:
        try:
            os.close(read_fd)
            first_run = Run(
                directory,
                1,
                lambda line: os.write(report_fd, json.dumps(line).encode() + b"\n"),
                connect,
            )
            first_run.run()
            os._exit(0)
        finally:
            os._exit(1)
    os.close(report_fd)
    with os.fdopen(read_fd) as lines:
        for line in lines:
            report(json.loads(line))
    _, status = os.waitpid(child, 0)
    if os.WIFEXITED(status) and os.WEXITSTATUS(status):
        raise SystemExit(f"the run in {directory} failed")
    for number in (2, 3):
        Run(directory, number, report, sqlite3.connect).run()
    return os.WIFSIGNALED(status)


def main():
    directory = Path(sys.argv[1])
    found, call, killed = {}, 0, True
    while killed:
        call += 1
        for at in ("before", "after"):
            events = found[f"{call}-{at}"] = []
            CrashingConnection.hook = staticmethod(crash_hook)
            CrashingConnection.call, CrashingConnection.at, CrashingConnection.count = call, at, 0
            (directory / f"{call}-{at}").mkdir()
            killed = crash_and_restart(directory / f"{call}-{at}", events.append)
    print(json.dumps(found))


if __name__ == "__main__":
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    main()
