"""The keys of private topics with real sockets, certificates, stores and clients."""

import asyncio

import pytest

from plumtree_quic import (
    AsyncClient,
    ConfigError,
    MemoryStore,
    NotAllowed,
    PlumtreeConfig,
    Policy,
    SqliteStore,
)
from plumtree_quic.admin import reports
from plumtree_quic.admin.application import ApplicationRecorder
from plumtree_quic.admin.metrics import render
from plumtree_quic.cli.status import show_status, stdout_console
from plumtree_quic.ids import NodeId
from plumtree_quic.security.certs import DevCa
from tests.rigs import clients, inside, nodes
from tests.rigs.nodes import collect, running
from tests.rigs.private import payloads, policy_text
from tests.rigs.site import ALLOW_ALL, Site
from tests.rigs.waiting import until


def policy(text):
    return Policy.from_toml(text, "policy.toml", NodeId.parse("spiffe://test/node/a"))


B_READS = policy(policy_text("b"))


async def test_relay_stores_private_messages_without_reading_them(pki, tmp_path):
    relay = nodes.node(pki, "c", policy=B_READS, store=SqliteStore(tmp_path / "c.db"))
    async with running(*(nodes.node(pki, name, policy=B_READS) for name in "ab"), relay) as (a, *_):
        await (await a.broadcast(b"4.20", "pay.eu")).covered()
        await a.broadcast(b"open", "news")
        assert payloads(await collect(relay.subscribe(since=0), 1)) == [b"open"]
        assert relay.stats()["store_messages"] == 2


async def test_private_topics_require_signatures(pki):
    unsigned = PlumtreeConfig.lan(sign="off")
    with pytest.raises(ConfigError, match='require sign="all"'):
        await nodes.node(pki, "a", unsigned, policy=B_READS).start()
    async with nodes.node(pki, "a", unsigned, policy=policy(ALLOW_ALL)) as a:
        await a.broadcast(b"", "pay.eu")
        inside.driver(a).set_policy(B_READS)
        with pytest.raises(NotAllowed, match='require sign="all"'):
            await a.broadcast(b"", "pay.eu")


async def test_key_is_stored_before_its_bundles_and_not_reused_after_a_restart(pki):
    writes = []

    class Store(MemoryStore):
        def put_key(self, key):
            writes.append("key")
            return super().put_key(key)

        def put(self, *arguments, **options):
            writes.append("bundle")
            return super().put(*arguments, **options)

    store = Store()
    for payload in (b"first", b"second"):
        async with nodes.node(pki, "b", policy=B_READS, store=store) as b:
            await b.broadcast(payload, "pay.eu")
            received = await collect(b.subscribe(since=0, own=True), writes.count("key") + 1)
    assert payloads(received) == [b"first", b"second"]
    assert writes == ["key", "bundle"] * 2


async def test_instances_fetch_keys_from_each_other(pki):
    instances = [nodes.node(pki, "b", policy=B_READS, instance=name) for name in "xy"]
    async with running(*instances) as (x, y):
        messages = y.subscribe("pay.eu")
        await x.broadcast(b"4.20", "pay.eu")
        assert [(each.origin, each.payload) for each in await collect(messages, 1)] == [
            (x.id, b"4.20")
        ]


@pytest.mark.slow
@pytest.mark.threat("policy")
async def test_revocation_rotates_the_key(tmp_path):
    """Messages published after a reader's certificate is revoked use a key that it never had."""
    site = Site(tmp_path, *"abc")
    site.policy.write_text(policy_text("bc"))
    async with running(*map(site.node, "abc")) as (a, b, c):
        await (await a.broadcast(b"before", "pay.eu")).covered()
        site.ca.revoke("c")
        assert all(node.reload_credentials() for node in (a, b))
        await (await a.broadcast(b"after", "pay.eu")).covered(enough=1)
        assert [node.stats()["topic_keys"] for node in (a, b, c)] == [2, 2, 1]
        inside.abort(c)


async def test_no_key_is_granted_on_a_link_whose_ca_was_removed(tmp_path):
    site, other_ca = Site(tmp_path, "a"), DevCa.create(tmp_path / "other", trust_domain="test")
    site.policy.write_text(policy_text("b"))
    issued = other_ca.issue("b")
    (tmp_path / "b.crt").write_bytes(issued.cert_path.read_bytes())
    issued.key_path.rename(tmp_path / "b.key")
    (tmp_path / "ca.crt").write_bytes(site.ca.pem + other_ca.pem)
    site.watches["b"] = None
    async with running(*map(site.node, "ab")) as (a, b):
        (tmp_path / "ca.crt").write_bytes(site.ca.pem)
        assert a.reload_credentials()
        requests = []
        server = inside.driver(a).admission
        admit = server.admit_frame
        server.admit_frame = lambda *call: requests.append(type(call[2]).__name__) or admit(*call)
        await a.broadcast(b"4.20", "pay.eu")
        await until(lambda: "KeyRequest" in requests)
        assert a.stats()["topic_keys_granted"] == 0
        for node in (a, b):
            inside.abort(node)


async def test_client_has_the_rights_of_its_node(pki, tmp_path):
    async with (
        clients.serving(pki, tmp_path / "a", "a", policy=B_READS) as a,
        clients.serving(pki, tmp_path / "b", "b", policy=B_READS) as b,
        AsyncClient(tmp_path / "a") as writer,
        AsyncClient(tmp_path / "b") as reader,
    ):
        await nodes.joined(a, b)
        with pytest.raises(NotAllowed):
            await writer.subscribe("pay.eu").__aenter__()
        async with reader.subscribe("pay.eu") as messages:
            await writer.broadcast(b"4.20", "pay.eu", headers={"order": "17"})
            message = await clients.read(messages)
        assert (message.payload, message.headers) == (b"4.20", {"order": "17"})


async def test_operators_can_see_private_topics(pki, capsys):
    async with nodes.cluster(pki, "ab", policy=B_READS) as (a, b):
        recorders = [ApplicationRecorder(node, 0.0) for node in (a, b)]
        for node, recorder in zip((a, b), recorders, strict=True):
            inside.delivery(node).topic_listeners.append(recorder.count_topics)
        receipts = await asyncio.gather(*(a.broadcast(b"", t) for t in ("news", "pay.eu", "news")))
        await asyncio.gather(*(receipt.covered() for receipt in receipts))
        marks = [
            {row["topic"]: (row["private"], row["readable"]) for row in each.view(1.0)["topics"]}
            for each in recorders
        ]
        assert marks == [{"news": (False, True), "pay.eu": (True, ok)} for ok in (False, True)]
        show_status(stdout_console(), reports.status(b))
        expected = "private topics: pay.**, hr.** (keys held: 1, undecryptable: 0)"
        assert expected in capsys.readouterr().out
        assert b'plumtree_topic_keys_total{event="fetched"} 1.0' in render(b)[0]
