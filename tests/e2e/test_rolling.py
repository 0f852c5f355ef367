"""A rolling restart of processes with stores, under load."""

import pytest

from tests.rigs.marks import sweep
from tests.soak.log_checker import broken_rules
from tests.soak.rolling import Plan, run


@pytest.mark.slow
@pytest.mark.parametrize("rate", sweep([20.0, 50.0], ci=[20.0]))
async def test_rolling_restart_loses_and_duplicates_nothing(rate):
    record = await run(Plan(nodes=3, rate=rate), print)
    assert broken_rules(record) == []
    assert record.figures["starts"] == 6
