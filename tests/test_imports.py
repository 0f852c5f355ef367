"""An import of a public name loads no more than the name needs, so programs start at once."""

import subprocess
import sys

import pytest

# What only a node needs, once it has been made, or only a rare setting or file.
LATER = {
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


@pytest.mark.parametrize("name", ["Node", "BlockingNode", "Request", "Message", "Client"])
def test_a_plain_import_loads_no_network_and_no_certificates(name):
    script = f"import sys; from plumtree_quic import {name}; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert LATER.intersection(done.stdout.split()) == set()
