"""A short run of benchmarks/subscribers.py. tests/api/test_calls.py counts what it times."""

import pytest

from benchmarks.subscribers import FORMS, measure

pytestmark = pytest.mark.soak


async def test_every_form_is_measured_with_and_without_retries():
    costs = await measure(count=50, repeats=2)
    assert set(costs) == {(form, retries) for form in FORMS for retries in (0, 1)}
    assert min(costs.values()) > 0
