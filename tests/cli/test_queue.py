"""`plumtree-quic queue`, and whether what it prints is enough to use the queues."""

import asyncio
import importlib
import runpy
import shlex
import sys
from pathlib import Path

import pytest

from plumtree_quic import BlockingNode, GiveUp, MemoryStore
from plumtree_quic.cli.main import run
from plumtree_quic.testing import cluster
from tests.rigs.private import virtual

SHOP = """
from plumtree_quic import Queue

print("imported")
CHARGES = Queue("charges", dict, publishers=["api", "admin"], workers="billing", copies=1)
MAIL = Queue("mail/out", str, publishers="api", workers="/ns/shop/sa/mailer", group="mail")
LOCAL = Queue("thumbnails", bytes, publishers="api", workers="billing", keepers=None)
ALIAS = CHARGES
"""
DECLARE = """
from plumtree_quic import Queue
QUEUE = Queue("{}", str, publishers="api", workers="w", {})
"""
CHARGES_ENTRY = "charges:/node/billing:charges:/node/admin,/node/api"


@pytest.fixture
def command(tmp_path, monkeypatch, capsys):
    """Return a function that runs the command beside shop.py, and returns its status and output."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def call(*words, source=SHOP):
        Path("shop.py").write_text(source)
        capsys.readouterr()
        importlib.invalidate_caches()
        try:
            status = run(["queue", *words])
        finally:
            for name in [name for name in sys.modules if name.startswith("shop")]:
                del sys.modules[name]
            sys.lazy_modules -= {name for name in sys.lazy_modules if name.startswith("shop")}
        output = capsys.readouterr()
        return status, output.out or output.err

    return call


def test_settings_are_printed_for_one_identity(command):
    mail = "mail:/ns/shop/sa/mailer:mail/out:/node/api"
    assert command("settings", "shop") == (0, f"PLUMTREE_KEEP_FOR='{CHARGES_ENTRY} {mail}'\n")
    assert command("settings", "shop", "--identity", "api") == (
        0,
        "PLUMTREE_KEEP_FOR=thumbnails:/node/billing:thumbnails\n",
    )


@pytest.mark.parametrize(
    "source",
    [
        'BY_NAME = {name: Queue(name, str, publishers="api", workers="w") for name in ["mails"]}',
        "import shop_mails",
        "lazy from shop_mails import QUEUE as MAILS",
        "lazy import shop_mails",
        "lazy import shop_app.mails",
        "lazy import shop_app.mails\nlazy import shop_app.empty",
        "lazy from shop_app import mails",
        "lazy import shop_app.deep.mails",
        "lazy import shop_cycle",
        "import shop_cycle",
    ],
)
def test_every_queue_that_the_import_creates_is_seen(command, source):
    Path("shop_app/deep").mkdir(parents=True)
    for name in ("shop_mails.py", "shop_app/mails.py", "shop_app/deep/mails.py"):
        Path(name).write_text(DECLARE.format("mails", ""))
    Path("shop_app/empty.py").touch()
    Path("shop_cycle.py").write_text("lazy from shop import QUEUE\nlazy import shop_mails")
    orders = DECLARE.format("orders", "")
    Path("policy.toml").write_text(command("policy", "shop", source=orders)[1])
    status, output = command("settings", "shop", source=orders + source)
    assert (status, output.count("orders:/node/w"), output.count("mails:/node/w")) == (0, 1, 1)
    status, output = command("policy", "shop", "--check", "policy.toml", source=orders + source)
    assert status == 1
    assert "queue 'mails'" in output


def test_named_queue_replaces_its_variants_for_other_environments(command):
    variant = 'Queue("orders", str, publishers="api", workers="staging")\n'
    status, output = command("settings", "shop", source=DECLARE.format("orders", "") + variant)
    assert (status, output.count("orders:/node/w"), "staging" in output) == (0, 1, False)


def test_optional_imports_of_an_installed_library_are_left_alone(command, tmp_path, monkeypatch):
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages/shop_library.py").write_text("lazy import absent")
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    assert command("settings", "shop", source=SHOP + "import shop_library")[0] == 0


@pytest.mark.parametrize(
    ("words", "source", "text"),
    [
        ("settings shop.py", SHOP, "a name like shop"),
        ("policy ../shop", SHOP, "a name like shop"),
        ("policy absent", SHOP, "No module named 'absent'"),
        ("policy shop", "1 / 0", "cannot import 'shop': ZeroDivisionError"),
        ("policy shop", "", "creates no Queue"),
        ("policy shop --check absent.toml", SHOP, "absent.toml"),
        ("settings shop --identity billing", SHOP, "keeps none of the queues"),
        ("settings shop", DECLARE.format("a", "keepers=None"), "have no keepers"),
        ("policy shop", SHOP + "lazy from shop_absent import MAILS", "named 'shop_absent'"),
        ("settings shop", SHOP.replace("copies=1", 'keepers="vault"'), "several keepers"),
        ("settings shop", SHOP.replace('"mail")', '"charges")'), "group 'charges' twice"),
    ],
)
def test_mistakes_are_explained(command, words, source, text):
    status, output = command(*words.split(), source=source)
    assert status != 0
    assert text in output


@pytest.mark.parametrize(
    ("path", "rule", "problem"),
    [
        ("/node/admin", 'may = ["join"]', "'charges': /node/admin may not join (deny[0])"),
        ("/node/keeper", 'may = ["relay"]', "'mail/out': /node/keeper may not relay"),
        ("/node/keeper", 'may = ["publish"]', "/node/keeper may not publish 'charges'"),
        ("/node/keeper", 'may = ["read"]', "/node/keeper may not read 'charges'"),
        ("/node/admin", 'may = ["publish"]', "/node/admin may not publish 'charges'"),
        ("/node/billing", 'may = ["read"]', "/node/billing may not read 'thumbnails'"),
        ("/node/api", 'may = ["read"]', "/node/api may not read 'thumbnails'"),
    ],
)
def test_check_names_each_missing_permission(command, path, rule, problem):
    _, policy = command("policy", "shop")
    Path("policy.toml").write_text(policy)
    assert command("policy", "shop", "--check", "policy.toml")[0] == 0
    Path("policy.toml").write_text(f'{policy}\n[[deny]]\nidentities = ["{path}"]\n{rule}\n')
    status, output = command("policy", "shop", "--check", "policy.toml")
    assert status == 1
    assert problem in output
    assert all(f"{path} may not" in line for line in output.splitlines())


def test_check_sees_a_denied_certificate_of_any_trust_domain(command):
    _, policy = command("policy", "shop")
    denial = '[deny_certificates]\nidentities = ["spiffe://prod/node/admin"]\n'
    Path("policy.toml").write_text(policy + denial)
    status, output = command("policy", "shop", "--check", "policy.toml")
    assert status == 1
    assert "/node/admin may not join (deny_certificates.identities)" in output


@pytest.mark.slow
@pytest.mark.parametrize(("name", "job"), [("CHARGES", {"order": 1}), ("LOCAL", b"image")])
@virtual
async def test_printed_policy_allows_all_that_a_queue_does(command, name, job):
    Path("policy.toml").write_text(command("policy", "shop")[1])
    queue = runpy.run_path("shop.py")[name]
    ran = []
    async with cluster(0, policy="policy.toml") as net:
        api = net.node("api", store=MemoryStore())
        holders = await net.keepers(queue, count=2) if queue.keepers else [api]
        await api.start()
        canceled = await queue.enqueue(api, job, delay=3_600)
        await queue.enqueue(api, job)
        await asyncio.sleep(5)
        worker = net.node("billing")

        @queue.worker(worker)
        async def fail_once(value):
            ran.append(value)
            if len(ran) != 2:
                raise GiveUp("declined")

        await worker.start()
        await asyncio.sleep(20)
        holder = holders[0]
        (message,) = await holder.read_jobs(queue.group, [canceled])
        assert queue.topic.decode(message.payload) == job
        assert await holder.cancel_pending(queue.group, [canceled]) == 1
        assert await holder.retry_failed(queue.group) == 1
        await asyncio.sleep(20)
        await queue.enqueue(api, job)
        await asyncio.sleep(20)
        assert await holder.discard_failed(queue.group) == 1
        await asyncio.sleep(20)
        assert ran == [job] * 3
        for each in holders:
            assert await each.pending(queue.group) == await each.failed(queue.group) == []
        assert not any(each.health().reasons for each in (api, worker, *holders))


def test_keeper_needs_only_the_printed_setting(command, tmp_path):
    Path("policy.toml").write_text(command("policy", "shop")[1])
    (assignment,) = shlex.split(command("settings", "shop")[1])
    settings = dict([assignment.split("=", 1)])
    settings |= {"PLUMTREE_POLICY": "policy.toml", "PLUMTREE_PRESET": "lan"}
    settings |= {"PLUMTREE_STATE_DIR": str(tmp_path / "state"), "PLUMTREE_STORAGE__ENABLED": "true"}
    queue = runpy.run_path("shop.py")["CHARGES"]
    with (
        cluster(0, policy="policy.toml") as net,
        BlockingNode.from_env(net.env("keeper#1") | settings) as keeper,
        net.node("admin") as admin,
    ):
        job_id = queue.enqueue(admin, {"order": 1}, timeout=60)
        assert [each.id for each in keeper.pending("charges")] == [job_id]
