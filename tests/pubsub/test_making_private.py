"""The procedure "Making a topic private" of docs/authorization.md, under continuous publishing.

"a" only publishes, "b" publishes and reads, and "c" only reads. "d" relays and loses access.
"""

import asyncio
import contextlib
import itertools

import attrs
import pytest

from plumtree_quic import MemoryStore, NotAllowed
from plumtree_quic.testing import cluster
from tests.rigs.private import filter_frames, payloads, policy_text, take_all, virtual
from tests.rigs.site import ALLOW_ALL

pytestmark = pytest.mark.slow

NAMES = "abcd"
# Any three nodes, such as a publisher, a relay and a reader, occur in each of their six orders.
ORDERS = ["abcd", "adcb", "bdac", "cbad", "cdab", "dbca"]
PUBLISHERS = "ab"
READERS = "bc"
RELOAD_S = 1.3
PRIVATE = policy_text(READERS)


def deny_publish(name):
    return f'[[deny]]\nidentities = ["/node/{name}"]\nmay = ["publish"]\ntopics = ["pay.**"]\n'


def pause(name):
    return deny_publish(name) if name in PUBLISHERS else ""


# Each step maps a node's name to its next file.
DOCUMENTED = (
    lambda name: ALLOW_ALL + pause(name),
    lambda name: PRIVATE + pause(name),
    lambda _: PRIVATE,
)
SHARED_DENY_RULE = (lambda _: ALLOW_ALL + deny_publish("*"), lambda _: PRIVATE)
SHARED_DENY_RULE_LIFTED_LAST = (
    lambda _: ALLOW_ALL + deny_publish("*"),
    lambda _: PRIVATE + deny_publish("*"),
    lambda _: PRIVATE,
)


@attrs.define
class Outcome:
    accepted: list = attrs.field(factory=list)
    before_pause: set = attrs.field(factory=set)
    lost: set = attrs.field(factory=set)
    plaintext: set = attrs.field(factory=set)


async def keep_publishing(node, name, accepted):
    for number in itertools.count():
        payload = f"<{name} {number}>".encode()
        with contextlib.suppress(NotAllowed):
            await node.broadcast(payload, "pay.eu")
            accepted.append(payload)
        await asyncio.sleep(0.2)


async def roll_out(directory, steps, order):
    outcome, frames, nodes = Outcome(), [], {}
    async with cluster(0) as net:
        for name in NAMES:
            (directory / name).write_text(ALLOW_ALL)
            nodes[name] = net.node(name, policy=directory / name)
            await nodes[name].start()
        await net.converged()
        filter_frames(nodes["d"], lambda _, frame: frames.append(frame) or True)
        subscriptions = [nodes[name].subscribe("pay.eu", own=True) for name in READERS]
        tasks = [
            asyncio.create_task(keep_publishing(nodes[name], name, outcome.accepted))
            for name in PUBLISHERS
        ]
        await asyncio.sleep(1)
        for step in steps:
            for name in order:
                (directory / name).write_text(step(name))
                await asyncio.sleep(RELOAD_S)
            if step is steps[0]:
                outcome.before_pause = set(outcome.accepted)
        for task in tasks:
            task.cancel()
        for subscription in subscriptions:
            outcome.lost |= set(outcome.accepted) - set(payloads(await take_all(subscription, 2)))
    overheard = b"".join(frame.bundle.raw for frame in frames if hasattr(frame, "bundle"))
    outcome.plaintext = {payload for payload in outcome.accepted if payload in overheard}
    return outcome


# Every step ends in the same state whatever its order, so one run tests an order for all steps.
@pytest.mark.parametrize("order", ORDERS)
@virtual
async def test_procedure_loses_nothing_and_sends_no_plaintext_after_the_pause(tmp_path, order):
    outcome = await roll_out(tmp_path, DOCUMENTED, order)
    assert not outcome.lost
    assert outcome.plaintext == outcome.before_pause
    encrypted = set(outcome.accepted) - outcome.plaintext
    assert {payload[1:2] for payload in encrypted} == {b"a", b"b"}


@pytest.mark.parametrize("steps", [SHARED_DENY_RULE, SHARED_DENY_RULE_LIFTED_LAST])
@pytest.mark.parametrize("order", ["abcd", "dcba"])
@virtual
async def test_deny_rule_on_the_readers_loses_messages(tmp_path, steps, order):
    assert (await roll_out(tmp_path, steps, order)).lost


@pytest.mark.parametrize("returns_after_step", [1, 2])
@virtual
async def test_offline_subscriber_of_another_topic_must_catch_up_in_the_first_step(
    tmp_path, returns_after_step
):
    store, durable = MemoryStore(), {"ack": "manual", "name": "log"}
    for name in "ac":
        (tmp_path / name).write_text(ALLOW_ALL)
    async with cluster(0) as net, net.node("a", policy=tmp_path / "a") as publisher:
        async with net.node("c", policy=tmp_path / "c", store=store) as node:
            node.subscribe("news", **durable).close()
            await net.converged()
        for topic in ("first", "pay.eu", "news"):  # the last two share a bundle
            await publisher.broadcast(topic.encode(), topic)
        for step in DOCUMENTED[:returns_after_step]:
            for name in "ac":
                (tmp_path / name).write_text(step(name))
            await asyncio.sleep(RELOAD_S)
        async with net.node("c", policy=tmp_path / "c", store=store) as node:
            received = payloads(await take_all(node.subscribe("news", **durable), 5))
            outcome = received, node.stats()["bundles_plaintext"]
    assert outcome == {1: ([b"news"], 0), 2: ([], 1)}[returns_after_step]
