"""Clients import nothing late: gevent may patch their threads, or they may drop privileges."""

import pytest

from tests.rigs.clients import output_of

pytestmark = pytest.mark.slow

# Finds the deferred imports in the source, so that a new one cannot be forgotten.
SCRIPT = """
import ast, sys
from pathlib import Path
from plumtree_quic import Client

client = Client(sys.argv[1])
kept = client.{call}
loaded = dict(sys.modules)
deferred = set()
for name, module in loaded.items():
    if name.startswith("plumtree_quic."):
        for function in ast.walk(ast.parse(Path(module.__file__).read_text())):
            for node in ast.walk(function) if hasattr(function, "returns") else ():
                if isinstance(node, ast.Import):
                    deferred.update(alias.name for alias in node.names)
                elif isinstance(node, ast.ImportFrom):
                    deferred.add(node.module)
                    if hasattr(package := loaded.get(node.module), "__path__"):
                        names = [each.name for each in node.names if each.name not in vars(package)]
                        deferred.update(node.module + "." + each for each in names)
print(*deferred - set(loaded))
"""
# Needed only to create a client or a typed map or topic, or by a node.
NOT_ON_CALL_PATHS = {
    "annotationlib",
    "ctypes",
    "difflib",
    "msgspec",
    "msgspec.inspect",
    "plumtree_quic.api.payloads.mirror_types",
    "plumtree_quic.client.tracing",
    "pydantic",
    "pydantic_core",
    "subprocess",
    "tomllib",
}
BLOCK_IMPORTS = """
from importlib.machinery import BuiltinImporter, FrozenImporter
sys.meta_path[:] = [BuiltinImporter, FrozenImporter]
"""


@pytest.mark.parametrize(
    ("call", "expected"), [("subscriber('t', print)", set()), ("subscribe('t')", {"asyncio"})]
)
async def test_no_deferred_import_remains_once_a_thread_runs(node, tmp_path, call, expected):
    missing = await output_of(SCRIPT.format(call=call), tmp_path)
    assert set(missing.split()) - NOT_ON_CALL_PATHS == expected


async def test_client_works_once_modules_are_unreadable(node, tmp_path):
    script = f"""
import queue, sys
from plumtree_quic import Client

client = Client(sys.argv[1], timeout=60)
{BLOCK_IMPORTS}
received = queue.Queue()
messages = client.subscribe("t", own=True)
client.subscriber("t", received.put, own=True, concurrency=2, retries=1)
client.broadcast_many([bytearray(b"x")], "t", headers=dict(a="b"))
client.members(), client.health(), client.shared_map("flags")
print(messages.get(60).payload, received.get().payload)

async def handle(message): ...
try:
    client.subscriber("t", handle)
except ImportError as error:
    print(error.name)
"""
    assert await output_of(script, tmp_path) == "b'x' b'x'\nasyncio"


async def test_async_client_works_once_modules_are_unreadable(node, tmp_path):
    script = f"""
import asyncio, sys
from plumtree_quic import AsyncClient

client = AsyncClient(sys.argv[1], timeout=60)
{BLOCK_IMPORTS}
async def main():
    received = asyncio.Queue()
    client.subscriber("t", received.put, own=True, concurrency=2, timeout=60)
    async with client:
        await client.members(), await client.health(), client.shared_map("flags")
        await client.broadcast(b"x", "t")
        print((await received.get()).payload)

asyncio.run(main())
"""
    assert await output_of(script, tmp_path) == "b'x'"
