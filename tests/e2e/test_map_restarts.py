"""Rolling restarts of a FastAPI service whose routes, handlers and subscribers read a map."""

import asyncio
import multiprocessing
import socket
from collections import Counter

import pytest

from plumtree_quic import Node, PlumtreeConfig, QuicConfig
from plumtree_quic.security.certs import DevCa
from tests.rigs import map_service
from tests.rigs.marks import sweep
from tests.rigs.waiting import WAIT_S

pytestmark = pytest.mark.slow


class Replica:
    """A uvicorn process. Its socket listens first, so that a request waits from the very start."""

    def __init__(self, directory, name, seed):
        self.path = directory / name
        # Imports would otherwise take most of the test's time.
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(["pytest", map_service.__name__])
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self.address = listener.getsockname()
            arguments = (directory, name, seed, listener)
            self.process = context.Process(target=map_service.serve, args=arguments)
            self.process.start()

    async def check_route(self):
        reader, writer = await asyncio.open_connection(*self.address)
        try:
            writer.write(b"GET / HTTP/1.0\r\n\r\n")
            assert (await asyncio.wait_for(reader.read(), WAIT_S)).endswith(b'\r\n\r\n"on"')
        finally:
            writer.close()

    async def stop(self):
        """Return the lines that the subscribers wrote."""
        self.process.terminate()
        await asyncio.to_thread(self.process.join, WAIT_S)
        assert not self.process.is_alive()
        log = self.path.with_suffix(".log").read_text()
        assert "Traceback" not in log, log
        assert "has not processed" not in log, log
        return self.path.with_suffix(".out").read_text().splitlines()


@pytest.mark.parametrize("restarts", sweep([4, 20], ci=[4]))
async def test_rolling_restarts_cause_no_error(tmp_path, restarts):
    ca = DevCa.create(tmp_path / "ca")
    ca.issue("web")
    ca.issue("shop")
    quic = QuicConfig(*(tmp_path / "ca" / name for name in ("shop.crt", "shop.key", "ca.crt")))
    replicas, lines, is_done = [], Counter(), asyncio.Event()

    async def start_replica():
        replica = await asyncio.to_thread(Replica, tmp_path, f"web{len(replicas)}", shop.address)
        replicas.append(replica)
        await replica.check_route()

    async def load():
        count = 0
        while not is_done.is_set():
            await shop.broadcast(b"%d" % count, "orders")
            assert await shop.request_any(b"", handler="quote", timeout=WAIT_S) == b"on"
            await asyncio.sleep(0.05)
            count += 1
        return count

    async with Node(quic, PlumtreeConfig.lan(), listen="127.0.0.1:0") as shop:
        # Several pages, so that loading takes long enough for work to arrive.
        values = {f"key{number}": bytes(1_000) for number in range(200)}
        await shop.shared_map("flags").put_many(values | {"fee": b"on"})
        try:
            await start_replica()
            await start_replica()
            async with asyncio.TaskGroup() as tasks:
                sent = tasks.create_task(load())
                for index in range(restarts):
                    await start_replica()
                    lines.update(await replicas[index].stop())
                is_done.set()
            await shop.drain()
            for replica in replicas[restarts:]:
                lines.update(await replica.stop())
        finally:
            for replica in replicas:
                replica.process.kill()
                replica.process.join()
    assert lines.pop("subscriber on") >= sent.result() > restarts
    assert lines.keys() == {f"{number} on" for number in range(sent.result())}
