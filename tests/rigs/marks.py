"""Splits a parametrization between `scripts/test`, `scripts/test --all` and `scripts/soak`."""

import itertools
import shutil

import pytest


def rest_slow(values, quick=1):
    """Return `values` for `parametrize`, with all but the first `quick` marked as slow."""
    values = list(values)
    return values[:quick] + [_marked(value, pytest.mark.slow) for value in values[quick:]]


def sweep(values, *, ci):
    """Return `values` for `parametrize`. Those not in `ci` run only in `scripts/soak sweeps`.

    `ci` lists the boundary cases, and every case that has ever found a fault.
    """
    assert all(value in values for value in ci), f"{ci} is not a subset of {values}"
    return [value if value in ci else _marked(value, pytest.mark.soak) for value in values]


def scaled(names, *, ci, soak):
    """Return a `parametrize` mark with a small size for CI and a large one for the sweeps."""
    return pytest.mark.parametrize(names, sweep([ci, soak], ci=[ci]))


def matrix(*, ci, indirect=(), **dimensions):
    """Return a `parametrize` mark that sweeps every combination of the `dimensions`' values.

    `ci` lists the combinations that CI runs, which must use each value at least once.
    `indirect` names the dimensions that are parameters of fixtures.
    """
    for (name, values), used in zip(dimensions.items(), zip(*ci, strict=True), strict=True):
        assert all(value in used for value in values), f"CI leaves out a value of {name}"
    combinations = list(itertools.product(*dimensions.values()))
    return pytest.mark.parametrize(tuple(dimensions), sweep(combinations, ci=ci), indirect=indirect)


def group_kinds(*kinds, soak=()):
    """Return a mark that runs a test with only these values of the `group_kind` fixture.

    The sweeps also run it with those in `soak`.
    """
    return pytest.mark.parametrize("group_kind", sweep([*kinds, *soak], ci=kinds), indirect=True)


def _marked(value, mark):
    return pytest.param(*(value if type(value) is tuple else (value,)), marks=mark)


needs_prometheus = pytest.mark.skipif(
    shutil.which("prometheus") is None,
    reason="Prometheus is not installed (Debian's package prometheus has it)",
)
