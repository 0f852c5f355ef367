"""Which CRL files a node uses without `crl_path`, and which ones stop it from starting."""

import base64
import os

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from plumtree_quic import CredentialsError, Node, QuicConfig
from plumtree_quic.config import Settings
from plumtree_quic.runtime.expiry import WEEK_S, crl_expiries
from plumtree_quic.runtime.reload import Reloader
from plumtree_quic.security.certs import DevCa
from plumtree_quic.security.pki.revocation import RevocationStatus
from tests.rigs.nodes import running
from tests.rigs.pki import Pki, crl, utc
from tests.rigs.site import peer_names
from tests.rigs.waiting import until
from tests.runtime.test_reload import FakeDriver

PKI = Pki("test")
OTHER = Pki("test", common_name="other CA")
STOLEN = PKI.node("stolen")
REVOKING = crl(PKI, STOLEN.cert)
KEY_ID = x509.AuthorityKeyIdentifier.from_issuer_public_key(PKI.ca.cert.public_key())
DER = crl(PKI, STOLEN.cert, encoding=Encoding.DER, extensions=[(KEY_ID, False)])
SERIAL = STOLEN.cert.serial_number.to_bytes(20)[-8:]
DAMAGED = {
    "empty": b"",
    "blank": b"\n",
    "zeros": bytes(400),
    "truncated PEM": REVOKING[:200],
    "truncated DER": DER[:-9],
    "truncated base64": base64.b64encode(DER)[:-8],
    "truncated in the first BEGIN line": REVOKING[:8],
    "truncated in the second BEGIN line": crl(OTHER) + REVOKING[:16],
    "without its start": crl(OTHER) + REVOKING[40:],
    "changed serial": DER.replace(SERIAL, bytes(8)),
}


@pytest.fixture
def files(tmp_path):
    (tmp_path / "ca.crt").write_bytes(PKI.ca_pem)
    return (*PKI.node("a", not_after=utc(days=90)).write(tmp_path, "a"), tmp_path / "ca.crt")


@pytest.fixture
def default_crl(tmp_path):
    return tmp_path / "ca.crl"


class Watcher:
    """Polls the files as a running node does."""

    def __init__(self, files):
        self.quic = QuicConfig(*files)
        self.reloader = Reloader(self.quic, None)
        self.events = [kind for kind, _ in self.reloader.start(FakeDriver())]

    def poll(self):
        for _ in range(3):
            if self.quic.has_crls:
                self.quic.read_crls()
            self.events += [kind for kind, _ in self.reloader.poll(FakeDriver())]

    def is_quiet(self):
        expiries = crl_expiries(self.quic.credentials, WEEK_S, utc())
        warnings = set(self.events) - {"credentials.rotated"}
        return not (warnings or expiries or self.reloader.disk_error or self.quic.warnings)


def status(quic, leaf=STOLEN):
    return quic.credentials.revocation.check([leaf.cert], utc()).status


@pytest.mark.slow
@pytest.mark.threat("revocation")
async def test_revoked_node_is_disconnected_without_a_setting(tmp_path, monkeypatch):
    """A certificate is revoked while nodes run without `crl_path`. They disconnect its node."""
    monkeypatch.setattr("plumtree_quic.node.lifecycle.CHECK_INTERVAL_S", 0.1)
    ca = DevCa.create(tmp_path)
    nodes = [
        Node(QuicConfig(each.cert_path, each.key_path, tmp_path / "ca.crt"), listen="127.0.0.1:0")
        for each in map(ca.issue, "abc")
    ]
    async with running(*nodes) as (a, b, _):
        ca.revoke("c")
        await until(lambda: peer_names(a) == {"b"} and peer_names(b) == {"a"})


@pytest.mark.parametrize(
    "content", [REVOKING, DER, base64.b64encode(DER)], ids=["PEM", "DER", "64"]
)
def test_default_crl_applies_from_the_start(files, default_crl, content):
    default_crl.write_bytes(content)
    variables = zip(("PLUMTREE_CERT", "PLUMTREE_KEY", "PLUMTREE_CA"), map(str, files), strict=True)
    for quic in (QuicConfig(*files), QuicConfig.from_settings(Settings.read(dict(variables)))):
        assert status(quic) is RevocationStatus.REVOKED


def test_crl_path_replaces_the_default(files, default_crl, tmp_path):
    default_crl.write_bytes(b"")
    (tmp_path / "crls").write_bytes(crl(PKI))
    assert status(QuicConfig(*files, crl_path=tmp_path / "crls")) is RevocationStatus.GOOD


def test_default_crl_appears_in_a_mounted_secret(files, tmp_path):
    """The kubelet links each file through `..data`, which it replaces on every update."""
    (tmp_path / "..1").mkdir()
    (tmp_path / "..2").mkdir()
    (tmp_path / "..2/ca.crt").write_bytes(PKI.ca_pem)
    (tmp_path / "..2/ca.crl").write_bytes(REVOKING)
    (tmp_path / "ca.crt").rename(tmp_path / "..1/ca.crt")
    (tmp_path / "..data").symlink_to("..1")
    (tmp_path / "ca.crt").symlink_to("..data/ca.crt")
    watcher = Watcher(files)
    assert not watcher.quic.has_crls  # so the node starts no thread to read it
    (tmp_path / "..tmp").symlink_to("..2")
    (tmp_path / "..tmp").replace(tmp_path / "..data")
    (tmp_path / "ca.crl").symlink_to("..data/ca.crl")
    watcher.poll()
    assert status(watcher.quic) is RevocationStatus.REVOKED
    assert watcher.is_quiet()


IRRELEVANT = {
    "expired": crl(PKI, next_update=utc(days=-1)),
    "expiring": crl(PKI, next_update=utc(seconds=3_600)),
    "from another CA": crl(OTHER, STOLEN.cert),
    "from an earlier CA of the same name": crl(Pki("test"), STOLEN.cert),
    "expired, from another CA": crl(OTHER, STOLEN.cert, next_update=utc(days=-1)),
}


@pytest.mark.parametrize("name", IRRELEVANT)
def test_forgotten_default_crl_has_no_effect_and_can_be_removed(files, default_crl, name):
    without = Watcher(files)
    default_crl.write_bytes(IRRELEVANT[name])
    watcher = Watcher(files)
    for change in (default_crl.touch, default_crl.unlink):
        change()
        watcher.poll()
        assert watcher.is_quiet()
        assert status(watcher.quic) is RevocationStatus.GOOD
        assert watcher.reloader.digest == without.reloader.digest


def test_expired_default_crl_revokes_only_for_its_own_ca(files, default_crl, tmp_path):
    (tmp_path / "ca.crt").write_bytes(PKI.ca_pem + OTHER.ca_pem)
    default_crl.write_bytes(crl(PKI, STOLEN.cert, next_update=utc(days=-1)))
    watcher = Watcher(files)
    watcher.poll()
    assert watcher.is_quiet()
    assert status(watcher.quic) is RevocationStatus.REVOKED
    same_serial = OTHER.node("b", serial=STOLEN.cert.serial_number)
    assert status(watcher.quic, same_serial) is RevocationStatus.GOOD
    configured = QuicConfig(*files, crl_path=default_crl)
    assert Reloader(configured, None).digest == watcher.reloader.digest


LOSSES = {**DAMAGED, "deleted": None, "older": crl(PKI, last_update=utc(days=-20))}


@pytest.mark.parametrize("name", LOSSES)
def test_running_node_keeps_the_default_crls_revocations(files, default_crl, name):
    default_crl.write_bytes(REVOKING)
    watcher = Watcher(files)
    default_crl.unlink()
    if LOSSES[name] is not None:
        default_crl.write_bytes(LOSSES[name])
    watcher.poll()
    assert status(watcher.quic) is RevocationStatus.REVOKED
    assert str(default_crl) in watcher.reloader.disk_error
    default_crl.write_bytes(REVOKING)
    watcher.poll()
    assert watcher.reloader.disk_error == ""


def test_default_crl_that_is_still_being_copied_causes_no_warning(files, default_crl):
    watcher = Watcher(files)
    default_crl.write_bytes(REVOKING[:200])
    watcher.quic.read_crls()
    assert list(watcher.reloader.poll(FakeDriver())) == []
    default_crl.write_bytes(REVOKING)
    watcher.poll()
    assert status(watcher.quic) is RevocationStatus.REVOKED
    assert watcher.is_quiet()


def test_default_crl_is_removed_with_its_ca(files, default_crl, tmp_path):
    (tmp_path / "ca.crt").write_bytes(PKI.ca_pem + OTHER.ca_pem)
    default_crl.write_bytes(crl(OTHER, OTHER.node("b").cert))
    watcher = Watcher(files)
    (tmp_path / "ca.crt").write_bytes(PKI.ca_pem)
    default_crl.unlink()
    watcher.poll()
    assert watcher.is_quiet()


@pytest.mark.parametrize("name", DAMAGED)
@pytest.mark.parametrize("where", ["default", "file", "directory"])
def test_damaged_crl_prevents_a_start(files, default_crl, tmp_path, where, name):
    directory = tmp_path / "crls"
    directory.mkdir()
    (directory / "ca.crl").write_bytes(crl(PKI))
    path = default_crl if where == "default" else directory / "revoked"
    path.write_bytes(DAMAGED[name])
    with pytest.raises(CredentialsError, match=path.name):
        QuicConfig(*files, crl_path={"default": None, "file": path, "directory": directory}[where])


@pytest.mark.parametrize("content", [b"<html>404", PKI.ca_pem], ids=["web page", "certificate"])
def test_unrelated_file_is_tolerated_only_beside_a_crl(files, tmp_path, content):
    directory = tmp_path / "crls"
    (directory / "lost+found").mkdir(parents=True)
    (directory / "README").write_bytes(b"CRLs\n----")
    (directory / "update.lock").touch()
    (directory / "other").write_bytes(content)
    for path in (directory, directory / "other"):
        with pytest.raises(CredentialsError, match=r"contains no CRL|is not a valid CRL"):
            QuicConfig(*files, crl_path=path)
    (directory / "ca.crl").write_bytes(REVOKING)
    assert status(QuicConfig(*files, crl_path=directory)) is RevocationStatus.REVOKED
    (directory / "other").rename(directory / "other.crl")
    with pytest.raises(CredentialsError, match=r"other\.crl: is not a valid CRL"):
        QuicConfig(*files, crl_path=directory)


@pytest.mark.parametrize(
    "create",
    [os.mkdir, lambda path: path.symlink_to("nowhere"), lambda path: path.symlink_to(path)],
    ids=["directory", "broken link", "link loop"],
)
def test_unreadable_default_crl_prevents_a_start(files, default_crl, create):
    create(default_crl)
    with pytest.raises(CredentialsError, match=r"ca\.crl \(the CRL beside ca_path\)"):
        QuicConfig(*files)


@pytest.mark.parametrize("on_stale", ["open", "closed"])
def test_expired_crl_does_not_prevent_a_start(files, default_crl, on_stale):
    default_crl.write_bytes(crl(PKI, STOLEN.cert, next_update=utc(days=-1)))
    quic = QuicConfig(*files, crl_path=default_crl, crl_on_stale=on_stale)
    assert status(quic) is RevocationStatus.REVOKED
