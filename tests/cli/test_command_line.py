"""Properties of every command. Usage errors are one line that names the cause, with exit code 2."""

import importlib
import io
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import click
import pytest

from plumtree_quic.cli import certs
from plumtree_quic.cli.main import COMMANDS, SECTIONS, group, run
from plumtree_quic.config import Settings


def commands():
    """Yield each command with the words that invoke it."""
    for name, (target, _) in COMMANDS.items():
        module, _, attribute = target.partition(":")
        command = getattr(importlib.import_module(module), attribute)
        if isinstance(command, click.Group):
            yield from (((name, inner), each) for inner, each in command.commands.items())
        else:
            yield (name,), command


ALL_COMMANDS = [pytest.param(words, command, id=" ".join(words)) for words, command in commands()]


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def usage_error(capsys, *arguments):
    """Run a command that must fail with a usage error, and return the error line."""
    code = run(arguments)
    output = capsys.readouterr()
    assert output.out == ""
    assert output.err.startswith("error: ")
    assert output.err.count("\n") == 1
    assert code == 2
    return output.err


@pytest.mark.parametrize(("words", "command"), ALL_COMMANDS)
def test_unknown_option_is_reported(capsys, words, command):
    assert "--no-such-thing" in usage_error(capsys, *words, "--no-such-thing")


@pytest.mark.parametrize(("words", "command"), ALL_COMMANDS)
def test_invalid_number_or_choice_names_its_option(capsys, words, command):
    for option in command.params:
        if isinstance(option, click.Option) and isinstance(
            option.type, click.types.IntParamType | click.types.FloatParamType | click.Choice
        ):
            flag = max(option.opts, key=len)
            assert flag in usage_error(capsys, *words, flag, "so\nso")


@pytest.mark.parametrize(("words", "command"), ALL_COMMANDS)
def test_path_with_an_unset_variable_creates_no_directory(capsys, words, command):
    for option in command.params:
        if isinstance(option, click.Option) and option.metavar in ("FILE", "DIR", "PATH"):
            flag = max(option.opts, key=len)
            required = [] if words != ("sim",) else ["stable"]
            required += ["shop"] if words[:1] == ("queue",) else []
            required += ["--nodes", "2"] if words == ("cluster-member",) else []
            needed = [
                each
                for other in command.params
                if isinstance(other, click.Option) and other.required and other is not option
                for each in (max(other.opts, key=len), "2")
            ]
            output = usage_error(capsys, *words, *required, *needed, flag, "$NOT_SET_ANYWHERE/x")
            assert "the variable NOT_SET_ANYWHERE is not set" in output
            assert os.listdir() == []


def test_wait_rejects_an_unknown_condition_without_a_node(capsys):
    for word in ("helthy", "peers", "peers=", "peers=x", ""):
        assert "healthy, ready, converged or peers=N" in usage_error(
            capsys, "wait", "--state-dir", "s", word
        )


def test_state_dir_variable_expands_the_home_directory(capsys, monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("PLUMTREE_STATE_DIR", '"~/state"\r')
    assert run(["status"]) == 1
    assert f"{tmp_path}/state/admin.sock" in capsys.readouterr().err


@pytest.mark.parametrize("encoding", ["ascii", "latin-1", "utf-8"])
def test_config_show_works_in_any_stdout_encoding(monkeypatch, encoding):
    written = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(written, encoding))
    assert run(["config", "show", "--set", "zone=Zürich €", "--cluster", "orders"]) == 0
    text = written.getvalue().decode(encoding)
    assert "shutdown_timeout" in text
    # In any encoding, the output is a configuration file with the same values.
    with open("node.toml", "w", encoding=encoding) as file:
        file.write(text)
    assert Settings.read({"PLUMTREE_CONFIG": "node.toml"}).config.zone == "Zürich €"


def test_timeout_accepts_a_unit(capsys):
    for command in (("config", "check"), ("connect", "127.0.0.1:1")):
        assert "0.1 to 60 s" in usage_error(capsys, *command, "--timeout", "2m")
        assert "'soon' is not a duration" in usage_error(capsys, *command, "--timeout", "soon")
        assert "timeout" not in usage_error(capsys, *command, "--timeout", "500ms", "--no-such")


def test_invalid_plot_directory_is_rejected_before_the_run(capsys):
    with open("file", "w"):
        pass
    assert "--pictures file cannot be created: File exists" in usage_error(
        capsys, "sim", "stable", "--pictures=file"
    )


def test_invalid_instance_name_is_reported_with_its_option(capsys):
    output = usage_error(capsys, "node", "--instance", "Web 1")
    assert output.startswith("error: --instance: instance 'Web 1' must have 1 to 63 lower-case")


def test_every_command_is_in_exactly_one_help_section():
    assert sorted(name for names in SECTIONS.values() for name in names) == sorted(COMMANDS)


def test_help_describes_the_product_first_and_lists_benchmarks_and_simulation_last(capsys):
    assert run(["--help"]) == 0
    description, _, listing = capsys.readouterr().out.partition("Options:")
    assert "Brokerless pub/sub and RPC for Python services" in description
    listed = [name for name in re.findall(r"(?m)^  (\S+)  ", listing) if name in COMMANDS]
    assert listed[0] == "node"
    assert listed[-3:] == ["cluster", "cluster-member", "sim"]
    assert re.findall(r"(?m)^(\S.*):$", listing)[-1] == "Benchmarks and simulation"
    # Scripts written for earlier releases read the commands that follow this heading.
    assert set(re.findall(r"(?m)^  ([a-z-]+)  ", listing.partition("\nCommands:")[2])) == {
        *COMMANDS
    }


@pytest.mark.parametrize("script", ["soak", "test"])
def test_scripts_print_their_help_without_running_anything(script):
    path = Path(__file__).parents[2] / "scripts" / script
    done = subprocess.run([path, "--help"], capture_output=True, text=True, check=True)
    assert done.stdout.startswith(f"Usage: scripts/{script} ")
    assert done.stderr == ""


@pytest.mark.parametrize(
    "words",
    [*(each.values[0] for each in ALL_COMMANDS), *(("certs", name) for name in certs.SUBCOMMANDS)],
    ids=" ".join,
)
def test_help_ends_with_examples_that_parse(words, capsys):
    assert run([*words, "--help"]) == 0
    shown = capsys.readouterr().out
    examples = shown[shown.index("Examples:") :].replace("\\\n", "").splitlines()[1:]
    assert examples
    for line in examples:
        program, *arguments = shlex.split(re.split(" [|<]", line)[0])
        assert program == "plumtree-quic"
        _, called, rest = group.resolve_command(click.Context(group), arguments)
        while isinstance(called, click.Group) and rest and rest[0] in called.commands:
            called = called.commands[rest.pop(0)]
        if called is certs.certs and rest[0] in certs.SUBCOMMANDS:
            called = getattr(certs, rest.pop(0))
        called.make_parser(click.Context(called)).parse_args(rest)  # raises for unknown options


@pytest.mark.parametrize(("words", "command"), ALL_COMMANDS)
def test_every_option_has_help_text(words, command):
    assert [
        each.name for each in command.params if isinstance(each, click.Option) and not each.help
    ] == []
