"""A short run of benchmarks/sleeping.py."""

from argparse import Namespace

import pytest

from benchmarks import sleeping
from plumtree_quic.testing import run_in_virtual_time

pytestmark = pytest.mark.soak


def test_both_states_are_measured(monkeypatch):
    monkeypatch.setattr(sleeping, "SETTLE_S", 5)
    options = Namespace(jobs=10, seconds=10, publishers=2, profile=None)
    assert min(run_in_virtual_time(sleeping.measure(options))) > 0
