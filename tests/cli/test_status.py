"""Output and exit codes of the commands that inspect or wait for a running node."""

import asyncio
import contextlib
import json
import os
import pty
import select
import subprocess
import termios
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from cryptography.hazmat.primitives.hashes import SHA256

from plumtree_quic import Node, QuicConfig
from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.cli.main import run
from plumtree_quic.cli.status import elide, name_shortener
from plumtree_quic.cli.top import compute_rates, render_screen
from plumtree_quic.security.certs import DevCa
from tests.rigs.pki import Pki
from tests.rigs.terminals import PROGRAM, address_of, started
from tests.rigs.waiting import WAIT_S


@contextlib.contextmanager
def node_pair(files):
    """Run two nodes and yield their state directories. Node b has a as its seed."""
    at_a, at_b = str(files / "sa"), str(files / "sb")
    with (
        started(files, "a", "--state-dir", at_a) as a,
        started(files, "b", "--state-dir", at_b, "--seed", address_of(a)) as b,
    ):
        a.until("node/b joined")
        b.until("node/a joined")
        yield at_a, at_b


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    """Two nodes, shared by the tests that leave them running."""
    files, pki = tmp_path_factory.mktemp("pair"), Pki("test")
    (files / "ca.crt").write_bytes(pki.ca_pem)
    for name in "ab":
        pki.node(name).write(files, name)
    with node_pair(files) as directories:
        yield directories


def output_of(capsys, *arguments):
    assert run(arguments) == 0
    return capsys.readouterr().out


@pytest.mark.slow
def test_json_output_is_one_object_on_one_line(pair, capsys):
    _, b = pair
    output_of(capsys, "publish", "--state-dir", b, "hello")
    for command, key in {
        "status": "health", "members": "members", "peers": "peers", "tree": "branches",
        "top": "per_second",
    }.items():  # fmt: skip
        (line,) = output_of(capsys, command, "--state-dir", b, "--json").splitlines()
        assert key in json.loads(line), command
    (line,) = output_of(capsys, "wait", "peers=1", "--state-dir", b, "--json").splitlines()
    assert json.loads(line)["reached"] is True


def test_members_shows_the_policy_digest(pair, capsys):
    _, b = pair
    found = json.loads(output_of(capsys, "members", "--state-dir", b, "--json"))["members"]
    [digest] = {each["policy_digest"] for each in found}
    header, *rows = output_of(capsys, "members", "--state-dir", b).splitlines()
    assert "policy" in header.split()
    assert [digest[:8] in row.split() for row in rows] == [True, True]


def test_tables_fit_80_columns_and_list_every_member(pair, capsys):
    _, b = pair
    output_of(capsys, "publish", "--state-dir", b, "hello")
    for command in ("status", "members", "peers", "top"):
        lines = output_of(capsys, command, "--state-dir", b).splitlines()
        assert max(map(len, lines)) <= 80
        assert any(line.split()[0] == "a" for line in lines if line), command
    assert "self" in output_of(capsys, "tree", "--state-dir", b)


def test_seeds_are_updated_last(pair, capsys):
    _, b = pair
    order = output_of(capsys, "members", "--update-order", "--state-dir", b).splitlines()
    assert order == ["spiffe://test/node/b", "spiffe://test/node/a"]


def test_wait_reports_unmet_conditions_on_timeout(pair, capsys):
    _, b = pair
    assert run(("wait", "converged", "--state-dir", b, "--timeout", str(WAIT_S))) == 0
    assert run(("wait", "peers=7", "--state-dir", b, "--timeout", "200ms")) == 1
    assert "1 of 7 other members are alive" in capsys.readouterr().err


@pytest.mark.parametrize("condition", ["happy", "peers=", "peers=-1", "peers=x"])
def test_wait_rejects_an_unknown_condition(pair, capsys, condition):
    _, b = pair
    assert run(("wait", "--state-dir", b, "--", condition)) == 2
    assert "must be healthy, ready, converged or peers=N" in capsys.readouterr().err


@pytest.mark.slow
def test_wait_waits_for_a_node_that_has_not_started(files, capsys):
    state = ("--state-dir", str(files / "s"))
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(run, ("wait", "healthy", *state, "--timeout", str(WAIT_S)))
        with started(files, "a", *state):
            assert waiting.result() == 0
    assert run(("wait", "healthy", *state, "--timeout", "0")) == 1
    assert "no node is listening" in capsys.readouterr().err


@pytest.mark.slow
def test_drain_and_leave_report_their_outcome(files, capsys):
    with node_pair(files) as (a, b):
        assert json.loads(output_of(capsys, "drain", "--state-dir", b, "--json")) == {
            "drained": True
        }
        assert run(("publish", "--state-dir", b, "late")) == 1
        assert "draining" in capsys.readouterr().err
        assert json.loads(output_of(capsys, "leave", "--state-dir", b, "--json")) == {"left": True}
        members = json.loads(output_of(capsys, "members", "--state-dir", a, "--json"))["members"]
    states = {each["node_id"]: each["state"] for each in members}
    assert states["spiffe://test/node/b"] == "left"


def sha256(ca):
    return ca.cert.fingerprint(SHA256()).hex()


async def test_reload_reports_the_certificate_in_use_or_the_error(tmp_path, monkeypatch, capsys):
    # Otherwise the node would reload the files itself, once per second.
    monkeypatch.setattr("plumtree_quic.node.lifecycle.CHECK_INTERVAL_S", 3600.0)
    ca = DevCa.create(tmp_path)
    ca.issue("a", days=5)

    async def reload(*more):
        code = await asyncio.to_thread(run, ("reload", "--state-dir", str(tmp_path), *more))
        return code, capsys.readouterr()

    quic = QuicConfig(tmp_path / "a.crt", tmp_path / "a.key", tmp_path / "ca.crt")
    async with Node(quic, listen="127.0.0.1:0") as node:
        control = ControlServer(node, tmp_path)
        await control.start()
        code, result = await reload()
        expiry = quic.credentials.leaf.not_valid_after_utc.isoformat()
        ca_line = f"CA in use: CN=dev CA, SHA-256 {sha256(ca)[:16]}\n"

        def leaf_line():
            leaf = quic.credentials.leaf.fingerprint(SHA256()).hex()
            return f"certificate in use: SHA-256 {leaf[:16]}\n"

        same = "unchanged: these files are already loaded"
        assert (code, result.out) == (
            0,
            f"{same}; the certificate in use expires {expiry}\n{leaf_line()}{ca_line}",
        )
        expiry = ca.issue("a", days=9, force=True).not_after.replace(microsecond=0).isoformat()
        code, result = await reload()
        assert (code, result.out) == (
            0,
            f"reloaded; the certificate in use expires {expiry}\n{leaf_line()}{ca_line}",
        )
        # During a CA rotation, both CAs are listed.
        other = DevCa.create(tmp_path / "other")
        with (tmp_path / "ca.crt").open("ab") as file:
            file.write((tmp_path / "other" / "ca.crt").read_bytes())
        code, result = await reload()
        both = f"{ca_line}CA in use: CN=dev CA, SHA-256 {sha256(other)[:16]}\n"
        assert (code, result.out) == (
            0,
            f"reloaded; the certificate in use expires {expiry}\n{leaf_line()}{both}",
        )
        code, result = await reload("--json")
        cas = [{"subject": "CN=dev CA", "sha256": sha256(each)} for each in (ca, other)]
        leaf = quic.credentials.leaf.fingerprint(SHA256()).hex()
        expected_json = {"reloaded": False, "not_after": expiry, "sha256": leaf, "cas": cas}
        assert (code, json.loads(result.out)) == (0, expected_json)
        (tmp_path / "a.crt").write_text("half a file")
        code, result = await reload()
        assert (code, result.out) == (1, "")
        assert result.err.startswith(f"error: {tmp_path / 'a.crt'}")
        assert quic.credentials.leaf.not_valid_after_utc.isoformat() == expiry
        await control.close()


async def test_reload_fails_while_a_crl_is_invalid(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("plumtree_quic.node.lifecycle.CHECK_INTERVAL_S", 3600.0)
    ca = DevCa.create(tmp_path)
    for name in "ab":
        ca.issue(name)
    ca.revoke("b")
    files = [tmp_path / each for each in ("a.crt", "a.key", "ca.crt")]
    (crl,) = tmp_path.glob("*.crl")
    async with Node(QuicConfig(*files, crl_path=crl), listen="127.0.0.1:0") as node:
        control = ControlServer(node, tmp_path)
        await control.start()
        whole = crl.read_bytes()
        for content, expected in ((whole[:200], 1), (whole, 0)):
            crl.write_bytes(content)
            code = await asyncio.to_thread(run, ("reload", "--state-dir", str(tmp_path)))
            assert code == expected
            assert (str(crl) in capsys.readouterr().err) == bool(expected)
        await control.close()


@pytest.mark.slow
@pytest.mark.parametrize("status", [0, 143], ids=["q", "SIGTERM"])
def test_top_is_live_in_a_terminal_and_restores_it(pair, status):
    _, b = pair
    controller, device = pty.openpty()
    process = subprocess.Popen([*PROGRAM, "top", "--state-dir", b], stdin=device, stdout=device)
    os.close(device)
    text, deadline = b"", time.monotonic() + WAIT_S
    while text.count(b"members: 2 alive") < 2:
        assert select.select([controller], [], [], max(0.0, deadline - time.monotonic()))[0], text
        text += os.read(controller, 65_536)
    if status:
        process.terminate()
    else:
        os.write(controller, b"q")
    while process.poll() is None:
        # Keep reading, because the command writes when it leaves the alternate screen.
        if select.select([controller], [], [], 0.05)[0]:
            try:
                os.read(controller, 65_536)
            except OSError:
                break
    assert process.wait(WAIT_S) == status
    assert termios.tcgetattr(controller)[3] & termios.ECHO
    os.close(controller)


def sample(at, delivered, within_5_ms, dropped=0):
    stats = dict.fromkeys(
        ("messages_accepted", "messages_duplicate", "grafts_sent", "net_bytes_in", "net_bytes_out"),
        0,
    )
    loss = {"reason": "order_gaps", "count": dropped, "final": True, "what": "a gap was reported"}
    return {
        "node_id": "spiffe://t/node/a", "address": "x:1", "health": "degraded",
        "reasons": ["few [links]"], "peers": [], "members": {"alive": 1}, "at": at,
        "not_ready": [], "engine": {"name": "aioquic"},
        "stats": {**stats, "messages_delivered": delivered, "certificate_not_after": 0},
        "latency": [[0.005, within_5_ms], [0.1, delivered], [None, delivered]],
        "losses": [loss] if dropped else [],
    }  # fmt: skip


def test_rates_and_latencies_are_computed_between_two_samples():
    result = compute_rates(sample(10.0, 1_000, 0), sample(12.0, 1_100, 60))
    assert result["per_second"]["delivered"] == 50.0
    assert result["latency_ms"] == {"p50": 5.0, "p99": 100.0}
    assert compute_rates(sample(0.0, 5, 5), sample(1.0, 5, 5))["latency_ms"]["p50"] is None


def test_top_shows_health_reasons_and_growing_losses(capsys):
    from rich.console import Console

    name = f"spiffe://t/node/{'long-' * 20}13"
    link = {"node_id": name, "zone": "z", "address": "x:1", "eager": True, "rtt_ms": 1.0}
    link |= {"undialable": "", "key_exchange": ""}
    last = {**sample(1.0, 0, 0, 5), "peers": [link]}
    Console(width=80).print(render_screen(sample(0.0, 0, 0, 2), last, 9))
    out = capsys.readouterr().out
    assert max(map(len, out.splitlines())) <= 80
    assert "g-13  z " in out
    assert "few [links]" in out
    assert "lost: 5 (+3) a gap was reported" in out


def test_elided_names_keep_their_end():
    assert [elide("orders-13", most) for most in (9, 8, 5, 2, 1)] == [
        "orders-13", "ord…s-13", "or…13", "…3", "…"
    ]  # fmt: skip


@pytest.mark.slow
def test_common_prefix_is_removed_from_names():
    name = name_shortener(["spiffe://t/ns/x/a", "spiffe://t/ns/xy/b"])
    assert name("spiffe://t/ns/x/a") == "x/a"
    assert name_shortener(["spiffe://t/node/a"])("spiffe://t/node/a") == "a"
