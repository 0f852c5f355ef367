"""Install hints work when pasted, and never send pip to PyPI for this package's name."""

import re
import shlex
import sys
import tomllib
from pathlib import Path

import pytest

from plumtree_quic import system

ROOT = Path(__file__).parents[2]
# The package's name with an extra, or as an argument of an installer.
INSTALL_BY_NAME = re.compile(
    r"""(?i)plumtree[-_]quic\[|\b(install|add)( -\S+)* ['"`]?plumtree[-_]quic(?![\w./-])"""
)


def command_in(hint):
    return shlex.split(hint.partition(" extra with: ")[2])


@pytest.mark.parametrize("extra", system.EXTRAS)
def test_hint_installs_the_requirements_in_pyproject_for_this_interpreter(extra, monkeypatch):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    monkeypatch.setattr(sys, "executable", "/my env/bin/python")
    hint = system.install_hint(extra)
    requirements = project["optional-dependencies"][extra]
    assert command_in(hint) == ["/my env/bin/python", "-m", "pip", "install", *requirements]
    assert "plumtree" not in hint
    assert ">" not in re.sub("'[^']*'", "", hint)  # a shell would treat it as a redirection


def test_hint_uses_uv_in_an_environment_without_pip(monkeypatch):
    monkeypatch.setitem(sys.modules, "pip", None)
    command = command_in(system.install_hint("cli"))
    assert command == ["uv", "pip", "install", "--python", sys.executable, *system.EXTRAS["cli"]]


@pytest.mark.parametrize(
    "advice",
    ["pip install plumtree-quic", "pip install -U 'plumtree_quic'", "needs plumtree-quic[cli]"],
)
def test_pattern_detects_advice_to_install_by_name(advice):
    assert INSTALL_BY_NAME.search(advice)


@pytest.mark.slow
def test_no_source_file_advises_installing_the_package_by_name():
    found = [
        f"{path.relative_to(ROOT)}: {match[0]}"
        for suffix in ("py", "js", "html")
        for path in (ROOT / "plumtree_quic").rglob(f"*.{suffix}")
        for match in INSTALL_BY_NAME.finditer(path.read_text())
    ]
    assert found == []
