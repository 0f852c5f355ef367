"""Certificate and CA rotation on running nodes, without loss, duplicates or false failures."""

import asyncio
import datetime

import pytest
from cryptography import x509

from plumtree_quic import (
    CredentialsError,
    HealthStatus,
    MemberState,
    Node,
    NotAllowed,
    PlumtreeConfig,
    QuicConfig,
)
from tests.rigs import inside
from tests.rigs.nodes import RecordingDelegate, running
from tests.rigs.pki import SERVER, Pki
from tests.rigs.waiting import until

# For tests whose subject does not depend on the packet engine.
one_engine = pytest.mark.parametrize("packet_engine", ["auto"], indirect=True)


@pytest.fixture(autouse=True)
def fast_reload(monkeypatch):
    """Poll the files ten times a second."""
    monkeypatch.setattr("plumtree_quic.node.lifecycle.CHECK_INTERVAL_S", 0.1)


class Site:
    """Credential files for several nodes.

    If `identity` is set, the nodes share it and `names` are their instance names.
    """

    def __init__(self, folder, *names, identity=None):
        self.folder, self.names, self.identity = folder, names, identity
        self.pki = Pki("test")
        self.watches = {name: RecordingDelegate() for name in names}
        for name in names:
            (folder / name).mkdir()
            self.write(name, "ca", self.pki.ca_pem)
            self.issue(name)

    def write(self, name, what, pem):
        # Replace the file atomically.
        path = self.folder / name / f"{what}.pem"
        path.with_suffix(".new").write_bytes(pem)
        path.with_suffix(".new").chmod(0o600)
        path.with_suffix(".new").rename(path)

    def issue(self, name, pki=None, **options):
        cert = (pki or self.pki).node(self.identity or name, **options)
        self.write(name, "key", cert.key_pem)
        self.write(name, "cert", cert.cert_pem)

    def quic(self, name):
        paths = [self.folder / name / f"{what}.pem" for what in ("cert", "key", "ca")]
        return QuicConfig(*paths)

    def nodes(self):
        return [
            Node(
                self.quic(name),
                listen="127.0.0.1:0",
                delegate=watch,
                instance=name if self.identity else None,
            )
            for name, watch in self.watches.items()
        ]


def links_are_current(node):
    """Return whether all of the node's links use its current credentials and trust anchors."""
    endpoint = inside.endpoint(node)
    return not any(inside.revalidator(endpoint).is_outdated(link) for link in endpoint.links())


class Traffic:
    """All nodes broadcast continuously. Checks that every message arrives once everywhere."""

    def __init__(self, nodes):
        self.nodes = nodes
        self.sent = {node.id: 0 for node in nodes}
        self.received = {node.id: [] for node in nodes}
        self.tasks = []
        self.stopping = False

    async def __aenter__(self):
        for node in self.nodes:
            subscription = node.subscribe()
            self.tasks.append(asyncio.ensure_future(self.read(node, subscription)))
            self.tasks.append(asyncio.ensure_future(self.write(node)))
        return self

    async def read(self, node, subscription):
        async for message in subscription:
            self.received[node.id].append((message.origin, int(message.payload)))

    async def write(self, node):
        while not self.stopping:
            self.sent[node.id] += 1
            await node.broadcast(b"%d" % self.sent[node.id])
            await asyncio.sleep(0.02)

    def complete(self):
        for node in self.nodes:
            expected = {
                (origin, number)
                for origin, count in self.sent.items()
                if origin != node.id
                for number in range(1, count + 1)
            }
            if set(self.received[node.id]) != expected:
                return False
        return True

    async def __aexit__(self, *_):
        self.stopping = True
        await until(self.complete)
        for task in self.tasks:
            task.cancel()
        for received in self.received.values():
            assert len(received) == len(set(received)), "delivered twice"


@pytest.mark.slow
@pytest.mark.threat("rotation")
async def test_new_certificate_replaces_links_without_losing_a_message(
    tmp_path,
):
    """Every node's certificate is renewed under load. Links are replaced, and no broadcast is
    lost.
    """
    site = Site(tmp_path, "a", "b", "c")
    async with running(*site.nodes()) as nodes, Traffic(nodes):
        before = {node.id: inside.quic(node).credentials.leaf.serial_number for node in nodes}
        for name in site.names:
            site.issue(name)
        await until(lambda: all(inside.reloader(node).generation == 2 for node in nodes))
        await until(lambda: all(links_are_current(node) for node in nodes))
        # A link that uses this node's new certificate may still use the peer's old one, until the
        # peer replaces it as well.
        await until(
            lambda: all(
                link.engine.peer_certificates[0].serial_number != before[link.peer]
                for node in nodes
                for link in inside.links(node)
            )
        )
    for watch in site.watches.values():
        assert len(watch.of("credentials.rotated")) == 1
        assert watch.failed == []
        assert watch.of("signature.refused") == []


@one_engine
@pytest.mark.slow
async def test_replicas_renew_at_different_times_without_losing_a_message(
    tmp_path,
):
    site = Site(tmp_path, "x", "y", "z", identity="api")
    async with running(*site.nodes()) as nodes, Traffic(nodes):
        for name, node in zip(site.names, nodes, strict=True):
            site.issue(name, issuer=site.pki.authority(f"CA of {name}"), key_type="ed25519")
            await until(lambda node=node: inside.reloader(node).generation == 2)
            await until(lambda: all(links_are_current(node) for node in nodes))
    for watch in site.watches.values():
        assert len(watch.of("credentials.rotated")) == 1
        assert watch.failed == []
        assert watch.of("signature.refused") == []


@pytest.mark.slow
@pytest.mark.threat("rotation")
async def test_ca_rotation_with_overlapping_bundles_loses_no_message(tmp_path):
    """The CA is rotated in three steps under load. No broadcast is lost, and no member is declared
    failed.
    """
    site = Site(tmp_path, "a", "b", "c")
    new = Pki("test")
    async with running(*site.nodes()) as nodes, Traffic(nodes):
        for name in site.names:
            site.write(name, "ca", site.pki.ca_pem + new.ca_pem)
        await until(lambda: all(inside.reloader(node).generation == 2 for node in nodes))
        for name in site.names:
            site.issue(name, new)
        await until(lambda: all(inside.reloader(node).generation == 3 for node in nodes))
        await until(lambda: all(links_are_current(node) for node in nodes))
        for name in site.names:
            site.write(name, "ca", new.ca_pem)
        await until(lambda: all(inside.reloader(node).generation == 4 for node in nodes))
        await until(lambda: all(links_are_current(node) for node in nodes))
    for watch in site.watches.values():
        assert watch.failed == []
        assert watch.of("link.untrusted") == []
        assert watch.of("signature.refused") == []


@pytest.mark.slow
@pytest.mark.threat("rotation")
async def test_peer_with_an_untrusted_ca_is_disconnected_until_it_renews(tmp_path, monkeypatch):
    """A member's CA is no longer trusted. Its links close after 10 s, and it reconnects once it has
    a new certificate.
    """
    monkeypatch.setattr("plumtree_quic.net.revalidation.UNTRUSTED_GRACE_S", 1.0)
    site = Site(tmp_path, "a", "b", "c")
    new = Pki("test")
    async with running(*site.nodes()) as nodes:
        a, b, c = nodes
        for name in ("a", "b"):
            site.write(name, "ca", site.pki.ca_pem + new.ca_pem)
            site.issue(name, new)
        site.write("c", "ca", site.pki.ca_pem + new.ca_pem)
        # Until the nodes have reloaded their files, all links count as current.
        await until(lambda: all(inside.reloader(node).generation == 2 for node in nodes))
        await until(lambda: all(links_are_current(node) for node in nodes))
        for name in ("a", "b"):
            site.write(name, "ca", new.ca_pem)
        # c still has a certificate of the old CA.
        await until(lambda: {peer.node_id for peer in a.peers()} == {b.id})
        await until(lambda: {peer.node_id for peer in b.peers()} == {a.id})
        reported = [
            *site.watches["a"].of("link.untrusted"),
            *site.watches["b"].of("link.untrusted"),
        ]
        assert {fields["peer"] for fields in reported} == {c.id}
        site.issue("c", new)
        await until(lambda: len(a.peers()) == len(b.peers()) == 2)


@pytest.mark.slow
@pytest.mark.threat("rotation")
@one_engine
@pytest.mark.parametrize(
    "defect",
    [
        "mismatched key",
        "another node",
        "expired",
        "foreign CA",
        "missing usage",
        "long chain",
        "not PEM",
        "missing key",
    ],
)
async def test_bad_new_credentials_are_rejected_and_reported_once(tmp_path, defect):
    """A renewed certificate or key is invalid. The node keeps its previous credentials and its
    links, and reports the problem once.
    """
    site = Site(tmp_path, "a", "b")
    async with running(*site.nodes()) as (a, b):
        other = Pki("test")
        match defect:
            case "mismatched key":
                site.write("a", "cert", site.pki.node("a").cert_pem)
            case "another node":
                site.write("a", "cert", site.pki.node("x").cert_pem)
                foreign = site.pki.node("x")
                site.write("a", "key", foreign.key_pem)
                site.write("a", "cert", foreign.cert_pem)
            case "expired":
                site.issue("a", not_after=datetime.datetime.now(datetime.UTC))
            case "foreign CA":
                site.issue("a", other)
            case "missing usage":
                site.issue("a", eku=(SERVER,))
            case "long chain":
                padding = x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3"), bytes(3_000))
                upper = site.pki.authority("upper", extensions=[(padding, False)])
                lower = site.pki.authority("lower", issuer=upper, extensions=[(padding, False)])
                site.issue("a", issuer=lower, extensions=[(padding, False)])
            case "not PEM":
                site.write("a", "cert", b"hello")
            case "missing key":
                (tmp_path / "a" / "key.pem").unlink()
        watch = site.watches["a"]
        await until(lambda: watch.of("credentials.refused"))
        await asyncio.sleep(0.35)  # three more polls
        assert len(watch.of("credentials.refused")) == 1
        assert str(tmp_path / "a") in watch.of("credentials.refused")[-1]["reason"]
        with pytest.raises(CredentialsError):
            a.reload_credentials()
        assert inside.reloader(a).generation == 1
        assert [peer.node_id for peer in b.peers()] == [a.id]
        site.issue("a")
        await until(lambda: inside.reloader(a).generation == 2 and links_are_current(a))


@one_engine
async def test_mismatched_key_pair_is_loaded_once_both_files_are_written(tmp_path):
    site = Site(tmp_path, "a")
    async with running(*site.nodes()) as (a,):
        cert = site.pki.node("a")
        site.write("a", "cert", cert.cert_pem)
        with pytest.raises(CredentialsError, match="does not match"):
            a.reload_credentials()
        site.write("a", "key", cert.key_pem)
        assert a.reload_credentials() is True
        assert a.reload_credentials() is False


@one_engine
async def test_node_picks_up_credentials_reloaded_through_a_shared_config(tmp_path):
    site = Site(tmp_path, "a")
    quic = site.quic("a")
    one = Node(quic, PlumtreeConfig.lan(), listen="127.0.0.1:0")
    async with one:
        site.issue("a")
        assert quic.reload() is True
        assert one.reload_credentials() is True


async def broadcast_forever(node):
    while True:
        await node.broadcast(b"early")
        await asyncio.sleep(0.1)


@one_engine
@pytest.mark.slow
async def test_broadcast_fails_while_the_certificate_is_expired(tmp_path):
    site = Site(tmp_path, "a", "b")
    site.issue("a", not_after=datetime.datetime.now(datetime.UTC) + datetime.timedelta(seconds=3))
    async with running(*site.nodes()) as (a, b):
        with pytest.raises(NotAllowed, match="certificate expired on"):
            await broadcast_forever(a)
        site.issue("a")
        a.reload_credentials()
        await a.broadcast(b"at once")
        await until(lambda: inside.reloader(a).generation == 2 and a.peers())
        async with b.subscribe("late") as messages:
            await a.broadcast(b"late", "late")
            assert (await anext(messages)).payload == b"late"


@one_engine
@pytest.mark.slow
async def test_broadcast_fails_while_the_ca_is_expired(tmp_path):
    site = Site(tmp_path, "a")
    soon = datetime.datetime.now(datetime.UTC) + datetime.timedelta(seconds=3)
    site.pki = Pki("test", not_after=soon)
    site.write("a", "ca", site.pki.ca_pem)
    site.issue("a")
    async with running(*site.nodes()) as (a,):
        with pytest.raises(NotAllowed, match=r"peers reject this node's signatures: .* CA"):
            await broadcast_forever(a)
        assert a.health().status is HealthStatus.UNHEALTHY
        await until(lambda: "no longer chains to a trusted CA" in "".join(a.readiness()))
        site.pki = Pki("test")
        site.write("a", "ca", site.pki.ca_pem)
        site.issue("a")
        a.reload_credentials()
        await a.broadcast(b"at once")


@pytest.mark.threat("rotation")
@pytest.mark.slow
async def test_link_never_outlives_the_earlier_of_its_two_certificates(tmp_path):
    """A node's certificate expires. Its links close, and return when it is renewed."""
    site = Site(tmp_path, "a", "b")
    async with running(*site.nodes()) as (a, b):

        def remaining(node):
            (link,) = inside.links(node)
            return link._cert_expires_at - asyncio.get_running_loop().time()

        # Issue the certificate only now, because startup may be slow.
        now = datetime.datetime.now(datetime.UTC)
        site.issue("a", not_after=now + datetime.timedelta(seconds=6))
        await until(lambda: remaining(a) <= 6 and remaining(b) <= 6)
        await until(lambda: not a.peers() and not b.peers())
        assert datetime.datetime.now(datetime.UTC) >= now + datetime.timedelta(seconds=5)
        assert site.watches["a"].of("cert.expiring")
        site.issue("a")
        await until(lambda: len(a.peers()) == len(b.peers()) == 1)
        states = {member.node_id: member.state for member in b.members()}
        assert states[a.id] is not MemberState.LEFT


@pytest.mark.slow
async def test_wall_clock_jump_is_reported_and_triggers_revalidation(tmp_path, monkeypatch):
    site = Site(tmp_path, "a", "b")
    async with running(*site.nodes()) as (a, b):
        revalidated, record = [], inside.core(a).record
        verifier = inside.keys(a).verifier
        monkeypatch.setattr(
            verifier, "invalidate_revocation", lambda: revalidated.append("signatures")
        )
        trust = inside.revalidator(inside.endpoint(a))
        wall = trust._wall_clock
        jump = datetime.timedelta(hours=1)
        monkeypatch.setattr(trust, "_wall_clock", lambda: wall() + jump)

        def is_reported():
            # An idle node would check its clock only when a link's timer fires.
            inside.endpoint(a).advance(inside.now(a))
            inside.turn(a)
            return site.watches["a"].of("clock.jump")

        await until(is_reported)
        assert site.watches["a"].of("clock.jump")[0]["by_s"] in range(3_599, 3_602)
        assert revalidated
        assert [peer.node_id for peer in a.peers()] == [b.id]
        # Peers that rejected this node because of its clock get a newly dated record.
        assert inside.core(a).record.incarnation > record.incarnation


@one_engine
@pytest.mark.parametrize(
    ("lifetime_s", "remaining_s", "reported"),
    [
        (3_600, 1_800, False),  # SPIRE renews at half of the lifetime
        (3_600, 600, True),
        (7 * 86_400, 3 * 86_400, False),
        (7 * 86_400, 86_000, True),
        (365 * 86_400, 6 * 86_400, True),
    ],
)
async def test_expiry_is_reported_once_renewal_is_overdue(
    tmp_path, lifetime_s, remaining_s, reported
):
    site = Site(tmp_path, "a")
    now = datetime.datetime.now(datetime.UTC)
    not_after = now + datetime.timedelta(seconds=remaining_s)
    site.issue(
        "a", not_before=not_after - datetime.timedelta(seconds=lifetime_s), not_after=not_after
    )
    async with running(*site.nodes()) as (a,):
        a._runtime._reload_files()
        assert bool(site.watches["a"].of("cert.expiring")) == reported


@one_engine
async def test_member_data_is_dropped_if_a_longer_chain_fills_the_record(
    tmp_path, monkeypatch, caplog
):
    site = Site(tmp_path, "a", "b")
    async with running(*site.nodes()) as (a, b):
        await a.describe(note="x" * 400)
        await until(lambda: any(member.data for member in b.members()))
        monkeypatch.setattr(
            "plumtree_quic.wire.signed.MAX_RECORD_BYTES", len(inside.core(a).record.raw) - 200
        )
        site.issue("a")
        await until(lambda: not any(member.data for member in b.members()))
        assert "node.unsaid" in {getattr(each, "event", "") for each in caplog.records}
        await b.broadcast(b"still a member")
        assert [member.state for member in b.members()] == [MemberState.ALIVE] * 2
