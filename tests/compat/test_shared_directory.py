"""While a host is upgraded, one instance in its state directory may lack an operation."""

import asyncio
import json

import pytest

from plumtree_quic import AsyncClient, PlumtreeError
from plumtree_quic.cli import main
from plumtree_quic.errors import UNKNOWN_OP
from tests.rigs.failed_jobs import declaring
from tests.rigs.waiting import WAIT_S


@pytest.mark.slow
@pytest.mark.parametrize("lacking", [0, 1])
async def test_instance_that_lacks_an_operation_is_reported(
    pki, tmp_path, monkeypatch, capsys, lacking
):
    async def unknown(*_arguments, **_options):
        raise ValueError(UNKNOWN_OP)

    async with (
        declaring(pki, tmp_path, instance="one") as first,
        declaring(pki, tmp_path, instance="two") as second,
        AsyncClient(tmp_path, timeout=WAIT_S) as client,
    ):
        nodes = [first, second]
        ids = [(await each.broadcast(b"job", "orders")).id for each in nodes]
        for op in ("pending", "read_jobs"):
            monkeypatch.setattr(nodes[lacking], op, unknown)

        # Whichever instance the client connects to, it must not get a partial result.
        with pytest.raises(PlumtreeError, match="too old"):
            await client.pending("g")
        with pytest.raises(PlumtreeError, match="too old"):
            await client.read_jobs("g", ids)

        words = ["pending", "--state-dir", str(tmp_path), "g", "--json"]
        assert await asyncio.to_thread(main.run, words) == 1
        out, err = capsys.readouterr()
        assert json.loads(out)["id"] == str(ids[1 - lacking])
        assert "the instance in " in err
        assert "the node is too old" in err
