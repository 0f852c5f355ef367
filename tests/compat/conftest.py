"""The released versions: their packages, which lie here as wheels."""

import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

HERE = Path(__file__).parent
RELEASES = ("0.1.0", "0.2.0")
# What else is in the environment is for none of these processes.
PLAIN = {
    name: os.environ[name] for name in ("HOME", "LANG", "PATH", "TMPDIR") if name in os.environ
}


@pytest.fixture(scope="session", params=RELEASES)
def release(request):
    """Each released version in turn."""
    return request.param


@pytest.fixture(scope="session")
def released(release, tmp_path_factory):
    """The environment of a process that runs that release."""
    unpacked = tmp_path_factory.mktemp("released")
    with zipfile.ZipFile(HERE / f"plumtree_quic-{release}-py3-none-any.whl") as wheel:
        wheel.extractall(unpacked)
    environ = PLAIN | {"PYTHONPATH": str(unpacked)}
    asked = [sys.executable, "-c", "import plumtree_quic; print(plumtree_quic.__file__)"]
    done = subprocess.run(asked, env=environ, cwd=unpacked, capture_output=True, text=True)
    assert done.stdout.startswith(str(unpacked)), done
    return environ


@pytest.fixture(scope="session")
def current():
    """The environment of a process that runs the version under test."""
    return PLAIN
