"""`publish --header` and `subscribe --json`."""

import asyncio
import json

import pytest

from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.cli.main import run
from tests.rigs import inside
from tests.rigs.nodes import cluster
from tests.rigs.waiting import until


async def test_headers_pass_from_publish_to_subscribe(pki, tmp_path, capsys):
    async with cluster(pki, "ab") as nodes:
        servers = [ControlServer(each, tmp_path / each.id.name) for each in nodes]
        for each in servers:
            await each.start()
        read = ("subscribe", "--json", "--count=1", f"--state-dir={tmp_path / 'b'}")
        reading = asyncio.create_task(asyncio.to_thread(run, read))
        await until(lambda: [*inside.subscriptions(nodes[1])])
        publish = ("publish", "--header", "a=1", "--header", "b=x=y", "hello")
        assert await asyncio.to_thread(run, (*publish, f"--state-dir={tmp_path / 'a'}")) == 0
        assert await reading == 0
        printed = capsys.readouterr().out.splitlines()
        (message,) = [json.loads(line) for line in printed if line.startswith("{")]
        assert message["headers"] == {"a": "1", "b": "x=y"}
        for each in servers:
            await each.close()


@pytest.mark.parametrize(("options", "expected"), [
    (["--header=a"], "must be NAME=VALUE"),
    (["--header=a=1", "--header=a=2"], "is given twice"),
    (["--header=A=1"], "use 'a'"),
])  # fmt: skip
def test_invalid_header_is_rejected_before_contacting_the_node(options, expected, tmp_path, capsys):
    assert run(("publish", *options, f"--state-dir={tmp_path}", "hello")) == 2
    assert expected in capsys.readouterr().err
