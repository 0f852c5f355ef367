"""Runs the tests of the delivery guarantees on both packet engines. For a conftest.py to import."""

import pytest

from plumtree_quic.driver import driver
from plumtree_quic.net.engine.selection import EngineChoice
from tests.rigs import engines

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
