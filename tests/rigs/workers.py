"""Replicas of a queue group that record what they handle and lose."""

import asyncio
from collections import Counter

from plumtree_quic import Delegate


class Losses(Delegate):
    """Records the final losses. Rejects the messages with a payload in `rejected`."""

    def __init__(self, rejected=()):
        self.counts, self.rejected = Counter(), rejected

    def on_loss(self, loss):
        if loss.is_final:
            self.counts[loss.reason] += loss.count

    def validate(self, message):
        return message.payload not in self.rejected


class Worker:
    """A replica that records the payloads that it has handled. Calls wait for `gate`.

    `work` is awaited with the worker and the message, before the message counts as handled.
    Several workers can share the list `handled`.
    """

    defaults = {"group": "g"}

    def __init__(self, node, topic="orders", *, is_open=True, work=None, handled=None, **options):
        self.node, self.work, self.gate = node, work, asyncio.Event()
        self.started, self.handled = [], [] if handled is None else handled
        if is_open:
            self.gate.set()
        node.subscriber(topic, self.handle, **self.defaults | options)

    async def handle(self, message):
        self.started.append(message)
        await self.gate.wait()
        if self.work is not None:
            await self.work(self, message)
        self.handled.append(message.payload)

    @property
    def group(self):
        return next(iter(self.node._runtime.queues))

    async def stop(self):
        await self.node.leave()
        await self.node.shutdown()


async def start(net, name, *arguments, rejected=(), config=None, **options):
    """Start a worker, whose `losses` count what its delegate was told."""
    delegate = Losses(rejected)
    worker = Worker(net.node(name, delegate=delegate, config=config), *arguments, **options)
    worker.losses = delegate.counts
    await worker.node.start()
    await worker.node.ready(120)
    return worker


async def publish(node, count, topic="orders", first=0):
    payloads = [b"%03d" % number for number in range(first, first + count)]
    await node.broadcast_many(payloads, topic)
    return payloads


def sleeps(seconds):
    """Return a `work` that takes this long."""
    return lambda worker, message: asyncio.sleep(seconds)


def one_key(message):
    return "customer"
