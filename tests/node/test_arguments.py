"""Each call rejects an invalid argument by name, and without side effects."""

import array
import asyncio
import datetime
import enum
import math

import pytest

from plumtree_quic import (
    ConfigError,
    MemoryStore,
    Node,
    NodeId,
    PlumtreeConfig,
    PlumtreeError,
    QuicConfig,
    SqliteStore,
)
from plumtree_quic.config import Settings, arguments
from tests.rigs import inside
from tests.rigs.nodes import quic

B = "spiffe://test/node/b"
BAD_STRINGS = (["orders"], b"orders", 5, ("orders",))
BAD_TOPIC_NAMES = (b"orders", 5, "x" * 256, "orders\n", "\ud800", "\u202eorders")
BAD_TOPICS = (*BAD_STRINGS, *BAD_TOPIC_NAMES)
BAD_SECONDS = (math.nan, "5", b"5", True, [5], datetime.timedelta(seconds=5))
BAD_BYTES = ("text", {"a": 1}, [1, 2], 5, None, 2.5, {1}, object())
BAD_COUNTS = ("5", None, 2.5, math.nan, True, -1)


class Topic(enum.StrEnum):
    ORDERS = "orders"


def options(pki, name="a", **more):
    return {"quic": quic(pki, name), "config": PlumtreeConfig.lan(), "listen": "127.0.0.1:0"} | more


def calls(silent):
    """Yield (argument name, call that takes a value for it, invalid values)."""
    yield "payload", lambda a, x: a.broadcast(x), BAD_BYTES
    yield "topic", lambda a, x: a.broadcast(b"", x), (*BAD_TOPICS, None)
    yield "timeout", lambda a, x: a.broadcast(b"", timeout=x), (*BAD_SECONDS, -1)
    yield "trace", lambda a, x: a.broadcast(b"", trace=x), (b"00-ab", 5)
    yield "headers", lambda a, x: a.broadcast(b"", headers=x), ("a:b", 5, [], {"A": "b"}, {"a": 5})
    yield "headers", lambda a, x: a.broadcast_many([b""], headers=x), ({"a": None}, {5: "a"})
    yield "payloads", lambda a, x: a.broadcast_many(x), (*BAD_BYTES, b"one", [], [b"1", "2"], [5])
    yield "topic", lambda a, x: a.broadcast_many([b""], x), (*BAD_TOPICS, None)
    yield (
        "topic",
        lambda a, x: a.subscribe(x),
        (*BAD_TOPIC_NAMES, [], [None], *([x] for x in BAD_TOPIC_NAMES)),
    )
    yield "own", lambda a, x: a.subscribe(own=x), ("false", None, 2, [])
    yield "buffer", lambda a, x: a.subscribe(buffer=x), (*BAD_COUNTS, 0)
    yield "buffer_bytes", lambda a, x: a.subscribe(buffer_bytes=x), (*BAD_COUNTS, 0)
    yield "order", lambda a, x: a.subscribe(order=x), ("lifo", ["fifo"], b"fifo")
    yield (
        "gap_timeout",
        lambda a, x: a.subscribe(order="fifo", gap_timeout=x),
        (*BAD_SECONDS, -1, math.inf),
    )
    yield "gap_timeout", lambda a, x: a.subscribe(gap_timeout=x), (1.0, "1")
    yield "when_full", lambda a, x: a.subscribe(when_full=x), ("block", 5, ["wait"])
    yield (
        "since",
        lambda a, x: a.subscribe(since=x),
        (*BAD_SECONDS, -1, datetime.date(2020, 1, 1), "2020-01-01", 1e12),
    )
    yield "ack", lambda a, x: a.subscribe(ack=x), (True, None, "always", ["manual"])
    yield "name", lambda a, x: a.subscribe(ack="manual", name=x), (*BAD_STRINGS, None, "")
    yield "name", lambda a, x: a.forget_reader(x), (*BAD_STRINGS, None)
    for send in (Node.send, Node.request):
        yield (
            "node_id",
            lambda a, x, send=send: send(a, x, b""),
            (None, 5, b"spiffe://test/node/b", "b", [B], "spiffe://test"),
        )
        yield "payload", lambda a, x, send=send: send(a, B, x), BAD_BYTES
    yield "timeout", lambda a, x: a.request(B, b"", x), (*BAD_SECONDS, -1)
    yield "count", lambda a, x: a.wait_for_peers(x), BAD_COUNTS
    yield "timeout", lambda a, x: a.wait_for_peers(1, x), (*BAD_SECONDS, -1)
    yield (
        "seeds",
        lambda a, x: a.join(x),
        (silent, silent.encode(), None, 5, [("127.0.0.1", 0)], [None], [silent.encode()]),
    )
    yield "dialed", lambda a, x: a.join(x), (["127.0.0.1:0"], [":7946"])
    yield "timeout", lambda a, x: a.join([silent], timeout=x), (*BAD_SECONDS, -1)


async def invoke(call, node, value):
    result = call(node, value)
    if asyncio.iscoroutine(result):
        await result


async def test_invalid_argument_is_rejected_by_name_and_changes_nothing(pki, silent):
    async with Node(**options(pki, store=MemoryStore())) as a:
        for name, call, values in calls(silent):
            for value in values:
                with pytest.raises(ConfigError, match=rf"\b{name}\b"):
                    await invoke(call, a, value)
        assert a.stats()["messages_accepted"] == 0
        assert not [*inside.subscriptions(a)]
        assert inside.dialer(a).seeds == []


async def test_covered_requires_a_count_or_a_fraction(pki):
    async with Node(**options(pki)) as a:
        receipt = await a.broadcast(b"")
        for value in (0, -1, 0.0, 1.5, math.nan, "1", None, True, [1]):
            with pytest.raises(ConfigError, match=r"\benough\b"):
                await receipt.covered(value)
        for value in BAD_SECONDS:
            with pytest.raises(ConfigError, match=r"\btimeout\b"):
                await receipt.covered(timeout=value)
        assert (await receipt.covered(timeout=None)).missing == ()


async def test_invalid_broadcasts_do_not_affect_concurrent_valid_ones(pki):
    async with Node(**options(pki)) as a, a.subscribe(own=True) as messages:
        results = await asyncio.gather(
            a.broadcast(b"1"),
            a.broadcast(b"none", topic=None),
            a.broadcast(b"2", topic=Topic.ORDERS),
            a.broadcast("text"),
            a.broadcast(b"3"),
            return_exceptions=True,
        )
        assert [isinstance(each, ConfigError) for each in results] == [0, 1, 0, 1, 0]
        received = [await anext(messages) for _ in range(3)]
        assert [(each.topic, each.payload) for each in received] == [
            ("", b"1"),
            ("orders", b"2"),
            ("", b"3"),
        ]
        assert type(received[1].topic) is str


async def test_any_bytes_like_payload_is_accepted_and_copied(pki):
    async with Node(**options(pki)) as a, a.subscribe(own=True) as messages:
        mutable = bytearray(b"one")
        await a.broadcast(mutable)
        mutable[:] = b"two"
        await a.broadcast(memoryview(mutable)[::-1])
        await a.broadcast(array.array("H", [0x4141]))
        received = [(await anext(messages)).payload for _ in range(3)]
        assert received == [b"one", b"owt", b"AA"]


async def test_negative_timeout_raises_timeout_error(pki):
    async with Node(**options(pki)) as a:
        for call in (a.broadcast(b"", timeout=-0.1), a.wait_for_peers(1, -0.1)):
            with pytest.raises(TimeoutError, match="the deadline has already passed"):
                await call
        assert a.stats()["messages_accepted"] == 0


async def test_seeds_can_be_a_generator(pki):
    async with Node(**options(pki)) as a, Node(**options(pki, "b")) as b:
        assert await b.join(each for each in [a.address]) == 1


@pytest.mark.parametrize(
    ("name", "values"),
    {
        "quic": (None, "a.crt", QuicConfig),
        "config": ({"max_peers": 3}, "lan", PlumtreeConfig),
        "listen": (7946, None, ("127.0.0.1", 0), b"127.0.0.1:0"),
        "advertise": (7946, b"10.0.0.1"),
        "policy": (5, {}, ""),
        "security_log": (5, b"log"),
        "store": ("messages.db", MemoryStore, 5),
        "state_dir": (5, b"state", ""),
        "tracer": ("orders", object()),
    }.items(),
)
def test_node_constructor_rejects_invalid_arguments(pki, name, values):
    for value in values:
        with pytest.raises(ConfigError, match=rf"\b{name}\b"):
            Node(**options(pki, **{name: value}))


@pytest.mark.parametrize("kind", [MemoryStore, SqliteStore])
def test_store_constructor_rejects_invalid_arguments(kind, tmp_path):
    path = () if kind is MemoryStore else (tmp_path / "a.db",)
    for name, values in (
        ("retention_s", BAD_SECONDS),
        ("messages_max", [each for each in BAD_COUNTS if each is not None]),
        ("bytes_max", BAD_COUNTS),
    ):
        for value in values:
            with pytest.raises(ConfigError, match=rf"\b{name}\b"):
                kind(*path, **{name: value})
    for value in (None, 5, b"a.db", ""):
        with pytest.raises(ConfigError, match=r"\bpath\b"):
            SqliteStore(value)


def test_config_loaders_reject_invalid_arguments():
    for read in (PlumtreeConfig.from_env, Node.from_env, Settings.read):
        for value in (
            5,
            ["PLUMTREE_LINGER=1"],
            "PLUMTREE_LINGER=1",
            {"PLUMTREE_LINGER": 5},
            {5: ""},
        ):
            with pytest.raises(ConfigError, match=r"^environ\b"):
                read(value)
    for value in (None, 5, b"node.toml", ""):
        with pytest.raises(ConfigError, match=r"^path\b"):
            PlumtreeConfig.from_toml(value)
    for value in (None, 5, b"spiffe://test/node/b"):
        with pytest.raises(ConfigError, match="must be a string"):
            NodeId.parse(value)


def test_errors_describe_the_value_and_suggest_a_fix():
    with pytest.raises(ConfigError, match=r"payload is of type str: must be .*payload\.encode\(\)"):
        arguments.check_bytes("payload", "secret")
    with pytest.raises(ConfigError, match=r"json\.dumps\(payload\)"):
        arguments.check_bytes("payload", {})
    with pytest.raises(PlumtreeError, match=r"timeout\.total_seconds\(\)"):
        arguments.check_timeout(datetime.timedelta(1))
    with pytest.raises(ConfigError, match=r"MemoryStore\(\.\.\.\)"):
        arguments.check_methods("store", MemoryStore, ("close",), "a store")
