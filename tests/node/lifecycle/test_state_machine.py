"""Hypothesis mixes lifecycle calls with running handlers and subscribers, in virtual time."""

import asyncio
import collections
import functools
import itertools
import queue
import threading
import time
from concurrent.futures import Future

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from plumtree_quic import LinkError, MemberState, MemoryStore, NodeClosed, PlumtreeError
from plumtree_quic.testing import cluster, run_in_virtual_time
from tests.rigs.lifecycle import TIMEOUT_S, state_of

CALLS = st.sampled_from([("drain",), ("leave",), ("shutdown",), ("leave", "shutdown")])
SECONDS = st.sampled_from([0.0, 0.01, 0.3])
# The maximum work per run of the node. It fits into step 2 of the shutdown.
WORK_S = 4.0


def on_loop(method):
    """Run an `async def` method on the machine's event loop, which is paused between steps."""

    @functools.wraps(method)
    def step(self, **arguments):
        result = Future()
        self.steps.put((method(self, **arguments), result))
        result.result()

    return step


class Run:
    """One run of the node under test, and its history."""

    def __init__(self, node, number):
        self.node = node
        self.stop_topic = f"stop.{number}"
        self.work_s = 0.0
        self.stop_calls = []
        self.callers = []
        self.is_drained = False
        self.requests = {}
        self.published = set()
        self.failures = []

    @property
    def is_closed(self):
        return self.node.readiness() == ("the node is closed",)

    @property
    def is_graceful(self):
        """Whether `leave` came first, and no `drain` has rejected broadcasts early."""
        return self.stop_calls[:1] == ["leave"] and "drain" not in self.stop_calls


class NodeRuntime(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.steps, self.numbers = queue.SimpleQueue(), itertools.count()
        self.store, self.received = MemoryStore(), set()
        self.orders, self.billed, self.handled = set(), collections.Counter(), collections.Counter()
        self.violations = []
        self.thread = threading.Thread(target=lambda: run_in_virtual_time(self.serve()))
        self.thread.start()
        self.begin()

    async def serve(self):
        async with cluster(1) as self.net:
            (self.office,) = self.net
            self.office.handler("echo", lambda request: request.payload)
            self.office.subscriber("done", lambda message: self.received.add(message.payload))
            self.net.delay(0.005)
            while (step := self.steps.get()) is not None:
                work, result = step
                try:
                    result.set_result(await work)
                except BaseException as error:
                    result.set_exception(error)

    def teardown(self):
        try:
            self.finish()
        finally:
            self.steps.put(None)
            self.thread.join()

    # --- the application --------------------------------------------------------------------

    async def start(self):
        self.run = run = Run(self.net.node("shop", store=self.store), next(self.numbers))

        async def work(payload):
            if run.is_closed:
                self.violations.append("a function was called after the close")
            await asyncio.sleep(float(payload.split()[1]))
            try:
                await run.node.request(self.office.id, b"", handler="echo")
                await run.node.broadcast(payload, "done")
                run.published.add(payload)
            except PlumtreeError as error:
                run.failures.append(error)

        async def bill(message):
            await work(message.payload)
            self.billed[message.payload] += 1
            await message.ack()

        async def handle(request):
            self.handled[request.payload] += 1
            await work(request.payload)
            return b"done"

        async def stop(given):
            await self.call(run, given.payload.decode().split())
            return b""

        run.node.subscriber("orders", bill, ack="manual", name="jobs")
        run.node.handler("work", handle, concurrency=2)
        run.node.subscriber(run.stop_topic, stop)
        run.node.handler("stop", stop)
        await run.node.start()
        await self.net.converged(60)

    async def call(self, run, names):
        started_at = time.monotonic()
        try:
            for name in names:
                run.stop_calls.append(name)
                await getattr(run.node, name)()
                run.is_drained = True
                if name == "shutdown" and not run.is_closed:
                    self.violations.append("shutdown returned early")
        finally:
            if time.monotonic() - started_at > TIMEOUT_S:
                self.violations.append(f"{names} exceeded shutdown_timeout")

    def payload(self, seconds):
        self.run.work_s += seconds + 0.03
        return b"%d %f" % (next(self.numbers), seconds)

    def ask(self, payload, handler):
        async def ask():
            try:
                return await self.office.request(self.run.node.id, payload, 30, handler=handler)
            except PlumtreeError as error:
                return error

        return asyncio.create_task(ask())

    # --- rules ------------------------------------------------------------------------------

    @on_loop
    async def begin(self):
        await self.start()

    @precondition(lambda self: self.run.work_s < WORK_S and not self.run.is_closed)
    @rule(count=st.integers(1, 4), seconds=SECONDS)
    @on_loop
    async def order(self, count, seconds):
        payloads = [self.payload(seconds) for _ in range(count)]
        await self.office.broadcast_many(payloads, "orders")
        self.orders.update(payloads)

    @precondition(lambda self: self.run.work_s < WORK_S)
    @rule(count=st.integers(1, 4), seconds=SECONDS)
    @on_loop
    async def request(self, count, seconds):
        for payload in [self.payload(seconds) for _ in range(count)]:
            self.run.requests[payload] = self.ask(payload, "work")

    @rule(names=CALLS, caller=st.sampled_from(["task", "subscriber", "handler"]))
    @on_loop
    async def stop(self, names, caller):
        run, payload = self.run, " ".join(names).encode()
        if caller == "subscriber":
            await self.office.broadcast(payload, run.stop_topic)
        elif caller == "handler":
            run.callers.append(self.ask(payload, "stop"))
        else:
            run.callers.append(asyncio.create_task(self.call(run, names)))

    @rule(times=st.integers(1, 5))
    @on_loop
    async def cancel_the_callers(self, times):
        for _ in range(times):
            await asyncio.sleep(0.003)
            for task in self.run.callers:
                task.cancel()

    @rule(seconds=st.sampled_from([0.001, 0.008, 0.05, 0.5]))
    @on_loop
    async def wait(self, seconds):
        await asyncio.sleep(seconds)

    @precondition(lambda self: self.run.stop_calls)
    @rule()
    @on_loop
    async def restart(self):
        await self.close()
        await self.start()

    # --- invariants -------------------------------------------------------------------------------

    @invariant()
    @on_loop
    async def the_contract_holds(self):
        assert not self.violations
        assert set(self.handled.values()) <= {1}
        assert set(self.billed.values()) <= {1}
        if self.run.is_drained:
            with pytest.raises(NodeClosed):
                await self.run.node.broadcast(b"")

    async def close(self):
        run = self.run
        await self.call(run, ("leave", "shutdown"))
        await asyncio.sleep(1)
        await asyncio.gather(*run.callers, return_exceptions=True)
        for payload, pending in run.requests.items():
            outcome = await pending
            if payload not in self.handled:
                assert isinstance(outcome, LinkError)
            elif run.is_graceful:
                assert outcome == b"done"
            else:
                assert not isinstance(outcome, LinkError)
        if run.is_graceful:
            assert not run.failures
            assert run.published <= self.received
            assert state_of(run.node, self.office) is MemberState.LEFT
        assert not [task for task in asyncio.all_tasks() if "NodeRuntime.start" in task.get_name()]

    @on_loop
    async def finish(self):
        await self.close()
        await self.start()
        await asyncio.sleep(2 * WORK_S)
        assert self.billed == dict.fromkeys(self.orders, 1)
        assert not self.violations


@pytest.mark.slow
def test_lifecycle_contract_holds_for_any_order_of_calls():
    options = settings(max_examples=40, stateful_step_count=15, derandomize=True)
    run_state_machine_as_test(NodeRuntime, settings=options)
