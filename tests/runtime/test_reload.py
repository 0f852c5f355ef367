"""Reloading of credential and policy files, and reporting of files that would fail a restart."""

import datetime

import pytest

from plumtree_quic import QuicConfig
from plumtree_quic.driver.auth.keys import Keys
from plumtree_quic.driver.auth.trust import Trust
from plumtree_quic.ids import NodeId
from plumtree_quic.runtime.reload import Reloader
from plumtree_quic.security.certs import DevCa
from plumtree_quic.security.verifier import UnsignedChecker
from tests.rigs.pki import Pki, utc

ADMITS_A = '[[allow]]\nidentities = ["/node/a"]\nmay = ["join"]\n'


class FakeDriver:
    """A stub for the driver methods that the reloader calls."""

    keys = Keys(NodeId("spiffe://test/node/a"), None, UnsignedChecker())

    def __init__(self):
        self.trust = Trust(self)
        self.node_id = self.keys.node_id

    def reload_credentials(self):
        pass

    def set_policy(self, policy):
        pass

    def set_policy_digest(self, digest):
        pass

    def revalidate(self):
        pass


class Site:
    """One node's files, written in place."""

    def __init__(self, folder, **options):
        self.pki = Pki("test")
        self.cert, self.key, self.ca = (folder / name for name in ("a.crt", "a.key", "ca.crt"))
        self.write(self.pki)
        self.quic = QuicConfig(self.cert, self.key, self.ca, **options)
        self.reloader = Reloader(self.quic, None)
        self.events = list(self.reloader.start(FakeDriver()))

    def write(self, pki):
        issued = pki.node("a")
        self.cert.write_bytes(issued.cert_pem)
        self.key.write_bytes(issued.key_pem)
        self.ca.write_bytes(pki.ca_pem)

    def poll(self):
        """Run one periodic check, and return the kinds of its events."""
        events = [kind for kind, _ in self.reloader.poll(FakeDriver())]
        self.events += events
        return events


def set_clock(monkeypatch, now):
    """Freeze `datetime.now()` at this time for every module."""

    class Clock(datetime.datetime):
        @classmethod
        def now(cls, tz=None):
            return now

    monkeypatch.setattr("datetime.datetime", Clock)


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


@pytest.mark.threat("rotation")
def test_files_written_one_by_one_are_loaded_silently_when_complete(site):
    """A certificate, key and CA are written one at a time. The node loads them only when they are
    complete, and reports no error.
    """
    new = Pki("test", common_name="next CA")
    issued = new.node("a")
    steps = [
        (site.cert, b""),
        (site.cert, issued.cert_pem[:300]),
        (site.cert, issued.cert_pem),
        (site.key, b""),
        (site.key, issued.key_pem),
        (site.ca, b""),
    ]
    for file, content in steps:
        file.write_bytes(content)
        assert site.poll() == []
        assert site.reloader.disk_error == ""
    site.ca.write_bytes(new.ca_pem)
    site.poll()  # Removing a CA takes effect only when two polls agree.
    assert site.poll() == ["credentials.rotated"]
    assert site.quic.credentials.anchors == (new.ca.cert,)
    assert site.reloader.disk_error == ""


def test_half_written_ca_bundle_removes_no_trust_anchor(site):
    both = site.pki.ca_pem + Pki("test", common_name="second CA").ca_pem
    site.ca.write_bytes(both)
    assert site.poll() == ["credentials.rotated"]
    site.ca.write_bytes(site.pki.ca_pem)
    assert site.poll() == []
    site.ca.write_bytes(both)
    assert site.poll() == []
    assert len(site.quic.credentials.anchors) == 2


@pytest.mark.threat("rotation")
def test_broken_files_are_reported_once_and_flagged_until_fixed(site):
    """A new key does not match the certificate. The node reports it once, and flags the problem
    until it is fixed.
    """
    good = site.key.read_bytes()
    site.key.write_bytes(site.pki.node("b").key_pem)
    assert [site.poll() for _ in range(4)] == [[], ["credentials.refused"], [], []]
    assert f"{site.key} does not match {site.cert}" in site.reloader.disk_error
    site.key.write_bytes(good)
    assert site.poll() == []
    assert site.reloader.disk_error == ""


def test_nodes_that_share_credentials_both_report_broken_files(site):
    other = Reloader(site.quic, None)
    site.cert.unlink()
    for _ in range(2):
        site.poll()
        list(other.poll(FakeDriver()))
    assert f"{site.cert} (cert_path) does not exist" in site.reloader.disk_error
    assert other.disk_error == site.reloader.disk_error


def test_not_yet_valid_certificate_is_loaded_once_it_is_valid(site, monkeypatch):
    issued = site.pki.node("a", not_before=utc(seconds=3600))
    site.cert.write_bytes(issued.cert_pem)
    site.key.write_bytes(issued.key_pem)
    assert [site.poll(), site.poll()] == [[], ["credentials.refused"]]
    assert "is not valid before" in site.reloader.disk_error
    set_clock(monkeypatch, utc(seconds=3600))
    assert site.poll() == ["credentials.rotated"]


@pytest.mark.threat("rotation")
def test_expired_ca_is_reported_without_a_file_change(tmp_path, monkeypatch):
    """A node's CA expires while it runs. The node reports it, although no file has changed."""
    site = Site(tmp_path)
    old = Pki("test", not_after=utc(seconds=600))
    issued = old.node("a", not_after=utc(days=1))
    site.cert.write_bytes(issued.cert_pem)
    site.key.write_bytes(issued.key_pem)
    site.ca.write_bytes(old.ca_pem)
    assert site.quic.reload()
    site.poll()
    set_clock(monkeypatch, utc(seconds=700))
    site.poll()
    site.poll()
    assert f"its CA {site.ca}" in site.reloader.disk_error
    assert "expired at" in site.reloader.disk_error


def test_crl_and_policy_that_would_fail_a_restart_are_reported(tmp_path):
    ca = DevCa.create(tmp_path, trust_domain="test")
    issued, crls, policy = ca.issue("a"), ca.revoke(), tmp_path / "policy.toml"
    policy.write_text(ADMITS_A)
    quic = QuicConfig(issued.cert_path, issued.key_path, tmp_path / "ca.crt", crl_path=crls)
    reloader = Reloader(quic, policy)
    list(reloader.start(FakeDriver()))
    crls.unlink()
    policy.write_text("[[allow")
    quic.read_crls()
    events = [[kind for kind, _ in reloader.poll(FakeDriver())] for _ in range(3)]
    assert events == [[], ["policy.refused", "credentials.rotated", "crl.unusable"], []]
    assert f"{crls} (crl_path) does not exist" in reloader.disk_error
    assert str(policy) in reloader.disk_error
