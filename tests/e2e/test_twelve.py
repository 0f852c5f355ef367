"""Twelve processes in a ring overlay survive kill -9 and a partition.

`scripts/soak fifty` runs the same scenario (tests/soak/fifty.py) with fifty.
"""

import attrs
import pytest

from tests.rigs.marks import sweep
from tests.soak.fifty import Plan, run
from tests.soak.log_checker import Member, broken_rules

# Two rings give each node up to six links, instead of the eleven of a full mesh.
FEW_LINKS = {"eager_fanout": 2, "lazy_fanout": 2, "max_peers": 6}
PLAN = Plan(nodes=12, kill=3, apart_s=10.0, steady_s=2.0, timeout_s=45.0, settings=FEW_LINKS)


@pytest.mark.slow
@pytest.mark.parametrize("rate", sweep([8.0, 20.0], ci=[8.0]))
async def test_twelve_processes_survive_three_kills_and_a_partition(rate):
    record = await run(attrs.evolve(PLAN, rate=rate), print)
    assert broken_rules(record) == []
    assert [phase.name for phase in record.phases] == ["stream", "kill", "partition", "healed"]
    assert len(record.killed) == PLAN.kill
    # Every node declared every node of the other half failed.
    smaller, larger = sorted(record.halves, key=len)
    failures = {
        (name, each.origin)
        for name, each in record.each(Member)
        if each.event == "failed" and record.partitioned_at < each.at <= record.healed_at
    }
    assert failures >= {pair for a in smaller for b in larger for pair in ((a, b), (b, a))}
    assert record.figures["relay"]["cut"] > 0
