"""Up to twelve processes in a ring overlay survive kill -9 and a partition.

`scripts/soak fifty` runs the same scenario (tests/soak/fifty.py) with fifty.
"""

import attrs
import pytest

from tests.rigs.marks import sweep
from tests.soak.fifty import Plan, run
from tests.soak.log_checker import Member, broken_rules

# Two rings give each node up to six links, which is less than a full mesh even after the kills.
FEW_LINKS = {"eager_fanout": 2, "lazy_fanout": 2, "max_peers": 6}
PLAN = Plan(apart_s=10.0, steady_s=2.0, timeout_s=45.0, settings=FEW_LINKS)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("nodes", "kill", "rate"), sweep([(9, 1, 4.0), (12, 3, 8.0), (12, 3, 20.0)], ci=[(9, 1, 4.0)])
)
async def test_processes_survive_kills_and_a_partition(nodes, kill, rate):
    record = await run(attrs.evolve(PLAN, nodes=nodes, kill=kill, rate=rate), print)
    assert broken_rules(record) == []
    assert [phase.name for phase in record.phases] == ["stream", "kill", "partition", "healed"]
    assert len(record.killed) == kill
    # Every node declared every node of the other half failed.
    smaller, larger = sorted(record.halves, key=len)
    failures = {
        (name, each.origin)
        for name, each in record.each(Member)
        if each.event == "failed" and record.partitioned_at < each.at <= record.healed_at
    }
    assert failures >= {pair for a in smaller for b in larger for pair in ((a, b), (b, a))}
    assert record.figures["relay"]["cut"] > 0
