"""Runs Python natively, or under the macOS emulation in tests/rigs/macos."""

import os
import subprocess
import sys
from pathlib import Path

from tests.rigs.waiting import WAIT_S

ROOT = Path(__file__).parents[2]
NATIVE = {"PYTHONPATH": str(ROOT)}
MACOS = {"PYTHONPATH": f"{ROOT / 'tests/rigs/macos'}:{ROOT}"}
# Options for `unshare`. Root needs no user namespace, and in one could not read a checkout in
# another user's home directory.
AS_ROOT = () if os.geteuid() == 0 else ("--map-root-user",)


def python(env, *arguments, prefix=(), status=0):
    """Run Python with these variables, check its exit status, and return all of its output."""
    done = subprocess.run(
        [*prefix, sys.executable, *map(str, arguments)],
        env={**os.environ, **env},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=WAIT_S,
        check=False,
    )
    assert done.returncode == status, done.stdout
    return done.stdout
