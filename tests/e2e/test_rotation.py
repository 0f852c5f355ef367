"""Four node processes rotate their certificates and then their CA, under load."""

import asyncio
from types import SimpleNamespace

import pytest

from plumtree_quic.cli.bench.local import measure
from plumtree_quic.cli.bench.processes import local_cluster
from plumtree_quic.cli.bench.workload import Workload
from plumtree_quic.security.certs import DevCa
from tests.rigs.marks import sweep
from tests.rigs.waiting import WAIT_S, until

NODES = 4
SECONDS = 12


def replace_file(path, content):
    """Replace the file atomically."""
    new = path.with_suffix(".new")
    new.write_bytes(content)
    new.chmod(0o600)
    new.rename(path)


def reissue(cluster, ca):
    """Issue new certificates to all nodes. The key is written first, so pairs briefly mismatch."""
    for worker in cluster.workers:
        ca.issue(worker.name, force=True)
        for suffix in ("key", "crt"):
            source = ca.directory / f"{worker.name}.{suffix}"
            if ca is not cluster.ca:
                replace_file(cluster.directory / source.name, source.read_bytes())


async def wait_for_reloads(cluster, times):
    """Wait until every node has reloaded its credentials at least `times` times."""
    await until(
        lambda: all(
            sum(event["event"] == "rotated" for event in worker.events) >= times
            for worker in cluster.workers
        )
    )


async def rotate(cluster, new):
    await asyncio.sleep(1.0)
    reissue(cluster, cluster.ca)
    await wait_for_reloads(cluster, 1)
    await asyncio.sleep(1.0)
    old_pem, new_pem = ((ca.directory / "ca.crt").read_bytes() for ca in (cluster.ca, new))
    replace_file(cluster.directory / "ca.crt", old_pem + new_pem)
    await wait_for_reloads(cluster, 2)
    await asyncio.sleep(1.0)
    reissue(cluster, new)
    await wait_for_reloads(cluster, 3)
    await asyncio.sleep(1.0)
    replace_file(cluster.directory / "ca.crt", new_pem)
    await wait_for_reloads(cluster, 4)


async def replaced_links(worker):
    """Return how many links the node has replaced so far."""
    worker.clear_events("report")
    worker.send("report")
    return (await worker.wait("report"))["stats"]["net_replaced"]


@pytest.mark.slow
@pytest.mark.parametrize("rate", sweep([50.0, 200.0], ci=[50.0]))
async def test_rotating_all_certificates_and_the_ca_loses_no_message(rate):
    workload = Workload(messages=int(rate * SECONDS), size=256, rate=rate, publishers=NODES)
    async with local_cluster() as cluster:
        new = DevCa.create(cluster.directory / "new", trust_domain="cluster")
        old = cluster.directory / "old"
        old.mkdir()
        (old / "ca.crt").write_bytes((cluster.directory / "ca.crt").read_bytes())
        await cluster.start(NODES)
        rotating = asyncio.ensure_future(rotate(cluster, new))
        result = await measure(cluster, workload)
        await rotating
        assert (result["lost"], result["duplicates"]) == (0, 0)
        assert not [
            each
            for worker in cluster.workers
            for each in worker.events
            if each["event"] == "failed"
        ]
        # Verify that the rotation took effect: every node replaced its links, and the old CA is no
        # longer trusted.
        for worker in cluster.workers:
            async with asyncio.timeout(WAIT_S):
                while await replaced_links(worker) < 2 * (NODES - 1):
                    await asyncio.sleep(0.1)
        cluster.ca.issue("late")
        for suffix in ("crt", "key"):
            (old / f"late.{suffix}").write_bytes(
                (cluster.directory / f"late.{suffix}").read_bytes()
            )
        outdated = await cluster.spawn("late", issuer=SimpleNamespace(directory=old))
        error = ""
        async with asyncio.timeout(WAIT_S):
            # On a busy machine, a short attempt can time out before its handshake fails.
            while "rejected" not in error:
                outdated.clear_events("join_failed")
                outdated.send("join", seeds=[cluster.workers[0].address], timeout=1.0)
                error = (await outdated.wait("join_failed"))["error"]
