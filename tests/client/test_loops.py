"""Clients alongside the application's event loops and thread pools."""

import pytest

from tests.rigs.clients import output_of

pytestmark = pytest.mark.slow

LOOPS = """
import asyncio, os, sys
from plumtree_quic import AsyncClient

client, counts = AsyncClient(sys.argv[1]), []
for _ in range(20):
    loop = asyncio.new_event_loop()
    loop.set_exception_handler(lambda *_: None)  # closing it leaves a task pending
    loop.run_until_complete(client.broadcast(b""))
    loop.close()
    counts.append(len(os.listdir("/dev/fd")))
print(counts[-1] - counts[4])
"""
POOL = """
import os, sys, threading, time
from plumtree_quic import Client
from concurrent.futures import ThreadPoolExecutor

client, pool, has_started = Client(sys.argv[1]), ThreadPoolExecutor(), threading.Event()
submitted = []

@client.subscriber("work", own=True)
def work(_message):
    has_started.set()
    time.sleep(0.3)
    submitted.append(pool.submit(int))

while not has_started.wait(0.1):
    client.broadcast(b"", "work")
if not os.fork():
    print(bool(submitted), flush=True)
    os._exit(0)
os.wait()
"""


async def test_async_client_leaks_no_sockets_of_closed_loops(node, tmp_path):
    assert int(await output_of(LOOPS, tmp_path)) <= 0


async def test_subscriber_can_use_a_thread_pool_while_a_fork_waits_for_it(node, tmp_path):
    assert await output_of(POOL, tmp_path) == "True"
