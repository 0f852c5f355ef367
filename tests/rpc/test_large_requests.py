"""Requests and replies up to `max_message_size`, between real nodes."""

import asyncio
import random

import pytest

from plumtree_quic import LinkError, MessageTooLarge, PlumtreeConfig, RemoteError
from plumtree_quic.driver.direct.piece_sender import PieceSender
from tests.rigs import inside
from tests.rigs.nodes import cluster, node, running
from tests.rigs.waiting import until

pytestmark = pytest.mark.slow

MIB = 1 << 20
CONFIG = PlumtreeConfig.lan(max_message_size=6 * MIB)


def thumbnail(request):
    """Reply with as much data as the request had."""
    return request.payload[::-1] + request.headers["size"].encode()


async def test_request_and_reply_of_5_mb(pki):
    picture = random.Random(1).randbytes(5_000_000)
    async with cluster(pki, "ab", CONFIG) as (a, b):
        for each in (a, b):
            each.handler("thumbnail", thumbnail, concurrency=2)
        await until(lambda: all(each.handlers for each in a.members()))
        options = {"handler": "thumbnail", "headers": {"size": "64"}, "timeout": 60}
        assert await a.request_any(picture, **options) == picture[::-1] + b"64"
        assert await a.request(a.id, picture, **options) == picture[::-1] + b"64"
        (reply,) = [each async for each in a.request_all(picture[:MIB], **options)]
        assert reply.payload == picture[MIB - 1 :: -1] + b"64"
        for each in (a, b):
            await until(lambda each=each: not each.stats()["pieces_held_bytes"])
            assert not each.stats()["strikes"]


async def test_single_frame_reply_above_the_callers_limit_fails(pki):
    tiny = PlumtreeConfig.lan(max_message_size=10)
    async with running(node(pki, "a", tiny), node(pki, "b", CONFIG)) as (a, b):
        b.handler("grow", lambda request: bytes(int(request.payload)))
        assert await a.request(b.id, b"10", handler="grow") == bytes(10)
        with pytest.raises(RemoteError, match="MessageTooLarge: the reply of 11 bytes"):
            await a.request(b.id, b"11", handler="grow")


async def test_oversized_reply_fails_the_call_and_logs_the_handler(pki, caplog):
    small = PlumtreeConfig.lan(max_message_size=MIB)
    async with running(node(pki, "a", small), node(pki, "b", CONFIG)) as (a, b):

        @b.handler("grow")
        async def grow(request):
            return bytes(int(request.payload))

        for size in (2 * MIB, 7 * MIB):
            caplog.clear()
            with pytest.raises(RemoteError, match=r"MessageTooLarge: .* 'grow'") as failed:
                await a.request(b.id, b"%d" % size, handler="grow", timeout=60)
            assert failed.value.kind == "MessageTooLarge"
            await until(lambda: "handler 'grow'" in caplog.text)
        assert b.stats()["handlers_running"] == 0
        assert len(await a.request(b.id, b"%d" % MIB, handler="grow", timeout=60)) == MIB


async def test_request_above_a_members_limit_fails_over(pki):
    small = PlumtreeConfig.lan()
    nodes = node(pki, "a", CONFIG), node(pki, "b", small), node(pki, "c", CONFIG)
    for each in nodes[1:]:
        each.handler("size", lambda request: b"%d" % len(request.payload))
    async with running(*nodes) as (a, b, c):
        await until(lambda: sum(each.handlers == ("size",) for each in a.members()) == 2)
        options = {"handler": "size", "timeout": 60}
        with pytest.raises(MessageTooLarge, match="remote max_message_size"):
            await a.request(b.id, bytes(MIB), **options)
        with pytest.raises(MessageTooLarge, match="remote max_message_size"):
            await a.request_any(bytes(MIB), among=[b.id], **options)
        for _ in range(4):
            assert await a.request_any(bytes(MIB), **options) == b"%d" % MIB
        replies = {each.origin: each.error async for each in a.request_all(bytes(MIB), **options)}
        assert isinstance(replies[b.id], MessageTooLarge)
        assert replies[c.id] is None
        assert b.stats()["pieces_received"] == 0


async def test_handler_did_not_run_if_the_member_fails_mid_transfer(pki, monkeypatch):
    monkeypatch.setattr(PieceSender, "advance", lambda *_: None)
    async with cluster(pki, "ab", CONFIG) as (a, b):
        started = []
        b.handler("size", lambda request: started.append(request) or b"")
        call = a.request(b.id, bytes(MIB), handler="size", timeout=60)

        async def end():
            await until(lambda: b.stats()["pieces_held_bytes"])
            inside.abort(b)

        task = asyncio.create_task(end())
        with pytest.raises(LinkError, match="did not run: only 0 of 1048576 bytes"):
            await call
        await task
        assert not started
