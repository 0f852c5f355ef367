"""CRLs on running nodes: renewed, corrupt, missing, stale, or revoking the node itself."""

import contextlib
import datetime
import functools
import shutil
import threading

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from plumtree_quic import (
    ConfigError,
    HealthStatus,
    JoinError,
    Node,
    NotAllowed,
    PlumtreeConfig,
    QuicConfig,
)
from plumtree_quic.net.settings import NetSettings
from plumtree_quic.security.certs import DevCa
from plumtree_quic.security.pki.issuers import Signature
from tests.rigs import inside
from tests.rigs.nodes import RecordingDelegate, running
from tests.rigs.pki import Cert, crl
from tests.rigs.site import Site, peer_names
from tests.rigs.waiting import WAIT_S, until

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def fast_reload(monkeypatch):
    """Poll the files ten times a second."""
    monkeypatch.setattr("plumtree_quic.node.lifecycle.CHECK_INTERVAL_S", 0.1)


def write_crl(site, valid_s):
    """Write an empty CRL that expires in `valid_s` seconds."""
    key = load_pem_private_key((site.folder / "ca.key").read_bytes(), None)
    now = datetime.datetime.now(datetime.UTC)
    empty = (
        x509.CertificateRevocationListBuilder()
        .issuer_name(site.ca.cert.subject)
        .last_update(now - datetime.timedelta(days=1))
        .next_update(now + datetime.timedelta(seconds=valid_s))
        .sign(key, hashes.SHA256())
    )
    new = site.crl.with_suffix(".new")
    new.write_bytes(empty.public_bytes(Encoding.PEM))
    new.rename(site.crl)


def links(node):
    return set(inside.endpoint(node)._links)


async def test_renewed_crl_keeps_links_and_the_member_record(tmp_path):
    site = Site(tmp_path, "a", "b")
    async with running(*map(site.node, "ab")) as (a, b):
        before = links(a), links(b), inside.core(a).record
        for _ in range(3):
            rotations = len(site.watches["a"].of("credentials.rotated"))
            site.ca.revoke()
            await until(
                lambda rotations=rotations: (
                    len(site.watches["a"].of("credentials.rotated")) > rotations
                    and inside.reloader(a).generation == inside.reloader(b).generation
                )
            )
        assert (links(a), links(b), inside.core(a).record) == before
        assert len(inside.revalidator(inside.endpoint(a))._replacements) == 0


async def test_node_started_with_a_revoked_certificate_cannot_broadcast(tmp_path):
    site = Site(tmp_path, "a")
    site.ca.revoke("a")
    async with site.node("a") as a:
        with pytest.raises(NotAllowed, match="peers reject its signatures"):
            await a.broadcast(b"lost")


@pytest.mark.threat("revocation")
@pytest.mark.parametrize("on_stale", ["open", "closed"])
@pytest.mark.parametrize("damage", ["truncated", "missing"])
async def test_corrupt_or_missing_crl_keeps_the_previous_revocations(
    tmp_path, monkeypatch, on_stale, damage
):
    """A CRL is truncated or deleted while nodes run. They log `crl.unusable`, and the revoked
    member stays locked out.
    """
    # A rejected node backs off for 30 s, so a busy machine could miss its only dial before that.
    eager = functools.partial(NetSettings, rejected_backoff_s=0.0, redial_backoff_s=(0.1, 0.2))
    monkeypatch.setattr("plumtree_quic.driver.driver.NetSettings", eager)
    site = Site(tmp_path, "a", "b", "c")
    nodes = [site.node(name, crl_on_stale=on_stale) for name in "abc"]
    async with running(*nodes) as (a, b, c):
        site.ca.revoke("c")
        await until(lambda: peer_names(a) == {"b"} and peer_names(b) == {"a"})
        # c also finds itself in its own CRL.
        await until(lambda: site.watches["c"].of("credentials.revoked"))
        reason = f"{site.crl} revokes the certificate; issue a new one"
        assert site.watches["c"].of("credentials.revoked") == [{"node_id": c.id, "reason": reason}]
        with pytest.raises(NotAllowed, match="peers reject its signatures"):
            await c.broadcast(b"lost")
        if damage == "truncated":
            site.crl.write_bytes(site.crl.read_bytes()[:200])
        else:
            site.crl.unlink()
        await until(lambda: site.watches["a"].of("crl.unusable"))
        rejected = a.stats()["net_rejected"]
        await until(lambda: a.stats()["net_rejected"] > rejected)
        assert peer_names(a) == {"b"}
        # Other files are still reloaded.
        site.ca.issue("a", force=True)
        await until(lambda: inside.quic(a).credentials.link_generation == 2)
        assert len(site.watches["a"].of("credentials.refused")) == 0


async def test_stale_crl_is_reported_and_closes_all_links_in_closed_mode(tmp_path):
    site = Site(tmp_path, "a", "b")
    write_crl(site, 3600)
    nodes = [site.node("a", crl_on_stale="closed"), site.node("b")]
    async with running(*nodes) as (a, b):
        assert site.watches["a"].of("crl.unusable") == []
        write_crl(site, -1)
        for name in "ab":
            await until(lambda name=name: site.watches[name].of("crl.unusable"))
            assert "stale since" in site.watches[name].of("crl.unusable")[0]["reason"]
        await until(lambda: not peer_names(a))
        # A fresh CRL restores the link.
        write_crl(site, 3600)
        await until(lambda: peer_names(a) == {"b"} and peer_names(b) == {"a"})


@pytest.mark.threat("revocation")
async def test_crl_becomes_stale_without_a_file_change(tmp_path):
    """A CRL becomes stale while nodes run with `crl_on_stale="closed"`. They log `crl.unusable` and
    close their links.
    """
    site = Site(tmp_path, "a", "b")
    write_crl(site, 3600)
    async with running(*(site.node(name, "closed") for name in "ab")) as (a, b):
        write_crl(site, 2)
        await until(lambda: inside.reloader(a).generation == inside.reloader(b).generation == 2)
        await until(lambda: not peer_names(a) and not peer_names(b))
        assert site.watches["a"].of("revoked.closed") or site.watches["b"].of("revoked.closed")
        # A node may be disconnected by the other before it checks its own CRL.
        await until(lambda: all(site.watches[name].of("crl.unusable") for name in "ab"))
        for name in "ab":
            assert len(site.watches[name].of("crl.unusable")) == 1
        assert inside.reloader(a).generation == inside.reloader(b).generation == 2
        assert "revoked" in "".join(a.readiness())


@pytest.mark.parametrize("key", [None, b"half"], ids=["missing", "corrupt"])
async def test_revocation_applies_while_the_nodes_key_file_is_broken(tmp_path, key):
    site = Site(tmp_path, "a", "b")
    site.ca.revoke()
    async with running(site.node("a"), site.node("b")) as (a, _):
        (path,) = tmp_path.rglob("a.key")
        path.unlink() if key is None else path.write_bytes(key)
        await until(lambda: inside.reloader(a).disk_error)
        site.ca.revoke("b")
        await until(lambda: site.watches["a"].of("revoked.closed"))
        assert "a.key" in inside.reloader(a).disk_error


def test_closed_mode_requires_crl_path(tmp_path):
    site = Site(tmp_path, "a")
    site.crl = None
    with pytest.raises(ConfigError, match="set crl_path"):
        site.quic("a", crl_on_stale="closed")


async def test_corrupt_crl_degrades_health_until_it_is_repaired(tmp_path):
    site = Site(tmp_path, "a")
    site.ca.revoke()
    async with running(site.node("a")) as (a,):
        good = site.crl.read_bytes()
        site.crl.write_bytes(good[: len(good) // 2])
        await until(lambda: a.health().reasons)
        (reason,) = a.health().reasons
        assert reason.startswith(f"cannot reload a file: {site.crl}")
        site.crl.write_bytes(good)
        await until(lambda: not a.health().reasons)


@pytest.mark.threat("revocation")
async def test_crl_from_a_restored_ca_does_not_readmit_a_revoked_node(tmp_path, monkeypatch):
    """A CA is restored from a backup, and signs a CRL that lacks a later revocation. A running node
    keeps that revocation, and is degraded until the certificate is revoked again.
    """
    site = Site(tmp_path / "site", "a", "b")
    restored = DevCa.open(shutil.copytree(site.folder, tmp_path / "backup"))
    site.ca.revoke()
    site.ca.revoke("b")
    path = site.quic("b").credentials.path
    later = datetime.datetime.now(datetime.UTC) + datetime.timedelta(seconds=10)
    monkeypatch.setattr("plumtree_quic.security.certs._now", lambda: later)

    def publish(crl_path):
        shutil.copy(crl_path, tmp_path / "new").replace(site.crl)

    async with running(site.node("a")) as (a,):
        publish(restored.renew_crl())
        await until(lambda: a.health().reasons and site.watches["a"].of("crl.unusable"))
        assert "revoke again at once" in site.watches["a"].of("crl.unusable")[0]["reason"]
        assert inside.quic(a).credentials.revocation.check(path, later).is_rejected
        publish(restored.revoke("b"))
        await until(lambda: not a.health().reasons)


def two_level_node(folder, pki, intermediate, name, *, trusted=(), crls=(), **options):
    """Create a node whose certificate is issued by `intermediate`, or by the root if None."""
    home = folder / name
    home.mkdir()
    (home / "ca.crt").write_bytes(b"".join(each.leaf_pem for each in (pki.ca, *trusted)))
    if crls:
        (home / "crls.pem").write_bytes(b"".join(crls))
        options["crl_path"] = home / "crls.pem"
    leaf = pki.node(name, issuer=intermediate)
    files = (Cert(leaf.cert, leaf.key) if trusted else leaf).write(home, name)
    watch = RecordingDelegate()
    quic = QuicConfig(*files, home / "ca.crt", **options)
    return Node(quic, PlumtreeConfig.lan(), listen="127.0.0.1:0", delegate=watch), watch


@pytest.mark.parametrize("on_stale", ["open", "closed"])
async def test_issuer_without_a_crl_is_logged_and_rejected_in_closed_mode(tmp_path, pki, on_stale):
    a, watch = two_level_node(tmp_path, pki, None, "a", crls=[crl(pki)], crl_on_stale=on_stale)
    b, _ = two_level_node(tmp_path, pki, pki.authority("below"), "b")
    async with a, b:
        with pytest.raises(JoinError) if on_stale == "closed" else contextlib.nullcontext():
            await a.join([b.address], timeout=1 if on_stale == "closed" else WAIT_S)
        await until(lambda: watch.of("crl.unusable"))
        [event] = watch.of("crl.unusable")
        assert event["reason"].startswith("no usable CRL from 'CN=below'")


@pytest.mark.threat("revocation")
async def test_health_reports_a_revoked_intermediate_in_ca_path(tmp_path, pki):
    """A node's own intermediate CA is revoked. The node reports that it is unhealthy, and why."""
    intermediate = pki.authority("below")
    crls = [crl(pki, intermediate.cert), crl(pki, ca=intermediate)]
    a, _ = two_level_node(tmp_path, pki, intermediate, "a", trusted=[intermediate], crls=crls)
    async with a:
        assert a.health().status is HealthStatus.UNHEALTHY
        assert "revokes the CA 'CN=below'" in a.health().reasons[0]


async def test_new_crl_is_parsed_and_verified_once_off_the_event_loop(tmp_path, pki, monkeypatch):
    intermediate, calls = pki.authority("below"), []
    a, watch = two_level_node(tmp_path, pki, None, "a", crls=[crl(pki), crl(pki, ca=intermediate)])
    others = [two_level_node(tmp_path, pki, intermediate, name)[0] for name in "bcd"]

    def record(method):
        original = getattr(Signature, method)

        def recorded(*arguments):
            calls.append((method, threading.current_thread().name))
            return original(*arguments)

        monkeypatch.setattr(Signature, method, recorded)

    async with running(a, *others):
        record("__init__")
        record("_verify")
        (tmp_path / "new").write_bytes(crl(pki) + crl(pki, ca=intermediate))
        (tmp_path / "new").rename(tmp_path / "a/crls.pem")
        await until(lambda: watch.of("credentials.rotated"))
        assert len(peer_names(a)) == 3
    assert calls == [("__init__", "crl-reader")] * 2 + [("_verify", "crl-reader")] * 2
