"""A publisher or worker of a `KeeperSite`, which runs until it is killed.

confirm FIRST     publish jobs from this number on, and print each one that keepers confirm
publish COUNT     publish jobs without confirmation, of which the last is large
work [NUMBER...]  print each billed job, and give up these
mistyped          like work, with a typo in `keepers=`
"""

import asyncio
import itertools
import sys

from plumtree_quic import GiveUp, Node

GROUP = "billing"
TOPIC = "pay.eu"
KEEPERS = "/node/keeper"
LARGE_BYTES = 200_000
BATCH_JOBS = 8
TIMEOUT_S = 60.0


async def confirm(node, first):
    """Each round has a small job, a large one and a batch."""
    numbers = itertools.count(first)
    for count, size in itertools.cycle([(1, 0), (1, LARGE_BYTES), (BATCH_JOBS, 0)]):
        batch = list(itertools.islice(numbers, count))
        payloads = [(b"%d" % number).ljust(size) for number in batch]
        if count == 1:
            receipt = await node.broadcast(payloads[0], TOPIC)
        else:
            receipt = await node.broadcast_many(payloads, TOPIC)
        await receipt.kept_by(KEEPERS, group=GROUP, timeout=TIMEOUT_S)
        for number in batch:
            print("confirmed", number, flush=True)
        await asyncio.sleep(0.05)  # bounds the backlog


async def publish(node, count):
    for number in range(count):
        await node.broadcast((b"%d" % number).ljust(LARGE_BYTES * (number == count - 1)), TOPIC)


async def main(role, numbers):
    node = Node.from_env(join=True)  # the previous release runs this too

    async def bill(message):
        if int(message.payload) in numbers:
            raise GiveUp("declined")
        print("billed", int(message.payload), flush=True)

    keepers = {"work": KEEPERS, "mistyped": "/node/typo"}.get(role)
    if keepers:
        node.subscriber(TOPIC, bill, group=GROUP, durable=True, keepers=keepers)
    async with node:
        await node.ready(TIMEOUT_S)
        print("listens on", node.address, flush=True)
        if not keepers:
            await {"confirm": confirm, "publish": publish}[role](node, *numbers)
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], [int(each) for each in sys.argv[2:]]))
