"""Which frames a busy cluster sends on which QUIC stream, recorded at the receiving engines."""

import asyncio
from collections import defaultdict

import attrs
import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.messages.link import Lane
from plumtree_quic.net.engine import DatagramFrameReceived, StreamDataReceived
from plumtree_quic.net.engine.aioquic import AioquicEngine
from plumtree_quic.net.engine.selection import choose_engine
from tests.rigs import inside
from tests.rigs.engines import ON_BOTH
from tests.rigs.frames import frame_types
from tests.rigs.nodes import cluster, collect
from tests.rigs.waiting import until

GRAFT, IHAVE, GOSSIP = 0x10, 0x20, 0x30
DATAGRAM = 0x70


@pytest.mark.slow
@pytest.mark.parametrize("engine", ON_BOTH)
async def test_frame_kinds_use_separate_streams_and_probes_use_datagrams(
    pki,
    monkeypatch,
    engine,
):
    if engine == "qh3":
        from plumtree_quic.net.engine.qh3.engine import Qh3Engine as engine_class
    else:
        engine_class = AioquicEngine
    # Run the engines' one-time self-tests first, so that their streams are not recorded.
    choose_engine("auto")
    streams = defaultdict(bytearray)
    datagrams = []
    next_event_of = engine_class.next_event

    def recording(link_engine):
        event = next_event_of(link_engine)
        if isinstance(event, StreamDataReceived):
            streams[link_engine, event.stream_id] += event.data
        elif isinstance(event, DatagramFrameReceived):
            datagrams.append(event.data)
        return event

    monkeypatch.setattr(engine_class, "next_event", recording)
    config = PlumtreeConfig.lan(engine=engine, probe_interval=0.1, probe_timeout=0.1)
    async with cluster(pki, "abcd", config) as nodes:
        # Drop some pushes, so that there is something to graft.
        driver, push = inside.driver(nodes[0]), inside.driver(nodes[0])._push
        pushed = 0

        def lossy_push(effect, now):
            nonlocal pushed
            pushed += 1
            peers = effect.peers if pushed % 3 else effect.peers[1:]
            push(attrs.evolve(effect, peers=peers), now)

        monkeypatch.setattr(driver, "_push", lossy_push)
        subscriptions = [node.subscribe() for node in nodes[1:]]
        for number in range(60):
            await nodes[0].broadcast(b"%d" % number)
            await asyncio.sleep(0.005)
        for subscription in subscriptions:
            await collect(subscription, 60)
        # An Ack is sent as a datagram only if it has a membership update to carry.
        for node in nodes:
            await node.describe(role="test")
        await until(lambda: {0x71, 0x72} <= {data[0] for data in datagrams})

    kinds = {key: {kind & 0xF0 for kind in frame_types(data)} for key, data in streams.items()}
    seen = set().union(*kinds.values())
    assert {GRAFT, IHAVE, GOSSIP} <= seen
    assert DATAGRAM not in seen
    for key, found in kinds.items():
        assert len(found) <= 1, (key[1], found)
        assert found <= {streams[key][0] << 4}
        assert streams[key][0] in set(Lane)
    # 0x7f pads path MTU probes. Everything else is Ping or Ack.
    assert {data[0] for data in datagrams} <= {0x71, 0x72, 0x7F}
