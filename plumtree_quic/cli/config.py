"""`plumtree-quic config show` and `config check`: the settings of a node, and whether it would run
well.

Both take the flags of `plumtree-quic node`. checklist.py has the checks.
"""

import json
import logging
import shutil
import sys
import textwrap
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import click

from plumtree_quic.cli.flags import read_settings, seconds, settings_flags
from plumtree_quic.config import Setting

if TYPE_CHECKING:
    from plumtree_quic.cli.preflight import Finding

_WORDS = {"pass": ("pass", "green"), "warning": ("warn", "yellow"), "failure": ("FAIL", "red")}
# The column of a check's text, after its verdict and its name.
_COLUMN = 22


@click.group()
def config() -> None:
    """Show the settings that a node would have, and check whether it would run well with them."""


@config.command(short_help="Every setting, and where it came from.")
@settings_flags
@click.option("--json", "as_json", is_flag=True, help="One JSON object.")
def show(as_json: bool, **flags: Any) -> None:
    """Print every setting and its place: a flag, a variable, the file, the preset.

    The output is a configuration file: `plumtree-quic config show > node.toml`, then `plumtree-quic
    node --config node.toml`. It never contains secrets.
    """
    settings = tuple(read_settings(flags))
    if as_json:
        tables: dict[str, dict[str, object]] = {}
        for each in settings:
            value = {"is_secret": True} if each.is_secret else {"value": each.value}
            tables.setdefault(each.table, {})[each.key] = {**value, "from": each.place}
        click.echo(json.dumps(tables))
        return
    lines = [(each, _line(each)) for each in settings]
    width = min(44, max(len(line) for _, line in lines))
    table = ""
    for each, line in lines:
        if each.table != table:
            click.echo(f"{'' if not table else chr(10)}[{each.table}]")
            table = each.table
        click.echo(f"{line:<{width}}  # {_visible(each.place)}")


def _line(setting: Setting) -> str:
    """Return a setting as a line of TOML. A setting without a value becomes a comment."""
    if setting.is_secret:
        return f"# {setting.key}: never shown"
    if setting.value is None and setting.table == "node":
        return f"# {setting.key}: none"
    return f"{setting.key} = {_toml(setting.value)}"


def _toml(value: object) -> str:
    match value:
        case None:
            return '"none"'
        case bool():
            return str(value).lower()
        case str():
            return '"' + _visible(value.replace("\\", "\\\\").replace('"', '\\"')) + '"'
        case tuple():
            return "[" + ", ".join(_toml(each) for each in value) + "]"
        case _:
            return str(value)


def _visible(text: str) -> str:
    """Escape characters that control a terminal or that standard output cannot encode, as TOML
    does.
    """
    is_utf = (sys.stdout.encoding or "utf-8").lower().startswith("utf")
    return "".join(
        each if each.isprintable() and (is_utf or each.isascii()) else f"\\U{ord(each):08x}"
        for each in text
    )


def _unlogged(findings: "Iterator[Finding]") -> "Iterator[Finding]":
    """Drop log lines, because the list contains whatever they say."""
    logging.disable(logging.CRITICAL)
    try:
        yield from findings
    finally:
        logging.disable(logging.NOTSET)


def _beside(text: str) -> str:
    """Indent further lines on a terminal. For a file or `grep` it stays one line."""
    if not sys.stdout.isatty():
        return text
    width = max(shutil.get_terminal_size().columns - _COLUMN, 20)
    lines = textwrap.wrap(text, width, break_long_words=False, break_on_hyphens=False)
    return f"\n{' ' * _COLUMN}".join(lines)


@config.command(short_help="What would keep a node from running well here.")
@settings_flags
@click.option("--json", "as_json", is_flag=True, help="One JSON object.")
@click.option(
    "--timeout",
    type=seconds(0.1, 60.0),
    default=5.0,
    show_default=True,
    metavar="SECONDS",
    help="For the handshake with a seed.",
)
def check(as_json: bool, timeout: float, **flags: Any) -> int:
    """Check what a node needs before it starts here: files, port, buffers, seeds.

    Each line passes, warns or fails, and names the remedy. Exits with 0 if no check fails. The
    command changes nothing, and joins no cluster.
    """
    # It loads a QUIC stack, which `show` does not need.
    from plumtree_quic.cli.preflight import walk

    settings = read_settings(flags)
    counts = dict.fromkeys(_WORDS, 0)
    findings = []
    for finding in _unlogged(walk(settings, timeout)):
        verdict = finding.verdict.value
        counts[verdict] += 1
        findings.append(
            {"check": finding.check, "verdict": verdict, "said": finding.said, "fix": finding.fix}
        )
        if not as_json:
            word, colour = _WORDS[verdict]
            said = _beside(finding.said)
            click.echo(f"{click.style(word, fg=colour)}  {finding.check:<14}  {said}")
            if finding.fix:
                click.echo(f"{'fix:':>20}  {_beside(finding.fix)}")
    if as_json:
        click.echo(json.dumps({"ok": not counts["failure"], "findings": findings}))
    else:
        click.echo("{pass} passed, {warning} with a warning, {failure} failed".format(**counts))
    return 1 if counts["failure"] else 0
