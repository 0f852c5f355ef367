"""A seed determines the whole run of `scripts/soak system`; see tests/soak/system/trace.py."""

import asyncio
import gc
import logging
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.soak.system.plan import LARGE_BYTES, Plan, with_needs
from tests.soak.system.run import run

pytestmark = pytest.mark.soak

FEATURES = "durable receipts fifo acks retries dead_letters maps rpc threads"
# The trace includes the contents of frames only if no topic is private.
VARIANTS = {"private": f"{FEATURES} private_maps", "public": FEATURES}


async def script(system):
    """Restart a publisher and crash two replicas, with loss, a backlog and a large message."""
    deployment, workload = system.deployment, system.workload
    writes = [deployment.spawn(each.write()) for each in system.maps]
    with deployment.net.lose(0.03):
        async with workload.traffic():
            await workload.publish(deployment.process("api-1"), size=LARGE_BYTES[0])
            for name in ("worker#1", "worker#2"):
                await deployment.crash(deployment.process(name))
            await asyncio.gather(
                system.faults.restart(deployment.process("api-2"), 0.0),
                deployment.start("worker#1"),
                deployment.start("worker#2"),
            )
    for task in writes:
        task.cancel()


def trace_of(variant):
    lines = []
    plan = Plan(0, with_needs(VARIANTS[variant].split()), readers=1, rate=10.0, work_s=0.1)
    outcome = run(plan, script, lines.append)
    assert not outcome.violations
    return lines


@pytest.mark.parametrize("variant", VARIANTS)
def test_seed_gives_the_same_trace_in_another_process(variant):
    hash_seed = "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"
    output = subprocess.check_output(
        [sys.executable, "-m", __name__, variant],
        cwd=Path(__file__).parents[2],
        env=os.environ | {"PYTHONHASHSEED": hash_seed},
        text=True,
    )
    lines = trace_of(variant)
    for kind in (" lane ", " delivers ", " ends with ", "call for "):
        assert any(kind in line for line in lines), kind
    for line, other_line in zip(lines, output.splitlines(), strict=True):
        assert line == other_line


if __name__ == "__main__":
    gc.disable()
    logging.disable()
    print(*trace_of(sys.argv[1]), sep="\n")
