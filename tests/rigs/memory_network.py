"""An in-memory UDP network for nodes with real packet engines. Use it with `virtual_time.run`."""

import asyncio
import heapq
import itertools
from random import Random


class Network:
    """Replaces `UdpSocket`. `fault_rate` is the probability of both loss and duplication."""

    def __init__(self, seed):
        self.rng, self.fault_rate = Random(seed), 0.0
        self.sockets = {}
        self.cut_paths = set()  # (source, destination)
        # asyncio runs simultaneous timers in any order, which would make a burst look like a loss.
        self._in_flight, self._numbers = [], itertools.count()

    def bind(self, host, _port, on_datagrams):
        address = (host, 10_000 + len(self.sockets))
        self.sockets[address] = Socket(self, address, on_datagrams)
        return self.sockets[address]

    def carry(self, data, source, to):
        if (source, to) in self.cut_paths:
            return
        copies = Random.choices(
            self.rng, (0, 1, 2), (self.fault_rate, 1 - 2 * self.fault_rate, self.fault_rate)
        )[0]
        loop = asyncio.get_running_loop()
        for _ in range(copies):
            due_at = loop.time() + self.rng.uniform(0.001, 0.001 + 0.2 * self.fault_rate)
            heapq.heappush(self._in_flight, (due_at, next(self._numbers), data, source, to))
            loop.call_at(due_at, self._deliver_next)

    def _deliver_next(self):
        _, _, data, source, to = heapq.heappop(self._in_flight)
        self.sockets[to].receive(data, source)


class Socket:
    is_loopback = True
    dropped = 0

    def __init__(self, network, address, on_datagrams):
        self.network, self.address, self.on_datagrams = network, address, on_datagrams

    def send(self, datagrams):
        for data, to in datagrams:
            self.network.carry(data, self.address, to)

    def receive(self, data, source):
        self.on_datagrams([(data, source)])

    def close(self):
        self.on_datagrams = len
