"""A process exits quietly on SIGTERM at any point of its startup, even as PID 1."""

import os
import shlex
import signal
import sys
from pathlib import Path

import pytest

from tests.rigs.systems import AS_ROOT, NATIVE, ROOT, python
from tests.rigs.terminals import identity

AS_PID_1 = ("unshare", "--pid", "--fork", "--kill-child", *AS_ROOT)
SCRIPT = Path(sys.executable).with_name("plumtree-quic")

# The first third-party import sends the signal, and fails if the process survives it.
SIGNAL_DURING_IMPORT = """
import os, signal, sys

class Finder:
    def find_spec(self, name, *_):
        if name in ("click", "rich", "attrs", "asyncio", "cryptography"):
            os.kill(os.getpid(), signal.{name})
            os._exit(99)

sys.meta_path.insert(0, Finder())
"""


def signaling(directory, name="SIGTERM"):
    (directory / "sitecustomize.py").write_text(SIGNAL_DURING_IMPORT.format(name=name))
    return {"PYTHONPATH": f"{directory}{os.pathsep}{ROOT}"}


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.parametrize(
    ("arguments", "status"),
    [
        (("-m", "plumtree_quic", "node"), 0),
        ((SCRIPT, "node"), 0),
        ((SCRIPT, "subscribe"), 143),
        ((SCRIPT, "cluster-member"), 143),
        (("-m", "plumtree_quic.sim"), 143),
    ],
    ids=["module", "script", "subscribe", "cluster-member", "seeds"],
)
def test_sigterm_during_imports_terminates_pid_1(tmp_path, arguments, status):
    assert python(signaling(tmp_path), *arguments, prefix=AS_PID_1, status=status) == ""


@pytest.mark.parametrize(
    ("prefix", "name", "status"),
    [
        ((), "SIGTERM", -signal.SIGTERM),
        ((), "SIGINT", 130),
        (("sh", "-c", 'trap "" HUP; exec "$@"', "sh"), "SIGHUP", 99),
    ],
    ids=["killed", "interrupted", "ignored"],
)
def test_other_processes_keep_the_default_signal_behavior(tmp_path, prefix, name, status):
    assert python(signaling(tmp_path, name), SCRIPT, "top", prefix=prefix, status=status) == ""


@pytest.mark.slow
@pytest.mark.linux
def test_image_preserves_a_sigterm_sent_before_python_starts():
    entry = (ROOT / "deploy/Containerfile").read_text().partition("ENTRYPOINT [")[2]
    *wrapper, _ = shlex.split(entry.partition("]")[0].replace(",", ""))
    early = ("bash", "-c", 'kill -TERM $$; exec "$@"', "bash")
    # Without the signal, the node would fail for lack of a certificate.
    assert python(NATIVE, SCRIPT, "node", prefix=(*AS_PID_1, *wrapper, *early)) == ""


@pytest.mark.slow
def test_module_level_node_exits_without_a_traceback(files):
    script = (
        "from plumtree_quic import *\n"
        f"node = Node(QuicConfig(*{identity(files, 'a')[1::2]}), listen='127.0.0.1:0')"
    )
    assert python(NATIVE, "-c", script) == ""
