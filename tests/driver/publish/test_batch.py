"""A message that peers could not decode fails for its own caller and affects no other message."""

import pytest

from plumtree_quic import ConfigError, MessageTooLarge, PlumtreeConfig, wire
from plumtree_quic.driver.publish.batch import Batch
from plumtree_quic.messages.direct import Direct, DirectKind
from tests.rigs import inside
from tests.rigs.nodes import cluster, collect
from tests.rigs.private import NO_PRIVATE_TOPICS

BAD = {
    "topic is None": (None, b"x", b""),
    "topic is bytes": (b"orders", b"x", b""),
    "topic is a list": (["orders"], b"x", b""),
    "topic has a lone surrogate": ("\ud800", b"x", b""),
    "topic has a newline": ("a\nb", b"x", b""),
    "topic is too long": ("é" * 128, b"x", b""),
    "payload is str": ("orders", "x", b""),
    "payload is int": ("orders", 5, b""),
    "payload is too long": ("orders", bytes(wire.MAX_PAYLOAD_BYTES + 1), b""),
    "trace is truncated": ("orders", b"x", bytes(wire.TRACE_BYTES - 1)),
}


@pytest.mark.slow
@pytest.mark.parametrize("bad", BAD.values(), ids=BAD)
async def test_invalid_message_fails_only_its_own_caller(pki, bad):
    async with cluster(pki, "ab") as (a, b), b.subscribe() as messages:
        publisher = inside.publisher(a)
        topic, payload, trace = bad
        first, *_ = publisher.accept("orders", [b"before"])
        with pytest.raises((ConfigError, MessageTooLarge)):
            publisher.accept(topic, [payload], trace)
        last, *_ = publisher.accept("orders", [b"after"])
        assert last == first + 1
        assert [each.payload for each in await collect(messages, 2)] == [b"before", b"after"]
        assert a.stats()["errors"] == 0


async def test_oversized_direct_message_raises_without_closing_the_link(pki):
    async with cluster(pki, "ab") as (a, b), b.subscribe() as messages:
        too_long = Direct(DirectKind.MESSAGE, 1, bytes(wire.MAX_PAYLOAD_BYTES + 1))
        with pytest.raises(MessageTooLarge):
            inside.driver(a).direct.send(b.id, too_long)
        await a.broadcast(b"after")
        assert [each.payload for each in await collect(messages, 1)] == [b"after"]
        assert b.stats()["links_down"] == 0


def test_completely_full_bundle_can_be_decoded():
    """The longest topics, a trace for each message, and no byte to spare."""
    bundles, trace = [], bytes(range(1, wire.TRACE_BYTES + 1))

    def flush():
        bundles.append(batch.contents())
        batch.clear()

    batch = Batch(PlumtreeConfig(), lambda: 0.0, flush, NO_PRIVATE_TOPICS)
    for number in range(1_000):
        batch.add(f"{number % wire.MAX_TOPICS:0255d}", b"x" * 40, trace)
    messages, traces, headers = bundles[0]
    bundle = wire.build_bundle(
        origin=bytes(16),
        epoch=1,
        first=1,
        messages=messages,
        traces=traces,
        headers=headers,
        sign=lambda _header, _body: bytes(wire.MAX_SIGNATURE_BYTES),
    )
    assert wire.open_bundle(wire.parse_bundle(bundle.raw)) == messages
