"""One replica of a mixed-version queue group.

    python group_member.py NAME SEED [KEEPERS]     (with the files of a `Site` in this directory)

KEEPERS names the keepers. If the file "keyless" exists, the group has no key. If the file "plain"
exists, it is not durable.

It appends the start and the end of each call to the file "calls", which all replicas share.
Commands on stdin:

    work SECONDS  set the duration of the following calls
    stats NAME... print these counters, or "replicas" for the size of the group

At EOF it leaves the cluster gracefully.
"""

import asyncio
import os
import sys

from plumtree_quic import Node, PlumtreeConfig, QuicConfig
from plumtree_quic.node.application import ApplicationStatus

TOPICS = ("orders", "pay.eu")
# Long enough that a backlog outlasts a change of replicas.
SLOW_S = 0.5


async def main(
    name: str, seed: str, keepers: str = "", *, is_keyless: bool, is_plain: bool
) -> None:
    loop, lines = asyncio.get_running_loop(), asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    calls = os.open("calls", os.O_WRONLY | os.O_APPEND)
    quic = QuicConfig(f"{name}.crt", f"{name}.key", "ca.crt")
    config = PlumtreeConfig.lan(max_message_size=1 << 20)
    node = Node(quic, config, listen="127.0.0.1:0", seeds=[seed], policy="policy.toml")
    durability = {"durable": True, "keepers": keepers} if keepers else {}
    if is_plain:
        durability = {"durable": False}
    order = {"order": "fifo", "key": lambda message: message.headers["key"]}
    options = durability | ({} if is_keyless else order)
    work_s = SLOW_S

    @node.subscriber(TOPICS, group="billing", replicas="/node/replica-*", concurrency=2, **options)
    async def bill(message):
        os.write(calls, f"start {int(message.payload)} {name}\n".encode())
        await asyncio.sleep(work_s)
        os.write(calls, f"end {int(message.payload)} {name}\n".encode())

    async with node:
        await node.ready()
        print("at", node.address, flush=True)
        while line := (await lines.readline()).decode().split():
            if line[0] == "work":
                work_s = float(line[1])
            else:
                (group,) = ApplicationStatus(node).groups()  # the same in both versions
                stats = node.stats() | {"replicas": group.replicas}
                print("stats", *(stats[counter] for counter in line[1:]), flush=True)


if __name__ == "__main__":
    flags = {"is_keyless": os.path.exists("keyless"), "is_plain": os.path.exists("plain")}
    asyncio.run(main(*sys.argv[1:], **flags))
