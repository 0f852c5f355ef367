"""A node needs no writable directory but its own.

Each scenario runs in a mount namespace in which everything but one volume is read-only.
"""

import asyncio
import logging
import os
import re
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

import aiohttp
import pytest

from plumtree_quic import AsyncClient, Node
from tests.rigs.broadcast import node as node_id
from tests.rigs.nodes import joined
from tests.rigs.other_user import IS_ROOT
from tests.rigs.private import policy_text
from tests.rigs.relay import free_port
from tests.rigs.site import Site
from tests.rigs.store import opened, signed, sqlite_store
from tests.rigs.systems import NATIVE, python
from tests.rigs.waiting import until
from tests.rigs.workers import Worker
from tests.store.test_full_volume import is_committed
from tests.store.test_outbox import STREAM


def make_read_only(volume):
    """Make every mount of this process's namespace read-only, except for `volume`."""
    assert Path("/proc/self/ns/mnt").readlink() != Path(f"/proc/{os.getppid()}/ns/mnt").readlink()
    mounts = {line.split()[4] for line in Path("/proc/self/mountinfo").read_text().splitlines()}
    subprocess.run(["mount", "--bind", volume, volume], check=True)
    for path in mounts:
        if not re.match(r"/(proc|sys)\b", path):
            # This fails for a mount that another one hides.
            subprocess.run(["mount", "-o", "remount,bind,ro", path], check=False)
    assert not os.access("/", os.W_OK)
    tempfile.tempdir = None
    with pytest.raises(FileNotFoundError):
        tempfile.gettempdir()  # tries the same directories as SQLite


async def large_transactions(site, volume):
    """Rows that reuse the pages of deleted ones need a large statement journal."""
    store = sqlite_store(volume)
    with opened(store) as driven:
        for start in (1, 201, 401):
            with store._condition:  # one transaction
                store.forget_outbox_rows(STREAM, [(1, start)])
                for first in range(start, start + 200):
                    bundle = signed(first, payload=bytes(20_000))
                    driven.put(bundle)
                    ticket = store.put_outbox_row(bundle, node_id("o"), is_own=True)
            assert is_committed(driven, ticket), store.failing


def settings(site, name, state_dir, **more):
    values = {
        "cert": site.folder / f"{name}.crt",
        "key": site.folder / f"{name}.key",
        "ca": site.folder / "ca.crt",
        "crl": site.crl,
        "policy": site.policy,
        "listen": "127.0.0.1:0",
        "state_dir": state_dir,
        "security_log": state_dir / "security.log",
        "storage__enabled": "true",
        "max_message_size": 1 << 20,
    }
    return {f"PLUMTREE_{key.upper()}": str(value) for key, value in (values | more).items()}


async def every_feature(site, volume):
    state_dir = volume / "web"
    http = f"127.0.0.1:{free_port('127.0.0.1', socket.SOCK_STREAM)}"
    environ = settings(
        site,
        "web",
        state_dir,
        http=http,
        tracing="console",
        socket_group="root",
        keep_for="g:/node/billing:pay.new",
    )
    jobs = [bytes([number]) * 20_000 for number in range(50)] + [bytes(500_000)]

    async def command(*arguments):
        await asyncio.to_thread(python, environ, "-m", "plumtree_quic", *arguments)

    web = Node.from_env(environ)
    async with web.lifespan(None), AsyncClient(state_dir) as client:
        await asyncio.gather(*(client.broadcast(job, "pay.new") for job in jobs))
        await web.shared_map("prices", int).put("tea", 3)
    await command("config", "check")

    web = Node.from_env(environ)
    prices = web.shared_map("prices", int)
    billing = Node.from_env(settings(site, "billing", volume / "billing", instance="auto"))
    worker = Worker(billing, "pay.new", durable=True)

    @billing.handler("echo")
    async def echo(request):
        return request.payload

    async with web.lifespan(None), billing.lifespan(None):
        await joined(web, billing)
        await until(lambda: set(worker.handled) == set(jobs))
        assert await web.request(billing.id, jobs[-1], handler="echo") == jobs[-1]
        await prices.ready()
        assert prices["tea"] == 3
        await command("status")
        async with aiohttp.ClientSession(f"http://{http}", raise_for_status=True) as session:
            for path in ("/", "/metrics"):
                async with session.get(path) as response:
                    assert await response.read()
        assert [each.stats()["store_commit_errors"] for each in (web, billing)] == [0, 0]


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.skipif(not IS_ROOT, reason="needs root")
@pytest.mark.parametrize("scenario", [large_transactions, every_feature])
def test_read_only_root(tmp_path_factory, scenario):
    directory = tmp_path_factory.mktemp("ro")  # short enough for a socket
    program = ("-m", "tests.store.test_read_only_root", scenario.__name__, directory)
    output = python(NATIVE, *program, prefix=("unshare", "--mount"))
    assert not re.search("ERROR|Read-only", output), output


def main(scenario, directory):
    logging.basicConfig()
    site = Site(directory / "certs", "web", "billing")
    site.policy.write_text(policy_text(["billing"]))
    volume = directory / "volume"
    volume.mkdir()
    make_read_only(volume)
    asyncio.run(scenario(site, volume))


if __name__ == "__main__":
    main(globals()[sys.argv[1]], Path(sys.argv[2]))
