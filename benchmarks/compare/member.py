"""One process of a compared system: a publisher, subscriber or RPC worker. Standard library only.

    PYTHON member.py SYSTEM ROLE JSON     (started by `run`, in that system's environment)

All systems share this load generator and counting code, so any difference comes from the system
itself. Commands arrive on stdin and replies go to stdout, as one JSON object per line.
"""

import array
import asyncio
import contextlib
import importlib
import json
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

# Each message starts with its sequence number.
NUMBER_BYTES = 4
# Messages per call, for a system with the option "batch".
BATCH_SIZE = 1_000


class Arrivals:
    """Records the arrival time of each message, and counts duplicates."""

    def __init__(self, count: int) -> None:
        self.at = array.array("d", bytes(8 * count))
        self.left = count
        self.twice = 0
        self.complete = asyncio.Event()
        self._loop = asyncio.get_running_loop()

    def on_message(self, payload: bytes) -> None:
        """Count one message. Any thread may call this, but always the same one."""
        number = int.from_bytes(payload[:NUMBER_BYTES], "big")
        if self.at[number]:
            self.twice += 1
            return
        self.at[number] = time.monotonic()
        self.left -= 1
        if not self.left:
            self._loop.call_soon_threadsafe(self.complete.set)


async def publish(
    send: Callable[[bytes], Awaitable[object]], count: int, size: int, rate: float | None
) -> array.array:
    """Publish at `rate` per second, or at full speed if None. Return the send times."""
    padding = bytes(size - NUMBER_BYTES)
    sent = array.array("d")
    started_at = time.monotonic()
    for number in range(count):
        if rate is not None:
            delay_s = started_at + number / rate - time.monotonic()
            if delay_s > 0:
                await asyncio.sleep(delay_s)
        sent.append(time.monotonic())
        await send(number.to_bytes(NUMBER_BYTES, "big") + padding)
    return sent


async def publish_pipelined(
    send: Callable[[bytes], Awaitable[object]],
    in_flight: int,
    count: int,
    size: int,
    rate: float | None,
) -> array.array:
    """Like `publish`, but with up to `in_flight` calls waiting for their acknowledgment."""
    slots = asyncio.Semaphore(in_flight)

    async def send_and_release(payload: bytes) -> None:
        await send(payload)
        slots.release()

    async def start_sending(payload: bytes) -> None:
        await slots.acquire()
        tasks.create_task(send_and_release(payload))

    async with asyncio.TaskGroup() as tasks:
        return await publish(start_sending, count, size, rate)


async def publish_batches(
    send_many: Callable[[list[bytes]], Awaitable[object]], count: int, size: int
) -> array.array:
    """Publish at full speed, BATCH_SIZE messages per call. Return the send times."""
    padding = bytes(size - NUMBER_BYTES)
    sent = array.array("d")
    for first in range(0, count, BATCH_SIZE):
        numbers = range(first, min(first + BATCH_SIZE, count))
        sent.extend([time.monotonic()] * len(numbers))
        await send_many([number.to_bytes(NUMBER_BYTES, "big") + padding for number in numbers])
    return sent


async def send_requests(
    request: Callable[[str, bytes], Awaitable[bytes]],
    handler: str,
    first: int,
    count: int,
    size: int,
    at_once: int,
) -> array.array:
    """Send `count` requests numbered from `first`, with `at_once` in flight.

    Returns the latency of each request, or 0 if it did not get the correct reply.
    """
    padding = bytes(size - NUMBER_BYTES)
    latencies = array.array("d", bytes(8 * count))
    numbers = iter(range(count))

    async def request_loop() -> None:
        for number in numbers:
            payload = (first + number).to_bytes(NUMBER_BYTES, "big") + padding
            started_at = time.monotonic()
            try:
                is_correct = await request(handler, payload) == payload
            except Exception as error:
                print(f"request {first + number}: {error!r}", file=sys.stderr)
                is_correct = False
            if is_correct:
                latencies[number] = time.monotonic() - started_at

    await asyncio.gather(*(request_loop() for _ in range(at_once)))
    return latencies


def reply(**fields: object) -> None:
    print(json.dumps(fields), flush=True)


async def commands() -> AsyncIterator[dict[str, Any]]:
    loop = asyncio.get_running_loop()
    lines = asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    while line := await lines.readline():
        yield json.loads(line)


async def main(system: str, role: str, options: dict[str, Any]) -> None:
    """Run commands from `run.py` or `requests.py` on the system's `Member`."""
    # A replica that starts with a backlog receives messages before its first command.
    arrivals = Arrivals(options.get("expect", 0))

    def on_message(payload: bytes) -> None:
        arrivals.on_message(payload)

    member = importlib.import_module(f"systems.{system}").Member(role, options, on_message)
    reply(address=await member.start())
    times = arrivals.at
    async for command in commands():
        match command.pop("do"):
            case "settle":
                await member.settle(command["others"])
                reply(settled=True)
            case "topics":
                member.alternate_between(command["topics"])
                reply(topics=command["topics"])
            case "expect":
                arrivals = Arrivals(command["count"])
                times = arrivals.at
                reply(expecting=True)
            case "arrived":
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(arrivals.complete.wait(), command["within_s"])
                reply(lost=arrivals.left, twice=arrivals.twice)
            case "publish" if options.get("batch") and command["rate"] is None:
                times = await publish_batches(member.send_many, command["count"], command["size"])
                reply(published=len(times))
            case "publish" if "in_flight" in options:
                times = await publish_pipelined(member.send, options["in_flight"], **command)
                reply(published=len(times))
            case "publish":
                times = await publish(member.send, **command)
                reply(published=len(times))
            case "ask":
                times = await send_requests(member.request, **command)
                reply(asked=len(times))
            case "times":
                Path(command["path"]).write_bytes(times.tobytes())
                reply(written=True)
    await member.stop()


if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).parent))
    asyncio.run(main(sys.argv[1], sys.argv[2], json.loads(sys.argv[3])))
