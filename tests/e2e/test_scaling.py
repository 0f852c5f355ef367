"""Processes that share a certificate scale from two to five and back."""

import pytest

from tests.soak.log_checker import Member, broken_rules
from tests.soak.scaling import Plan, run


@pytest.mark.soak  # CI scales a deployment up and down in tests/deploy/test_scaling.py
@pytest.mark.slow
async def test_scaling_one_identity_up_and_down_under_load_loses_nothing():
    record = await run(Plan(nodes=5, least=2), print)
    assert broken_rules(record) == []
    assert [phase.name for phase in record.phases] == ["scale up", "scale down"]
    assert record.figures["starts"] == 5
    events = {each.event for _, each in record.each(Member)}
    assert {"joined", "left"} <= events
    assert "failed" not in events
