"""The fastest ordinary use of each frame stays within its quota.

A scenario names the frames that it is responsible for. It fails if one of them is never sent, or if
any frame is dropped.
"""

import asyncio
import functools
import inspect
from math import inf
from random import Random

import pytest

from plumtree_quic import Message, Node, PlumtreeConfig, Policy, SyncConfig
from plumtree_quic.driver.auth.quota import ALL_BUNDLES_PER_S, LIMITS
from plumtree_quic.driver.auth.sealer import MAX_SINGLE_TOPIC_KEYS
from plumtree_quic.messages.absences import Absence, Claim, Keep, KeepReply
from plumtree_quic.messages.broadcast import (
    Behind,
    Checkpoint,
    Chunk,
    CoverageQuery,
    CoverageReply,
    Digest,
    DigestHashes,
    Gossip,
    Graft,
    GraftRefused,
    IHave,
    Prune,
    Repair,
)
from plumtree_quic.messages.direct import Direct, Piece
from plumtree_quic.messages.keys import (
    GrantReceipt,
    KeyHandover,
    KeyReply,
    KeyRequest,
    KeysTaken,
    RelayedGrant,
    RelayedKeyRequest,
)
from plumtree_quic.messages.link import (
    Certificates,
    CertificatesRequest,
    Goodbye,
    LinkWanted,
    Undialable,
)
from plumtree_quic.messages.membership import (
    Ack,
    BucketHashes,
    MemberEntries,
    Ping,
    Records,
    RecordsRequest,
    StateUpdates,
)
from plumtree_quic.proto.effects import Send
from plumtree_quic.proto.flow.lag_notices import LagNotices
from plumtree_quic.proto.flow.receivers import MAX_SLOW_S
from plumtree_quic.proto.keys import pacing
from plumtree_quic.proto.keys.routes import IDENTITY_LIMIT
from plumtree_quic.security.private.keyring import KEY_OVERHEAD_BYTES, MAX_KEYRING_BYTES
from plumtree_quic.security.signatures import SignatureKind
from plumtree_quic.security.verifier import MessageVerifier
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.keys import Authority, SimCertificateCache
from plumtree_quic.testing import cluster, run_in_virtual_time
from tests.rigs.broadcast import Net, bundle, key, node
from tests.rigs.private import policy_text, read_rule
from tests.rigs.quotas import QuotaMeter
from tests.rigs.topology import connected_by

# Bundles and direct frames are slowed down instead of dropped, and coverage queries are shared.
TESTED_ELSEWHERE = {Gossip, Chunk, Repair, Direct, Piece, CoverageQuery, CoverageReply}
RELAYED_PER_S = int(ALL_BUNDLES_PER_S[0])

tested_here = set()


@pytest.fixture
def meter(monkeypatch):
    return QuotaMeter(monkeypatch)


def scenario(*frame_types):
    """Declare a test as the fastest ordinary use of these frames. It may be async."""
    tested_here.update(frame_types)

    def decorate(test):
        @functools.wraps(test)
        def run(meter, **fixtures):
            result = test(meter, **fixtures)
            if inspect.iscoroutine(result):
                run_in_virtual_time(result)
            assert meter.dropped == {}
            assert [each for each in frame_types if not meter.received[each]] == []

        return run

    return decorate


def test_every_quota_has_a_scenario():
    # A link consumes Goodbye itself, so that quota is never charged.
    assert set(LIMITS) - {Goodbye} == tested_here | TESTED_ELSEWHERE


# --- membership -----------------------------------------------------------------------------------


async def echo(request):
    return request.payload


@pytest.mark.slow
@scenario(StateUpdates, Records, RecordsRequest)
async def test_members_update_their_metadata_in_a_loop(meter):
    async with cluster(5) as net:
        for number in range(500):
            for member in net:
                await member.describe(number=number)
                if number < 50:
                    member.handler(f"echo{number}", echo)
            await asyncio.sleep(0.002)
        await net.converged()


@pytest.mark.slow
@scenario(StateUpdates, Records, RecordsRequest, MemberEntries, LinkWanted)
def test_many_members_join_through_one_seed_at_once(meter):
    sim = Cluster()
    sim.start_many(40)
    assert sim.run(30, sim.views_agree)


@pytest.mark.slow
@scenario(Ping, Ack, BucketHashes, DigestHashes, Digest)
async def test_shortest_intervals_on_a_lossy_link(meter):
    config = PlumtreeConfig.lan(
        probe_interval=0.05,
        probe_timeout=0.01,
        maintenance_interval=0.05,
        maintenance_jitter=0,
        sync=SyncConfig(sync_interval=0.1),
    )
    async with cluster(2, config=config) as net:
        with net.lose(0.2):
            await asyncio.sleep(30)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["script", "script{}"], ids=["one name", "many names"])
@scenario(Checkpoint, Absence, LinkWanted, BucketHashes, DigestHashes)
async def test_short_lived_publishers_run_back_to_back(meter, name):
    async with cluster(2) as net:
        for number in range(40):
            async with net.node(name.format(number)) as script:
                await script.ready()
                await net[0].broadcast(b"")
                await script.broadcast(b"")
                if number % 10 == 0:
                    await asyncio.sleep(1)


@pytest.mark.slow
@scenario(Keep, KeepReply, Claim)
async def test_subscriber_with_a_large_backlog_restarts_in_a_loop(meter):
    async def index(message):
        await asyncio.sleep(0.1)

    async with cluster(0, config=PlumtreeConfig(shutdown_timeout=1)) as net:
        web = net.node("web")
        await web.start()
        for number in range(8):
            shop = net.node("shop")
            shop.subscriber("orders", index)
            async with shop:
                await shop.ready()
                if number == 0:
                    for _ in range(200):
                        await web.broadcast(Random(1).randbytes(30_000), "orders")
                    await net.node("new").start()
                    await asyncio.sleep(3)
                    await web.leave()
                await asyncio.sleep(0.5)


@pytest.mark.slow
@scenario(Undialable)
async def test_member_with_a_wrong_address_restarts_in_a_loop(meter):
    async with cluster(1) as net:
        for lifetime_s in [0] * 30 + [10]:
            settings = net.env("script") | {"PLUMTREE_ADVERTISE_ADDR": "127.0.0.1:9"}
            async with Node.from_env(settings) as script:
                await script.ready()
                await asyncio.sleep(lifetime_s)


@scenario(CertificatesRequest, Certificates)
def test_history_was_signed_with_thousands_of_certificates(meter):
    authority = Authority(0)
    signers = [authority.issue(node(f"script{number}")) for number in range(2_000)]
    reader, holder = node("reader"), node("holder")
    verifiers = {}
    for member, peer in ((reader, holder), (holder, reader)):
        cache = SimCertificateCache(authority, authority.issue(member), lambda: 1, 300.0)
        if member == holder:
            cache.preload(authority.issued())
        verifiers[member] = MessageVerifier(cache, seen=lambda _: False, differs=lambda _: False)
        verifiers[member].link_up(peer)

    def send(sender, receiver, frame, now):
        meter.charge(sender, receiver, frame, now)
        result = verifiers[receiver].admit(sender, frame, now)
        admitted = len(result.frames)
        return admitted + sum(send(receiver, sender, each, now) for each in result.replies)

    now = 0.0
    for signer in signers:
        signed = bundle(
            1,
            origin=signer.node_id.name,
            algorithm=signer.algorithm,
            key_id=signer.key_id,
            sign=signer.signing_function(SignatureKind.BUNDLE),
        )
        now += 0.01
        send(holder, reader, Repair(1, signed), now)
        verifiers[reader].advance(now)
    assert meter.received[Certificates] > LIMITS[Certificates][1]


# --- broadcast trees ------------------------------------------------------------------------------


def metered_net(meter, pairs, config=None):
    """Return protocol cores with a link for each pair of names."""
    net = Net(config, latency_s=0.0002)
    net.sent_hook = lambda sender, receiver, frame: meter.charge(sender, receiver, frame, net.now)
    for name in dict.fromkeys("".join(pairs)):
        net.add(name)
    for pair in pairs:
        net.link(*pair)
    net.run(2)
    return net


def relay(net, seqs, origins):
    """Push bundles with these sequence numbers from "u" to "a", for each origin."""
    for seq in seqs:
        for origin in range(origins):
            frame = Gossip(1, bundle(seq, origin=f"o{origin}"))
            net.perform("a", net.cores["a"].receive(node("u"), frame, net.now))
            net.run(1 / RELAYED_PER_S)


def relay_over_a_congested_link(meter, *, origins, seconds, **settings):
    """The relay announces its bundles instead of pushing them, and rejects grafts."""
    net = metered_net(meter, ["ua", "ab"], PlumtreeConfig.lan(**settings))
    relay(net, [1], origins)
    net.cores["a"].links.mark_congested(node("b"))
    relay(net, range(2, 2 + seconds * RELAYED_PER_S // origins), origins)


@pytest.mark.slow
@pytest.mark.parametrize(
    "load",
    [
        {"origins": 1_000, "seconds": 2},
        {"origins": 2, "seconds": 5, "ihave_batch_size": 1},
        {"origins": 64, "seconds": 2, "graft_timeout": 0.01},
    ],
    ids=["defaults", "smallest batch", "shortest timeout"],
)
@scenario(IHave, Graft, GraftRefused)
def test_relay_has_a_congested_link(meter, load):
    relay_over_a_congested_link(meter, **load)


@pytest.mark.slow
@scenario(IHave, Graft, GraftRefused)
def test_relay_has_a_congested_link_and_the_shortest_timers(meter):
    relay_over_a_congested_link(
        meter, origins=2, seconds=4, ihave_batch_size=1, ihave_interval=0.001, graft_timeout=0.01
    )


@pytest.mark.slow
@scenario(IHave, Graft, Prune, Digest)
def test_trees_of_a_thousand_publishers_form_and_lose_a_link(meter):
    net = metered_net(meter, ["ua", "ab", "ac", "bc"])
    relay(net, [1, 2], origins=1_000)
    net.disconnect("a", "b")
    relay(net, [3, 4], origins=1_000)
    net.run(30)
    assert len(net.delivered["b"]) == 4_000


@scenario(Behind)
def test_a_thousand_publishers_leave_a_slow_member_behind(meter):
    hub, slow = node("hub"), node("slow")
    relay_notices = LagNotices(key("hub"), lambda *_: [slow])
    publishers = [LagNotices(key(f"p{number}"), lambda *_: [hub]) for number in range(1_000)]
    for period in range(10):
        for publisher in publishers:
            (notice,) = publisher.notify(1, 1, [slow])
            _, (forwarded,) = relay_notices.on_notice(node("upstream"), notice.message)
            meter.charge(hub, slow, forwarded.message, period * MAX_SLOW_S)


# --- private topics -------------------------------------------------------------------------------


def policy(readers, more=""):
    return Policy.from_toml(policy_text(readers, more), "policy", node("h"))


async def read_private_topics_through_a_hub(publishers, readers):
    """Each publisher creates all the keys that it may. "r" can reach only the hub "h"."""
    pairs = [("h", name) for name in ("r", *publishers)]
    async with cluster(0, policy=policy(readers)) as net, connected_by(net, pairs) as nodes:
        await asyncio.sleep(5)
        messages = nodes["r"].subscribe("pay.**")
        for number in range(MAX_SINGLE_TOPIC_KEYS):
            for name in publishers:
                await nodes[name].broadcast(b"", f"pay.{number}")
        async with asyncio.timeout(20):
            for _ in range(MAX_SINGLE_TOPIC_KEYS * len(publishers)):
                assert isinstance(await anext(messages), Message)


@pytest.mark.slow
@scenario(KeyRequest, KeyReply)
async def test_thousands_of_keys_cross_one_link(meter):
    await read_private_topics_through_a_hub(publishers="abcdefgij", readers="hr")


@pytest.mark.slow
@scenario(KeyRequest, KeyReply)
def test_reader_wants_a_full_keyring_at_once(meter):
    reader, holder = node("reader"), node("holder")
    pacer = pacing.KeyPacer(lambda _: True)
    key_ids = (number.to_bytes(32) for number in range(MAX_KEYRING_BYTES // KEY_OVERHEAD_BYTES))
    requests = (Send(holder, KeyRequest(key("origin"), key_id)) for key_id in key_ids)
    now = 0.0
    while now < inf:
        for send in pacer.pace(requests, lambda _: True, now):
            meter.charge(reader, holder, send.message, now)
            meter.charge(holder, reader, KeyReply(key("origin"), send.message.key_id, b""), now)
        now = pacer.deadline


@pytest.mark.slow
@scenario(RelayedKeyRequest, RelayedGrant, GrantReceipt)
async def test_keys_are_relayed_as_fast_as_a_reader_may_ask(meter):
    await read_private_topics_through_a_hub(publishers="abcd", readers="r")
    assert meter.received[RelayedKeyRequest] > 2 * IDENTITY_LIMIT[1]


@pytest.mark.slow
@scenario(KeyRequest, KeyReply, StateUpdates, Records, RecordsRequest)
async def test_policy_reloads_in_a_loop_rotate_the_keys(meter, tmp_path):
    (path := tmp_path / "policy").write_text(policy_text("ab"))
    async with cluster(2, policy=path) as (publisher, reader):
        messages = reader.subscribe("pay.eu")
        for number in range(100):
            path.write_text(policy_text("ab", read_rule([f"new{number}"])))
            assert publisher.reload_policy()
            await publisher.broadcast(b"", "pay.eu")
            assert isinstance(await anext(messages), Message)


async def fail(message):
    raise ConnectionError


@pytest.mark.slow
@scenario(KeyHandover, KeysTaken)
async def test_stopping_reader_hands_over_the_keys_of_its_dead_letters(meter, caplog):
    async with cluster(2, policy=policy("ab")) as net:
        leaving, staying = net
        leaving.subscriber("pay.in.*", fail, dead_letter="pay.failed")
        for number in range(MAX_SINGLE_TOPIC_KEYS):
            await staying.broadcast(b"", f"pay.in.{number}")
        await asyncio.sleep(5)
        await leaving.shutdown()
        assert meter.received[KeysTaken] > 1
        assert "no other reader took" not in caplog.text
