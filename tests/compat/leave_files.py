"""Generates the state directory of a stopped node, for later versions to read.

    python leave_files.py DIRECTORY     (with the released package installed, or on PYTHONPATH)

No private key is kept: a store holds only certificates, and any node with the same name can open
it.
"""

import asyncio
import json
import shutil
import sys
import tempfile
from pathlib import Path

from plumtree_quic import Node, PlumtreeConfig, QuicConfig, SqliteStore
from plumtree_quic.security.certs import DevCa

# Large enough to be split into chunks, even after compression.
LARGE = b"".join(number.to_bytes(4, "big") for number in range(18_000))


async def generate(target: Path, scratch: Path) -> None:
    ca = DevCa.create(scratch / "ca")

    def member(name: str, **options: object) -> Node:
        issued = ca.issue(name)
        quic = QuicConfig(issued.cert_path, issued.key_path, scratch / "ca/ca.crt")
        config = PlumtreeConfig.lan(max_message_size=1 << 20)
        return Node(quic, config, listen="127.0.0.1:0", **options)

    state = scratch / "state"
    keeper = member("keeper", store=SqliteStore(state / "messages.db"), state_dir=state)
    ann, ben = member("ann"), member("ben", instance="one")
    published, acknowledged = [], []
    # The keeper stops first, so that its peers file still lists the others.
    async with ann, ben, keeper:
        for each in (ann, ben):
            await each.join([keeper.address])
        await asyncio.gather(*(each.wait_for_peers(2) for each in (ann, ben, keeper)))
        subscription = keeper.subscribe(own=True, ack="manual", name="clerk")
        for number in range(4):
            for origin in (keeper, ann, ben):
                payload = f"{origin.id.name} {number}"
                receipt = await origin.broadcast(
                    payload.encode(), ("", "orders")[number % 2], headers={"text": payload}
                )
                await receipt.covered(1.0)
                published.append([str(receipt.id), payload])
        receipt = await ben.broadcast(LARGE, "documents", headers={"text": "LARGE"})
        published.append([str(receipt.id), "LARGE"])
        for number in range(len(published)):
            message = await anext(subscription)
            if number % 3 == 0:
                await message.ack()
                acknowledged.append(str(message.id))
        peers = {str(each.id): each.address for each in (ann, ben)}
    target.mkdir(parents=True)
    for name in ("messages.db", "epoch", "peers", "cluster-id"):
        shutil.copyfile(state / name, target / name)
    expected = {"messages": published, "acknowledged": acknowledged, "peers": peers}
    (target / "expected.json").write_text(json.dumps(expected, indent=1) + "\n")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(generate(Path(sys.argv[1]), Path(directory)))
