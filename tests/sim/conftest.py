"""Fixtures shared by the simulations."""

import gc

import pytest

from plumtree_quic.sim.scenarios.catalog import GC_THRESHOLD


@pytest.fixture(scope="module", autouse=True)
def _reduced_gc():
    """Collect garbage as rarely as `plumtree-quic sim` does, which saves a fifth of the time."""
    before = gc.get_threshold()
    gc.set_threshold(GC_THRESHOLD, *before[1:])
    yield
    gc.set_threshold(*before)
