"""The `node`, `publish` and `subscribe` commands."""

import asyncio
import base64
import contextlib
import io
import json
import logging
import os
import pty
import signal
import subprocess
import time
from unittest import mock

import pytest

from plumtree_quic import MemberState, PlumtreeConfig
from plumtree_quic.cli import control
from plumtree_quic.cli.main import run
from plumtree_quic.security.certs import DevCa
from tests.rigs import dns, inside
from tests.rigs.clients import serving
from tests.rigs.relay import free_port
from tests.rigs.terminals import (
    PROGRAM,
    address_of,
    identity,
    local_peer,
    patched_program,
    silent_address,
    started,
    terminal,
)
from tests.rigs.waiting import SPARE_HOST, WAIT_S, until


@pytest.mark.slow
def test_three_node_processes_form_a_chat(files):
    common = ("node", "--listen", "127.0.0.1:0", "--print", "--stdin")
    with terminal(*common, *identity(files, "a")) as a:
        seed = address_of(a)
        with (
            terminal(*common, *identity(files, "b"), "--seed", seed) as b,
            terminal(*common, *identity(files, "c"), "--seed", seed) as c,
        ):
            for opened in (b, c):
                opened.until("spiffe://test/node/a joined")
            b.until("spiffe://test/node/c joined")
            a.until("spiffe://test/node/c joined")
            a.type("hello from a")
            b.until("a: hello from a")
            c.until("a: hello from a")
            c.type("escape \x1b[31m this")
            a.until("c: escape \\x1b[31m this")
            assert c.end() == 0
            a.until("spiffe://test/node/c left")


@pytest.mark.slow
def test_node_does_not_count_itself_among_its_seeds(files):
    own = f"{SPARE_HOST}:{free_port(SPARE_HOST)}"
    with local_peer(files, "a") as a:
        seeds = ("--seed", a.address, "--seed", own)
        with terminal("node", "--listen", own, *seeds, *identity(files, "b")) as b:
            b.until("joined through 1 of 1 seeds")


@pytest.mark.slow
def test_node_warns_when_no_seed_but_itself_responds(files):
    own = f"{SPARE_HOST}:{free_port(SPARE_HOST)}"
    program = patched_program("from plumtree_quic.node import join; join.FIRST_NODE_WAIT_S /= 10")
    with silent_address() as silent:
        options = ("--listen", own, "--seed", silent, "--seed", own, *identity(files, "b"))
        with terminal("node", *options, program=program) as b:
            b.until("none of the 1 other seeds responded")


@pytest.mark.slow
def test_node_that_never_joined_reports_unreplicated_messages(files):
    state = ("--state-dir", str(files / "state"))
    with silent_address() as seed, started(files, "a", "--seed", seed, *state) as a:
        address_of(a)
        assert run(["publish", *state, "sent to no peer"]) == 0
        assert run(["drain", *state]) == 1
    assert "1 messages reached no other member" in a.text


@pytest.mark.slow
def test_node_whose_only_seed_is_itself_does_not_wait(files):
    port = free_port("127.0.0.1")
    listen = ("--listen", f"127.0.0.1:{port}", "--seed", f"localhost:{port}")
    with (
        terminal("node", "--stdin", *listen, *identity(files, "a")) as a,
        local_peer(files, "b", address_of(a)) as b,
        b.subscribe() as messages,
    ):
        a.until("spiffe://test/node/b joined")
        a.type("sent after the first join")
        assert messages.get(timeout=WAIT_S).payload == b"sent after the first join"
    assert "other seeds responded" not in a.text
    assert "join.failed" not in a.text


@pytest.mark.slow
def test_certificate_reload_is_logged_and_warns_only_on_failure(tmp_path):
    ca = DevCa.create(tmp_path)
    ca.issue("a")
    with started(tmp_path, "a") as a:
        address_of(a)
        ca.issue("a", force=True)
        assert "WARNING" not in a.until("reloaded the certificate files")
        (tmp_path / "a.crt").write_text("half a file")
        a.until("keeping the previous certificate files")


@pytest.mark.slow
def test_stdin_is_held_until_a_seed_responds(files):
    seed = f"{SPARE_HOST}:{free_port(SPARE_HOST)}"
    with started(files, "a", "--stdin", "--seed", seed) as a:
        a.type("early")
        a.until("holding input until a seed responds")
        with terminal("node", "--listen", seed, "--print", *identity(files, "b")) as b:
            b.until("a: early")


@pytest.mark.slow
def test_piped_input_is_sent_completely_except_oversized_lines(files):
    lines = [b"line %d" % number for number in range(3000)]
    with (
        local_peer(files, "a") as a,
        a.subscribe() as messages,
        started(files, "b", "--stdin", "--seed", a.address) as b,
    ):
        b.process.stdin.write(b"x" * 300_000 + b"\n" + b"\n".join(lines))
        b.process.stdin.close()
        b.until("(65536); split it or raise the limit (up to 67,108,864)")
        assert [messages.get(timeout=WAIT_S).payload for _ in lines] == lines
        b.process.send_signal(signal.SIGTERM)
        assert b.process.wait(WAIT_S) == 0
        b.process.stdout.close()


@pytest.mark.slow
def test_draining_node_logs_rejected_input_once(files):
    state = ("--state-dir", str(files / "s"))
    with started(files, "a", "--stdin", *state) as a:
        address_of(a)
        assert run(["drain", *state]) == 0
        a.process.stdin.write(b"line\n" * 1000)
        a.process.stdin.flush()
        a.until("no more lines will be sent: the node is draining")
    assert a.text.count("draining") == 1


async def test_subscribe_own_receives_messages_from_local_clients(pki, tmp_path, capsys):
    state = ("--state-dir", str(tmp_path))
    async with serving(pki, tmp_path) as a:
        subscribe = ("subscribe", "--own", "--count", "1", *state)
        subscriber = asyncio.create_task(asyncio.to_thread(run, subscribe))
        await until(lambda: [*inside.subscriptions(a)])
        assert await asyncio.to_thread(run, ("publish", *state, "one coffee")) == 0
        assert await subscriber == 0
    assert "one coffee" in capsys.readouterr().out


@pytest.mark.slow
def test_publish_subscribe_status_and_leave_use_the_socket(files, capsys):
    at_a, at_b = (("--state-dir", str(files / name)) for name in ("sa", "sb"))
    with (
        started(files, "a", *at_a) as a,
        started(files, "b", "--print", "--seed", address_of(a), *at_b) as b,
    ):
        b.until("node/a joined")
        a.until("node/b joined")
        with terminal("subscribe", "--count", "1", *at_b) as subscriber:
            # The subscriber prints nothing when it is ready, so publish until it exits.
            deadline = time.monotonic() + WAIT_S
            while subscriber.process.poll() is None and time.monotonic() < deadline:
                assert run(["publish", *at_a, "one coffee"]) == 0
                time.sleep(0.1)
            subscriber.until("one coffee")
        b.until("a: one coffee")
        assert run(["status", *at_a]) == 0
        status = capsys.readouterr().out
        assert "health: healthy" in status or "health: degraded" in status
        assert "\nb       alive" in status
        assert run(["leave", *at_b]) == 0
        assert b.process.wait(WAIT_S) == 0


@pytest.mark.parametrize(
    ("count", "code", "expected"),
    [
        ((), 0, "the node stopped"),
        (("--count", "2"), 1, "error: the node stopped after 1 of 2 messages"),
    ],
    ids=["endless", "counted"],
)
def test_subscribe_reports_that_the_node_stopped(monkeypatch, capsys, count, code, expected):
    last = {"id": "a/1/1", "topic": "orders", "payload": "b25l"}
    monkeypatch.setattr(control, "stream", lambda path, topic, order, since, own: iter([last]))
    assert run(["subscribe", "--state-dir", "s", *count]) == code
    printed = capsys.readouterr()
    assert printed.out == "a/1/1 [orders] one\n"
    assert printed.err == f"{expected}\n"


def test_fifo_subscribe_reports_gaps_without_counting_them(monkeypatch, capsys):
    received = [
        {"id": "a/1/1", "payload": "b25l"},
        {"gap": {"origin": "a", "epoch": 1, "first": 2, "last": 3}},
        {"id": "a/1/4", "payload": "Zm91cg=="},
        {"id": "a/1/5", "payload": "Zml2ZQ=="},
    ]
    orders = []
    monkeypatch.setattr(
        control,
        "stream",
        lambda path, topic, order, since, own: orders.append(order) or iter(received),
    )
    assert run(["subscribe", "--state-dir", "s", "--fifo", "--count", "2"]) == 0
    printed = capsys.readouterr()
    assert orders == ["fifo"]
    assert printed.out == "a/1/1 one\na/1/4 four\n"
    assert printed.err == "gap: messages 2 to 3 from a/1 did not arrive in time\n"


@pytest.mark.parametrize(
    ("options", "sent"),
    [((), None), (("a.*",), ("a.*",)), (("a.*", "b"), ("a.*", "b"))],
    ids=["all", "one", "two"],
)
def test_topic_may_be_repeated(monkeypatch, options, sent):
    requested = []
    monkeypatch.setattr(
        control,
        "stream",
        lambda path, topic, order, since, own: requested.append(topic) or iter([]),
    )
    topics = [part for each in options for part in ("--topic", each)]
    assert run(["subscribe", "--state-dir", "s", *topics]) == 0
    assert requested == [sent]


def error_output(*arguments, env=None, status=None):
    """Run a failing command in this process, for speed, and return its stderr."""
    captured = io.StringIO()
    log, handler = logging.getLogger("plumtree_quic"), logging.StreamHandler(captured)
    log.addHandler(handler)
    try:
        with (
            mock.patch.dict(os.environ, env or {}),
            mock.patch("plumtree_quic.cli.node._configure_logging"),
            contextlib.redirect_stderr(captured),
        ):
            code = run(arguments)
    finally:
        log.removeHandler(handler)
    assert code == status if status is not None else code != 0
    return captured.getvalue()


BAD_SETTINGS = {
    "no certificate": (("--cert", "nowhere.crt"), {}, "nowhere.crt"),
    "mismatched key": (("--key", "b.key"), {}, "b.key"),
    "variable value": ((), {"PLUMTREE_EAGER_FANOUT": "many"}, "PLUMTREE_EAGER_FANOUT"),
    "variable name": ((), {"PLUMTREE_EAGER_FANOT": "3"}, "did you mean PLUMTREE_EAGER_FANOUT"),
    "flag": (("--lisen", "x"), {}, "--lisen"),
    "topic": (("--topic", "x" * 256), {}, "error: --topic 'xxx"),
    "listen": (("--listen", "127.0.0.1"), {}, "error: --listen: '127.0.0.1' is not host:port"),
    "PLUMTREE_LISTEN": ((), {"PLUMTREE_LISTEN": "x"}, "error: PLUMTREE_LISTEN: 'x' is not host:"),
    "seed": (("--seed", "x"), {}, "error: --seed: 'x' is not host:port"),
    "PLUMTREE_SEEDS": ((), {"PLUMTREE_SEEDS": "a:1,x"}, "error: PLUMTREE_SEEDS: 'x' is not host:"),
    "advertise": (("--advertise", "a:x"), {}, "error: --advertise: 'a:x' is not host:port"),
    "seed without port": (("--seed", "a:0"), {}, "--seed: 'a:0' cannot be dialed"),
    "seed without host": (("--seed", ":7946"), {}, "--seed: ':7946' cannot be dialed"),
    "wildcard address": (("--listen", ":7946"), {}, "--advertise"),
    "no address": ((), {"PLUMTREE_LISTEN": ""}, "is a wildcard address"),
    "field name": (("--set", "eager_fanuot=3"), {}, "error: --set: unknown field eager_fanuot"),
    "field value": (
        ("--set", "sync.sync_interval=x"),
        {},
        "error: --set 'sync.sync_interval=x'",
    ),
}


@pytest.mark.parametrize(("arguments", "env", "expected"), BAD_SETTINGS.values(), ids=BAD_SETTINGS)
def test_invalid_setting_is_reported_before_the_node_starts(
    files, monkeypatch, arguments, env, expected
):
    monkeypatch.chdir(files)
    env = {"PLUMTREE_LISTEN": "127.0.0.1:0", **env}
    text = error_output("node", *identity(files, "a"), *arguments, env=env)
    assert expected in text
    assert "listens" not in text


def test_missing_certificate_error_names_the_variable(files):
    assert "PLUMTREE_CERT" in error_output("node", "--listen", "127.0.0.1:0")


def test_damaged_store_exits_with_the_no_restart_code(files):
    state = files / "damaged"
    state.mkdir()
    (state / "messages.db").write_bytes(bytes(range(256)) * 80)
    options = (
        "--listen",
        "127.0.0.1:0",
        "--state-dir",
        str(state),
        "--set",
        "storage.enabled=true",
    )
    assert "move it away" in error_output("node", *identity(files, "a"), *options, status=2)


def test_port_in_use_is_reported(files):
    with silent_address() as taken:
        assert "in use" in error_output("node", "--listen", taken, *identity(files, "b"))


async def test_oversized_message_error_names_the_limit(pki, tmp_path):
    async with serving(pki, tmp_path, config=PlumtreeConfig.lan(max_message_size=100)):
        command = ("publish", "--state-dir", str(tmp_path), "x" * 101)
        assert "max_message_size" in await asyncio.to_thread(error_output, *command)


@pytest.mark.slow
def test_unresolvable_seed_is_logged_and_the_node_stays_up(files):
    program = patched_program(
        "import runpy, socket\n"
        f"socket.getaddrinfo = runpy.run_path({dns.__file__!r})['getaddrinfo']"
    )
    with started(files, "a", "--seed", "nobody.invalid:7946", program=program) as a:
        a.until(
            "could not join through nobody.invalid:7946 within 6 s (1 seeds tried) (last error: "
        )
        a.until("; retrying in the background")
        # The cause is known, so no other is suggested.
        assert "UDP" not in a.text
        assert a.process.poll() is None


@pytest.mark.slow
def test_set_options_are_validated_together(files):
    # The timeout alone is invalid, because a probe must time out before the next one starts.
    with started(files, "a", "--set", "probe_timeout=2s", "--set", "probe_interval=3s") as a:
        address_of(a)


@pytest.mark.slow
def test_verbose_log_omits_the_self_test_rejections(files):
    with started(files, "a", "-v") as a:
        address_of(a)
        assert "no certificate was sent" not in a.text
        assert "Negotiated" not in a.text


def test_corrupt_epoch_file_is_reported(files):
    (files / "state").mkdir()
    for content in (b"garbage", b"\xff", b"", b"9" * 30, b"-1"):
        (files / "state" / "epoch").write_bytes(content)
        text = error_output(
            "node", "--listen", "127.0.0.1:0", "--state-dir", str(files / "state"),
            *identity(files, "a"),
        )  # fmt: skip
        assert "epoch" in text
        assert "delete the file" in text


@contextlib.contextmanager
def signal_disposition(number, action):
    """Make processes that are started in this block inherit `action` for a signal."""
    before = signal.signal(number, action)
    try:
        yield
    finally:
        signal.signal(number, before)


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_signal_makes_the_node_leave_gracefully(files, number, monkeypatch):
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    # The tests themselves may be running under `nohup`.
    with (
        local_peer(files, "a") as a,
        signal_disposition(number, signal.SIG_DFL),
        started(files, "b", "--seed", a.address) as b,
    ):
        a.wait_for_peers(1, timeout=WAIT_S)
        b.until("node/a joined")
        b.process.stdout.close()  # as when a terminal is closed
        b.process.send_signal(number)
        assert b.process.wait(WAIT_S) == 0
        b.process.stdin.close()
        deadline = time.monotonic() + WAIT_S
        while not any(member.state is MemberState.LEFT for member in a.members()):
            assert time.monotonic() < deadline, a.members()
            time.sleep(0.01)


@pytest.mark.slow
def test_node_under_nohup_ignores_sighup(files):
    with signal_disposition(signal.SIGHUP, signal.SIG_IGN), started(files, "a") as a:
        address = address_of(a)
        a.process.send_signal(signal.SIGHUP)
        with local_peer(files, "b", address):
            a.until("node/b joined")
        a.until("node/b left")
        assert "leaving" not in a.text
        assert a.end() == 0


@pytest.mark.slow
def test_publish_prompts_when_stdin_is_a_terminal(files):
    controller, device = pty.openpty()
    command = [*PROGRAM, "publish", "--state-dir", str(files)]
    process = subprocess.Popen(command, stdin=device, stderr=subprocess.PIPE)
    os.close(device)
    assert b"Ctrl-D" in process.stderr.readline()
    os.write(controller, b"\x04")
    assert b"no node is listening" in process.communicate(timeout=WAIT_S)[1]
    os.close(controller)


def publish_file(state_dir, path):
    """Run `publish` in this process with `path` as its stdin. Return its exit code."""
    with open(path) as file, mock.patch("sys.stdin", file):
        return run(["publish", "--state-dir", str(state_dir)])


def test_publish_rejects_endless_input(tmp_path, capsys):
    assert publish_file(tmp_path, "/dev/zero") == 1
    assert "67,108,864" in capsys.readouterr().err


@pytest.mark.slow
def test_large_file_is_published_up_to_the_configured_limit(files, capsys):
    at_a, at_b = str(files / "sa"), str(files / "sb")
    large = files / "large"
    large.write_bytes(os.urandom(1 << 20))
    env = {"PLUMTREE_MAX_MESSAGE_SIZE": str(1 << 20), "PLUMTREE_STORAGE__ENABLED": "true"}
    with (
        started(files, "a", "--state-dir", at_a, env=env) as a,
        started(files, "b", "--state-dir", at_b, "--seed", address_of(a), env=env) as b,
    ):
        b.until("node/a joined")
        assert publish_file(at_a, large) == 0
        capsys.readouterr()
        assert run(["subscribe", "--state-dir", at_b, "--since=all", "--json", "--count=1"]) == 0
        payload = json.loads(capsys.readouterr().out)["payload"]
        assert base64.b64decode(payload) == large.read_bytes()
        with large.open("ab") as file:
            file.write(b"one more")
        assert publish_file(at_a, large) == 1
        assert "PLUMTREE_MAX_MESSAGE_SIZE" in capsys.readouterr().err


@pytest.mark.slow
def test_oversized_line_is_not_sent_truncated(files):
    env = {"PLUMTREE_MAX_MESSAGE_SIZE": "100000"}
    with (
        local_peer(files, "b", max_message_size=100_000) as b,
        b.subscribe() as messages,
        started(files, "a", "--stdin", "--seed", b.address, env=env) as a,
    ):
        a.type("x" * 100_001)
        a.until("not sent")
        a.type("y" * 90_000)
        assert messages.get(timeout=WAIT_S).payload == b"y" * 90_000


def test_status_without_a_node_reports_the_missing_socket(files):
    assert "no node is listening" in error_output("status", "--state-dir", str(files))


@contextlib.contextmanager
def killed_on_exit(process):
    """Yield `process`, then kill it and close its pipes."""
    with process:
        try:
            yield process
        finally:
            process.kill()


def shell_command(redirection, *arguments):
    """Return the command line that runs the command with a shell redirection."""
    return ["sh", "-c", f'exec "$@" {redirection}', "sh", *PROGRAM, *arguments]


@pytest.mark.slow
@pytest.mark.parametrize("flags", [(), ("--stdin",), ("--print",)])
def test_node_runs_with_stdin_closed(files, flags):
    state = ("--state-dir", str(files / "s"))
    process = subprocess.Popen(
        shell_command("<&-", "node", "--listen", "127.0.0.1:0", *flags, *state,
                        *identity(files, "a")),
        stderr=subprocess.PIPE, stdout=subprocess.DEVNULL, text=True,
    )  # fmt: skip
    with killed_on_exit(process):
        assert "listens on" in process.stderr.readline()
        assert run(["leave", *state]) == 0
        text = process.communicate(timeout=WAIT_S)[1]
    assert process.returncode == 0
    assert text.endswith("leaving\n")
    assert "Traceback" not in text


@pytest.mark.slow
@pytest.mark.parametrize("redirection", ["<&- >&- 2>&-", ">&-", "2>&-"])
def test_command_does_not_crash_with_closed_standard_streams(files, redirection):
    done = subprocess.run(
        shell_command(redirection, "status", "--state-dir", str(files)),
        capture_output=True, text=True, timeout=WAIT_S, check=False,
    )  # fmt: skip
    assert done.returncode == 1
    assert "Traceback" not in done.stderr


@pytest.mark.slow
def test_unreadable_stdin_is_logged_and_the_node_stays_up(files):
    unreadable = os.open(os.devnull, os.O_WRONLY)
    process = subprocess.Popen(
        [*PROGRAM, "node", "--listen", "127.0.0.1:0", "--stdin", *identity(files, "a")],
        stdin=unreadable, stderr=subprocess.PIPE, text=True,
    )  # fmt: skip
    os.close(unreadable)
    with killed_on_exit(process):
        expected_line = "cannot read standard input: Bad file descriptor"
        assert any(expected_line in line for line in process.stderr)
        assert process.poll() is None
        process.send_signal(signal.SIGTERM)
        text = process.communicate(timeout=WAIT_S)[1]
    assert text.endswith("leaving\n")
    assert "Traceback" not in text


@pytest.mark.slow
@pytest.mark.linux
def test_full_stdout_is_logged_and_stops_the_node(files):
    state = ("--state-dir", str(files / "s"))
    with open("/dev/full", "w") as full:
        process = subprocess.Popen(
            [*PROGRAM, "node", "--listen", "127.0.0.1:0", "--print", *state,
             *identity(files, "a")],
            stdin=subprocess.DEVNULL, stdout=full, stderr=subprocess.PIPE, text=True,
        )  # fmt: skip
    with killed_on_exit(process):
        address = process.stderr.readline().split()[-1]
        with local_peer(files, "b", address) as b:
            b.broadcast(b"one")
            text = process.communicate(timeout=WAIT_S)[1]
    assert "ERROR stdout.failed: cannot write to standard output: No space left on device" in text
    assert "Traceback" not in text


@pytest.mark.slow
def test_node_leaves_when_stdout_is_closed(files):
    with local_peer(files, "b") as b:
        process = subprocess.Popen(
            [*PROGRAM, "node", "--listen", "127.0.0.1:0", "--print", "--seed", b.address,
             *identity(files, "a")],
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
        )  # fmt: skip
        with killed_on_exit(process):
            assert any("joined through" in line for line in process.stderr)
            process.stdout.close()
            b.broadcast(b"cannot be printed")
            assert process.wait(WAIT_S) == 0


@pytest.mark.slow
def test_unencodable_characters_are_printed_escaped(files):
    with (
        started(files, "a", "--print", env={"PYTHONIOENCODING": "latin-1"}) as a,
        local_peer(files, "b", address_of(a)) as b,
    ):
        b.broadcast("two \u20ac".encode())
        b.broadcast(b"three")
        a.until("b: three")
    assert "b: two \\u20ac" in a.text


def test_since_accepts_a_duration_or_all(monkeypatch, capsys):
    requested, last = [], {"id": "a/1/1", "payload": "b25l"}

    def stream(_path, _topic, _order, since, _own):
        requested.append(since)
        return iter([last])

    monkeypatch.setattr(control, "stream", stream)
    for ago in ("10m", "all"):
        assert run(["subscribe", "--state-dir", "s", "--since", ago, "--count", "1"]) == 0
    assert 0 < time.time() - 600 - requested[0] < 60
    assert requested[1] == 0.0
    assert run(["subscribe", "--state-dir", "s", "--since", "soon"]) != 0
    assert "'soon' is not a duration" in capsys.readouterr().err
