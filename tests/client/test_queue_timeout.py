"""A request that runs out of time in a queue raises the same error in all four APIs."""

import asyncio

import pytest

from plumtree_quic import AsyncClient, Client, HandlerBusy, QueueTimeout, TimedOut
from plumtree_quic.rpc import handlers
from tests.rigs.clients import serving_a_stuck_handler
from tests.rigs.waiting import WAIT_S


async def async_errors(api, target):
    options = {"handler": "work", "timeout": WAIT_S}
    errors = [reply.error async for reply in api.request_all(b"", among=[target], **options)]
    with pytest.raises(HandlerBusy) as caught:
        await api.request(target, b"", **options)
    return [*errors, caught.value]


def blocking_errors(api, target):
    options = {"handler": "work", "timeout": WAIT_S}
    errors = [reply.error for reply in api.request_all(b"", among=[target], **options)]
    with pytest.raises(HandlerBusy) as caught:
        api.request(target, b"", **options)
    return [*errors, caught.value]


@pytest.mark.parametrize(("queue_size", "expected"), [(1, QueueTimeout), (0, HandlerBusy)])
async def test_only_a_queued_request_times_out(queue_size, expected, pki, tmp_path, monkeypatch):
    def client_errors():
        with Client(tmp_path) as client:
            return blocking_errors(client, node.id)

    monkeypatch.setattr(handlers, "MAX_WAITING", queue_size)
    async with serving_a_stuck_handler(pki, tmp_path) as node, AsyncClient(tmp_path) as client:
        errors = await async_errors(node, node.id)
        errors += await async_errors(client, node.id)
        errors += await asyncio.to_thread(blocking_errors, node.blocking, node.id)
        errors += await asyncio.to_thread(client_errors)
        assert [type(error) for error in errors] == [expected] * 8
        assert {isinstance(error, TimedOut) for error in errors} == {bool(queue_size)}
        assert node._runtime.rpc.requests.stats.snapshot()["work"].failed["busy"] == 8
