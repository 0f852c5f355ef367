"""Policy and revocation on running nodes: joining, publishing and relaying."""

import asyncio
import functools

import pytest
from cryptography.hazmat.primitives import hashes

from plumtree_quic import ConfigError, JoinError, Node, NotAllowed, PlumtreeConfig, Policy, wire
from plumtree_quic.messages.broadcast import Gossip, Graft, GraftEntry
from plumtree_quic.net.settings import NetSettings
from plumtree_quic.security.signatures import SignatureKind
from tests.rigs import inside
from tests.rigs.nodes import collect, running
from tests.rigs.site import ALLOW_ALL, Site, peer_names
from tests.rigs.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def fast_reload(monkeypatch):
    """Poll the files ten times a second."""
    monkeypatch.setattr("plumtree_quic.node.lifecycle.CHECK_INTERVAL_S", 0.1)


# --- joining ------------------------------------------------------------------------------------


@pytest.mark.threat("policy")
async def test_denied_identity_is_rejected_in_the_handshake(tmp_path):
    """An identity that may not join connects. The handshake fails with `access_denied`."""
    site = Site(tmp_path, "a", "b")
    site.rule('[[deny]]\nidentities = ["/node/b"]\nmay = ["join"]\n')
    async with site.node("a") as a, site.node("b", policy=None) as b:
        with pytest.raises(JoinError):
            await b.join([a.address], timeout=0.1)
        # The handshake continues after the timeout, and the next join reports how it ended.
        await until(lambda: "access_denied" in str(inside.dialer(b).last_seed_error))
        with pytest.raises(JoinError, match="access_denied"):
            await b.join([a.address], timeout=0.1)
        assert a.peer_count() == 0
        assert site.watches["a"].of("handshake.rejected")[0]["step"] == 12


async def test_node_rejected_by_one_member_is_unsettled_with_the_reason(tmp_path):
    site = Site(tmp_path, "a", "b", "c")
    own = tmp_path / "own.toml"
    own.write_text(ALLOW_ALL + '[[deny]]\nidentities = ["/node/b"]\nmay = ["join"]\n')
    async with site.node("a") as a, site.node("c", policy=own) as c, site.node("b") as b:
        await c.join([a.address])
        await b.join([a.address])
        reason = f"{c.address} rejected this node with TLS alert 49 (access_denied); "
        await until(lambda: any(f"(last: {reason}" in each for each in b.health().reasons))
        assert b.health().reasons[0].startswith("connected to only 1 of 2 other members")
        # The sync soon completes, which leaves only the missing link.
        await until(lambda: len(b.unsettled()) == 1)
        assert b.unsettled()[0].startswith(f"1 links are not up: {c.id} (last error: {reason}")


async def test_rejecting_seed_is_not_counted_though_another_member_accepts(tmp_path):
    site = Site(tmp_path, "a", "b", "c")
    own = tmp_path / "own.toml"
    own.write_text(ALLOW_ALL + '[[deny]]\nidentities = ["/node/b"]\nmay = ["join"]\n')
    async with site.node("a") as a, site.node("c", policy=own) as c, site.node("b") as b:
        await a.join([c.address])
        with pytest.raises(JoinError):
            await b.join([c.address], timeout=0.1)
        await a.join([b.address])
        await until(lambda: b.peer_count() == 2)
        assert await b.join([c.address]) == 0
        assert await b.join([a.address]) == 1
        own.write_text(ALLOW_ALL)
        await until(lambda: site.watches["c"].of("policy.changed"))
        assert await b.join([c.address]) == 1


@pytest.mark.threat("policy")
async def test_policy_change_closes_and_restores_links(tmp_path):
    """The policy changes while nodes run. A newly denied member loses its links, and regains them
    when the rule is removed.
    """
    site = Site(tmp_path, "a", "b", "c")
    async with running(*map(site.node, "abc")) as (a, b, c):
        site.rule('[[deny]]\nidentities = ["/node/c"]\nmay = ["join"]\n')
        await until(lambda: peer_names(a) == {"b"} and peer_names(b) == {"a"})
        assert site.watches["a"].of("policy.changed")
        # The new policy denies c itself, so c rejects it and keeps the old one.
        await until(lambda: site.watches["c"].of("policy.refused"))
        site.rule("")
        await until(lambda: len(peer_names(a)) == len(peer_names(b)) == len(peer_names(c)) == 2)


async def test_invalid_policy_changes_nothing_and_is_reported_once(tmp_path):
    site = Site(tmp_path, "a", "b")
    async with running(*map(site.node, "ab")) as (a, _):
        site.rule("[[alow]]\n")
        await until(lambda: site.watches["a"].of("policy.refused"))
        await asyncio.sleep(0.3)
        assert len(site.watches["a"].of("policy.refused")) == 1
        assert "did you mean allow" in site.watches["a"].of("policy.refused")[0]["reason"]
        assert peer_names(a) == {"b"}


def test_missing_policy_file_is_named_at_construction(tmp_path):
    site = Site(tmp_path, "a")
    with pytest.raises(ConfigError, match=r"nowhere\.toml \(policy\) cannot be read"):
        site.node("a", policy=tmp_path / "nowhere.toml")


@pytest.mark.threat("policy")
@pytest.mark.parametrize("sign", ["all", "off"])
@pytest.mark.parametrize(
    "rule",
    [
        '[[deny]]\nidentities = ["/node/old"]\nmay = ["join"]\n',
        '[deny_certificates]\nidentities = ["spiffe://test/node/old"]\n',
    ],
    ids=["rule", "deny list"],
)
async def test_relay_cannot_deliver_for_an_identity_that_may_not_join(tmp_path, rule, sign):
    """An identity that may not join publishes through a relay with a laxer policy. Its messages are
    not delivered.
    """
    site = Site(tmp_path, "hub", "vault", "old")
    config, options = PlumtreeConfig.lan(sign=sign), {"listen": "127.0.0.1:0"}
    hub, old = (Node(site.quic(name), config, **options) for name in ("hub", "old"))
    vault = Node(site.quic("vault"), config, policy=site.policy, **options)
    async with running(hub, vault, old):
        site.rule(rule)
        await until(lambda: peer_names(vault) == {"hub"})
        subscription = vault.subscribe()
        await old.broadcast(b"open the door")
        await until(lambda: vault.stats()["copies_gossip"] + vault.stats()["copies_repair"])
        await hub.broadcast(b"the end")
        assert [each.payload for each in await collect(subscription, 1)] == [b"the end"]


async def test_policy_digest_in_members_follows_a_rollout(tmp_path):
    site = Site(tmp_path, "a", "b")
    own = tmp_path / "own.toml"
    own.write_text(f"# The same rules.\n{ALLOW_ALL}")
    async with running(site.node("a"), site.node("b", policy=own)) as (a, _):

        def digests():
            return {each.policy_digest for each in a.members()}

        [first] = digests()
        assert len(first) == 16
        site.rule('[[deny]]\nidentities = ["/node/x"]\nmay = ["join"]\n')
        await until(lambda: len(digests()) == 2)
        own.write_text(site.policy.read_text())
        await until(lambda: len(digests()) == 1)
        [second] = digests()
        site.ca.issue("x")
        site.ca.revoke("x")
        await until(lambda: len(digests()) == 1 and digests().isdisjoint({first, second}))


# --- publishing and relaying --------------------------------------------------------------------


@pytest.mark.threat("policy")
async def test_forbidden_topic_is_rejected_by_the_origin_and_every_hop(
    tmp_path,
):
    """A member publishes to a forbidden topic. Other nodes reject the bundle, and on an honest node
    `broadcast()` raises `NotAllowed`.
    """
    site = Site(tmp_path, "a", "b", "c")
    everything = Policy.from_toml(ALLOW_ALL, "none", site.quic("a").node_id)
    site.rule('[[deny]]\nidentities = ["/node/a"]\nmay = ["publish"]\ntopics = ["orders"]\n')
    nodes = [site.node("a", policy=everything), site.node("b"), site.node("c")]
    async with running(*nodes) as (a, b, c):
        subscriptions = [each.subscribe() for each in (b, c)]
        await a.broadcast(b"no", topic="orders")
        await until(
            lambda: (
                all(each.stats()["bundles_not_allowed"] == 1 for each in (b, c))
                or b.stats()["bundles_not_allowed"] + c.stats()["bundles_not_allowed"] == 2
            )
        )
        await a.broadcast(b"yes", topic="metrics")
        for subscription in subscriptions:
            async for message in subscription:
                assert message.payload == b"yes"
                break
        assert site.watches["b"].of("publish.refused")[0]["origin"] == a.id
        # Rejected once, with no repair request and no strike: policies reload at different times.
        assert b.stats()["strikes"] == c.stats()["strikes"] == 0
        with pytest.raises(NotAllowed, match="does not allow"):
            async with site.node("a") as honest:
                await honest.broadcast(b"no", topic="orders")


@pytest.mark.threat("policy")
async def test_peer_that_may_not_relay_can_send_only_its_own_messages(tmp_path):
    """A member relays without permission. Its peers accept only its own messages from it."""
    site = Site(tmp_path, "a", "b", "c")
    site.rule('[[deny]]\nidentities = ["/node/b"]\nmay = ["relay"]\n')
    everything = Policy.from_toml(ALLOW_ALL, "none", site.quic("b").node_id)
    nodes = [site.node("a"), site.node("b", policy=everything), site.node("c")]
    async with running(*nodes) as (a, b, c):
        subscription = c.subscribe()
        await a.broadcast(b"one")
        await b.broadcast(b"two")
        received = set()
        async for message in subscription:
            received.add(message.payload)
            if received == {b"one", b"two"}:
                break
        await until(lambda: b.stats()["messages_delivered"] == 1)
        # b forwards a's bundle, but c accepts it only from a or from a permitted relay.
        (held,) = [
            wire.parse_bundle(held.raw)
            for stream in inside.tree(inside.core(b)).streams.by_key.values()
            for held in stream.cached.between(1, 1)
            if stream.key[0] == inside.core(a).key
        ]
        refused = c.stats()["gate_refused"]
        inside.send(b, c.id, Gossip(2, held))
        await until(lambda: c.stats()["gate_refused"] > refused)
        assert c.stats()["strikes"] == 0


@pytest.mark.threat("policy")
@pytest.mark.parametrize("since", ["start", "reload"])
async def test_node_that_may_not_relay_forwards_nothing_but_still_publishes(tmp_path, since):
    """A node that may not relay is asked for other members' messages. It forwards none, and still
    publishes its own.
    """
    site = Site(tmp_path, "a", "edge", "c")
    rule = '[[deny]]\nidentities = ["/node/edge"]\nmay = ["relay"]\n'
    site.rule(rule if since == "start" else "")
    async with running(*map(site.node, site.watches)) as (a, edge, c):
        at_c, at_edge = c.subscribe(), edge.subscribe()
        if since == "reload":
            # Make edge a parent of c.
            await a.broadcast(b"first")
            await collect(at_c, 1)
            await collect(at_edge, 1)
            own = inside.core(a)
            entry = GraftEntry(own.key, own.record.epoch, (), True)
            inside.send(c, edge.id, Graft((entry,)))
            await until(lambda: any(c.id in each.children for each in edge.tree()))
            site.rule(rule)
            await until(lambda: all(each.of("policy.changed") for each in site.watches.values()))
        before = edge.stats()
        for _ in range(5):
            await (await a.broadcast(b"tea")).covered(2)
        await collect(at_edge, 5)
        own = inside.core(a)
        inside.send(c, edge.id, Graft((GraftEntry(own.key, own.record.epoch, ((1, 5),), True),)))
        await until(lambda: edge.stats()["grafts_received"] > before["grafts_received"])
        for counter in ("bundles_sent", "repairs_sent"):
            assert edge.stats()[counter] == before[counter]
        assert [each.children for each in edge.tree() if each.origin == a.id] == [()]
        await edge.broadcast(b"own")
        assert [each.payload for each in await collect(at_c, 6)] == [b"tea"] * 5 + [b"own"]
        assert a.stats()["gate_refused"] == c.stats()["gate_refused"] == 0


# --- revocation ---------------------------------------------------------------------------------


@pytest.mark.threat("revocation")
@pytest.mark.parametrize("how", ["crl", "certificate", "identity"])
async def test_revoked_certificate_loses_its_links_and_gets_no_new_ones(tmp_path, monkeypatch, how):
    """A running member is revoked by a CRL or a deny list. It loses its links, and its new
    handshakes are rejected.
    """
    eager = functools.partial(NetSettings, rejected_backoff_s=0.0, redial_backoff_s=(0.1, 0.2))
    monkeypatch.setattr("plumtree_quic.driver.driver.NetSettings", eager)
    site = Site(tmp_path, "a", "b", "c")
    async with running(*map(site.node, "abc")) as (a, b, c):
        subscription = a.subscribe()
        await c.broadcast(b"before")
        async for message in subscription:
            assert message.payload == b"before"
            break
        match how:
            case "crl":
                site.ca.revoke("c")
            case "certificate":
                leaf = site.quic("c").credentials.leaf.fingerprint(hashes.SHA256()).hex()
                site.rule(f'[deny_certificates]\nsha256 = ["{leaf}"]\n')
            case "identity":
                site.rule(f'[deny_certificates]\nidentities = ["{c.id}"]\n')
        await until(lambda: peer_names(a) == {"b"} and peer_names(b) == {"a"})
        for name in "ab":
            assert {each["peer"] for each in site.watches[name].of("revoked.closed")} == {c.id}
        # Its new connections are rejected too.
        await until(lambda: site.watches["a"].of("handshake.rejected"))
        rejected = site.watches["a"].of("handshake.rejected")
        assert {(each["step"], each["alert"]) for each in rejected} == {(11, 44)}
        await asyncio.gather(*(each.shutdown() for each in (a, b, c)))  # `leave` would wait for c


@pytest.mark.threat("revocation")
async def test_message_signed_with_a_revoked_key_is_rejected_from_any_relay(tmp_path):
    """A relay forwards a message that was signed before its key was revoked. It is rejected, and
    the relay is not penalized.
    """
    site = Site(tmp_path, "a", "b", "c")
    async with running(*map(site.node, "abc")) as (a, b, c):
        await c.broadcast(b"before")
        await until(lambda: a.stats()["messages_delivered"] == b.stats()["messages_delivered"] == 1)
        later = wire.build_bundle(
            origin=inside.core(c).key,
            epoch=inside.signer(c).epoch,
            first=2,
            messages=[("", b"after")],
            **inside.signer(c).signing_args(SignatureKind.BUNDLE),
        )
        site.ca.revoke("c")
        await until(lambda: peer_names(a) == {"b"} and peer_names(b) == {"a"})
        inside.send(b, a.id, Gossip(2, later))
        await until(lambda: site.watches["a"].of("signature.refused"))
        event = site.watches["a"].of("signature.refused")[-1]
        assert event["reason"] == "signing certificate revoked"
        assert a.stats()["messages_delivered"] == 1
        assert a.stats()["strikes"] == 0
