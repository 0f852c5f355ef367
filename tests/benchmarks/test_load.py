"""The pacing and payloads that the benchmarks share, and the figures computed from them."""

import asyncio
import time
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import zstandard

from benchmarks import large
from benchmarks.compare import member, report, run

pytestmark = pytest.mark.soak


class VirtualTimer:
    now = 100.0

    async def sleep_until(self, due_at):
        self.now = max(self.now, due_at)

    def close(self):
        pass


@pytest.fixture
def timer(monkeypatch):
    timer = VirtualTimer()
    monkeypatch.setattr(member, "Timer", lambda: timer)
    monkeypatch.setattr(member, "time", SimpleNamespace(monotonic=lambda: timer.now))
    return timer


def test_bundle_of_payloads_does_not_compress():
    bundle = b"".join(member.make_payloads(1_000, 100))
    assert len(zstandard.compress(bundle)) > 0.95 * len(bundle)


async def test_messages_are_evenly_spaced_and_occupy_whole_intervals(timer):
    assert [timer.now async for _ in member.schedule(3, 2)] == [100, 100.5, 101]
    assert timer.now == 101.5


async def test_stalled_publisher_does_not_shift_the_due_times(timer):
    sent = []

    async def stall(payload):
        sent.append(payload)
        timer.now += 10

    await large.send_small(SimpleNamespace(broadcast=stall), 3, rate=1)
    assert [int.from_bytes(each[: large.STAMP_BYTES]) / 1e9 for each in sent] == [100, 101, 102]
    assert list(await member.publish(stall, [b""] * 3, rate=1)) == [130, 131, 132]


async def test_real_timer_is_never_early_and_uses_no_asyncio_timer(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(asyncio.get_running_loop(), "call_at", None)
        delays_s = [time.monotonic() - due_at async for due_at in member.schedule(20, 2_000)]
    assert min(delays_s) >= 0


@pytest.mark.parametrize(
    ("last_at", "cpu_s", "per_s", "caveats"),
    [
        (2.1, 1, 1, []),
        (5, 1, 0.5, ["missed the rate in 1 of 1 turns"]),
        (2.1, 3.9, 1, ["saturated the cores in 1 of 1 turns"]),
    ],
)
async def test_table_says_when_a_turn_was_overloaded(last_at, cpu_s, per_s, caveats, monkeypatch):
    monkeypatch.setattr(run.os, "sched_getaffinity", lambda _: {0, 1})
    monkeypatch.setattr(run, "process_cpu_s", Mock(side_effect=[1.0, 1.5]))
    process = SimpleNamespace(
        pid=1,
        call=AsyncMock(),
        send=lambda *_, **__: None,
        receive=AsyncMock(return_value={"lost": 0, "twice": 0}),
    )
    cluster = SimpleNamespace(
        members=[process, process],
        cpu_s=iter([0, cpu_s]).__next__,
        times=AsyncMock(side_effect=[[1, 2], [1.1, last_at]]),
    )
    result = await run.broadcast(run.Case(100, count=2, rate=1), cluster)
    assert result.publisher_us == 250_000
    assert result.per_s == per_s
    lines = report.table("a case", report.summarize({"a": [result]}, "a")).splitlines()
    assert [line.strip().partition(":")[0] for line in lines if "turns" in line] == caveats
