"""Shared maps through the clients and `plumtree-quic map`."""

import asyncio
import json

import pytest
from click.testing import CliRunner

from plumtree_quic import AsyncClient, Client, ConfigError, MapNotReady, PlumtreeError
from plumtree_quic.cli.main import group
from plumtree_quic.cli.map_import import read_values
from tests.rigs.clients import serving


@pytest.fixture
async def flags(pki, tmp_path):
    async with serving(pki, tmp_path) as node:
        yield node.shared_map("flags")


@pytest.fixture
def run(tmp_path):
    async def run(command, *arguments):
        words = ["map", command, "--state-dir", str(tmp_path), "flags", *map(str, arguments)]
        result = await asyncio.to_thread(CliRunner().invoke, group, words, catch_exceptions=False)
        return result.stdout

    return run


async def test_async_client_reads_writes_and_watches_across_a_restart(pki, tmp_path):
    async with AsyncClient(tmp_path) as client:
        shared = client.shared_map("flags", int)
        async with serving(pki, tmp_path) as node:
            node.shared_map("flags")
            for read in (shared.snapshot, lambda: shared.get("a")):
                with pytest.raises(MapNotReady):
                    await read()
            with pytest.raises(ConfigError, match="has not opened map 'other'"):
                await client.shared_map("other").ready()
            await shared.put_many({"a": 1, "b": 2})
            await shared.delete("b")
            assert (await shared.get("a"), await shared.get("b", 0)) == (1, 0)
            updates = shared.watch()
            assert await anext(updates) == ("a", 1)
            waiting = asyncio.ensure_future(anext(updates))
            await asyncio.sleep(0.05)
        async with serving(pki, tmp_path) as node:  # without a file, it starts empty
            node.shared_map("flags")
            assert await waiting == ("a", None)


async def test_blocking_client_moves_a_map_of_many_pages(flags, tmp_path):
    values = {f"key{number}": bytes([number]) * 30_000 for number in range(20)}

    def use():
        with Client(tmp_path) as client:
            shared = client.shared_map("flags")
            shared.ready()
            shared.put_many(values)
            return shared.snapshot(), next(shared.watch("key7"))

    assert await asyncio.to_thread(use) == (values, ("key7", values["key7"]))
    assert flags == values


async def test_commands_and_an_exact_export(flags, run, tmp_path):
    await run("put", "a", "on")
    await flags.put_many({"binary": b"\xff\0\xc3", "gone": b""})
    await run("delete", "gone")
    assert (await run("get", "a"), await run("list")) == ("on", "a\nbinary\n")
    with pytest.raises(PlumtreeError, match="not set"):
        await run("get", "gone")
    before, file = dict(flags), tmp_path / "export"
    file.write_text(await run("export"))
    await flags.put_many({"a": b"off", "binary": b""})
    await run("import", file)
    assert flags == before


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    "text",
    [
        json.dumps({"checkout.v2": "grün", "checkout.limits": [1, True]}, indent=1),
        '[checkout]\nv2 = "grün"  # on\nlimits = [1, true]\n',
    ],
    ids=["json", "toml"],
)
def test_import_reads_files_as_people_save_them(text, encoding, tmp_path):
    (file := tmp_path / "flags").write_bytes(text.replace("\n", "\r\n").encode(encoding))
    assert read_values(file) == {"checkout.v2": "grün".encode(), "checkout.limits": b"[1,true]"}


async def test_invalid_file_changes_nothing(flags, run, tmp_path):
    large = ",".join(f'"{number}": "{"x" * 32_000}"' for number in range(140))
    await flags.ready()
    for rest in (
        *('"b": SECRET}', '"a": "SECRET"}', '"b": null}', '"": "SECRET"}', '"b": NaN}'),
        *('"b": "\\ud800"}', f'"b": "{"x" * 40_000}"}}', large + "}", '"b":' + "[" * 100_000),
    ):
        (file := tmp_path / "flags.json").write_text('{"a": "valid", ' + rest)
        with pytest.raises(PlumtreeError) as raised:
            await run("import", file)
        assert "SECRET" not in str(raised.value)
    assert flags == {}
