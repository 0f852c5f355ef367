"""A peer over its quota is throttled, demoted and disconnected, without affecting others."""

import asyncio
import functools
from math import inf

import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.driver.auth.quota import LIMITS
from plumtree_quic.messages.direct import Direct
from plumtree_quic.messages.link import Lane
from plumtree_quic.messages.membership import BucketHashes, StateUpdates
from plumtree_quic.net.settings import NetSettings
from plumtree_quic.proto.effects import Strike
from tests.rigs import inside
from tests.rigs.nodes import RecordingDelegate, cluster, joined, node, running
from tests.rigs.waiting import until

pytestmark = pytest.mark.slow


@pytest.mark.threat("member")
async def test_peer_over_its_quota_is_throttled_demoted_and_disconnected(
    pki, monkeypatch, tmp_path
):
    """A member keeps exceeding a frame quota. The excess is dropped; the member is demoted from
    parent after 5 s and disconnected after 15 s. Other peers are unaffected.
    """
    # Each step is enabled once the previous one is seen, so that a pause cannot skip or repeat one.
    # test_quota_rules.py checks their timing.
    for name in ("DEMOTE_AFTER_S", "DISCONNECT_AFTER_S", "RESET_AFTER_S"):
        monkeypatch.setattr(f"plumtree_quic.driver.auth.quota.{name}", inf)
    watch, log = RecordingDelegate(), tmp_path / "security.jsonl"
    async with running(
        node(pki, "a", delegate=watch, security_log=log), node(pki, "b"), node(pki, "evil")
    ) as (a, b, evil):
        # evil is the tree parent for its own messages until it is demoted.
        await evil.broadcast(b"mine")
        await until(lambda: a.stats()["messages_delivered"] == 1)

        async def flood():
            while (link := inside.link(evil, a.id)) is not None:
                # Without regard for credit, evil would close the link over its own send backlog.
                while link.send_capacity(Lane.SYNC) > 0:
                    link.send(BucketHashes(bytes(2_048)))
                inside.turn(evil)
                await asyncio.sleep(0.01)

        flooding = asyncio.ensure_future(flood())
        await until(lambda: a.stats()["frames_throttled"] > 100)
        monkeypatch.setattr("plumtree_quic.driver.auth.quota.DEMOTE_AFTER_S", 0.0)
        await until(lambda: watch.of("quota.demoted"))
        monkeypatch.setattr("plumtree_quic.driver.auth.quota.DISCONNECT_AFTER_S", 0.0)
        await until(lambda: watch.of("quota.cut"))
        flooding.cancel()
        assert watch.of("quota.throttled")[0]["what"] == "BucketHashes frames"
        assert len(watch.of("quota.demoted")) == len(watch.of("quota.cut")) == 1
        assert {each["peer"] for kind, each in watch.events if "quota" in kind} == {evil.id}
        stats = a.stats()
        assert (stats["peers_demoted"], stats["peers_cut"]) == (1, 1)
        # Each step is logged once per interval, not once per frame.
        assert 3 <= len(log.read_text().splitlines()) <= 10
        # b is unaffected.
        await b.broadcast(b"hello")
        await until(lambda: a.stats()["messages_delivered"] == 2)
        assert b.id in {peer.node_id for peer in a.peers()}


async def test_quotas_do_not_throttle_honest_traffic(pki):
    async with cluster(pki, "ab") as (a, b):
        for number in range(20_000):
            await a.broadcast(b"%d" % number)
        await until(lambda: b.stats()["messages_delivered"] == 20_000)
        assert a.stats()["frames_throttled"] == b.stats()["frames_throttled"] == 0


@pytest.mark.threat("member")
async def test_reconnecting_does_not_reset_quotas_or_strikes(pki, monkeypatch):
    """A member reconnects to clear its quota and its strikes (recorded violations). Both carry over
    to the new link.
    """
    # At the real rate, the bucket would refill if the frames were spread over 0.2 s.
    monkeypatch.setitem(LIMITS, StateUpdates, (0.001, 4_000.0))
    watch = RecordingDelegate()
    async with running(node(pki, "a", delegate=watch), node(pki, "evil")) as (a, evil):
        link = inside.link(evil, a.id)
        for _ in range(4_100):
            link.send(StateUpdates(()))
        inside.turn(evil)
        await until(lambda: a.stats()["frames_throttled"] > 0)
        inside.perform(a, [Strike(evil.id, "a"), Strike(evil.id, "b")])
        quota = inside.accounts(a).quota(evil.id)
        link.close(0x10, "again", inside.now(a))
        inside.turn(evil)
        await until(lambda: not a.peers())
        await until(lambda: a.peers() and evil.peers())
        assert inside.accounts(a).quota(evil.id) is quota
        assert not watch.of("limit.hit")
        inside.perform(a, [Strike(evil.id, "c")])
        await until(lambda: watch.of("limit.hit"))


@pytest.mark.threat("sybil")
async def test_banned_peer_cannot_return_under_a_new_instance_name(pki, monkeypatch):
    """A banned member returns under a new instance name. It is rejected, because bans apply to the
    certificate.
    """
    monkeypatch.setattr("plumtree_quic.driver.auth.quota.BAN_DURATION_S", 3600.0)
    monkeypatch.setattr("plumtree_quic.driver.dialer.MIN_REJECTED_BACKOFF_S", 0.0)
    eager = functools.partial(NetSettings, rejected_backoff_s=0.0, redial_backoff_s=(0.1, 0.2))
    monkeypatch.setattr("plumtree_quic.driver.driver.NetSettings", eager)
    watch, stolen = RecordingDelegate(), pki.node("api")
    async with node(pki, "a", delegate=watch) as a:
        async with node(pki, cert=stolen, instance="first") as first:
            await joined(a, first)
            inside.perform(a, [Strike(first.id, "bad")] * 3)
            inside.turn(a)
            await until(lambda: inside.link(a, first.id) is None)
        async with node(pki, cert=stolen, instance="second", seeds=[a.address]) as second:
            rejections = len(watch.of("handshake.rejected"))
            await until(lambda: len(watch.of("handshake.rejected")) > rejections)
            assert watch.of("handshake.rejected")[-1]["reason"] == "not admitted"
            assert watch.of("handshake.rejected")[-1]["cause"].startswith("banned")
            assert not a.peers()
            # A replica with its own certificate is not banned.
            async with node(pki, cert=pki.node("api"), instance="third") as third:
                await joined(a, third)
            inside.lift_bans(a)
            await until(lambda: second.id in [each.node_id for each in a.peers()])


@pytest.mark.threat("member")
async def test_requests_over_the_quota_are_slowed_but_all_answered(pki, monkeypatch):
    """A member exceeds its quota of RPC requests. It is slowed down, and every request is answered.

    Both directions exceed the quota, and need several windows of credit.
    """
    monkeypatch.setitem(LIMITS, Direct, (500.0, 50.0))
    payload = bytes(1_000)
    async with cluster(pki, "ab") as (a, b):

        async def echo(request):
            return request.payload

        async def call_repeatedly():
            return [await a.request(b.id, payload, 60, handler="echo") for _ in range(10)]

        b.handler("echo", echo)
        assert (
            await asyncio.gather(*(call_repeatedly() for _ in range(100))) == [[payload] * 10] * 100
        )
        for each in (a, b):
            stats = each.stats()
            assert stats["lanes_paused"] > 0
            assert (stats["frames_throttled"], stats["links_down"]) == (0, 0)


@pytest.mark.threat("member")
async def test_paused_peer_cannot_send_more_than_its_window(pki, monkeypatch):
    """A member exceeds 20,000 direct messages per second. It gets no more flow-control credit on
    that lane; other lanes keep working, and nothing is dropped.
    """
    monkeypatch.setitem(LIMITS, Direct, (0.001, 1.0))
    got, watch = [], RecordingDelegate()
    watch.on_direct = lambda _sender, payload: got.append(payload)
    async with cluster(pki, "ab", delegates={"b": watch}) as (a, b):
        sent = 0

        async def flood():
            nonlocal sent
            while True:
                await a.send(b.id, bytes(10_000))
                sent += 10_000

        flooding = asyncio.create_task(flood())
        await until(lambda: b.stats()["lanes_paused"])
        # Other lanes are unaffected. Any credit would have arrived before this reply.
        await (await a.broadcast(b"still here")).covered(1)
        flooding.cancel()
        assert sent <= PlumtreeConfig.lan().lane_window + 10_000
        # The last message is incomplete. It arrives when the link is replaced.
        assert inside.endpoint(b).replace(a.id, inside.now(b))
        inside.turn(b)
        await until(lambda: sum(map(len, got)) == sent)
