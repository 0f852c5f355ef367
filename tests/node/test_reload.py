"""What a running node says of its files while they change, and when a new start would fail."""

import datetime

import pytest

from plumtree_quic import QuicConfig
from plumtree_quic.driver.auth.keys import Keys
from plumtree_quic.ids import NodeId
from plumtree_quic.node.reload import Reloader
from plumtree_quic.security.certs import DevCa
from plumtree_quic.security.verifier import UnsignedChecker
from tests.rigs.pki import Pki, utc

ADMITS_A = '[[allow]]\nidentities = ["/node/a"]\nmay = ["join"]\n'


class Driver:
    """Takes what the real one takes, and does nothing with it."""

    keys = Keys(NodeId("spiffe://test/node/a"), None, UnsignedChecker())

    def use_credentials(self):
        pass

    def use_policy(self, policy):
        pass

    def use_policy_digest(self, digest):
        pass

    def judge_again(self):
        pass


class Site:
    """One node's files, written in place."""

    def __init__(self, folder, **options):
        self.pki = Pki("test")
        self.cert, self.key, self.ca = (folder / name for name in ("a.crt", "a.key", "ca.crt"))
        self.write(self.pki)
        self.quic = QuicConfig(self.cert, self.key, self.ca, **options)
        self.renewal = Reloader(self.quic, None)
        self.told = list(self.renewal.start(Driver()))

    def write(self, pki):
        made = pki.node("a")
        self.cert.write_bytes(made.cert_pem)
        self.key.write_bytes(made.key_pem)
        self.ca.write_bytes(pki.ca_pem)

    def look(self):
        """What is told at one look, a second after the last one."""
        told = [kind for kind, _ in self.renewal.poll(Driver())]
        self.told += told
        return told


def set_clock(monkeypatch, now):
    """Let every module read this time from now on."""

    class Clock(datetime.datetime):
        @classmethod
        def now(cls, tz=None):
            return now

    monkeypatch.setattr("datetime.datetime", Clock)


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


def test_files_that_are_written_one_after_the_other_are_taken_when_whole_without_a_complaint(site):
    new = Pki("test", common_name="next CA")
    made = new.node("a")
    steps = [
        (site.cert, b""),
        (site.cert, made.cert_pem[:300]),
        (site.cert, made.cert_pem),
        (site.key, b""),
        (site.key, made.key_pem),
        (site.ca, b""),
    ]
    for file, content in steps:
        file.write_bytes(content)
        assert site.look() == []
        assert site.renewal.disk_error == ""
    site.ca.write_bytes(new.ca_pem)
    site.look()  # a CA is gone: that counts when it is seen twice
    assert site.look() == ["credentials.rotated"]
    assert site.quic.credentials.anchors == (new.ca.cert,)
    assert site.renewal.disk_error == ""


def test_a_bundle_that_is_half_written_takes_trust_from_nobody(site):
    both = site.pki.ca_pem + Pki("test", common_name="second CA").ca_pem
    site.ca.write_bytes(both)
    assert site.look() == ["credentials.rotated"]
    site.ca.write_bytes(site.pki.ca_pem)
    assert site.look() == []
    site.ca.write_bytes(both)
    assert site.look() == []
    assert len(site.quic.credentials.anchors) == 2


def test_files_that_stay_broken_are_told_once_and_for_as_long_as_they_are(site):
    good = site.key.read_bytes()
    site.key.write_bytes(site.pki.node("b").key_pem)
    assert [site.look() for _ in range(4)] == [[], ["credentials.refused"], [], []]
    assert f"{site.key} is not the key of {site.cert}" in site.renewal.disk_error
    site.key.write_bytes(good)
    assert site.look() == []
    assert site.renewal.disk_error == ""


def test_of_two_nodes_that_share_their_credentials_each_says_that_the_files_are_broken(site):
    other = Reloader(site.quic, None)
    site.cert.unlink()
    for _ in range(2):
        site.look()
        list(other.poll(Driver()))
    assert f"{site.cert} (cert_path) does not exist" in site.renewal.disk_error
    assert other.disk_error == site.renewal.disk_error


def test_a_certificate_that_is_early_is_taken_when_its_time_has_come(site, monkeypatch):
    made = site.pki.node("a", not_before=utc(seconds=3600))
    site.cert.write_bytes(made.cert_pem)
    site.key.write_bytes(made.key_pem)
    assert [site.look(), site.look()] == [[], ["credentials.refused"]]
    assert "is not valid before" in site.renewal.disk_error
    set_clock(monkeypatch, utc(seconds=3600))
    assert site.look() == ["credentials.rotated"]


def test_a_ca_that_ends_shows_though_no_file_has_changed(tmp_path, monkeypatch):
    site = Site(tmp_path)
    old = Pki("test", not_after=utc(seconds=600))
    made = old.node("a", not_after=utc(days=1))
    site.cert.write_bytes(made.cert_pem)
    site.key.write_bytes(made.key_pem)
    site.ca.write_bytes(old.ca_pem)
    assert site.quic.reload()
    site.look()
    set_clock(monkeypatch, utc(seconds=700))
    site.look()
    site.look()
    assert f"its CA {site.ca}" in site.renewal.disk_error
    assert "expired at" in site.renewal.disk_error


def test_lists_and_a_policy_that_would_stop_the_next_start_show_too(tmp_path):
    ca = DevCa.create(tmp_path, trust_domain="test")
    made, lists, policy = ca.issue("a"), ca.revoke(), tmp_path / "policy.toml"
    policy.write_text(ADMITS_A)
    quic = QuicConfig(made.cert_path, made.key_path, tmp_path / "ca.crt", crl_path=lists)
    renewal = Reloader(quic, policy)
    list(renewal.start(Driver()))
    lists.unlink()
    policy.write_text("[[allow")
    quic.read_crls()
    told = [[kind for kind, _ in renewal.poll(Driver())] for _ in range(3)]
    assert told == [[], ["policy.refused", "credentials.rotated", "crl.unusable"], []]
    assert f"{lists} (crl_path) does not exist" in renewal.disk_error
    assert str(policy) in renewal.disk_error
