"""scripts/engine_diff.py, on an index of source archives that the test makes."""

import io
import os
import subprocess
import sys
import tarfile
from importlib.metadata import version
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[1] / "scripts" / "engine_diff.py"

pytestmark = pytest.mark.slow


def add_release(index, package, number, source):
    name = f"{package}-{number}"
    setup = f"open({str(index / 'built')!r}, 'w')"
    with tarfile.open(index / f"{name}.tar.gz", "w:gz") as archive:
        for path, text in {"setup.py": setup, "src/lib.rs": source}.items():
            member = tarfile.TarInfo(f"{name}/{path}")
            member.size = len(text.encode())
            archive.addfile(member, io.BytesIO(text.encode()))


def engine_diff(index, *arguments):
    environ = os.environ | {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(index)}
    command = [sys.executable, SCRIPT, *arguments]
    return subprocess.run(command, env=environ, capture_output=True, text=True, check=False)


def test_newer_release_is_shown_but_not_built_and_is_no_failure(tmp_path):
    add_release(tmp_path, "aioquic", version("aioquic"), "same\n")
    add_release(tmp_path, "qh3", version("qh3"), "unchecked\n")
    add_release(tmp_path, "qh3", "99.0", "checked\n")
    done = engine_diff(tmp_path)
    assert done.returncode == 0, done.stderr
    assert f"aioquic {version('aioquic')} is already pinned" in done.stdout
    assert "-unchecked\n+checked\n" in done.stdout
    assert not (tmp_path / "built").exists()


def test_unknown_version_is_an_error(tmp_path):
    add_release(tmp_path, "qh3", version("qh3"), "unchecked\n")
    done = engine_diff(tmp_path, "qh3", "99.0")
    assert done.returncode == 1
    assert "no source archive qh3-99.0.tar.gz" in done.stderr
