"""What the package's source can print and log, for checking the documentation against it."""

import ast
import re
from functools import cache
from importlib import import_module

import attrs
import click

from plumtree_quic.admin.metrics import NodeMetrics
from plumtree_quic.cli.main import COMMANDS
from plumtree_quic.security.audit import KINDS
from tests.rigs.pages import ROOT

PACKAGE = ROOT / "plumtree_quic"


@attrs.frozen
class Source:
    """The result of scanning the package.

    Attributes:
        strings: string literals other than docstrings, as `string_value` returns them.
        events: the names of all log events.
        attributes: every `name.attribute` expression.
    """

    strings: list[str] = attrs.Factory(list)
    docstrings: list[str] = attrs.Factory(list)
    events: set[str] = attrs.Factory(lambda: set(KINDS))
    attributes: set[str] = attrs.Factory(set)


@cache
def scan():
    """Parse the package. This takes about a second, so do not call it at import time."""
    source = Source()
    for path in PACKAGE.rglob("*.py"):
        pending = [ast.parse(path.read_text())]
        while pending:
            node = pending.pop()
            kind = type(node)
            if kind is ast.Expr and type(node.value) is ast.Constant:
                source.docstrings.append(string_value(node.value))
                continue
            if kind is ast.Attribute and type(node.value) is ast.Name:
                source.attributes.add(f"{node.value.id}.{node.attr}")
                continue
            if kind in (ast.Constant, ast.JoinedStr) and (text := string_value(node)):
                source.strings.append(text)
            elif kind in (ast.Dict, ast.Call, ast.Assign, ast.Return):
                names = _event_names(node, path.name)
                source.events.update(name.value for name in names if type(name) is ast.Constant)
            if kind not in (ast.Name, ast.Constant):
                pending += ast.iter_child_nodes(node)
    # The reports of `plumtree-quic cluster-member` have an "event" key, but are not log records.
    source.events.discard("member")
    return source


def _event_names(node, filename):
    """Yield the expressions with which `node` names a log event."""
    match node:
        case ast.Dict(keys=keys, values=values):
            for key, value in zip(keys, values, strict=True):
                if getattr(key, "value", None) == "event":
                    yield value
                if filename == "events.py" and isinstance(value, ast.Tuple):
                    yield value.elts[0]
        case ast.Call(func=function, args=args, keywords=keywords):
            yield from (keyword.value for keyword in keywords if keyword.arg == "event")
            if getattr(function, "attr", "") == "_warn":
                yield args[0]
        case ast.Assign(targets=[ast.Name(id="_LISTENING_EVENT")], value=value):
            yield value
        case ast.Return(value=ast.Tuple(elts=[first, *_])) if filename == "partition.py":
            yield first


def string_value(node):
    """Return the text of a string literal, with NUL for each f-string field; otherwise ""."""
    if isinstance(node, ast.JoinedStr):
        parts = [part.value if isinstance(part, ast.Constant) else "\0" for part in node.values]
        return "".join(map(str, parts))
    is_string = isinstance(node, ast.Constant) and isinstance(node.value, str)
    return node.value if is_string else ""


def occurs_in(quote, strings):
    """Return whether one of `strings` contains `quote`, in which `...` is a wildcard."""
    parts = [part.strip() for part in quote.split("...") if part.strip()]
    pattern = re.compile(".*".join(map(re.escape, parts)), re.DOTALL)
    return any(parts[0] in text and pattern.search(text) for text in strings)


def metrics():
    """Return the type and labels of each Prometheus metric, by name."""
    return {
        family.name + ("_total" if family.type == "counter" else ""): (
            family.type,
            tuple(family._labelnames),
        )
        for family in NodeMetrics(None).describe()
    }


def flags_of(command_name):
    """Return the flags of a CLI command and of the other commands in its module."""
    module = import_module(COMMANDS[command_name][0].partition(":")[0])
    return {
        flag
        for command in vars(module).values()
        if isinstance(command, click.Command)
        for parameter in command.params
        for flag in (*parameter.opts, *parameter.secondary_opts)
    }
