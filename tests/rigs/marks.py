"""Splits a parametrization between the quick run and `scripts/test --all`."""

import shutil

import pytest


def rest_slow(values, quick=1):
    """Return `values` for `parametrize`, with all but the first `quick` marked as slow."""
    values = list(values)
    return values[:quick] + [
        pytest.param(*(value if type(value) is tuple else (value,)), marks=pytest.mark.slow)
        for value in values[quick:]
    ]


needs_prometheus = pytest.mark.skipif(
    shutil.which("prometheus") is None,
    reason="Prometheus is not installed (Debian's package prometheus has it)",
)
