"""The released versions: their packages, which lie here as wheels."""

import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

HERE = Path(__file__).parent
RELEASES = ("0.1.0", "0.2.0")
# Both releases need aioquic 1.7, which scripts/venv installs here.
RELEASED_LIBRARIES = Path(sys.prefix) / "compat"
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
    environ = PLAIN | {"PYTHONPATH": f"{unpacked}{os.pathsep}{RELEASED_LIBRARIES}"}
    code = "import aioquic, plumtree_quic; print(aioquic.__version__, plumtree_quic.__file__)"
    asked = [sys.executable, "-c", code]
    done = subprocess.run(asked, env=environ, cwd=unpacked, capture_output=True, text=True)
    assert done.stdout.startswith(f"1.7.2 {unpacked}"), f"run scripts/test to set up .venv: {done}"
    return environ


@pytest.fixture(scope="session")
def current():
    """The environment of a process that runs the version under test."""
    return PLAIN
