"""Commands and clients take their defaults from the file named by PLUMTREE_CONFIG."""

import asyncio
import json
import subprocess
from pathlib import Path

import pytest

from plumtree_quic import ConfigError, Node
from plumtree_quic.cli.main import run
from plumtree_quic.client import resolve_state_dir
from plumtree_quic.security.certs import DevCa
from tests.cli.test_command_line import commands
from tests.rigs.terminals import PROGRAM
from tests.rigs.waiting import WAIT_S

# These read all settings, and have their own tests.
FULL_READERS = {"node", "config", "cluster-member"}
STATE_DIR_COMMANDS = [
    pytest.param(command, id=" ".join(words))
    for words, command in commands()
    if words[0] not in FULL_READERS and any("--state-dir" in each.opts for each in command.params)
]


@pytest.fixture
def config(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PLUMTREE_CONFIG", "node.toml")
    path = Path("node.toml")
    path.write_text('[node]\nstate_dir = "from-file"')
    return path


@pytest.mark.usefixtures("config")
@pytest.mark.parametrize("command", STATE_DIR_COMMANDS)
def test_every_command_finds_the_state_directory(command, monkeypatch):
    (option,) = (each for each in command.params if each.name == "state_dir")
    monkeypatch.setattr(command, "params", [option])
    monkeypatch.setattr(command, "no_args_is_help", False)
    assert command.make_context("test", []).params == {"state_dir": "from-file"}


@pytest.mark.usefixtures("config")
def test_flag_and_variable_override_the_file(capsys, monkeypatch):
    monkeypatch.setenv("SOURCE", "variable")
    for variable, flags, expected in (
        ("", [], "from-file"),
        ('""', [], "from-file"),  # docker --env-file keeps quotes
        ("from-variable", [], "from-variable"),
        ('"from-$SOURCE"\r', [], "from-variable"),
        ("from-variable", ["--state-dir", "from-flag"], "from-flag"),
    ):
        monkeypatch.setenv("PLUMTREE_STATE_DIR", variable)
        assert run(["status", *flags]) == 1
        assert f"{expected}/admin.sock" in capsys.readouterr().err
        assert resolve_state_dir(flags[1] if flags else None) == expected


def test_only_the_needed_value_is_expanded(config, monkeypatch):
    monkeypatch.setenv("SERVICE", "shop")
    config.write_text('[node]\nstate_dir = "run/$SERVICE"\nkey = "$CREDENTIALS_NOT_SET/key"')
    assert resolve_state_dir(None) == "run/shop"


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("[node]\nstate_dir = 5", "node.toml [node] state_dir"),
        ('[node]\nstatedir = "x"', "unknown key"),
        ("[node", "PLUMTREE_CONFIG: "),
        ('[node]\nstate_dir = ""', "Missing option '--state-dir'"),
        ("", "Missing option '--state-dir'"),
    ],
)
def test_unusable_file_is_reported_only_if_it_is_needed(config, capsys, text, error):
    config.write_text(text)
    assert run(["status"]) == 2
    assert error in capsys.readouterr().err
    with pytest.raises(ConfigError):
        resolve_state_dir(None)
    assert run(["status", "--help"]) == 0
    assert run(["status", "--state-dir", "none"]) == 1


async def test_connect_uses_the_credentials_and_cluster_of_the_file(config):
    ca = DevCa.create(Path("certs"))
    for name in "ab":
        ca.issue(name)
    settings = {"cert": "certs/a.crt", "key": "certs/a.key", "ca": "certs/ca.crt"}
    settings |= {"cluster": "blue", "listen": "127.0.0.1:0"}
    config.write_text("[node]\n" + "".join(f'{k} = "{v}"\n' for k, v in settings.items()))
    environ = {"PLUMTREE_CERT": "certs/b.crt", "PLUMTREE_KEY": "certs/b.key"}
    async with Node.from_env(environ | {"PLUMTREE_CONFIG": str(config)}) as node:
        arguments = ["connect", node.address, "--timeout", str(WAIT_S)]
        assert await asyncio.to_thread(run, arguments) == 0
        assert await asyncio.to_thread(run, [*arguments, "--cluster", "green"]) == 1


@pytest.mark.slow
def test_invalid_setting_is_logged_in_the_format_of_the_file(config):
    config.write_text('[node]\nlog_format = "json"\ninstance = "Not Valid"')
    result = subprocess.run([*PROGRAM, "node"], capture_output=True, text=True, check=False)
    assert result.returncode == 2
    assert json.loads(result.stderr)["event"] == "node.failed"
