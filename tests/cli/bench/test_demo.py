"""The untrusted node in `scripts/demo` is rejected by the cluster, for the right reason."""

import io

import pytest
from rich.console import Console

from plumtree_quic.cli.bench import demo
from plumtree_quic.cli.bench.cluster import local_cluster


@pytest.mark.slow
async def test_cluster_rejects_the_untrusted_node_and_not_vice_versa(monkeypatch):
    monkeypatch.setattr(demo, "NODES", 2)
    console = Console(file=io.StringIO(), width=1000)
    async with local_cluster() as cluster:
        await cluster.start(2)
        assert await demo._try_untrusted_node(cluster, console)
    assert "rejected this node with TLS alert 48 (unknown_ca)" in console.file.getvalue()
