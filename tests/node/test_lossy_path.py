"""Packet loss on a real link lowers the peer's score."""

import asyncio

from tests.rigs.nodes import behind_relay, running
from tests.rigs.relay import Faults, Relay
from tests.rigs.waiting import WAIT_S


def lossless_score(peer):
    return 1 / (1 + 1000 * peer.rtt_s)


async def test_lossy_peer_scores_lower_than_its_round_trip_time_implies(pki):
    async with Relay(seed=1) as relay, running(*behind_relay(relay, pki, "ab")) as (a, _):
        relay.faults = Faults(loss=0.25, delay_s=0.002)
        async with asyncio.timeout(WAIT_S):
            (peer,) = a.peers()
            while peer.score > 0.8 * lossless_score(peer):
                await a.broadcast(bytes(1_000))
                await asyncio.sleep(0.01)
                (peer,) = a.peers()
