"""Importing a public name loads only what it needs, so that programs start quickly."""

import subprocess
import sys

import pytest

from plumtree_quic.security.certs import DevCa

pytestmark = pytest.mark.slow

# Needed only once a node is created, or by a rare setting or file format.
LAZY_MODULES = {
    "OpenSSL",
    "aioquic",
    "certifi",
    "cryptography",
    "email",
    "plumtree_quic.net",
    "plumtree_quic.driver.driver",
    "plumtree_quic.node.lifecycle",
    "plumtree_quic.proto.core",
    "plumtree_quic.proto.effects",
    "plumtree_quic.security",
    "plumtree_quic.sim",
    "plumtree_quic.store.sqlite",
    "service_identity",
    "sqlite3",
    "tomllib",
}


# A running node does not pay for features that it does not use.
UNUSED_MODULES = {
    "difflib",
    "importlib.metadata",
    "plumtree_quic.messages.groups",
    "plumtree_quic.messages.maps",
    "plumtree_quic.security.certs",
    "plumtree_quic.store.memory",
    "sqlite3",
}
RUN_A_NODE = """
import asyncio, sys
from plumtree_quic import Node, QuicConfig

async def main():
    async with Node(QuicConfig("a.crt", "a.key", "ca.crt"), listen="127.0.0.1:0") as node:
        await node.broadcast(b"x")
        print(*sys.modules)

asyncio.run(main())
"""
# Startup time grows with these counts. Before raising a limit, check whether the new modules can be
# loaded when their feature is registered, and whether the new classes can use structs.py.
MAX_MODULES = 412
MAX_CLASSES = 486
MAX_COMPILED_METHODS = 130
LIST_METHODS = """
import attrs

for name, module in list(sys.modules.items()):
    for cls in vars(module).values() if name.startswith("plumtree_quic.") else ():
        if isinstance(cls, type) and cls.__module__ == name and attrs.has(cls):
            methods = [vars(cls).get(method) for method in ("__repr__", "__eq__", "__hash__")]
            codes = [method.__code__ for method in methods if hasattr(method, "__code__")]
            print(sum(code.co_filename.startswith("<attrs") for code in codes))
"""


def test_running_node_does_not_load_unused_features(tmp_path):
    DevCa.create(tmp_path).issue("a")
    command = [sys.executable, "-c", RUN_A_NODE]
    result = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path)
    assert result.returncode == 0, result.stderr
    assert UNUSED_MODULES.intersection(result.stdout.split()) == set()


def test_startup_work_stays_within_its_budget(tmp_path):
    DevCa.create(tmp_path).issue("a")
    command = [sys.executable, "-c", RUN_A_NODE + LIST_METHODS]
    result = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path)
    assert result.returncode == 0, result.stderr
    modules, *methods_per_class = result.stdout.splitlines()
    assert 0 < sum(name.startswith("plumtree_quic") for name in modules.split()) <= MAX_MODULES
    assert 0 < len(methods_per_class) <= MAX_CLASSES
    assert 0 < sum(map(int, methods_per_class)) <= MAX_COMPILED_METHODS


WITHOUT_FURTHER_IMPORTS = """
import asyncio, sys
from plumtree_quic import Node, PlumtreeConfig, QuicConfig, StorageConfig

def make_node(name):
    quic = QuicConfig(f"{name}.crt", f"{name}.key", "ca.crt")
    config = PlumtreeConfig.lan(max_message_size=1 << 20, storage=StorageConfig(enabled=True))
    return Node(quic, config, listen="127.0.0.1:0", state_dir=name)

class Recorder:
    def find_spec(self, name, *_):
        print(name)

async def main():
    a, b = make_node("a"), make_node("b")
    a.handler("echo")(lambda request: request.payload)
    async with a, b:
        sys.meta_path.insert(0, Recorder())
        await b.join([a.address.replace("127.0.0.1", "localhost")])
        await a.wait_for_peers(1)
        async with a.subscribe("t") as subscription:
            receipt = await b.broadcast(bytes(200_000), "t")
            await anext(subscription)
            await receipt.covered(1)
        await b.request_any(b"x", handler="echo")
        a.health(), a.stats(), a.members()

asyncio.run(main())
"""


def test_started_node_needs_no_further_imports(tmp_path):
    """After dropping its privileges, a service may be unable to read its own code."""
    ca = DevCa.create(tmp_path)
    ca.issue("a")
    ca.issue("b")
    command = [sys.executable, "-c", WITHOUT_FURTHER_IMPORTS]
    result = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path)
    assert (result.returncode, result.stdout) == (0, ""), result.stderr


@pytest.mark.parametrize("name", ["Node", "Client", "BlockingNode", "Request", "Message"])
def test_import_does_not_load_network_or_crypto_modules(name):
    script = f"import sys; from plumtree_quic import {name}; print(*sys.modules)"
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    assert LAZY_MODULES.intersection(result.stdout.split()) == set()
