"""Tests of what a cluster promises run on both packet engines."""

import pytest

from plumtree_quic.driver import driver
from plumtree_quic.net.engine.selection import Choice
from tests.rigs import engines

ON_BOTH_ENGINES = {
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
"""Other modules run on the one that `engine="auto"` takes here."""


def pytest_generate_tests(metafunc):
    if metafunc.module.__name__.rpartition(".")[2] in ON_BOTH_ENGINES:
        metafunc.parametrize("packet_engine", engines.ON_BOTH, indirect=True)


@pytest.fixture(autouse=True)
def packet_engine(request, monkeypatch):
    """Who carries packets between the nodes of a test."""
    if getattr(request, "param", None) == "aioquic":
        monkeypatch.setattr(driver, "choose_engine", lambda _asked: Choice("aioquic", "a test"))
