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
import os
import struct
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

# Each message starts with its sequence number.
NUMBER_BYTES = 4
# In a job with its own duration, that follows the number, in seconds.
DURATION = struct.Struct("!d")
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


class Jobs:
    """Runs a replica's jobs of one turn, each for the duration that its payload gives."""

    def __init__(self, count: int, slowness: float, cutoff_at: float) -> None:
        self.starts = Arrivals(count)
        self._slowness = slowness
        self._cutoff_at = cutoff_at

    async def run(self, payload: bytes) -> None:
        """Record the job's start and wait. After the cutoff, return at once to drain a backlog."""
        self.starts.on_message(payload)
        if time.monotonic() < self._cutoff_at:
            (duration_s,) = DURATION.unpack_from(payload, NUMBER_BYTES)
            await asyncio.sleep(duration_s * self._slowness)


class Timer:
    """A precise timer for the load generator (Linux only).

    asyncio rounds timeouts up to whole milliseconds, which would add to every latency and send
    messages in bursts. A timerfd needs no busy loop, and leaves the system's own timers unchanged.
    """

    def __init__(self) -> None:
        self._fd = os.timerfd_create(time.CLOCK_MONOTONIC)
        self._expired = asyncio.Event()
        asyncio.get_running_loop().add_reader(self._fd, self._on_expired)

    def _on_expired(self) -> None:
        os.read(self._fd, 8)
        self._expired.set()

    async def sleep_until(self, due_at: float) -> None:
        if due_at <= time.monotonic():
            return
        os.timerfd_settime(self._fd, flags=os.TFD_TIMER_ABSTIME, initial=due_at)
        self._expired.clear()
        await self._expired.wait()

    def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self._fd)
        os.close(self._fd)


async def schedule(count: int, rate: float) -> AsyncIterator[float]:
    """Yield each message's due time once it has come, and end after `count` whole intervals.

    A slow consumer does not shift the later due times.
    """
    with contextlib.closing(Timer()) as timer:
        started_at = time.monotonic()
        for number in range(count):
            due_at = started_at + number / rate
            await timer.sleep_until(due_at)
            yield due_at
        await timer.sleep_until(started_at + count / rate)


def make_payloads(count: int, size: int, first: int = 0) -> list[bytes]:
    """Return numbered payloads. Each has its own random bytes, so a bundle does not compress."""
    return [
        number.to_bytes(NUMBER_BYTES, "big") + os.urandom(size - NUMBER_BYTES)
        for number in range(first, first + count)
    ]


async def publish(
    send: Callable[[bytes], Awaitable[object]], payloads: list[bytes], rate: float | None
) -> array.array:
    """Publish at `rate` per second, or at full speed if None. Return the due times.

    At full speed, a message is due when the previous call returns.
    """
    due = array.array("d")
    if rate is None:
        for payload in payloads:
            due.append(time.monotonic())
            await send(payload)
    else:
        remaining = iter(payloads)
        async for due_at in schedule(len(payloads), rate):
            due.append(due_at)
            await send(next(remaining))
    return due


async def publish_pipelined(
    send: Callable[[bytes], Awaitable[object]],
    in_flight: int,
    payloads: list[bytes],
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
        return await publish(start_sending, payloads, rate)


async def publish_confirmed(
    confirm: Callable[[bytes], Awaitable[object]],
    in_flight: int,
    payloads: list[bytes],
    rate: float | None,
) -> array.array:
    """Like `publish_pipelined`, but return the time that each confirmation took.

    It counts from the due time, or at full speed from the start of the call.
    """
    called_at = {}
    confirmed_at = {}

    async def timed(payload: bytes) -> None:
        called_at[payload] = time.monotonic()
        await confirm(payload)
        confirmed_at[payload] = time.monotonic()

    due = await publish_pipelined(timed, in_flight, payloads, rate)
    since = called_at if rate is None else dict(zip(payloads, due, strict=True))
    return array.array("d", (confirmed_at[each] - since[each] for each in payloads))


async def publish_jobs(
    send: Callable[[bytes], Awaitable[object]], jobs: list[tuple[float, float]], size: int
) -> array.array:
    """Publish jobs, each given as its offset from now and its duration. Return the due times.

    No job waits for the acknowledgment of an earlier one.
    """
    payloads = [
        payload[:NUMBER_BYTES] + DURATION.pack(duration_s) + payload[NUMBER_BYTES + DURATION.size :]
        for payload, (_, duration_s) in zip(make_payloads(len(jobs), size), jobs, strict=True)
    ]
    started_at = time.monotonic()
    due = array.array("d", (started_at + offset_s for offset_s, _ in jobs))
    with contextlib.closing(Timer()) as timer:
        async with asyncio.TaskGroup() as tasks:
            for payload, due_at in zip(payloads, due, strict=True):
                await timer.sleep_until(due_at)
                tasks.create_task(send(payload))
    return due


async def publish_batches(
    send_many: Callable[[list[bytes]], Awaitable[object]], payloads: list[bytes]
) -> array.array:
    """Publish at full speed, BATCH_SIZE messages per call. Return the send times."""
    sent = array.array("d")
    for first in range(0, len(payloads), BATCH_SIZE):
        batch = payloads[first : first + BATCH_SIZE]
        sent.extend([time.monotonic()] * len(batch))
        await send_many(batch)
    return sent


async def send_requests(
    request: Callable[[str, bytes], Awaitable[bytes]],
    payloads: list[bytes],
    handler: str,
    at_once: int,
) -> array.array:
    """Send one request per payload, with `at_once` in flight.

    Returns the latency of each request, or 0 if it did not get the correct reply.
    """
    latencies = array.array("d", bytes(8 * len(payloads)))
    remaining = enumerate(payloads)

    async def request_loop() -> None:
        for number, payload in remaining:
            started_at = time.monotonic()
            try:
                is_correct = await request(handler, payload) == payload
            except Exception as error:
                print(f"request {number}: {error!r}", file=sys.stderr)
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
    jobs: Jobs | None = None

    def on_message(payload: bytes) -> None:
        arrivals.on_message(payload)

    async def work(payload: bytes) -> None:
        if jobs is None:
            await asyncio.sleep(options["work_s"])
        else:
            await jobs.run(payload)
        arrivals.on_message(payload)

    # A replica awaits its callback, and every other role calls it.
    callback = work if role == "replica" else on_message
    member = importlib.import_module(f"systems.{system}").Member(role, options, callback)
    reply(address=await member.start())
    times = arrivals.at
    payloads: list[bytes] = []
    async for command in commands():
        match command.pop("do"):
            case "settle":
                await member.settle(command["others"])
                reply(settled=True)
            case "prepare":
                payloads = make_payloads(**command)
                reply(prepared=True)
            case "expect":
                arrivals = Arrivals(command["count"])
                times = arrivals.at
                reply(expecting=True)
            case "expect_jobs":
                jobs = Jobs(**command)
                arrivals = Arrivals(command["count"])
                times = arrivals.at
                reply(expecting=True)
            case "arrived":
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(arrivals.complete.wait(), command["within_s"])
                reply(lost=arrivals.left, twice=arrivals.twice)
            case "publish" if options.get("batch") and command["rate"] is None:
                times = await publish_batches(member.send_many, payloads)
                reply(published=len(times))
            case "publish" if "in_flight" in options:
                times = await publish_pipelined(
                    member.send, options["in_flight"], payloads, **command
                )
                reply(published=len(times))
            case "publish":
                times = await publish(member.send, payloads, **command)
                reply(published=len(times))
            case "publish_jobs":
                planned = json.loads(Path(command["path"]).read_text())
                times = await publish_jobs(member.send, planned, command["size"])
                reply(published=len(times))
            case "confirm":
                times = await publish_confirmed(member.confirm, payloads=payloads, **command)
                reply(confirmed=len(times))
            case "interleave":
                await member.interleave(payloads)
                reply(published=len(payloads))
            case "pending":
                reply(pending=member.pending())
            case "ask":
                times = await send_requests(member.request, payloads, **command)
                reply(asked=len(times))
            case "block":
                time.sleep(command["duration_s"])
                reply(blocked=True)
            case "times":
                Path(command["path"]).write_bytes(times.tobytes())
                reply(written=True)
            case "starts":
                Path(command["path"]).write_bytes(jobs.starts.at.tobytes())
                reply(written=True)
    await member.stop()


if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).parent))
    asyncio.run(main(sys.argv[1], sys.argv[2], json.loads(sys.argv[3])))
