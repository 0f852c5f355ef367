"""Fixtures that run the released versions, whose wheels are in this directory."""

import fcntl
import functools
import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from tests.rigs.marks import sweep

HERE = Path(__file__).parent
# The version of aioquic for each release. scripts/venv installs them in RELEASED_LIBRARIES, except
# for the version in tests/constraints.txt, which the environment has anyway.
AIOQUIC = {
    "0.1.0": "1.7.2",
    "0.2.0": "1.7.2",
    "0.3.0": "1.9.3",
    "0.4.0": "1.9.3",
    "0.5.0": "1.9.3",
    "0.6.0": "1.9.3",
    "0.7.0": "1.9.3",
    "0.8.0": "1.11.0",
}
RELEASES = tuple(AIOQUIC)
RELEASED_LIBRARIES = Path(sys.prefix) / "compat"
# The only environment variables that the subprocesses inherit.
BASE_ENVIRON = {
    name: os.environ[name] for name in ("HOME", "LANG", "PATH", "TMPDIR") if name in os.environ
}


def since(first, *, ci=None):
    """Return a mark that limits a test to the release `first` and later ones."""
    return between(first, RELEASES[-1], ci=ci)


def between(first, last, *, ci=None):
    """Return a mark that limits a test to the releases from `first` to `last`.

    With `ci`, CI runs only those releases and `last`. See `sweep`.
    """
    releases = RELEASES[RELEASES.index(first) : RELEASES.index(last) + 1]
    if ci is not None:
        releases = sweep(releases, ci=[*ci, last])
    return pytest.mark.parametrize("release", releases, indirect=True)


@pytest.fixture(scope="session", params=RELEASES)
def release(request):
    """Each released version in turn."""
    return request.param


@pytest.fixture(scope="session")
def released(release, tmp_path_factory):
    """The environment for a process that runs `release`."""
    directory = tmp_path_factory.getbasetemp()
    is_worker = "PYTEST_XDIST_WORKER" in os.environ
    return _unpack(release, directory.parent if is_worker else directory)


# All tests and workers share one copy of a release, because each copy has to be compiled. A fixture
# alone is not enough: pytest drops its value whenever its parameter changes.
@functools.cache
def _unpack(release, directory):
    unpacked = directory / f"released-{release}"
    with (HERE / f"plumtree_quic-{release}-py3-none-any.whl").open("rb") as wheel:
        fcntl.flock(wheel, fcntl.LOCK_EX)
        if not unpacked.exists():
            zipfile.ZipFile(wheel).extractall(unpacked)
    path = f"{unpacked}{os.pathsep}{RELEASED_LIBRARIES / AIOQUIC[release]}"
    environ = BASE_ENVIRON | {"PYTHONPATH": path}
    code = "import aioquic, plumtree_quic; print(aioquic.__version__, plumtree_quic.__file__)"
    command = [sys.executable, "-c", code]
    result = subprocess.run(command, env=environ, cwd=unpacked, capture_output=True, text=True)
    assert result.stdout.startswith(f"{AIOQUIC[release]} {unpacked}"), (
        f"run scripts/test to set up .venv: {result}"
    )
    return environ


@pytest.fixture(scope="session")
def current():
    """The environment for a process that runs the version under test."""
    return BASE_ENVIRON
