"""Fixtures for node tests. Tests of the delivery guarantees run on both packet engines."""

import pytest

from plumtree_quic.driver import driver
from plumtree_quic.net.engine.selection import EngineChoice
from tests.rigs import engines
from tests.rigs.nodes import silent_address
from tests.rigs.workers import Worker

ON_BOTH_ENGINES = {
    "test_chains",
    "test_flow",
    "test_large",
    "test_leave",
    "test_lagging_member",
    "test_lossy_path",
    "test_node",
    "test_rotation",
    "test_short_restart",
    "test_slow_subscriber",
}
"""The other modules use only the engine that `engine="auto"` selects: qh3, if it is installed."""
GROUP_OPTIONS = {"plain": {"durable": False}, "default": {}, "durable": {"durable": True}}


def pytest_generate_tests(metafunc):
    marks = metafunc.definition.iter_markers("parametrize")
    has_chosen = any(mark.args[0] == "packet_engine" for mark in marks)
    if metafunc.module.__name__.rpartition(".")[2] in ON_BOTH_ENGINES and not has_chosen:
        slow_qh3 = pytest.param("qh3", marks=[engines.needs_qh3, pytest.mark.slow])
        metafunc.parametrize("packet_engine", ["aioquic", slow_qh3], indirect=True)


@pytest.fixture(autouse=True)
def packet_engine(request, monkeypatch):
    """Force aioquic if the test is parametrized with it."""
    if getattr(request, "param", None) == "aioquic":
        monkeypatch.setattr(
            driver, "choose_engine", lambda _requested: EngineChoice("aioquic", "a test")
        )


@pytest.fixture
def silent():
    """The address of a socket that never responds."""
    with silent_address() as address:
        yield address


@pytest.fixture(params=["plain", "default"])
def group_kind(request, monkeypatch):
    """Run a test with each kind of group as the default for `Worker`.

    A default group alone would hide the replicas' faults, since publishers offer a lost job again.
    """
    monkeypatch.setattr(Worker, "defaults", Worker.defaults | GROUP_OPTIONS[request.param])
    return request.param
