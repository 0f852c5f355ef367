"""Subscriptions and subscribers behave alike on `Node`, `BlockingNode`, `AsyncClient` and `Client`.

Every test takes the `api` fixture, and so runs once for each of them. Payloads are numbers, and a
call of `on_gap` is recorded among them as GAP.
"""

import asyncio
import contextlib
import threading

import pytest

from plumtree_quic import AsyncClient, Client, GiveUp, LocalProtocolError, MemoryStore, TimedOut
from plumtree_quic.api import retries
from plumtree_quic.security.policy import Policy
from plumtree_quic.typed import typed
from tests.rigs import inside
from tests.rigs.clients import read, serving
from tests.rigs.site import ALLOW_ALL
from tests.rigs.waiting import WAIT_S, until

TOPIC = "orders"
GAP = "gap"


class Interrupted(BaseException):
    """Like KeyboardInterrupt, but it does not stop pytest."""


class Api:
    """Adapts `owner`, which is `node` or a way to use it. `seen` lists what has been read."""

    def __init__(self, node, owner):
        self.node = node
        self.owner = owner
        self.seen = []

    async def call(self, function, *arguments, **options):
        return function(*arguments, **options)

    async def subscriber(self, function, topic=TOPIC, **options):
        count = self.subscription_count()
        await self.call(self.owner.subscriber, topic, function, own=True, **options)
        await until(lambda: self.subscription_count() > count)

    async def publish(self, *numbers, size=1, **options):
        payloads = [str(number).zfill(size).encode() for number in numbers]
        return await self.node.broadcast_many(payloads, TOPIC, **options)

    async def read(self, subscription, count=1):
        for _ in range(count):
            self.seen.append(int((await self.next(subscription)).payload))
        return self.seen

    async def read_to_end(self, subscription):
        await self.call(subscription.close)
        while (message := await self.next(subscription)) is not None:
            self.seen.append(int(message.payload))
        return self.seen

    def on_gap(self):
        self.seen.append(GAP)

    def signal_gap(self):
        self.node._runtime.subscribers.on_stall(86_400.0)

    def subscription_count(self):
        return len(list(inside.subscriptions(self.node)))

    def unacknowledged(self):
        (catch_up,) = inside.subscriptions(self.node).catch_ups
        return len(catch_up.unacked.delivered_at)


class AsyncApi(Api):
    async def subscribe(self, **options):
        return await self.owner.subscribe(TOPIC, own=True, **options).__aenter__()

    async def next(self, iterator):
        async def read_in_task():
            return await anext(iterator, None)

        return await asyncio.wait_for(asyncio.create_task(read_in_task()), WAIT_S)

    async def time_out(self, subscription):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(subscription), 0.01)

    def interrupt(self):
        """Return this from `on_gap` to cancel the read that called it."""
        asyncio.current_task().cancel()
        return asyncio.sleep(0)


class BlockingApi(Api):
    call = staticmethod(asyncio.to_thread)

    async def subscribe(self, **options):
        return await self.call(self.owner.subscribe, TOPIC, own=True, **options)

    async def next(self, iterator):
        return await asyncio.wait_for(self.call(next, iterator, None), WAIT_S)

    async def time_out(self, subscription):
        with pytest.raises(TimedOut):
            await self.call(subscription.get, 0.01)

    def interrupt(self):
        raise Interrupted


@pytest.fixture(params=["Node", "BlockingNode", "AsyncClient", "Client"])
async def api(request, pki, tmp_path, monkeypatch):
    monkeypatch.setattr(retries, "INITIAL_DELAY_S", 0.001)
    async with contextlib.AsyncExitStack() as stack:
        node = await stack.enter_async_context(serving(pki, tmp_path, store=MemoryStore()))
        if request.param == "Node":
            yield AsyncApi(node, node)
        elif request.param == "BlockingNode":
            yield BlockingApi(node, node.blocking)
        elif request.param == "AsyncClient":
            yield AsyncApi(node, await stack.enter_async_context(AsyncClient(tmp_path)))
        else:
            client = Client(tmp_path)
            stack.push_async_callback(asyncio.to_thread, client.close)
            yield BlockingApi(node, client)


@pytest.fixture(params=["def", "async def"])
def define(request):
    """A decorator that gives a subscriber each form in turn."""

    def make_async(function):
        async def subscriber(message):
            function(message)

        return subscriber

    return make_async if request.param == "async def" else lambda function: function


async def logged(caplog, event):
    """Wait for `event`, which a client may log from another thread, and return its records."""

    def records():
        return [record for record in caplog.records if getattr(record, "event", "") == event]

    await until(records)
    return records()


# --- overflow -------------------------------------------------------------------------------------

# Each of these holds three messages of 10 bytes.
each_limit = pytest.mark.parametrize("limit", [{"buffer": 3}, {"buffer_bytes": 30}], ids="".join)


@each_limit
@pytest.mark.parametrize(
    ("when_full", "has_on_gap", "expected"),
    [
        ("drop_oldest", False, [3, 4, 5]),
        ("drop_oldest", True, [GAP, 3, 4, 5]),
        ("drop_newest", False, [1, 2, 3]),
        ("drop_newest", True, [1, 2, 3, GAP]),
        ("disconnect", True, [GAP, 5]),
    ],
)
async def test_overflow_drops_messages_logs_once_and_continues(
    api, caplog, limit, when_full, has_on_gap, expected
):
    on_gap = api.on_gap if has_on_gap else None
    subscription = await api.subscribe(when_full=when_full, on_gap=on_gap, **limit)
    await api.publish(1, 2, 3, 4, 5, size=10)
    kept = len(expected) - expected.count(GAP)
    await until(lambda: (subscription.pending, subscription.dropped) == (kept, 5 - kept))
    await api.read(subscription, kept)
    await api.publish(6, 7, 8, size=10)
    await until(lambda: subscription.pending == 3)
    assert await api.read_to_end(subscription) == [*expected, 6, 7, 8]
    (record,) = await logged(caplog, "subscription.dropped")
    assert (record.levelname, record.topic) == ("WARNING", TOPIC)
    assert record.getMessage().startswith("a subscription is 3 messages behind")


@each_limit
async def test_overflow_closes_the_subscription_by_default(api, caplog, limit):
    subscription = await api.subscribe(**limit)
    await api.publish(1, 2, 3, 4, 5, size=10)
    await until(lambda: not api.subscription_count())
    assert (subscription.pending, subscription.dropped) == (3, 0)
    assert await api.read(subscription, 3) == [1, 2, 3]
    for _ in range(2):
        with pytest.raises(LocalProtocolError, match=r"more than (3 messages|.* or 30 bytes)"):
            await api.next(subscription)
    (record,) = await logged(caplog, "subscription.overflow")
    assert (record.levelname, record.topic) == ("ERROR", TOPIC)


@each_limit
async def test_when_full_wait_loses_nothing(api, limit):
    subscription = await api.subscribe(when_full="wait", on_gap=api.on_gap, **limit)
    for number in range(10):
        await api.publish(number, size=10)
    await until(lambda: subscription.pending >= 3)
    assert await api.read(subscription, 10) == list(range(10))
    assert subscription.dropped == 0


async def test_drop_oldest_drops_as_many_messages_as_a_large_one_needs(api):
    subscription = await api.subscribe(when_full="drop_oldest", buffer_bytes=30)
    await api.publish(1, 2, 3, size=10)
    await api.publish(4, size=20)
    await until(lambda: subscription.dropped == 2)
    assert await api.read_to_end(subscription) == [3, 4]


@pytest.mark.parametrize("when_full", ["disconnect", "drop_oldest", "drop_newest", "wait"])
async def test_empty_buffer_accepts_a_message_of_any_size(api, when_full):
    subscription = await api.subscribe(when_full=when_full, buffer_bytes=1)
    for number in (1, 2):
        await api.publish(number, size=100)
        await api.read(subscription)
    assert (api.seen, subscription.dropped) == ([1, 2], 0)


# --- gaps -----------------------------------------------------------------------------------------


async def fill(api, subscription, *items):
    """Buffer these messages and gaps in order. The last one must be a message."""
    count = 0
    for item in items:
        if item == GAP:
            api.signal_gap()
        else:
            count += 1
            await api.publish(item)
            await until(lambda count=count: subscription.pending == count)


async def test_on_gap_is_called_in_order_and_once_for_consecutive_gaps(api):
    subscription = await api.subscribe(on_gap=api.on_gap)
    await fill(api, subscription, 1, GAP, GAP, 2, GAP, 3)
    assert await api.read_to_end(subscription) == [1, GAP, 2, GAP, 3]


async def test_gap_counts_neither_as_pending_nor_against_the_buffer(api):
    subscription = await api.subscribe(on_gap=api.on_gap, buffer=2)
    await fill(api, subscription, GAP, 1, GAP, 2)
    assert (subscription.pending, subscription.dropped) == (2, 0)
    assert await api.read_to_end(subscription) == [GAP, 1, GAP, 2]


@pytest.mark.parametrize(
    ("when_full", "dropped", "expected"),
    [
        ("disconnect", 3, [GAP]),
        ("drop_oldest", 1, [GAP, 2, 3]),
        ("drop_newest", 1, [GAP, 1, GAP, 2, GAP]),
    ],
)
async def test_gap_does_not_count_as_dropped(api, when_full, dropped, expected):
    subscription = await api.subscribe(on_gap=api.on_gap, buffer=2, when_full=when_full)
    await fill(api, subscription, GAP, 1, GAP, 2)
    await api.publish(3)
    await until(lambda: subscription.dropped)
    assert await api.read_to_end(subscription) == expected
    assert subscription.dropped == dropped


async def test_gap_is_skipped_without_on_gap(api):
    subscription = await api.subscribe()
    await fill(api, subscription, 1, GAP, 2)
    assert await api.read_to_end(subscription) == [1, 2]


async def test_gap_wakes_a_waiting_read(api):
    subscription = await api.subscribe(on_gap=api.on_gap)
    reading = asyncio.create_task(api.read(subscription))
    await asyncio.sleep(0.01)
    api.signal_gap()
    await until(lambda: api.seen)
    await api.publish(1)
    assert await reading == [GAP, 1]


async def test_on_gap_is_called_between_batches(api):
    subscription = await api.subscribe(on_gap=api.on_gap)
    await fill(api, subscription, 1, 2, GAP, 3)
    batches = subscription.batches()
    for _ in range(2):
        api.seen.append([int(message.payload) for message in await api.next(batches)])
    assert api.seen == [[1, 2], GAP, [3]]


async def test_error_in_on_gap_is_raised_once_to_the_reader(api):
    subscription = await api.subscribe(on_gap=lambda: 1 / 0)
    await fill(api, subscription, GAP, 1)
    with pytest.raises(ZeroDivisionError):
        await api.next(subscription)
    assert await api.read_to_end(subscription) == [1]


async def test_subscriber_gets_on_gap_between_messages(api, define):
    await api.subscriber(define(lambda each: api.seen.append(int(each.payload))), on_gap=api.on_gap)
    await api.publish(1)
    await until(lambda: 1 in api.seen)
    api.signal_gap()
    await api.publish(2)
    await until(lambda: 2 in api.seen)
    # A client's subscriber also starts with a gap, since it subscribes in the background.
    assert api.seen in ([1, GAP, 2], [GAP, 1, GAP, 2])


# --- cancellation ---------------------------------------------------------------------------------


async def test_read_that_times_out_loses_no_message(api):
    subscription = await api.subscribe()
    await api.time_out(subscription)
    await api.publish(1, 2)
    assert await api.read(subscription, 2) == [1, 2]


@pytest.mark.parametrize("in_batches", [False, True])
async def test_interrupted_on_gap_is_called_again_before_the_next_message(api, in_batches):
    def on_gap():
        api.on_gap()
        return api.interrupt() if api.seen == [GAP] else None

    subscription = await api.subscribe(on_gap=on_gap)
    await fill(api, subscription, GAP, 1)
    with pytest.raises((asyncio.CancelledError, Interrupted)):
        await api.next(subscription.batches() if in_batches else subscription)
    assert subscription.pending == 1
    assert await api.read_to_end(subscription) == [GAP, GAP, 1]


async def test_close_ends_a_waiting_read(api):
    subscription = await api.subscribe()
    reading = asyncio.create_task(api.next(subscription))
    await asyncio.sleep(0.01)
    await api.call(subscription.close)
    assert await reading is None
    await until(lambda: not api.subscription_count())


# --- retries --------------------------------------------------------------------------------------


def failing(calls, failures):
    """Return a subscriber that records (number, attempt). Message 1 fails `failures` times."""

    def handle(message):
        calls.append((int(message.payload), message.attempt))
        if message.payload == b"1" and message.attempt <= failures:
            raise KeyError("no such item")

    return handle


@pytest.mark.parametrize(
    ("max_retries", "failures", "attempts", "gives_up"),
    [(0, 1, 1, True), (2, 0, 1, False), (2, 2, 3, False), (2, 3, 3, True)],
)
async def test_message_is_retried_before_the_next_one_starts(
    api, define, caplog, max_retries, failures, attempts, gives_up
):
    calls = []
    await api.subscriber(define(failing(calls, failures)), retries=max_retries)
    await api.publish(1, 2)
    await until(lambda: (2, 1) in calls)
    assert calls == [*((1, attempt + 1) for attempt in range(attempts)), (2, 1)]
    events = [getattr(record, "event", "") for record in caplog.records]
    assert ("subscriber.retry" in events) == (attempts > 1)
    assert [record.levelname for record in caplog.records].count("ERROR") == gives_up


async def test_retry_holds_back_only_its_own_key(api):
    calls = []
    other_key_ran = threading.Event()

    def handle(message):
        if message.payload == b"2":
            other_key_ran.set()
        elif message.attempt == 2:
            assert other_key_ran.wait(WAIT_S)
        failing(calls, 1)(message)

    await api.subscriber(
        handle, retries=1, concurrency=2, key=lambda each: str(int(each.payload) % 2)
    )
    await api.publish(1, 3, 2)
    await until(lambda: len(calls) == 4)
    assert [call for call in calls if call != (2, 1)] == [(1, 1), (1, 2), (3, 1)]


async def test_message_stays_unacknowledged_after_its_last_retry(api, define):
    calls = []
    await api.subscriber(define(failing(calls, 9)), retries=1, ack="manual", name="billing")
    await api.publish(1, 2)
    await until(lambda: (2, 1) in calls)
    assert api.unacknowledged() == 2


async def test_subscriber_can_acknowledge_without_waiting(api, define):
    def handle(message):
        message.ack_nowait()
        api.seen.append(int(message.payload))

    await api.subscriber(define(handle), ack="manual", name="billing")
    await api.publish(1, 2, 3)
    await until(lambda: api.seen == [1, 2, 3] and not api.unacknowledged())


async def test_reader_can_acknowledge_without_waiting(api):
    subscription = await api.subscribe(ack="manual", name="billing")
    await api.publish(1, 2, 3)
    _, *messages = [await api.next(subscription) for _ in range(3)]
    for message in messages:
        await api.call(message.ack_nowait)
    await until(lambda: api.unacknowledged() == 1)


async def test_ack_nowait_requires_manual_acks(api):
    subscription = await api.subscribe()
    await api.publish(1)
    with pytest.raises(LocalProtocolError, match="cannot be acknowledged"):
        (await api.next(subscription)).ack_nowait()


# --- dead letters ---------------------------------------------------------------------------------


@pytest.mark.parametrize("max_retries", [0, 2])
async def test_dead_letter_describes_the_failure(api, define, max_retries):
    letters = api.node.subscribe("failed", own=True)
    await api.subscriber(define(failing([], 9)), retries=max_retries, dead_letter="failed")
    receipt = await api.publish(1, headers={"own": "kept"})
    letter = await read(letters)
    assert letter.payload == b"1"
    assert letter.headers == {
        "own": "kept",
        "dead-letter.topic": TOPIC,
        "dead-letter.origin": api.node.id,
        "dead-letter.id": str(receipt.id),
        "dead-letter.error": "KeyError",
        "dead-letter.attempts": str(max_retries + 1),
    }


async def test_successful_retry_sends_no_dead_letter(api, define):
    calls = []
    letters = api.node.subscribe("failed", own=True)
    await api.subscriber(define(failing(calls, 1)), retries=1, dead_letter="failed")
    await api.publish(1, "x")  # "x" always fails, and so marks the end
    assert (await read(letters)).payload == b"x"
    assert calls == [(1, 1), (1, 2)]


async def test_dead_letter_acknowledges_its_message(api, define):
    letters = api.node.subscribe("failed", own=True)
    await api.subscriber(define(failing([], 9)), dead_letter="failed", ack="manual", name="billing")
    await api.publish(1)
    await read(letters)
    await until(lambda: not api.unacknowledged())


async def test_invalid_payload_is_dead_lettered_without_retries(api):
    letters = api.node.subscribe("failed", own=True)

    @typed
    def handle(number: int):
        api.seen.append(number)

    await api.subscriber(handle, retries=2, dead_letter="failed")
    await api.publish("{", 2)
    headers = (await read(letters)).headers
    assert (headers["dead-letter.error"], headers["dead-letter.attempts"]) == (
        "InvalidPayload",
        "1",
    )
    await until(lambda: api.seen == [2])


async def test_dead_letter_is_never_dead_lettered_again(api, define):
    letters = api.node.subscribe("failed", own=True)
    await api.subscriber(define(failing([], 9)), dead_letter="failed")
    await api.publish(1, headers={"dead-letter.topic": "invoices"})
    await api.publish("x")
    assert (await read(letters)).payload == b"x"


@pytest.mark.parametrize(
    "options", [{}, {"concurrency": 2}, {"ack": "manual", "name": "jobs"}], ids="".join
)
async def test_only_other_subscribers_get_a_dead_letter(api, caplog, options):
    topics = []

    def fail(message):
        topics.append(message.topic)
        raise KeyError

    def other(message):
        api.seen.append(message.topic)

    await api.subscriber(fail, "*", dead_letter="failed", **options)
    await api.subscriber(other, "*", dead_letter="failed")
    await api.publish(1)
    (record,) = await logged(caplog, "subscriber.dead_letter")
    assert "fail" in record.getMessage().partition("skipped its own dead letter")[0]
    await until(lambda: api.seen == [TOPIC, "failed"])
    if "ack" in options:
        await until(lambda: not api.unacknowledged())
    await api.node.broadcast(b"2", "failed", headers={"dead-letter.topic": "invoices"})
    await until(lambda: len(topics) == 2)
    assert topics == [TOPIC, "failed"]


# --- final failures -------------------------------------------------------------------------------


def decline(message):
    raise GiveUp("declined")


@pytest.mark.parametrize(("cause", "error"), [(None, "GiveUp"), (KeyError(), "KeyError")])
async def test_give_up_dead_letters_and_acknowledges_at_once(api, define, cause, error):
    letters = api.node.subscribe("failed", own=True)

    def handle(message):
        raise GiveUp("declined") from cause

    await api.subscriber(define(handle), retries=5, dead_letter="failed", ack="manual", name="jobs")
    await api.publish(1)
    headers = (await read(letters)).headers
    assert (headers["dead-letter.error"], headers["dead-letter.attempts"]) == (error, "1")
    await until(lambda: not api.unacknowledged())


async def test_typed_subscriber_can_give_up_in_a_retry(api, caplog):
    @typed
    def handle(number: int, message):
        api.seen.append(message.attempt)
        raise KeyError(number) if message.attempt == 1 else GiveUp("declined")

    await api.subscriber(handle, retries=5, ack="manual", name="jobs")
    await api.publish(1)
    (record,) = await logged(caplog, "subscriber.error")
    assert (record.levelname, record.exc_info, api.seen) == ("WARNING", None, [1, 2])
    assert "declined" in record.getMessage()
    await until(lambda: not api.unacknowledged())


async def test_text_of_give_up_is_escaped_in_the_log(api, caplog):
    def handle(message):
        raise GiveUp("café\nforged\x1b[2J")

    await api.subscriber(handle)
    await api.publish(1)
    (record,) = await logged(caplog, "subscriber.error")
    assert r"café\nforged\x1b[2J" in record.getMessage()


@typed
def wants_a_list(numbers: list[int]):
    pass


@pytest.mark.parametrize(
    ("function", "options", "outcome", "text"),
    [
        (failing([], 9), {}, "dropped", "is dropped"),
        (
            failing([], 9),
            {"ack": "manual", "name": "jobs"},
            "unacknowledged",
            "stays unacknowledged",
        ),
        (failing([], 9), {"dead_letter": "failed"}, "dead_lettered", "was dead-lettered"),
        (decline, {"ack": "manual", "name": "jobs"}, "dropped", "is dropped"),
        (decline, {"dead_letter": "failed"}, "dead_lettered", "was dead-lettered"),
        (wants_a_list, {}, "dropped", "is dropped"),
        (wants_a_list, {"dead_letter": "failed"}, "dead_lettered", "was dead-lettered"),
    ],
)
async def test_final_failure_is_logged_with_its_message_and_outcome(
    api, caplog, function, options, outcome, text
):
    await api.subscriber(function, **options)
    receipt = await api.publish(1)
    event = "payload.invalid" if function is wants_a_list else "subscriber.error"
    (record,) = await logged(caplog, event)
    assert (record.message_id, record.origin) == (str(receipt.id), api.node.id)
    assert record.outcome == outcome
    assert record.getMessage().endswith(f"message {receipt.id} {text}")


async def test_failure_after_the_acknowledgment_is_logged_as_a_drop(api, define, caplog):
    def handle(message):
        message.ack()
        raise KeyError

    await api.subscriber(define(handle), ack="manual", name="jobs")
    await api.publish(1)
    (record,) = await logged(caplog, "subscriber.error")
    assert record.outcome == "dropped"
    await until(lambda: api.unacknowledged() == 0)


async def test_forbidden_dead_letter_topic_is_reported_before_any_failure(api, caplog):
    deny = '[[deny]]\nidentities = ["/node/*"]\nmay = ["publish"]\ntopics = ["failed"]\n'
    policy = Policy.from_toml(ALLOW_ALL + deny, "policy.toml", api.node.id)
    inside.driver(api.node).set_policy(policy)
    await api.subscriber(failing([], 0), dead_letter="allowed")
    await api.subscriber(failing([], 0), dead_letter="failed")
    (record,) = await logged(caplog, "subscriber.dead_letter")
    assert "to publish to topic 'failed'" in record.getMessage()


@pytest.mark.parametrize(("others", "attempts"), [([], "1"), ([KeyError()], "2")])
async def test_exception_group_is_final_if_it_holds_only_give_ups(api, define, others, attempts):
    letters = api.node.subscribe("failed", own=True)

    def handle(message):
        raise ExceptionGroup("outer", [ExceptionGroup("inner", [GiveUp("declined")]), *others])

    await api.subscriber(define(handle), retries=1, dead_letter="failed")
    await api.publish(1)
    assert (await read(letters)).headers["dead-letter.attempts"] == attempts
