"""Writes docs/api.md, the page of all public names, from their docstrings."""

import importlib
import re
import textwrap
from ast import PyCF_ALLOW_TOP_LEVEL_AWAIT
from pathlib import Path

import griffe

import plumtree_quic

ROOT = Path(__file__).parents[1]
PAGE = ROOT / "docs" / "api.md"

# Every public name stands in one of these groups, in the order of the page.
GROUPS = {
    "A node": "Node Delegate",
    "Messages": "Message MessageId Topic Subscription OrderedSubscription Gap Receipt Coverage",
    "Requests": "Request Reply",
    "The cluster": "NodeId Member MemberState Peer Branch Health HealthStatus ClusterEvent Loss",
    "Without asyncio": "BlockingNode BlockingSubscription BlockingReceipt",
    "From other processes": "Client AsyncClient",
    "Settings": "QuicConfig PlumtreeConfig StorageConfig SyncConfig CompressionConfig HealthConfig "
    "Policy",
    "Stores": "SqliteStore MemoryStore MessageStore",
    "Errors": "PlumtreeError ConfigError CredentialsError LocalProtocolError MessageTooLarge "
    "NodeClosed NotAllowed RemoteProtocolError WireError IdentityError IdentityConflict LinkError "
    "NoHandler HandlerBusy JoinError RemoteError TimedOut ReplyLost NotCovered StoreError",
}
# Names that an application imports from modules of their own, and the page that runs examples.
ELSEWHERE = {
    "plumtree_quic.admin.server": ("AdminServer", "embedding.md"),
    "plumtree_quic.admin.exits": ("exit_status", "embedding.md"),
    "plumtree_quic.admin.metrics": ("NodeMetrics", "monitoring.md"),
    "plumtree_quic.testing": ("cluster Net fake_nodes run_in_virtual_time", "testing.md"),
}
# What an application uses of classes whose other members are for the node.
MEMBERS = {
    "Client": "close broadcast broadcast_many subscribe subscriber request request_any "
    "request_any_reply request_all members health",
    "MemoryStore": "",
    "Net": "partition lose delay crash node env converged",
    "NodeMetrics": "",
    "MessageStore": "durable retention_s failing",
    "OrderedSubscription": "gaps late held dropped pending close",
    "Policy": "from_toml warnings",
    "QuicConfig": "from_pem from_settings reload node_id trust_domain cluster",
    "SqliteStore": "",
    "Subscription": "dropped pending close",
}
# Classes that an application makes itself; the others are what a node returns.
MADE = [
    "AdminServer",
    "NodeMetrics",
    "cluster",
    "Node",
    "Client",
    "QuicConfig",
    "SqliteStore",
    "MemoryStore",
]
# Groups that begin with the docstring of a module.
INTRODUCTIONS = {"Errors": "errors"}
# What runs beside the examples of a group.
BESIDE = {
    "From other processes": """\
<!-- background shop -->
```console
$ plumtree-quic node --listen 127.0.0.1:7946 --state-dir run/shop \\
    --cert certs/dev/c.crt --key certs/dev/c.key --ca certs/dev/ca.crt
spiffe://dev/node/c listens on 127.0.0.1:7946
```"""
}
# Classes that have the methods of another one.
ALIKE = {"BlockingNode": "Node", "AsyncClient": "Client"}
# Types of arguments, in words that a reader knows.
TYPES = {
    "Payload": "bytes",
    "Topics": "str | Topic | Collection[str]",
    "WhenFull": "Literal['wait', 'disconnect', 'drop_oldest', 'drop_newest']",
    "OnGap": "Callable[[], object]",
    "_F": "Callable[[Request], bytes]",
    "_S": "Callable[[Message], object]",
    "_N": "Node",
    "_Who": "Node | NodeId | str",
}
ERRORS = GROUPS["Errors"].split()
HEAD = """\
# API

For a developer who looks up a name: what it takes, in which units, and what it raises. Unless the
text says otherwise, import what has a heading here from `plumtree_quic`, and times are in seconds.
The same text stands in the docstrings: `help(plumtree_quic.Node.broadcast)`.

The examples build on one another, except in the last sections. They begin with a cluster of two
nodes:

<!-- invisible-code-block: bash
plumtree-quic certs a b c
-->

```python
import asyncio

from plumtree_quic import *


files = [(f"certs/dev/{name}.crt", f"certs/dev/{name}.key", "certs/dev/ca.crt") for name in "abc"]
quic = QuicConfig(*files[2])
cache = {}

node = Node(QuicConfig(*files[0]), listen="127.0.0.1:0")
await node.start()
other = Node(QuicConfig(*files[1]), listen="127.0.0.1:0", seeds=[node.address])
await other.start()
await node.wait_for_peers(1)
```
"""
TAIL = """
<!-- invisible-code-block: python
await other.shutdown()
await node.shutdown()
-->
"""
WIDTH = 88


def render() -> str:
    """Return the page."""
    package = griffe.load(
        "plumtree_quic",
        search_paths=[str(ROOT)],
        docstring_parser="google",
        docstring_options={"warnings": False},
    )
    head, code = HEAD.split("\n<!--", 1)
    out = [re.sub(r"(?<=\S)\n(?=\S)", " ", head), f"<!--{code}"]
    for group, names in GROUPS.items():
        out.append(f"## {group}")
        if group in INTRODUCTIONS:
            out += _docstring(package[INTRODUCTIONS[group]], [])
        if group in BESIDE:
            out += ["These need a node on the same host:", BESIDE[group]]
        for name in names.split():
            home = getattr(plumtree_quic, name).__module__.partition(".")[2]
            out += _class(package[f"{home}.{name}"])
    for module, (names, page) in ELSEWHERE.items():
        out.append(f"## From `{module}`")
        for name in names.split():
            home = getattr(importlib.import_module(module), name).__module__.partition(".")[2]
            thing = package[f"{home}.{name}"]
            parts = _function(thing, f"### {name}") if thing.is_function else _class(thing)
            out += [
                re.sub("^```python", f"<!-- example: {page} runs one -->\n```python", each)
                for each in parts
            ]
    out.append(TAIL)
    return "\n\n".join(part.strip("\n") for part in out if part.strip()) + "\n"


def _class(thing: griffe.Class) -> list[str]:
    """Return the paragraphs about a class."""
    shown = _members(thing)
    fields = [each for each in shown if each.is_attribute and "property" not in each.labels]
    methods = [each for each in shown if each not in fields]
    made = thing.members.get("__init__") if thing.name in MADE else None
    names = [each.name for each in shown] + [each.name for each in getattr(made, "parameters", ())]
    bases = [str(base) for base in thing.bases if str(base) in (*plumtree_quic.__all__, "str")]
    out = [f"### {thing.name}"]
    if thing.name in ERRORS:
        out.append(f"A kind of {_links(f'`{bases[0]}`')}." if bases else "")
    elif made is not None:
        out.append(_code(_signature(made, thing.name)))
    elif fields and thing.name not in ALIKE:
        out.append(_code("\n    ".join([f"class {thing.name}:", *map(_field, fields)])))
    out += _docstring(thing, names)
    if thing.name.endswith("Config") and fields:
        out.append("[Settings](configuration.md#fields) says what each field does.")
    else:
        told = [
            f"- `{each.name}`: {_flow(each.docstring.value)}" for each in fields if each.docstring
        ]
        out.append("\n".join(told))
    alike = ALIKE.get(thing.name)
    if alike is not None:
        theirs = vars(getattr(plumtree_quic, alike))
        same = [f"`{each.name}`" for each in shown if each.name in theirs]
        out.append(f"Methods as those of {_links(f'`{alike}`')}: {', '.join(same)}.")
        methods = [each for each in methods if each.name not in theirs]
    for method in methods:
        out += _function(method, f"#### {thing.name}.{method.name}")
    return out


def _function(thing: griffe.Function | griffe.Attribute, heading: str) -> list[str]:
    """Return the paragraphs about a function, a method or a property."""
    names = [each.name for each in getattr(thing, "parameters", ())]
    return [heading, _code(_signature(thing)), *_docstring(thing, names)]


def _members(thing: griffe.Class) -> list[griffe.Object]:
    everything = {**thing.inherited_members, **thing.members}
    names = MEMBERS.get(thing.name)
    chosen = [name for name in thing.members if name[0] != "_"] if names is None else names.split()
    found = [everything[name] for name in chosen]
    return [
        each.final_target if each.is_alias else each
        for each in found
        if each.docstring or each.is_attribute
    ]


def _field(thing: griffe.Attribute) -> str:
    value = "" if thing.value is None or "(" in str(thing.value) else f" = {thing.value}"
    return thing.name + (f": {_type(thing.annotation)}" if thing.annotation else "") + value


def _type(annotation: object) -> str:
    text = str(annotation).replace('"', "").split(" | Callable[[_")[0]
    text = re.sub(r"\b_T\b", "T", text)
    return re.sub(r"\b_?[A-Z]\w*\b", lambda found: TYPES.get(found[0], found[0]), text)


def _signature(thing: griffe.Function | griffe.Attribute, name: str = "") -> str:
    """Return the first line of a function, or of the constructor of the class `name`."""
    if not thing.is_function:
        return f"{thing.name}: {_type(thing.annotation)}"
    parts = []
    for parameter in thing.parameters:
        kind = parameter.kind.value
        if parameter.name in ("self", "cls"):
            continue
        if kind == "keyword-only" and not any(part[0] == "*" for part in parts):
            parts.append("*")
        stars = {"variadic positional": "*", "variadic keyword": "**"}.get(kind, "")
        text = stars + parameter.name
        if parameter.annotation is not None:
            text += f": {_type(parameter.annotation)}"
        if parameter.default is not None and not stars:
            text += f" = {_value(thing, str(parameter.default))}"
        parts.append(text)
    is_async = "async" in thing.labels and "contextlib.asynccontextmanager" not in {
        decorator.callable_path for decorator in thing.decorators
    }
    start = f"{name}(" if name else f"{'async ' * is_async}def {thing.name}("
    end = ")" if name or thing.returns is None else f") -> {_type(thing.returns)}"
    line = start + ", ".join(parts) + end
    if len(line) > WIDTH:
        line = start + "".join(f"\n    {part}," for part in parts) + "\n" + end
    return line


def _value(function: griffe.Function, text: str) -> str:
    """Return a default as a reader would write it: the number that a constant stands for."""
    if not re.fullmatch(r"[A-Z_]+|\d+(?: << \d+)?", text):
        return text.replace("'", '"')
    module = importlib.import_module(function.module.path)
    return f"{eval(text, vars(module)):_}"  # noqa: S307


def _code(text: str, language: str = "text") -> str:
    return f"```{language}\n{text}\n```"


def _example(code: str) -> str:
    """Return a block of a docstring, which is code or a drawing."""
    try:
        compile(code, "docstring", "exec", flags=PyCF_ALLOW_TOP_LEVEL_AWAIT)
    except SyntaxError:
        return _code(code)
    return _code(code, "python")


def _docstring(thing: griffe.Object, names: list[str]) -> list[str]:
    """Return the paragraphs of a docstring."""
    out: list[str] = []
    for section in thing.docstring.parsed if thing.docstring else ():
        if section.kind is griffe.DocstringSectionKind.text:
            out += _prose(section.value, names)
        elif section.kind is griffe.DocstringSectionKind.admonition:
            out += _prose(f"{section.title}:\n\n{section.value.contents}", names)
        else:
            items = []
            is_raises = section.kind is griffe.DocstringSectionKind.raises
            for item in section.value:
                label = str(item.annotation if is_raises else item.name).strip("(),")
                items.append(f"- `{label}`: {_flow(item.description)}")
            out += ["Raises:"] * is_raises + ["\n".join(items)]
    return out


def _prose(text: str, names: list[str]) -> list[str]:
    """Turn the text of a docstring into Markdown: `NAME: what it is` becomes an item of a list."""
    out: list[str] = []
    known = "|".join(map(re.escape, {*names, *ERRORS}))
    item = rf"(?:^|(?<=[.;:] ))((?:{known})(?:, (?:{known}))*): "
    for number, part in enumerate(re.split(r"::\n\n((?:(?: {4}[^\n]*)?(?:\n|$))+)", text)):
        if number % 2:
            if out[-1] == "Example":
                out.pop()
            elif out[-1][-1] != ".":
                out[-1] += ":"
            out.append(_example(textwrap.dedent(part).strip("\n")))
            continue
        for paragraph in re.split(r"\n\s*\n", part.strip()):
            points = re.split(r"\n?^- ", paragraph, flags=re.MULTILINE)
            if len(points) > 1:
                out.append("\n".join(f"- {_flow(point)}" for point in points if point))
                continue
            first, *rest = re.split(item, _flow(paragraph))
            items = [
                f"- `{name}`: {told.strip()}" for name, told in zip(*[iter(rest)] * 2, strict=True)
            ]
            out += [first.strip()] * bool(first.strip())
            if items and not first and out and out[-1].startswith("- `"):
                out[-1] += "\n" + "\n".join(items)  # a docstring with a paragraph for each
            elif items:
                out.append("\n".join(items))
    return out


def _flow(text: str) -> str:
    """Return a paragraph on one line, with links to the other names of the page."""
    return _links(" ".join(text.replace("``", "`").split()))


def _links(text: str) -> str:
    """Link the names of classes, methods and properties to their headings."""

    def link(found: re.Match[str]) -> str:
        name, _, member = found[1].partition(".")
        if name not in plumtree_quic.__all__:
            return found[0]
        thing = getattr(getattr(plumtree_quic, name), member, None) if member else ...
        if not (thing is ... or callable(thing) or isinstance(thing, property)):
            return found[0]
        return f"[{found[0]}](#{(name + member).lower()})"

    return re.sub(r"`([A-Z]\w+(?:\.\w+)?)`", link, text)


if __name__ == "__main__":
    PAGE.write_text(render())
