"""`plumtree-quic config show` and `config check`. Each check is made to fail by a real fault."""

import asyncio
import contextlib
import errno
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
from types import SimpleNamespace

import click
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes

from plumtree_quic import ConfigError, Node, PlumtreeConfig, QuicConfig
from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.admin.http import HttpServer
from plumtree_quic.cli import preflight
from plumtree_quic.cli.main import run
from plumtree_quic.cli.preflight import Finding, Severity, check_clock, check_socket_buffers
from plumtree_quic.config import StorageConfig
from plumtree_quic.net.engine import qh3, selftest
from plumtree_quic.security.certs import DevCa
from plumtree_quic.security.pki import credentials
from plumtree_quic.security.pki.credentials import ExposedKey, OversizedChain
from plumtree_quic.system import install_hint
from tests.rigs.pki import Pki, utc
from tests.rigs.relay import free_port
from tests.rigs.site import ALLOW_ALL
from tests.rigs.waiting import SPARE_HOST, WAIT_S


@pytest.fixture(autouse=True)
def ca(tmp_path, monkeypatch):
    """A CA with two nodes, and settings that pass every check."""
    authority = DevCa.create(tmp_path / "certs", trust_domain="test")
    for name in "ab":
        authority.issue(name)
    monkeypatch.chdir(tmp_path)
    for name, value in identity("a").items():
        monkeypatch.setenv(f"PLUMTREE_{name.upper()}", value)
    monkeypatch.setenv("PLUMTREE_LISTEN", "127.0.0.1:0")
    monkeypatch.setenv("PLUMTREE_STATE_DIR", "state")
    return authority


def identity(name):
    return {"cert": f"certs/{name}.crt", "key": f"certs/{name}.key", "ca": "certs/ca.crt"}


def run_check(capsys, *arguments):
    """Run `config check`. Return a list of (verdict, "message; fix") for each check."""
    code = run(["config", "check", "--json", "--timeout", str(WAIT_S), *arguments])
    result = json.loads(capsys.readouterr().out)
    findings = defaultdict(list)
    for each in result["findings"]:
        assert bool(each["fix"]) == (each["verdict"] != "pass"), each
        findings[each["check"]].append((each["verdict"], f"{each['said']}; {each['fix']}"))
    # Warnings do not fail the command.
    failed = any(verdict == "failure" for found in findings.values() for verdict, _ in found)
    assert (result["ok"], code) == (not failed, int(failed))
    return findings


@contextlib.asynccontextmanager
async def node_of(name="b", listen="127.0.0.1:0", **options):
    async with Node(QuicConfig(*identity(name).values()), listen=listen, **options) as node:
        yield node


# --- check: files ---------------------------------------------------------------------------------


def test_valid_settings_pass_and_leave_no_files_behind(capsys, tmp_path):
    before = sorted(tmp_path.rglob("*"))
    findings = run_check(capsys, "--security-log", "security.log")
    # The buffer, open file and clock checks depend on the machine.
    for check in ("certificate", "CA", "key file", "settings", "security log", "port", "state_dir"):
        assert {verdict for verdict, _ in findings[check]} == {"pass"}, check
    assert "failure" not in {verdict for found in findings.values() for verdict, _ in found}
    assert sorted(tmp_path.rglob("*")) == before


@pytest.mark.parametrize(
    ("not_after", "verdict", "expected_text"),
    [
        ({"seconds": -60}, "failure", "expired"),
        ({"days": 20}, "warning", "19 days left; renew it"),
        ({"days": 60}, "pass", "59 days left"),
    ],
)
def test_certificate_fails_when_expired_and_warns_30_days_before(
    capsys, not_after, verdict, expected_text
):
    pki = Pki("test", not_after=utc(days=900))
    pki.node("x", not_after=utc(**not_after), not_before=utc(days=-1)).write(".", "x")
    Path("ca.crt").write_bytes(pki.ca_pem)
    findings = run_check(capsys, "--cert", "x.crt", "--key", "x.key", "--ca", "ca.crt")
    [(found, text)] = findings["certificate"]
    assert found == verdict
    assert expected_text in text


def test_mismatched_key_missing_file_and_foreign_ca_fail(capsys, tmp_path):
    DevCa.create(tmp_path / "other", trust_domain="strange")
    for flags, expected_text in (
        (("--key", "certs/b.key"), "certs/b.key does not match certs/a.crt"),
        (("--cert", "nowhere.crt"), "nowhere.crt (cert_path) does not exist"),
        (("--ca", "other/ca.crt"), "which is not in other/ca.crt"),
        (("--cert", ""), "PLUMTREE_CERT is not set"),
    ):
        [(verdict, text)] = run_check(capsys, *flags)["certificate"]
        assert verdict == "failure"
        assert expected_text in text


def test_ca_that_expires_soon_warns(capsys):
    pki = Pki("test", not_after=utc(days=10))
    pki.node("x").write(".", "x")
    Path("ca.crt").write_bytes(pki.ca_pem)
    findings = run_check(capsys, "--cert", "x.crt", "--key", "x.key", "--ca", "ca.crt")
    [(verdict, text)] = findings["CA"]
    assert verdict == "warning"
    assert "9 days left; add the new CA to that file" in text


def test_expired_and_damaged_cas_in_a_bundle_both_warn(capsys):
    pki, old = Pki("test", not_after=utc(days=99)), Pki("test", common_name="old", not_after=utc())
    pki.node("x").write(".", "x")
    damaged = pki.ca_pem[:200] + pki.ca_pem[204:]
    Path("ca.crt").write_bytes(old.ca_pem + damaged + pki.ca_pem)
    findings = run_check(capsys, "--cert", "x.crt", "--key", "x.key", "--ca", "ca.crt")
    expired, broken = [text for verdict, text in findings["CA"] if verdict == "warning"]
    assert "CN=old" in expired
    assert "line" in broken


def test_world_readable_key_warns(capsys):
    Path("certs/a.key").chmod(0o644)
    [(verdict, text)] = run_check(capsys)["key file"]
    assert verdict == "warning"
    assert "chmod 600 certs/a.key" in text


@pytest.mark.filterwarnings("ignore:.*too large to sign with")
@pytest.mark.parametrize(("sign", "expected"), [("all", "failure"), ("off", "warning")])
def test_certificate_too_large_to_sign_with_is_reported(capsys, sign, expected):
    pki = Pki("test")
    names = [x509.DNSName(f"host-{each}.shop.prod.svc.cluster.example") for each in range(120)]
    pki.node("a", sans=names).write("certs", "a")
    Path("certs/ca.crt").write_bytes(pki.ca_pem)
    verdict, text = run_check(capsys, "--set", f"sign={sign}")["certificate"][-1]
    assert verdict == expected
    assert "too large to sign with" in text


@pytest.mark.filterwarnings("ignore:reworded")
def test_rewording_a_warning_does_not_change_its_check_or_verdict(capsys, monkeypatch):
    pki = Pki("test")
    names = [x509.DNSName(f"host-{each}.shop.prod.svc.cluster.example") for each in range(120)]
    pki.node("a", sans=names).write("certs", "a")
    Path("certs/ca.crt").write_bytes(pki.ca_pem)
    Path("certs/a.key").chmod(0o644)
    text = "reworded; act on it"
    monkeypatch.setattr(credentials, "ExposedKey", lambda _: ExposedKey(text))
    monkeypatch.setattr(credentials, "OversizedChain", lambda _: OversizedChain(text))
    findings = run_check(capsys)
    assert findings["certificate"][-1] == ("failure", text)
    assert findings["key file"] == [("warning", text)]


def test_policy_pattern_in_a_foreign_syntax_warns(capsys):
    rule = '[[allow]]\nidentities = ["/b"]\nmay = ["publish"]\ntopics = ["audit.>"]\n'
    Path("policy.toml").write_text(ALLOW_ALL + rule)
    [(verdict, text)] = run_check(capsys, "--policy", "policy.toml")["policy"]
    assert verdict == "warning"
    assert text.endswith("write 'audit.**'")


def test_revoked_certificate_fails(capsys, ca):
    ca.revoke("b")
    assert run_check(capsys, "--crl", "certs/ca.crl")["revocation"][0][0] == "pass"
    ca.revoke("a")
    assert run_check(capsys, "--crl", "certs/ca.crl")["revocation"] == [
        ("failure", f"{ca.directory}/ca.crl revokes the certificate; issue a new one")
    ]


def test_fail_closed_reports_the_invalid_crl_and_not_a_revocation(capsys, ca):
    Path("lists").mkdir()
    Path("lists/ca.crl").write_bytes(ca.revoke().read_bytes())
    Path("lists/next.crl").write_text("<html>404")
    findings = run_check(capsys, "--crl", "lists", "--crl-on-stale", "closed")
    [(verdict, text)] = findings["certificate"]
    assert verdict == "failure"
    assert "lists/next.crl" in text
    assert "revokes" not in text


@pytest.mark.parametrize(("on_stale", "expected"), [("open", "warning"), ("closed", "failure")])
def test_issuer_without_a_crl_is_reported(capsys, on_stale, expected):
    Path("other.crl").write_bytes(DevCa.create("other").revoke().read_bytes())
    findings = run_check(capsys, "--crl", "other.crl", "--crl-on-stale", on_stale)
    verdict, text = findings["revocation"][0]
    assert verdict == expected
    assert text.startswith("no usable CRL from 'CN=test CA'")


def test_invalid_crl_fails(capsys):
    Path("lists.crl").write_text("nonsense")
    [(verdict, text)] = run_check(capsys, "--crl", "lists.crl")["certificate"]
    assert verdict == "failure"
    assert "lists.crl: is not a valid CRL" in text


def test_default_crl_is_checked_only_for_revocations(capsys, ca, monkeypatch):
    assert run_check(capsys)["revocation"] == []
    Path("certs/ca.crl").write_bytes(DevCa.create("other").revoke().read_bytes())
    assert [verdict for verdict, _ in run_check(capsys)["revocation"]] == ["pass"]
    Path("certs/ca.crl").unlink()
    with monkeypatch.context() as patch:
        patch.setattr("plumtree_quic.security.certs._now", lambda: utc(days=-2))
        ca.revoke("b", days=1)
    assert [verdict for verdict, _ in run_check(capsys)["revocation"]] == ["pass"]
    ca.revoke("a")
    assert [verdict for verdict, _ in run_check(capsys)["revocation"]] == ["failure"]


def test_invalid_policy_and_wildcard_address_fail(capsys):
    Path("policy.toml").write_text("allow = 3")
    for flags, expected_text in (
        (("--policy", "policy.toml"), "policy.toml"),
        (("--listen", ":0"), "dial"),
    ):
        [(verdict, text)] = run_check(capsys, *flags)["settings"]
        assert verdict == "failure"
        assert expected_text in text


# --- check: this machine --------------------------------------------------------------------------


def test_policy_that_denies_our_own_certificate_fails(capsys):
    with open("certs/a.crt", "rb") as file:
        denied = x509.load_pem_x509_certificate(file.read()).fingerprint(hashes.SHA256()).hex()
    Path("policy.toml").write_text(
        '[[allow]]\nidentities = ["/node/*"]\nmay = ["join"]\n'
        f'[deny_certificates]\nsha256 = ["{denied}"]\n'
    )
    [found] = run_check(capsys, "--policy", "policy.toml")["policy"]
    assert found == ("failure", "policy.toml denies our own certificate; issue a new certificate")


def test_ambiguous_deny_rule_warns(capsys):
    rules = '[[allow]]\nidentities = ["/node/*"]\nmay = ["join", "relay", "publish"]\n'
    Path("policy.toml").write_text(
        f"{rules}[[deny_certificates.serials]]\nissuer = 'CN=prod CA'\nserials = ['1000']\n"
    )
    (first, both), (second, unknown_issuer) = run_check(capsys, "--policy", "policy.toml")["policy"]
    assert first == second == "warning"
    assert "'1000' may be hex or decimal" in both
    assert "no known CA has that name" in unknown_issuer
    Path("policy.toml").write_text(rules)
    assert run_check(capsys, "--policy", "policy.toml")["policy"] == []


def test_empty_configuration_file_warns(capsys):
    Path("node.toml").write_text("")
    (verdict, text), _ = run_check(capsys, "--config", "node.toml")["settings"]
    assert verdict == "warning"
    assert "node.toml is empty, so it sets nothing" in text


def test_port_in_use_fails(capsys):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as taken:
        taken.bind(("127.0.0.1", 0))
        findings = run_check(capsys, "--listen", f"127.0.0.1:{taken.getsockname()[1]}")
    [(verdict, text)] = findings["port"]
    assert verdict == "failure"
    assert "in use by another process or node; stop it" in text


def test_missing_optional_packages_fail(capsys, monkeypatch):
    for module in ("prometheus_client", "opentelemetry"):
        monkeypatch.setitem(sys.modules, module, None)
    assert run_check(capsys, "--http", ":0", "--tracing", "otlp")["packages"] == [
        ("failure", f"prometheus_client not installed; {install_hint('admin')}"),
        ("failure", f"opentelemetry not installed; {install_hint('tracing')}"),
    ]


def test_missing_exporter_fails(capsys):
    [(verdict, text)] = run_check(capsys, "--tracing", "nosuch")["tracing"]
    assert verdict == "failure"
    assert text.startswith("--tracing: no exporter named 'nosuch' is installed")
    assert run_check(capsys, "--tracing", "console")["tracing"][0][0] == "pass"


def test_same_port_for_page_and_probes_fails(capsys):
    with socket.create_server((SPARE_HOST, 0)) as free:
        port = free.getsockname()[1]
    findings = run_check(capsys, "--http", f"{SPARE_HOST}:{port}", "--http-probes", f":{port}")
    assert findings["http"][0][0] == "pass"
    [(verdict, text)] = findings["http_probes"]
    assert verdict == "failure"
    assert "Address already in use" in text


def test_unresolvable_http_host_fails_with_the_resolver_error(capsys):
    with pytest.raises(socket.gaierror) as detail:
        socket.getaddrinfo("nosuch.invalid", 80)
    [(verdict, text)] = run_check(capsys, "--http", "nosuch.invalid:80")["http"]
    assert verdict == "failure"
    assert text.startswith(f"cannot serve HTTP at nosuch.invalid:80: {detail.value.strerror}; ")


def test_http_address_that_is_in_use_or_invalid_fails(capsys):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        for flag, key in (("--http", "http"), ("--http-probes", "http_probes")):
            for address, expected_text in (
                (f"127.0.0.1:{port}", "Address already in use"),
                ("x", flag),
            ):
                [(verdict, text)] = run_check(capsys, flag, address)[key]
                assert verdict == "failure"
                assert expected_text in text
            assert run_check(capsys, flag, ":0")[key][0][0] == "pass"


@pytest.mark.linux
def test_unwritable_directory_fails(capsys):
    # File modes would not stop root.
    Path("file").touch()
    for directory in ("/proc/plumtree", "file/state"):
        flags = ("--state-dir", directory, "--security-log", f"{directory}/x.log")
        findings = run_check(capsys, *flags)
        assert findings["state_dir"][0][0] == "failure"
        assert findings["security log"][0][0] == "failure"


@pytest.mark.parametrize("log", ["state/x.log", "state/logs/x.log", "link/state/x.log"])
def test_security_log_may_be_in_a_missing_state_directory(capsys, log):
    Path("link").symlink_to(".")
    assert run_check(capsys, "--security-log", log)["security log"][0][0] == "pass"
    assert not Path("state").exists()
    Node.from_env({**os.environ, "PLUMTREE_SECURITY_LOG": log})
    modes = [path.stat().st_mode & 0o777 for path in (Path("state"), Path(log).parent, Path(log))]
    assert modes == [0o700, 0o700, 0o600]


@pytest.mark.parametrize(
    ("state_dir", "log"),
    [("state", "state2/x.log"), ("state", "state/../logs/x.log"), ("link", "link/x.log")],
)
def test_no_other_directory_is_created_for_the_security_log(capsys, state_dir, log):
    Path("link").symlink_to("unmounted")
    findings = run_check(capsys, "--state-dir", state_dir, "--security-log", log)
    assert findings["security log"][0][0] == "failure"
    with pytest.raises(ConfigError, match="cannot be written"):
        Node.from_env({**os.environ, "PLUMTREE_STATE_DIR": state_dir, "PLUMTREE_SECURITY_LOG": log})
    assert {path.name for path in Path().iterdir()} == {"certs", "link"}


def test_full_disk_advises_freeing_space(capsys, monkeypatch):
    def fail(**_options):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("tempfile.TemporaryFile", fail)
    findings = run_check(capsys, "--security-log", "state/x.log")
    for check in ("state_dir", "security log"):
        assert findings[check][0][1].endswith("; free some space or enlarge the volume")


def test_security_log_must_be_a_file_and_is_left_unchanged(capsys):
    Path("logs").mkdir()
    [(verdict, text)] = run_check(capsys, "--security-log", "logs")["security log"]
    assert verdict == "failure"
    assert text.startswith("logs cannot be written: Is a directory; ")
    Path("logs/security.log").write_text("{}\n")
    findings = run_check(capsys, "--security-log", "logs/security.log")
    assert findings["security log"][0][0] == "pass"
    assert Path("logs/security.log").read_text() == "{}\n"


def test_overlong_state_dir_fails_and_missing_one_warns(capsys):
    for directory, verdict in (("s" * 120, "failure"), ("", "warning")):
        assert run_check(capsys, "--state-dir", directory)["state_dir"][0][0] == verdict


def test_keep_for_is_spelled_out_and_needs_a_store_on_disk(capsys):
    declared = ("--keep-for", "billing:/node/billing:charges,refunds")
    enabled = ("--set", "storage.enabled=true")
    [(verdict, text)] = run_check(capsys, *declared, *enabled)["keep_for"]
    assert verdict == "pass"
    assert "charges, refunds are kept until group billing of /node/billing handles them" in text
    assert not Path("state").exists()
    for flags in (declared, (*declared, *enabled, "--state-dir", "")):
        [(verdict, text)] = run_check(capsys, *flags)["settings"]
        assert (verdict, text.startswith("--keep-for: ")) == ("failure", True)
        assert "storage.enabled" in text
    findings = run_check(capsys, "--keep-for", "billing:/node/billing:charges.>", *enabled)
    assert [verdict for verdict, _ in findings["keep_for"]] == ["warning", "pass"]


def keeper_flags(topics="charges", publishers=":/node/web"):
    declaration = f"billing:/node/billing:{topics}{publishers}"
    return "--keep-for", declaration, "--set", "storage.enabled=true"


def test_keeper_spells_out_its_publishers_and_needs_its_own_disk(capsys):
    [(verdict, text)] = run_check(capsys, *keeper_flags())["keep_for"]
    assert verdict == "pass"
    assert "confirms the jobs of /node/web" in text
    assert not Path("state").exists()
    for directory in ("state", "state/worker-1"):
        Path(directory).mkdir(mode=0o700)
        Path(directory, "messages.db").touch()
    findings = run_check(capsys, *keeper_flags(), "--instance", "1")
    [text] = (text for each in findings.values() for verdict, text in each if verdict == "failure")
    assert "publishers" in text


def test_missing_slash_warns_in_the_check_and_at_startup(capsys, caplog, monkeypatch):
    monkeypatch.setenv("PLUMTREE_KEEP_FOR", "billing:/node/billing:charges:node/web")
    monkeypatch.setenv("PLUMTREE_STORAGE__ENABLED", "true")
    (verdict, text), _ = run_check(capsys)["settings"]
    assert verdict == "warning"
    assert "start it with a slash" in text
    Node.from_env()
    assert "start it with a slash" in caplog.text


@contextlib.asynccontextmanager
async def keeper_of(topics, publishers, job_count=0, policy=None):
    """Run a node with the declaration of `keeper_flags` in the state directory."""
    config = PlumtreeConfig(storage=StorageConfig(enabled=True))
    quic = QuicConfig(*identity("a").values())
    node = Node(quic, config, listen="127.0.0.1:0", state_dir="state", policy=policy)
    node.keep_for("billing", topics=topics, replicas="/node/billing", publishers=publishers)
    async with node:
        for _ in range(job_count):
            await node.broadcast(b"job", topics)
        yield node


def run_keeper(*arguments):
    async def start_and_stop():
        async with keeper_of(*arguments):
            pass

    asyncio.run(start_and_stop())


def state_files():
    return {path: path.read_bytes() for path in Path("state").iterdir() if path.is_file()}


@pytest.mark.parametrize(
    ("stored", "publishers", "problem"),
    [
        (("old", "/node/web", 1), "/node/web", "it has pending or failed jobs"),
        (("old", "/node/web", 1), None, "it has pending or failed jobs"),
        (("old", "/node/web"), "/node/web", ""),
        (("old", None, 1), "/node/web", "it has pending or failed jobs"),
        (("old", None), "/node/web", ""),
        (("old", None, 1), None, ""),
        (("charges", None, 1), "/node/web", ""),
    ],
)
def test_changed_topics_fail_the_check_if_they_stop_the_node(capsys, stored, publishers, problem):
    run_keeper(*stored)
    before = state_files()
    flags = keeper_flags(publishers=f":{publishers}" if publishers else "")
    findings = run_check(capsys, *flags, "--instance", "1")["keep_for"]
    assert state_files() == before
    problems = [(verdict, problem in text) for verdict, text in findings if verdict != "pass"]
    assert problems == ([("failure", True)] if problem else [])
    with pytest.raises(ConfigError, match=problem) if problem else contextlib.nullcontext():
        run_keeper("charges", publishers)


@pytest.mark.slow
async def test_changed_topics_are_found_in_the_store_of_a_running_keeper():
    command = (sys.executable, "-m", "plumtree_quic", "config", "check", "--instance", "1")
    async with keeper_of("old", "/node/web") as node:
        await node.broadcast(b"job", "old")
        await node._runtime.queues.job_store.save_now()
        result = await asyncio.to_thread(
            subprocess.run, [*command, *keeper_flags()], capture_output=True, text=True
        )
        assert "is stored with the topics old" in result.stdout
        await node.broadcast(b"job", "old")
        await node._runtime.queues.job_store.save_now()


def test_unreadable_store_leaves_the_topics_unchecked(capsys):
    Path("state").mkdir(mode=0o700)
    Path("state/messages.db").write_bytes(b"scrap")
    _, (verdict, text) = run_check(capsys, *keeper_flags(), "--instance", "1")["keep_for"]
    assert verdict == "warning"
    assert "stored topics not checked" in text


def test_unsynced_writes_warn_only_on_a_keeper_with_publishers(capsys):
    def warns(*flags):
        findings = run_check(capsys, *flags, "--set", "storage.synchronous=normal")["keep_for"]
        return any(verdict == "warning" and "power failure" in text for verdict, text in findings)

    assert warns(*keeper_flags())
    assert not warns(*keeper_flags(publishers=""))
    run_keeper("charges", "/node/web")
    assert warns("--set", "storage.enabled=true")  # the stored declaration still applies


def rule(kind, action, *topics):
    scope = f"topics = {json.dumps(topics)}" if topics else ""
    return f'[[{kind}]]\nidentities = ["/node/*"]\nmay = ["{action}"]\n{scope}\n'


RELAY = rule("allow", "relay")
PUBLISH = rule("allow", "publish")


@pytest.mark.parametrize(
    ("topics", "rules", "missing"),
    [
        ("charges", RELAY + PUBLISH, []),
        ("pay.eu", "", ["relay", "read 'pay.eu'", "publish 'pay.eu'"]),
        ("pay.eu", RELAY + PUBLISH + rule("allow", "read", "pay.eu"), []),
        ("pay.*", RELAY + PUBLISH + rule("allow", "read", "pay.eu"), ["read 'pay.*'"]),
        ("*.eu", RELAY + PUBLISH, ["read '*.eu'"]),
        ("**", RELAY + PUBLISH + rule("allow", "read", "pay.*"), []),
        ("a.**,b.*", RELAY + rule("allow", "publish", "a.*", "b.*"), ["publish 'a.**'"]),
        ("a.*,b.*", RELAY + PUBLISH + rule("deny", "publish", "a.eu"), ["publish 'a.*'"]),
    ],
    ids=range(8),
)
def test_keeper_that_lacks_a_permission_fails(capsys, topics, rules, missing):
    Path("policy.toml").write_text(f'private_topics = ["pay.*"]\n{rule("allow", "join")}{rules}')
    findings = run_check(capsys, "--policy", "policy.toml", *keeper_flags(topics))["keep_for"]
    failures = [text for verdict, text in findings if verdict == "failure" and "worker" not in text]
    for text, action in zip(failures, missing, strict=True):
        assert f"this keeper of group billing to {action}" in text
    # A publisher that declares the group for itself needs none of this.
    findings = run_check(capsys, "--policy", "policy.toml", *keeper_flags(topics, ""))["keep_for"]
    assert [verdict for verdict, text in findings if "worker" not in text] == ["pass"]


@pytest.mark.parametrize(
    ("path", "action", "problem"),
    [
        ("/node/web", "publish", "/node/web may not publish 'charges' (deny[0])"),
        ("/node/web", "join", "/node/web may not join (deny[0])"),
        ("/node/billing", "join", "/node/billing may not join (deny[0])"),
        ("/node/billing", "publish", None),
    ],
)
def test_declared_identity_that_the_policy_shuts_out_warns(capsys, path, action, problem):
    denial = rule("deny", action).replace("/node/*", path)
    Path("policy.toml").write_text(rule("allow", "join") + RELAY + PUBLISH + denial)
    findings = run_check(capsys, "--policy", "policy.toml", *keeper_flags())["keep_for"]
    warnings = [text for verdict, text in findings if verdict == "warning"]
    assert [problem in text for text in warnings] == ([True] if problem else [])


@pytest.mark.parametrize("publishers", ["/node/web", None])
def test_workers_that_may_not_read_fail_the_check_but_the_node_starts(capsys, publishers):
    def failures(readers, *flags):
        read = rule("allow", "read").replace('"/node/*"', readers)
        rules = rule("allow", "join") + RELAY + PUBLISH + read
        Path("policy.toml").write_text(f'private_topics = ["charges"]\n{rules}')
        findings = run_check(capsys, "--policy", "policy.toml", *flags).get("keep_for", ())
        return [text for verdict, text in findings if verdict == "failure"]

    flags = keeper_flags(publishers=f":{publishers}" if publishers else "")
    assert failures('"/node/a", "/node/b*"', *flags) == []
    [text] = failures('"/node/a"', *flags)
    assert "no worker of group billing (/node/billing) to read the private topic 'charges'" in text
    run_keeper("charges", publishers, 0, "policy.toml")
    assert failures('"/node/a"', "--set", "storage.enabled=true") == [text]  # it is stored


@pytest.mark.linux
def test_unusable_socket_group_fails(capsys):
    group = str(os.getegid())
    for flags, verdict, detail in (
        (("--state-dir", "state", "--socket-group", group), "pass", "can use the node's sockets"),
        (("--state-dir", "state", "--socket-group", "no-such"), "failure", "groupadd no-such"),
        (("--state-dir", "", "--socket-group", group), "failure", "set state_dir"),
    ):
        [found] = run_check(capsys, *flags)["socket_group"]
        assert found[0] == verdict
        assert detail in found[1]


@pytest.mark.linux
def test_socket_group_fails_without_peer_credentials(capsys, monkeypatch):
    monkeypatch.delattr(socket, "SO_PEERCRED")
    [(verdict, text)] = run_check(capsys, "--socket-group", str(os.getegid()))["socket_group"]
    assert verdict == "failure"
    assert "needs peer credentials" in text


def test_writable_state_directory_warns_and_oversized_epoch_file_fails(capsys):
    Path("state").mkdir()
    Path("state").chmod(0o777)
    Path("state/epoch").write_bytes(bytes(5_000))
    warning, failure = run_check(capsys)["state_dir"]
    assert (warning[0], failure[0]) == ("warning", "failure")
    assert "(mode 0777) is writable by all users; run `chmod go-w " in warning[1]
    assert "limit of 4,096 bytes" in failure[1]


@pytest.mark.linux
def test_store_that_may_outgrow_the_disk_warns(capsys):
    # /dev/shm is in memory, so it never has a TiB free.
    with tempfile.TemporaryDirectory(dir="/dev/shm") as small:
        flags = ("--set", "storage.enabled=true", "--set", f"storage.max_bytes={1 << 40}")
        [(verdict, text)] = run_check(capsys, "--state-dir", small, *flags)["state_dir"]
    assert verdict == "warning"
    assert "free up disk space" in text


def test_damaged_store_fails_and_is_left_unchanged(capsys, tmp_path):
    state, flags = tmp_path / "state", ("--set", "storage.enabled=true")
    config = PlumtreeConfig(storage=StorageConfig(enabled=True))

    async def fill():
        async with node_of("a", state_dir=state, config=config) as node:
            await node.broadcast(b"kept")

    asyncio.run(fill())
    before = sorted(state.iterdir())
    [(verdict, _)] = run_check(capsys, *flags)["store"]
    assert verdict == "pass"
    file = state / "messages.db"
    whole = file.read_bytes()
    damaged = whole[:5_000] + bytes(8_000) + whole[13_000:]
    for content, expected_text in ((damaged, "damaged"), (b"scrap", "not a database")):
        file.write_bytes(content)
        [(verdict, text)] = run_check(capsys, *flags)["store"]
        assert verdict == "failure"
        assert expected_text in text
        assert "move it away" in text
        assert file.read_bytes() == content
    assert sorted(state.iterdir()) == before
    assert "store" not in run_check(capsys)  # storage is disabled by default


async def test_state_dir_of_another_node_fails(capsys):
    async with node_of(state_dir="state") as node:
        control = ControlServer(node, "state")
        await control.start()
        try:
            findings = await asyncio.to_thread(run_check, capsys)
        finally:
            await control.close()
    [(verdict, text)] = findings["state_dir"]
    assert verdict == "failure"
    assert text.startswith(
        "spiffe://test/node/b is already using state; give each node its own directory"
    )


@contextlib.asynccontextmanager
async def own_node_running(**options):
    """Run the node that the settings describe, and yield its UDP and HTTP address."""
    listen = f"{SPARE_HOST}:{free_port(SPARE_HOST)}"
    async with node_of("a", listen, state_dir="state", **options) as node:
        control, http = ControlServer(node, "state"), HttpServer(node, listen)
        await control.start()
        await http.start()
        try:
            yield listen
        finally:
            await http.close()
            await control.close()


@pytest.mark.linux
async def test_own_ports_and_directory_pass_while_the_node_runs(capsys):
    async with own_node_running() as listen:
        flags = ("--listen", listen, "--http", listen, "--seed", listen)
        findings = await asyncio.to_thread(run_check, capsys, *flags)
    assert "timeouts" not in findings
    for check in ("state_dir", "port", "http"):
        [(verdict, text)] = findings[check]
        assert verdict == "pass"
        assert ("this node" if check == "state_dir" else "the running node") in text


@pytest.mark.linux
@pytest.mark.parametrize(("instance", "expected"), [("one", "pass"), ("two", "failure")])
async def test_forwarded_port_passes_only_for_the_running_instance(capsys, instance, expected):
    async with own_node_running(instance="one") as listen:
        flags = ("--listen", listen, "--advertise", "127.0.0.1:9", "--instance", instance)
        findings = await asyncio.to_thread(run_check, capsys, *flags)
    assert [verdict for verdict, _ in findings["port"]] == [expected]


@pytest.mark.linux
@pytest.mark.parametrize(("host", "expected"), [(SPARE_HOST, "failure"), ("0.0.0.0", "warning")])
async def test_own_port_cannot_serve_both_page_and_probes(capsys, host, expected):
    async with own_node_running() as listen:
        flags = ("--http", listen, "--http-probes", listen.replace(SPARE_HOST, host))
        findings = await asyncio.to_thread(run_check, capsys, *flags)
    assert [verdict for verdict, _ in findings["http_probes"]] == [expected]


@pytest.mark.parametrize(
    ("check", "flag", "kind"),
    [("port", "--listen", socket.SOCK_DGRAM), ("http", "--http", socket.SOCK_STREAM)],
)
async def test_port_of_another_process_warns_while_the_node_runs(capsys, check, flag, kind):
    with socket.socket(type=kind) as taken:
        taken.bind(("127.0.0.1", 0))
        if kind == socket.SOCK_STREAM:
            taken.listen()
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        other = subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=[taken.fileno()])
    with other:
        async with own_node_running():
            findings = await asyncio.to_thread(run_check, capsys, flag, address)
    assert [verdict for verdict, _ in findings[check]] == ["warning"]


async def test_resources_used_by_a_sibling_do_not_fail_a_worker(capsys):
    """Workers with the same settings each pick their own directory and ports."""
    listen = f"{SPARE_HOST}:{free_port(SPARE_HOST)}"
    flags = ("--listen", listen, "--http", listen)
    async with node_of(listen=listen, state_dir="state", instance="auto") as node:
        control, http = ControlServer(node, "state"), HttpServer(node, listen)
        await control.start()
        await http.start()
        try:
            alone = await asyncio.to_thread(run_check, capsys, *flags)
            worker = await asyncio.to_thread(run_check, capsys, *flags, "--instance", "auto")
        finally:
            await http.close()
            await control.close()
    for check in ("state_dir", "port", "http"):
        assert [verdict for verdict, _ in alone[check]] == ["failure"]
        [(verdict, detail)] = worker[check]
        assert verdict == "pass"
        assert listen not in detail


@pytest.mark.linux
def test_small_socket_buffers_warn_with_the_sysctl_command():
    large = (1 << 31) - 1
    findings = list(check_socket_buffers(large))
    assert [each.severity for each in findings] == [Severity.WARNING, Severity.WARNING]
    assert f"sysctl -w net.core.rmem_max={large}" in findings[0].fix
    assert f"sysctl -w net.core.wmem_max={large}" in findings[1].fix
    assert [each.severity for each in check_socket_buffers(4_096)] == [
        Severity.PASSED,
        Severity.PASSED,
    ]


def test_low_open_file_limit_warns(capsys):
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (200, hard))
    try:
        [(verdict, text)] = run_check(capsys)["open files"]
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert verdict == "warning"
    assert "LimitNOFILE=1024" in text


@pytest.mark.linux
def test_unsynchronized_clock_warns():
    assert check_clock(True).severity is Severity.PASSED
    for is_synchronized in (False, None):
        assert check_clock(is_synchronized).severity is Severity.WARNING
        assert "chrony" in check_clock(is_synchronized).fix


@pytest.mark.parametrize("seeds", [[], ["--seed", "127.0.0.1:9"]], ids=["alone", "with a seed"])
def test_aioquic_with_which_no_node_starts_fails(capsys, monkeypatch, seeds):
    assert run_check(capsys)["self-test"][0][0] == "pass"
    selftest.self_test.cache_clear()
    monkeypatch.setattr("aioquic.__version__", "1.12.0")
    findings = run_check(capsys, *seeds)
    [(verdict, text)] = findings["self-test"]
    assert verdict == "failure"
    assert "pip install aioquic==" in text
    assert ("was not dialed" in findings["seed"][0][1]) == bool(seeds)


def test_missing_packet_engine_fails(capsys, monkeypatch):
    monkeypatch.setattr(f"{qh3.__name__}.unavailable_reason", lambda: "qh3 is not installed (pip)")
    [(verdict, text)] = run_check(capsys, "--set", "engine=qh3")["packages"]
    assert verdict == "failure"
    assert "qh3 is not installed" in text
    assert "packages" not in run_check(capsys)  # the default falls back to aioquic


# --- check: seeds ---------------------------------------------------------------------------------


@pytest.mark.slow
async def test_timeouts_are_checked_against_the_seed_round_trip_time(capsys):
    async with node_of() as node, DelayingProxy(node.address, delay_s=0.15) as slow:
        flags = ("--seed", node.address, "--seed", slow.address)
        lan = await asyncio.to_thread(run_check, capsys, "--preset", "lan", *flags)
        wan = await asyncio.to_thread(
            run_check, capsys, *flags, "--preset", "wan", "--set", "graft_timeout=60"
        )
        assert node.peers() == []
    assert [verdict for verdict, _ in lan["seed"]] == ["pass", "pass"]
    graft, probe, announce = lan["timeouts"]
    assert graft[0] == "failure"  # the round trip takes 0.3 s and the timeout is 0.2 s
    assert "graft_timeout is 200 ms" in graft[1]
    assert (probe[0], announce[0]) == ("warning", "warning")
    assert wan["timeouts"][0][0] == "pass"


@pytest.mark.parametrize(("samples", "verdict"), [((0, 0.001, 0), "pass"), ((0, 0, 0), "warning")])
async def test_handshake_without_a_round_trip_sample_is_ignored(
    capsys, monkeypatch, samples, verdict
):
    real_dial, remaining = preflight.dial, iter(samples)

    def dial(*arguments, **options):
        attempt = real_dial(*arguments, **options)
        path = SimpleNamespace(rtt_s=next(remaining))
        link = SimpleNamespace(peer=attempt.link.peer, path=lambda: path)
        return SimpleNamespace(
            response=attempt.response, address=attempt.address, is_established=True, link=link
        )

    monkeypatch.setattr(preflight, "dial", dial)
    async with node_of() as node:
        findings = await asyncio.to_thread(run_check, capsys, "--seed", node.address)
    assert (findings["seed"][0][0], findings["timeouts"][0][0]) == ("pass", verdict)


class DelayingProxy:
    """A UDP proxy for one client that delays each datagram by `delay_s`."""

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
def test_unresolvable_seed_fails_and_closed_port_warns(capsys):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.bind(("127.0.0.2", 0))
        closed = f"127.0.0.2:{probe.getsockname()[1]}"
    findings = run_check(capsys, "--seed", "nobody.invalid:7946", "--seed", closed)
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
        ("--listen", ":{port}", "--advertise", SPARE_HOST),
        ("--listen", ":{port}", "--advertise", "203.0.113.1"),
        ("--listen", "127.0.0.1:0", "--advertise", "{own}"),
    ],
)
def test_own_address_among_the_seeds_passes(capsys, flags):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as free:
        free.bind((SPARE_HOST, 0))
        port = free.getsockname()[1]
    own = f"{SPARE_HOST}:{port}"
    flags = [each.format(own=own, port=port) for each in flags]
    findings = run_check(capsys, *flags, "--seed", own)
    assert findings["seed"] == [("pass", f"{own} is our own address and will be skipped; ")]


async def test_unsigned_seed_passes_only_for_an_unsigned_node(capsys):
    async with node_of(config=PlumtreeConfig(sign="off")) as node:
        seed = ("--seed", node.address)
        signs = await asyncio.to_thread(run_check, capsys, *seed)
        does_not_sign = await asyncio.to_thread(run_check, capsys, *seed, "--set", "sign=off")
    assert [verdict for verdict, _ in signs["seed"]] == ["failure"]
    assert [verdict for verdict, _ in does_not_sign["seed"]] == ["pass"]


async def test_seed_that_rejects_us_or_has_our_identity_fails(capsys):
    async with node_of() as node:
        for flags, expected_text in (
            (("--cluster", "other"), f"plumtree-quic connect {node.address}"),
            (
                ("--cert", "certs/b.crt", "--key", "certs/b.key"),
                "has the same identity as this node, spiffe://test/node/b",
            ),
        ):
            findings = await asyncio.to_thread(run_check, capsys, "--seed", node.address, *flags)
            [(verdict, text)] = findings["seed"]
            assert verdict == "failure"
            assert expected_text in text


# --- output ---------------------------------------------------------------------------------------


def test_text_output_has_one_line_per_finding_and_its_fix(capsys):
    assert run(["config", "check", "--seed", "nobody.invalid:1"]) == 1
    out = capsys.readouterr().out
    assert "pass  certificate     spiffe://test/node/a" in out
    assert "FAIL  seed            'nobody.invalid' does not resolve" in out
    assert "fix:  check the name or use an IP address\n" in out
    assert out.endswith(" 1 failed\n")


@pytest.mark.slow
def test_terminal_output_wraps_within_its_column():
    controller, device = pty.openpty()
    command = [sys.executable, "-m", "plumtree_quic", "config", "check", "--cert", "certs/none.crt"]
    process = subprocess.Popen(command, stdout=device, env={**os.environ, "COLUMNS": "60"})
    os.close(device)
    text = b""
    with contextlib.suppress(OSError):  # Linux raises EIO when the other end is closed
        while chunk := os.read(controller, 65_536):
            text += chunk
    os.close(controller)
    assert process.wait(WAIT_S) == 1
    *findings, _count = click.unstyle(text.decode()).splitlines()
    assert max(map(len, findings)) <= 60
    assert any(line.startswith(" " * 22) for line in findings)
    assert {line[20:22] for line in findings} == {"  "}


def test_invalid_seed_is_a_usage_error(capsys):
    assert run(["config", "check", "--seed", "x"]) == 2
    assert capsys.readouterr().err.startswith("error: --seed: 'x' is not host:port")


def test_show_prints_an_equivalent_configuration_file(capsys, monkeypatch):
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


@pytest.mark.slow
async def test_worker_may_join_through_a_process_with_its_certificate(capsys):
    async with node_of("a") as node:
        seed = ("--seed", node.address)
        alone = await asyncio.to_thread(run_check, capsys, *seed)
        worker = await asyncio.to_thread(run_check, capsys, *seed, "--instance", "auto")
    assert [verdict for verdict, _ in alone["seed"]] == ["failure"]
    assert [verdict for verdict, _ in worker["seed"]] == ["pass"]


async def test_worker_treats_the_first_worker_as_a_seed(capsys):
    listen = f"{SPARE_HOST}:{free_port(SPARE_HOST)}"
    async with node_of(listen=listen):
        flags = ("--listen", listen, "--seed", listen, "--instance", "auto")
        [(verdict, text)] = (await asyncio.to_thread(run_check, capsys, *flags))["seed"]
    assert verdict == "pass"
    assert text.startswith(f"{listen} is spiffe://test/node/b and accepts us")


# --- check: private topics ------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("private", "verdict", "text"),
    [
        ("pay.**", "pass", "valid"),
        ("pay.>", "failure", "write 'pay.**'"),
        ("pay.*", "failure", "require_private lists 'pay.**'"),
    ],
)
def test_policy_must_make_the_required_topics_private(capsys, private, verdict, text):
    Path("policy.toml").write_text(f'private_topics = ["{private}"]\n{ALLOW_ALL}')
    flags = ("--policy", "policy.toml", "--set", "require_private=pay.eu,pay.**")
    [found] = run_check(capsys, *flags)["settings"]
    assert found[0] == verdict
    assert text in found[1]


def test_repeated_require_private_does_not_drop_the_first_patterns(capsys):
    flags = ("--set", "require_private=hr.**", "--set", "REQUIRE_PRIVATE=pay.**")
    assert run(["config", "show", *flags]) == 2
    assert "separate its patterns with commas" in capsys.readouterr().err


def test_private_topics_fail_the_check_without_signatures(capsys):
    Path("policy.toml").write_text(f'private_topics = ["pay.**"]\n{ALLOW_ALL}')
    [found] = run_check(capsys, "--policy", "policy.toml", "--set", "sign=off")["policy"]
    assert found[0] == "failure"
    assert 'require sign="all"' in found[1]


@pytest.mark.parametrize(("severity", "code"), [(Severity.PASSED, 0), (Severity.WARNING, 1)])
def test_strict_check_fails_on_a_warning(capsys, monkeypatch, severity, code):
    # Real findings would depend on this host's socket buffers and clock.
    findings = [Finding("policy", severity, "text")]
    monkeypatch.setattr("plumtree_quic.cli.config.run_checks", lambda *_: iter(findings))
    assert run(["config", "check", "--strict", "--json"]) == code
    assert json.loads(capsys.readouterr().out)["ok"] == (code == 0)
    assert run(["config", "check"]) == 0


def test_show_prints_require_private_as_it_can_be_read_back(capsys):
    assert run(["config", "show", "--set", "require_private=pay.**,hr.*"]) == 0
    Path("node.toml").write_text(capsys.readouterr().out)
    assert PlumtreeConfig.from_toml("node.toml").require_private == ("pay.**", "hr.*")
