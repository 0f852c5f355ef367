"""A store remembers the renewed CA of a signer whose messages it holds."""

import pytest

from plumtree_quic import MemoryStore, SqliteStore
from tests.node.test_chains import Site, assert_delivered, one_engine, renew
from tests.rigs.nodes import collect, running
from tests.rigs.pki import Pki


@pytest.mark.slow
@one_engine
@pytest.mark.parametrize("change", ["revocation", "new root"])
@pytest.mark.parametrize("kind", ["sqlite", "memory"])
async def test_stored_messages_outlast_the_old_ca_after_a_restart(tmp_path, kind, change):
    site = Site(tmp_path)
    new_root = Pki("test", common_name="new root")
    site.trust(site.root, new_root)
    root = new_root if change == "new root" else site.root
    new, own = site.issuing(root), site.unrelated(root)
    store = SqliteStore(tmp_path / "b.db") if kind == "sqlite" else MemoryStore()
    async with running(site.node("a", site.old), site.node("b", own, store=store)) as (a, b):
        await assert_delivered(a, b.subscribe())
        # The publisher sends nothing under the new chain.
        await renew(site, a, b, new)
    site.revoke(site.old)
    if change == "new root":
        site.trust(new_root)
    async with site.node("b", own, store=store) as b:
        assert [each.payload for each in await collect(b.subscribe(since=0), 1)] == [b"news"]
