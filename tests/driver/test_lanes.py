"""What a busy cluster puts into which QUIC stream, recorded as the engines receive it."""

import asyncio
from collections import defaultdict

import attrs
import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.messages import Lane
from plumtree_quic.net.engine import DatagramFrameReceived, StreamDataReceived
from plumtree_quic.net.engine.aioquic import AioquicEngine
from plumtree_quic.net.engine.selection import choose_engine
from tests.rigs import inside
from tests.rigs.engines import ON_BOTH
from tests.rigs.frames import frame_types
from tests.rigs.nodes import cluster, collect

GRAFT, IHAVE, GOSSIP = 0x10, 0x20, 0x30
DATAGRAM = 0x70


@pytest.mark.parametrize("engine", ON_BOTH)
async def test_gossip_ihave_and_graft_never_share_a_stream_and_probes_are_datagrams_only(
    pki,
    monkeypatch,
    engine,
):
    if engine == "qh3":
        from plumtree_quic.net.engine.qh3.engine import Qh3Engine as carrier
    else:
        carrier = AioquicEngine
    # The self-tests at the first start have lanes, too, with other things on them.
    choose_engine("auto")
    streams = defaultdict(bytearray)
    datagrams = []
    taken = carrier.next_event

    def recording(link_engine):
        event = taken(link_engine)
        if isinstance(event, StreamDataReceived):
            streams[link_engine, event.stream_id] += event.data
        elif isinstance(event, DatagramFrameReceived):
            datagrams.append(event.data)
        return event

    monkeypatch.setattr(carrier, "next_event", recording)
    config = PlumtreeConfig.lan(engine=engine, probe_interval=0.1, probe_timeout=0.1)
    async with cluster(pki, "abcd", config) as nodes:
        # One of the pushes is lost now and then, so that there is something to graft.
        driver, pushes = inside.driver(nodes[0]), inside.driver(nodes[0])._push
        pushed = 0

        def forgetful(effect, now):
            nonlocal pushed
            pushed += 1
            peers = effect.peers if pushed % 3 else effect.peers[1:]
            pushes(attrs.evolve(effect, peers=peers), now)

        monkeypatch.setattr(driver, "_push", forgetful)
        subscriptions = [node.subscribe() for node in nodes[1:]]
        for number in range(60):
            await nodes[0].broadcast(b"%d" % number)
            await asyncio.sleep(0.005)
        for subscription in subscriptions:
            await collect(subscription, 60)

    kinds = {key: {kind & 0xF0 for kind in frame_types(data)} for key, data in streams.items()}
    seen = set().union(*kinds.values())
    assert {GRAFT, IHAVE, GOSSIP} <= seen
    assert DATAGRAM not in seen
    for key, found in kinds.items():
        assert len(found) <= 1, (key[1], found)
        assert found <= {streams[key][0] << 4}
        assert streams[key][0] in set(Lane)
    assert datagrams
    # 0x7f pads packet size probes; everything else is Ping or Ack.
    assert {data[0] for data in datagrams} <= {0x71, 0x72, 0x7F}
    assert {0x71, 0x72} <= {data[0] for data in datagrams}
