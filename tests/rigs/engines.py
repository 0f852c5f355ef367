"""Selects the packet engine under test; tests/net/conftest.py sets `under_test`."""

import contextlib
from importlib.util import find_spec

import pytest

from plumtree_quic.net.engine import PathSettings

BOTH = ("aioquic", "qh3")
HAS_QH3 = find_spec("qh3") is not None
needs_qh3 = pytest.mark.skipif(not HAS_QH3, reason="qh3 comes with the turbo extra")
ON_BOTH = [pytest.param("aioquic"), pytest.param("qh3", marks=needs_qh3)]
"""For `parametrize`."""
under_test = "aioquic"


def chooser():
    """Return the `select_engine` argument for `engine.dial` and `engine.accept`."""
    if under_test == "aioquic":
        return None
    return lambda *_: PathSettings("qh3", 1_200, 1_452)


@contextlib.contextmanager
def use_qh3():
    """Use the qh3 engine for connections created inside the block."""
    global under_test
    before, under_test = under_test, "qh3"
    yield
    under_test = before
