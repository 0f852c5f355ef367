"""Generates the state directories of stopped nodes with unfinished jobs, for later versions.

    python leave_jobs.py DIRECTORY [KIND...]     (with the released package on PYTHONPATH)

Each kind is a function in KINDS, and becomes a subdirectory. The default is all but "messages".
No private key is kept. The certificates never expire, and the topic keys protect only these jobs.
"""

import asyncio
import datetime
import json
import shutil
import sys
import tempfile
import time
from pathlib import Path

import plumtree_quic
from plumtree_quic import Node, PlumtreeConfig, QuicConfig, StorageConfig
from tests.rigs.pki import Pki

GROUP = "billing"
REPLICAS = "/node/billing"
KEEPERS = "/node/keeper"
TOPICS = ("orders", "pay.eu")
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
# The last one is split into chunks.
JOBS = [b"0", b"1", b"2", b"3", b"4", b"5".ljust(70_000)]
FAILED = (1, 5)
VALIDITY = {
    "not_before": datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC),
    "not_after": datetime.datetime(9999, 1, 1, tzinfo=datetime.UTC),
}
# Without "peers", so that nothing dials whatever uses those ports later.
STATE_FILES = ("cluster-id", "epoch", "messages.db", "outbox", "outbox-id")


class Shop:
    """Makes the nodes "web", "keeper" and "billing", whose files are in `folder`.

    Attributes:
        calls: the numbers of the jobs that replicas have finished.
        failing: the numbers of the jobs that replicas fail.
        durability: the arguments with which replicas say where their jobs are kept.
    """

    def __init__(self, folder, *, ca_name, also_trusted=b""):
        self.folder = folder
        self.calls = []
        self.failing = set()
        self.durability = {"durable": True, "keepers": KEEPERS}
        pki = Pki(common_name=ca_name, **VALIDITY)
        (folder / "ca.crt").write_bytes(pki.ca_pem + also_trusted)
        (folder / "policy.toml").write_text(POLICY)
        for name in ("web", "keeper", "billing"):
            pki.node(name, **VALIDITY).write(folder, name)

    def node(self, name, *, has_store=False, **options):
        files = (f"{name}.crt", f"{name}.key", "ca.crt")
        quic = QuicConfig(*(self.folder / each for each in files))
        storage = StorageConfig(enabled=has_store, retention=86_400)
        config = PlumtreeConfig.lan(max_message_size=1 << 20, storage=storage)
        if has_store:
            options["state_dir"] = self.folder / "state"
        options.setdefault("policy", self.folder / "policy.toml")
        return Node(quic, config, listen="127.0.0.1:0", **options)

    def web(self, *, is_declared=False):
        node = self.node("web", has_store=True)
        if is_declared:
            node.keep_for(GROUP, topics=TOPICS, replicas=REPLICAS)
        return node

    def keeper(self):
        node = self.node("keeper", has_store=True)
        node.keep_for(GROUP, topics=TOPICS, replicas=REPLICAS, publishers="/node/web")
        return node

    def replica(self, seed):
        node = self.node("billing", seeds=[seed.address])

        @node.subscriber(TOPICS, group=GROUP, replicas=REPLICAS, retries=0, **self.durability)
        async def bill(message):
            if int(message.payload) in self.failing:
                raise ValueError("declined")
            self.calls.append(int(message.payload))

        return node


async def publish(web, topic, numbers):
    receipts = [await web.broadcast(b"%d" % number, topic) for number in numbers]
    return [str(each.id) for each in receipts]


async def messages(shop):
    """A publisher has stored 20 messages, and knows of no group."""
    async with shop.node("web", has_store=True, policy=None) as web:
        return await publish(web, "orders", range(20))


async def ledger(shop):
    """An undeclared group has finished the jobs 0 to 4. Its publisher keeps 5 to 14."""
    async with shop.web() as web:
        async with shop.replica(web) as replica:
            await replica.ready()
            await publish(web, "orders", range(5))
            while len(shop.calls) < 5:
                await asyncio.sleep(0.05)
        public = await publish(web, "orders", range(5, 10))
        return public + await publish(web, "pay.eu", range(10, 15))


async def durable(shop):
    """Like `ledger`, for a group that names no keepers."""
    shop.durability = {"durable": True}
    return await ledger(shop)


async def declared(shop):
    """A publisher has declared the group, and has JOBS in its outbox."""
    async with shop.web(is_declared=True) as web:
        return [str((await web.broadcast(job, "pay.eu")).id) for job in JOBS]


async def keeper(shop):
    """A keeper has confirmed JOBS to a publisher without a store."""
    ids = []
    async with shop.keeper() as node, shop.node("web") as web:
        await web.join([node.address])
        for job in JOBS:
            receipt = await web.broadcast(job, "pay.eu")
            await receipt.kept_by(KEEPERS, group=GROUP, copies=1, timeout=60)
            ids.append(str(receipt.id))
    return ids


async def failed(shop):
    """A keeper has confirmed JOBS. Those in FAILED have failed, and the others are finished."""
    ids = await keeper(shop)
    shop.failing = set(FAILED)
    async with shop.keeper() as node, shop.replica(node):
        while await node.pending(GROUP) or len(await node.failed(GROUP)) < len(FAILED):
            await asyncio.sleep(0.05)
    return [ids[number] for number in FAILED]


KINDS = {each.__name__: each for each in (messages, ledger, durable, declared, keeper, failed)}


async def generate(target: Path, scratch: Path, kind: str) -> None:
    ids = await KINDS[kind](Shop(scratch, ca_name="CA of the release"))
    (target / "state").mkdir(parents=True)
    for file in (scratch / "state").iterdir():
        if file.name in STATE_FILES:
            shutil.copyfile(file, target / "state" / file.name)
    shutil.copyfile(scratch / "ca.crt", target / "ca.crt")
    expected = {"release": plumtree_quic.__version__, "stopped_at": time.time(), "pending": ids}
    (target / "expected.json").write_text(json.dumps(expected, indent=1) + "\n")


if __name__ == "__main__":
    for name in sys.argv[2:] or [kind for kind in KINDS if kind != "messages"]:
        with tempfile.TemporaryDirectory() as directory:
            asyncio.run(generate(Path(sys.argv[1], name), Path(directory), name))
