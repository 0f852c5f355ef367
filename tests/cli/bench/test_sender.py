"""What a benchmark's publishers send and when, and how receivers count it, in virtual time."""

import asyncio
import time
from types import SimpleNamespace

import pytest
import zstandard

from plumtree_quic import HandlerBusy, Message, NotAllowed, PlumtreeError, ReplyLost
from plumtree_quic.cli.bench.sender import Sender
from plumtree_quic.cli.bench.tally import Tally
from plumtree_quic.cli.bench.workload import Workload
from plumtree_quic.testing import run_in_virtual_time


class Recorder:
    """Stands in for a node. Each call takes `call_s`, and the first ones raise `errors`."""

    id = "a"

    def __init__(self, call_s=0.0, errors=()):
        self.call_s = call_s
        self.errors = list(errors)
        self.times = []
        self.payloads = []
        self.tally = Tally({})
        self.sent_at_kill = []

    async def broadcast(self, payload, topic="", handler=""):
        self.times.append(time.monotonic() - self.start_at)
        self.payloads.append(payload)
        await asyncio.sleep(self.call_s)
        if self.errors:
            raise self.errors.pop(0)
        return SimpleNamespace(id=SimpleNamespace(seq=len(self.payloads)))

    request_any = broadcast

    def kill(self):
        self.sent_at_kill.append(len(self.payloads))
        return asyncio.sleep(1000)

    def send(self, sample=b"", is_durable=False, size=100, **fields):
        workload = Workload(size=size, **fields)
        senders = [
            Sender(self, workload, position, tally=self.tally, sample=sample, is_durable=is_durable)
            for position in range(workload.publishers)
        ]

        async def main():
            self.start_at = time.monotonic()
            kill = self.kill if workload.kill else None
            await asyncio.gather(*(sender.run(self.start_at, kill) for sender in senders))
            self.took_s = time.monotonic() - self.start_at

        run_in_virtual_time(main())
        self.report = senders[0].report()
        return self


def test_publishers_take_turns_and_fill_the_last_interval():
    node = Recorder().send(messages=7, publishers=4, rate=2.0)
    assert node.times == pytest.approx([0, 0.5, 1, 1.5, 2, 2.5, 3], abs=0.002)
    assert node.took_s == pytest.approx(3.5, abs=0.002)


def test_late_messages_carry_the_time_when_they_were_due():
    node = Recorder(call_s=1).send(messages=4, rate=10.0)
    due = [int.from_bytes(payload[:8]) / 1e9 - node.start_at for payload in node.payloads]
    assert due == pytest.approx([0, 0.1, 0.2, 0.3], abs=0.002)
    assert node.report["max_lag_s"] == pytest.approx(2.7, abs=0.01)


@pytest.mark.parametrize("option", ["requests", "is_durable"])
def test_waiting_for_replies_or_commits_does_not_lower_the_rate(option):
    node = Recorder(call_s=1).send(messages=4, rate=10.0, **{option: True})
    assert node.times == pytest.approx([0, 0.1, 0.2, 0.3], abs=0.002)


@pytest.mark.parametrize("size", [24, 100, 16_384, 30_000])
def test_a_full_bundle_of_payloads_does_not_compress(size):
    node = Recorder().send(messages=min(1024, 61_440 // size), size=size)
    assert set(map(len, node.payloads)) == {size}
    bodies = b"".join(payload[8:] for payload in node.payloads)
    assert len(zstandard.compress(bodies)) >= len(bodies)


def test_sample_keeps_its_size_and_content():
    node = Recorder().send(messages=2, sample=b"12345678 coffee", size=15, payload="digest")
    assert [payload[8:] for payload in node.payloads] == [b" coffee"] * 2


@pytest.mark.parametrize(
    ("fields", "before_kill", "after_exit"),
    [
        ({"messages": 100}, 30, 70),
        ({"messages": 100, "rate": 1.0}, 30, 10),
        ({"messages": 100, "rate": 1.0, "publishers": 3}, 30, 10),
        ({"messages": 2, "rate": 1.0}, 1, 1),
        ({"messages": 1}, 0, 1),
        ({"messages": None, "duration": 9.9}, 31, 1),
    ],
)
def test_kill_strikes_at_30_percent_and_the_last_messages_wait(fields, before_kill, after_exit):
    node = Recorder(call_s=0.1).send(kill=1, **fields)
    assert node.sent_at_kill[-1] == before_kill
    assert sum(at >= 999 for at in node.times) == after_exit


@pytest.mark.parametrize("option", ["requests", "is_durable", "private"])
def test_publisher_that_is_rejected_stops_and_says_why(option):
    node = Recorder(errors=[NotAllowed("denied")])
    with pytest.raises(PlumtreeError, match="a cannot publish: denied"):
        node.send(messages=10, rate=1.0, **{option: True})
    assert len(node.payloads) == 1


@pytest.mark.parametrize(
    ("kill", "answered", "retries", "errors"),
    [(0, 3, 0, {"ReplyLost": 1, "HandlerBusy": 1}), (1, 5, 2, {})],
)
def test_failed_requests_are_counted_or_retried(kill, answered, retries, errors):
    node = Recorder(errors=[ReplyLost("gone"), HandlerBusy("full")])
    node.send(messages=5, rate=1.0, requests=True, kill=kill)
    assert (node.tally.expected, node.tally.delivered) == (5, answered)
    assert (node.report["retries"], node.report["errors"]) == (retries, errors)


def test_tally_separates_losses_duplicates_and_other_rounds():
    tally = Tally({"a": 10}, clock_offsets_ns={"a": 5 * 10**9})

    async def main():
        payload = (time.monotonic_ns() + 3 * 10**9).to_bytes(8)  # due 2 s ago, on the other clock
        for origin, seq in (("a", 10), ("a", 13), ("a", 11), ("a", 13), ("b", 12)):
            tally.count(Message(origin, 1, seq, "", payload, 1, 0.0))
        return await tally.wait_for({"a": {"count": 3, "last_seq": 13}})

    assert run_in_virtual_time(main()) == 1
    report = tally.report()
    assert [report[key] for key in ("due", "delivered", "duplicates", "foreign")] == [3, 2, 1, 2]
    assert report["latency_max_s"] == pytest.approx(2, abs=0.01)
