"""What the commands that look at a running node print, and the exit codes of those that wait."""

import asyncio
import json
import os
import pty
import select
import subprocess
import termios
import time

import pytest
from cryptography.hazmat.primitives.hashes import SHA256

from plumtree_quic import Node, QuicConfig
from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.cli.main import run
from plumtree_quic.cli.status import elide, name_shortener
from plumtree_quic.cli.top import compute_rates, render_screen
from plumtree_quic.security.certs import DevCa
from tests.rigs.terminals import PROGRAM, address_of, identity, terminal
from tests.rigs.waiting import WAIT_S


@pytest.fixture
def pair(files):
    """State directories of two nodes that know one another; b was given a as its seed."""
    listen = ("node", "--listen", "127.0.0.1:0")
    with (
        terminal(*listen, "--state-dir", str(files / "sa"), *identity(files, "a")) as a,
        terminal(
            *listen, "--state-dir", str(files / "sb"), "--seed", address_of(a),
            *identity(files, "b"),
        ) as b,
    ):  # fmt: skip
        a.until("node/b is here")
        b.until("node/a is here")
        yield str(files / "sa"), str(files / "sb")


def said(capsys, *arguments):
    assert run(arguments) == 0
    return capsys.readouterr().out


def test_every_command_answers_with_one_json_object_on_one_line(pair, capsys):
    _, b = pair
    said(capsys, "publish", "--state-dir", b, "hello")
    for command, key in {
        "status": "health", "members": "members", "peers": "peers", "tree": "branches",
        "top": "per_second",
    }.items():  # fmt: skip
        (line,) = said(capsys, command, "--state-dir", b, "--json").splitlines()
        assert key in json.loads(line), command
    (line,) = said(capsys, "wait", "peers=1", "--state-dir", b, "--json").splitlines()
    assert json.loads(line)["reached"] is True


def test_members_shows_the_policy_digest(pair, capsys):
    _, b = pair
    found = json.loads(said(capsys, "members", "--state-dir", b, "--json"))["members"]
    [digest] = {each["policy_digest"] for each in found}
    header, *rows = said(capsys, "members", "--state-dir", b).splitlines()
    assert "policy" in header.split()
    assert [digest[:8] in row.split() for row in rows] == [True, True]


def test_what_is_printed_fits_80_columns_and_names_everybody(pair, capsys):
    _, b = pair
    said(capsys, "publish", "--state-dir", b, "hello")
    for command in ("status", "members", "peers", "top"):
        lines = said(capsys, command, "--state-dir", b).splitlines()
        assert max(map(len, lines)) <= 80
        assert any(line.split()[0] == "a" for line in lines if line), command
    assert "self" in said(capsys, "tree", "--state-dir", b)


def test_seeds_are_updated_last(pair, capsys):
    _, b = pair
    order = said(capsys, "members", "--update-order", "--state-dir", b).splitlines()
    assert order == ["spiffe://test/node/b", "spiffe://test/node/a"]


def test_wait_says_what_lacks_when_time_is_over(pair, capsys):
    _, b = pair
    assert run(("wait", "converged", "--state-dir", b, "--timeout", str(WAIT_S))) == 0
    assert run(("wait", "peers=7", "--state-dir", b, "--timeout", "200ms")) == 1
    assert "1 of 7 other members are alive" in capsys.readouterr().err


@pytest.mark.parametrize("condition", ["happy", "peers=", "peers=-1", "peers=x"])
def test_wait_refuses_what_it_does_not_know(pair, capsys, condition):
    _, b = pair
    assert run(("wait", "--state-dir", b, "--", condition)) == 2
    assert "must be healthy, converged or peers=N" in capsys.readouterr().err


def test_wait_waits_for_a_node_that_has_not_started(files, capsys):
    state = str(files / "s")
    waiting = subprocess.Popen([*PROGRAM, "wait", "healthy", "--state-dir", state])
    listen = ("node", "--listen", "127.0.0.1:0", "--state-dir", state)
    with terminal(*listen, *identity(files, "a")):
        assert waiting.wait(WAIT_S) == 0
    assert run(("wait", "healthy", "--state-dir", state, "--timeout", "0")) == 1
    assert "no node answers" in capsys.readouterr().err


def test_drain_and_leave_say_what_became_of_them(pair, capsys):
    a, b = pair
    assert json.loads(said(capsys, "drain", "--state-dir", b, "--json")) == {"drained": True}
    assert run(("publish", "--state-dir", b, "late")) == 1
    assert "draining" in capsys.readouterr().err
    assert json.loads(said(capsys, "leave", "--state-dir", b, "--json")) == {"left": True}
    states = {
        each["node_id"]: each["state"]
        for each in json.loads(said(capsys, "members", "--state-dir", a, "--json"))["members"]
    }
    assert states["spiffe://test/node/b"] == "left"


def sha256(ca):
    return ca.cert.fingerprint(SHA256()).hex()


async def test_reload_says_which_certificate_counts_and_why_a_new_one_does_not(
    tmp_path, monkeypatch, capsys
):
    # By itself a node looks once a second.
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
        code, told = await reload()
        ends = quic.credentials.leaf.not_valid_after_utc.isoformat()
        own = f"CA in use: CN=dev CA, SHA-256 {sha256(ca)[:16]}\n"

        def mine():
            leaf = quic.credentials.leaf.fingerprint(SHA256()).hex()
            return f"certificate in use: SHA-256 {leaf[:16]}\n"

        same = "nothing new: the node has read these files"
        assert (code, told.out) == (0, f"{same}; the certificate in use ends {ends}\n{mine()}{own}")
        ends = ca.issue("a", days=9, force=True).not_after.replace(microsecond=0).isoformat()
        code, told = await reload()
        assert (code, told.out) == (
            0,
            f"reloaded; the certificate in use ends {ends}\n{mine()}{own}",
        )
        # While one CA replaces another, both are named.
        other = DevCa.create(tmp_path / "other")
        with (tmp_path / "ca.crt").open("ab") as file:
            file.write((tmp_path / "other" / "ca.crt").read_bytes())
        code, told = await reload()
        both = f"{own}CA in use: CN=dev CA, SHA-256 {sha256(other)[:16]}\n"
        assert (code, told.out) == (
            0,
            f"reloaded; the certificate in use ends {ends}\n{mine()}{both}",
        )
        code, told = await reload("--json")
        cas = [{"subject": "CN=dev CA", "sha256": sha256(each)} for each in (ca, other)]
        leaf = quic.credentials.leaf.fingerprint(SHA256()).hex()
        answer = {"reloaded": False, "not_after": ends, "sha256": leaf, "cas": cas}
        assert (code, json.loads(told.out)) == (0, answer)
        (tmp_path / "a.crt").write_text("half a file")
        code, told = await reload()
        assert (code, told.out) == (1, "")
        assert told.err.startswith(f"error: {tmp_path / 'a.crt'}")
        assert quic.credentials.leaf.not_valid_after_utc.isoformat() == ends
        await control.close()


async def test_reload_fails_while_a_revocation_list_is_no_good(tmp_path, monkeypatch, capsys):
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


@pytest.mark.parametrize("status", [0, 143], ids=["q", "SIGTERM"])
def test_top_is_live_in_a_terminal_and_restores_it(pair, status):
    _, b = pair
    ours, its = pty.openpty()
    process = subprocess.Popen([*PROGRAM, "top", "--state-dir", b], stdin=its, stdout=its)
    os.close(its)
    text, deadline = b"", time.monotonic() + WAIT_S
    while text.count(b"members: 2 alive") < 2:
        assert select.select([ours], [], [], max(0.0, deadline - time.monotonic()))[0], text
        text += os.read(ours, 65_536)
    if status:
        process.terminate()
    else:
        os.write(ours, b"q")
    while process.poll() is None:
        # Whoever leaves the alternate screen has something to write.
        if select.select([ours], [], [], 0.05)[0]:
            try:
                os.read(ours, 65_536)
            except OSError:
                break
    assert process.wait(WAIT_S) == status
    assert termios.tcgetattr(ours)[3] & termios.ECHO
    os.close(ours)


def pulse(at, delivered, within_5_ms, dropped=0):
    stats = dict.fromkeys(
        ("messages_accepted", "messages_duplicate", "grafts_sent", "net_bytes_in", "net_bytes_out"),
        0,
    )
    loss = {"reason": "order_gaps", "count": dropped, "final": True, "what": "a gap was told"}
    return {
        "node_id": "spiffe://t/node/a", "address": "x:1", "health": "degraded",
        "reasons": ["few [links]"], "peers": [], "members": {"alive": 1}, "at": at,
        "stats": {**stats, "messages_delivered": delivered, "certificate_not_after": 0},
        "latency": [[0.005, within_5_ms], [0.1, delivered], [None, delivered]],
        "losses": [loss] if dropped else [],
    }  # fmt: skip


def test_rates_and_latencies_are_those_between_two_pulses():
    told = compute_rates(pulse(10.0, 1_000, 0), pulse(12.0, 1_100, 60))
    assert told["per_second"]["delivered"] == 50.0
    assert told["latency_ms"] == {"p50": 5.0, "p99": 100.0}
    assert compute_rates(pulse(0.0, 5, 5), pulse(1.0, 5, 5))["latency_ms"]["p50"] is None


def test_top_shows_reasons_and_losses_that_count_up(capsys):
    from rich.console import Console

    name = f"spiffe://t/node/{'long-' * 20}13"
    link = {"node_id": name, "zone": "z", "address": "x:1", "eager": True, "rtt_ms": 1.0}
    last = {**pulse(1.0, 0, 0, 5), "peers": [link]}
    Console(width=80).print(render_screen(pulse(0.0, 0, 0, 2), last, 9))
    out = capsys.readouterr().out
    assert max(map(len, out.splitlines())) <= 80
    assert "g-13  z " in out
    assert "few [links]" in out
    assert "lost: 5 (+3) a gap was told" in out


def test_shortened_names_keep_their_end():
    assert [elide("orders-13", most) for most in (9, 8, 5, 2, 1)] == [
        "orders-13", "ord…s-13", "or…13", "…3", "…"
    ]  # fmt: skip


def test_names_are_cut_where_they_are_the_same():
    name = name_shortener(["spiffe://t/ns/x/a", "spiffe://t/ns/xy/b"])
    assert name("spiffe://t/ns/x/a") == "x/a"
    assert name_shortener(["spiffe://t/node/a"])("spiffe://t/node/a") == "a"
