"""A UDP relay between nodes that drops, delays, reorders, duplicates and replays datagrams.

Each node advertises one relay address. A datagram that node A sends to B's relay address reaches B
from A's relay address, so both see only relay addresses. Faults are drawn from a seeded generator
and can be changed at run time. The relay never inspects the datagrams.

Use ``async with Relay(seed=1) as relay`` within a test. To run it in a separate process, controlled
by JSON lines, use ``python -m tests.rigs.relay --seed 1 --lifetime 60``.
"""

import argparse
import asyncio
import contextlib
import json
import random
import socket
import sys
from collections import Counter, deque
from pathlib import Path

import attrs

ROOT = Path(__file__).parents[2]
DATAGRAMS_PER_WAKE_UP = 64
MAX_DELAYED = 50_000
REPLAY_HISTORY = 64
REPLAY_DELAY_S = (0.2, 2.0)


@attrs.frozen(kw_only=True)
class Faults:
    """The faults to apply to each datagram.

    Attributes:
        loss: the probability of dropping it.
        jitter_s: the maximum random delay added to `delay_s`, which reorders datagrams.
        duplicate: the probability of sending it twice.
        replay: the probability of resending an earlier datagram of the same pair 0.2 to 2 s later.
    """

    loss: float = 0.0
    delay_s: float = 0.0
    jitter_s: float = 0.0
    duplicate: float = 0.0
    replay: float = 0.0


def free_port(host, kind=socket.SOCK_DGRAM):
    """Return a port on `host` that is currently unused, by default for UDP."""
    with socket.socket(socket.AF_INET, kind) as probe:
        probe.bind((host, 0))
        return probe.getsockname()[1]


def consecutive_ports(host, count):
    """Return free ports below the range that the kernel assigns to other tests."""
    while True:
        first = random.SystemRandom().randrange(20_000, 30_000)
        ports = range(first, first + count)
        with contextlib.suppress(OSError):
            for port in ports:
                for kind in (socket.SOCK_DGRAM, socket.SOCK_STREAM):
                    with socket.socket(socket.AF_INET, kind) as probe:
                        probe.bind((host, port))
            return ports


class Relay:
    """A relay on the running event loop. It keeps `counts`, and closes after `lifetime_s`."""

    def __init__(self, *, seed, faults=None, lifetime_s=120.0):
        self.faults = faults if faults is not None else Faults()
        self.counts = Counter()
        self._rng = random.Random(seed)
        self._lifetime_s = lifetime_s
        self._sockets = {}
        self._real = {}
        self._names = {}
        self._cuts = set()
        self._history = {}
        self._delayed = 0
        self._loop = None
        self._close_timer = None

    async def __aenter__(self):
        self._loop = asyncio.get_running_loop()
        self._close_timer = self._loop.call_later(self._lifetime_s, self.close)
        return self

    async def __aexit__(self, *_):
        self.close()

    def add(self, name, real):
        """Assign a relay address to the node bound to `real`, and return it as host:port."""
        host, _, port = real.rpartition(":")
        real = (host, int(port))
        sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
            sock.setsockopt(socket.SOL_SOCKET, option, 1 << 20)
        sock.setblocking(False)
        sock.bind(("127.0.0.1", 0))
        self._sockets[name], self._real[name], self._names[real] = sock, real, name
        self._loop.add_reader(sock.fileno(), self._on_readable, name, sock)
        return "{}:{}".format(*sock.getsockname())

    def cut(self, source, target):
        """Drop all datagrams from `source` to `target`, in that direction only."""
        self._cuts.add((source, target))

    def part(self, some, others):
        """Partition two groups of nodes from each other."""
        for one in some:
            for other in others:
                self._cuts |= {(one, other), (other, one)}

    def heal(self):
        """Undo all cuts."""
        self._cuts.clear()

    def close(self):
        """Close the sockets. Delayed datagrams are lost."""
        if self._close_timer is not None:
            self._close_timer.cancel()
        for sock in self._sockets.values():
            self._loop.remove_reader(sock.fileno())
            sock.close()
        self._sockets.clear()

    def _on_readable(self, target, sock):
        for _ in range(DATAGRAMS_PER_WAKE_UP):
            try:
                data, address = sock.recvfrom(65_535)
            except BlockingIOError:
                return
            except OSError:
                continue
            source = self._names.get(address)
            if source is None:
                self.counts["unknown_source"] += 1
                continue
            self._forward(source, target, data)

    def _forward(self, source, target, data):
        faults, rng = self.faults, self._rng
        self.counts["datagrams"] += 1
        if (source, target) in self._cuts:
            self.counts["cut"] += 1
            return
        history = self._history.setdefault((source, target), deque(maxlen=REPLAY_HISTORY))
        history.append(data)
        if rng.random() < faults.replay:
            self.counts["replayed"] += 1
            self._send_after(rng.uniform(*REPLAY_DELAY_S), source, target, rng.choice(history))
        if rng.random() < faults.loss:
            self.counts["lost"] += 1
            return
        copies = 1 + (rng.random() < faults.duplicate)
        self.counts["duplicated"] += copies - 1
        for _ in range(copies):
            self._send_after(faults.delay_s + rng.uniform(0, faults.jitter_s), source, target, data)

    def _send_after(self, delay_s, source, target, data):
        if delay_s <= 0:
            self._send(source, target, data)
            return
        if self._delayed >= MAX_DELAYED:
            self.counts["overflowed"] += 1
            return
        self._delayed += 1
        self._loop.call_later(delay_s, self._send_delayed, source, target, data)

    def _send_delayed(self, source, target, data):
        self._delayed -= 1
        self._send(source, target, data)

    def _send(self, source, target, data):
        sock = self._sockets.get(source)
        if sock is None or (source, target) in self._cuts:
            return
        with contextlib.suppress(OSError):
            # As in any network, a datagram to a full or closed port is lost.
            sock.sendto(data, self._real[target])


class RelayProcess:
    """A relay in a separate process, so that a busy test does not delay its datagrams."""

    def __init__(self, *, seed, lifetime_s):
        self._arguments = ["--seed", str(seed), "--lifetime", str(lifetime_s)]
        # Responses arrive in the order of the commands.
        self._lock = asyncio.Lock()
        self.process = None

    async def __aenter__(self):
        self.process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "tests.rigs.relay",
            *self._arguments,
            cwd=ROOT,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
        )
        return self

    async def call(self, op, **fields):
        """Send a command and return the response. Raises ConnectionError if the relay exited."""
        async with self._lock:
            self.process.stdin.write(json.dumps({"op": op, **fields}).encode() + b"\n")
            await self.process.stdin.drain()
            line = await self.process.stdout.readline()
        if not line:
            raise ConnectionError("the relay has exited")
        return json.loads(line)

    async def __aexit__(self, *_):
        self.process.stdin.close()
        try:
            await asyncio.wait_for(self.process.wait(), 10.0)
        except TimeoutError:
            self.process.kill()
            await self.process.wait()


async def serve(seed, lifetime_s):
    """Execute JSON commands from stdin until EOF: add, faults, cut, part, heal, counts."""
    reader = asyncio.StreamReader()
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    async with Relay(seed=seed, lifetime_s=lifetime_s) as relay, asyncio.timeout(lifetime_s):
        while line := await reader.readline():
            request = json.loads(line)
            response = {"op": request["op"]}
            match request.pop("op"):
                case "add":
                    response["address"] = relay.add(request["name"], request["real"])
                case "faults":
                    relay.faults = Faults(**request)
                case "cut":
                    relay.cut(request["source"], request["target"])
                case "part":
                    relay.part(request["some"], request["others"])
                case "heal":
                    relay.heal()
                case "counts":
                    response["counts"] = dict(relay.counts)
            print(json.dumps(response), flush=True)


def main():
    parser = argparse.ArgumentParser(description="A UDP relay that injects faults.")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--lifetime", type=float, default=60.0, help="seconds until it exits")
    options = parser.parse_args()
    with contextlib.suppress(TimeoutError):
        asyncio.run(serve(options.seed, options.lifetime))


if __name__ == "__main__":
    main()
