"""A publisher and the replicas of a durable group, which record what they handle and lose."""

import asyncio
import itertools
from collections import Counter

from plumtree_quic import MemoryStore, NotCovered, PlumtreeConfig, StorageConfig
from plumtree_quic.messages.builtin_names import KEEP_PREFIX
from plumtree_quic.messages.job_stores import Offer
from plumtree_quic.rpc.requests import OutgoingRequest
from plumtree_quic.wire.job_stores import pack_offer, read_answer
from tests.rigs import inside
from tests.rigs.workers import Losses, Worker

KEYS = 10


def number_of(message):
    return int(message.payload.partition(b" ")[0])


def key_of(message):
    return str(number_of(message) % KEYS)


def expiring(seconds, **settings):
    """Return a config whose message cache and outbox both drop a job after this long."""
    storage = StorageConfig(work_retention=seconds)
    return PlumtreeConfig.lan(message_cache_ttl=seconds, storage=storage, **settings)


class WrappedStore:
    """A custom store that forwards everything to a built-in one."""

    def __init__(self, store):
        self._store = store

    def __getattr__(self, name):
        return getattr(self._store, name)


class Shop:
    """`calls` has the numbers of the finished calls, in order. Each call takes `call_s`."""

    def __init__(self, net, topic="orders", call_s=0.02, **options):
        self.net, self.topic, self.call_s = net, topic, call_s
        self.options = {"durable": True, "key": key_of, "order": "fifo", "concurrency": 4} | options
        self.calls, self.replicas, self.dead, self.losses = [], [], set(), Counter()
        self.sent, self.names = 0, itertools.count(1)
        self.before_call = None
        self.after_start = lambda node: None

    def node(self, name, *, rejected=(), **options):
        """Return a node whose losses are added to `losses`."""
        delegate = Losses(rejected)
        delegate.counts = self.losses
        return self.net.node(name, delegate=delegate, **options)

    async def open(self, name="web", **options):
        """Start the publisher."""
        self.web = self.node(name, **{"store": MemoryStore()} | options)
        await self.web.start()
        await self.web.ready(120)
        return self.web

    async def _work(self, worker, message):
        if self.before_call is not None and worker not in self.dead:
            await self.before_call(worker, message)
        await asyncio.sleep(self.call_s)
        if worker in self.dead:
            await asyncio.Event().wait()  # nothing finishes in a process that has crashed
        self.calls.append(number_of(message))

    async def add(self, count=2, identity="billing", *, topic=None, node_options=None, **options):
        """Start replicas under new names, and return once they are ready."""
        workers = []
        for _ in range(count):
            node = self.node(f"{identity}#{next(self.names)}", **node_options or {})
            workers.append(
                Worker(node, topic or self.topic, work=self._work, **self.options | options)
            )
            self.replicas.append(workers[-1])
            await node.start()
            self.after_start(node)
        await asyncio.gather(*(each.node.ready(300) for each in workers))
        return workers

    async def stop(self, *workers):
        """Stop these replicas gracefully, or all."""
        workers = workers or list(self.replicas)
        self.replicas = [each for each in self.replicas if each not in workers]
        await asyncio.gather(*(each.stop() for each in workers))

    def crash(self, *workers):
        """Kill these replicas, or all."""
        for worker in workers or list(self.replicas):
            self.replicas.remove(worker)
            self.dead.add(worker)
            self.net.crash(worker.node)

    async def publish(self, count, *, interval_s=0.01, padding=0, topic=None, node=None):
        """Publish the next numbers, and return the last receipt."""
        for _ in range(count):
            payload = b"%d" % self.sent + b" " * padding
            self.sent += 1
            receipt = await (node or self.web).broadcast(payload, topic or self.topic)
            await asyncio.sleep(interval_s)
        return receipt

    @property
    def missing(self):
        return sorted(set(range(self.sent)) - set(self.calls))

    @property
    def repeats(self):
        return len(self.calls) - len(set(self.calls))

    @property
    def is_ordered(self):
        by_key = sorted(dict.fromkeys(self.calls), key=lambda number: number % KEYS)
        return by_key == sorted(by_key, key=lambda number: (number % KEYS, number))


def kept(node):
    """Return the state of the only group that a node keeps."""
    (stats,) = inside.kept_group_stats(node)
    return stats


def problems(node):
    """Return what a node's health says about groups."""
    return " ".join(each for each in node.health().reasons if "group '" in each)


def logged(caplog, event):
    return [each.getMessage() for each in caplog.records if getattr(each, "event", "") == event]


async def refusal(receipt, group="g", timeout=3.0, **options):
    """Return why `accepted_by` fails, or ""."""
    try:
        await receipt.accepted_by(group, timeout, **options)
    except NotCovered as error:
        return str(error)
    return ""


def stream_of(node):
    return inside.keys(node).key, inside.signer(node).epoch


async def offer(sender, worker, **fields):
    """Call a replica as a keeper would, and return its answer."""
    (handler,) = (name for name in worker.group.builtins if name.startswith(KEEP_PREFIX))
    payload = pack_offer(Offer(receiver_epoch=stream_of(worker.node)[1], **fields))
    request = OutgoingRequest(handler, payload, b"", 5.0)
    return read_answer(await sender._runtime.rpc.requests.request(worker.node.id, request))
