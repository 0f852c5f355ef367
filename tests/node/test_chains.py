"""Running nodes keep their certificates while the CA above them is renewed, revoked or moved."""

import asyncio

import attrs
import pytest

from plumtree_quic import HealthStatus, MemoryStore, Node, QuicConfig
from plumtree_quic.driver.clocks import wall_ms
from plumtree_quic.security.cert_cache import SignatureVerdict
from plumtree_quic.security.verifier import Rejection
from tests.rigs import inside
from tests.rigs.nodes import collect, running
from tests.rigs.pki import Pki, crl, make_key, utc
from tests.rigs.waiting import WAIT_S, until

pytestmark = pytest.mark.slow

# No test lasts this long. Instead, `outlive_old_ca` advances the clocks that signatures use.
SHORT_LIFE_S = 3_600

one_engine = pytest.mark.parametrize("packet_engine", ["auto"], indirect=True)


class Site:
    """The files of nodes below one issuing CA. All versions of that CA have the same key."""

    def __init__(self, folder, **options):
        self.folder = folder
        self.root = Pki("test")
        self.ca_key = make_key()
        self.old = self.issuing(**options)
        self.leaves = {}
        self.trust(self.root)
        self.revoke()

    def issuing(self, root=None, **options):
        return (root or self.root).authority("issuing", key=self.ca_key, **options)

    def unrelated(self, root=None):
        """Return another CA, for a node that must learn the issuing CA's versions from others."""
        return (root or self.root).authority("unrelated")

    def trust(self, *roots):
        (self.folder / "ca.crt").write_bytes(b"".join(root.ca_pem for root in roots))

    def revoke(self, *cas):
        issued_at = utc(days=len(cas) - 2)
        revoked = (ca.cert for ca in cas)
        (self.folder / "ca.crl").write_bytes(crl(self.root, *revoked, last_update=issued_at))

    def install(self, name, ca):
        if name not in self.leaves:
            self.leaves[name] = self.root.node(name, issuer=ca)
        return attrs.evolve(self.leaves[name], chain=(ca.cert,)).write(self.folder, name)

    def node(self, name, ca, **options):
        paths = self.install(name, ca)
        quic = QuicConfig(*paths, self.folder / "ca.crt", crl_path=self.folder / "ca.crl")
        return Node(quic, listen="127.0.0.1:0", **options)


def reload(*nodes):
    for node in nodes:
        node.reload_credentials()


def outlive_old_ca(*nodes):
    for node in nodes:
        for part in (inside.signer(node), inside.keys(node).verifier):
            part._wall_ms = lambda: wall_ms() + 1000 * (SHORT_LIFE_S + 5)


async def renew(site, publisher, reader, ca):
    """Give the publisher a new chain, and wait until its link to the reader uses it."""
    site.install(publisher.id.name, ca)
    reload(publisher)
    await until(
        lambda: any(ca.cert in link.engine.peer_certificates for link in inside.links(reader))
    )


async def assert_delivered(publisher, subscription):
    await publisher.broadcast(b"news")
    assert [message.payload for message in await collect(subscription, 1)] == [b"news"]


@pytest.mark.parametrize("change", ["expiry", "revocation", "new root"])
async def test_messages_arrive_after_the_old_ca_has_become_invalid(tmp_path, change):
    site = Site(tmp_path, not_after=utc(seconds=SHORT_LIFE_S))
    new_root = Pki("test", common_name="new root")
    site.trust(site.root, new_root)
    root = new_root if change == "new root" else site.root
    new = site.issuing(root)
    async with running(site.node("a", site.old), site.node("b", site.unrelated(root))) as (a, b):
        subscription = b.subscribe()
        await assert_delivered(a, subscription)
        await renew(site, a, b, new)
        assert inside.core(a).record.chain[1] == new.der
        if change == "expiry":
            outlive_old_ca(a, b)
        elif change == "revocation":
            site.revoke(site.old)
        else:
            site.trust(new_root)
        reload(a, b)
        await assert_delivered(a, subscription)
        assert b.stats()["gate_refused"] == 0


@one_engine
async def test_node_without_a_link_to_the_publisher_gets_the_chain_from_a_relay(tmp_path):
    site = Site(tmp_path, not_after=utc(seconds=SHORT_LIFE_S))
    new = site.issuing()
    async with (
        running(site.node("a", site.old), site.node("b", site.unrelated())) as (a, b),
        site.node("c", site.unrelated()) as c,
    ):
        for node, other in ((a, c), (c, a)):
            inside.accounts(node).may_connect = lambda peer, *_, other=other: peer != other.id
        await c.join([b.address])
        await until(lambda: a.peer_count() == c.peer_count() == 2)
        subscription = c.subscribe()
        await assert_delivered(a, subscription)
        await renew(site, a, b, new)
        outlive_old_ca(a, b, c)
        await assert_delivered(a, subscription)
        assert [peer.node_id for peer in c.peers()] == [b.id]
        assert c.stats()["gate_refused"] == 0


@one_engine
async def test_health_and_stats_use_the_expiry_of_the_ca(tmp_path):
    site = Site(tmp_path, not_before=utc(days=-30), not_after=utc(seconds=600))
    async with site.node("a", site.old) as a:
        assert a.stats()["certificate_not_after"] == site.old.cert.not_valid_after_utc.timestamp()
        assert a.health().status is HealthStatus.UNHEALTHY
        assert "its CA 'CN=issuing' expires" in a.health().reasons[0]
        site.install("a", site.issuing())
        reload(a)
        assert "certificate" not in "".join(a.health().reasons)


@one_engine
async def test_health_is_degraded_while_a_linked_members_signatures_are_rejected(
    tmp_path, monkeypatch
):
    monkeypatch.setattr("plumtree_quic.observe.rejected_signers.REPORT_AFTER_S", 0.1)
    monkeypatch.setattr("plumtree_quic.node.lifecycle.CHECK_INTERVAL_S", 0.1)
    site = Site(tmp_path, not_after=utc(seconds=SHORT_LIFE_S))
    new = site.issuing()

    async def publish_until(*, is_reported):
        async with asyncio.timeout(WAIT_S):
            while (f"rejecting signatures from {a.id}" in str(b.health().reasons)) != is_reported:
                await a.broadcast(b"news")
                await asyncio.sleep(0.05)

    async with running(site.node("a", site.old), site.node("b", site.unrelated())) as (a, b):
        outlive_old_ca(a, b)
        await publish_until(is_reported=True)
        assert b.health().status is HealthStatus.DEGRADED
        await renew(site, a, b, new)
        await publish_until(is_reported=False)


@one_engine
@pytest.mark.parametrize(
    ("verdict", "is_own", "is_reported"),
    [
        (SignatureVerdict.UNTRUSTED, True, True),
        (SignatureVerdict.UNTRUSTED, False, False),
        (SignatureVerdict.TOO_OLD, True, False),
        (SignatureVerdict.TOO_NEW, True, False),
        (SignatureVerdict.NOT_ALLOWED, True, False),
    ],
)
async def test_only_faults_of_the_members_own_certificate_are_reported(
    tmp_path, monkeypatch, verdict, is_own, is_reported
):
    monkeypatch.setattr("plumtree_quic.observe.rejected_signers.REPORT_AFTER_S", 0.0)
    site = Site(tmp_path)
    async with running(site.node("a", site.old), site.node("b", site.old)) as (a, b):
        key_id = inside.keys(a).signer.key_id
        rejection = Rejection("bundle", verdict, key_id)
        if not is_own:
            rejection = Rejection("chain", verdict, bytes(len(key_id)))
        inside.driver(b).penalties.on_signature_rejected(a.id, rejection)
        await asyncio.sleep(0)
        assert ("kept rejecting signatures" in str(b.health().reasons)) == is_reported


@one_engine
async def test_backlog_signed_with_a_replaced_certificate_does_not_affect_health(
    tmp_path, monkeypatch, caplog
):
    monkeypatch.setattr("plumtree_quic.observe.rejected_signers.REPORT_AFTER_S", 0.0)
    site = Site(tmp_path)
    new = site.unrelated()
    async with running(site.node("a", site.old), site.node("b", new)) as (a, b):
        backlog = []
        inside.driver(b).admission.on_bundle_copy = backlog.append
        await assert_delivered(a, b.subscribe())
        del site.leaves["a"]
        await renew(site, a, b, new)
        site.revoke(site.old)
        reload(a, b)
        now = asyncio.get_running_loop().time()
        assert not inside.driver(b).trust.verify(a.id, backlog[0], a.id, now, SHORT_LIFE_S)
        assert "what=forwarded bundle, reason=signing certificate revoked" in caplog.text
        assert "kept rejecting signatures" not in str(b.health().reasons)


@one_engine
@pytest.mark.parametrize("change", ["revocation", "new root"])
async def test_joiner_gets_map_entries_that_were_signed_under_the_old_ca(tmp_path, change):
    site = Site(tmp_path)
    new_root = Pki("test", common_name="new root")
    site.trust(site.root, new_root)
    new = site.issuing(new_root if change == "new root" else site.root)
    a, b = site.node("a", site.old), site.node("b", new)
    written, relayed = a.shared_map("flags"), b.shared_map("flags")
    async with running(a, b):
        await asyncio.gather(written.ready(), relayed.ready())
        await written.put("before", b"1")
        await until(lambda: relayed.get("before"))
        await renew(site, a, b, new)
        site.revoke(site.old)
        if change == "new root":
            site.trust(new_root)
        reload(a, b)
        await written.put("after", b"2")
        c = site.node("c", new, seeds=[b.address])
        joined = c.shared_map("flags")
        async with c:
            await joined.ready()
            await until(lambda: joined.get("before") and joined.get("after"))


@one_engine
@pytest.mark.parametrize("durable", [False, True])
async def test_group_gets_messages_after_the_old_ca_is_revoked(tmp_path, durable):
    site = Site(tmp_path)
    new = site.issuing()
    a, b = site.node("a", site.old, store=MemoryStore()), site.node("b", new, store=MemoryStore())
    received = set()
    b.subscriber("jobs", lambda job: received.add(job.payload), group="workers", durable=durable)

    async with running(a, b):
        # The group starts to receive at some point after the join.
        async with asyncio.timeout(WAIT_S):
            while not received:
                await a.broadcast(b"before", "jobs")
                await asyncio.sleep(0.05)
            # The worker would reject an earlier job after the revocation, and strand it.
            while durable and await a.pending("workers"):
                await asyncio.sleep(0.05)
        await renew(site, a, b, new)
        site.revoke(site.old)
        reload(a, b)
        await a.broadcast(b"after", "jobs")
        await until(lambda: b"after" in received)
