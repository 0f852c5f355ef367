"""An in-memory UDP network for nodes with real packet engines. Use it with `virtual_time.run`."""

import asyncio
from random import Random


class Network:
    """Replaces `UdpSocket`. `fault_rate` is the probability of both loss and duplication."""

    def __init__(self, seed):
        self.rng, self.fault_rate = Random(seed), 0.0
        self.sockets = {}
        self.cut_paths = set()  # (source, destination)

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
        for _ in range(copies):
            delay_s = self.rng.uniform(0.001, 0.001 + 0.2 * self.fault_rate)
            asyncio.get_running_loop().call_later(delay_s, self.sockets[to].receive, data, source)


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
