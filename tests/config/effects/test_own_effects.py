"""What each of a node's own settings changes, written in a configuration file."""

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
    made = DevCa.create(tmp_path / "certs", trust_domain="test")
    for name in "ab":
        made.issue(name)
    monkeypatch.chdir(tmp_path)
    return made


def file(tmp_path, **changes):
    """A configuration file with a table [node] that works, but for `changes`; None leaves out."""
    own = {
        "listen": "127.0.0.1:0",
        "cert": "certs/a.crt",
        "key": "certs/a.key",
        "ca": "certs/ca.crt",
        **changes,
    }
    path = tmp_path / "node.toml"
    lines = [f"{key} = {value!r}" for key, value in own.items() if value is not None]
    path.write_text("\n".join(["[node]", *lines]))
    return str(path)


def made(tmp_path, environ=None, **changes):
    return Node.from_env({"PLUMTREE_CONFIG": file(tmp_path, **changes), **(environ or {})})


@shows_effect_of("node.cert", "node.key", "node.ca")
def test_a_node_is_who_its_files_say(tmp_path):
    assert made(tmp_path).id == "spiffe://test/node/a"
    assert made(tmp_path, cert="certs/b.crt", key="certs/b.key").id == "spiffe://test/node/b"
    for changes in ({"key": "certs/b.key"}, {"ca": "certs/b.crt"}):
        with pytest.raises(CredentialsError):
            made(tmp_path, **changes)


@shows_effect_of("node.key_password")
def test_an_encrypted_key_needs_its_password(tmp_path):
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    key = load_pem_private_key((tmp_path / "certs" / "a.key").read_bytes(), None)
    (tmp_path / "locked.key").write_bytes(key_pem(key, b"secret"))
    with pytest.raises(CredentialsError, match="PLUMTREE_KEY_PASSWORD"):
        made(tmp_path, key="locked.key")
    assert made(tmp_path, {"PLUMTREE_KEY_PASSWORD": "secret"}, key="locked.key").id.name == "a"


@shows_effect_of("node.listen", "node.advertise")
@pytest.mark.linux
async def test_a_node_binds_where_it_listens_and_tells_what_it_advertises(tmp_path):
    async with made(tmp_path, listen="127.0.0.3:0") as node:
        assert node.address.startswith("127.0.0.3:")
    async with made(tmp_path, listen="127.0.0.3:0", advertise="127.0.0.4:7") as node:
        assert node.address == "127.0.0.4:7"


@shows_effect_of("node.cluster", "node.trust_domain")
def test_the_name_of_the_cluster_and_of_the_trust_domain_count(tmp_path):
    assert inside.quic(made(tmp_path, cluster="orders")).cluster == "orders"
    with pytest.raises(ConfigError, match=r"node.toml \[node\] cluster: cluster is"):
        made(tmp_path, cluster="x" * 65)
    with pytest.raises(
        ConfigError, match=r"\[node\] trust_domain: certs/a.crt is of trust domain 'test'"
    ):
        made(tmp_path, trust_domain="other")


@shows_effect_of("node.crl", "node.crl_on_stale")
def test_lists_are_read_and_what_is_out_of_date_may_refuse_everybody(tmp_path, ca):
    ca.revoke("b")
    assert inside.quic(made(tmp_path)).credentials.revocation.crls == ()
    for on_stale in ("open", "closed"):
        node = made(tmp_path, crl="certs/ca.crl", crl_on_stale=on_stale)
        revocation = inside.quic(node).credentials.revocation
        assert len(revocation.crls) == 1
        assert revocation.on_stale == on_stale


@shows_effect_of("node.policy", "node.security_log", "node.state_dir")
async def test_a_policy_is_obeyed_and_files_are_kept_where_they_are_named(tmp_path):
    (tmp_path / "policy.toml").write_text('[[allow]]\nidentities = ["/node/*"]\nmay = ["join"]\n')
    async with made(tmp_path) as node:
        assert inside.policy(node).may_publish(node.id, ("orders",))
    async with made(
        tmp_path, policy="policy.toml", security_log="security.log", state_dir="state"
    ) as node:
        assert not inside.policy(node).may_publish(node.id, ("orders",))
    assert (tmp_path / "security.log").exists()
    assert (tmp_path / "state" / "epoch").exists()


@shows_effect_of("node.seeds")
async def test_the_command_joins_the_seeds_of_its_file(tmp_path):
    async with made(tmp_path, cert="certs/b.crt", key="certs/b.key") as node:
        path = file(tmp_path, seeds=[node.address])
        command = [sys.executable, "-m", "plumtree_quic", "node", "--config", path]
        with subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        ) as other:
            try:
                await until(lambda: [each.node_id.name for each in node.peers()] == ["a"])
            finally:
                other.terminate()
                await asyncio.to_thread(other.wait)  # it leaves, and wants to be heard


@shows_effect_of("node.socket_group")
async def test_the_command_lets_the_groups_of_its_file_use_the_node(tmp_path):
    group = os.getegid()
    path = file(tmp_path, state_dir="state", socket_group=[f"{group}=publish", f"{group}=operate"])
    command = [sys.executable, "-m", "plumtree_quic", "node", "--config", path]
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
    ) as process:
        try:
            # Warnings come first: pytest's directory is closed to others.
            while "listens on" not in (line := await asyncio.to_thread(process.stderr.readline)):
                assert line, "it ended"
            info = (tmp_path / "state" / "node.sock").stat()
            assert (stat.S_IMODE(info.st_mode), info.st_gid) == (0o660, group)
        finally:
            process.terminate()


@shows_effect_of("node.http", "node.http_probes", "node.http_names")
async def test_the_command_serves_http_where_its_file_says(tmp_path):
    path = file(tmp_path, http="127.0.0.1:0", http_probes="127.0.0.1:0", http_names="node.example")
    command = [sys.executable, "-m", "plumtree_quic", "node", "--config", path]
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
    ) as process:
        try:
            served = {}
            while len(served) < 2:
                line = await asyncio.to_thread(process.stderr.readline)
                assert line, "it ended"
                if " at http://" in line:
                    said = line.partition(": ")[2].strip().rstrip("/")
                    what, _, address = said.partition(" at http://")
                    served[what] = address
            answers = {
                (what, host): await asyncio.to_thread(status_of, address, host)
                for what, address in served.items()
                for host in ("node.example", "elsewhere.example")
            }
        finally:
            process.terminate()
            await asyncio.to_thread(process.communicate)
    # The whole page is at one of them alone, and both answer to the name that was given.
    assert answers["live page", "node.example"] == 200
    assert answers["health and metrics", "node.example"] == 404
    assert 200 not in (answers[what, "elsewhere.example"] for what in served)


@shows_effect_of("node.log_format", "node.log_level", "node.tracing")
async def test_the_command_logs_and_traces_as_its_file_says(tmp_path):
    path = file(tmp_path, log_format="json", log_level="info", tracing="console")
    command = [sys.executable, "-m", "plumtree_quic", "node", "--config", path]
    with subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            begun = {"event": ""}
            while begun["event"] != "node.listens":
                begun = json.loads(await asyncio.to_thread(process.stderr.readline))
            address = begun["message"].rpartition(" ")[2]
            async with made(tmp_path, cert="certs/b.crt", key="certs/b.key") as node:
                await node.join([address])
                receipt = await node.broadcast(b"x", trace=f"00-{0xABC:032x}-{0xDEF:016x}-01")
                await receipt.covered(1)
        finally:
            process.terminate()
            spans, log = await asyncio.to_thread(process.communicate)
    assert f"{0xABC:032x}" in spans
    assert "link.up" in [json.loads(line)["event"] for line in log.splitlines()]


def status_of(address, host):
    """What a GET of the page answers when it is asked for as `host`."""
    connection = http.client.HTTPConnection(address, timeout=WAIT_S)
    try:
        connection.request("GET", "/", headers={"Host": host})
        return connection.getresponse().status
    finally:
        connection.close()
