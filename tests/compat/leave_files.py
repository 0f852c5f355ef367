"""Leaves what a node has on its disk when it ends, for later versions to read.

    python leave_files.py DIRECTORY     (with the released package installed, or on PYTHONPATH)

No key stays: a store holds certificates, which are public, and opens for whoever has the name.
"""

import asyncio
import json
import shutil
import sys
import tempfile
from pathlib import Path

from plumtree_quic import Node, PlumtreeConfig, QuicConfig, SqliteStore
from plumtree_quic.security.certs import DevCa

# Travels in pieces, and no compression makes it small.
LARGE = b"".join(number.to_bytes(4, "big") for number in range(18_000))


async def leave(target: Path, scratch: Path) -> None:
    ca = DevCa.create(scratch / "ca")

    def member(name: str, **options: object) -> Node:
        issued = ca.issue(name)
        quic = QuicConfig(issued.cert_path, issued.key_path, scratch / "ca/ca.crt")
        config = PlumtreeConfig.lan(max_message_size=1 << 20)
        return Node(quic, config, listen="127.0.0.1:0", **options)

    state = scratch / "state"
    keeper = member("keeper", store=SqliteStore(state / "messages.db"), state_dir=state)
    ann, ben = member("ann"), member("ben", instance="one")
    told, acknowledged = [], []
    # The keeper ends first, so its file of known peers has the others.
    async with ann, ben, keeper:
        for each in (ann, ben):
            await each.join([keeper.address])
        await asyncio.gather(*(each.wait_for_peers(2) for each in (ann, ben, keeper)))
        reader = keeper.subscribe(own=True, ack="manual", name="clerk")
        for number in range(4):
            for origin in (keeper, ann, ben):
                payload = f"{origin.id.name} {number}"
                receipt = await origin.broadcast(
                    payload.encode(), ("", "orders")[number % 2], headers={"text": payload}
                )
                await receipt.covered(1.0)
                told.append([str(receipt.id), payload])
        receipt = await ben.broadcast(LARGE, "documents", headers={"text": "LARGE"})
        told.append([str(receipt.id), "LARGE"])
        for number in range(len(told)):
            message = await anext(reader)
            if number % 3 == 0:
                await message.ack()
                acknowledged.append(str(message.id))
        peers = {str(each.id): each.address for each in (ann, ben)}
    target.mkdir(parents=True)
    for name in ("messages.db", "epoch", "peers"):
        shutil.copyfile(state / name, target / name)
    expected = {"messages": told, "acknowledged": acknowledged, "peers": peers}
    (target / "expected.json").write_text(json.dumps(expected, indent=1) + "\n")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(leave(Path(sys.argv[1]), Path(directory)))
