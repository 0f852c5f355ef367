"""`plumtree-quic config show` and `config check`: each line fails once, by a real condition."""

import asyncio
import contextlib
import json
import os
import pty
import resource
import socket
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

import click
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes

from plumtree_quic import Node, PlumtreeConfig, QuicConfig
from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.admin.http import HttpServer
from plumtree_quic.cli.main import run
from plumtree_quic.cli.preflight import Severity, check_clock, check_socket_buffers
from plumtree_quic.config import StorageConfig
from plumtree_quic.net.engine import qh3
from plumtree_quic.security.certs import DevCa
from tests.rigs.pki import Pki, utc
from tests.rigs.relay import free_port
from tests.rigs.site import ALL
from tests.rigs.waiting import ASIDE, WAIT_S


@pytest.fixture(autouse=True)
def ca(tmp_path, monkeypatch):
    """A CA with two nodes, and settings that leave nothing to complain of."""
    made = DevCa.create(tmp_path / "certs", trust_domain="test")
    for name in "ab":
        made.issue(name)
    monkeypatch.chdir(tmp_path)
    for name, value in identity("a").items():
        monkeypatch.setenv(f"PLUMTREE_{name.upper()}", value)
    monkeypatch.setenv("PLUMTREE_LISTEN", "127.0.0.1:0")
    monkeypatch.setenv("PLUMTREE_STATE_DIR", "state")
    return made


def identity(name):
    return {"cert": f"certs/{name}.crt", "key": f"certs/{name}.key", "ca": "certs/ca.crt"}


def checked(capsys, *arguments):
    """What each check found: its verdicts, with what is said and how it is mended."""
    code = run(["config", "check", "--json", "--timeout", str(WAIT_S), *arguments])
    answer = json.loads(capsys.readouterr().out)
    findings = defaultdict(list)
    for each in answer["findings"]:
        assert bool(each["fix"]) == (each["verdict"] != "pass"), each
        findings[each["check"]].append((each["verdict"], f"{each['said']}; {each['fix']}"))
    # Warnings do not fail the command.
    failed = any(verdict == "failure" for found in findings.values() for verdict, _ in found)
    assert (answer["ok"], code) == (not failed, int(failed))
    return findings


@contextlib.asynccontextmanager
async def node_of(name="b", listen="127.0.0.1:0", **options):
    async with Node(QuicConfig(*identity(name).values()), listen=listen, **options) as node:
        yield node


# --- check: files ---------------------------------------------------------------------------------


def test_what_is_right_passes_and_nothing_is_left_behind(capsys, tmp_path):
    before = sorted(tmp_path.rglob("*"))
    findings = checked(capsys, "--security-log", "security.log")
    # Buffers, open files and the clock are this machine's.
    for mine in ("certificate", "CA", "key file", "settings", "security log", "port", "state_dir"):
        assert {verdict for verdict, _ in findings[mine]} == {"pass"}, mine
    assert "failure" not in {verdict for found in findings.values() for verdict, _ in found}
    assert sorted(tmp_path.rglob("*")) == before


@pytest.mark.parametrize(
    ("not_after", "verdict", "says"),
    [
        ({"seconds": -60}, "failure", "expired"),
        ({"days": 20}, "warning", "19 days left; renew it"),
        ({"days": 60}, "pass", "59 days left"),
    ],
)
def test_a_certificate_fails_when_expired_and_warns_30_days_before(
    capsys, not_after, verdict, says
):
    pki = Pki("test", not_after=utc(days=900))
    pki.node("x", not_after=utc(**not_after), not_before=utc(days=-1)).write(".", "x")
    Path("ca.crt").write_bytes(pki.ca_pem)
    findings = checked(capsys, "--cert", "x.crt", "--key", "x.key", "--ca", "ca.crt")
    [(found, text)] = findings["certificate"]
    assert found == verdict
    assert says in text


def test_a_key_of_another_certificate_a_missing_file_and_a_foreign_ca_fail(capsys, tmp_path):
    DevCa.create(tmp_path / "other", trust_domain="strange")
    for flags, says in (
        (("--key", "certs/b.key"), "certs/b.key is not the key of certs/a.crt"),
        (("--cert", "nowhere.crt"), "nowhere.crt (cert_path) does not exist"),
        (("--ca", "other/ca.crt"), "which is not in other/ca.crt"),
        (("--cert", ""), "PLUMTREE_CERT is not set"),
    ):
        [(verdict, text)] = checked(capsys, *flags)["certificate"]
        assert verdict == "failure"
        assert says in text


def test_a_ca_that_ends_soon_warns(capsys):
    pki = Pki("test", not_after=utc(days=10))
    pki.node("x").write(".", "x")
    Path("ca.crt").write_bytes(pki.ca_pem)
    findings = checked(capsys, "--cert", "x.crt", "--key", "x.key", "--ca", "ca.crt")
    [(verdict, text)] = findings["CA"]
    assert verdict == "warning"
    assert "9 days left; put the next CA beside it" in text


def test_a_bundle_with_a_ca_that_has_ended_and_a_damaged_one_warns_of_both(capsys):
    pki, old = Pki("test", not_after=utc(days=99)), Pki("test", common_name="old", not_after=utc())
    pki.node("x").write(".", "x")
    damaged = pki.ca_pem[:200] + pki.ca_pem[204:]
    Path("ca.crt").write_bytes(old.ca_pem + damaged + pki.ca_pem)
    findings = checked(capsys, "--cert", "x.crt", "--key", "x.key", "--ca", "ca.crt")
    ended, broken = [text for verdict, text in findings["CA"] if verdict == "warning"]
    assert "CN=old" in ended
    assert "line" in broken


def test_a_key_that_others_can_read_warns(capsys):
    Path("certs/a.key").chmod(0o644)
    [(verdict, text)] = checked(capsys)["key file"]
    assert verdict == "warning"
    assert "chmod 600 certs/a.key" in text


@pytest.mark.filterwarnings("ignore:.*too large to sign with")
@pytest.mark.parametrize(("sign", "expected"), [("all", "failure"), ("off", "warning")])
def test_a_certificate_too_large_to_sign_with_is_reported(capsys, sign, expected):
    pki = Pki("test")
    names = [x509.DNSName(f"host-{each}.shop.prod.svc.cluster.example") for each in range(120)]
    pki.node("a", sans=names).write("certs", "a")
    Path("certs/ca.crt").write_bytes(pki.ca_pem)
    verdict, text = checked(capsys, "--set", f"sign={sign}")["certificate"][-1]
    assert verdict == expected
    assert "too large to sign with" in text


def test_a_pattern_in_another_syntax_is_reported(capsys):
    rule = '[[deny]]\nidentities = ["/node/b"]\nmay = ["publish"]\ntopics = ["audit.>"]\n'
    Path("policy.toml").write_text(ALL + rule)
    [(verdict, text)] = checked(capsys, "--policy", "policy.toml")["policy"]
    assert verdict == "warning"
    assert text.endswith("write 'audit.**'")


def test_a_certificate_that_its_own_lists_revoke_fails(capsys, ca):
    ca.revoke("b")
    assert checked(capsys, "--crl", "certs/ca.crl")["revocation"][0][0] == "pass"
    ca.revoke("a")
    assert checked(capsys, "--crl", "certs/ca.crl")["revocation"] == [
        ("failure", "certs/ca.crl revokes the certificate; issue a new one")
    ]


def test_a_closed_node_is_told_which_list_is_no_good_and_not_that_it_is_revoked(capsys, ca):
    Path("lists").mkdir()
    Path("lists/ca.crl").write_bytes(ca.revoke().read_bytes())
    Path("lists/next.crl").write_text("<html>404")
    findings = checked(capsys, "--crl", "lists", "--crl-on-stale", "closed")
    [(verdict, text)] = findings["revocation"]
    assert verdict == "failure"
    assert "lists/next.crl" in text
    assert "revokes" not in text


@pytest.mark.parametrize(("on_stale", "expected"), [("open", "warning"), ("closed", "failure")])
def test_an_issuer_without_a_crl_is_reported(capsys, on_stale, expected):
    Path("other.crl").write_bytes(DevCa.create("other").revoke().read_bytes())
    findings = checked(capsys, "--crl", "other.crl", "--crl-on-stale", on_stale)
    verdict, text = findings["revocation"][0]
    assert verdict == expected
    assert text.startswith("no usable CRL from 'CN=test CA'")


def test_lists_that_cannot_be_used_warn(capsys):
    Path("lists.crl").write_text("nonsense")
    assert checked(capsys, "--crl", "lists.crl")["revocation"][0][0] == "warning"


def test_a_wrong_policy_and_an_address_that_nobody_can_dial_fail(capsys):
    Path("policy.toml").write_text("allow = 3")
    for flags, says in ((("--policy", "policy.toml"), "policy.toml"), (("--listen", ":0"), "dial")):
        [(verdict, text)] = checked(capsys, *flags)["settings"]
        assert verdict == "failure"
        assert says in text


# --- check: this machine --------------------------------------------------------------------------


def test_a_policy_that_denies_the_certificate_itself_fails(capsys):
    with open("certs/a.crt", "rb") as file:
        denied = x509.load_pem_x509_certificate(file.read()).fingerprint(hashes.SHA256()).hex()
    Path("policy.toml").write_text(
        '[[allow]]\nidentities = ["/node/*"]\nmay = ["join"]\n'
        f'[deny_certificates]\nsha256 = ["{denied}"]\n'
    )
    [found] = checked(capsys, "--policy", "policy.toml")["policy"]
    assert found == ("failure", "policy.toml denies our own certificate; issue another one")


def test_a_policy_that_may_deny_something_else_than_is_meant_warns(capsys):
    rules = '[[allow]]\nidentities = ["/node/*"]\nmay = ["join", "relay", "publish"]\n'
    Path("policy.toml").write_text(
        f"{rules}[[deny_certificates.serials]]\nissuer = 'CN=prod CA'\nserials = ['1000']\n"
    )
    (first, both), (second, strange) = checked(capsys, "--policy", "policy.toml")["policy"]
    assert first == second == "warning"
    assert "'1000' may be hex or decimal" in both
    assert "no CA here has that name" in strange
    Path("policy.toml").write_text(rules)
    assert checked(capsys, "--policy", "policy.toml")["policy"] == []


def test_an_empty_configuration_file_warns(capsys):
    Path("node.toml").write_text("")
    (verdict, text), _ = checked(capsys, "--config", "node.toml")["settings"]
    assert verdict == "warning"
    assert "node.toml is empty, so it sets nothing" in text


def test_a_port_that_is_taken_fails(capsys):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as taken:
        taken.bind(("127.0.0.1", 0))
        findings = checked(capsys, "--listen", f"127.0.0.1:{taken.getsockname()[1]}")
    [(verdict, text)] = findings["port"]
    assert verdict == "failure"
    assert "in use by another process; stop that one" in text


def test_what_a_flag_needs_and_is_not_installed_fails(capsys, monkeypatch):
    for module in ("prometheus_client", "opentelemetry"):
        monkeypatch.setitem(sys.modules, module, None)
    assert checked(capsys, "--http", ":0", "--tracing", "otlp")["packages"] == [
        ("failure", "prometheus_client not installed; pip install 'plumtree-quic[admin]'"),
        ("failure", "opentelemetry not installed; pip install 'plumtree-quic[tracing]'"),
    ]


def test_an_exporter_that_is_not_installed_fails(capsys):
    [(verdict, text)] = checked(capsys, "--tracing", "nosuch")["tracing"]
    assert verdict == "failure"
    assert text.startswith("--tracing: no exporter named 'nosuch' is installed")
    assert checked(capsys, "--tracing", "console")["tracing"][0][0] == "pass"


def test_one_port_for_both_addresses_of_http_fails(capsys):
    with socket.create_server((ASIDE, 0)) as free:
        port = free.getsockname()[1]
    findings = checked(capsys, "--http", f"{ASIDE}:{port}", "--http-probes", f":{port}")
    assert findings["http"][0][0] == "pass"
    [(verdict, text)] = findings["http_probes"]
    assert verdict == "failure"
    assert "Address already in use" in text


def test_a_host_for_http_that_does_not_resolve_fails_in_the_resolvers_words(capsys):
    with pytest.raises(socket.gaierror) as said:
        socket.getaddrinfo("nosuch.invalid", 80)
    [(verdict, text)] = checked(capsys, "--http", "nosuch.invalid:80")["http"]
    assert verdict == "failure"
    assert text.startswith(f"HTTP cannot be served at nosuch.invalid:80: {said.value.strerror}; ")


def test_an_address_for_http_that_is_taken_or_none_fails(capsys):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        for flag, key in (("--http", "http"), ("--http-probes", "http_probes")):
            for address, says in ((f"127.0.0.1:{port}", "Address already in use"), ("x", flag)):
                [(verdict, text)] = checked(capsys, flag, address)[key]
                assert verdict == "failure"
                assert says in text
            assert checked(capsys, flag, ":0")[key][0][0] == "pass"


@pytest.mark.linux
def test_a_directory_that_cannot_be_written_fails(capsys):
    # Not by its mode, which means nothing to root.
    Path("file").touch()
    for directory in ("/proc/plumtree", "file/state"):
        flags = ("--state-dir", directory, "--security-log", f"{directory}/x.log")
        findings = checked(capsys, *flags)
        assert findings["state_dir"][0][0] == "failure"
        assert findings["security log"][0][0] == "failure"


def test_a_security_log_that_is_a_directory_fails_and_one_that_is_there_stays(capsys):
    Path("logs").mkdir()
    [(verdict, text)] = checked(capsys, "--security-log", "logs")["security log"]
    assert verdict == "failure"
    assert text.startswith("logs cannot be written: Is a directory; ")
    Path("logs/security.log").write_text("{}\n")
    findings = checked(capsys, "--security-log", "logs/security.log")
    assert findings["security log"][0][0] == "pass"
    assert Path("logs/security.log").read_text() == "{}\n"


def test_a_path_too_long_for_a_socket_fails_and_no_directory_warns(capsys):
    for directory, verdict in (("s" * 120, "failure"), ("", "warning")):
        assert checked(capsys, "--state-dir", directory)["state_dir"][0][0] == verdict


@pytest.mark.linux
def test_a_group_that_cannot_use_the_sockets_fails(capsys):
    group = str(os.getegid())
    for flags, verdict, said in (
        (("--state-dir", "state", "--socket-group", group), "pass", "can use the sockets"),
        (("--state-dir", "state", "--socket-group", "no-such"), "failure", "groupadd no-such"),
        (("--state-dir", "", "--socket-group", group), "failure", "set state_dir"),
    ):
        [found] = checked(capsys, *flags)["socket_group"]
        assert found[0] == verdict
        assert said in found[1]


@pytest.mark.linux
def test_socket_group_fails_without_peer_credentials(capsys, monkeypatch):
    monkeypatch.delattr(socket, "SO_PEERCRED")
    [(verdict, text)] = checked(capsys, "--socket-group", str(os.getegid()))["socket_group"]
    assert verdict == "failure"
    assert "needs peer credentials" in text


def test_writable_state_directory_warns_and_oversized_epoch_file_fails(capsys):
    Path("state").mkdir()
    Path("state").chmod(0o777)
    Path("state/epoch").write_bytes(bytes(5_000))
    warning, failure = checked(capsys)["state_dir"]
    assert (warning[0], failure[0]) == ("warning", "failure")
    assert "(mode 0777) is writable by all users; run `chmod go-w " in warning[1]
    assert "limit of 4,096 bytes" in failure[1]


@pytest.mark.linux
def test_a_store_that_may_outgrow_the_disk_warns(capsys):
    # In memory: no machine has a TiB of it free there.
    with tempfile.TemporaryDirectory(dir="/dev/shm") as small:
        flags = ("--set", "storage.enabled=true", "--set", f"storage.max_bytes={1 << 40}")
        [(verdict, text)] = checked(capsys, "--state-dir", small, *flags)["state_dir"]
    assert verdict == "warning"
    assert "make room" in text


def test_a_store_that_the_node_would_refuse_fails_and_stays_as_it_is(capsys, tmp_path):
    state, flags = tmp_path / "state", ("--set", "storage.enabled=true")
    config = PlumtreeConfig(storage=StorageConfig(enabled=True))

    async def fill():
        async with node_of("a", state_dir=state, config=config) as node:
            await node.broadcast(b"kept")

    asyncio.run(fill())
    before = sorted(state.iterdir())
    [(verdict, _)] = checked(capsys, *flags)["store"]
    assert verdict == "pass"
    file = state / "messages.db"
    whole = file.read_bytes()
    damaged = whole[:5_000] + bytes(8_000) + whole[13_000:]
    for content, says in ((damaged, "damaged"), (b"scrap", "no database")):
        file.write_bytes(content)
        [(verdict, text)] = checked(capsys, *flags)["store"]
        assert verdict == "failure"
        assert says in text
        assert "move it away" in text
        assert file.read_bytes() == content
    assert sorted(state.iterdir()) == before
    assert "store" not in checked(capsys)  # which no node of these settings opens


async def test_a_state_directory_that_another_node_uses_fails(capsys):
    async with node_of(state_dir="state") as node:
        control = ControlServer(node, "state")
        await control.start()
        try:
            findings = await asyncio.to_thread(checked, capsys)
        finally:
            await control.close()
    [(verdict, text)] = findings["state_dir"]
    assert verdict == "failure"
    assert text.startswith("spiffe://test/node/b runs with state; give every node a directory")


async def test_changed_settings_can_be_checked_while_the_node_runs(capsys):
    listen = f"{ASIDE}:{free_port(ASIDE)}"
    flags = ("--listen", listen, "--http", listen)
    async with node_of("a", listen, state_dir="state") as node:
        control, http = ControlServer(node, "state"), HttpServer(node, listen)
        await control.start()
        await http.start()
        try:
            findings = await asyncio.to_thread(checked, capsys, *flags)
        finally:
            await http.close()
            await control.close()
    for check in ("state_dir", "port", "http"):
        [(verdict, text)] = findings[check]
        assert verdict == "warning"
        assert "this node" in text


async def test_what_a_sibling_has_taken_is_no_failure_for_a_worker(capsys):
    """Each of several processes with the same settings finds a place of its own."""
    listen = f"{ASIDE}:{free_port(ASIDE)}"
    flags = ("--listen", listen, "--http", listen)
    async with node_of(listen=listen, state_dir="state", instance="auto") as node:
        control, http = ControlServer(node, "state"), HttpServer(node, listen)
        await control.start()
        await http.start()
        try:
            alone = await asyncio.to_thread(checked, capsys, *flags)
            worker = await asyncio.to_thread(checked, capsys, *flags, "--instance", "auto")
        finally:
            await http.close()
            await control.close()
    for check in ("state_dir", "port", "http"):
        assert [verdict for verdict, _ in alone[check]] == ["failure"]
        [(verdict, said)] = worker[check]
        assert verdict == "pass"
        assert listen not in said


@pytest.mark.linux
def test_buffers_smaller_than_asked_for_warn_with_the_line_that_mends_it():
    large = (1 << 31) - 1
    findings = list(check_socket_buffers(large))
    assert [each.severity for each in findings] == [Severity.WARNING, Severity.WARNING]
    assert f"sysctl -w net.core.rmem_max={large}" in findings[0].fix
    assert f"sysctl -w net.core.wmem_max={large}" in findings[1].fix
    assert [each.severity for each in check_socket_buffers(4_096)] == [
        Severity.PASSED,
        Severity.PASSED,
    ]


def test_few_open_files_warn(capsys):
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (200, hard))
    try:
        [(verdict, text)] = checked(capsys)["open files"]
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert verdict == "warning"
    assert "LimitNOFILE=1024" in text


@pytest.mark.linux
def test_a_clock_that_nothing_keeps_right_warns():
    assert check_clock(True).severity is Severity.PASSED
    for untold in (False, None):
        assert check_clock(untold).severity is Severity.WARNING
        assert "chrony" in check_clock(untold).fix


def test_a_packet_engine_that_is_not_installed_fails(capsys, monkeypatch):
    monkeypatch.setattr(f"{qh3.__name__}.shortcoming", lambda: "qh3 is not installed (pip)")
    [(verdict, text)] = checked(capsys, "--set", "engine=qh3")["packages"]
    assert verdict == "failure"
    assert "qh3 is not installed" in text
    assert "packages" not in checked(capsys)  # aioquic does it


# --- check: others --------------------------------------------------------------------------------


async def test_a_seed_that_answers_passes_and_timeouts_are_held_against_its_round_trip(capsys):
    async with node_of() as node, Slow(node.address, delay_s=0.15) as slow:
        flags = ("--seed", node.address, "--seed", slow.address)
        lan = await asyncio.to_thread(checked, capsys, "--preset", "lan", *flags)
        wan = await asyncio.to_thread(
            checked, capsys, *flags, "--preset", "wan", "--set", "graft_timeout=60"
        )
        assert node.peers() == []
    assert [verdict for verdict, _ in lan["seed"]] == ["pass", "pass"]
    graft, probe, announce = lan["timeouts"]
    assert graft[0] == "failure"  # its answer takes 0.3 s, and is waited for for 0.2 s
    assert "graft_timeout is 200 ms" in graft[1]
    assert (probe[0], announce[0]) == ("warning", "warning")
    assert wan["timeouts"][0][0] == "pass"


class Slow:
    """Brings datagrams to an address, and what comes back to who sent last, each `delay_s` late."""

    def __init__(self, real, *, delay_s):
        host, _, port = real.rpartition(":")
        self._real, self._delay_s = (host, int(port)), delay_s
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.setblocking(False)
        self._socket.bind(("127.0.0.1", 0))
        self._client = None
        self.address = "{}:{}".format(*self._socket.getsockname())

    async def __aenter__(self):
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._socket, self._on_readable)
        return self

    async def __aexit__(self, *_):
        self._loop.remove_reader(self._socket)
        self._socket.close()

    def _on_readable(self):
        data, source = self._socket.recvfrom(65_535)
        if source != self._real:
            self._client = source
        target = self._client if source == self._real else self._real
        self._loop.call_later(self._delay_s, self._send, data, target)

    def _send(self, data, target):
        if self._socket.fileno() >= 0:
            self._socket.sendto(data, target)


@pytest.mark.linux
def test_a_seed_that_does_not_resolve_fails_and_one_that_is_not_up_yet_warns(capsys):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.bind(("127.0.0.2", 0))
        closed = f"127.0.0.2:{probe.getsockname()[1]}"
    findings = checked(capsys, "--seed", "nobody.invalid:7946", "--seed", closed)
    unresolved, silent = findings["seed"]
    assert unresolved[0] == "failure"
    assert "does not resolve" in unresolved[1]
    assert silent[0] == "warning"
    assert "the port is closed" in silent[1]
    assert findings["timeouts"][0][0] == "warning"


@pytest.mark.parametrize(
    "flags",
    [
        ("--listen", "{own}"),
        ("--listen", ":{port}", "--advertise", ASIDE),
        ("--listen", ":{port}", "--advertise", "203.0.113.1"),
        ("--listen", "127.0.0.1:0", "--advertise", "{own}"),
    ],
)
def test_our_own_address_among_the_seeds_passes(capsys, flags):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as free:
        free.bind((ASIDE, 0))
        port = free.getsockname()[1]
    own = f"{ASIDE}:{port}"
    flags = [each.format(own=own, port=port) for each in flags]
    findings = checked(capsys, *flags, "--seed", own)
    assert findings["seed"] == [("pass", f"{own} is our own address: a node passes over it; ")]


async def test_a_seed_in_a_cluster_that_does_not_sign_passes_for_a_node_that_does_not(capsys):
    async with node_of(config=PlumtreeConfig(sign="off")) as node:
        seed = ("--seed", node.address)
        signs = await asyncio.to_thread(checked, capsys, *seed)
        does_not = await asyncio.to_thread(checked, capsys, *seed, "--set", "sign=off")
    assert [verdict for verdict, _ in signs["seed"]] == ["failure"]
    assert [verdict for verdict, _ in does_not["seed"]] == ["pass"]


async def test_a_seed_that_refuses_us_or_is_ourselves_fails(capsys):
    async with node_of() as node:
        for flags, says in (
            (("--cluster", "other"), f"plumtree-quic connect {node.address}"),
            (
                ("--cert", "certs/b.crt", "--key", "certs/b.key"),
                "runs as spiffe://test/node/b, and so would we",
            ),
        ):
            findings = await asyncio.to_thread(checked, capsys, "--seed", node.address, *flags)
            [(verdict, text)] = findings["seed"]
            assert verdict == "failure"
            assert says in text


# --- what people read -----------------------------------------------------------------------------


def test_a_terminal_gets_a_line_each_with_the_fix_below(capsys):
    assert run(["config", "check", "--seed", "nobody.invalid:1"]) == 1
    out = capsys.readouterr().out
    assert "pass  certificate     spiffe://test/node/a" in out
    assert "FAIL  seed            'nobody.invalid' does not resolve" in out
    assert "fix:  check the name, or give an IP address\n" in out
    assert out.endswith(" 1 failed\n")


def test_on_a_terminal_each_text_stays_in_its_column():
    ours, its = pty.openpty()
    command = [sys.executable, "-m", "plumtree_quic", "config", "check", "--cert", "certs/none.crt"]
    process = subprocess.Popen(command, stdout=its, env={**os.environ, "COLUMNS": "60"})
    os.close(its)
    text = b""
    with contextlib.suppress(OSError):  # what Linux says when the other end is closed
        while chunk := os.read(ours, 65_536):
            text += chunk
    os.close(ours)
    assert process.wait(WAIT_S) == 1
    *findings, _count = click.unstyle(text.decode()).splitlines()
    assert max(map(len, findings)) <= 60
    assert any(line.startswith(" " * 22) for line in findings)
    assert {line[20:22] for line in findings} == {"  "}


def test_an_address_that_is_none_is_a_wrong_call(capsys):
    assert run(["config", "check", "--seed", "x"]) == 2
    assert capsys.readouterr().err.startswith("error: --seed: 'x' is not host:port")


def test_what_show_prints_is_a_file_that_says_the_same(capsys, monkeypatch):
    monkeypatch.setenv("PLUMTREE_KEY_PASSWORD", "hunter2")
    nasty = 'a "b" \\ \x1b[31m ä'
    flags = ["--preset", "wan", "--seed", "a:1", "--policy", nasty, "--set", "linger=3ms"]
    assert run(["config", "show", *flags]) == 0
    shown = capsys.readouterr().out
    assert "hunter2" not in shown
    assert "\x1b" not in shown
    assert "# key_password: never shown" in shown
    assert 'listen = "127.0.0.1:0"' in shown
    assert "# PLUMTREE_LISTEN\n" in shown
    assert "# preset wan\n" in shown
    Path("node.toml").write_text(shown)
    values = []
    for arguments in (flags, ["--config", "node.toml"]):
        assert run(["config", "show", "--json", *arguments]) == 0
        out = capsys.readouterr().out
        assert "hunter2" not in out
        tables = json.loads(out)
        values.append(
            {
                (table, key): each.get("value")
                for table, keys in tables.items()
                for key, each in keys.items()
            }
        )
    assert values[0] == values[1]
    assert values[0]["node", "policy"] == nasty
    assert tables["node"]["policy"]["from"] == "node.toml [node] policy"


async def test_a_worker_may_join_through_a_process_with_its_certificate(capsys):
    async with node_of("a") as node:
        seed = ("--seed", node.address)
        alone = await asyncio.to_thread(checked, capsys, *seed)
        worker = await asyncio.to_thread(checked, capsys, *seed, "--instance", "auto")
    assert [verdict for verdict, _ in alone["seed"]] == ["failure"]
    assert [verdict for verdict, _ in worker["seed"]] == ["pass"]


async def test_a_worker_takes_the_first_one_for_a_seed_and_not_for_itself(capsys):
    listen = f"{ASIDE}:{free_port(ASIDE)}"
    async with node_of(listen=listen):
        flags = ("--listen", listen, "--seed", listen, "--instance", "auto")
        [(verdict, text)] = (await asyncio.to_thread(checked, capsys, *flags))["seed"]
    assert verdict == "pass"
    assert text.startswith(f"{listen} is spiffe://test/node/b and lets us in")
