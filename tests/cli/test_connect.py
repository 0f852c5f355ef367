"""`plumtree-quic connect` against real nodes: its output and exit code."""

import asyncio
import contextlib
import socket
import threading
from types import SimpleNamespace

import pytest
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from plumtree_quic import Node, PlumtreeConfig, QuicConfig
from plumtree_quic.cli.main import run
from plumtree_quic.security.certs import DevCa
from plumtree_quic.security.pki.identity import Step
from tests.net.test_link import change_hello
from tests.rigs import inside
from tests.rigs.nodes import joined
from tests.rigs.pki import Pki, key_pem, utc
from tests.rigs.terminals import silent_address
from tests.rigs.waiting import SPARE_HOST, WAIT_S


@pytest.fixture
def ca(tmp_path):
    authority = DevCa.create(tmp_path / "certs", trust_domain="test")
    for name in ("a", "b"):
        authority.issue(name)
    return authority


def flags(ca, name="b", trusts=None):
    at = ca.directory
    return [
        "--cert", str(at / f"{name}.crt"),
        "--key", str(at / f"{name}.key"),
        "--ca", str(trusts or at / "ca.crt"),
    ]  # fmt: skip


@contextlib.asynccontextmanager
async def node_of(
    ca, name="a", *, listen="127.0.0.1:0", trusts=None, instance=None, config=None, **options
):
    at = ca.directory
    quic = QuicConfig(at / f"{name}.crt", at / f"{name}.key", trusts or at / "ca.crt", **options)
    async with Node(quic, config, listen=listen, instance=instance) as node:
        yield node


async def connect(*arguments):
    """Run the command with a timeout that is long enough for a busy machine."""
    arguments = ["--timeout", WAIT_S, *arguments]
    return await asyncio.to_thread(run, ["connect", *map(str, arguments)])


def ca_bundle(first, second, path):
    """Write both CA certificates to `path`."""
    path.write_bytes(b"".join((each.directory / "ca.crt").read_bytes() for each in (first, second)))
    return path


async def test_valid_peer_passes_every_step(ca, capsys):
    async with node_of(ca) as node:
        assert await connect(node.address, *flags(ca), "--expect", node.id) == 0
        out = capsys.readouterr().out
        for step in Step:
            assert f"pass  {step:>2}  {step.description}" in out
        assert "pass  14  the peer accepts us and sends its Hello" in out
        assert "spiffe://test/node/a would accept us" in out
        assert "key exchange: X25519MLKEM768\n" in out
        assert "FAIL" not in out


@pytest.mark.parametrize("engine", ["aioquic", "qh3"])
async def test_long_chain_passes_with_either_engine(tmp_path, capsys, engine):
    pki, issuer = Pki("test"), None
    (tmp_path / "ca.crt").write_bytes(pki.ca_pem)
    for number in range(3):
        issuer = pki.authority(f"ca{number}", issuer=issuer)
    for name in "ab":
        pki.node(name, issuer=issuer).write(tmp_path, name)
    authority = SimpleNamespace(directory=tmp_path)
    async with node_of(authority, config=PlumtreeConfig(engine=engine)) as node:
        code = await connect(node.address, *flags(authority))
        assert code == 0, capsys.readouterr().out


async def test_credentials_are_read_from_the_node_variables(ca, capsys, monkeypatch):
    for name, value in zip(("CERT", "KEY", "CA"), flags(ca)[1::2], strict=True):
        monkeypatch.setenv(f"PLUMTREE_{name}", value)
    path = ca.directory / "b.key"
    key = load_pem_private_key(path.read_bytes(), None)
    path.write_bytes(key_pem(key, b"sesame"))
    monkeypatch.setenv("PLUMTREE_KEY_PASSWORD", "sesame")
    monkeypatch.setenv("PLUMTREE_CLUSTER", "blue")
    async with node_of(ca, cluster="blue") as node:
        assert await connect(node.address) == 0
    assert "connecting as spiffe://test/node/b, cluster 'blue'" in capsys.readouterr().out


async def test_connect_neither_joins_nor_disturbs_a_node_with_its_identity(ca):
    async with node_of(ca) as node, node_of(ca, "b") as other:
        await joined(node, other)
        before = [(each.node_id, each.epoch) for each in node.members()]
        links = node.peers()[0].address
        for _ in range(3):
            assert await connect(node.address, *flags(ca)) == 0
        assert [(each.node_id, each.epoch) for each in node.members()] == before
        assert [each.address for each in node.peers()] == [links]


async def test_instance_accepts_connect_without_keeping_a_link(ca, capsys):
    async with node_of(ca, instance="auto") as node:
        assert await connect(node.address, *flags(ca), "--expect", node.id) == 0
        assert f"{node.id} would accept us" in capsys.readouterr().out
        assert node.peers() == []


async def test_only_an_instance_accepts_its_own_certificate(ca, capsys):
    async with node_of(ca, "b", instance="auto") as node:
        assert await connect(node.address, *flags(ca)) == 0
        assert f"{node.id} would accept us" in capsys.readouterr().out
    async with node_of(ca, "b") as node:
        assert await connect(node.address, *flags(ca)) == 1
        assert f"same identity as this node, {node.id}" in capsys.readouterr().out


async def test_ipv6_address_and_host_name_work(ca):
    async with node_of(ca, listen="[::1]:0") as node:
        assert await connect(node.address, *flags(ca)) == 0
    async with node_of(ca) as node:
        port = node.address.rpartition(":")[2]
        assert await connect(f"localhost:{port}", *flags(ca)) == 0


@pytest.mark.slow
async def test_rejection_by_the_peer_is_reported_with_its_alert(ca, tmp_path, capsys):
    other_ca = DevCa.create(tmp_path / "other", trust_domain="test")
    other_ca.issue("b")
    trusts = ca_bundle(ca, other_ca, tmp_path / "both.crt")
    async with node_of(ca) as node:
        assert await connect(node.address, *flags(other_ca, trusts=trusts)) == 1
    out = capsys.readouterr().out
    assert "pass  13" in out
    assert "FAIL  14" in out
    assert "TLS alert 48 (unknown_ca)" in out
    assert "the peer does not trust our CA" in out


async def test_untrusted_peer_fails_the_chain_step_with_a_hint(ca, tmp_path, capsys):
    other_ca = DevCa.create(tmp_path / "other", trust_domain="strange")
    other_ca.issue("a")
    async with node_of(other_ca) as node:
        assert await connect(node.address, *flags(ca)) == 1
    out = capsys.readouterr().out
    assert "pass   8" in out
    assert "FAIL   9" in out
    assert "sent TLS alert 48 (unknown_ca)" in out
    assert "which is not in" in out
    assert "----  10" in out
    assert "----  14" in out


async def test_other_trust_domain_fails_the_identity_step(tmp_path, capsys):
    pki = Pki("test")
    pki.node("x", uris=("spiffe://elsewhere/node/x",)).write(tmp_path, "x")
    pki.node("b").write(tmp_path, "b")
    (tmp_path / "ca.crt").write_bytes(pki.ca_pem)
    quic = QuicConfig(tmp_path / "x.crt", tmp_path / "x.key", tmp_path / "ca.crt")
    async with Node(quic, listen="127.0.0.1:0") as node:
        arguments = ["--cert", tmp_path / "b.crt", "--key", tmp_path / "b.key"]
        assert await connect(node.address, *arguments, "--ca", tmp_path / "ca.crt") == 1
    out = capsys.readouterr().out
    assert "FAIL  10" in out
    assert "belongs to trust domain 'elsewhere'" in out
    assert "TLS alert 42 (bad_certificate)" in out


async def test_unexpected_node_id_is_reported(ca, capsys):
    async with node_of(ca) as node:
        assert await connect(node.address, *flags(ca), "--expect", "spiffe://test/node/z") == 1
    out = capsys.readouterr().out
    assert "FAIL  12" in out
    assert "expected spiffe://test/node/z, but the peer is spiffe://test/node/a" in out
    assert "dial the right address" in out


async def test_peer_with_our_own_identity_is_rejected(ca, capsys):
    async with node_of(ca) as node:
        assert await connect(node.address, *flags(ca, "a")) == 1
    out = capsys.readouterr().out
    assert "that is our own identity" in out
    assert "the peer has the same identity as this node, spiffe://test/node/a" in out
    assert "fix: give each node its own certificate" in out


async def test_cluster_mismatch_is_reported_with_both_names(ca, capsys):
    async with node_of(ca, cluster="blue") as node:
        assert await connect(node.address, *flags(ca), "--cluster", "green") == 1
        out = capsys.readouterr().out
        assert "FAIL  14" in out
        assert "the peer is in cluster 'blue', we are in 'green'" in out
        assert await connect(node.address, *flags(ca), "--cluster", "blue") == 0


async def test_node_that_is_too_old_is_reported_with_the_upgrade_path(ca, capsys):
    async with node_of(ca) as node:
        change_hello(inside.driver(node), minor=7)
        assert await connect(node.address, *flags(ca)) == 1
    assert "wire 1.7: upgrade through 0.10.0" in capsys.readouterr().out


async def test_unsigned_cluster_passes_with_a_note(ca, capsys):
    async with node_of(ca, config=PlumtreeConfig(sign="off")) as node:
        assert await connect(node.address, *flags(ca)) == 0
        out = capsys.readouterr().out
        assert "pass  14" in out
        assert 'nodes need sign = "off" to join' in out


def silent_socket():
    bound = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    bound.bind((SPARE_HOST, 0))
    return bound, f"{SPARE_HOST}:{bound.getsockname()[1]}"


def test_silent_address_is_reported(ca, capsys):
    bound, where = silent_socket()
    with bound:
        assert run(["connect", where, *flags(ca), "--timeout", "0.3"]) == 1
    out = capsys.readouterr().out
    assert "no response within 0.3 s" in out
    assert "firewall" in out


def test_closed_port_is_reported(ca, capsys):
    bound, where = silent_socket()
    bound.close()
    assert run(["connect", where, *flags(ca), "--timeout", "20"]) == 1
    assert "the port is closed" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize(
    "response",
    [b"HTTP/1.1 400 Bad Request\r\n", b"\x80\0\0\0\0" + bytes(40), b"\xf0\0\0\0\1" + bytes(40)],
    ids=["http", "version negotiation", "retry without a token"],
)
def test_other_service_at_the_address_is_reported(ca, capsys, response):
    bound, where = silent_socket()
    with bound:

        def reply():
            bound.settimeout(WAIT_S)
            _, address = bound.recvfrom(65_535)
            bound.sendto(response, address)

        thread = threading.Thread(target=reply)
        thread.start()
        assert run(["connect", where, *flags(ca), "--timeout", "2"]) == 1
        thread.join()
    assert "responded, but is not a plumtree-quic node" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("where", "expected"),
    [
        ("nowhere.invalid:1", "does not resolve"),
        ("127.0.0.1", "is not host:port"),
        (":7946", "expected a host and a port"),
        ("127.0.0.1:0", "expected a host and a port"),
        ("a" * 300 + ":7946", "does not resolve"),
    ],
)
def test_invalid_address_is_a_usage_error(ca, capsys, where, expected):
    assert run(["connect", where, *flags(ca)]) == 2
    error = capsys.readouterr().err
    assert expected in error
    assert error.count("\n") == 1


def test_own_expired_certificate_is_reported_before_dialing(tmp_path, capsys):
    pki = Pki("test")
    pki.node("b", not_before=utc(days=-9), not_after=utc(days=-2)).write(tmp_path, "b")
    (tmp_path / "ca.crt").write_bytes(pki.ca_pem)
    files = ["--cert", "b.crt", "--key", "b.key", "--ca", "ca.crt"]
    arguments = [str(tmp_path / each) if "." in each else each for each in files]
    with silent_address() as target:
        assert run(["connect", target, *arguments]) == 1
    assert "expired at" in capsys.readouterr().err
