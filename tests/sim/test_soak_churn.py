"""A member that crashes and restarts every minute causes no memory leak.

Counting starts after all tables have reached their steady size: nodes retain the newest epochs of
each origin, and remember repairs for a while.
"""

import enum
from collections import deque
from random import Random

import pytest

from plumtree_quic.proto.broadcast import grafting
from plumtree_quic.sim.cluster import Cluster

NODES, MIN_WARM, MIN_HALF = 5, 10, 5
LEAVES = (str, bytes, int, float, type, enum.Enum, Random)


def entries(core):
    """Return how many entries there are in all containers of a core."""
    seen, stack, count = set(), [core], 0
    while stack:
        each = stack.pop()
        if id(each) in seen or isinstance(each, LEAVES) or callable(each):
            continue
        seen.add(id(each))
        if isinstance(each, dict):
            count += len(each)
            stack += [*each.keys(), *each.values()]
        elif isinstance(each, list | tuple | set | frozenset | deque):
            count += len(each)
            stack += each
        elif type(each).__module__.startswith("plumtree_quic.proto"):
            slots = [name for kind in type(each).__mro__ for name in getattr(kind, "__slots__", ())]
            stack += [getattr(each, name) for name in slots if hasattr(each, name)]
            stack += getattr(each, "__dict__", {}).values()
    return count


def run_minute(cluster):
    """Run a minute of traffic in which one member crashes and restarts."""
    cluster.crash("n004")
    cluster.run(20.0)
    cluster.start("n004", "n000")
    largest = 0
    for _ in range(20):
        cluster.hosts["n001"].publish()
        cluster.hosts["n004"].publish()
        cluster.run(2.0)
        largest = max(largest, *(entries(cluster.hosts[name].core) for name in ("n000", "n003")))
    assert cluster.views_agree()
    return largest


@pytest.mark.slow
def test_member_that_restarts_every_minute_leaks_no_memory(monkeypatch):
    # Repairs are remembered up to this limit, so lower it to reach it sooner.
    monkeypatch.setattr(grafting, "MAX_RECENT_REPAIRS", 4)
    cluster = Cluster(seed=19)
    cluster.start_joined(NODES)
    for _ in range(MIN_WARM):
        run_minute(cluster)
    earlier = max(run_minute(cluster) for _ in range(MIN_HALF))
    later = max(run_minute(cluster) for _ in range(MIN_HALF))
    # Bundle indexes are pruned in batches, so the count fluctuates.
    assert later <= earlier + 30
    assert cluster.report().lost == 0
