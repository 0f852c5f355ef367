"""What an operator sees on keepers that declare `publishers`, and `plumtree-quic forget-keeper`."""

import asyncio
import contextlib
import json
import os

import attrs
import pytest
from prometheus_client.parser import text_string_to_metric_families

from plumtree_quic import GiveUp, MemoryStore, PlumtreeError
from plumtree_quic.admin import permissions, reports
from plumtree_quic.admin.application import ApplicationRecorder
from plumtree_quic.admin.control_client import send_request, socket_path
from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.admin.http import HttpServer
from plumtree_quic.admin.metrics import render
from plumtree_quic.cli import main
from plumtree_quic.cli.status_application import application_lines
from plumtree_quic.node.application import ApplicationStatus
from plumtree_quic.node.node import runtime_of
from plumtree_quic.observe.application import KeptGroupStats
from plumtree_quic.testing import cluster
from tests.rigs import inside, nodes
from tests.rigs.durable import logged
from tests.rigs.http import send
from tests.rigs.other_user import GROUP
from tests.rigs.private import virtual
from tests.rigs.waiting import WAIT_S, until
from tests.rigs.workers import Worker, publish, start

pytestmark = pytest.mark.slow

KEEPERS = "/node/keeper"


def declare(node):
    node.keep_for("g", topics="orders", replicas="/node/billing", publishers="/node/web*")
    return node


async def start_node(node):
    await node.start()
    return node


async def start_keeper(net, number, store=None):
    return await start_node(declare(net.node(f"keeper#{number}", store=store or MemoryStore())))


async def give_up(_worker, _message):
    raise GiveUp("card declined")


async def confirm(web, count):
    for _ in range(count):
        await (await web.broadcast(b"job", "orders")).kept_by(KEEPERS, group="g", timeout=WAIT_S)


def metrics(node, *names):
    values = {
        sample.name.removeprefix("plumtree_").removeprefix("kept_group_"): sample.value
        for family in text_string_to_metric_families(render(node)[0].decode())
        for sample in family.samples
    }
    return [values.get(name, 0) for name in names]


def status_line(node):
    (line,) = application_lines(reports.status(node))
    return line.plain


# --- status, metrics and the live page ------------------------------------------------------------


@virtual
async def test_every_keeper_shows_the_whole_queue_even_after_a_refill():
    async with cluster(0) as net:
        keepers = [await start_keeper(net, number) for number in range(3)]
        webs = [await start_node(net.node(name)) for name in ("web1", "web2")]
        worker = await start(net, "billing", durable=True, keepers=KEEPERS, work=give_up)
        for web in webs:
            await confirm(web, 2)
        await asyncio.sleep(20)
        await worker.stop()
        for web in webs:
            await confirm(web, 5)
            net.crash(web)
        net.crash(keepers[0])
        await asyncio.sleep(60)
        keepers[0] = await start_keeper(net, 0)
        await asyncio.sleep(60)
        for keeper in keepers:
            assert metrics(keeper, "pending", "failed", "has_publishers") == [10, 4, 1]
            assert metrics(keeper, "refused_total", "uncopied", "missing_keepers") == [0, 0, 0]
            assert "pending 10, failed 4, oldest 2 minutes" in status_line(keeper)
            assert "% full; 3 of 3 keepers running" in status_line(keeper)
            (row,) = ApplicationRecorder(keeper, 0.0).view(1.0)["kept_groups"]
            assert (row["pending"], row["failed"]) == (10, 4)


@virtual
async def test_full_keeper_reports_refused_and_uncopied_jobs():
    async with cluster(0) as net:
        roomy = await start_keeper(net, 0)
        full = await start_keeper(net, 1, MemoryStore(messages_max=1_000))
        web = await start_node(net.node("web"))
        await asyncio.sleep(5)
        for count in (1_000, 30):
            await publish(web, count)
            await asyncio.sleep(30)
        names = ("pending", "refused_total", "uncopied")
        assert metrics(roomy, *names) == [1_030, 0, 0]
        assert metrics(full, *names) == [1_000, 30, 30]
        assert status_line(full).endswith(
            "outbox 100% full, refused 30, uncopied 30; 2 of 2 keepers running, but this one "
            "cannot confirm jobs"
        )
        assert metrics(full, "health_status") == [1]


@virtual
async def test_rolling_restart_moves_no_alerting_metric_but_a_lost_keeper_does():
    names = ("health_status", "failed", "refused_total", "uncopied", "missing_keepers")
    async with cluster(0) as net:
        stores = [MemoryStore() for _ in range(3)]
        keepers = [await start_keeper(net, number, store) for number, store in enumerate(stores)]
        web = await start_node(net.node("web"))
        worker = await start(net, "billing", durable=True, keepers=KEEPERS)

        async def work(*running):
            for _ in range(15):
                await confirm(web, 1)
                await asyncio.sleep(1)
            for node in (*running, web, worker.node):
                assert metrics(node, *names) == [0] * len(names), node.health()
                assert not any(ApplicationStatus(node).loss_alarms().values())

        await work(*keepers)
        for number, store in enumerate(stores):
            await keepers.pop(0).shutdown()
            await work(*keepers)
            keepers.append(await start_keeper(net, number, store))
            await work(*keepers)
        net.crash(keepers.pop())
        await asyncio.sleep(330)
        for keeper in keepers:
            assert metrics(keeper, "health_status", "missing_keepers") == [1, 1]
            assert "missing keepers 1; 2 of 3 keepers running" in status_line(keeper)
            assert "`plumtree-quic forget-keeper g 2`" in reports.status(keeper)["reasons"][0]
            await keeper.forget_keeper("g", "2")
        await asyncio.sleep(10)
        await work(*keepers)


@virtual
async def test_keeper_says_how_many_keepers_run_and_what_they_can_confirm():
    async with cluster(0) as net:
        first, second, third = [await start_keeper(net, number) for number in range(3)]
        await start_node(net.node("keeper#other"))  # it has the identity, but keeps nothing

        async def verdict():
            await asyncio.sleep(15)
            return status_line(first).partition("; ")[2], *metrics(first, "running_keepers")

        enough = "keepers running, enough to confirm jobs with up to"
        assert await verdict() == (f"3 of 3 {enough} 3 copies", 3)
        await third.shutdown()
        assert await verdict() == (f"2 of 3 {enough} 2 copies", 2)
        net.crash(second)
        too_few = "1 of 3 keepers running, too few to confirm jobs unless copies=1"
        assert await verdict() == (too_few, 1)


@virtual
async def test_missing_keeper_gets_one_warning_for_all_its_groups(caplog):
    async with cluster(0) as net:
        keepers = [net.node(f"keeper#{number}", store=MemoryStore()) for number in range(3)]
        for keeper in keepers:
            for name in "abcdefg":
                keeper.keep_for(name, topics=name, replicas="/node/billing", publishers="/node/web")
            await keeper.start()
        await asyncio.sleep(15)
        await keepers[2].shutdown()
        await asyncio.sleep(330)
        status = reports.status(keepers[0])
        assert status["reasons"] == [
            (
                "groups 'a', 'b', 'c', 'd', 'e' and 2 more have had no copy on keeper keeper#2 for "
                "five minutes; repair or replace that keeper, or run `plumtree-quic forget-keeper "
                "GROUP 2` for each group"
            )
        ]
        assert all(each["problem"] and each["missing_keepers"] for each in status["kept_groups"])
        assert len(logged(caplog, "group.unserved")) == 2, "one from each running keeper"


def test_status_of_a_node_without_the_newer_fields():
    kept = attrs.asdict(KeptGroupStats("g", 1, 0, 0.0, "", is_declared=True, has_publishers=True))
    del kept["running_keepers"], kept["can_confirm"]
    response = {key: [] for key in ("notices", "subscribers", "groups", "handlers", "requests")}
    response |= {"kept_groups": [kept], "maps": []}
    response["confirmations"] = [{"name": "g", "confirmed": 2, "unconfirmed": 1}]
    assert [each.plain for each in application_lines(response)] == [
        "keeping messages for group g: replicas 1, pending 0, failed 0, outbox 0% full",
        "jobs for group g: confirmed 2, unconfirmed 1",
    ]


# --- commands -------------------------------------------------------------------------------------


@pytest.fixture
def command(tmp_path, capsys):
    async def command(name, *words):
        arguments = [name, "--state-dir", str(tmp_path), *words]
        return await asyncio.to_thread(main.run, arguments), *capsys.readouterr()

    return command


def keeper_node(pki, instance):
    return declare(nodes.node(pki, "keeper", instance=instance, store=MemoryStore()))


@contextlib.asynccontextmanager
async def controlled(node, state_dir, groups=()):
    control = ControlServer(node, state_dir, groups)
    await control.start()
    try:
        yield
    finally:
        await control.close()


async def test_commands_on_one_keeper(pki, tmp_path, command):
    first, second = (keeper_node(pki, instance) for instance in "12")
    webs = [nodes.node(pki, name) for name in ("web1", "web2")]
    worker = Worker(nodes.node(pki, "billing"), durable=True, keepers=KEEPERS, work=give_up)
    async with nodes.running(first, second, worker.node, *webs), controlled(first, tmp_path):
        await worker.node.ready(WAIT_S)
        for web in webs:
            await confirm(web, 2)
        await until(lambda: inside.kept_group_stats(first)[0].failed == 4)
        queues = runtime_of(first).running().queues
        await until(lambda: queues.job_store.directory.declared["g"].peers.known)
        for node in (*webs, second):
            await node.shutdown()

        code, output, _ = await command("forget-keeper", "g", "2", "--json")
        assert (code, json.loads(output)) == (0, {"forgotten": "2"})

        assert "pending 0, failed 4" in (await command("status"))[1]
        lines = (await command("failed", "g"))[1].splitlines()
        assert sorted(line.partition("/")[0] for line in lines) == ["web1", "web1", "web2", "web2"]


async def test_forget_group_returns_once_prometheus_has_seen_it(pki, tmp_path, command):
    async with keeper_node(pki, "1") as keeper, controlled(keeper, tmp_path):
        server = HttpServer(keeper, "127.0.0.1:0", probes_only=True)
        await server.start()

        async def scrape(headers):
            request = f"GET /metrics HTTP/1.0\r\nHost: localhost\r\n{headers}\r\n\r\n"
            return await send(server.address, request.encode())

        prometheus = "User-Agent: Prometheus/3\r\nX-Prometheus-Scrape-Timeout-Seconds: 10"
        try:
            await scrape(prometheus)
            forgetting = asyncio.create_task(command("forget-group", "g"))
            await until(lambda: not inside.kept_group_stats(keeper))
            await scrape("User-Agent: kube-probe/1.34")
            assert not (await asyncio.wait([forgetting], timeout=0.3))[0]
            async with asyncio.timeout(WAIT_S):
                while not (await asyncio.wait([forgetting], timeout=0.1))[0]:
                    await scrape(prometheus)
            assert forgetting.result()[0] == 0
        finally:
            await server.close()


async def test_forget_keeper_rejects_bad_input(pki, tmp_path, command):
    async with keeper_node(pki, "1") as keeper, controlled(keeper, tmp_path):
        for expected, words in (
            (2, ("g",)),
            (2, ("two words", "2")),
            (1, ("h", "2")),
            (1, ("g", "1")),
            (1, ("g", "\x1b[2J")),
        ):
            code, output, errors = await command("forget-keeper", *words)
            assert (code, output) == (expected, "")
            assert errors.removesuffix("\n").isprintable()
        for fields in ({"group": None, "instance": "2"}, {"group": "g", "instance": 2}):
            request = {"op": "forget_keeper", **fields}
            with pytest.raises(PlumtreeError, match="must be"):
                await asyncio.to_thread(send_request, socket_path(tmp_path), request)


async def test_only_the_owner_can_forget_a_keeper(pki, tmp_path, command, monkeypatch):
    user = permissions.PeerUser(os.geteuid() + 1, frozenset([GROUP]))
    monkeypatch.setattr(permissions, "get_peer_user", lambda _connection: user)
    async with keeper_node(pki, "1") as keeper, controlled(keeper, tmp_path, [f"{GROUP}=operate"]):
        code, _, errors = await command("forget-keeper", "g", "2")
    assert code == 1
    assert "only for the node's own user and root" in errors
