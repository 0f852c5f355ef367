"""Private topics under chaos, with whole nodes in virtual time: `scripts/soak private`.

Policies change and roll out unevenly, a reader is revoked, and nodes crash, lose their keys and are
partitioned. One member grants itself `read`, and every node keeps asking all its peers for every
key. These rules must hold:

- secret: a node gets a key or a message only if the publisher's policy named it at the time.
- complete: a reader gets every message that it was entitled to, or a gap in its place.
"""

import argparse
import asyncio
import contextlib
import json
import logging
import sys
import tempfile
from collections import Counter, defaultdict
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from random import Random

from plumtree_quic import Gap, MemoryStore, PlumtreeConfig, PlumtreeError, wire
from plumtree_quic.messages.keys import KeyReply, KeyRequest
from plumtree_quic.testing import cluster, run_in_virtual_time
from tests.rigs import inside

# "steady" may always read, and "spy" never. "writer" publishes without being a reader.
NAMES = ("spy", "writer", "steady", "r1", "r2")
PUBLISHERS, CHANGING = ("writer", "steady"), ("r1", "r2")
PRIVATE_TOPICS = ("pay.a", "pay.b")
MARKER = b"top secret "
FAULTS_S, RECOVERY_S = 20.0, 240.0
CONFIG = PlumtreeConfig.lan(message_cache_ttl=5.0, max_message_size=1 << 20)


def policy_text(number, readers, revoked=()):
    """Return a policy file. `private_handlers` only carries the version number."""
    text = f'private_topics = ["pay.*"]\nprivate_handlers = ["{number}"]\n'
    text += '[[allow]]\nidentities = ["/node/*"]\nmay = ["join", "relay", "publish"]\n'
    for topic, names in readers.items():
        identities = json.dumps([f"/node/{name}" for name in sorted(names)])
        text += f'[[allow]]\nidentities = {identities}\nmay = ["read"]\ntopics = ["{topic}"]\n'
    identities = json.dumps([f"spiffe://test/node/{name}" for name in revoked])
    return f"{text}[deny_certificates]\nidentities = {identities}\n"


class Run:
    def __init__(self, seed, net, directory):
        self.rng, self.net, self.directory = Random(seed), net, directory
        self.nodes, self.tasks = {}, []
        self.stores = {name: MemoryStore(retention_s=3_600) for name in NAMES}
        self.versions = [{topic: {"steady", *CHANGING} for topic in PRIVATE_TOPICS}]
        self.revoked, self.violations = [], []
        self.key_readers = {}  # (origin key, key ID) -> names
        self.messages = {}  # (origin, epoch, seq) -> [topic, names, chunks left, time]
        self.received, self.gaps = defaultdict(set), defaultdict(set)
        self.denied_until = {}  # (name, topic) -> when its own policy last denied it
        for name in NAMES:
            readers = dict.fromkeys(PRIVATE_TOPICS, NAMES) if name == "spy" else self.versions[0]
            self.write_policy(name, policy_text(0, readers))

    def write_policy(self, name, text):
        (self.directory / name).write_text(text)

    def spawn(self, coroutine):
        self.tasks.append(asyncio.create_task(coroutine))

    async def start(self, name):
        node = self.net.node(name, store=self.stores[name], policy=self.directory / name)
        await node.start()
        self.nodes[name] = node
        self.observe(node)
        self.spawn(self.read(name, node))

    def observe(self, node):
        """Record the bundles that a node builds, and check the keys that it receives."""
        driver, name = inside.driver(node), node.id.name
        build, admit = driver.signer.build_bundle, driver.admission.admit_frame

        def build_bundle(*arguments):
            bundle = build(*arguments)
            self.on_built(node.id, bundle, int(driver.admission.policy.private_handlers[0]))
            return bundle

        def admit_frame(link, peer, frame, now):
            if type(frame) is KeyReply and frame.grant:
                origin, readers = self.key_readers[frame.origin, frame.key_id]
                if name not in {origin.name, *readers}:
                    self.violations.append(f"secret: {peer.name} gave {name} a key for {readers}")
            return admit(link, peer, frame, now)

        driver.signer.build_bundle, driver.admission.admit_frame = build_bundle, admit_frame

    def on_built(self, origin, bundle, version):
        if MARKER in bundle.raw:
            self.violations.append(f"secret: {origin.name} sent plaintext")
        readers_of = defaultdict(lambda: set(NAMES), self.versions[version])
        for topic, key_id in zip(bundle.topics, bundle.topic_key_ids, strict=False):
            if key_id:
                _, readers = self.key_readers.get((bundle.origin, key_id), (0, set(NAMES)))
                self.key_readers[bundle.origin, key_id] = origin, readers & readers_of[topic]
        now = asyncio.get_running_loop().time()
        for seq, topic in enumerate(wire.topics_of(bundle), bundle.chunk_range[0]):
            new = [topic, set(NAMES), bundle.chunk_count, now]
            entry = self.messages.setdefault((origin, bundle.epoch, seq), new)
            entry[1] &= readers_of[topic]
            entry[2] -= 1

    async def read(self, name, node):
        async for item in node.subscribe(order="fifo", ack="manual", name="log", gap_timeout=100):
            if isinstance(item, Gap):
                seqs = range(item.first, item.last + 1)
                self.gaps[name].update((item.origin, item.epoch, seq) for seq in seqs)
                continue
            topic, readers, *_ = self.messages[item.origin, item.epoch, item.seq]
            is_intact = item.topic == topic == item.headers["topic"]
            if name not in readers or not is_intact or not item.payload.startswith(prefix(topic)):
                self.violations.append(f"secret: {name} got {item.id}, meant for {readers}")
            self.received[name].add((item.origin, item.epoch, item.seq))
            with contextlib.suppress(PlumtreeError):
                item.ack()

    async def publish(self, node):
        topics = self.rng.choices([*PRIVATE_TOPICS, "news"], k=self.rng.choice((1, 4)))
        with contextlib.suppress(PlumtreeError):
            for topic in topics:
                padding = bytes(200_000 if self.rng.random() < 0.03 else 10)
                payload, headers = prefix(topic) + padding, {"topic": topic}
                await node.broadcast(payload, topic, headers=headers, timeout=1.0)

    async def roll_out(self, number, text, name):
        await asyncio.sleep(self.rng.uniform(0.0, 4.0))
        if number == len(self.versions) - 1 and name not in self.revoked:
            self.write_policy(name, text)

    def change_policy(self):
        rng = self.rng
        if not self.revoked and rng.random() < 0.2:
            self.revoked.append("r2")
        candidates = [name for name in CHANGING if name not in self.revoked]
        readers = {
            topic: {"steady", *(name for name in candidates if rng.random() < 0.7)}
            for topic in PRIVATE_TOPICS
        }
        self.versions.append(readers)
        text = policy_text(len(self.versions) - 1, readers, self.revoked)
        for name in NAMES[1:]:
            self.spawn(self.roll_out(len(self.versions) - 1, text, name))

    async def crash(self, name):
        node = self.nodes.pop(name)
        self.net.crash(name)
        await node.wait_closed()
        if self.rng.random() < 0.5:
            for ref in self.key_readers:
                self.stores[name].forget_key(ref[1])
        await asyncio.sleep(self.rng.uniform(0.5, 8.0))
        await self.start(name)

    async def partition(self):
        with self.net.partition(*self.rng.sample(NAMES, self.rng.choice((1, 2)))):
            await asyncio.sleep(self.rng.uniform(1.0, 10.0))

    def ask_for_all_keys(self, node):
        for link in inside.links(node):
            for ref in self.key_readers:
                link.send(KeyRequest(*ref))
        inside.driver(node).schedule_turn()

    async def watch_policies(self):
        while True:
            for name, node in self.nodes.items():
                for topic in PRIVATE_TOPICS:
                    if not inside.reloader(node).policy.may_read(node.id, topic):
                        self.denied_until[name, topic] = asyncio.get_running_loop().time() + 0.2
            await asyncio.sleep(0.2)

    def owed(self):
        """Yield (reader, message ID) for each message that a reader was entitled to."""
        for message_id, (topic, readers, chunks_left, sent_at) in self.messages.items():
            for name in readers.difference([message_id[0].name, *self.revoked]):
                if not chunks_left and self.denied_until.get((name, topic), 0.0) < sent_at:
                    yield name, message_id

    def unaccounted(self):
        return [
            f"complete: {name} has neither {message_id} nor a gap"
            for name, message_id in self.owed()
            if message_id not in self.received[name] and message_id not in self.gaps[name]
        ]

    async def run(self):
        rng, clock = self.rng, asyncio.get_running_loop().time
        for name in NAMES:
            await self.start(name)
        await self.net.converged()
        self.spawn(self.watch_policies())
        ends_at = clock() + FAULTS_S
        with self.net.lose(rng.choice((0.0, 0.1))):
            while clock() < ends_at:
                await asyncio.sleep(rng.expovariate(4.0))
                if node := self.nodes.get(rng.choice(PUBLISHERS)):
                    self.spawn(self.publish(node))
                await asyncio.sleep(rng.choice((0.0, 0.001)))  # so that faults interrupt a fetch
                dice, name = rng.random(), rng.choice(NAMES[1:])
                if dice < 0.06:
                    self.change_policy()
                elif dice < 0.10 and name in self.nodes:
                    self.spawn(self.crash(name))
                elif dice < 0.13:
                    self.spawn(self.partition())
                elif dice < 0.25:
                    self.ask_for_all_keys(rng.choice(list(self.nodes.values())))
        await asyncio.sleep(2.0)
        while self.unaccounted() and clock() < ends_at + RECOVERY_S:
            await asyncio.sleep(1.0)
        for task in self.tasks:
            task.result() if task.done() else task.cancel()
        if any(node.stats()["errors"] for node in self.nodes.values()):
            self.violations.append("a driver reported an internal error")
        outcomes = Counter(
            "delivered" if message_id in self.received[name] else "reported as lost"
            for name, message_id in self.owed()
        )
        outcomes["keys"] = len(self.key_readers)
        outcomes["refusals"] = sum(n.stats()["topic_keys_refused"] for n in self.nodes.values())
        for name in list(self.nodes):
            self.net.crash(name)
        return self.violations + self.unaccounted(), outcomes


def prefix(topic):
    return (MARKER if topic in PRIVATE_TOPICS else b"") + topic.encode()


def run_seed(seed):
    """Return the broken rules, and counts of what happened."""

    async def main(directory):
        async with cluster(0, config=CONFIG) as net:
            return await Run(seed, net, directory).run()

    with tempfile.TemporaryDirectory() as directory:
        return run_in_virtual_time(main(Path(directory)), seed=seed)


def main():
    parser = argparse.ArgumentParser(prog="scripts/soak private", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed (default: 0)")
    parser.add_argument("--seeds", type=int, default=500, help="how many (default: 500)")
    parser.add_argument("--jobs", type=int, default=2, help="processes (default: 2)")
    options = parser.parse_args()
    seeds, totals, failed = range(options.seed, options.seed + options.seeds), Counter(), 0
    with ProcessPoolExecutor(options.jobs, initializer=logging.disable) as pool:
        for seed, (broken, outcomes) in zip(seeds, pool.map(run_seed, seeds), strict=True):
            print(f"seed {seed}: {'; '.join(broken[:3]) or 'ok'}", flush=True)
            totals += outcomes
            failed += bool(broken)
    print(f"{failed} of {len(seeds)} seeds failed; {dict(totals)}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
