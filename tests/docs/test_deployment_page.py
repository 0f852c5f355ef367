"""Runs the procedure for renaming a cluster, as docs/deployment.md gives it."""

import contextlib
import re
import subprocess

import pytest

from plumtree_quic import ConfigError, Node, PlumtreeConfig
from plumtree_quic.config import StorageConfig
from tests.rigs.nodes import collect, quic
from tests.rigs.pages import ROOT
from tests.rigs.waiting import until

CONFIG = PlumtreeConfig.lan(storage=StorageConfig(enabled=True))


def section(page, heading):
    return (ROOT / "docs" / page).read_text().partition(f"# {heading}\n")[2].partition("\n#")[0]


def make_node(pki, state, cluster, instance, seeds=()):
    credentials = quic(pki, "a", cluster=cluster)
    return Node(
        credentials, CONFIG, listen="127.0.0.1:0", state_dir=state, instance=instance, seeds=seeds
    )


@contextlib.asynccontextmanager
async def two_instances(pki, state, cluster):
    """Run two nodes, in a state directory and its subdirectory. Yield each with its map."""
    first = make_node(pki, state, cluster, "one")
    first_flags = first.shared_map("flags")
    async with first:
        second = make_node(pki, state, cluster, "two", seeds=[first.address])
        second_flags = second.shared_map("flags")
        async with second:
            await second.ready()
            await first_flags.ready()
            await second_flags.ready()
            yield (first, first_flags), (second, second_flags)


def test_upgrading_page_refers_to_the_procedure():
    settings = section("upgrading.md", "Settings that need care").splitlines()
    (advice,) = [line for line in settings if "`cluster`" in line]
    assert "(deployment.md#changing-the-cluster)" in advice
    assert "messages.db" not in advice


@pytest.mark.slow
async def test_renaming_a_cluster_keeps_its_maps_and_deletes_its_messages(pki, tmp_path):
    async with two_instances(pki, tmp_path, "staging") as ((first, flags), (_, copy)):
        await flags.put("payments", b"sandbox")
        await (await first.broadcast(b"old", "orders")).covered()
        await until(lambda: "payments" in copy)
    directories = [each.parent for each in tmp_path.rglob("messages.db")]
    assert len(directories) == 2
    with pytest.raises(ConfigError, match="holds maps or messages of cluster 'staging'"):
        await make_node(pki, tmp_path, "production", "one").start()

    (command,) = re.findall(r"Run `(.+?)`", section("deployment.md", "Changing the cluster"))
    for directory in directories:
        subprocess.run(["sh", "-c", command], cwd=directory, check=True)

    async with two_instances(pki, tmp_path, "production") as members:
        (first, flags), (second, copy) = members
        assert dict(flags) == dict(copy) == {"payments": b"sandbox"}
        # A new member accepts the entries that were written under the old name.
        third = make_node(pki, tmp_path, "production", "three", seeds=[first.address])
        fetched = third.shared_map("flags")
        async with third:
            await fetched.ready()
            assert dict(fetched) == {"payments": b"sandbox"}
        await copy.put("payments", b"live")
        await until(lambda: flags["payments"] == b"live")
        await second.broadcast(b"new", "orders")
        for node in (first, second):
            (oldest,) = await collect(node.subscribe("orders", since=0, own=True), 1)
            assert oldest.payload == b"new"
