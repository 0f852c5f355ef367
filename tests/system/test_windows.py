"""On Windows, the library and the command line point to WSL."""

import pytest

from tests.rigs.systems import NATIVE, python

pytestmark = pytest.mark.slow

WINDOWS = """
import os, runpy, sys
import pytest
sys.platform = "win32"
sys.modules.update(dict.fromkeys(("fcntl", "grp", "pwd", "resource", "termios")))
del os.geteuid, os.register_at_fork
"""

IMPORTS = """
import plumtree_quic.testing.plugin
from plumtree_quic import PlumtreeError
for name in ("Node", "BlockingNode", "Client", "AsyncClient", "QuicConfig", "SqliteStore"):
    with pytest.raises(PlumtreeError, match="WSL"):
        exec(f"from plumtree_quic import {name}")
for line in ("from plumtree_quic.testing import cluster", "import plumtree_quic.admin.server"):
    with pytest.raises(ImportError, match="WSL"):
        exec(line)
"""


def test_imports_name_wsl_but_the_pytest_plugin_loads():
    python(NATIVE, "-c", WINDOWS + IMPORTS)


def test_command_names_wsl_in_one_line():
    script = WINDOWS + "runpy.run_module('plumtree_quic', run_name='__main__')"
    [line] = python(NATIVE, "-c", script, "node", status=1).splitlines()
    assert line.startswith("error: ")
    assert "WSL" in line
