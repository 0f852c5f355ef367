"""Effects of the settings in the [node] table of a configuration file."""

import asyncio
import http.client
import json
import os
import stat
import subprocess
import sys

import pytest

from plumtree_quic import ConfigError, CredentialsError, Node
from plumtree_quic.security.certs import DevCa
from tests.rigs import inside
from tests.rigs.effects import shows_effect_of
from tests.rigs.pki import key_pem
from tests.rigs.waiting import WAIT_S, until


@pytest.fixture(autouse=True)
def ca(tmp_path, monkeypatch):
    authority = DevCa.create(tmp_path / "certs", trust_domain="test")
    for name in "ab":
        authority.issue(name)
    monkeypatch.chdir(tmp_path)
    return authority


def config_file(tmp_path, **changes):
    """Write a valid [node] table with `changes` applied. A value of None omits the key."""
    table = {
        "listen": "127.0.0.1:0",
        "cert": "certs/a.crt",
        "key": "certs/a.key",
        "ca": "certs/ca.crt",
        **changes,
    }
    path = tmp_path / "node.toml"
    lines = [f"{key} = {value!r}" for key, value in table.items() if value is not None]
    path.write_text("\n".join(["[node]", *lines]))
    return str(path)


def make_node(tmp_path, environ=None, **changes):
    return Node.from_env({"PLUMTREE_CONFIG": config_file(tmp_path, **changes), **(environ or {})})


@shows_effect_of("node.cert", "node.key", "node.ca")
def test_cert_key_and_ca_determine_the_node_identity(tmp_path):
    assert make_node(tmp_path).id == "spiffe://test/node/a"
    assert make_node(tmp_path, cert="certs/b.crt", key="certs/b.key").id == "spiffe://test/node/b"
    for changes in ({"key": "certs/b.key"}, {"ca": "certs/b.crt"}):
        with pytest.raises(CredentialsError):
            make_node(tmp_path, **changes)


@shows_effect_of("node.key_password")
def test_encrypted_key_needs_its_password(tmp_path):
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    key = load_pem_private_key((tmp_path / "certs" / "a.key").read_bytes(), None)
    (tmp_path / "locked.key").write_bytes(key_pem(key, b"secret"))
    with pytest.raises(CredentialsError, match="PLUMTREE_KEY_PASSWORD"):
        make_node(tmp_path, key="locked.key")
    assert make_node(tmp_path, {"PLUMTREE_KEY_PASSWORD": "secret"}, key="locked.key").id.name == "a"


@shows_effect_of("node.listen", "node.advertise")
@pytest.mark.linux
async def test_node_binds_to_listen_and_reports_advertise(tmp_path):
    async with make_node(tmp_path, listen="127.0.0.3:0") as node:
        assert node.address.startswith("127.0.0.3:")
    async with make_node(tmp_path, listen="127.0.0.3:0", advertise="127.0.0.4:7") as node:
        assert node.address == "127.0.0.4:7"


@shows_effect_of("node.cluster", "node.trust_domain")
def test_cluster_and_trust_domain_are_applied(tmp_path):
    assert inside.quic(make_node(tmp_path, cluster="orders")).cluster == "orders"
    with pytest.raises(ConfigError, match=r"node.toml \[node\] cluster: cluster is"):
        make_node(tmp_path, cluster="x" * 65)
    with pytest.raises(
        ConfigError, match=r"\[node\] trust_domain: certs/a.crt belongs to trust domain 'test'"
    ):
        make_node(tmp_path, trust_domain="other")


@shows_effect_of("node.crl", "node.crl_on_stale")
def test_crl_and_crl_on_stale_are_applied(tmp_path, ca):
    ca.revoke("b").rename(tmp_path / "certs/revoked.crl")
    assert inside.quic(make_node(tmp_path)).credentials.revocation.crls == ()
    for on_stale in ("open", "closed"):
        node = make_node(tmp_path, crl="certs/revoked.crl", crl_on_stale=on_stale)
        revocation = inside.quic(node).credentials.revocation
        assert len(revocation.crls) == 1
        assert revocation.on_stale == on_stale


@shows_effect_of("node.policy", "node.security_log", "node.state_dir")
async def test_policy_security_log_and_state_dir_are_applied(tmp_path):
    (tmp_path / "policy.toml").write_text('[[allow]]\nidentities = ["/node/*"]\nmay = ["join"]\n')
    async with make_node(tmp_path) as node:
        assert inside.policy(node).may_publish(node.id, ("orders",))
    async with make_node(
        tmp_path, policy="policy.toml", security_log="security.log", state_dir="state"
    ) as node:
        assert not inside.policy(node).may_publish(node.id, ("orders",))
    assert (tmp_path / "security.log").exists()
    assert (tmp_path / "state" / "epoch").exists()


@pytest.mark.slow
@shows_effect_of("node.seeds")
async def test_command_joins_the_configured_seeds(tmp_path):
    async with make_node(tmp_path, cert="certs/b.crt", key="certs/b.key") as node:
        path = config_file(tmp_path, seeds=[node.address])
        command = [sys.executable, "-m", "plumtree_quic", "node", "--config", path]
        with subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        ) as other:
            try:
                await until(lambda: [each.node_id.name for each in node.peers()] == ["a"])
            finally:
                other.terminate()
                # Keep the loop running: the process waits for its leave to be acknowledged.
                await asyncio.to_thread(other.wait)


@shows_effect_of("node.keep_for")
async def test_keep_for_declares_groups(tmp_path):
    entries = ["billing:/node/billing:charges,refunds", "mail:/node/mail:emails.*"]
    environ = {"PLUMTREE_STORAGE__ENABLED": "true"}
    async with make_node(tmp_path, environ, state_dir="state", keep_for=entries) as node:
        for topic in ("charges", "refunds", "emails.new", "news"):
            await node.broadcast(b"x", topic)
        await until(lambda: [each.pending for each in inside.kept_group_stats(node)] == [2, 1])


@shows_effect_of("node.socket_group")
@pytest.mark.slow
async def test_command_gives_socket_group_access_to_the_control_socket(tmp_path):
    group = os.getegid()
    path = config_file(
        tmp_path, state_dir="state", socket_group=[f"{group}=publish", f"{group}=operate"]
    )
    command = [sys.executable, "-m", "plumtree_quic", "node", "--config", path]
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
    ) as process:
        try:
            # Warnings come first, because other users cannot access pytest's directory.
            while "listens on" not in (line := await asyncio.to_thread(process.stderr.readline)):
                assert line, "the process exited"
            info = (tmp_path / "state" / "node.sock").stat()
            assert (stat.S_IMODE(info.st_mode), info.st_gid) == (0o660, group)
        finally:
            process.terminate()


@shows_effect_of("node.http", "node.http_probes", "node.http_names")
@pytest.mark.slow
async def test_command_serves_http_at_the_configured_addresses(tmp_path):
    path = config_file(
        tmp_path, http="127.0.0.1:0", http_probes="127.0.0.1:0", http_names="node.example"
    )
    command = [sys.executable, "-m", "plumtree_quic", "node", "--config", path]
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
    ) as process:
        try:
            served = {}
            while len(served) < 2:
                line = await asyncio.to_thread(process.stderr.readline)
                assert line, "the process exited"
                if " at http://" in line:
                    announcement = line.partition(": ")[2].strip().rstrip("/")
                    endpoint, _, address = announcement.partition(" at http://")
                    served[endpoint] = address
            statuses = {
                (endpoint, host): await asyncio.to_thread(status_of, address, host)
                for endpoint, address in served.items()
                for host in ("node.example", "elsewhere.example")
            }
        finally:
            process.terminate()
            await asyncio.to_thread(process.communicate)
    # Only one address serves the page, and both accept only the configured host name.
    assert statuses["live page", "node.example"] == 200
    assert statuses["health and metrics", "node.example"] == 404
    assert 200 not in (statuses[endpoint, "elsewhere.example"] for endpoint in served)


@shows_effect_of("node.log_format", "node.log_level", "node.tracing")
@pytest.mark.slow
async def test_command_applies_logging_and_tracing_settings(tmp_path):
    path = config_file(tmp_path, log_format="json", log_level="info", tracing="console")
    command = [sys.executable, "-m", "plumtree_quic", "node", "--config", path]
    with subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            record = {"event": ""}
            while record["event"] != "node.listens":
                record = json.loads(await asyncio.to_thread(process.stderr.readline))
            address = record["message"].rpartition(" ")[2]
            async with make_node(tmp_path, cert="certs/b.crt", key="certs/b.key") as node:
                await node.join([address])
                receipt = await node.broadcast(b"x", trace=f"00-{0xABC:032x}-{0xDEF:016x}-01")
                await receipt.covered(1)
        finally:
            process.terminate()
            spans, log = await asyncio.to_thread(process.communicate)
    assert f"{0xABC:032x}" in spans
    assert "link.up" in [json.loads(line)["event"] for line in log.splitlines()]


def status_of(address, host):
    """Return the status of `GET /` with the given Host header."""
    connection = http.client.HTTPConnection(address, timeout=WAIT_S)
    try:
        connection.request("GET", "/", headers={"Host": host})
        return connection.getresponse().status
    finally:
        connection.close()
