"""A rolling restart of processes with stores, under load."""

import pytest

from tests.soak.log_checker import broken_rules
from tests.soak.rolling import Plan, run


@pytest.mark.soak  # CI runs this scenario in tests/compat/test_upgrade.py
@pytest.mark.slow
async def test_rolling_restart_loses_and_duplicates_nothing():
    record = await run(Plan(nodes=3, rate=50.0), print)
    assert broken_rules(record) == []
    assert record.figures["starts"] == 6
