"""One local user cannot touch or use up the durable subscriptions of another."""

import asyncio
import contextlib
import json
import os
import select
import socket
import tempfile
from pathlib import Path

import pytest

from plumtree_quic import (
    AsyncClient,
    LocalProtocolError,
    MemoryStore,
    NotAllowed,
    PlumtreeConfig,
    SqliteStore,
    StoreError,
)
from plumtree_quic.admin import client_quota, client_sessions, permissions
from plumtree_quic.admin.control_client import socket_path
from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.admin.peercred import PeerUser
from plumtree_quic.client.protocol.frames import (
    LARGE_FRAME_BYTES,
    FrameReader,
    client_socket_path,
    pack,
)
from plumtree_quic.store.contract import READERS_MAX
from plumtree_quic.store.names import MAX_GUEST_USERS, reader_key
from plumtree_quic.system import NO_ID
from tests.rigs import nodes, other_user
from tests.rigs.clients import read
from tests.rigs.durable import WrappedStore
from tests.rigs.other_user import GROUP
from tests.rigs.waiting import WAIT_S, until

OWNER = os.geteuid()
ALICE, BOB = OWNER + 1_001, OWNER + 1_002
BILLING = {"own": True, "ack": "manual", "name": "billing"}


class Host:
    """Runs a node, and connects to it as any user. The test process has only one real uid."""

    def __init__(self, pki, state_dir, monkeypatch):
        self.pki, self.state_dir, self.monkeypatch = pki, state_dir, monkeypatch

    @contextlib.asynccontextmanager
    async def node(self, store=None, **options):
        store = store or SqliteStore(self.state_dir / "messages.db", synchronous="normal")
        async with nodes.node(self.pki, store=store, **options) as node:
            self.control = ControlServer(node, self.state_dir, [f"{GROUP}=subscribe"])
            await self.control.start()
            try:
                yield node
            finally:
                await self.control.close()

    def become(self, uid):
        self.monkeypatch.setattr(
            permissions, "get_peer_user", lambda _: PeerUser(uid, frozenset([GROUP]))
        )

    @contextlib.asynccontextmanager
    async def client(self, uid):
        self.become(uid)
        async with AsyncClient(self.state_dir) as client:
            await client.members()
            yield client

    @contextlib.asynccontextmanager
    async def raw(self, uid):
        self.become(uid)
        reader, writer = await asyncio.open_unix_connection(str(client_socket_path(self.state_dir)))
        try:
            writer.write(pack({"version": 1}))
            frames = FrameReader(reader, 65_536)
            hello, _ = await frames.next()
            if "refused" in hello:
                raise ConnectionRefusedError(hello["refused"])
            yield frames, writer
        finally:
            writer.transport.abort()


@pytest.fixture
def host(pki, monkeypatch):
    with tempfile.TemporaryDirectory(prefix="guests-") as directory:
        yield Host(pki, Path(directory), monkeypatch)


async def create(client, name="billing"):
    async with client.subscribe(ack="manual", name=name):
        pass


async def consume(client, count):
    async with client.subscribe(**BILLING) as messages:
        received = [await read(messages) for _ in range(count)]
        for each in received:
            await each.ack()
    return [each.payload for each in received]


async def call(connection, **fields):
    frames, writer = connection
    writer.write(pack(fields))
    return (await asyncio.wait_for(frames.next(), WAIT_S))[0]


@pytest.mark.slow
async def test_real_guest_cannot_acknowledge_for_the_embedding_application(host, monkeypatch):
    code = """
with Client(state_dir) as client:
    with client.subscribe(own=True, since=0, ack="manual", name="billing") as messages:
        message = messages.get(timeout=20)
        message.ack()
print(json.dumps(message.payload.decode()))
"""
    async with host.node() as node:
        node.subscribe(**BILLING).close()
        await node.broadcast(b"1")
        assert await other_user.run(monkeypatch, code, host.state_dir, group=GROUP) == "1"
        await node.broadcast(b"2")
        assert await consume(node, 1) == [b"1"]


@pytest.mark.threat("local-user")
async def test_each_user_has_its_own_position_across_restarts(host):
    """Several users choose the same durable subscription name. Each keeps a separate position, even
    across restarts.
    """
    async with host.node() as node:
        for uid in (ALICE, BOB, OWNER):
            async with host.client(uid) as client:
                await create(client)
        await node.broadcast_many([b"1", b"2", b"3"])
        for uid, count in ((ALICE, 2), (BOB, 1)):
            async with host.client(uid) as client:
                await consume(client, count)
    async with host.node() as node:
        for uid, expected in ((ALICE, b"3"), (BOB, b"2"), (OWNER, b"1")):
            async with host.client(uid) as client:
                assert await consume(client, 1) == [expected]
        # The application and the owner's clients are one user.
        assert await consume(node, 1) == [b"2"]


async def test_open_name_blocks_only_its_own_user(host):
    async with host.node() as node, host.client(ALICE) as alice, alice.subscribe(**BILLING):
        async with host.client(BOB) as bob:
            await create(bob)
        await create(node)
        node.forget_reader("billing")
        with pytest.raises(LocalProtocolError, match="named 'billing' is already open"):
            await create(alice)
        with pytest.raises(LocalProtocolError, match="named 'billing' is open"):
            node.forget_reader("billing", uid=ALICE)


@pytest.mark.parametrize("uid", [BOB, OWNER])
async def test_crafted_name_cannot_reach_another_namespace(host, uid):
    async with host.node(MemoryStore()), host.client(ALICE) as alice:
        await create(alice)
        async with host.client(uid) as other:
            for name in (
                reader_key("billing", ALICE),
                "\0billing",
                "billing\0",
                "x" * 256,
            ):
                with pytest.raises(StoreError, match="1 to 255 bytes"):
                    await create(other, name)
            await create(other, "x" * 255)


@pytest.mark.threat("local-user")
async def test_forged_frames_do_not_acknowledge_or_cancel_for_another_user(host):
    """A user forges frames to acknowledge, cancel or delete another user's durable subscription.
    They have no effect.
    """
    subscribe = {"number": 1, "op": "subscribe", **BILLING}
    async with host.node() as node, host.raw(OWNER) as owner, host.raw(ALICE) as alice:
        assert "answer" in await call(owner, **subscribe)
        await node.broadcast(b"1")
        ack_id = (await owner[0].next())[0]["message"]["place"]
        ack = {"op": "ack", "subscription": 1, "place": ack_id, "name": "billing", "uid": None}
        assert "error" in await call(alice, number=2, **ack)
        assert "answer" in await call(alice, **subscribe, uid=None)
        assert "error" in await call(alice, number=3, **ack)
        alice[1].write(pack({"number": 1, "op": "cancel"}))
        assert "error" in await call(alice, number=4, op="forget_reader", name="billing")
        assert "answer" in await call(owner, number=2, **ack)


async def test_admin_socket_has_no_durable_subscriptions(host):
    async with host.node() as node:
        await create(node)
        host.become(ALICE)
        reader, writer = await asyncio.open_unix_connection(str(socket_path(host.state_dir)))
        writer.write(json.dumps({"op": "subscribe", **BILLING}).encode() + b"\n")
        assert json.loads(await reader.readline())["ok"]
        await node.broadcast(b"1")
        await reader.readline()
        assert await consume(node, 1) == [b"1"]
        writer.close()


@pytest.mark.threat("local-user")
async def test_guests_cannot_use_up_the_names_of_others(host):
    """A user tries to use up all durable subscription names. Each user has a quota of 64, and at
    most 64 other users can have names.
    """
    async with host.node(store := MemoryStore()) as node, host.client(ALICE) as alice:
        await create(alice)
        async with host.client(BOB) as bob:
            for number in range(READERS_MAX):
                await create(bob, str(number))
            with pytest.raises(StoreError, match=r"limit is 64 durable subscription names"):
                await create(bob)
        for uid in range(BOB + 1, BOB + MAX_GUEST_USERS - 1):
            store.reader(reader_key("x", uid))
        async with host.client(BOB + 1_000) as late:
            with pytest.raises(StoreError, match="limit is 64 users"):
                await create(late)
            node.forget_reader("x", uid=BOB + 1)
            await create(late)
        for number in range(READERS_MAX - 1):
            await create(alice, str(number))
            await create(node, str(number))


async def test_wrapped_store_keeps_the_names_of_users_apart(host):
    async with (
        host.node(WrappedStore(MemoryStore())) as node,
        host.client(OWNER) as owner,
        host.client(ALICE) as alice,
    ):
        await create(owner)
        await create(alice)
        await node.broadcast(b"1")
        assert await consume(owner, 1) == [b"1"]
        assert await consume(alice, 1) == [b"1"]


async def test_unmapped_users_get_no_names(host):
    async with host.node(), host.client(NO_ID) as client:
        with pytest.raises(NotAllowed, match="user namespace"):
            await create(client)


async def test_guest_cannot_hold_the_connections_of_others(host, monkeypatch):
    monkeypatch.setattr(permissions, "MAX_GUEST_CONNECTIONS", 3)
    monkeypatch.setattr(client_sessions, "MAX_CLIENTS", 1)
    async with host.node(), contextlib.AsyncExitStack() as stack:
        *survivors, newest = [await stack.enter_async_context(host.raw(ALICE)) for _ in range(3)]
        survivors += [await stack.enter_async_context(host.raw(uid)) for uid in (BOB, OWNER)]
        with pytest.raises((EOFError, ConnectionError)):
            await asyncio.wait_for(newest[0].next(), WAIT_S)
        for uid in (ALICE, BOB):  # both have their share now
            with pytest.raises(ConnectionError, match="limit of 3 clients of other users"):
                await stack.enter_async_context(host.raw(uid))
        for each in survivors:
            assert "answer" in await call(each, number=1, op="members")


async def test_guest_cannot_keep_an_uncounted_socket_by_not_reading(host):
    async with host.node() as node:
        await node.broadcast_many([os.urandom(60_000) for _ in range(40)])
        host.become(ALICE)
        with socket.socket(socket.AF_UNIX) as non_reader:
            non_reader.connect(str(client_socket_path(host.state_dir)))
            non_reader.sendall(
                pack({"version": 1}) + pack({"number": 1, "op": "subscribe", "since": 0})
            )
            non_reader.setblocking(False)
            await until(lambda: unread_bytes(non_reader) > 50_000)
            for _ in range(100):  # one loop iteration for each message that fits in the buffers
                await asyncio.sleep(0)
            non_reader.shutdown(socket.SHUT_WR)
            hangup = select.poll()
            hangup.register(non_reader, select.POLLHUP)
            await until(lambda: hangup.poll(0))


def unread_bytes(connection):
    with contextlib.suppress(BlockingIOError):
        return len(connection.recv(1 << 20, socket.MSG_PEEK))
    return 0


async def test_stalled_uploads_of_a_guest_do_not_hold_up_the_owner(host, monkeypatch):
    size = 8 << 20
    monkeypatch.setattr(client_sessions, "upload_timeout", lambda _size: None)
    config = PlumtreeConfig.lan(max_message_size=size)
    async with host.node(MemoryStore(), config=config), contextlib.AsyncExitStack() as stack:
        for _ in range(9):
            _, writer = await stack.enter_async_context(host.raw(ALICE))
            writer.write(size.to_bytes(4, "big"))
        async with host.client(OWNER) as owner:
            await owner.broadcast(bytes(2 * LARGE_FRAME_BYTES))


async def test_budget_survives_a_waiter_that_is_cancelled_as_memory_is_freed():
    shared = client_quota.MemoryBudget(0)
    await shared.acquire(64 << 20)
    cancelled, waiting = (asyncio.create_task(shared.acquire(1)) for _ in range(2))
    await asyncio.sleep(0)
    cancelled.cancel()
    shared.release(1)
    await asyncio.wait_for(waiting, WAIT_S)
