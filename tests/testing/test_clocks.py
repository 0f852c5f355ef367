"""In virtual time, every clock of the standard library agrees with the event loop's."""

import asyncio
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, date, datetime, timedelta
from time import time as imported_time

import pytest

from plumtree_quic import ConfigError, Node, Queue, QuicConfig
from plumtree_quic.security.certs import DevCa
from plumtree_quic.testing import cluster, run_in_virtual_time
from tests.rigs.private import virtual
from tests.rigs.waiting import WAIT_S

START = datetime(2001, 9, 9, 12, tzinfo=UTC).timestamp()
DAY_S = 86_400


def wall_clocks():
    return [
        time.time(),
        imported_time(),
        time.time_ns() / 1e9,
        time.clock_gettime(time.CLOCK_REALTIME),
        time.mktime(time.localtime()),
        datetime.now(UTC).timestamp(),
        datetime.now().timestamp(),
    ]


def test_wall_clocks_agree_on_the_loop_and_in_its_threads():
    async def read():
        await asyncio.sleep(3 * DAY_S)
        return wall_clocks() + await asyncio.to_thread(wall_clocks), date.today()

    readings, today = run_in_virtual_time(read(), start_time=START, timeout=None)
    assert readings == pytest.approx([START + 3 * DAY_S] * len(readings), abs=0.1)
    assert today == date.fromtimestamp(START + 3 * DAY_S)
    assert min(wall_clocks()) > START + 365 * DAY_S


def test_each_thread_keeps_its_own_time():
    barrier = threading.Barrier(3, timeout=WAIT_S)

    def read():
        barrier.wait()
        now = datetime.now(UTC).timestamp()
        barrier.wait()
        return now

    async def test():
        return read()

    with ThreadPoolExecutor(2) as pool:
        starts = [START, START + DAY_S]
        runs = [pool.submit(run_in_virtual_time, test(), start_time=each) for each in starts]
        assert read() > START + 365 * DAY_S
    assert [run.result() for run in runs] == pytest.approx(starts, abs=0.1)


@virtual
async def test_job_runs_at_the_time_that_datetime_names():
    queue = Queue("reminders", int, publishers="a", workers="a", keepers=None)
    started = []
    async with cluster(1) as (node,):
        queue.worker(node)(lambda _job: started.append(datetime.now(UTC)))
        due = datetime.now(UTC) + timedelta(minutes=1)
        await queue.enqueue(node, 1, at=due)
        await asyncio.sleep(70)
    (start,) = started
    assert due <= start < due + timedelta(seconds=5)


@pytest.mark.parametrize("start_time", [START, 4e9])
def test_certificates_are_valid_at_any_start_time(tmp_path, start_time):
    ca = DevCa.create(tmp_path)
    ca.issue("before")

    def node(name):
        files = [tmp_path / each for each in (f"{name}.crt", f"{name}.key", "ca.crt")]
        return Node(QuicConfig(*files), listen="127.0.0.1:0")

    async def test():
        ca.issue("during")
        async with node("before") as before:
            await asyncio.sleep(30)
            return before.health().reasons, before.readiness()

    assert run_in_virtual_time(test(), start_time=start_time) == ((), ())
    node("during")


def test_error_names_the_missing_extra(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "time_machine", None)
        with pytest.raises(ConfigError, match="install the testing extra"):
            run_in_virtual_time(asyncio.sleep(1))
    assert run_in_virtual_time(asyncio.sleep(1, "done")) == "done"
