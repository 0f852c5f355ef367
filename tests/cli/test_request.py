"""`plumtree-quic request`."""

import asyncio
import contextlib

import pytest

from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.cli import names
from plumtree_quic.cli.main import run
from plumtree_quic.errors import ConfigError
from tests.rigs.nodes import cluster
from tests.rigs.waiting import until


@pytest.fixture
async def ask(pki, tmp_path):
    """Runs the command beside node a. Nodes a and b have handlers."""

    def fail(_request):
        raise ValueError("no such item")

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


async def test_the_reply_is_printed_as_it_came(ask, capfdbinary):
    assert await ask("coffee", "--handler=price") == 0
    assert capfdbinary.readouterr().out == b"COFFEE\n\x00"
    assert await ask("x", "--handler=header", "--header=a=1", "--to=spiffe://test/node/b") == 0
    assert capfdbinary.readouterr().out == b"1"
    assert await ask("x", "--handler=header", "--header=a=2", "--to=b") == 0
    assert capfdbinary.readouterr().out == b"2"


async def test_a_reply_cannot_command_a_terminal(ask, capfd, monkeypatch):
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert await ask("\x1b[31m", "--handler=price") == 0
    assert capfd.readouterr().out == "\\x1b[31M\n\\x00\n"


async def test_all_members_are_asked_and_the_silent_ones_are_named(ask, capfd):
    assert await ask("x", "--handler=both", "--all") == 0
    said = capfd.readouterr()
    assert said.out == "spiffe://test/node/a here\n"
    assert "spiffe://test/node/b: ValueError: no such item" in said.err


async def test_members_show_who_has_which_handlers_and_can_be_chosen_by_a_short_name(
    ask, tmp_path, capfd
):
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


@pytest.mark.parametrize(("options", "status", "said"), [
    (["--handler=nobody"], 1, "no living member has a handler 'nobody'"),
    (["--handler=nobody", "--all"], 1, "no living member has a handler 'nobody'"),
    (["--handler=fail"], 1, "ValueError: no such item"),
    (["--handler=fail", "--all"], 1, "none of 1 members has answered"),
    (["--handler=price", "--to=spiffe://test/node/a"], 1, "does not exist"),
    (["--handler=both", "--to=spiffe://test/node/a", "--all"], 2, "give one of them"),
    (["--handler=price", "--to=a"], 1, "does not exist"),
    (["--handler=price", "--to=c"], 2, "no member is called 'c'"),
    (["--handler=both", "--timeout=2h"], 2, "not in the range"),
    (["--handler=both", "--timeout=0"], 2, "not in the range"),
    (["--handler=no name"], 2, "a name has 1 to 63 of"),
])  # fmt: skip
async def test_without_an_answer_the_exit_status_says_so(ask, capfd, options, status, said):
    assert await ask("x", *options) == status
    assert said in capfd.readouterr().err


@pytest.mark.parametrize(("name", "found"), [
    ("shop", "spiffe://test/node/shop#7946"),  # its only worker
    ("7946", "spiffe://test/node/shop#7946"),
    ("bill", None),  # one of two workers
    ("bill#1", "spiffe://test/node/bill#1"),
    ("hop", None),
])  # fmt: skip
def test_a_worker_is_found_by_the_name_of_its_service_if_it_is_the_only_one(
    monkeypatch, tmp_path, name, found
):
    ids = [f"spiffe://test/node/{each}" for each in ("shop#7946", "bill#1", "bill#2")]
    monkeypatch.setattr(
        names, "send_request", lambda *_: {"members": [{"node_id": each} for each in ids]}
    )
    with contextlib.nullcontext() if found else pytest.raises(ConfigError):
        assert names.find_member(tmp_path, name) == found
