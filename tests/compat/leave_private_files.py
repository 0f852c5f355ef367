"""Generates the state directory of a stopped node that has topic keys and shared maps.

    python leave_private_files.py DIRECTORY     (with the released package on PYTHONPATH)

No private key is kept. The store's topic keys protect nothing but the constants below.
"""

import asyncio
import shutil
import sys
import tempfile
from pathlib import Path

from plumtree_quic import Node, PlumtreeConfig, QuicConfig, SqliteStore
from plumtree_quic.security.certs import DevCa

POLICY = """
private_topics = ["pay.**"]

[[allow]]
identities = ["/node/*"]
may = ["join", "relay", "publish"]

[[allow]]
identities = ["/node/*"]
may = ["read"]
topics = ["pay.**"]
"""
# (origin, topic, payload). The last one is split into chunks.
MESSAGES = [
    ("keeper", "pay.eu", b"own"),
    ("ann", "pay.eu", b"4.20"),
    ("ann", "pay.us", b"large" * 14_000),
]
MAPS = {"flags": {"on": b"1", "empty": b"", "größe": bytes(range(256))}, "pay.rates": {"eu": b"19"}}


def member(ca: DevCa, scratch: Path, name: str, **options: object) -> Node:
    issued = ca.issue(name)
    quic = QuicConfig(issued.cert_path, issued.key_path, ca.directory / "ca.crt")
    policy = scratch / f"{name}.toml"
    policy.write_text(POLICY)
    config = PlumtreeConfig.lan(max_message_size=1 << 20)
    return Node(quic, config, listen="127.0.0.1:0", policy=policy, **options)


async def generate(target: Path, scratch: Path) -> None:
    ca, state = DevCa.create(scratch / "ca"), scratch / "state"
    keeper = member(
        ca, scratch, "keeper", store=SqliteStore(state / "messages.db"), state_dir=state
    )
    members = {"keeper": keeper, "ann": member(ca, scratch, "ann")}
    async with members["ann"], keeper:
        await members["ann"].join([keeper.address])
        subscription = keeper.subscribe("pay.*", own=True)
        for name, topic, payload in MESSAGES:
            await members[name].broadcast(payload, topic, headers={"from": name})
            await anext(subscription)
    target.mkdir(parents=True)
    for name in ("messages.db", "epoch"):
        shutil.copyfile(state / name, target / name)
    # Without the store, so that only the map files have these entries.
    async with member(ca, scratch, "writer", state_dir=scratch / "maps") as writer:
        for name, entries in MAPS.items():
            await writer.shared_map(name).put_many(entries | {"deleted": b"x"})
            await writer.shared_map(name).delete("deleted")
    for name in MAPS:
        shutil.copyfile(scratch / f"maps/{name}.map", target / f"{name}.map")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(generate(Path(sys.argv[1]), Path(directory)))
