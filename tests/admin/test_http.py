"""The HTTP endpoint of a running node: what it serves, to whom, and what it costs the node."""

import asyncio
import socket
import subprocess
import sys

import pytest

from plumtree_quic import ConfigError, LinkError, PlumtreeConfig
from plumtree_quic.admin import http
from plumtree_quic.admin.http import PROBES, HttpServer
from tests.rigs import nodes
from tests.rigs.http import ask, parse, send
from tests.rigs.nodes import joined
from tests.rigs.pki import utc
from tests.rigs.waiting import WAIT_S, until

EVERYTHING = ("/", "/page.css", "/page.js", "/icon.svg", "/view", "/status", *PROBES)


@pytest.fixture
async def node(pki):
    async with nodes.node(pki, "a") as node:
        yield node


@pytest.fixture
async def serve():
    servers = []

    async def start(node, listen="127.0.0.1:0", **options):
        servers.append(HttpServer(node, listen, **options))
        await servers[-1].start()
        return servers[-1].address

    yield start
    for server in servers:
        await server.close()


# --- what is served -----------------------------------------------------------------------------


async def test_a_first_node_alone_is_healthy_and_ready(node, serve):
    at = await serve(node)
    health, readiness = await ask(at, "/healthz"), await ask(at, "/readyz")
    assert (health.status, health.json()) == (200, {"status": "healthy", "reasons": []})
    assert (readiness.status, readiness.json()) == (200, {"ready": True, "reasons": []})


async def test_every_path_answers_with_its_kind_and_is_not_to_be_kept_or_framed(node, serve):
    at = await serve(node)
    for path in EVERYTHING:
        answer = await ask(at, path)
        assert answer.status == 200, path
        assert answer.headers["Cache-Control"] == "no-store"
        assert answer.headers["X-Content-Type-Options"] == "nosniff"
        assert answer.headers["X-Frame-Options"] == "DENY"
        policy = answer.headers["Content-Security-Policy"]
        assert "default-src 'none'" in policy
        assert "unsafe" not in policy
        assert "http" not in policy, "no other site is a source"
    assert (await ask(at, "/status")).json()["node_id"] == node.id
    assert (await ask(at, "/view")).json()["id"] == node.id


async def test_metrics_come_in_the_format_that_the_scraper_wants(node, serve):
    at = await serve(node)
    plain = await ask(at, "/metrics")
    assert plain.headers["Content-Type"].startswith("text/plain")
    assert b"plumtree_health_status" in plain.body
    openmetrics = await ask(at, "/metrics", accept="application/openmetrics-text;version=1.0.0,*/*")
    assert openmetrics.headers["Content-Type"].startswith("application/openmetrics-text")
    assert openmetrics.body.endswith(b"# EOF\n")


async def test_head_gives_the_headers_alone_and_nothing_can_be_changed(node, serve):
    at = await serve(node)
    head = await ask(at, "/healthz", "HEAD")
    assert (head.status, head.body) == (200, b"")
    for method in ("POST", "PUT", "DELETE", "OPTIONS", "PATCH"):
        answer = await ask(at, "/healthz", method)
        assert (answer.status, answer.headers["Allow"]) == (405, "GET, HEAD")


async def test_what_is_not_there_is_answered_with_what_is(node, serve):
    answer = await ask(await serve(node), "/../../etc/passwd")
    assert answer.status == 404
    assert b"/healthz" in answer.body


async def test_an_address_for_probes_serves_health_and_metrics_alone(node, serve):
    at = await serve(node, probes_only=True)
    answers = {path: (await ask(at, path)).status for path in EVERYTHING}
    assert {path for path, status in answers.items() if status == 200} == set(PROBES)
    assert set(answers.values()) == {200, 404}


# --- health and readiness -----------------------------------------------------------------------


async def test_a_draining_node_is_not_ready_and_still_no_reason_to_restart_it(node, serve):
    at = await serve(node)
    await node.drain()
    answer = await ask(at, "/readyz")
    assert (answer.status, answer.json()["reasons"]) == (503, ["the node is draining"])
    health = await ask(at, "/healthz")
    assert (health.status, health.json()["status"]) == (200, "degraded")


async def test_a_node_that_ended_is_unhealthy_and_says_so_everywhere(pki, serve):
    async with nodes.node(pki, "a") as node:
        at = await serve(node)
    health = await ask(at, "/healthz")
    assert (health.status, health.json()["status"]) == (503, "unhealthy")
    assert (await ask(at, "/readyz")).status == 503
    status = await ask(at, "/status")
    assert (status.status, status.body) == (503, b"the node was shut down\n")
    assert b"plumtree_health_status 2" in (await ask(at, "/metrics")).body


async def test_a_joiner_is_ready_when_a_seed_has_answered_or_none_did_in_time(pki, node, serve):
    async with nodes.node(pki, "b") as joiner:
        at = await serve(joiner)
        # Port 9 (discard) has nobody who speaks QUIC.
        vain = asyncio.create_task(joiner.join(["127.0.0.1:9"], timeout=WAIT_S))
        await until(joiner.readiness)
        answer = await ask(at, "/readyz")
        assert answer.status == 503
        assert "no seed has answered" in answer.json()["reasons"][0]
        await joiner.join([node.address])
        assert (await ask(at, "/readyz")).status == 200
        vain.cancel()


async def test_a_node_whose_certificate_ended_is_not_ready(pki, serve):
    cert = pki.node("short", not_after=utc(seconds=3))
    async with nodes.node(pki, cert=cert) as node:
        at = await serve(node)
        await until(node.readiness)
        answer = await ask(at, "/readyz")
        assert answer.status == 503
        assert "our certificate ended" in answer.json()["reasons"][0]


# --- who may ask --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "hosts",
    [
        ["evil.example"],
        ["evil.example:80"],
        ["localhost.evil.example"],
        ["127.0.0.1.evil.example"],
        ["10.1.2.3"],
        ["[::2]:80"],
        [""],
        ["["],
    ],
)
async def test_a_page_that_had_its_name_resolved_to_us_reads_nothing(node, serve, hosts):
    at = await serve(node)
    for path in ("/", "/view", "/healthz", "/nothing"):
        answer = await ask(at, path, hosts=hosts)
        assert answer.status == 421, path
        assert b"--http-names" in answer.body


@pytest.mark.parametrize("hosts", [[], ["localhost", "evil.example"]])
async def test_no_host_or_two_of_them_read_nothing(node, serve, hosts):
    assert (await ask(await serve(node), "/view", hosts=hosts)).status in (400, 421)


@pytest.mark.parametrize(
    "host", ["localhost", "LOCALHOST.:8080", "127.0.0.1:1", "[::1]:80", "[0:0::1]", "node.example"]
)
async def test_our_own_names_are_answered(node, serve, host):
    at = await serve(node, names=["other", " Node.Example"])
    assert (await ask(at, "/view", hosts=[host])).status == 200


@pytest.mark.linux
async def test_the_advertised_host_and_the_address_that_was_reached_are_answered(pki, serve):
    async with nodes.node(pki, "a", advertise="pod-0.cluster.example") as node:
        # Every address of this machine: 127.0.0.2 is one, and nobody has named it.
        at = await serve(node, "0.0.0.0:0", probes_only=True)
        port = at.rpartition(":")[2]
        for host in ("pod-0.cluster.example", "127.0.0.2"):
            answer = await ask(f"127.0.0.2:{port}", "/healthz", hosts=[f"{host}:{port}"])
            assert answer.status == 200, host
        assert (await ask(f"127.0.0.2:{port}", "/healthz", hosts=["127.0.0.3"])).status == 421


async def test_without_a_host_everything_is_for_this_machine_alone(node):
    server = HttpServer(node, ":0")
    await server.start()
    assert server.address.startswith("127.0.0.1:")
    assert not server.is_exposed
    await server.close()


async def test_an_address_that_is_taken_is_named(node, serve):
    at = await serve(node)
    with pytest.raises(LinkError, match=f"{at}.*free port"):
        await serve(node, at)


async def test_a_host_that_can_be_none_is_a_wrong_setting(node, serve):
    with pytest.raises(ConfigError, match=r"a\.\.b. is no name of a host"):
        await serve(node, "a..b:80")


# --- what it costs ------------------------------------------------------------------------------


async def test_a_probe_passes_though_strangers_hold_every_connection(node, serve):
    at = await serve(node)
    host, port = at.split(":")
    held = [await asyncio.open_connection(host, port) for _ in range(http.CONNECTIONS_MAX)]
    assert (await ask(at, "/healthz")).status == 200
    # The oldest went for it.
    async with asyncio.timeout(WAIT_S):
        assert await held[0][0].read() == b""
    for _, writer in held:
        writer.close()


def dial_at_once(at, count):
    """Connections that are made before the event loop has a turn."""
    host, port = at.split(":")
    return [socket.create_connection((host, int(port))) for _ in range(count)]


def is_open(connection):
    connection.setblocking(False)
    try:
        return connection.recv(1) != b""
    except BlockingIOError:
        return True
    except ConnectionError:
        return False


async def test_a_crowd_is_let_in_a_few_at_a_time_so_that_the_node_has_its_turn(node):
    server = HttpServer(node, "127.0.0.1:0")
    await server.start()
    crowd = dial_at_once(server.address, 50)
    before = 0
    async with asyncio.timeout(WAIT_S):
        while server.connections < len(crowd):
            await asyncio.sleep(0)
            assert server.connections - before <= http.ACCEPT_BATCH
            before = server.connections
    for each in crowd:
        each.close()
    await server.close()


async def test_no_more_connections_stay_than_are_counted_however_many_come_at_once(
    node, monkeypatch
):
    monkeypatch.setattr(http, "ACCEPT_BATCH", 100)
    monkeypatch.setattr(http, "CONNECTIONS_MAX", 10)
    server = HttpServer(node, "127.0.0.1:0")
    await server.start()
    crowd = dial_at_once(server.address, 60)
    await until(lambda: sum(map(is_open, crowd)) == server.connections == 10)
    for each in crowd:
        each.close()
    await server.close()


async def test_who_never_ends_its_request_is_cut(node, serve, monkeypatch):
    monkeypatch.setattr(http, "REQUEST_TIMEOUT_S", 0.1)
    at = await serve(node)
    async with asyncio.timeout(WAIT_S):
        assert await send(at, b"GET /healthz HTTP/1.1\r\nHost: ") == b""


async def test_who_never_reads_its_answer_is_cut(node, monkeypatch):
    monkeypatch.setattr(http, "REQUEST_TIMEOUT_S", 0.5)
    monkeypatch.setattr(
        http, "_health", lambda _: http._Response(200, bytes(64 << 20), "text/plain")
    )
    server = HttpServer(node, "127.0.0.1:0")
    await server.start()
    reader, writer = await asyncio.open_connection(*server.address.split(":"), limit=1024)
    writer.write(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
    await reader.readexactly(1)
    await until(lambda: not server.connections)
    writer.close()
    await server.close()


async def test_those_who_read_nothing_hold_a_bounded_number_of_bytes(node, monkeypatch):
    answer = http._Response(200, bytes(12 << 20), "text/plain")
    monkeypatch.setattr(http, "_health", lambda _: answer)
    server = HttpServer(node, "127.0.0.1:0")
    await server.start()
    host, port = server.address.split(":")
    readers = []
    for _ in range(8):
        readers.append(await asyncio.open_connection(host, port, limit=1024))
        readers[-1][1].write(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
        async with asyncio.timeout(WAIT_S):
            await readers[-1][0].readexactly(1)
        assert sum(each.unsent_bytes for each in server._connections) <= http.UNREAD_BYTES_MAX
    async with asyncio.timeout(WAIT_S):
        assert len(await readers[-1][0].read()) > len(answer.body), "the newest has all of it"
    for _, writer in readers:
        writer.close()
    await server.close()


@pytest.mark.parametrize(
    "raw",
    [
        b"GET /" + b"a" * 20_000 + b" HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: localhost\r\nX: " + b"a" * 20_000 + b"\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: localhost\r\n" + b"X: a\r\n" * 200 + b"\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n",
    ],
    ids=["long line", "long header", "many headers", "TLS"],
)
async def test_what_is_too_large_or_no_http_is_refused_without_a_word_in_the_log(
    node, serve, raw, caplog
):
    at = await serve(node)
    answer = parse(await send(at, raw))
    assert answer.status == 400
    assert answer.headers["X-Content-Type-Options"] == "nosniff"
    assert answer.headers["Server"] == "plumtree-quic"
    assert b"a" * 10 not in answer.body, "nothing of theirs is quoted"
    assert caplog.records == []
    assert (await ask(at, "/healthz")).status == 200


async def test_an_answer_is_built_once_for_many_who_ask_at_a_time(node, serve, monkeypatch):
    monkeypatch.setattr(http, "CACHE_TTL_FACTOR", 1e9)
    built = []
    monkeypatch.setattr(http, "status", lambda each: built.append(each) or {})
    at = await serve(node)
    await asyncio.gather(*[ask(at, "/status") for _ in range(20)])
    assert built == [node]


async def test_what_fails_inside_is_logged_and_ends_nothing(node, serve, monkeypatch, caplog):
    monkeypatch.setattr(http, "status", lambda _: 1 / 0)
    at = await serve(node)
    assert (await ask(at, "/status")).status == 500
    assert "ZeroDivisionError" in caplog.text
    assert (await ask(at, "/healthz")).status == 200


# --- the view -----------------------------------------------------------------------------------


async def test_the_view_shows_members_links_ways_and_what_happened(pki, serve):
    async with nodes.node(pki, "a", PlumtreeConfig.lan(zone="here")) as a:
        at = await serve(a)
        async with nodes.node(pki, "b") as b, nodes.node(pki, "c") as c:
            await joined(a, b, c)
            await b.broadcast(b"x", topic="t")
            await until(lambda: a.stats()["messages_delivered"] == 1)
            view = (await ask(at, "/view")).json()
            assert {each["name"] for each in view["members"]} == {"a", "b", "c"}
            assert [each["zone"] for each in view["members"] if each["name"] == "a"] == ["here"]
            assert {each["name"] for each in view["members"] if each["link"]} == {"b", "c"}
            assert [(each["origin"], each["parent"]) for each in view["trees"]] == [(b.id, b.id)]
            assert view["messages_delivered"] == 1
            assert view["zones"] == [
                {"zone": "", "known": 2, "alive": 2},
                {"zone": "here", "known": 1, "alive": 1},
            ]
        told = []

        async def left():
            told[:] = [
                (each["who"], each["what"]) for each in (await ask(at, "/view")).json()["events"]
            ]
            return {("b", "left"), ("c", "left"), ("b", "is here")} <= set(told)

        async with asyncio.timeout(WAIT_S):
            while not await left():
                await asyncio.sleep(0.05)


# --- without the extra --------------------------------------------------------------------------


def test_without_aiohttp_the_error_names_the_extra():
    code = (
        "import sys; sys.modules['aiohttp'] = None\n"
        "from plumtree_quic.errors import ConfigError\n"
        "try:\n import plumtree_quic.admin.http\n"
        "except ConfigError as error: print(error)"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert "pip install 'plumtree-quic[admin]'" in done.stdout
