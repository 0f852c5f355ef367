"""Running nodes while a version of their CA begins, replaces another or expires."""

import datetime

import attrs
import pytest

from plumtree_quic import HealthStatus, MemoryStore, QuicConfig, SqliteStore
from plumtree_quic.driver.auth import keys
from plumtree_quic.driver.clocks import wall_ms
from plumtree_quic.security.pki import credentials
from tests.node.test_chains import Site, assert_delivered, one_engine, reload
from tests.rigs import inside
from tests.rigs.ca_files import pem
from tests.rigs.nodes import RecordingDelegate, collect, running
from tests.rigs.pki import Pki, utc
from tests.rigs.waiting import until

pytestmark = pytest.mark.slow


def advance_clock(monkeypatch, module, seconds):
    ahead = datetime.timedelta(seconds=seconds)
    monkeypatch.setattr(
        module, "certificate_time", lambda: datetime.datetime.now(datetime.UTC) + ahead
    )


async def publish_earlier(publisher, subscription):
    """Publish a message whose signature predates any certificate that begins now."""
    signer = inside.signer(publisher)
    signer._wall_ms = lambda: wall_ms() - 20_000
    await assert_delivered(publisher, subscription)
    signer._wall_ms = wall_ms


@one_engine
@pytest.mark.parametrize("renewed", ["root", "intermediate"])
async def test_joiner_gets_history_and_news_after_a_renewal(tmp_path, renewed):
    site = Site(tmp_path)
    delegate = RecordingDelegate()
    keeper = site.node("b", site.old, store=MemoryStore(), delegate=delegate)
    async with running(keeper, site.node("a", site.old)) as (b, a):
        await publish_earlier(a, b.subscribe())
        ca = site.old
        if renewed == "root":
            site.trust(Pki("test", key=site.root.ca.key, not_before=utc()))
        else:
            ca = site.issuing(not_before=utc())
            site.install("a", ca)
            site.install("b", ca)
        reload(a, b)
        async with site.node("c", ca, seeds=[b.address], store=MemoryStore()) as c:
            assert [each.payload for each in await collect(c.subscribe(since=0), 1)] == [b"news"]
            await assert_delivered(a, c.subscribe())
        assert delegate.of("signature.refused") == delegate.failed == []


@one_engine
async def test_history_of_a_departed_node_outlasts_the_revocation_of_the_old_version(tmp_path):
    site = Site(tmp_path)
    store = SqliteStore(tmp_path / "b.db")
    async with running(site.node("a", site.old), site.node("b", site.old, store=store)) as (a, b):
        await assert_delivered(a, b.subscribe())
    site.revoke(site.old)
    # Afterwards, the store knows the renewal even if the node's own chain does not have it.
    for ca in (site.issuing(not_before=utc()), site.unrelated()):
        site.leaves.clear()
        async with site.node("b", ca, store=store) as b:
            assert [each.payload for each in await collect(b.subscribe(since=0), 1)] == [b"news"]


@one_engine
async def test_link_closes_when_only_a_revoked_version_remains(tmp_path, monkeypatch):
    monkeypatch.setattr("plumtree_quic.node.lifecycle.CHECK_INTERVAL_S", 0.1)
    site = Site(tmp_path, not_after=utc(seconds=3600))
    new = site.issuing()
    (tmp_path / "ca.crt").write_bytes(pem(site.root.ca, site.old, new))
    delegate = RecordingDelegate()
    judge = site.node("b", site.unrelated(), delegate=delegate)
    async with running(judge, site.node("a", site.old)) as (b, a):
        site.revoke(new)
        reload(a, b)
        await assert_delivered(a, b.subscribe())
        assert a.health().status is not HealthStatus.UNHEALTHY
        revalidator = inside.revalidator(inside.endpoint(b))
        revalidator._wall_clock = lambda: utc(seconds=3700)
        monkeypatch.setattr(type(revalidator), "check_clock", lambda *_: None)
        advance_clock(monkeypatch, keys, 3700)
        await until(lambda: delegate.of("revoked.closed"))


def test_version_in_the_files_is_used_once_it_begins(tmp_path, monkeypatch):
    site = Site(tmp_path)
    new = site.issuing(not_before=utc(seconds=600))
    leaf = attrs.evolve(site.root.node("a", issuer=site.old), chain=(site.old.cert, new.cert))
    site.revoke(site.old)
    quic = QuicConfig(*leaf.write(tmp_path, "a"), tmp_path / "ca.crt", crl_path=tmp_path / "ca.crl")
    snapshot, _ = quic.poll()
    assert quic.credentials.path[1] == site.old.cert
    advance_clock(monkeypatch, credentials, 700)
    for _ in range(2):
        snapshot, _ = quic.poll(snapshot)
    assert (quic.credentials.path[1], quic.credentials.generation) == (new.cert, 2)


def test_own_chain_is_validated_again_only_once_its_verdict_can_have_changed(tmp_path, monkeypatch):
    site = Site(tmp_path)
    issuer = site.issuing(not_after=utc(seconds=600))
    leaf = site.root.node("a", issuer=issuer)
    quic = QuicConfig(*leaf.write(tmp_path, "a"), tmp_path / "ca.crt")
    times = []
    check_chain = credentials.check_chain
    quic.poll()

    def record(*arguments):
        times.append(arguments[-1])
        return check_chain(*arguments)

    monkeypatch.setattr(credentials, "check_chain", record)
    advance_clock(monkeypatch, credentials, 300)
    quic.poll()
    assert (times, quic.ca_problem) == ([], "")
    for seconds in (601, -10 * 365 * 86_400):
        advance_clock(monkeypatch, credentials, seconds)
        quic.poll()
        assert quic.ca_problem
    advance_clock(monkeypatch, credentials, 0)
    quic.poll()
    assert quic.ca_problem == ""
