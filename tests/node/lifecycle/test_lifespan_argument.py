"""`Node.run(lifespan=...)` keeps a service's resources open for as long as calls can use them."""

import asyncio
import contextlib
import contextvars
import gc
import signal
import time

import anyio
import pytest

from plumtree_quic import ConfigError, PlumtreeConfig
from plumtree_quic.node import run
from plumtree_quic.node.node import runtime_of
from plumtree_quic.testing import cluster
from tests.rigs.durable import logged
from tests.rigs.nodes import node
from tests.rigs.private import virtual

TIMEOUT_S = PlumtreeConfig().shutdown_timeout


@pytest.fixture(autouse=True)
def _no_freeze(monkeypatch):
    monkeypatch.setattr(gc, "freeze", lambda: None)


class Pool:
    """A resource that records what happens to it."""

    def __init__(self, closing_s=0.0):
        self.closing_s = closing_s
        self.history = []

    @contextlib.asynccontextmanager
    async def open(self):
        self.history.append("opened")
        try:
            yield
        except Exception as error:
            self.history.append(error)
            raise
        finally:
            await asyncio.sleep(self.closing_s)
            self.history.append("closed")


def serve(service, main, lifespan):
    """`Node.run` on the running loop, which returns the error instead of raising it."""
    return run._run(service, runtime_of(service), main, lifespan)


def test_sigterm_closes_the_pool_after_the_backlog(pki):
    service = node(pki)
    pool = Pool()

    @service.subscriber("events", own=True)
    async def write(message):
        await asyncio.sleep(0.005)
        pool.history.append(message.payload)

    async def main():
        await service.broadcast_many([b"event"] * 20, "events")
        signal.raise_signal(signal.SIGTERM)
        await asyncio.Event().wait()

    service.run(main, lifespan=pool.open)
    assert pool.history == ["opened", *[b"event"] * 20, "closed"]


def test_handlers_see_the_lifespans_context_and_its_task_group_closes(pki):
    service = node(pki)
    variable = contextvars.ContextVar("pool")
    replies = []

    @contextlib.asynccontextmanager
    async def lifespan():
        assert service.readiness() == ("the node is not started",)
        variable.set(b"pool")
        async with anyio.create_task_group():  # must exit in the task that entered it
            yield

    async def main():
        replies.append(await service.request(service.id, b"", handler="which"))

    service.handler("which", lambda _: variable.get())
    service.run(main, lifespan=lifespan)
    assert replies == [b"pool"]


@pytest.mark.parametrize("error", [ValueError("main failed"), SystemExit(3)])
def test_error_of_main_passes_through_the_lifespan(pki, error):
    seen = []

    @contextlib.asynccontextmanager
    async def lifespan():
        try:
            yield
        except BaseException as raised:
            seen.append(raised)
            raise

    async def main():
        raise error

    with pytest.raises(type(error)) as raised:
        node(pki).run(main, lifespan=lifespan)
    assert seen == [raised.value] == [error]


def test_node_does_not_start_if_the_lifespan_fails(pki):
    service = node(pki)

    @contextlib.asynccontextmanager
    async def lifespan():
        raise ConnectionRefusedError
        yield

    with pytest.raises(ConnectionRefusedError):
        service.run(lifespan=lifespan)
    assert service.readiness() == ("the node is not started",)


def test_sigterm_interrupts_a_lifespan_that_waits_for_its_database(pki):
    service = node(pki)
    first = Pool()

    @contextlib.asynccontextmanager
    async def lifespan():
        async with first.open():
            signal.raise_signal(signal.SIGTERM)
            await asyncio.Event().wait()
            yield

    service.run(lifespan=lifespan)
    assert first.history == ["opened", "closed"]
    assert service.readiness() == ("the node is not started",)


@virtual
async def test_pool_has_time_to_close_although_a_call_ignores_its_cancellation(caplog):
    pool = Pool(closing_s=0.09 * TIMEOUT_S)
    async with cluster(0, config=PlumtreeConfig()) as net:
        service = net.node("audit")

        @service.subscriber("events", own=True)
        async def hang(_):
            while "closed" not in pool.history:
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.sleep(1)

        started_at = time.monotonic()
        assert await serve(service, lambda: service.broadcast(b"", "events"), pool.open) is None
        assert pool.history == ["opened", "closed"]
        assert 0.9 * TIMEOUT_S < time.monotonic() - started_at < TIMEOUT_S
        assert not logged(caplog, "main.unfinished")


@virtual
async def test_exits_that_hang_are_canceled_without_hiding_the_error_of_main(caplog):
    first = Pool(closing_s=3_600)
    second = Pool(closing_s=3_600)
    error = ValueError()

    @contextlib.asynccontextmanager
    async def lifespan():
        async with first.open(), second.open():
            yield

    async def main():
        raise error

    async with cluster(0, config=PlumtreeConfig()) as net:
        started_at = time.monotonic()
        assert await serve(net.node("audit"), main, lifespan) is error
        assert time.monotonic() - started_at == pytest.approx(TIMEOUT_S, abs=0.1)
    assert second.history == ["opened", error]
    assert logged(caplog, "main.unfinished") == [
        "the lifespan had not exited within shutdown_timeout, and was canceled"
    ]


def test_second_node_can_be_the_resource(pki):
    service = node(pki, "a")
    bulk = node(pki, "b")
    receipts = []

    @service.subscriber("recordings", own=True)
    async def record(_):
        await asyncio.sleep(0.05)
        receipts.append(await bulk.broadcast(b"frame"))

    service.run(lambda: service.broadcast(b"", "recordings"), lifespan=lambda: bulk.lifespan(None))
    assert len(receipts) == 1
    assert bulk.readiness() == ("the node is closed",)


async def undecorated():
    yield


async def coroutine():
    pass


@pytest.mark.parametrize(
    ("lifespan", "advice"),
    [
        (undecorated, "decorate it with @contextlib.asynccontextmanager"),
        (coroutine, "decorate it with @contextlib.asynccontextmanager"),
        (Pool().open(), "pass the function that returns it"),
        (lambda app: None, "must take no arguments"),
        ("pool", "must be a function"),
    ],
)
def test_wrong_lifespan_is_rejected(pki, lifespan, advice):
    with pytest.raises(ConfigError, match=advice):
        node(pki).run(lifespan=lifespan)
