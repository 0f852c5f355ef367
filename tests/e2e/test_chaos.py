"""Five processes with stores survive packet loss, kill -9, restarts and partitions.

`scripts/soak chaos` runs the same scenario (tests/soak/chaos.py) for longer.
"""

import pytest

from tests.soak.chaos import Plan, run
from tests.soak.log_checker import broken_rules

# This seed kills two nodes at once, kills one again as it catches up, and partitions the cluster.
PLAN = Plan(nodes=5, minutes=0.25, seed=1, timeout_s=100.0)


@pytest.mark.slow
async def test_every_accepted_message_is_delivered_despite_chaos():
    record = await run(PLAN, print)
    assert broken_rules(record) == []
    figures = record.figures
    assert figures["kills"] > 0
    assert figures["partitions"] > 0
    assert figures["accepted"] > 0
    # On a busy machine, a process can be killed before its node has started.
    assert PLAN.nodes < figures["starts"] <= PLAN.nodes + figures["kills"]
    relay = figures["relay"]
    assert relay["cut"] > 0
    assert relay["lost"] > 0.1 * (relay["datagrams"] - relay["cut"])
