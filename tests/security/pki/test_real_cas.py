"""Certificates and CRLs from openssl, easy-rsa, cfssl and Vault, on running nodes.

The openssl and Vault commands are the recipes in docs/certificates.md.
"""

import datetime
import os
import shutil
import socket
import subprocess
import time

import pytest
from cryptography import x509

from plumtree_quic import HealthStatus, JoinError, Node, PlumtreeConfig, QuicConfig
from plumtree_quic.security.pki.revocation import RevocationStatus
from tests.rigs.nodes import RecordingDelegate, collect, running
from tests.rigs.pages import ROOT, blocks
from tests.rigs.site import peer_names
from tests.rigs.waiting import WAIT_S, until

pytestmark = pytest.mark.slow

RECIPES = [each.text for each in blocks(ROOT / "docs/certificates.md") if "real_cas" in each.mark]
OPENSSL, VAULT = RECIPES[:4], RECIPES[4:]
# Debian does not put it on PATH.
EASY_RSA = shutil.which("easyrsa", path=f"{os.environ['PATH']}:/usr/share/easy-rsa")


def needs(*programs):
    missing = [each for each in programs if shutil.which(each) is None]
    return pytest.mark.skipif(bool(missing), reason=f"needs {', '.join(missing)}")


class Ca:
    """A CA in a folder, driven by four shell scripts. Each gets the node's name as $NAME."""

    def __init__(self, folder, scripts, **environ):
        self.folder, self.environ = folder, {"PATH": os.environ["PATH"], "HOME": folder, **environ}
        create, self._issue, self._revoke, self._publish = scripts
        self.run(create)
        for name in "abc":
            self.run(self._issue, name)
        self.publish()

    def run(self, script, name=""):
        result = subprocess.run(
            ["bash", "-euo", "pipefail", "-c", script],
            cwd=self.folder,
            env=self.environ | {"NAME": name},
            capture_output=True,
            text=True,
            timeout=WAIT_S,
        )
        assert result.returncode == 0, result.stderr

    def revoke(self, name):
        self.run(self._revoke, name)
        self.publish()

    def publish(self):
        self.run(self._publish)

    def quic(self, name, on_stale="closed", crl="crls.pem"):
        files = (self.folder / each for each in (f"{name}.crt", f"{name}.key", "ca.crt"))
        return QuicConfig(*files, crl_path=self.folder / crl, crl_on_stale=on_stale)

    def status(self, name, **options):
        own = self.quic(name, **options).credentials
        return own.revocation.check(own.path, datetime.datetime.now(datetime.UTC)).status


@pytest.fixture(autouse=True)
def fast_reload(monkeypatch):
    monkeypatch.setattr("plumtree_quic.node.lifecycle.CHECK_INTERVAL_S", 0.1)


async def check_cluster_and_revocation(ca):
    """Three nodes exchange a message. Then one is revoked, loses its links and cannot return."""
    watch, config = RecordingDelegate(), PlumtreeConfig.lan()
    nodes = [Node(ca.quic(name), config, listen="127.0.0.1:0", delegate=watch) for name in "abc"]
    async with running(*nodes) as (a, b, c):
        subscription = a.subscribe()
        await c.broadcast(b"hello")
        assert (await collect(subscription, 1))[0].origin == "spiffe://prod/node/c"
        assert watch.of("crl.unusable") == []
        ca.revoke("c")
        await until(lambda: peer_names(a) == {"b"} and peer_names(b) == {"a"})
        await until(lambda: "revoked" in "".join(c.health().reasons))
        assert c.health().status is HealthStatus.UNHEALTHY
        await c.shutdown()
        rejected = a.stats()["net_refused_revoked"]
        thief = QuicConfig(*(ca.folder / each for each in ("c.crt", "c.key", "ca.crt")))
        async with Node(thief, config, listen="127.0.0.1:0") as returning:
            with pytest.raises(JoinError):
                await returning.join([a.address], timeout=0.1)
            await until(lambda: a.stats()["net_refused_revoked"] > rejected)
        assert peer_names(a) == {"b"}


def check_renewals(ca, prune):
    """Renewing, revoking and pruning raise no warning. The script `prune` drops the entry of c."""
    quic = ca.quic("a")

    def reload():
        quic.reload()
        assert quic.credentials.revocation.problems == ()
        return sum(len(each.serials) for each in quic.credentials.revocation.crls)

    ca.publish()
    assert reload() == 0
    ca.revoke("c")
    assert reload() == 1
    ca.publish()
    assert reload() == 1
    ca.run(prune)
    ca.publish()
    assert reload() == 0


@needs("openssl")
async def test_openssl_recipe(tmp_path):
    await check_cluster_and_revocation(Ca(tmp_path, OPENSSL))


@needs("openssl")
@pytest.mark.parametrize("is_numbered", [True, False])
def test_openssl_renewals_are_no_rollback(tmp_path, is_numbered):
    create, *others = OPENSSL
    if not is_numbered:
        create = create.replace("crlnumber = crlnumber", "")
    ca = Ca(tmp_path, (create, *others))
    assert (ca.quic("a").credentials.revocation.crls[0].number is not None) is is_numbered
    check_renewals(ca, prune=": > index.txt")


@needs("openssl")
def test_restored_openssl_ca_is_a_rollback(tmp_path):
    ca = Ca(tmp_path, OPENSSL)
    ca.run("mkdir backup; cp index.txt crlnumber backup")
    ca.revoke("b")
    quic = ca.quic("a")
    ca.run("cp backup/* .")
    ca.publish()
    quic.reload()
    assert "revoke again at once" in quic.credentials.revocation.unusable[0]


def easy_rsa(folder):
    scripts = (
        "$EASY init-pki; $EASY build-ca nopass; cp pki/ca.crt .",
        """$EASY --san="URI:spiffe://prod/node/$NAME" build-serverClient-full $NAME nopass
        cp pki/issued/$NAME.crt pki/private/$NAME.key .""",
        "$EASY revoke $NAME",
        "$EASY gen-crl; mv pki/crl.pem crls.pem",
    )
    return Ca(folder, scripts, EASY=EASY_RSA, EASYRSA_BATCH="1")


@needs("openssl", EASY_RSA or "easyrsa")
async def test_easy_rsa(tmp_path):
    await check_cluster_and_revocation(easy_rsa(tmp_path))


@needs("openssl", EASY_RSA or "easyrsa")
def test_easy_rsa_renewals_are_no_rollback(tmp_path):
    check_renewals(easy_rsa(tmp_path), prune="sed -i /^R/d pki/index.txt")


# cfssl prints base64. It encodes the issuer as a PrintableString, and openssl as a UTF8String.
CFSSL = "touch serials; cfssl gencrl serials ca.crt ca.key > crls.new; mv crls.new crls.pem"


class CfsslCrls(Ca):
    """Certificates from openssl, and CRLs from cfssl."""

    def __init__(self, folder, subject="/CN=prod CA"):
        create, issue, *_ = OPENSSL
        super().__init__(folder, (create.replace("/CN=prod CA", subject), issue, "", CFSSL))

    def revoke(self, name):
        certificate = x509.load_pem_x509_certificate((self.folder / f"{name}.crt").read_bytes())
        (self.folder / "serials").write_text(f"{certificate.serial_number}\n")
        super().revoke(name)


@needs("openssl", "cfssl")
async def test_crl_from_cfssl_for_a_ca_from_openssl(tmp_path):
    ca = CfsslCrls(tmp_path)
    own = ca.quic("a").credentials
    assert own.revocation.crls[0].issuer.public_bytes() != own.leaf.issuer.public_bytes()
    await check_cluster_and_revocation(ca)


@needs("openssl", "cfssl")
def test_cfssl_renewals_are_no_rollback(tmp_path):
    check_renewals(CfsslCrls(tmp_path), prune=": > serials")


@needs("openssl", "cfssl")
def test_crl_with_an_issuer_name_rewritten_by_cfssl_still_revokes(tmp_path):
    ca = CfsslCrls(tmp_path, "/CN=prod CA/O=Example/emailAddress=ca@example.org")
    ca.revoke("c")
    assert [ca.status(name) for name in "ac"] == [
        RevocationStatus.UNKNOWN,
        RevocationStatus.REVOKED,
    ]
    assert "differs from that of its CA" in ca.quic("a").credentials.revocation.problems[0]


@pytest.fixture
def vault(tmp_path):
    """The environment for a Vault server in development mode, on the loopback interface."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        address = "{}:{}".format(*probe.getsockname())
    environ = {"VAULT_ADDR": f"http://{address}", "VAULT_TOKEN": "test"}
    command = ["vault", "server", "-dev", "-dev-no-store-token", "-dev-root-token-id=test"]
    log = tmp_path / "vault.log"
    with log.open("w") as output:
        server = subprocess.Popen(
            [*command, f"-dev-listen-address={address}"],
            env={
                "PATH": os.environ["PATH"],
                "HOME": tmp_path,
                "VAULT_CLUSTER_ADDR": "http://127.0.0.1:0",
            },
            stdout=output,
            stderr=output,
        )
    try:
        deadline = time.monotonic() + WAIT_S
        while "Root Token:" not in log.read_text():
            assert server.poll() is None, log.read_text()
            assert time.monotonic() < deadline, log.read_text()
            time.sleep(0.05)
        yield environ
    finally:
        server.kill()
        server.wait()


@needs("openssl", "vault")
async def test_vault_recipe(tmp_path, vault):
    ca = Ca(tmp_path, VAULT, **vault)
    assert len(ca.quic("a").credentials.path) == 3
    await check_cluster_and_revocation(ca)
    # Neither CRL is enough alone.
    for mount, statuses in (("pki", ["unknown"] * 2), ("pki_int", ["unknown", "revoked"])):
        ca.run(f"vault read -field=certificate {mount}/cert/crl > one.crl")
        assert [ca.status(name, crl="one.crl").value for name in "ac"] == statuses
    # Revoking the intermediate revokes every node below it.
    ca.run("vault write pki/revoke certificate=@issuing.crt")
    ca.run(VAULT[-1])
    assert ca.status("a") is RevocationStatus.REVOKED


@needs("openssl", "vault")
def test_vault_renewals_are_no_rollback(tmp_path, vault):
    ca = Ca(tmp_path, VAULT, **vault)
    # `tidy` drops only expired entries. This drops them all, without waiting.
    check_renewals(ca, prune="vault write pki_int/config/crl disable=true")
