"""A process pool imports the main module again, which must not start a second node."""

import subprocess
import sys

import pytest

from plumtree_quic.security.certs import DevCa
from tests.rigs.waiting import WAIT_S

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, contextlib, multiprocessing, os
from concurrent.futures import ProcessPoolExecutor
from plumtree_quic import BlockingNode, Node, QuicConfig

quic = QuicConfig("a.crt", "a.key", "ca.crt")

def use_pool():
    print("started in", __name__, flush=True)
    if __name__ == "__main__":
        with ProcessPoolExecutor(1, multiprocessing.get_context({method!r})) as pool:
            print("task:", repr(pool.submit(task).exception()), flush=True)

def task():
    with BlockingNode(quic, listen="127.0.0.1:0"):
        print("started in a task", flush=True)

@contextlib.asynccontextmanager
async def lifespan():
    print("lifespan in", __name__, flush=True)
    yield

async def main():
    await asyncio.to_thread(use_pool)

def with_run():
    Node(quic, listen="127.0.0.1:0").run(main, lifespan=lifespan)

def with_async_with():
    async def run():
        async with Node(quic, listen="127.0.0.1:0"):
            await main()
    asyncio.run(run())

def with_blocking_node():
    with BlockingNode(quic, listen="127.0.0.1:0"):
        use_pool()

{start}
"""


def run_program(directory, method, start, *, as_module=False):
    DevCa.create(directory).issue("a")
    (directory / "service.py").write_text(PROGRAM.format(method=method, start=start))
    command = [sys.executable, *(["-m", "service"] if as_module else ["service.py"])]
    return subprocess.run(
        command, cwd=directory, capture_output=True, text=True, timeout=4 * WAIT_S, check=True
    )


@pytest.mark.parametrize(
    ("method", "form", "as_module"),
    [
        ("forkserver", "run", False),
        ("spawn", "async_with", False),
        ("forkserver", "blocking_node", True),
    ],
)
def test_unguarded_node_refuses_to_start_in_a_pool(tmp_path, method, form, as_module):
    done = run_program(tmp_path, method, f"with_{form}()", as_module=as_module)
    assert "__mp_main__" not in done.stdout
    assert "task: BrokenProcessPool" in done.stdout
    assert 'starts the node under `if __name__ == "__main__":`' in done.stderr


def test_guarded_program_may_start_a_node_in_a_task(tmp_path):
    done = run_program(tmp_path, "forkserver", 'if __name__ == "__main__":\n    with_run()')
    assert done.stdout.splitlines()[1:] == [
        "started in __main__",
        "started in a task",
        "task: None",
    ]
