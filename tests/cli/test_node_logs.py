"""The log of `plumtree-quic node`: its format, and the absence of secrets."""

import asyncio
import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import time

import pytest
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from plumtree_quic import Node, PlumtreeConfig, QuicConfig
from tests.rigs.pki import Pki, key_pem
from tests.rigs.terminals import PROGRAM, identity, patched_program, silent_address
from tests.rigs.waiting import WAIT_S

pytestmark = pytest.mark.slow

PASSWORD = "open-sesame-4711"
PAYLOAD = "marked-payload-0815"
JSON = ("--log-format", "json")


class NodeProcess:
    """A node process that logs to a file."""

    def __init__(self, files, name, *arguments, env=None, program=PROGRAM):
        self.log = files / f"{name}.{time.monotonic_ns()}.log"
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                [*program, "node", "--listen", "127.0.0.1:0", "-v",
                 *identity(files, name), *arguments],
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log,
                env={**os.environ, **(env or {})}, text=True,
            )  # fmt: skip

    def until(self, expected):
        deadline = time.monotonic() + WAIT_S
        while expected not in self.log.read_text():
            assert time.monotonic() < deadline, self.log.read_text()
            time.sleep(0.02)
        return self.log.read_text()

    def end(self):
        if self.process.stdin.closed:
            return ""
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGTERM)
        out, _ = self.process.communicate(timeout=WAIT_S)
        return out


@contextlib.contextmanager
def running(*arguments, **options):
    started = NodeProcess(*arguments, **options)
    try:
        yield started
    finally:
        started.end()


@pytest.fixture
def files(tmp_path):
    trusted, foreign = Pki("test"), Pki("test")
    (tmp_path / "ca.crt").write_bytes(trusted.ca_pem)
    (tmp_path / "both.crt").write_bytes(foreign.ca_pem + trusted.ca_pem)
    for pki, names in ((trusted, "ab"), (foreign, "x")):
        for name in names:
            pki.node(name).write(tmp_path, name)
    key = load_pem_private_key((tmp_path / "a.key").read_bytes(), None)
    (tmp_path / "a.key").write_bytes(key_pem(key, PASSWORD.encode()))
    return tmp_path


def address_of(node):
    for line in node.until("listens on").splitlines():
        if "listens on" in line:
            return line.split("listens on ", 1)[1].strip('"} ').split('"')[0]
    raise AssertionError


def test_logs_contain_no_payload_key_or_password(files):
    secret = {"PLUMTREE_KEY_PASSWORD": PASSWORD}
    arguments = ("--log-format", "json", "--stdin", "--set", "max_message_size=4096")
    with running(files, "a", *arguments, env=secret) as a:
        seed = address_of(a)
        with running(files, "b", "--print", "--seed", seed) as b:
            a.until("spiffe://test/node/b joined")
            # Its certificate comes from a CA that only it trusts.
            both = str(files / "both.crt")
            with running(files, "x", "--seed", seed, "--ca", both) as untrusted:
                a.until("handshake.rejected")
                untrusted.until("dial failed")
            # The second line is too long, so the node logs why it was rejected.
            a.process.stdin.write(f"{PAYLOAD}\n{PAYLOAD * 1_000}\n")
            a.process.stdin.flush()
            a.until("not sent")
            assert PAYLOAD in b.process.stdout.readline()
            b.end()
        a.until("spiffe://test/node/b left")
        with running(files, "a", env={"PLUMTREE_KEY_PASSWORD": PASSWORD + "x"}) as wrong:
            wrong.until("ERROR node.failed: ")
    logs = "".join(log.read_text() for log in files.glob("*.log"))
    key = (files / "b.key").read_text().splitlines()[1]
    for secret in (PASSWORD, PAYLOAD, key):
        assert secret not in logs
    events = [json.loads(line) for line in a.log.read_text().splitlines()]
    assert {"node.started", "link.up", "member.joined", "handshake.rejected", "member.left"} <= {
        each["event"] for each in events
    }
    (joined,) = [each for each in events if each["event"] == "member.joined"]
    assert joined["peer"] == "spiffe://test/node/b"


def test_join_failure_is_a_warning_with_its_own_event(files):
    def failure_line(node):
        lines = node.until("could not join").splitlines()
        return next(line for line in lines if "could not join" in line)

    program = patched_program(
        "from plumtree_quic.cli import node; node._JOIN_TIMEOUTS_S = (0.2, 60)"
    )
    with (
        silent_address() as seed,
        running(files, "b", "--seed", seed, program=program) as text,
        running(files, "b", "--seed", seed, *JSON, program=program) as lines,
    ):
        expected = f"could not join through {seed} within 0.2 s (1 seeds tried): "
        assert f" WARNING join.failed: {expected}" in failure_line(text)
        record = json.loads(failure_line(lines))
    assert (record["level"], record["event"]) == ("WARNING", "join.failed")
    assert record["message"].startswith(expected)


LOG_LINE = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z [A-Z]+ [\w.]+: .+")
# Application code next to the node that issues a warning and fails in a thread and in a task.
FAULTY_SERVICE = """
import asyncio, gc, sys, threading, warnings
from plumtree_quic.__main__ import main
from plumtree_quic.cli import node

async def fail():
    raise ValueError("of a task")

def stop():
    raise ValueError("of a thread")

async def stop_when_closed(running, stop_, real=node._stop_when_closed):
    warnings.warn("a warning", DeprecationWarning)
    threading.Thread(target=stop).start()
    asyncio.create_task(fail())
    await asyncio.sleep(0)
    gc.collect()
    await real(running, stop_)

node._stop_when_closed = stop_when_closed
warnings.simplefilter("always")
sys.exit(main())
"""


def faulty_service_log(files, name, *arguments):
    """Run FAULTY_SERVICE, and return the lines of its log."""
    log = files / f"{name}.trouble"
    command = [sys.executable, "-c", FAULTY_SERVICE, "node", "--listen", "127.0.0.1:0"]
    with log.open("w") as errors:
        process = subprocess.Popen(
            [*command, *identity(files, name), *arguments],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=errors,
        )
    try:
        deadline = time.monotonic() + WAIT_S
        while not all(
            each in log.read_text() for each in ("of a task", "of a thread", "a warning")
        ):
            assert time.monotonic() < deadline, log.read_text()
            time.sleep(0.02)
    finally:
        process.terminate()
        process.wait(WAIT_S)
    return log.read_text().splitlines()


def test_warnings_and_uncaught_errors_use_the_log_format(files):
    first, *text = faulty_service_log(files, "b")
    assert first.startswith("spiffe://test/node/b listens on ")
    # Traceback lines are indented.
    assert [line for line in text if not line.startswith("  ") and not LOG_LINE.match(line)] == []
    records = [json.loads(line) for line in faulty_service_log(files, "b", *JSON)]
    words = {tuple(line.split(" ")[1:3]) for line in text if LOG_LINE.match(line)}
    assert {(each["level"], f"{each['event']}:") for each in records[1:]} == words
    assert ("CRITICAL", "uncaught:") in words
    assert ("WARNING", "py.warnings:") in words
    assert ("ERROR", "asyncio:") in words


@pytest.mark.parametrize(
    ("arguments", "status"),
    [
        (("--set", "eager_fanuot=3"), 2),
        (("--http", "9464"), 2),
        (("--cert", "none.crt"), 1),
    ],
)
def test_startup_failure_is_logged_as_json(files, arguments, status):
    with running(files, "b", *JSON, *arguments) as failed:
        assert failed.process.wait(WAIT_S) == status
        (line,) = failed.log.read_text().splitlines()
    assert json.loads(line)["event"] == "node.failed"


def test_spans_go_to_the_configured_exporter(files):
    async def publish(seed):
        quic = QuicConfig(files / "b.crt", files / "b.key", files / "ca.crt")
        async with Node(quic, PlumtreeConfig.lan(), listen="127.0.0.1:0") as b:
            await b.join([seed])
            receipt = await b.broadcast(b"x", trace=f"00-{0xABC:032x}-{0xDEF:016x}-01")
            await receipt.covered(1)

    environment = {"PLUMTREE_KEY_PASSWORD": PASSWORD, "OTEL_SERVICE_NAME": "orders"}
    with running(files, "a", "--tracing", "console", env=environment) as a:
        asyncio.run(publish(address_of(a)))
        spans = a.end()
    assert f"{0xABC:032x}" in spans
    assert '"service.name": "orders"' in spans


def test_missing_exporter_is_reported_at_startup(files):
    with running(files, "b", "--tracing", "nobody-has-this") as failed:
        failed.until("error: --tracing: no exporter named 'nobody-has-this' is installed")
        assert failed.process.wait(WAIT_S) == 2
