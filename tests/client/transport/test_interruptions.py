"""A blocking `Client` with signals, logging handlers, forks, gevent and process exit."""

import asyncio
import logging
import threading

import pytest

from plumtree_quic import Client
from tests.rigs.clients import output_of, serving
from tests.rigs.waiting import WAIT_S, until

pytestmark = pytest.mark.slow

PRELUDE = """
import os, signal, sys, threading, time
from plumtree_quic import Client, ReplyLost
client = Client(sys.argv[1], timeout=50)
"""


@pytest.fixture
async def slow(node):
    """Register a "slow" handler that never returns, and return the set of its running calls."""
    running = set()

    @node.handler("slow")
    async def wait(request):
        running.add(request)
        try:
            await asyncio.Event().wait()
        finally:
            running.discard(request)

    node.handler("running", lambda _request: b"%d" % len(running))
    return running


async def test_calls_need_no_thread_and_no_asyncio(node, tmp_path):
    script = """
client.broadcast(b"")
client.members()
print(threading.active_count(), {"asyncio", "ssl"} & set(sys.modules))
"""
    assert await output_of(PRELUDE + script, tmp_path) == "1 set()"


async def test_exit_hooks_can_publish_regardless_of_registration_order(node, tmp_path):
    early = "import atexit; atexit.register(lambda: client.broadcast(b'early'))"
    late = "atexit.register(client.broadcast, b'late'); client.subscriber('other', print)"
    async with node.subscribe(own=True) as messages:
        await output_of(early + PRELUDE + late, tmp_path)
        assert [(await anext(messages)).payload for _ in range(2)] == [b"late", b"early"]


async def test_logging_handler_can_publish_its_clients_warnings(pki, tmp_path):
    sent, client = [], Client(tmp_path, timeout=WAIT_S)

    class Publisher(logging.Handler):
        def emit(self, record):
            if getattr(record, "event", "") == "client.lost":
                sent.append(client.broadcast(b"lost", "logs"))

    logging.getLogger("plumtree_quic").addHandler(handler := Publisher())
    try:
        async with serving(pki, tmp_path):
            messages = await asyncio.to_thread(client.subscribe, "logs", own=True)
        async with serving(pki, tmp_path):
            await until(lambda: sent)
            assert (await asyncio.to_thread(messages.get, WAIT_S)).payload == b"lost"
            client.close()
    finally:
        logging.getLogger("plumtree_quic").removeHandler(handler)


async def test_signal_handler_can_publish_at_any_moment(node, tmp_path):
    script = """
ids, handled = set(), []
def handle(*_):
    handled.append(client.broadcast(b"").id)
    if len(handled) < 200:
        signal.setitimer(signal.ITIMER_REAL, 0.0001 * (1 + len(handled) % 9))
signal.signal(signal.SIGALRM, handle)
signal.setitimer(signal.ITIMER_REAL, 0.0001)
count = 0
while len(handled) < 200:
    ids.add(client.broadcast(b"").id)
    count += 1
print(len(ids | set(handled)) - count)
"""
    assert await output_of(PRELUDE + script, tmp_path) == "200"


async def test_exception_from_a_signal_handler_never_corrupts_the_client(node, tmp_path):
    script = """
import warnings
warnings.filterwarnings("ignore", "coroutine .* was never awaited")
signal.signal(signal.SIGALRM, signal.default_int_handler)
for number in range(200):
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.00001 * (1 + number % 60))
        while True:
            client.request_any(b"x" * 60_000, handler="echo")
    except KeyboardInterrupt:
        assert client.request_any(b"%d" % number, handler="echo") == b"%d" % number
"""

    @node.handler("echo")
    async def echo(request):
        return request.payload

    await output_of(PRELUDE + script, tmp_path)


async def test_ctrl_c_cancels_its_call_and_keeps_the_connection(slow, tmp_path):
    script = """
def interrupt():
    while client.request_any(b"", handler="running") != b"1":
        pass
    time.sleep(0.2)
    signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
signal.signal(signal.SIGINT, signal.default_int_handler)
receipt = client.broadcast(b"")
threading.Thread(target=interrupt).start()
try:
    client.request_any(b"", handler="slow")
except KeyboardInterrupt:
    while client.request_any(b"", handler="running") != b"0":
        pass
receipt.covered()
"""
    await output_of(PRELUDE + script, tmp_path)


async def test_signal_handler_can_wait_for_other_callers_and_close(slow, tmp_path):
    script = """
def stop(*_):
    thread = threading.Thread(target=lambda: print(client.health().status.name))
    thread.start()
    thread.join()
    client.close()
def interrupt():
    with Client(sys.argv[1], timeout=50) as observer:
        while observer.request_any(b"", handler="running") != b"1":
            pass
    with client._connections[os.getpid()].io._lock:
        pass  # the main thread has finished sending, and now only waits
    signal.pthread_kill(threading.main_thread().ident, signal.SIGALRM)
signal.signal(signal.SIGALRM, stop)
threading.Thread(target=interrupt).start()
try:
    client.request_any(b"", handler="slow")
except ReplyLost:
    print("closed")
"""
    assert (await output_of(PRELUDE + script, tmp_path)).split() == ["HEALTHY", "closed"]


@pytest.mark.parametrize("when", ["before the import", "after the first message"])
async def test_gevent_greenlets_share_a_client(slow, tmp_path, when):
    patch = "\nfrom gevent import monkey; monkey.patch_all(); import gevent\n"
    first = """
received = []
@client.subscriber("t", own=True)
async def record(message):
    import asyncio
    received.append(message)
    await asyncio.sleep(0.05)
client.broadcast(b"", "t")
while not received:
    time.sleep(0.01)
"""
    script = """
import asyncio
assert asyncio._get_running_loop() is None
waiting = [gevent.spawn(client.request_any, b"", handler="slow") for _ in range(20)]
while client.request_any(b"", handler="running") != b"20":
    pass
with gevent.Timeout(0.01, False):
    client.request_any(b"", handler="slow")
gevent.killall(waiting)
while client.request_any(b"", handler="running") != b"0":
    pass
client.close()
"""
    if when == "before the import":
        await output_of(patch + PRELUDE + first + script, tmp_path)
    else:
        quiet = "import warnings; warnings.filterwarnings('ignore', 'Monkey-patching ssl')"
        await output_of(quiet + PRELUDE + first + patch + script, tmp_path)


async def test_children_of_concurrent_forks_get_messages_and_no_held_locks(node, tmp_path):
    script = """
import warnings
warnings.simplefilter("ignore", DeprecationWarning)  # about forking with threads
lock, received, together = threading.Lock(), set(), threading.Barrier(2)

@client.subscriber("t", own=True)
def record(message):
    with lock:
        time.sleep(0.002)
        received.add(message.payload)

def check_delivery():
    client.broadcast(mine := os.urandom(8), "t")
    while mine not in received:
        time.sleep(0.01)

def fork():
    for _ in range(4):
        client.broadcast_many([b""] * 10, "t")
        together.wait()
        if not (child := os.fork()):
            signal.alarm(40)
            check_delivery()
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0

threads = [threading.Thread(target=fork) for _ in range(2)]
[each.start() for each in threads]
[each.join() for each in threads]
check_delivery()
"""
    await output_of(PRELUDE + script, tmp_path)


async def test_client_recovers_from_the_thread_limit(node, tmp_path, monkeypatch, caplog):
    def fail(thread):
        # Spare the threads of the event loop's executor.
        if not thread.name.startswith(("asyncio", "uvloop")):
            raise RuntimeError("can't start new thread")
        start(thread)

    seen, start = [], threading.Thread.start
    with Client(tmp_path) as client:
        monkeypatch.setattr(threading.Thread, "start", fail)
        with pytest.raises(RuntimeError):
            client.subscriber("a", seen.append, own=True)
        messages = await asyncio.to_thread(client.subscribe, "a", own=True)
        assert "cannot start the thread" in caplog.text
        monkeypatch.setattr(threading.Thread, "start", start)
        await asyncio.to_thread(client.broadcast, b"", "a")
        await until(lambda: messages.pending)
        assert not seen
