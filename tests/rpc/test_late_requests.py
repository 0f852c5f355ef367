"""A queued request that cannot finish is passed over, then shed. Real nodes, in virtual time."""

import asyncio
import contextlib
from collections import Counter
from random import Random
from unittest import mock

import pytest

from plumtree_quic import PlumtreeError
from plumtree_quic.rpc.load_balancer import Balancer
from plumtree_quic.rpc.scheduler import Scheduler
from plumtree_quic.testing import cluster, run_in_virtual_time


class Service:
    """A caller, and members whose handler takes as many seconds as the request says."""

    def __init__(self, net, concurrency):
        self.caller, *self.servers = net
        self.started = 0
        for server in self.servers:
            server.handler("work", self.work, concurrency=concurrency)

    async def work(self, request):
        self.started += 1
        return await asyncio.sleep(float(request.payload), b"")

    async def ask(self, seconds, *, after_s=0.0, timeout=10, server=None, among=None):
        await asyncio.sleep(after_s)
        payload = str(seconds).encode()
        try:
            if server is None:
                await self.caller.request_any(payload, handler="work", timeout=timeout, among=among)
            else:
                await self.caller.request(server.id, payload, timeout, handler="work")
        except PlumtreeError as error:
            return type(error).__name__
        return "answered"

    async def warm_up(self, *durations_s):
        for server in self.servers:
            for seconds in durations_s:
                await self.ask(seconds, server=server)

    async def ask_behind(self, first_s, second_s):
        """Return the outcome of a request that is queued behind another."""
        second = self.ask(second_s, after_s=0.1)
        return (await asyncio.gather(self.ask(first_s), second))[1]


def run(test, *, servers=1, concurrency=1):
    async def main():
        async with cluster(1 + servers) as net:
            service = Service(net, concurrency)
            await net.converged()
            return await test(service)

    return run_in_virtual_time(main(), seed=1)


def first_choice(member):
    """Return a replacement for the balancer's choice, which takes `member` whenever it can."""
    return lambda balancer, members, handler, now: balancer.load_of(
        member if member in members else members[0], handler
    )


def test_request_that_cannot_finish_never_runs_and_is_counted():
    async def test(service):
        await service.warm_up(6, 6)
        assert await service.ask_behind(6, 6) == "QueueTimeout"
        assert service.started == 3
        stats = service.servers[0].stats()
        assert (stats["requests_refused"], stats["requests_abandoned"]) == (1, 0)

    run(test)


@pytest.mark.parametrize(
    ("history", "timeout"),
    [((6,), 10), ((0.1, 6, 6, 6), 10), ((6, 6, 6), 5.5)],
    ids=["two known calls", "one quick call", "timeout below the quickest call"],
)
def test_request_starts_unless_the_evidence_is_clear(history, timeout):
    async def test(service):
        await service.warm_up(*history)
        blocker = service.ask(6)
        queued = service.ask(0.1, after_s=1, timeout=timeout)
        assert await asyncio.gather(blocker, queued) == ["answered", "answered"]

    run(test)


def test_shed_request_does_not_start_on_a_new_replica():
    async def main():
        async with cluster(3) as (caller, server, newcomer):
            service = Service((caller, server), concurrency=1)
            for _ in range(3):
                await service.ask(6)
            outcome = asyncio.create_task(service.ask_behind(6, 6))
            await asyncio.sleep(4.5)
            newcomer.handler("work", service.work)
            assert await outcome == "QueueTimeout"
            assert service.started == 4

    run_in_virtual_time(main(), seed=1)


def test_failed_and_canceled_calls_do_not_count_as_quick():
    async def test(service):
        await service.warm_up(6, 6, 6)
        assert await service.ask("not a number") == "RemoteError"
        assert await service.ask(6, timeout=1) == "TimedOut"
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(service.ask(6), 1)
        assert await service.ask_behind(6, 6) == "QueueTimeout"

    run(test)


def test_calls_that_timed_out_do_not_count_as_slow():
    async def test(service):
        for _ in range(3):
            assert await service.ask(60, timeout=7) == "TimedOut"
        assert await service.ask_behind(6, 0.1) == "answered"

    run(test)


@pytest.mark.slow
def test_quick_calls_are_forgotten():
    async def test(service):
        await service.warm_up(0.1, *[6] * 32)
        assert await service.ask_behind(6, 6) == "QueueTimeout"

    run(test)


def test_stall_of_every_slot_does_not_shed_the_queue_of_a_quick_handler():
    async def test(service):
        await service.warm_up(0.01)
        stalled = [service.ask(7) for _ in range(50)]
        queued = [service.ask(0.01, after_s=0.1) for _ in range(50)]
        assert set(await asyncio.gather(*stalled, *queued)) == {"answered"}

    run(test, concurrency=50)


@pytest.mark.parametrize("cold_s", [(6,), (6, 6), (5.8, 6, 6.2)], ids=str)
@pytest.mark.parametrize("warm_s", [0.01, 0.5])
def test_handlers_that_start_cold_answer_their_queues(cold_s, warm_s):
    async def test(service):
        members = zip(service.servers, cold_s, strict=True)
        first = [service.ask(seconds, server=each) for each, seconds in members for _ in range(8)]
        queued = [service.ask(warm_s, after_s=0.1) for _ in range(30)]
        assert set(await asyncio.gather(*first, *queued)) == {"answered"}

    run(test, servers=len(cold_s), concurrency=8)


def test_request_that_was_passed_over_starts_after_a_later_quick_call():
    async def test(service):
        await service.warm_up(6, 6, 6)
        outcomes = await asyncio.gather(service.ask_behind(6, 0.1), service.ask(0.1, after_s=7))
        assert outcomes == ["answered", "answered"]

    run(test)


@pytest.mark.slow
def test_request_that_was_passed_over_does_not_make_an_idle_handler_saturated():
    async def test(service):
        for _ in range(2):
            await service.ask(100, timeout=180)
        outcomes = asyncio.gather(*(service.ask(100, timeout=180) for _ in range(2)))
        (server,) = service.servers
        await asyncio.sleep(99)
        assert "concurrency" in server.health().reasons[0]
        await asyncio.sleep(35)
        assert (server.stats()["handlers_waiting"], server.health().reasons) == (1, ())
        assert await outcomes == ["answered", "QueueTimeout"]

    run(test)


def test_caller_of_a_late_request_has_time_for_a_fallback():
    async def test(service):
        await service.warm_up(6, 6, 6)
        async with asyncio.timeout(8.5):
            assert await service.ask_behind(6, 6) == "QueueTimeout"

    run(test)


def test_request_that_is_no_longer_late_waits_for_its_whole_timeout():
    async def test(service):
        first = [service.ask(6) for _ in range(3)]
        queued = [service.ask(0.5, after_s=0.1) for _ in range(18)]
        assert set(await asyncio.gather(*first, *queued)) == {"answered"}

    run(test, concurrency=3)


def test_late_requests_are_not_scanned_again_after_every_call():
    async def test(service):
        await asyncio.gather(*(service.ask(6) for _ in range(100)))

    check = Scheduler._is_too_late
    with mock.patch.object(Scheduler, "_is_too_late", autospec=True, side_effect=check) as spy:
        run(test, concurrency=50)
    assert spy.call_count <= 3 * 50


def test_late_requests_make_room_in_a_full_queue(monkeypatch):
    monkeypatch.setattr("plumtree_quic.rpc.handlers.MAX_WAITING", 2)

    async def test(service):
        await service.warm_up(6, 6, 6)
        (server,) = service.servers
        burst = [service.ask(6, server=server) for _ in range(3)]
        patient = [service.ask(6, after_s=7, timeout=30, server=server) for _ in range(3)]
        assert Counter(await asyncio.gather(*burst, *patient)) == {"answered": 4, "QueueTimeout": 2}

    run(test)


def test_slot_goes_to_a_request_that_can_finish():
    async def test(service):
        await service.warm_up(6, 6, 6)
        late = service.ask(6, after_s=0.1)
        patient = service.ask(6, after_s=0.2, timeout=13)
        outcomes = await asyncio.gather(service.ask(6), late, patient)
        assert outcomes == ["answered", "QueueTimeout", "answered"]

    run(test)


@pytest.mark.parametrize(
    ("other_s", "outcome"), [(6, "QueueTimeout"), (0.1, "answered")], ids=["as slow", "faster"]
)
def test_late_request_moves_only_to_a_faster_member(other_s, outcome, monkeypatch):
    async def test(service):
        slow, other = service.servers
        for server, seconds in [(slow, 6)] * 3 + [(other, other_s)] * 3:
            await service.ask(seconds, among=[server.id])
        monkeypatch.setattr(Balancer, "_better_of_two", first_choice(slow.id))
        blockers = [service.ask(20, timeout=60, server=slow), service.ask(5, server=other)]
        outcomes = await asyncio.gather(*blockers, service.ask(other_s, after_s=0.1))
        assert outcomes == ["answered", "answered", outcome]
        assert slow.stats()["requests_refused"] == 1

    run(test, servers=2)


@pytest.mark.parametrize("after_s", [5, 7], ids=["busy", "idle"])
def test_draining_member_sheds_a_late_request_and_stops(after_s):
    async def test(service):
        await service.warm_up(6, 6, 6)
        queued = asyncio.create_task(service.ask_behind(6, 6))
        await asyncio.sleep(after_s)
        await service.servers[0].leave()
        assert await queued == "QueueTimeout"
        assert service.started == 4

    run(test)


@pytest.mark.slow
def test_under_5_percent_start_and_time_out_with_calls_of_8_s_at_1_5_times_capacity():
    async def test(service):
        rng = Random(1)
        calls = []
        for _ in range(300):
            calls.append(asyncio.create_task(service.ask(8)))
            await asyncio.sleep(rng.expovariate(1.5 * 4 / 8))
        outcomes = Counter(await asyncio.gather(*calls))
        assert service.started - outcomes["answered"] < 0.05 * service.started
        assert outcomes["answered"] >= 0.7 * len(calls) / 1.5

    run(test, servers=2, concurrency=2)
