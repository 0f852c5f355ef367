"""A released version is replaced under load, `instance` switched on last: nothing is lost."""

import pytest

from tests.rigs.rolling import Plan
from tests.rigs.upgrade import run
from tests.rigs.verdict import broken_rules


@pytest.mark.slow
async def test_an_upgrade_under_load_and_then_to_instances_loses_nothing(released):
    record = await run(Plan(nodes=4, rate=50.0, rounds=2), released, print)
    assert broken_rules(record) == []
    assert record.figures["lives"] == 12
