"""`Node.run` and `Node.lifespan` start the admin endpoints and run the application."""

import asyncio
import contextlib
import signal
import socket
import subprocess
import sys
import textwrap

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

from plumtree_quic import ConfigError, LocalProtocolError, Node, SqliteStore
from plumtree_quic.admin import control_client
from plumtree_quic.admin.server import AdminServer
from plumtree_quic.config import Settings
from tests.rigs.http import http_request
from tests.rigs.lifecycle import events
from tests.rigs.nodes import node
from tests.rigs.relay import free_port
from tests.rigs.waiting import SPARE_HOST, WAIT_S, until


@pytest.fixture
def environ(files):
    own = {"CERT": "a.crt", "KEY": "a.key", "CA": "ca.crt", "STATE_DIR": "state"}
    variables = {name: str(files / file) for name, file in own.items()}
    variables |= {"LISTEN": "127.0.0.1:0", "HTTP_PROBES": f"{SPARE_HOST}:{free_port(SPARE_HOST)}"}
    return {f"PLUMTREE_{name}": value for name, value in variables.items()}


def control(environ):
    return control_client.socket_path(environ["PLUMTREE_STATE_DIR"])


async def status(environ):
    return await asyncio.to_thread(control_client.send_request, control(environ), {"op": "status"})


async def probe(environ):
    return (await http_request(environ["PLUMTREE_HTTP_PROBES"], "/healthz")).status


# --- run ----------------------------------------------------------------------------------------

PROGRAM = """
import asyncio, sys
from plumtree_quic import Node

node = Node.from_env()

@node.subscriber(own=True)
def echo(message):
    print("received", message.payload.decode(), flush=True)

async def main():
{body}

{before}
node.run({main})
print("returned")
"""
FOREVER = """
try:
    print("running", flush=True)
    await asyncio.Event().wait()
finally:
    await asyncio.sleep(0.1)
    await node.broadcast(b"goodbye")
"""
OWN_SERVER = """
from plumtree_quic.admin.server import AdminServer
from plumtree_quic.config import Settings

async with AdminServer(node, Settings.read()) as admin:
    await admin.start()
    print("running", flush=True)
    await asyncio.Event().wait()
"""


@contextlib.contextmanager
def program(environ, body, main="main", before=""):
    text = PROGRAM.format(body=textwrap.indent(body, "    "), main=main, before=before)
    with subprocess.Popen(
        [sys.executable, "-W", "error", "-c", text],
        env=environ, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
    ) as process:  # fmt: skip
        try:
            yield process
        finally:
            process.kill()


def outcome(process):
    return (*process.communicate(timeout=WAIT_S), process.returncode)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["signal", "command"])
async def test_run_serves_admin_endpoints_and_lets_main_clean_up(environ, how):
    with program(environ, FOREVER) as process:
        assert process.stdout.readline() == "running\n"
        assert await probe(environ) == 200
        if how == "signal":
            process.send_signal(signal.SIGTERM)
        else:
            assert control_client.leave(control(environ))
        assert outcome(process) == ("received goodbye\nreturned\n", "", 0)
    assert not control(environ).exists()


@pytest.mark.slow
def test_leave_command_stops_run_through_a_custom_admin_server(environ):
    with program(environ, OWN_SERVER) as process:
        assert process.stdout.readline() == "running\n"
        assert control_client.leave(control(environ))
        assert outcome(process) == ("returned\n", "", 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("last_line", "printed", "code"),
    [
        ("return", "returned\n", 0),
        ("sys.exit(7)", "", 7),
        ("await node.shutdown(); await asyncio.sleep(0.1); print('on')", "on\nreturned\n", 0),
    ],
)
def test_node_stops_gracefully_when_main_ends(environ, last_line, printed, code):
    with program(environ, f"await node.broadcast(b'once')\n{last_line}", "main()") as process:
        assert outcome(process) == (f"received once\n{printed}", "", code)


@pytest.mark.slow
def test_main_can_clean_up_when_a_subscriber_stops_the_node(environ):
    before = "node.subscriber('stop', lambda _: node.leave(), own=True)"
    with program(
        environ, f"await node.broadcast(b'stop', 'stop'){FOREVER}", before=before
    ) as process:
        printed, *rest = outcome(process)
    assert (printed.splitlines()[-2:], rest) == (["received goodbye", "returned"], ["", 0])


@pytest.mark.slow
def test_signal_during_startup_stops_run(environ):
    before = textwrap.dedent("""
        import os, signal
        start = node.start
        async def interrupted():
            os.kill(os.getpid(), signal.SIGTERM)
            await start()
        node.start = interrupted
    """)
    with program(environ, "await asyncio.Event().wait()", "main()", before) as process:
        assert outcome(process) == ("returned\n", "", 0)


@pytest.mark.slow
def test_run_returns_if_the_node_closes_while_its_servers_start(environ):
    before = textwrap.dedent("""
        from plumtree_quic.admin.server import AdminServer
        start = AdminServer.start
        async def start_and_close(server):
            await start(server)
            await node.shutdown()
        AdminServer.start = start_and_close
    """)
    with program(environ, "await asyncio.Event().wait()", "main()", before) as process:
        assert outcome(process) == ("returned\n", "", 0)


@pytest.mark.slow
def test_run_handles_a_blocked_and_pending_sigterm(environ):
    before = textwrap.dedent("""
        import os, signal
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        os.kill(os.getpid(), signal.SIGTERM)
    """)
    with program(environ, "pass", "", before) as process:
        assert outcome(process) == ("returned\n", "", 0)


@pytest.mark.slow
def test_missing_admin_extra_disables_only_http(environ):
    before = "sys.modules['aiohttp'] = None"
    with program(environ, FOREVER, before=before) as process:
        assert process.stdout.readline() == "running\n"
        assert control_client.leave(control(environ))
        _, logged, code = outcome(process)
    assert "cannot serve http_probes" in logged
    assert "install the admin extra with: " in logged
    assert code == 0


@pytest.mark.parametrize("main", [5, lambda _argument: None])
def test_run_rejects_a_main_that_it_cannot_call(pki, main):
    with pytest.raises(ConfigError, match="main"):
        node(pki).run(main)


# --- lifespan -----------------------------------------------------------------------------------


async def test_port_in_use_is_logged_and_other_endpoints_still_start(environ, caplog):
    host, port = environ["PLUMTREE_HTTP_PROBES"].split(":")
    shop = Node.from_env(environ)
    with socket.create_server((host, int(port))):
        async with shop.lifespan(None):
            assert (await status(environ))["node_id"] == shop.id
    assert "in use" in events(caplog, "admin.unavailable")[0]


async def test_control_socket_of_another_node_is_left_alone(environ, files, caplog):
    other = environ | {"PLUMTREE_CERT": str(files / "b.crt"), "PLUMTREE_KEY": str(files / "b.key")}
    first = Node.from_env(environ)
    async with first.lifespan(None):
        async with Node.from_env(other).lifespan(None):
            pass
        assert (await status(environ))["node_id"] == first.id
    assert "another node is using" in events(caplog, "admin.unavailable")[1]


@pytest.mark.parametrize("made", ["before", "after"])
async def test_custom_admin_server_replaces_the_automatic_one(environ, made, caplog):
    settings = Settings.read(environ)
    shop = Node.from_settings(settings)
    admin = AdminServer(shop, settings) if made == "before" else None
    async with shop.lifespan(None), admin or AdminServer(shop, settings) as admin:
        assert control(environ).exists() == (made == "after")
        await admin.start()
        assert await probe(environ) == 200
        await asyncio.to_thread(control_client.send_request, control(environ), {"op": "leave"})
        await asyncio.sleep(0.1)
        # The application decides what to do.
        assert admin.leave_asked.is_set()
        assert shop.readiness() == ()
    assert not events(caplog, "admin.unavailable")


async def test_async_with_starts_no_admin_endpoints(environ):
    async with Node.from_env(environ):
        assert not control(environ).exists()


async def test_leave_command_stops_the_node_of_a_web_application(environ):
    shop = Node.from_env(environ)
    async with shop.lifespan(None):
        assert await asyncio.to_thread(control_client.leave, control(environ))
        assert await probe(environ) == 503


@pytest.mark.parametrize("store", ["settings", "argument"])
def test_web_test_client_can_rerun_the_lifespan(environ, pki, tmp_path, store):
    if store == "settings":
        shop = Node.from_env(environ | {"PLUMTREE_STORAGE__ENABLED": "true"})
    else:
        shop = node(pki, store=SqliteStore(tmp_path / "store.db"), instance="auto")
    app, received = FastAPI(lifespan=shop.lifespan), []
    shop.blocking.describe(role="shop")

    @shop.handler("price")
    def price(_request):
        return b"4.20"

    @shop.subscriber("orders", own=True, ack="manual", name="jobs")
    async def handle_order(message):
        received.append(message.payload)
        await message.ack()

    @app.post("/orders/{item}")
    async def order(item: str):
        shop.handler("late", price)
        await shop.broadcast(item.encode(), "orders")
        # A subscriber that is still reading the store at shutdown resumes after the next start.
        await until(lambda: item.encode() in received)
        reply = await shop.request_any(b"", handler="price", own=True)
        return [reply.decode(), shop.members()[0].data]

    for item in ("tea", "coffee", "milk"):
        with TestClient(app) as web:
            assert web.post(f"/orders/{item}").json() == ["4.20", {"role": "shop"}]
            assert control(environ).exists() == (store == "settings")
    assert received == [b"tea", b"coffee", b"milk"]


def test_functions_can_be_registered_before_each_lifespan(pki):
    shop, received = node(pki), []

    async def lifespan(number):
        shop.handler("number", lambda _: number)
        shop.subscriber("orders", lambda _: received.append(number), own=True)
        async with shop.lifespan(None):
            await shop.broadcast(b"", "orders")
            assert await shop.request(shop.id, b"", handler="number") == number

    for number in (b"1", b"2", b"3"):
        asyncio.run(lifespan(number))
    assert received == [b"1", b"2", b"3"]


async def test_lifespan_cannot_run_twice_concurrently(environ):
    shop = Node.from_env(environ)
    async with shop.lifespan(None):
        with pytest.raises(LocalProtocolError, match="running"):
            async with shop.lifespan(None):
                pass
        assert (await status(environ))["node_id"] == shop.id
