"""A node answers requests by the name of a function: how many at once, how long, and what its
asker is told. Clocks are virtual here; test_requests.py has two real nodes.
"""

import asyncio
import contextlib
from types import SimpleNamespace

import pytest

from plumtree_quic import ConfigError, NodeId, Request, wire
from plumtree_quic.concurrency import stepping as steps
from plumtree_quic.messages import Direct, DirectKind, RejectReason
from plumtree_quic.node.rpc.handlers import OVERDUE_S, WAITING_MAX, Handlers
from plumtree_quic.observe.callback_health import SATURATED_S
from tests.rigs.virtual_time import run

ASKER = NodeId("spiffe://test/node/a")
OPEN = SimpleNamespace(refusal=lambda _peer, _name: None)


class Post:
    """Keeps the answers. A full link takes none until `room` is set."""

    me = None

    def __init__(self):
        self.answers, self.arriving, self.released = [], {}, []
        self.room = asyncio.Event()
        self.room.set()

    def has_room(self, _target):
        return self.room.is_set()

    async def wait_for_room(self, _target):
        await self.room.wait()

    def answer(self, _target, message):
        self.answers.append(message)
        return True

    def collect(self, _peer, _is_reply, seq, _size):
        self.arriving[seq] = asyncio.get_running_loop().create_future()
        return SimpleNamespace(payload=self.arriving[seq], seq=seq)

    def release(self, collecting):
        self.released.append(collecting.seq)

    def told(self):
        return [(each.seq, each.kind, each.payload) for each in self.answers]


@pytest.fixture
def post():
    return Post()


@pytest.fixture
def handlers(post):
    return Handlers(100_000, post, OPEN, lambda _names: None)


def call(seq, payload=b"", name="price", left_s=10.0):
    return Direct(
        DirectKind.CALL, seq, wire.pack_call(wire.CallPayload(name, left_s, b"", payload))
    )


def large_call(seq, size=70_000):
    offer = wire.pack_large(size, wire.pack_call(wire.CallPayload("price", 10.0, b"", b"")))
    return Direct(DirectKind.LARGE_CALL, seq, offer)


def refusal(seq, reason):
    return (seq, DirectKind.REFUSAL, wire.pack_refusal(reason))


class Gate:
    """A handler that answers when it is let, and knows its requests."""

    def __init__(self):
        self.begun, self.cancelled, self.open = [], [], asyncio.Event()

    async def __call__(self, request):
        self.begun.append(request.payload)
        try:
            await self.open.wait()
        except asyncio.CancelledError:
            self.cancelled.append(request.payload)
            raise
        return request.payload.upper()


def ask(handlers, *payloads, left_s=10.0):
    for seq, payload in enumerate(payloads, 1):
        handlers.receive(ASKER, call(seq, payload, left_s=left_s))


def test_requests_above_the_concurrency_wait_and_those_above_the_queue_are_refused(handlers, post):
    async def main():
        gate = Gate()
        handlers.add("price", gate, 2)
        ask(handlers, *[b"%d" % number for number in range(WAITING_MAX + 3)])
        await asyncio.sleep(0)
        assert gate.begun == [b"0", b"1"]
        assert post.told() == [refusal(WAITING_MAX + 3, RejectReason.BUSY)]
        gate.open.set()
        await asyncio.sleep(1)
        assert len(gate.begun) == WAITING_MAX + 2 == handlers.stats()["requests_answered"]

    run(main())


def test_a_handler_ends_at_the_deadline_of_its_asker(handlers, post):
    async def main():
        gate = Gate()
        handlers.add("price", gate, 1)
        ask(handlers, b"a", b"waits", left_s=3.0)
        await asyncio.sleep(2.9)
        assert not gate.cancelled
        await asyncio.sleep(0.2)
        assert gate.begun == gate.cancelled == [b"a"]
        assert not post.answers
        assert handlers.stats()["handlers_running"] == handlers.stats()["handlers_waiting"] == 0

    run(main())


@pytest.mark.parametrize(
    "end",
    [
        lambda handlers: handlers.receive(ASKER, Direct(DirectKind.CANCEL, 1, b"")),
        lambda handlers: handlers.link_down(ASKER),
        lambda handlers: handlers.close(),
    ],
    ids=["cancelled", "gone", "closed"],
)
def test_a_handler_whose_asker_waits_no_more_is_cancelled(handlers, post, end):
    async def main():
        gate = Gate()
        handlers.add("price", gate, 1)
        ask(handlers, b"a")
        await asyncio.sleep(0)
        end(handlers)
        await asyncio.sleep(0.1)
        assert gate.cancelled == [b"a"]
        assert not post.answers
        assert handlers.stats()["requests_abandoned"] == 1

    run(main())


def test_no_handler_runs_twice_for_one_request(handlers, post):
    async def main():
        gate = Gate()
        handlers.add("price", gate, 5)
        ask(handlers, b"a")
        ask(handlers, b"a")
        gate.open.set()
        await asyncio.sleep(1)
        assert gate.begun == [b"a"]
        assert post.told() == [(1, DirectKind.REPLY, b"A")]

    run(main())


def test_a_handler_that_never_returns_keeps_its_place_and_is_named_in_the_log(handlers, caplog):
    async def stubborn(request):
        while True:
            try:
                await asyncio.sleep(3_600)
            except asyncio.CancelledError:
                if request.payload == b"end":
                    raise

    async def main():
        handlers.add("price", stubborn, 1)
        ask(handlers, b"a", left_s=1.0)
        await asyncio.sleep(1 + OVERDUE_S - 0.1)
        assert not handlers.stats()["handlers_overdue"]
        await asyncio.sleep(0.2)
        assert handlers.stats()["handlers_overdue"] == handlers.stats()["handlers_running"] == 1
        assert "stubborn" in caplog.text
        assert "time-out" in caplog.text
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.get_coro().close()

    run(main())


def test_a_handler_that_blocks_the_loop_is_named_in_the_log(handlers, post, caplog, monkeypatch):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(steps, "time", SimpleNamespace(monotonic=lambda: clock.now))

    async def patient(_request):
        await asyncio.sleep(60)
        return b"1"

    async def blocking(_request):
        await asyncio.sleep(0)
        clock.now += 2
        return b"2"

    async def main():
        handlers.add("price", patient, 1)
        handlers.add("block", blocking, 1)
        handlers.receive(ASKER, call(1, left_s=100))
        handlers.receive(ASKER, call(2, name="block"))
        await asyncio.sleep(90)
        assert [payload for *_, payload in post.told()] == [b"2", b"1"]
        (record,) = [each for each in caplog.records if each.event == "handler.blocking"]
        assert "blocking" in record.getMessage()
        assert "for 2.0 s" in record.getMessage()

    run(main())


@pytest.mark.parametrize(
    ("reply", "kind"),
    [("text", b"TypeError"), (None, b"TypeError"), (bytes(100_001), b"MessageTooLarge")],
    ids=["text", "nothing", "large"],
)
def test_a_reply_that_cannot_be_sent_is_told_to_both_sides(handlers, post, caplog, reply, kind):
    async def wrong(_request):
        return reply

    async def main():
        handlers.add("price", wrong, 1)
        ask(handlers, b"a")
        await asyncio.sleep(0.1)
        ((_, answer, payload),) = post.told()
        assert answer is DirectKind.FAILURE
        assert payload.startswith(kind)
        assert "wrong" in caplog.text
        assert handlers.stats()["handler_errors"] == 1

    run(main())


def test_an_answer_for_which_the_link_has_no_room_keeps_the_place(handlers, post):
    async def main():
        gate = Gate()
        gate.open.set()
        handlers.add("price", gate, 1)
        post.room.clear()
        ask(handlers, b"a", b"b")
        await asyncio.sleep(1)
        assert gate.begun == [b"a"]
        post.room.set()
        await asyncio.sleep(1)
        assert [payload for *_, payload in post.told()] == [b"A", b"B"]

    run(main())


def test_an_answer_that_waits_for_room_is_dropped_at_the_deadline(handlers, post):
    async def main():
        gate = Gate()
        gate.open.set()
        handlers.add("price", gate, 1)
        post.room.clear()
        ask(handlers, b"a", left_s=1.0)
        await asyncio.sleep(2)
        post.room.set()
        await asyncio.sleep(1)
        assert not post.answers
        assert not handlers.stats()["handlers_running"]

    run(main())


def test_a_stopping_node_answers_running_requests_and_rejects_the_others(handlers, post):
    async def main():
        gate = Gate()
        handlers.add("price", gate, 1)
        ask(handlers, b"running", b"queued")
        handlers.receive(ASKER, large_call(3))
        handlers.withdraw()
        handlers.receive(ASKER, call(4))
        handlers.reject_waiting()
        post.arriving[3].set_result(None)
        gate.open.set()
        await asyncio.sleep(1)
        rejected = [refusal(seq, RejectReason.LEAVING) for seq in (4, 2, 3)]
        assert post.told() == [*rejected, (1, DirectKind.REPLY, b"RUNNING")]
        assert not list(handlers.calls())

    run(main())


async def answer(_request):
    return b""


def yields(_request):
    yield b""


@pytest.mark.parametrize(
    ("name", "function", "concurrency", "said"),
    [
        ("", answer, 1, "1 to 63"),
        ("a b", answer, 1, "1 to 63"),
        ("a" * 64, answer, 1, "1 to 63"),
        ("price\n", answer, 1, "1 to 63"),
        (5, answer, 1, "must be a text"),
        ("taken", answer, 1, r"exists already: 'taken' \(.*answer\)"),
        ("price", None, 1, "must be a function"),
        ("price", yields, 1, "`yield`"),
        ("price", lambda: b"", 1, "must take one argument"),
        ("price", lambda request, more: b"", 1, "must take one argument"),
        ("price", answer, 0, "at least 1"),
        ("price", answer, 1.5, "whole number"),
    ],
)
def test_a_handler_that_could_not_answer_is_refused(handlers, name, function, concurrency, said):
    handlers.add("taken", answer, 1)
    with pytest.raises(ConfigError, match=said):
        handlers.add(name, function, concurrency)
    assert handlers.names == ("taken",)


def test_the_names_of_all_handlers_have_a_limit(handlers):
    for number in range(8):
        handlers.add(f"{number}" * 63, answer, 1)
    with pytest.raises(ConfigError, match="512 bytes"):
        handlers.add("x", answer, 1)


def test_a_request_for_a_unit_test_needs_only_a_payload():
    request = Request(b"coffee")
    assert request.payload == b"coffee"
    assert request.time_left > 0
    assert not request.headers
    assert request == Request(b"coffee")
    assert hash(request) == hash(Request(b"coffee"))


def test_a_large_request_takes_no_place_until_all_of_it_is_here(handlers, post):
    async def main():
        gate = Gate()
        handlers.add("price", gate, 1)
        handlers.receive(ASKER, large_call(1))
        handlers.receive(ASKER, call(2, b"small"))
        await asyncio.sleep(1)
        assert gate.begun == [b"small"]
        post.arriving[1].set_result(b"large")
        await asyncio.sleep(1)
        # It keeps its room while it waits for a place.
        assert not post.released
        gate.open.set()
        await asyncio.sleep(1)
        assert gate.begun == [b"small", b"large"]
        assert post.released == [1]
        assert [payload for *_, payload in post.told()] == [b"SMALL", b"LARGE"]

    run(main())


def test_a_request_above_max_message_size_is_refused_also_when_it_fits_one_frame(post):
    async def main():
        handlers = Handlers(10, post, OPEN, lambda _names: None)
        handlers.add("price", lambda request: request.payload, 1)
        ask(handlers, bytes(11))
        assert post.told() == [refusal(1, RejectReason.TOO_LARGE)]

    run(main())


def test_a_large_request_that_cannot_arrive_is_refused(handlers, post):
    async def main():
        gate = Gate()
        handlers.add("price", gate, 1)
        handlers.receive(ASKER, large_call(1))
        handlers.receive(ASKER, large_call(2, 100_001))
        assert post.told() == [refusal(2, RejectReason.TOO_LARGE)]
        post.arriving[1].set_result(None)
        await asyncio.sleep(1)
        assert post.told()[1:] == [refusal(1, RejectReason.BUSY)]
        for seq in range(WAITING_MAX + 1):
            handlers.receive(ASKER, large_call(seq))
        assert post.told()[2:] == [refusal(WAITING_MAX, RejectReason.BUSY)]
        handlers.link_down(ASKER)
        assert handlers.stats()["requests_abandoned"] == WAITING_MAX
        assert sorted(post.released[-WAITING_MAX:]) == list(range(WAITING_MAX))
        assert not gate.begun

    run(main())


def test_health_hears_of_requests_that_wait_for_a_place_and_of_calls_that_do_not_end(
    handlers, monkeypatch
):
    async def hangs(_request):
        while True:
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.Event().wait()

    async def main():
        loop = asyncio.get_running_loop()
        monkeypatch.setattr("plumtree_quic.node.rpc.handlers.time.monotonic", loop.time)
        handlers.add("price", hangs, 1)
        ask(handlers, b"a", b"b", left_s=10.0)
        assert handlers.health_issues(loop.time()) == []
        await asyncio.sleep(SATURATED_S + 1)
        (found,) = handlers.health_issues(loop.time())
        assert (found.concurrency, found.waiting, found.is_stuck) == (1, 1, False)
        assert "hangs" in found.label
        await asyncio.sleep(10 + OVERDUE_S)
        (found,) = handlers.health_issues(loop.time())
        assert (found.waiting, found.is_stuck) == (0, True)
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.get_coro().close()

    run(main())
