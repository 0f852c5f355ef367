"""The scripts find their checkout however they are run, and rebuild only their own environments."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
SCRIPTS = {"demo": "", "mkcerts": "a", "mutate": "", "site": "", "soak": "seeds", "test": ""}
REACHED_PROGRAM = 42
# Stands in for the interpreter and the tools, so that nothing is installed.
FAKE_PYTHON = f"""#!/bin/sh
echo "$0 $*" >>"$CALLS"
case "$*" in
  "-m venv "*)
    mkdir -p "$3/bin" && cp "$0" "$3/bin/python" && cp "$0" "$3/bin/ruff"
    echo "prompt = '$5'" >"$3/pyvenv.cfg"
    [ -z "$FAIL_VENV" ] && touch "$3/bin/pip" ;;
  "-m pip "*) [ -f "${{0%/*}}/pip" ] ;;
  "-c import sys"* | "-c import fcntl"* | -V*) ;;
  *) exit {REACHED_PROGRAM} ;;
esac
"""


@pytest.fixture
def clone(tmp_path):
    clone = tmp_path / "my clone"
    shutil.copytree(ROOT / "scripts", clone / "scripts")
    (clone / "tests").mkdir()
    for name in ("pyproject.toml", "tests/constraints.txt"):
        shutil.copy(ROOT / name, clone / name)
    (tmp_path / "fake python").write_text(FAKE_PYTHON)
    (tmp_path / "fake python").chmod(0o755)
    return clone


def shell(clone, command):
    python = str(clone.parent / "fake python")
    env = {**os.environ, "PYTHON": python, "CALLS": str(clone / "calls")}
    return subprocess.run(
        ["bash", "-c", command], cwd=clone, env=env, capture_output=True, text=True, check=False
    )


def assert_runs(clone, command="scripts/mkcerts a"):
    done = shell(clone, command)
    assert done.returncode == REACHED_PROGRAM, (command, done.stderr)


def add_package(environment):
    package = environment / "lib" / "package.py"
    package.parent.mkdir(parents=True, exist_ok=True)
    package.touch()
    return package


@pytest.mark.slow
@pytest.mark.parametrize("script", SCRIPTS)
def test_script_finds_its_checkout(clone, tmp_path, script):
    project = tmp_path / "project"
    (project / "scripts").mkdir(parents=True)
    (project / "tools").symlink_to(clone / "scripts")
    (project / "scripts" / "relative").symlink_to(f"../tools/{script}")
    (project / "chained").symlink_to(project / "scripts" / "relative")
    for command in (
        f"cd ../project; tools/{script}",
        "cd ../project; scripts/relative",
        "cd ../project; bash chained",
        "cd ..; PATH=$PWD/project:$PATH chained",
        "cd ..; PATH=project:$PATH bash chained",
        f"cd ../project/tools; bash {script}",
        f"CDPATH=../project scripts/{script}",
    ):
        assert_runs(clone, f"{command} {SCRIPTS[script]}")
    assert sorted(os.listdir(project)) == ["chained", "scripts", "tools"]
    assert (clone / "calls").read_text().count("--editable") == 1


def test_copy_in_another_project_installs_nothing(clone):
    (clone / "pyproject.toml").write_text('[project]\nname = "shop"\n')
    assert "not a plumtree-quic checkout" in shell(clone, "scripts/mkcerts a").stderr
    assert not (clone / ".venv").exists()


@pytest.mark.parametrize("kind", ["broken", "without pip", "linked"])
@pytest.mark.parametrize(
    ("name", "command"),
    [(".venv", "mkcerts a"), (".venv-fuzz", "soak fuzz")],
)
def test_foreign_environment_is_left_alone(clone, tmp_path, name, command, kind):
    if name != ".venv":
        assert_runs(clone)
    environment = clone / name
    package = add_package(environment)
    (environment / "installed-cli").touch()  # an earlier release installed into it
    (environment / "pyvenv.cfg").write_text(f"command = python -m venv --clear {environment}\n")
    if kind == "without pip":
        shell(clone, f'FAIL_VENV=1 "$PYTHON" -m venv {name}')
    if kind == "linked":
        (environment / "pyvenv.cfg").write_text("prompt = 'plumtree-quic-scripts'\n")
        environment.symlink_to(environment.rename(tmp_path / "shared"))
    before = sorted(environment.rglob("*"))
    done = shell(clone, f"scripts/{command}")
    assert done.returncode == 1
    assert "move it away" in done.stderr
    assert package.exists()
    assert sorted(environment.rglob("*")) == before
    environment.rename(tmp_path / "moved")
    assert_runs(clone, f"scripts/{command}")


def test_foreign_environment_with_pip_is_used_but_not_adopted(clone):
    shell(clone, '"$PYTHON" -m venv .venv')
    package = add_package(clone / ".venv")
    assert_runs(clone)
    (clone / ".venv/bin/python").unlink()
    assert shell(clone, "scripts/mkcerts a").returncode == 1
    assert package.exists()


def test_half_created_environment_is_rebuilt_around_a_nested_one(clone):
    assert "python3-venv" in shell(clone, "FAIL_VENV=1 scripts/mkcerts a").stderr
    package = add_package(clone / ".venv/nested")
    assert_runs(clone)
    assert package.exists()


@pytest.mark.slow
def test_environment_that_the_user_created_over_ours_is_left_alone(clone):
    shell(clone, "FAIL_VENV=1 scripts/mkcerts a")
    shutil.rmtree(clone / ".venv/bin")
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", clone / ".venv"], check=True)
    package = add_package(clone / ".venv")
    assert "move it away" in shell(clone, "scripts/mkcerts a").stderr
    assert package.exists()


@pytest.mark.parametrize("command", ["scripts/demo", "scripts/mkcerts a"])
def test_first_commands_install_the_extra_for_plots(clone, command):
    assert_runs(clone, command)
    assert "--editable .[cli,admin,sim,testing,turbo]" in (clone / "calls").read_text()
