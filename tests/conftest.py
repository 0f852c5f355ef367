"""Settings and fixtures for the whole suite.

With PLUMTREE_NO_SKIPS set, a skipped test fails.
"""

import asyncio
import gc
import os
import signal
import sys
import tempfile

import pytest
from hypothesis import HealthCheck, settings
from pytest_asyncio import is_async_test

from plumtree_quic.testing import run_in_virtual_time
from tests.rigs.cpu_times import CpuTimes
from tests.rigs.pki import Pki
from tests.rigs.virtual_time import START_TIME

GROUP_OPTIONS = {"plain": {"durable": False}, "default": {}, "durable": {"durable": True}}

# With the default threshold, garbage collection takes about 6% of the tests' CPU time.
gc.set_threshold(20_000)

# Shells start background jobs with SIGINT ignored, and the commands under test would inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# Programs under test fork with threads on purpose, as real hosts do.
os.environ.setdefault("PYTHONWARNINGS", "ignore:This process:DeprecationWarning")

if sys.platform == "darwin":
    # Its default is so long that the paths of Unix sockets in `tmp_path` would exceed 103 bytes.
    os.environ["TMPDIR"] = tempfile.tempdir = "/tmp"

# No deadlines: on a busy machine, any example can be interrupted for 200 ms.
# Hypothesis derandomizes itself in CI, and other runs should match.
settings.register_profile(
    "any machine", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("any machine")

# With a start time, a test in virtual time has the same outcome in every run.
run_in_virtual_time.__kwdefaults__["start_time"] = START_TIME


@pytest.fixture(scope="module")
def pki():
    """One CA for the tests of a module."""
    return Pki("test")


@pytest.fixture
def files(tmp_path):
    """A folder with the CA and the nodes a, b and c: ca.crt, a.crt, a.key, and so on."""
    pki = Pki("test")
    (tmp_path / "ca.crt").write_bytes(pki.ca_pem)
    for name in "abc":
        pki.node(name).write(tmp_path, name)
    return tmp_path


@pytest.fixture
def silent():
    """The address of a socket that never responds."""
    from tests.rigs.nodes import silent_address

    with silent_address() as address:
        yield address


@pytest.fixture(params=["plain", "default"])
def group_kind(request, monkeypatch):
    """Run a test with each kind of group as the default for `Worker`.

    A default group alone would hide the replicas' faults, since publishers offer a lost job again.
    """
    from tests.rigs.workers import Worker

    monkeypatch.setattr(Worker, "defaults", Worker.defaults | GROUP_OPTIONS[request.param])
    return request.param


class OnUvloop:
    """The plugin behind `--uvloop`."""

    def pytest_asyncio_loop_factories(self):
        import uvloop

        return {"uvloop": uvloop.new_event_loop}

    def pytest_collection_modifyitems(self, config, items):
        # The other tests choose their own event loop, so they would only repeat the normal run.
        config.hook.pytest_deselected(items=[item for item in items if not is_async_test(item)])
        items[:] = filter(is_async_test, items)


def start_tasks_eagerly():
    """Give every new event loop of this process the eager task factory, in virtual time too."""
    initialize = asyncio.BaseEventLoop.__init__

    def initialize_eager(loop):
        initialize(loop)
        loop.set_task_factory(asyncio.eager_task_factory)

    asyncio.BaseEventLoop.__init__ = initialize_eager


def pytest_addoption(parser):
    parser.addoption("--uvloop", action="store_true", help="run only the async tests, on uvloop")
    parser.addoption("--eager", action="store_true", help="start tasks eagerly")
    parser.addoption(
        "--most-expensive", type=int, default=0, metavar="N", help="list N tests by CPU time"
    )
    parser.addoption(
        "--unmarked-slow", action="store_true", help="list the tests that should be marked slow"
    )


def pytest_configure(config):
    if config.getoption("uvloop"):
        config.pluginmanager.register(OnUvloop())
    if config.getoption("eager"):
        start_tasks_eagerly()
    if config.getoption("most_expensive") or config.getoption("unmarked_slow"):
        config.pluginmanager.register(CpuTimes())
    config.addinivalue_line(
        "markers", "threat(category): backs the threat model; see .site/evidence.py for categories"
    )
    # Hypothesis looks for references to its own generator, and cannot see the frozen ones.
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random` was passed")


def pytest_collection_finish():
    # Otherwise every full garbage collection would scan the modules and items of all tests.
    gc.collect()
    gc.freeze()


def pytest_runtest_setup(item):
    if item.get_closest_marker("linux") and sys.platform != "linux":
        pytest.skip("needs Linux")


def _fail_if_skipped(report, what):
    skipped = report.skipped and not hasattr(report, "wasxfail")
    if skipped and os.environ.get("PLUMTREE_NO_SKIPS"):
        report.outcome = "failed"
        report.longrepr = f"{what} was skipped, and PLUMTREE_NO_SKIPS is set"
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    return _fail_if_skipped((yield), item.nodeid)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    return _fail_if_skipped((yield), collector.nodeid)
