"""`plumtree-quic request`."""

import asyncio
import contextlib

import pytest

from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.cli import names
from plumtree_quic.cli.main import run
from plumtree_quic.errors import ConfigError, PublicError
from tests.rigs.nodes import cluster
from tests.rigs.waiting import until


@pytest.fixture
async def request_command(pki, tmp_path):
    """Run the command against node a. Both a and b have handlers."""

    def fail(_request):
        raise PublicError("no such item")

    async with contextlib.AsyncExitStack() as stack:
        a, b = await stack.enter_async_context(cluster(pki, "ab"))
        b.handler("price", lambda request: request.payload.upper() + b"\n\x00")
        b.handler("header", lambda request: request.headers["a"].encode())
        a.handler("both", lambda _: b"here")
        b.handler("both", fail)
        a.handler("fail", fail)
        await until(lambda: len([each for each in a.members() if "both" in each.handlers]) == 2)
        server = ControlServer(a, tmp_path)
        await server.start()
        stack.push_async_callback(server.close)

        async def run_it(*options):
            command = ("request", "--state-dir", str(tmp_path), *options)
            return await asyncio.to_thread(run, command)

        yield run_it


async def test_reply_is_printed_verbatim(request_command, capfdbinary):
    assert await request_command("coffee", "--handler=price") == 0
    assert capfdbinary.readouterr().out == b"COFFEE\n\x00"
    assert (
        await request_command("x", "--handler=header", "--header=a=1", "--to=spiffe://test/node/b")
        == 0
    )
    assert capfdbinary.readouterr().out == b"1"
    assert await request_command("x", "--handler=header", "--header=a=2", "--to=b") == 0
    assert capfdbinary.readouterr().out == b"2"


async def test_reply_is_escaped_on_a_terminal(request_command, capfd, monkeypatch):
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert await request_command("\x1b[31m", "--handler=price") == 0
    assert capfd.readouterr().out == "\\x1b[31M\n\\x00\n"


async def test_all_calls_every_member_and_reports_failures(request_command, capfd):
    assert await request_command("x", "--handler=both", "--all") == 0
    output = capfd.readouterr()
    assert output.out == "spiffe://test/node/a here\n"
    assert "spiffe://test/node/b: PublicError: no such item" in output.err


async def test_members_lists_handlers_and_filters_by_short_name(request_command, tmp_path, capfd):
    async def members(*options):
        command = ("members", "--state-dir", str(tmp_path), *options)
        assert await asyncio.to_thread(run, command) == 0
        return capfd.readouterr().out.splitlines()

    head, a, b = await members()
    assert "handlers" in head
    assert "both, fail" in a
    assert "price, header, both" in b
    for name in ("b", "node/b", "spiffe://test/node/b"):
        (found,) = (await members("--identity", name))[1:]
        assert found.split()[1:] == b.split()[1:]


@pytest.mark.slow
@pytest.mark.parametrize(("options", "status", "output"), [
    (["--handler=nobody"], 1, "no live member has a handler 'nobody'"),
    (["--handler=nobody", "--all"], 1, "no live member has a handler 'nobody'"),
    (["--handler=fail"], 1, "PublicError: no such item"),
    (["--handler=fail", "--all"], 1, "none of the 1 members replied"),
    (["--handler=price", "--to=spiffe://test/node/a"], 1, "does not exist"),
    (["--handler=both", "--to=spiffe://test/node/a", "--all"], 2, "mutually exclusive"),
    (["--handler=price", "--to=a"], 1, "does not exist"),
    (["--handler=price", "--to=c"], 2, "no member is named 'c'"),
    (["--handler=both", "--timeout=2h"], 2, "not in the range"),
    (["--handler=both", "--timeout=0"], 2, "not in the range"),
    (["--handler=no name"], 2, "must have 1 to 63 characters from"),
])  # fmt: skip
async def test_failed_request_sets_the_exit_code(request_command, capfd, options, status, output):
    assert await request_command("x", *options) == status
    assert output in capfd.readouterr().err


@pytest.mark.parametrize(("name", "found"), [
    ("shop", "spiffe://test/node/shop#7946"),  # its only worker
    ("7946", "spiffe://test/node/shop#7946"),
    ("bill", None),  # one of two workers
    ("bill#1", "spiffe://test/node/bill#1"),
    ("hop", None),
])  # fmt: skip
def test_service_name_resolves_only_if_it_has_one_worker(monkeypatch, tmp_path, name, found):
    ids = [f"spiffe://test/node/{each}" for each in ("shop#7946", "bill#1", "bill#2")]
    monkeypatch.setattr(
        names, "send_request", lambda *_: {"members": [{"node_id": each} for each in ids]}
    )
    with contextlib.nullcontext() if found else pytest.raises(ConfigError):
        assert names.find_member(tmp_path, name) == found
