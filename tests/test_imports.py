"""Importing a public name loads only what it needs, so that programs start quickly."""

import subprocess
import sys

import pytest

from tests.rigs.marks import rest_slow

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


@pytest.mark.parametrize(
    "name", rest_slow(["Node", "Client", "BlockingNode", "Request", "Message"], 2)
)
def test_import_does_not_load_network_or_crypto_modules(name):
    script = f"import sys; from plumtree_quic import {name}; print(*sys.modules)"
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    assert LAZY_MODULES.intersection(result.stdout.split()) == set()
