"""A node that accepts local clients."""

import pytest

from tests.rigs.clients import serving


@pytest.fixture
async def node(pki, tmp_path):
    async with serving(pki, tmp_path) as node:
        yield node
