"""A client's state directory is made absolute when the client is created."""

import asyncio
import contextlib

import pytest

from plumtree_quic import AsyncClient, Client, ConfigError
from tests.rigs.clients import serving

pytestmark = pytest.mark.parametrize("kind", [AsyncClient, Client])


async def node_of(client):
    """Connect anew, and return the name of the client's node."""
    if isinstance(client, AsyncClient):
        async with client:
            return (await client.broadcast(b"")).id.origin.name
    with client:
        return (await asyncio.to_thread(client.broadcast, b"")).id.origin.name


@pytest.mark.parametrize("working_dir", ["short", "long" * 30])
@pytest.mark.parametrize("socket_dir", ["run", "run/instance"])
async def test_chdir_changes_nothing(pki, tmp_path, kind, working_dir, socket_dir):
    link = tmp_path / working_dir / socket_dir
    link.parent.mkdir(parents=True)
    link.symlink_to(tmp_path / "a")
    async with serving(pki, tmp_path / "a"), serving(pki, tmp_path / "run", "b"):
        with contextlib.chdir(tmp_path / working_dir):
            client = kind("run")
        with contextlib.chdir(tmp_path):
            assert await node_of(client) == "a"


async def test_replaced_symbolic_link_is_followed(pki, tmp_path, kind):
    link = tmp_path / "current"
    link.symlink_to("a")
    async with serving(pki, tmp_path / "a"), serving(pki, tmp_path / "b", "b"):
        client = kind(link)
        assert await node_of(client) == "a"
        link.unlink()
        link.symlink_to("b")
        assert await node_of(client) == "b"


async def test_path_that_is_too_long_as_given_is_rejected(tmp_path, kind):
    with pytest.raises(ConfigError, match="limit for a Unix socket"):
        await node_of(kind(tmp_path / ("long" * 30)))
