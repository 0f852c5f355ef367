"""`plumtree-quic node`, `publish`, `subscribe`, `status` as processes: the three-terminal chat."""

import base64
import contextlib
import io
import json
import logging
import os
import pty
import signal
import socket
import subprocess
import time
from unittest import mock

import pytest

from plumtree_quic.cli import control
from plumtree_quic.cli.main import run
from plumtree_quic.security.certs import DevCa
from tests.rigs.terminals import PROGRAM, Terminal, address_of, identity, started, terminal
from tests.rigs.waiting import ASIDE, WAIT_S


def test_three_terminals_are_a_chat(files):
    common = ("node", "--listen", "127.0.0.1:0", "--print", "--stdin")
    with terminal(*common, *identity(files, "a")) as a:
        seed = address_of(a)
        with (
            terminal(*common, *identity(files, "b"), "--seed", seed) as b,
            terminal(*common, *identity(files, "c"), "--seed", seed) as c,
        ):
            for opened in (b, c):
                opened.until("spiffe://test/node/a is here")
            b.until("spiffe://test/node/c is here")
            a.until("spiffe://test/node/c is here")
            a.type("hello from a")
            b.until("a: hello from a")
            c.until("a: hello from a")
            c.type("escape \x1b[31m this")
            a.until("c: escape \\x1b[31m this")
            assert c.end() == 0
            a.until("spiffe://test/node/c left")


def test_a_node_does_not_count_itself_among_its_seeds(files):
    with started(files, "a") as a:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.bind(("127.0.0.1", 0))
            own = "{}:{}".format(*probe.getsockname())
        seeds = ("--seed", address_of(a), "--seed", own)
        with terminal("node", "--listen", own, *seeds, *identity(files, "b")) as b:
            b.until("joined through 1 of 1 seeds")


def test_a_node_says_that_it_is_alone_when_only_its_own_address_answers(files):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.bind(("127.0.0.1", 0))
            own = "{}:{}".format(*probe.getsockname())
        seeds = ("--seed", "{}:{}".format(*silent.getsockname()), "--seed", own)
        with terminal("node", "--listen", own, *seeds, *identity(files, "b")) as b:
            b.until("none of the 1 other seeds has answered")


def test_a_node_that_no_seed_has_let_in_does_not_say_that_it_has_handed_over(files, tmp_path):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        seed = "{}:{}".format(*silent.getsockname())
        state = ("--state-dir", str(tmp_path / "state"))
        with started(files, "a", "--seed", seed, *state) as a:
            address_of(a)
            assert run(["publish", *state, "sent to nobody"]) == 0
            assert run(["drain", *state]) == 1
            a.end()
    assert "1 messages of this node have reached no other member" in a.text


def test_a_node_whose_only_seed_is_its_own_name_waits_for_nobody(files):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    listen = ("--listen", f"127.0.0.1:{port}", "--seed", f"localhost:{port}")
    with terminal("node", "--stdin", *listen, *identity(files, "a")) as a:
        with started(files, "b", "--print", "--seed", address_of(a)) as b:
            a.until("spiffe://test/node/b is here")
            a.type("sent once the first one has joined")
            b.until("sent once the first one has joined")
        a.end()
    assert "has answered" not in a.text


def test_a_new_certificate_is_told_and_only_a_bad_one_is_a_warning(tmp_path):
    ca = DevCa.create(tmp_path)
    ca.issue("a")
    with started(tmp_path, "a") as a:
        address_of(a)
        ca.issue("a", force=True)
        assert "WARNING" not in a.until("new certificate files are in use")
        (tmp_path / "a.crt").write_text("half a file")
        a.until("the former certificate files stay in use")


def test_a_line_before_the_first_seed_answered_waits_for_it(files):
    with terminal("node", "--listen", f"{ASIDE}:0", *identity(files, "b")) as probe:
        free = address_of(probe)
    with started(files, "a", "--stdin", "--seed", free) as a:
        a.type("early")
        a.until("lines wait until a seed answers")
        with terminal("node", "--listen", free, "--print", *identity(files, "b")) as b:
            b.until("a: early")


def test_a_pipe_is_sent_to_its_last_byte_and_too_long_a_line_is_told(files):
    common = ("node", "--listen", "127.0.0.1:0", "--print")
    with terminal(*common, *identity(files, "a")) as a:
        seed = address_of(a)
        with terminal(*common, "--stdin", "--seed", seed, *identity(files, "b")) as b:
            lines = [f"line {number}" for number in range(3000)]
            b.process.stdin.write(b"x" * 300_000 + b"\n" + "\n".join(lines).encode())
            b.process.stdin.close()
            b.until("(65536); split it or raise the limit (67,108,864 at most)")
            a.until("b: line 2999")
            assert [line for line in a.text.splitlines() if line.startswith("b: ")] == [
                f"b: {line}" for line in lines
            ]
            b.process.send_signal(signal.SIGTERM)
            assert b.process.wait(WAIT_S) == 0
            b.process.stdout.close()


def test_a_node_that_takes_no_more_lines_says_so_once(files):
    state = ("--state-dir", str(files / "s"))
    with started(files, "a", "--stdin", *state) as a:
        address_of(a)
        subprocess.run([*PROGRAM, "drain", *state], check=True, timeout=WAIT_S)
        a.process.stdin.write(b"line\n" * 1000)
        a.process.stdin.flush()
        a.until("no more lines are sent: the node is draining")
    assert a.text.count("draining") == 1


def test_a_reader_gets_what_programs_publish_through_its_own_node_if_it_wants(files):
    state = ("--state-dir", str(files / "s"))
    with started(files, "a", *state) as a:
        address_of(a)
        with terminal("subscribe", "--own", "--count", "1", *state) as reader:
            while reader.process.poll() is None:
                subprocess.run(
                    [*PROGRAM, "publish", *state, "one coffee"],
                    check=True,
                    stdout=subprocess.DEVNULL,
                    timeout=WAIT_S,
                )
            reader.until("one coffee")


def test_publish_subscribe_and_status_through_the_socket(files):
    with started(files, "a", "--state-dir", str(files / "sa")) as a:
        seed = address_of(a)
        with started(files, "b", "--print", "--seed", seed, "--state-dir", str(files / "sb")) as b:
            b.until("node/a is here")
            a.until("node/b is here")
            with terminal("subscribe", "--count", "1", "--state-dir", str(files / "sb")) as reader:
                deadline = time.monotonic() + WAIT_S
                while reader.process.poll() is None and time.monotonic() < deadline:
                    subprocess.run(
                        [*PROGRAM, "publish", "--state-dir", str(files / "sa"), "one coffee"],
                        check=True,
                        stdout=subprocess.DEVNULL,
                        timeout=WAIT_S,
                    )
                reader.until("one coffee")
            b.until("a: one coffee")
            status = subprocess.run(
                [*PROGRAM, "status", "--state-dir", str(files / "sa")],
                capture_output=True,
                text=True,
                check=True,
                timeout=WAIT_S,
                env={**os.environ, "COLUMNS": "160"},
            ).stdout
            assert "health: healthy" in status or "health: degraded" in status
            assert "\nb       alive" in status
            subprocess.run(
                [*PROGRAM, "leave", "--state-dir", str(files / "sb")], check=True, timeout=WAIT_S
            )
            assert b.process.wait(WAIT_S) == 0


@pytest.mark.parametrize(
    ("count", "code", "says"),
    [
        ((), 0, "the node ended"),
        (("--count", "2"), 1, "error: the node ended after 1 of 2 messages"),
    ],
    ids=["endless", "counted"],
)
def test_a_subscriber_says_that_its_node_ended(monkeypatch, capsys, count, code, says):
    last = {"id": "a/1/1", "topic": "orders", "payload": "b25l"}
    monkeypatch.setattr(control, "stream", lambda path, topic, order, since, own: iter([last]))
    assert run(["subscribe", "--state-dir", "s", *count]) == code
    printed = capsys.readouterr()
    assert printed.out == "a/1/1 [orders] one\n"
    assert printed.err == f"{says}\n"


def test_an_ordered_reader_is_told_of_gaps_which_are_no_messages(monkeypatch, capsys):
    came = [
        {"id": "a/1/1", "payload": "b25l"},
        {"gap": {"origin": "a", "epoch": 1, "first": 2, "last": 3}},
        {"id": "a/1/4", "payload": "Zm91cg=="},
        {"id": "a/1/5", "payload": "Zml2ZQ=="},
    ]
    orders = []
    monkeypatch.setattr(
        control, "stream", lambda path, topic, order, since, own: orders.append(order) or iter(came)
    )
    assert run(["subscribe", "--state-dir", "s", "--fifo", "--count", "2"]) == 0
    printed = capsys.readouterr()
    assert orders == ["fifo"]
    assert printed.out == "a/1/1 one\na/1/4 four\n"
    assert printed.err == "gap: 2 to 3 of a/1 did not come in time\n"


@pytest.mark.parametrize(
    ("options", "sent"),
    [((), None), (("a.*",), "a.*"), (("a.*", "b"), ("a.*", "b"))],
    ids=["all", "one", "two"],
)
def test_topic_may_be_repeated(monkeypatch, options, sent):
    asked = []
    monkeypatch.setattr(
        control, "stream", lambda path, topic, order, since, own: asked.append(topic) or iter([])
    )
    named = [part for each in options for part in ("--topic", each)]
    assert run(["subscribe", "--state-dir", "s", *named]) == 0
    assert asked == [sent]


def refused(*arguments, env=None, status=None):
    """What a command that fails says on standard error. It runs in this process, for speed."""
    said = io.StringIO()
    log, handler = logging.getLogger("plumtree_quic"), logging.StreamHandler(said)
    log.addHandler(handler)
    try:
        with (
            mock.patch.dict(os.environ, env or {}),
            mock.patch("plumtree_quic.cli.node._configure_logging"),
            contextlib.redirect_stderr(said),
        ):
            code = run(arguments)
    finally:
        log.removeHandler(handler)
    assert code == status if status is not None else code != 0
    return said.getvalue()


WRONG = {
    "no certificate": (("--cert", "nowhere.crt"), {}, "nowhere.crt"),
    "another key": (("--key", "b.key"), {}, "b.key"),
    "a value of the environment": ((), {"PLUMTREE_EAGER_FANOUT": "many"}, "PLUMTREE_EAGER_FANOUT"),
    "a variable": ((), {"PLUMTREE_EAGER_FANOT": "3"}, "did you mean PLUMTREE_EAGER_FANOUT"),
    "a flag": (("--lisen", "x"), {}, "--lisen"),
    "a topic": (("--topic", "x" * 256), {}, "error: --topic 'xxx"),
    "listen": (("--listen", "127.0.0.1"), {}, "error: --listen: '127.0.0.1' is not host:port"),
    "PLUMTREE_LISTEN": ((), {"PLUMTREE_LISTEN": "x"}, "error: PLUMTREE_LISTEN: 'x' is not host:"),
    "seed": (("--seed", "x"), {}, "error: --seed: 'x' is not host:port"),
    "PLUMTREE_SEEDS": ((), {"PLUMTREE_SEEDS": "a:1,x"}, "error: PLUMTREE_SEEDS: 'x' is not host:"),
    "advertise": (("--advertise", "a:x"), {}, "error: --advertise: 'a:x' is not host:port"),
    "a seed without a port": (("--seed", "a:0"), {}, "--seed: 'a:0' cannot be dialled"),
    "a seed without a host": (("--seed", ":7946"), {}, "--seed: ':7946' cannot be dialled"),
    "every interface": (("--listen", ":7946"), {}, "--advertise"),
    "no address": ((), {"PLUMTREE_LISTEN": ""}, "takes every interface"),
    "a field": (("--set", "eager_fanuot=3"), {}, "error: --set: unknown field eager_fanuot"),
    "a field's value": (
        ("--set", "sync.sync_interval=x"),
        {},
        "error: --set 'sync.sync_interval=x'",
    ),
}


@pytest.mark.parametrize(("arguments", "env", "says"), WRONG.values(), ids=WRONG)
def test_what_is_wrong_is_named_before_the_node_starts(files, monkeypatch, arguments, env, says):
    monkeypatch.chdir(files)
    env = {"PLUMTREE_LISTEN": "127.0.0.1:0", **env}
    text = refused("node", *identity(files, "a"), *arguments, env=env)
    assert says in text
    assert "listens" not in text


def test_no_certificate_at_all_says_what_to_set(files):
    assert "PLUMTREE_CERT" in refused("node", "--listen", "127.0.0.1:0")


def test_a_node_whose_store_is_damaged_is_not_started_again(files):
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
    assert "move it away" in refused("node", *identity(files, "a"), *options, status=2)


def test_a_port_in_use_is_named(files):
    with started(files, "a") as a:
        text = refused("node", "--listen", address_of(a), *identity(files, "b"))
        assert "in use" in text


def test_a_message_too_large_says_the_limit(files):
    with started(files, "a", "--state-dir", str(files / "s"), "--set", "max_message_size=100") as a:
        address_of(a)
        text = refused("publish", "--state-dir", str(files / "s"), "x" * 101)
        assert "max_message_size" in text


def test_a_seed_that_does_not_resolve_is_told_within_seconds_and_the_node_stays_up(files):
    with started(files, "a", "--seed", "nobody.invalid:7946") as a:
        a.until("none of 1 seeds answered within 6 s: nobody.invalid:7946 (last: ")
        # The reason is known, and no other is suggested.
        a.until("; trying goes on")
        assert "UDP" not in a.text
        assert a.process.poll() is None


def test_fields_that_are_set_are_judged_together(files):
    # Each alone is refused beside the defaults: a probe times out before the next one.
    with started(files, "a", "--set", "probe_timeout=2s", "--set", "probe_interval=3s") as a:
        address_of(a)


def test_verbose_tells_of_our_own_links_and_not_of_the_self_tests_refusals(files):
    with terminal("node", "-v", "--listen", "127.0.0.1:0", *identity(files, "a")) as a:
        address_of(a)
        assert "no certificate was sent" not in a.text
        assert "Negotiated" not in a.text


def test_a_damaged_epoch_file_is_named(files):
    (files / "state").mkdir()
    for content in (b"garbage", b"\xff", b"", b"9" * 30, b"-1"):
        (files / "state" / "epoch").write_bytes(content)
        text = refused(
            "node", "--listen", "127.0.0.1:0", "--state-dir", str(files / "state"),
            *identity(files, "a"),
        )  # fmt: skip
        assert "epoch" in text
        assert "remove it" in text


@contextlib.contextmanager
def inherited(number, action):
    """What is started meanwhile begins with this action for a signal."""
    before = signal.signal(number, action)
    try:
        yield
    finally:
        signal.signal(number, before)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_a_node_that_is_told_to_end_leaves_and_is_not_missed(files, number):
    with started(files, "a") as a:
        # Whoever runs the tests may have started them with `nohup`.
        with (
            inherited(number, signal.SIG_DFL),
            started(files, "b", "--seed", address_of(a)) as b,
        ):
            a.until("node/b is here")
            b.until("node/a is here")
            b.process.stdout.close()  # nobody reads any more, as when a terminal closes
            b.process.send_signal(number)
            assert b.process.wait(WAIT_S) == 0
            b.process.stdin.close()
        a.until("node/b left")


def test_a_node_under_nohup_does_not_leave_when_the_terminal_closes(files):
    with inherited(signal.SIGHUP, signal.SIG_IGN):
        opened = Terminal("node", "--listen", "127.0.0.1:0", *identity(files, "a"))
    address_of(opened)
    opened.process.send_signal(signal.SIGHUP)
    with started(files, "b", "--seed", address_of(opened)) as b:
        b.until("node/a is here")
    opened.until("node/b left")
    assert "leaving" not in opened.text
    assert opened.end() == 0


def test_publish_says_that_it_reads_from_a_terminal(files):
    ours, its = pty.openpty()
    command = [*PROGRAM, "publish", "--state-dir", str(files)]
    process = subprocess.Popen(command, stdin=its, stderr=subprocess.PIPE)
    os.close(its)
    assert b"Ctrl-D" in process.stderr.readline()
    os.write(ours, b"\x04")
    assert b"no node answers" in process.communicate(timeout=WAIT_S)[1]
    os.close(ours)


def test_a_message_from_a_pipe_that_never_ends_is_refused(files):
    with started(files, "a", "--state-dir", str(files / "s")) as a:
        address_of(a)
        with open("/dev/zero", "rb") as endless:
            done = subprocess.run(
                [*PROGRAM, "publish", "--state-dir", str(files / "s")],
                stdin=endless, capture_output=True, text=True, timeout=WAIT_S, check=False,
            )  # fmt: skip
        assert done.returncode == 1
        assert "67,108,864" in done.stderr


def test_a_large_file_is_published_where_the_limit_says_so(files):
    common = ("node", "--listen", "127.0.0.1:0", "--state-dir")
    state = {name: str(files / f"state-{name}") for name in "ab"}
    large = files / "large"
    large.write_bytes(os.urandom(1 << 20))
    env = {"PLUMTREE_MAX_MESSAGE_SIZE": str(1 << 20), "PLUMTREE_STORAGE__ENABLED": "true"}
    with terminal(*common, state["a"], *identity(files, "a"), env=env) as a:
        seed = ("--seed", address_of(a))
        with terminal(*common, state["b"], *seed, *identity(files, "b"), env=env) as b:
            b.until("node/a is here")
            assert publish(state["a"], large).returncode == 0
            reader = ("subscribe", "--state-dir", state["b"], "--since", "all", "--json")
            done = subprocess.run(
                [*PROGRAM, *reader, "--count", "1"],
                capture_output=True, text=True, timeout=WAIT_S, check=True,
            )  # fmt: skip
            payload = json.loads(done.stdout)["payload"]
            assert base64.b64decode(payload) == large.read_bytes()
            with large.open("ab") as file:
                file.write(b"one more")
            refused = publish(state["a"], large)
            assert refused.returncode == 1
            assert "PLUMTREE_MAX_MESSAGE_SIZE" in refused.stderr


def publish(state_dir, path):
    with path.open("rb") as file:
        return subprocess.run(
            [*PROGRAM, "publish", "--state-dir", state_dir],
            stdin=file, capture_output=True, text=True, timeout=WAIT_S, check=False,
        )  # fmt: skip


def test_a_line_longer_than_a_message_is_not_sent_in_part(files):
    env = {"PLUMTREE_MAX_MESSAGE_SIZE": "100000"}
    common = ("node", "--listen", "127.0.0.1:0", "--print", "--stdin")
    with terminal(*common, *identity(files, "a"), env=env) as a:
        seed = ("--seed", address_of(a))
        with terminal(*common, *seed, *identity(files, "b"), env=env) as b:
            b.until("node/a is here")
            a.until("node/b is here")
            a.type("x" * 100_001)
            a.until("not sent")
            a.type("y" * 90_000)
            b.until("y" * 90_000)
            assert "x" * 100 not in b.text


def test_no_node_behind_the_socket(files):
    assert "no node answers" in refused("status", "--state-dir", str(files))


@contextlib.contextmanager
def ended(process):
    """`process`, ended whatever comes, its pipes closed."""
    with process:
        try:
            yield process
        finally:
            process.kill()


def through_a_shell(redirection, *arguments):
    """The command as a shell starts it with that redirection."""
    return ["sh", "-c", f'exec "$@" {redirection}', "sh", *PROGRAM, *arguments]


@pytest.mark.parametrize("flags", [(), ("--stdin",), ("--print",)])
def test_a_node_whose_standard_input_is_closed_runs_like_any_other(files, flags):
    state = ("--state-dir", str(files / "s"))
    process = subprocess.Popen(
        through_a_shell("<&-", "node", "--listen", "127.0.0.1:0", *flags, *state,
                        *identity(files, "a")),
        stderr=subprocess.PIPE, stdout=subprocess.DEVNULL, text=True,
    )  # fmt: skip
    with ended(process):
        assert "listens on" in process.stderr.readline()
        subprocess.run([*PROGRAM, "leave", *state], check=True, timeout=30)
        text = process.communicate(timeout=15)[1]
    assert process.returncode == 0
    assert text.endswith("leaving\n")
    assert "Traceback" not in text


@pytest.mark.parametrize("redirection", [">&-", "2>&-", "<&- >&- 2>&-"])
def test_a_command_without_standard_streams_raises_nothing(files, redirection):
    done = subprocess.run(
        through_a_shell(redirection, "status", "--state-dir", str(files)),
        capture_output=True, text=True, timeout=30, check=False,
    )  # fmt: skip
    assert done.returncode == 1
    assert "Traceback" not in done.stderr


def test_a_standard_input_that_cannot_be_read_is_told_and_the_node_stays_up(files):
    unreadable = os.open(os.devnull, os.O_WRONLY)
    process = subprocess.Popen(
        [*PROGRAM, "node", "--listen", "127.0.0.1:0", "--stdin", *identity(files, "a")],
        stdin=unreadable, stderr=subprocess.PIPE, text=True,
    )  # fmt: skip
    os.close(unreadable)
    with ended(process):
        told = "standard input cannot be read: Bad file descriptor"
        assert any(told in line for line in process.stderr)
        assert process.poll() is None
        process.send_signal(signal.SIGTERM)
        text = process.communicate(timeout=15)[1]
    assert text.endswith("leaving\n")
    assert "Traceback" not in text


@pytest.mark.linux
def test_a_standard_output_that_is_full_is_told_and_ends_the_node(files):
    state = ("--state-dir", str(files / "s"))
    with open("/dev/full", "w") as full:
        process = subprocess.Popen(
            [*PROGRAM, "node", "--listen", "127.0.0.1:0", "--print", *state,
             *identity(files, "a")],
            stdin=subprocess.DEVNULL, stdout=full, stderr=subprocess.PIPE, text=True,
        )  # fmt: skip
    with ended(process):
        address = process.stderr.readline().split()[-1]
        with started(files, "b", "--stdin", "--seed", address) as b:
            b.until("node/a is here")
            b.type("one")
            text = process.communicate(timeout=15)[1]
    assert "ERROR stdout.failed: standard output cannot be written: No space left on device" in text
    assert "Traceback" not in text


def test_a_node_whose_standard_output_is_closed_leaves(files):
    with started(files, "a", "--print", "--state-dir", str(files / "s")) as a:
        seed = address_of(a)
        with started(files, "b", "--stdin", "--seed", seed) as b:
            a.until("node/b is here")
            b.until("node/a is here")
            reader = subprocess.Popen(
                [*PROGRAM, "node", "--listen", "127.0.0.1:0", "--print", "--seed", seed,
                 *identity(files, "c")],
                stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL,
            )  # fmt: skip
            try:
                b.until("node/c is here")
                reader.stdout.close()
                b.type("nobody reads this")
                assert reader.wait(WAIT_S) == 0
            finally:
                if reader.poll() is None:
                    reader.kill()
                    reader.wait()


def test_a_letter_that_standard_output_cannot_encode_is_printed_escaped(files):
    common = ("node", "--listen", "127.0.0.1:0")
    with terminal(
        *common, "--print", *identity(files, "a"), env={"PYTHONIOENCODING": "latin-1"}
    ) as a:
        seed = address_of(a)
        with terminal(*common, "--stdin", "--seed", seed, *identity(files, "b")) as b:
            a.until("node/b is here")
            b.until("node/a is here")
            b.type("two \u20ac")
            b.type("three")
            a.until("b: three")
    assert "b: two \\u20ac" in a.text


def test_since_is_a_time_that_long_ago_or_all_there_is(monkeypatch, capsys):
    asked, last = [], {"id": "a/1/1", "payload": "b25l"}

    def stream(_path, _topic, _order, since, _own):
        asked.append(since)
        return iter([last])

    monkeypatch.setattr(control, "stream", stream)
    for ago in ("10m", "all"):
        assert run(["subscribe", "--state-dir", "s", "--since", ago, "--count", "1"]) == 0
    assert 0 < time.time() - 600 - asked[0] < 60
    assert asked[1] == 0.0
    assert run(["subscribe", "--state-dir", "s", "--since", "soon"]) != 0
    assert "'soon' is not a duration" in capsys.readouterr().err
