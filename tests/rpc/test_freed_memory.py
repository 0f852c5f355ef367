"""A request that fails frees its objects at once, on both sides, without the garbage collector."""

import asyncio
import contextlib
import gc
import logging
import sys
import weakref

import pytest

from plumtree_quic import PlumtreeError
from plumtree_quic.testing import cluster, run_in_virtual_time


class Image:
    pass


@pytest.fixture
def images():
    gc.disable()
    logging.disable(logging.ERROR)  # pytest keeps log records, and with them their tracebacks
    yield weakref.WeakSet()
    logging.disable(logging.NOTSET)
    gc.enable()


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("ending", ["raises", "invalid reply", "timeout", "canceled"])
def test_handler_frees_its_objects(images, is_async, ending):
    def load():
        image = Image()
        images.add(image)
        return image

    def resize(request):
        image = load()
        if ending == "invalid reply":
            return image
        raise ConnectionError("the database is down")

    async def resize_async(request):
        await asyncio.sleep(0)
        return resize(request)

    async def hang(request):
        image = load()  # noqa: F841
        await asyncio.Event().wait()

    function = resize_async if is_async else resize
    if ending in ("timeout", "canceled"):
        function = hang if is_async else lambda request: hang(request)

    async def main():
        async with cluster(2) as net:
            net[1].handler("resize", function)
            await net.converged()
            with pytest.raises((PlumtreeError, TimeoutError)):
                async with asyncio.timeout(1 if ending == "canceled" else None):
                    await net[0].request_any(b"", handler="resize", timeout=2)
            await asyncio.sleep(1)
            assert net[1].stats()["handler_errors"] + net[1].stats()["requests_abandoned"] == 1
            assert not images

    run_in_virtual_time(main())


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["raises", "timeout", "shed", "moved", "crash", "no handler"])
@pytest.mark.parametrize("method", ["request", "request_any", "request_all"])
def test_caller_frees_its_payload(images, method, ending):
    async def resize(request):
        if ending == "raises":
            raise ConnectionError("the database is down")
        await asyncio.sleep(5 if ending == "moved" else 3_000)
        return b""

    async def ask(net, payload):
        options = {"handler": "other" if ending == "no handler" else "resize", "timeout": 60}
        with contextlib.suppress(PlumtreeError):
            if method == "request":
                await net[0].request(net[1].id, payload, **options)
            elif method == "request_any":
                await net[0].request_any(payload, **options)
            else:
                async for _ in net[0].request_all(payload, among=[net[1].id], **options):
                    pass

    async def main():
        async with cluster(4) as net:
            for server in net[1:]:
                server.handler("resize", resize, concurrency=1)
            await net.converged()
            payload = bytes(1_000)
            references = sys.getrefcount(payload)
            count = {"shed": 6, "moved": 9}.get(ending, 1)
            calls = asyncio.gather(*(ask(net, payload) for _ in range(count)))
            await asyncio.sleep(0.1)
            if ending == "crash":
                for server in net[1:]:
                    net.crash(server)
            await calls
            await asyncio.sleep(0.1)
            assert sys.getrefcount(payload) == references

    run_in_virtual_time(main())
