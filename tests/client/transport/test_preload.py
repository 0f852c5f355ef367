"""The threads of a blocking `Client` never import, because gevent may patch them meanwhile."""

import pytest

from tests.rigs.clients import output_of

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
FOR_SUBSCRIBERS = {
    "asyncio",
    "plumtree_quic.client.subscribers.subscriber",
    "plumtree_quic.client.subscribers.threads",
}


@pytest.mark.parametrize(
    ("call", "expected"), [("subscriber('t', print)", set()), ("subscribe('t')", FOR_SUBSCRIBERS)]
)
async def test_no_deferred_import_remains_once_a_thread_runs(node, tmp_path, call, expected):
    missing = await output_of(SCRIPT.format(call=call), tmp_path)
    assert set(missing.split()) - NOT_ON_CALL_PATHS == expected
