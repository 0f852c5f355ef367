"""Polling helpers for tests that run in real time. They wait for a condition, not for a duration.

WAIT_S only limits how long a failing test takes. It is generous because the machine may be busy.
"""

import asyncio
import sys

WAIT_S = 60.0

# The host for ports that a test releases and later binds or dials again. On 127.0.0.1, the kernel
# could assign such a port to another socket in between. Only Linux has more than one loopback
# address by default.
SPARE_HOST = "127.0.0.2" if sys.platform == "linux" else "127.0.0.1"


async def until(condition):
    async with asyncio.timeout(WAIT_S):
        while not condition():
            await asyncio.sleep(0.01)


async def linked(nodes):
    """Wait until the nodes form a full mesh, as clusters of up to 16 members do.

    `Node.wait_for_peers` returns earlier, because gossip announces a member before its link is up.
    """
    await until(lambda: all(len(each.peers()) == len(nodes) - 1 for each in nodes))
