"""Relative paths keep their meaning after `os.chdir`, and symbolic links are followed anew."""

import os
from pathlib import Path

import pytest

from plumtree_quic import QuicConfig
from plumtree_quic.runtime.reload import Reloader
from plumtree_quic.security.audit import AuditLog
from plumtree_quic.security.certs import DevCa
from tests.rigs.pki import Pki, crl, utc
from tests.runtime.test_reload import ADMITS_A, FakeDriver


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path)


def write_secret(folder, pki, *revoked):
    folder.mkdir()
    cert = pki.node("a")
    cert.write(folder, "a")
    (folder / "ca.crt").write_bytes(pki.ca_pem)
    (folder / "ca.crl").write_bytes(crl(pki, *revoked, last_update=utc(days=len(revoked) - 2)))
    return cert


def test_credentials_follow_a_replaced_link_after_chdir(tmp_path):
    pki = Pki("test")
    first = write_secret(tmp_path / "first", pki)
    second = write_secret(tmp_path / "second", pki, first.cert)
    os.symlink("first", "data")
    quic = QuicConfig("data/a.crt", "data/a.key", "data/ca.crt", crl_path="data/ca.crl")
    os.chdir("elsewhere")
    (tmp_path / "next").symlink_to("second")
    (tmp_path / "next").replace(tmp_path / "data")
    assert quic.reload()
    assert quic.credentials.leaf == second.cert
    assert quic.credentials.revocation.check([first.cert, pki.ca.cert], utc()).is_rejected


def test_policy_is_reloaded_after_chdir(tmp_path):
    write_secret(tmp_path / "data", Pki("test"))
    Path("policy.toml").write_text(ADMITS_A)
    reloader = Reloader(QuicConfig("data/a.crt", "data/a.key", "data/ca.crt"), "policy.toml")
    os.chdir("elsewhere")
    (tmp_path / "policy.toml").write_text(ADMITS_A.replace("/node/a", "/node/*"))
    assert "policy.changed" in dict(reloader.poll(FakeDriver()))


def test_security_log_stays_in_place_after_chdir(tmp_path):
    log = AuditLog(Path("security.log"), lambda: 0)
    os.chdir("elsewhere")
    log.record("policy.changed", {}, 0.0)
    assert "policy.changed" in (tmp_path / "security.log").read_text()
    assert not os.listdir()


def test_development_ca_issues_into_its_directory_after_chdir(tmp_path):
    ca = DevCa.create("certs")
    os.chdir("elsewhere")
    assert ca.issue("a").cert_path == tmp_path / "certs" / "a.crt"
