"""An overloaded handler sheds requests and keeps answering. Real nodes, in virtual time."""

import asyncio
from collections import Counter

import pytest

from benchmarks.overload import Workload, exponential, measure
from plumtree_quic import HandlerBusy, NodeClosed, PlumtreeConfig, QueueTimeout, TimedOut
from plumtree_quic.rpc import handlers, shedding
from plumtree_quic.testing import cluster, run_in_virtual_time

pytestmark = pytest.mark.slow


def mostly_quick(rng):
    return 0.1 if rng.random() < 0.8 else 4.6


WORKLOADS = {
    "constant": Workload(0.5),
    "callers retry": Workload(1.0, attempts=4),
    "threads": Workload(1.0, exponential, is_cancelable=False),
    "cache misses": Workload(1.0, mostly_quick, is_cancelable=False),
    "most of the timeout": Workload(6.0, lambda rng: rng.uniform(0.7, 1.3), is_cancelable=False),
    "callers cancel": Workload(0.5, cancel_after_s=3),
    "one slot": Workload(1.0, servers=1, concurrency=1),
}


@pytest.mark.parametrize("name", WORKLOADS)
def test_handler_answers_at_70_percent_of_its_capacity_under_twice_that_load(name):
    assert run_in_virtual_time(measure(WORKLOADS[name], 2.0, calls=200), seed=1) >= 0.7


def test_handler_keeps_answering_calls_that_take_nearly_all_of_the_timeout():
    # A free slot rarely finds a request that has waited for under a second.
    assert run_in_virtual_time(measure(Workload(9.0), 2.0, calls=200), seed=1) >= 0.35


async def ask_during_a_stall(stall_s, servers, size, concurrency=2):
    """Send 40 requests in 8 s to handlers that take 10 ms after a stall. Return the outcomes."""
    loop = asyncio.get_running_loop()

    async def work(request):
        return await asyncio.sleep(max(0.01, recovers_at - loop.time()), b"")

    async with cluster(1 + servers, config=PlumtreeConfig.lan(max_message_size=100_000)) as net:
        for server in net[1:]:
            server.handler("work", work, concurrency=concurrency)
        await net.converged()
        recovers_at = loop.time() + stall_s
        calls = []
        for _ in range(40):
            calls.append(asyncio.create_task(net[0].request_any(bytes(size), handler="work")))
            await asyncio.sleep(0.2)
        return await asyncio.gather(*calls, return_exceptions=True)


@pytest.mark.parametrize("size", [0, 100_000])
@pytest.mark.parametrize("servers", [1, 2])
@pytest.mark.parametrize("concurrency", [2, 4])
def test_stall_within_the_timeout_fails_no_request(servers, size, concurrency):
    outcomes = run_in_virtual_time(ask_during_a_stall(7, servers, size, concurrency), seed=1)
    assert set(outcomes) == {b""}


@pytest.mark.parametrize("size", [0, 100_000])
def test_longer_stall_fails_only_the_requests_that_run_out_of_time(size):
    outcomes = run_in_virtual_time(ask_during_a_stall(13, 1, size), seed=1)
    assert {type(each) for each in outcomes[:15]} == {TimedOut, QueueTimeout}
    assert set(outcomes[20:]) == {b""}


def test_handler_keeps_answering_while_its_queue_is_full(monkeypatch):
    monkeypatch.setattr(handlers, "MAX_WAITING", 10)
    assert run_in_virtual_time(measure(Workload(2.0), 2.0, calls=60), seed=1) >= 0.7


def test_handler_keeps_answering_large_requests_that_wait_for_memory():
    async def main():
        async with cluster(2, config=PlumtreeConfig.lan(max_message_size=200_000)) as net:
            caller, server = net
            server.handler("work", lambda _: asyncio.sleep(0.5, b""), concurrency=1)
            await net.converged()
            calls = []
            with net.delay(0.1, caller):
                for _ in range(160):
                    call = caller.request_any(bytes(200_000), handler="work")
                    calls.append(asyncio.create_task(call))
                    await asyncio.sleep(0.25)
                outcomes = await asyncio.gather(*calls, return_exceptions=True)
            assert outcomes[60:140].count(b"") >= 0.7 * 40

    run_in_virtual_time(main(), seed=1)


def test_large_requests_that_never_start_are_all_safe_to_retry():
    async def main():
        async with cluster(2, config=PlumtreeConfig.lan(max_message_size=100_000)) as net:
            caller, server = net
            server.handler("work", lambda _: asyncio.sleep(3, b""), concurrency=1)
            await net.converged()
            calls = (caller.request_any(bytes(100_000), handler="work") for _ in range(20))
            outcomes = await asyncio.gather(*calls, return_exceptions=True)
            assert Counter(map(type, outcomes)) == {bytes: 3, TimedOut: 1, QueueTimeout: 16}

    run_in_virtual_time(main(), seed=1)


def with_handler(test, concurrency=1):
    """Run `test(ask, started)`, where `ask(seconds)` makes a call that takes so long."""

    async def main():
        async with cluster(2) as net:
            caller, server = net
            started = []

            @server.handler("work", concurrency=concurrency)
            async def work(request):
                started.append(int(request.headers["number"]))
                await asyncio.sleep(float(request.payload))
                return b""

            async def ask(seconds, *, after_s=0.0, timeout=10, number=0):
                await asyncio.sleep(after_s)
                headers = {"number": str(number)}
                try:
                    await caller.request_any(
                        b"%f" % seconds, handler="work", timeout=timeout, headers=headers
                    )
                except (HandlerBusy, TimedOut) as error:
                    return type(error).__name__
                return "answered"

            await net.converged()
            await test(ask, started)

    run_in_virtual_time(main(), seed=1)


def test_burst_that_fits_in_the_timeout_is_answered_in_order():
    async def test(ask, started):
        await ask(8)  # an outlier
        for _ in range(3):
            await ask(0.1)
        outcomes = await asyncio.gather(*(ask(0.1, number=number) for number in range(95)))
        assert set(outcomes) == {"answered"}
        assert started[4:] == list(range(95))

    with_handler(test)


def test_backlog_that_can_still_finish_is_not_overtaken_by_new_requests():
    async def test(ask, started):
        burst = [ask(0.1) for _ in range(80)]
        stream = [ask(0.1, after_s=0.2 * number) for number in range(100)]
        assert set(await asyncio.gather(*burst, *stream)) == {"answered"}

    with_handler(test)


def test_excess_of_a_burst_is_rejected_without_running():
    async def test(ask, started):
        outcomes = await asyncio.gather(*(ask(3) for _ in range(10)))
        assert Counter(outcomes) == {"answered": 3, "QueueTimeout": 7}
        assert len(started) == 3  # and `request_any` did not send them again

    with_handler(test)


def test_request_behind_a_stuck_call_is_rejected_before_its_deadline():
    async def test(ask, started):
        assert await asyncio.gather(ask(50, timeout=60), ask(0)) == ["answered", "QueueTimeout"]

    with_handler(test)


@pytest.mark.parametrize("concurrency", [1, 2])
def test_free_slot_starts_a_request_however_slow_earlier_calls_were(concurrency):
    async def test(ask, started):
        for _ in range(5):
            await ask(30, timeout=60)
        others = [ask(30, timeout=60) for _ in range(concurrency - 1)]
        assert set(await asyncio.gather(*others, ask(0.1, timeout=0.2))) == {"answered"}

    with_handler(test, concurrency)


@pytest.mark.parametrize(("before_s", "after_s"), [(0.2, 2.0), (60.0, 1.0)])
def test_overloaded_handler_adapts_when_its_speed_changes(before_s, after_s):
    async def test(ask, started):
        durations = [before_s] * 200 + [after_s] * 600
        outcomes = await asyncio.gather(
            *(ask(each, after_s=number / 8) for number, each in enumerate(durations))
        )
        assert outcomes[-400:].count("answered") >= 0.7 * 50 * 2 / after_s

    with_handler(test, concurrency=2)


def test_slow_calls_in_the_past_do_not_shed_a_burst_of_quick_ones():
    async def test(ask, started):
        for _ in range(5):
            await ask(5)
        assert set(await asyncio.gather(*(ask(0.6, timeout=5) for _ in range(6)))) == {"answered"}

    with_handler(test)


def test_nothing_is_shed_once_the_overload_has_ended():
    async def test(ask, started):
        overload = [ask(0.5, after_s=number / 4) for number in range(120)]
        later = [ask(0.5, after_s=30 + number) for number in range(1, 40)]
        outcomes = await asyncio.gather(*overload, *later)
        assert "QueueTimeout" in outcomes[:120]
        assert set(outcomes[120:]) == {"answered"}

    with_handler(test)


def test_request_that_a_slow_member_sheds_fails_over_to_one_that_may_be_faster(monkeypatch):
    monkeypatch.setattr(shedding, "MARGIN_SHARE", 0.5)  # members of 0.5.0 can shed this early

    async def main():
        async with cluster(4) as net:
            caller, other, slow, fast = net

            async def work(request):
                await asyncio.sleep(float(request.payload))
                return b""

            for server in (slow, fast):
                server.handler("work", work, concurrency=1)
            await net.converged()
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(other.request(slow.id, b"6", 60, handler="work"))
                tasks.create_task(other.request(fast.id, b"6", 60, handler="work"))
                await asyncio.sleep(0.1)
                await asyncio.gather(
                    *(caller.request_any(b"0.1", handler="work") for _ in range(6))
                )
                assert slow.stats()["requests_refused"]

    run_in_virtual_time(main(), seed=1)


def test_burst_that_overflows_the_queue_is_answered_at_full_speed(monkeypatch):
    monkeypatch.setattr(handlers, "MAX_WAITING", 10)

    async def test(ask, started):
        assert set(await asyncio.gather(*(ask(0.1) for _ in range(160)))) == {"answered"}

    with_handler(test, concurrency=2)


def test_full_queue_does_not_multiply_the_requests(monkeypatch):
    monkeypatch.setattr(handlers, "MAX_WAITING", 10)

    async def main():
        async with cluster(2) as net:
            caller, server = net
            server.handler("work", lambda _: asyncio.sleep(0.1, b""), concurrency=1)
            await net.converged()
            calls = []
            for _ in range(400):
                calls.append(asyncio.create_task(caller.request_any(b"", handler="work")))
                await asyncio.sleep(0.05)
            outcomes = await asyncio.gather(*calls, return_exceptions=True)
            assert {type(each) for each in outcomes} == {bytes, HandlerBusy}
            # With a backoff for each request, there would be about 15 for each that is in excess.
            assert server.stats()["requests_refused"] < 2.5 * len(calls)

    run_in_virtual_time(main(), seed=1)


def test_requests_that_wait_to_retry_end_when_their_node_stops(monkeypatch):
    monkeypatch.setattr(handlers, "MAX_WAITING", 1)

    async def main():
        async with cluster(2) as net:
            caller, server = net
            server.handler("work", lambda _: asyncio.sleep(60, b""), concurrency=1)
            await net.converged()
            calls = (caller.request_any(b"", handler="work", timeout=600) for _ in range(50))
            outcomes = asyncio.gather(*calls, return_exceptions=True)
            await asyncio.sleep(5)
            await caller.shutdown()
            async with asyncio.timeout(1):
                assert {type(each) for each in (await outcomes)[2:]} == {NodeClosed}

    run_in_virtual_time(main(), seed=1)


def test_waiting_requests_fill_the_slots_once_other_requests_have_left_the_queue(monkeypatch):
    monkeypatch.setattr(handlers, "MAX_WAITING", 4)

    async def main():
        async with cluster(2) as net:
            caller, server = net
            server.handler(
                "work", lambda each: asyncio.sleep(int(each.payload), b""), concurrency=40
            )
            await net.converged()
            direct = (caller.request(server.id, b"1", handler="work") for _ in range(44))
            routed = (caller.request_any(b"5", handler="work") for _ in range(36))
            await asyncio.gather(*direct, *routed)

    run_in_virtual_time(main(), seed=1)


def test_retries_at_a_full_member_do_not_delay_those_at_another(monkeypatch):
    monkeypatch.setattr(handlers, "MAX_WAITING", 2)

    async def main():
        async with cluster(3) as net:
            caller, stuck, quick = net
            stuck.handler("work", lambda _: asyncio.sleep(60, b""), concurrency=1)
            quick.handler("work", lambda _: asyncio.sleep(0.1, b""), concurrency=1)
            await net.converged()

            def ask(server):
                return asyncio.create_task(
                    caller.request_any(b"", handler="work", among=[server.id])
                )

            answered = asyncio.gather(*(ask(quick) for _ in range(50)))
            rejected = []
            while not answered.done():
                rejected.append(ask(stuck))
                await asyncio.sleep(0.03)
            await asyncio.gather(*rejected, return_exceptions=True)
            assert answered.result() == [b""] * 50

    run_in_virtual_time(main(), seed=1)
