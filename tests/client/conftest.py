"""A node that accepts local clients, and each kind of publisher."""

import asyncio

import pytest

from plumtree_quic import AsyncClient, Client
from tests.rigs.clients import serving


@pytest.fixture
async def node(pki, tmp_path):
    async with serving(pki, tmp_path) as node:
        yield node


class InThread:
    """Makes the methods of a blocking publisher, and of its receipts, awaitable."""

    def __init__(self, blocking):
        self.blocking = blocking

    def __getattr__(self, name):
        async def call(*arguments, **options):
            result = await asyncio.to_thread(getattr(self.blocking, name), *arguments, **options)
            return result and InThread(result)

        return call


@pytest.fixture(params=["Node", "BlockingNode", "AsyncClient", "Client"])
async def publisher(request, node, tmp_path):
    async with AsyncClient(tmp_path) as async_client:
        with Client(tmp_path) as client:
            yield {
                "Node": node,
                "BlockingNode": InThread(node.blocking),
                "AsyncClient": async_client,
                "Client": InThread(client),
            }[request.param]
