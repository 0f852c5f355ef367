"""Processes that share a certificate scale from two to five and back."""

import pytest

from tests.rigs.marks import sweep
from tests.soak.log_checker import Member, broken_rules
from tests.soak.scaling import Plan, run


@pytest.mark.slow
@pytest.mark.parametrize("rate", sweep([20.0, 50.0], ci=[20.0]))
async def test_scaling_one_identity_up_and_down_under_load_loses_nothing(rate):
    record = await run(Plan(nodes=5, least=2, rate=rate), print)
    assert broken_rules(record) == []
    assert [phase.name for phase in record.phases] == ["scale up", "scale down"]
    assert record.figures["starts"] == 5
    events = {each.event for _, each in record.each(Member)}
    assert {"joined", "left"} <= events
    assert "failed" not in events
