"""Request handlers: concurrency limits, deadlines and error replies.

These tests use virtual time and a fake transport. test_requests.py uses real nodes.
"""

import asyncio
import contextlib
import time
from types import SimpleNamespace

import pytest

from plumtree_quic import ConfigError, NodeId, Request, wire
from plumtree_quic.api.failures import Failures
from plumtree_quic.concurrency import stepping
from plumtree_quic.messages.direct import Direct, DirectKind, RejectReason
from plumtree_quic.observe.callback_health import SATURATED_S
from plumtree_quic.rpc.handlers import MAX_WAITING, OVERDUE_S, Handlers
from tests.rigs.virtual_time import run

CALLER = NodeId("spiffe://test/node/a")
ALLOW_ALL = SimpleNamespace(reject_reason=lambda _peer, _name: None, report_denied=lambda *_: None)


class FakeTransport:
    """Records sent frames. Clearing `writable` simulates a full link."""

    local_id = None
    loop = property(lambda _: asyncio.get_running_loop())

    def __init__(self):
        self.frames, self.arriving, self.released = [], {}, []
        self.writable = asyncio.Event()
        self.writable.set()

    async def wait_writable(self, _target):
        await self.writable.wait()

    def try_send(self, _target, message, *, unless_full=False):
        if unless_full and not self.writable.is_set():
            return False
        self.frames.append(message)
        return True

    def rtt_s(self, _target):
        return 0.001

    def receive_large(self, _peer, _is_reply, seq, _size):
        self.arriving[seq] = asyncio.get_running_loop().create_future()
        return SimpleNamespace(payload=self.arriving[seq], seq=seq, is_reserved=True)

    def release(self, transfer):
        self.released.append(transfer.seq)

    def sent(self):
        frames = (each for each in self.frames if each.kind is not DirectKind.QUEUED)
        return [(each.seq, each.kind, each.payload) for each in frames]


@pytest.fixture
def transport():
    return FakeTransport()


@pytest.fixture
def handlers(transport):
    return Handlers(100_000, transport, ALLOW_ALL, lambda _names: None, Failures())


def call(seq, payload=b"", name="price", remaining_s=10.0):
    return Direct(
        DirectKind.CALL, seq, wire.pack_call(wire.CallPayload(name, remaining_s, b"", payload))
    )


def large_call(seq, size=70_000):
    offer = wire.pack_large_announcement(
        size, wire.pack_call(wire.CallPayload("price", 10.0, b"", b""))
    )
    return Direct(DirectKind.LARGE_CALL, seq, offer)


def refusal(seq, reason):
    return (seq, DirectKind.REFUSAL, wire.pack_refusal(reason))


class Gate:
    """A handler that records its requests and blocks until `open` is set."""

    def __init__(self):
        self.started, self.cancelled, self.open = [], [], asyncio.Event()

    async def __call__(self, request):
        self.started.append(request.payload)
        try:
            await self.open.wait()
        except asyncio.CancelledError:
            self.cancelled.append(request.payload)
            raise
        return request.payload.upper()


def send_calls(handlers, *payloads, remaining_s=10.0):
    for seq, payload in enumerate(payloads, 1):
        handlers.on_call(CALLER, call(seq, payload, remaining_s=remaining_s))


def test_requests_queue_above_concurrency_and_are_rejected_when_full(handlers, transport):
    async def main():
        gate = Gate()
        handlers.add("price", gate, 2)
        send_calls(handlers, *[b"%d" % number for number in range(MAX_WAITING + 3)])
        await asyncio.sleep(0)
        assert gate.started == [b"0", b"1"]
        assert transport.sent() == [refusal(MAX_WAITING + 3, RejectReason.BUSY)]
        gate.open.set()
        await asyncio.sleep(1)
        assert len(gate.started) == MAX_WAITING + 2 == handlers.stats()["requests_answered"]

    run(main())


def test_handler_is_cancelled_at_the_callers_deadline(handlers, transport):
    async def main():
        gate = Gate()
        handlers.add("price", gate, 1)
        send_calls(handlers, b"a", b"waits", remaining_s=3.0)
        await asyncio.sleep(2.9)
        assert not gate.cancelled
        await asyncio.sleep(0.2)
        assert gate.started == gate.cancelled == [b"a"]
        assert transport.sent() == [(2, DirectKind.REFUSAL, wire.pack_refusal(RejectReason.SHED))]
        assert handlers.stats()["handlers_running"] == handlers.stats()["handlers_waiting"] == 0

    run(main())


@pytest.mark.parametrize(
    "end",
    [
        lambda handlers: handlers.on_cancel(CALLER, Direct(DirectKind.CANCEL, 1, b"")),
        lambda handlers: handlers.link_down(CALLER),
        lambda handlers: handlers.close(),
    ],
    ids=["cancelled", "link down", "closed"],
)
def test_handler_is_cancelled_when_its_caller_stops_waiting(handlers, transport, end):
    async def main():
        gate = Gate()
        handlers.add("price", gate, 1)
        send_calls(handlers, b"a")
        await asyncio.sleep(0)
        end(handlers)
        await asyncio.sleep(0.1)
        assert gate.cancelled == [b"a"]
        assert not transport.frames
        assert handlers.stats()["requests_abandoned"] == 1

    run(main())


def test_each_request_expires_at_its_own_deadline(handlers):
    async def main():
        gate = Gate()
        handlers.add("price", gate, 10)
        for seq, remaining_s in enumerate((5.0, 1.0, 3.0)):
            handlers.on_call(CALLER, call(seq, b"%d" % remaining_s, remaining_s=remaining_s))
        await asyncio.sleep(0.9)
        for expected in ([], [b"1"], [b"1", b"3"], [b"1", b"3", b"5"]):
            assert gate.cancelled == expected
            await asyncio.sleep(2)

    run(main())


def test_each_call_has_its_own_task_and_is_answered_within_it(handlers, transport):
    tasks = []

    async def price(_request):
        tasks.append(asyncio.current_task())
        return b""

    async def main():
        handlers.add("price", price, 10)
        send_calls(handlers, b"a", b"b")
        await asyncio.sleep(0)
        assert len(transport.frames) == len(set(tasks)) == 2

    run(main())


def test_handlers_run_under_an_eager_task_factory(handlers, transport):
    async def price(request):
        return request.payload

    async def main():
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        handlers.add("price", price, 1)
        send_calls(handlers, *[b"a"] * MAX_WAITING)
        await asyncio.sleep(1)
        assert [each.payload for each in transport.frames] == [b"a"] * MAX_WAITING

    run(main())


@pytest.mark.parametrize("by_caller", [True, False])
def test_call_cancelled_before_it_starts_frees_its_slot(handlers, transport, by_caller):
    async def main():
        gate = Gate()
        handlers.add("price", gate, 1)
        send_calls(handlers, b"a", b"b")
        if by_caller:
            handlers.on_cancel(CALLER, Direct(DirectKind.CANCEL, 1, b""))
        else:
            (task,) = asyncio.all_tasks() - {asyncio.current_task()}
            task.cancel()
        await asyncio.sleep(1)
        assert gate.started == [b"b"]
        assert [each.kind for each in transport.frames] == [DirectKind.FAILURE] * (not by_caller)

    run(main())


def test_duplicate_request_runs_the_handler_once(handlers, transport):
    async def main():
        gate = Gate()
        handlers.add("price", gate, 5)
        send_calls(handlers, b"a")
        send_calls(handlers, b"a")
        gate.open.set()
        await asyncio.sleep(1)
        assert gate.started == [b"a"]
        assert transport.sent() == [(1, DirectKind.REPLY, b"A")]

    run(main())


def test_hung_handler_keeps_its_slot_and_is_logged(handlers, caplog):
    async def stubborn(request):
        while True:
            try:
                await asyncio.sleep(3_600)
            except asyncio.CancelledError:
                if request.payload == b"end":
                    raise

    async def main():
        handlers.add("price", stubborn, 1)
        send_calls(handlers, b"a", remaining_s=1.0)
        await asyncio.sleep(1 + OVERDUE_S - 0.1)
        assert not handlers.stats()["handlers_overdue"]
        await asyncio.sleep(0.2)
        assert handlers.stats()["handlers_overdue"] == handlers.stats()["handlers_running"] == 1
        assert "stubborn" in caplog.text
        assert "add timeouts" in caplog.text
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.get_coro().close()

    run(main())


def test_handler_that_blocks_the_loop_is_logged(handlers, transport, caplog, monkeypatch):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(stepping, "time", SimpleNamespace(monotonic=lambda: clock.now))

    async def slow(_request):
        await asyncio.sleep(60)
        return b"1"

    async def blocking(_request):
        await asyncio.sleep(0)
        clock.now += 2
        return b"2"

    async def main():
        handlers.add("price", slow, 1)
        handlers.add("block", blocking, 1)
        handlers.on_call(CALLER, call(1, remaining_s=100))
        handlers.on_call(CALLER, call(2, name="block"))
        await asyncio.sleep(90)
        assert [payload for *_, payload in transport.sent()] == [b"2", b"1"]
        (record,) = [each for each in caplog.records if each.event == "handler.blocking"]
        assert "blocking" in record.getMessage()
        assert "for 2.0 s" in record.getMessage()

    run(main())


@pytest.mark.parametrize(
    ("reply", "kind"),
    [("text", b"TypeError"), (None, b"TypeError"), (bytes(100_001), b"MessageTooLarge")],
    ids=["text", "none", "large"],
)
def test_invalid_reply_is_reported_to_both_sides(handlers, transport, caplog, reply, kind):
    async def wrong(_request):
        return reply

    async def main():
        handlers.add("price", wrong, 1)
        send_calls(handlers, b"a")
        await asyncio.sleep(0.1)
        ((_, answer, payload),) = transport.sent()
        assert answer is DirectKind.FAILURE
        assert payload.startswith(kind)
        assert "wrong" in caplog.text
        assert handlers.stats()["handler_errors"] == 1

    run(main())


def test_reply_blocked_by_a_full_link_holds_back_its_caller(handlers, transport):
    async def main():
        gate = Gate()
        gate.open.set()
        handlers.add("price", gate, 1)
        transport.writable.clear()
        send_calls(handlers, b"a", b"b")
        await asyncio.sleep(1)
        assert gate.started == [b"a"]
        assert not handlers.stats()["handlers_running"]
        assert len(list(handlers.calls())) == 1  # a graceful shutdown waits for the reply
        transport.writable.set()
        await asyncio.sleep(1)
        assert [payload for *_, payload in transport.sent()] == [b"A", b"B"]

    run(main())


def test_blocked_reply_is_dropped_at_the_deadline(handlers, transport):
    async def main():
        gate = Gate()
        gate.open.set()
        handlers.add("price", gate, 1)
        transport.writable.clear()
        send_calls(handlers, b"a", remaining_s=1.0)
        await asyncio.sleep(2)
        transport.writable.set()
        await asyncio.sleep(1)
        assert not transport.frames
        await asyncio.sleep(OVERDUE_S)
        assert not list(handlers.calls())
        assert not handlers.stats()["handlers_overdue"]

    run(main())


def test_callers_get_one_slot_each_once_unsent_replies_fill_their_budget(
    handlers, transport, monkeypatch
):
    async def reply(_request):
        return bytes(50_000)

    async def main():
        monkeypatch.setattr("plumtree_quic.rpc.handlers.MIN_UNSENT_BYTES", 0)
        handlers.add("price", reply, 10)  # the budget is 40 such replies
        transport.writable.clear()
        for caller in range(20):
            for seq in range(30):
                handlers.on_call(NodeId(f"{CALLER}{caller}"), call(seq))
            await asyncio.sleep(0.01)
        assert len(list(handlers.calls())) == 5 * 10 + 15
        transport.writable.set()
        await asyncio.sleep(1)
        assert handlers.stats()["requests_answered"] == 20 * 30

    run(main())


@pytest.mark.parametrize("make_call", [call, large_call])
def test_full_queue_is_shared_evenly_between_callers(handlers, transport, make_call):
    async def main():
        handlers.add("price", Gate(), 1)
        handlers.on_call(CALLER, call(MAX_WAITING))
        for seq in range(MAX_WAITING):
            handlers.on_call(CALLER, make_call(seq))
        for seq in range(2 * MAX_WAITING, 3 * MAX_WAITING):
            handlers.on_call(NodeId(f"{CALLER}2"), call(seq))
        half = MAX_WAITING // 2
        rejected = [*reversed(range(half, 2 * half)), *range(5 * half, 6 * half)]
        assert transport.sent() == [refusal(seq, RejectReason.BUSY) for seq in rejected]
        assert len(transport.released) == (half if make_call is large_call else 0)

    run(main())


def test_caller_that_does_not_read_does_not_make_the_handler_look_saturated(handlers, transport):
    async def main():
        handlers.add("price", answer, 1)
        transport.writable.clear()
        send_calls(handlers, b"a", b"b")
        await asyncio.sleep(1)
        assert handlers.stats()["handlers_waiting"] == 1
        assert not handlers.health_issues(time.monotonic() + 2 * SATURATED_S)

    run(main())


def test_stopping_node_finishes_running_requests_and_rejects_others(handlers, transport):
    async def main():
        gate = Gate()
        handlers.add("price", gate, 1)
        send_calls(handlers, b"running", b"queued")
        handlers.on_call(CALLER, large_call(3))
        handlers.withdraw()
        handlers.on_call(CALLER, call(4))
        handlers.reject_waiting()
        transport.arriving[3].set_result(None)
        gate.open.set()
        await asyncio.sleep(1)
        rejected = [refusal(seq, RejectReason.LEAVING) for seq in (4, 2, 3)]
        assert transport.sent() == [*rejected, (1, DirectKind.REPLY, b"RUNNING")]
        assert not list(handlers.calls())

    run(main())


async def answer(_request):
    return b""


def yields(_request):
    yield b""


@pytest.mark.parametrize(
    ("name", "function", "concurrency", "message"),
    [
        ("", answer, 1, "1 to 63"),
        ("a b", answer, 1, "1 to 63"),
        ("a" * 64, answer, 1, "1 to 63"),
        ("price\n", answer, 1, "1 to 63"),
        (5, answer, 1, "must be a string"),
        ("taken", answer, 1, r"'taken' is already registered: .*answer"),
        ("price", None, 1, "must be a function"),
        ("price", yields, 1, "`yield`"),
        ("price", lambda: b"", 1, "must take one argument"),
        ("price", lambda request, more: b"", 1, "must take one argument"),
        ("price", answer, 0, "at least 1"),
        ("price", answer, 1.5, "as an integer"),
    ],
)
def test_invalid_handler_is_rejected(handlers, name, function, concurrency, message):
    handlers.add("taken", answer, 1)
    with pytest.raises(ConfigError, match=message):
        handlers.add(name, function, concurrency)
    assert handlers.names == ("taken",)


def test_total_size_of_handler_names_is_limited(handlers):
    for number in range(80):
        handlers.add(f"{number:063}", answer, 1)
    with pytest.raises(ConfigError, match="5,120 bytes in total, and 80 names use 5,119"):
        handlers.add("x", answer, 1)


def test_request_can_be_constructed_from_a_payload_alone():
    request = Request(b"coffee")
    assert request.payload == b"coffee"
    assert request.time_left > 0
    assert not request.headers
    assert request == Request(b"coffee")
    assert hash(request) == hash(Request(b"coffee"))


def test_large_request_takes_no_slot_until_fully_received(handlers, transport):
    async def main():
        gate = Gate()
        handlers.add("price", gate, 1)
        handlers.on_call(CALLER, large_call(1))
        handlers.on_call(CALLER, call(2, b"small"))
        await asyncio.sleep(1)
        assert gate.started == [b"small"]
        transport.arriving[1].set_result(b"large")
        await asyncio.sleep(1)
        # Its memory stays reserved while it waits for a slot.
        assert not transport.released
        gate.open.set()
        await asyncio.sleep(1)
        assert gate.started == [b"small", b"large"]
        assert transport.released == [1]
        assert [payload for *_, payload in transport.sent()] == [b"SMALL", b"LARGE"]

    run(main())


def test_single_frame_request_above_max_message_size_is_rejected(transport):
    async def main():
        handlers = Handlers(10, transport, ALLOW_ALL, lambda _names: None, Failures())
        handlers.add("price", lambda request: request.payload, 1)
        send_calls(handlers, bytes(11))
        assert transport.sent() == [refusal(1, RejectReason.TOO_LARGE)]

    run(main())


def test_large_request_that_cannot_be_received_is_rejected(handlers, transport):
    async def main():
        gate = Gate()
        handlers.add("price", gate, 1)
        handlers.on_call(CALLER, large_call(1))
        handlers.on_call(CALLER, large_call(2, 100_001))
        assert transport.sent() == [refusal(2, RejectReason.TOO_LARGE)]
        transport.arriving[1].set_result(None)
        await asyncio.sleep(1)
        assert transport.sent()[1:] == [refusal(1, RejectReason.BUSY)]
        for seq in range(MAX_WAITING + 1):
            handlers.on_call(CALLER, large_call(seq))
        assert transport.sent()[2:] == [refusal(MAX_WAITING, RejectReason.BUSY)]
        handlers.link_down(CALLER)
        assert handlers.stats()["requests_abandoned"] == MAX_WAITING
        assert sorted(transport.released[-MAX_WAITING:]) == list(range(MAX_WAITING))
        assert not gate.started

    run(main())


def test_health_reports_saturated_and_stuck_handlers(handlers, monkeypatch):
    async def hangs(_request):
        while True:
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.Event().wait()

    async def main():
        loop = asyncio.get_running_loop()
        monkeypatch.setattr("plumtree_quic.rpc.handlers.time.monotonic", loop.time)
        handlers.add("price", hangs, 1)
        send_calls(handlers, b"a", b"b", remaining_s=10.0)
        assert handlers.health_issues(loop.time()) == []
        await asyncio.sleep(SATURATED_S + 1)
        (issue,) = handlers.health_issues(loop.time())
        assert (issue.concurrency, issue.queued_requests, issue.is_stuck) == (1, 1, False)
        assert "hangs" in issue.label
        await asyncio.sleep(10 + OVERDUE_S)
        (issue,) = handlers.health_issues(loop.time())
        assert (issue.queued_requests, issue.is_stuck) == (0, True)
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.get_coro().close()

    run(main())
