"""This version and the last release use the optional parts of the wire protocol with each other.

A node silently does without a feature that its peer does not announce.
"""

import asyncio
import contextlib
import socket
import sys

import pytest

from plumtree_quic import MemoryStore, Node, NodeClosed, NotCovered, PlumtreeConfig
from plumtree_quic.messages.builtin_names import NOTICE_HANDLER
from plumtree_quic.messages.direct import Direct, DirectKind
from plumtree_quic.node.application import ApplicationStatus
from plumtree_quic.proto.effects import Shed
from plumtree_quic.queues.protocol.replica import horizon, page_size
from plumtree_quic.queues.protocol.replica.peer import PeerReplica
from plumtree_quic.wire.groups import pack_report
from tests.compat.conftest import HERE
from tests.compat.group_member import TOPICS
from tests.compat.test_private_topics import Member
from tests.rigs import inside
from tests.rigs.many_names import GROUPS, HANDLERS, add_groups, add_handlers, names_seen
from tests.rigs.private import filter_frames, policy_text
from tests.rigs.site import Site
from tests.rigs.waiting import WAIT_S, until
from tests.rigs.workers import Losses, Worker

pytestmark = pytest.mark.slow

CONFIG = PlumtreeConfig.lan(max_message_size=1 << 20, shutdown_timeout=2)
KEY = {"key": "0"}
KEEPERS = "/node/arch*"


class Mixed:
    """Starts nodes in this process, and members of any version in their own."""

    def __init__(self, folder, stack):
        self.site = Site(folder, "web", "archive", "reader", "replica-a", "replica-b")
        self.stack = stack
        self.losses = Losses()

    def node(self, name, *seeds, **options):
        return Node(
            self.site.quic(name),
            CONFIG,
            listen="127.0.0.1:0",
            seeds=[each.address for each in seeds],
            policy=self.site.policy,
            delegate=self.losses,
            **options,
        )

    async def run(self, node):
        await self.stack.enter_async_context(node)
        await node.ready(WAIT_S)
        return node

    async def spawn(self, environ, script, *arguments):
        pipes = dict.fromkeys(("stdin", "stdout"), asyncio.subprocess.PIPE)
        process = await asyncio.create_subprocess_exec(
            sys.executable, HERE / script, *arguments, cwd=self.site.folder, env=environ, **pipes
        )
        member = Member(process)
        self.stack.push_async_callback(member.kill)
        return member

    async def member(self, environ, name, *seeds):
        addresses = (each.address for each in seeds)
        member = await self.spawn(environ, "private_member.py", name, *addresses)
        ((member.address,),) = await member.expect("at")
        return member

    def frames(self, name):
        """Return all that a `member` has received."""
        return (self.site.folder / name / "frames").read_bytes()


@pytest.fixture
async def mixed(tmp_path):
    (tmp_path / "calls").touch()
    async with contextlib.AsyncExitStack() as stack:
        yield Mixed(tmp_path, stack)


async def assert_undisturbed(member):
    assert await member.stats("strikes", "links_down_protocol_error", "errors") == [0, 0, 0]


def record_results(monkeypatch, owner, name):
    """Return a list that collects what a function returns."""
    function = getattr(owner, name)
    results = []

    def record(*arguments, **options):
        results.append(function(*arguments, **options))
        return results[-1]

    monkeypatch.setattr(owner, name, record)
    return results


async def stall_large_message(node, payload, topic):
    """Return the task of a broadcast that has sent two chunks, and a function that resumes it."""
    publisher = inside.publisher(node)
    publisher._may_send_chunk = lambda _: node.stats()["chunks_sent"] < 2
    sending = asyncio.create_task(node.broadcast(payload, topic, headers=KEY))
    await until(lambda: node.stats()["chunks_sent"] == 2)

    def resume():
        del publisher._may_send_chunk
        inside.turn(node)

    return sending, resume


@pytest.mark.parametrize("old_one", ["web", "reader"])
async def test_key_from_before_a_rule_is_not_a_loss(mixed, released, current, old_one):
    def start(name, *seeds):
        return mixed.member(released if name == old_one else current, name, *seeds)

    mixed.site.policy.write_text(policy_text(["web"]))
    web = await start("web")
    web.send("publish", "pay.eu", 3, "old")
    await web.stats()
    web.process.stdin.close()
    await asyncio.wait_for(web.process.wait(), WAIT_S)
    mixed.site.policy.write_text(policy_text(["web", "reader"]))
    web = await start("web")
    reader = await start("reader", web)
    async with asyncio.timeout(WAIT_S):
        while await web.stats("topic_keys_refused") == [0]:
            await asyncio.sleep(0.05)
        web.send("publish", "pay.eu", 3, "new")
        assert (await reader.expect("has"))[0][-1] == "new"
    assert await reader.stats("sealed_unreadable") == [0]
    await assert_undisturbed(reader)


async def test_unfinished_large_message_is_marked_as_abandoned(mixed, released, monkeypatch):
    reader = await mixed.member(released, "reader")
    web = await mixed.run(mixed.node("web", reader))
    bundles = record_results(monkeypatch, type(inside.driver(web).signer), "build_bundle")
    sending, _ = await stall_large_message(web, bytes(500_000), "news")
    await until(lambda: inside.driver(web).core.is_synced)
    await web.broadcast(b"small", "news")
    await web.leave()
    await web.shutdown()
    with pytest.raises(NodeClosed):
        await sending
    assert any(each.extras.is_abandoned for each in bundles)
    web = await mixed.run(mixed.node("web", reader))
    await web.broadcast(b"later", "news")
    assert [line[-1] for line in await reader.expect("has", 2)] == ["small", "later"]
    await assert_undisturbed(reader)


def add_replica(node, handled, **options):
    node.subscriber(
        TOPICS,
        lambda message: handled.append(int(message.payload)),
        group="billing",
        replicas="/node/replica-*",
        order="fifo",
        key=lambda message: message.headers["key"],
        **options,
    )
    return node


def pending(node):
    return sum(each.pending for each in ApplicationStatus(node).kept_groups())


async def test_stopping_publisher_asks_a_released_keeper(mixed, released):
    handled = []
    archive = await mixed.member(released, "archive")
    web = await mixed.run(mixed.node("web", archive))

    def replica(name):
        return add_replica(mixed.node(name, archive), handled, durable=True, keepers=KEEPERS)

    async with replica("replica-a") as first:
        await first.ready(WAIT_S)
        await (await web.broadcast(b"0", "orders", headers=KEY)).accepted_by("billing")
        await until(lambda: b"/node/replica-*" in mixed.frames("archive"))
    await web.broadcast(b"1", "orders", headers=KEY)
    await archive.expect("has", 2)
    await web.leave()
    await web.shutdown()
    received = mixed.frames("archive")
    assert b"keeper:inquiry" in received
    assert KEEPERS.encode() in received
    assert not mixed.losses.counts["kept_abandoned"]
    await mixed.run(replica("replica-b"))
    await until(lambda: 1 in handled)
    await assert_undisturbed(archive)


async def test_upgraded_keepers_serve_a_released_replica(mixed, released):
    archive = await mixed.run(mixed.node("archive", store=MemoryStore()))
    web = await mixed.run(mixed.node("web", archive))
    calls = mixed.site.folder / "calls"

    async def start(name):
        member = await mixed.spawn(released, "group_member.py", name, archive.address, KEEPERS)
        await member.expect("at")
        return member

    first = await start("replica-a")
    await (await web.broadcast(b"0", "orders", headers=KEY)).accepted_by("billing")
    await until(lambda: "end 0" in calls.read_text() and ApplicationStatus(archive).kept_groups())
    first.process.stdin.close()
    await asyncio.wait_for(first.process.wait(), WAIT_S)
    await (await web.broadcast(b"1", "orders", headers=KEY)).covered(1.0)
    await web.leave()
    await web.shutdown()
    second = await start("replica-b")
    await until(lambda: "end 1" in calls.read_text() and not pending(archive))
    await assert_undisturbed(second)


@pytest.mark.parametrize("durable", [False, None], ids=["plain", "default"])
async def test_released_replica_gets_barriers_and_spares(mixed, released, monkeypatch, durable):
    if durable is False:
        (mixed.site.folder / "plain").touch()
    monkeypatch.setattr(horizon, "TIMEOUT_S", 0.0)
    reports = record_results(monkeypatch, PeerReplica, "start_report")
    handled = []
    web = await mixed.run(mixed.node("web"))
    first = await mixed.run(add_replica(mixed.node("replica-a", web), handled, durable=durable))
    await web.broadcast(b"0", "orders", headers=KEY)
    await until(lambda: handled)
    sending, resume = await stall_large_message(web, b"1".ljust(200_000), "orders")
    await web.broadcast(b"2", "orders", headers=KEY)
    second = await mixed.spawn(released, "group_member.py", "replica-b", web.address)
    (group,) = first._runtime.queues

    def is_overdue():
        return any(each.horizon.barriers for each in group.replica.peers.values())

    await until(is_overdue)
    count = len(reports)
    await until(lambda: len(reports) > count)
    assert any(each.barriers or each.defers_readiness for each in reports)
    assert any(each.stranded for each in reports)
    forwarded = [bundle for each in reports for bundle in each.bundles]
    # A default group can get the last job from its publisher's outbox, which makes it no spare.
    assert forwarded if durable is None else any(bundle.is_spare for bundle in forwarded)
    resume()
    await sending
    await second.expect("at")
    calls = mixed.site.folder / "calls"
    await until(lambda: len(handled) + calls.read_text().count("end") == 3)
    ended = [int(line.split()[1]) for line in calls.read_text().splitlines() if "end" in line]
    assert handled + ended == [0, 1, 2]
    await assert_undisturbed(second)


async def test_released_replica_gets_large_pages(mixed, released, monkeypatch):
    monkeypatch.setattr(page_size, "LONG_PATH_RTT_S", 1e-9)
    monkeypatch.setattr(page_size, "TARGET_S", 1e6)
    monkeypatch.setattr(page_size, "MAX_TARGET_S", 1e6)
    reports = record_results(monkeypatch, PeerReplica, "start_report")
    web = await mixed.run(mixed.node("web"))
    first = mixed.node("replica-a", web)
    worker = Worker(
        first,
        TOPICS,
        is_open=False,
        group="billing",
        replicas="/node/replica-*",
        key=lambda message: message.headers["key"],
    )
    await mixed.run(first)
    await web.broadcast(b"0", "orders", headers=KEY)
    await web.broadcast(b"1".ljust(900_000), "orders", headers=KEY)
    await until(lambda: worker.group.stats().backlog == 2)
    second = await mixed.spawn(released, "group_member.py", "replica-b", web.address)
    await second.expect("at")
    worker.gate.set()
    assert max(len(pack_report(each)) for each in reports) > 4 * page_size.PAGE_BYTES
    await assert_undisturbed(second)


async def test_keys_of_dead_letters_are_handed_to_a_released_reader(mixed, released, caplog):
    async def fail(message):
        raise ConnectionError

    mixed.site.policy.write_text(policy_text(["reader", "replica-a"]))
    reader = await mixed.member(released, "reader")
    replica = mixed.node("replica-a", reader)
    replica.subscriber("pay.eu", fail, dead_letter="pay.failed")
    await mixed.run(replica)
    reader.send("publish", "pay.eu", 6, "charge")
    while (await reader.expect("has"))[0][0] != "replica-a":
        pass
    await replica.leave()
    await replica.shutdown()
    assert "no other reader took" not in caplog.text
    await assert_undisturbed(reader)


async def test_publisher_learns_of_a_stopped_group_through_a_released_seed(mixed, released):
    seed = await mixed.member(released, "archive")
    bystander = await mixed.run(mixed.node("reader", seed))
    async with add_replica(mixed.node("replica-a", seed), [], durable=True) as replica:
        await replica.ready(WAIT_S)
        await until(lambda: bystander._runtime.queues.notices)
    with pytest.raises(NotCovered, match="1 of group 'billing'"):  # noqa: PT012
        async with mixed.node("web", seed) as web:
            await web.ready(WAIT_S)
            await web.broadcast(b"0", "orders", headers=KEY)
            await until(lambda: pending(web) == 1)
    assert NOTICE_HANDLER.encode() in mixed.frames("archive")
    await assert_undisturbed(seed)


@pytest.fixture
def silent_address():
    with socket.socket(type=socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{silent.getsockname()[1]}"


async def test_released_node_relays_all_names(silent_address, mixed, released):
    old = await mixed.member(released, "archive")
    # These cannot dial each other, so their records must pass through the old node.
    service, replica, web = (
        mixed.node(name, old, advertise=silent_address) for name in ("reader", "replica-a", "web")
    )
    add_handlers(service)
    add_groups(replica)
    for node in (service, replica, web):
        await mixed.stack.enter_async_context(node)
    await until(lambda: names_seen(web, service) == set(HANDLERS))
    await until(lambda: len(names_seen(web, replica)) == 2 * len(GROUPS))
    assert [peer.node_id.name for peer in web.peers()] == ["archive"]
    await assert_undisturbed(old)


async def test_link_to_a_released_node_is_closed_by_agreement(mixed, released, monkeypatch):
    old = await mixed.member(released, "archive")
    node = await mixed.run(mixed.node("web", old))
    (peer,) = [each.node_id for each in node.peers()]
    link = inside.link(node, peer)
    answers = []

    def record(_peer, frame):
        if isinstance(frame, Direct):
            answers.append(frame.kind)
        return True

    filter_frames(node, record)
    link.wanted_by_peer = False
    with monkeypatch.context() as patch:
        patch.setattr(inside.core(node).overlay, "wants", lambda _peer: False)
        inside.perform(node, [Shed(peer)])
        inside.turn(node)
        await until(lambda: link.ended)
    assert DirectKind.CLOSE_ACCEPT in answers
    await assert_undisturbed(old)
