"""The package works outside the checkout, as the README says to install it."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
TEXT = (ROOT / "README.md").read_text()
(EXAMPLE,) = re.findall(r"```python\n(.*?)```", TEXT, re.DOTALL)
PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check", "--quiet")
# Only the package: what it needs is here, and is downloaded a second time in no test.
ALONE = ("--no-deps", "--no-build-isolation")


def run(*command, cwd, **variables):
    done = subprocess.run(
        command, cwd=cwd, env=os.environ | variables, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def make_wheel(where):
    run(*PIP, "wheel", *ALONE, "--wheel-dir", "wheels", str(ROOT), cwd=where)
    return "--no-index", "--find-links", "wheels", "plumtree-quic"


def name_repository(_where):
    return (f"git+{ROOT.as_uri()}",)


@pytest.mark.parametrize("source", [make_wheel, name_repository])
def test_the_first_example_runs_where_the_package_is_installed(source, tmp_path):
    run(*PIP, "install", *ALONE, "--target", "site", *source(tmp_path), cwd=tmp_path)
    own = {"cwd": tmp_path, "PYTHONPATH": str(tmp_path / "site")}
    where = run(sys.executable, "-c", "import plumtree_quic as p; print(p.__file__)", **own)
    assert where.startswith(str(tmp_path / "site"))
    run(sys.executable, "-m", "plumtree_quic", "certs", "a", "b", **own)
    assert "b'one coffee'" in run(sys.executable, "-c", EXAMPLE, **own)


def test_the_long_runs_need_no_pytest():
    """`scripts/soak` installs the extra `cli` alone for them."""
    rigs = re.findall(r"python -m (tests\.rigs\.\w+)", (ROOT / "scripts" / "soak").read_text())
    assert rigs
    program = f"import sys; sys.modules['pytest'] = None; import {', '.join(rigs)}"
    subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=True)
