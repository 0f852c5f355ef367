"""Splits a parametrization between the quick run and `scripts/test --all`."""

import pytest


def rest_slow(values, quick=1):
    """Return `values` for `parametrize`, with all but the first `quick` marked as slow."""
    values = list(values)
    return values[:quick] + [
        pytest.param(*(value if type(value) is tuple else (value,)), marks=pytest.mark.slow)
        for value in values[quick:]
    ]
