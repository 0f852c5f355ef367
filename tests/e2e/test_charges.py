"""A web service under uvicorn, with a short outage of its declared group."""

import pytest

from tests.soak.charges import Plan, run
from tests.soak.log_checker import broken_rules


@pytest.mark.slow
async def test_no_accepted_charge_is_lost_to_kills_reloads_or_an_outage():
    # This seed kills a replica and two workers.
    plan = Plan(
        charges=300,
        outage_s=5.0,
        margin_s=2.0,
        interval_s=2.0,
        workers=3,
        nodes=1,
        seed=6,
        restarts=0,
    )
    record = await run(plan, print)
    assert broken_rules(record) == []
    assert record.figures["accepted"] == plan.charges
    assert record.figures["backlog"] > 0
