"""Generates docs/api.md, the API reference, from the docstrings."""

import importlib
import inspect
import re
import textwrap
from ast import PyCF_ALLOW_TOP_LEVEL_AWAIT
from pathlib import Path

import griffe

import plumtree_quic

ROOT = Path(__file__).parents[1]
PAGE = ROOT / "docs" / "api.md"

# Every public name belongs to one of these groups, which are in page order.
GROUPS = {
    "A node": "Node Delegate",
    "Messages": "Message MessageId Topic Subscription OrderedSubscription Gap Receipt Coverage "
    "JobInfo FailedMessage",
    "Queues": "Queue",
    "Requests": "Request Reply",
    "Shared maps": "SharedMap SharedMapEntry",
    "The cluster": "NodeId Member MemberState Peer Branch Health HealthStatus ClusterEvent Loss",
    "Without asyncio": "BlockingNode BlockingSubscription BlockingReceipt",
    "From other processes": "Client AsyncClient",
    "Settings": "QuicConfig PlumtreeConfig StorageConfig SyncConfig CompressionConfig HealthConfig "
    "Policy",
    "Stores": "SqliteStore MemoryStore MessageStore",
    "Errors": "PlumtreeError ConfigError CredentialsError LocalProtocolError MessageTooLarge "
    "NodeClosed NotAllowed RemoteProtocolError WireError IdentityError IdentityConflict LinkError "
    "NoHandler HandlerBusy NotSent JoinError RemoteError TimedOut QueueTimeout ReplyLost "
    "NotCovered StoreError OutboxFull InvalidPayload GiveUp PublicError MapNotReady MapFull",
}
# Names that are imported from submodules, each with the page that runs their examples, if any.
SUBMODULES = {
    "plumtree_quic.typed": ("typed TypedTopic TypedHandler encode decode", "payloads.md"),
    "plumtree_quic.admin.server": ("AdminServer", "embedding.md"),
    "plumtree_quic.admin.exits": ("exit_status", "embedding.md"),
    "plumtree_quic.admin.metrics": ("NodeMetrics render", "monitoring.md"),
    "plumtree_quic.testing": (
        "cluster Net BlockingNet Fault fake_nodes run_in_virtual_time",
        "testing.md",
    ),
    "plumtree_quic.security.certs": ("DevCa Issued RevocationReport", None),
    "plumtree_quic.security.policy": ("Rule", None),
    "plumtree_quic.config": ("Settings NodeSettings Setting Written", None),
    "plumtree_quic.logs": ("JsonLines Limit", "monitoring.md"),
    "plumtree_quic.observe.measures": ("Measures", None),
    "plumtree_quic.store.contract": (
        "StoredBundle StoredStream StoredKey Page Recovered ReaderState Committed StreamKey Decode "
        "check_reader READERS_MAX READER_NAME_BYTES_MAX ACKED_RUNS_MAX",
        None,
    ),
    "plumtree_quic.store.outbox": ("OutboxRow OutboxContents", None),
}
MODULE_OF = dict.fromkeys(plumtree_quic.__all__, "plumtree_quic") | {
    name: module for module, (names, _) in SUBMODULES.items() for name in names.split()
}
# The members to document for classes whose other members are internal.
MEMBERS = {
    "Client": "close broadcast broadcast_many subscribe subscriber request request_any "
    "request_any_reply request_all shared_map pending failed read_jobs cancel_pending "
    "retry_failed discard_failed members health",
    "Fault": "heal",
    "BlockingNet": "partition lose delay crash node env keepers converged",
    "Net": "partition lose delay crash node env keepers converged",
    "OrderedSubscription": "batches gaps late held dropped overflowed pending close",
    "QuicConfig": "from_pem from_settings reload node_id trust_domain cluster",
    "SharedMap": "items values ready entry put put_many setdefault delete watch",
    "Subscription": "batches dropped overflowed pending close",
    "RawValue": "value place subject read",
}
# Classes that applications construct, so their constructors are shown.
CONSTRUCTED = [
    "AdminServer",
    "NodeMetrics",
    "cluster",
    "Node",
    "Client",
    "Queue",
    "QuicConfig",
    "SqliteStore",
    "MemoryStore",
    "Limit",
]
# Groups that start with a module docstring.
INTRODUCTIONS = {"Errors": "errors", "Stores": "store.contract"}
# Commands that run in the background during a group's examples.
BACKGROUND = {
    "From other processes": """\
<!-- background shop -->
```console
$ plumtree-quic node --listen 127.0.0.1:7946 --state-dir run/shop \\
    --cert certs/dev/c.crt --key certs/dev/c.key --ca certs/dev/ca.crt
spiffe://dev/node/c listens on 127.0.0.1:7946
```"""
}
# Classes with the same methods as other classes.
SAME_METHODS = {
    "BlockingNode": ["Node"],
    "AsyncClient": ["Client"],
    "BlockingNet": ["Net"],
    "MemoryStore": ["MessageStore"],
    "SqliteStore": ["MessageStore"],
}
# Expansions of type aliases and type variables.
TYPES = {
    "Payload": "bytes",
    "Topics": "str | Topic | Collection[str]",
    "MessageTopics": "str | Topic | Collection[str | TypedTopic]",
    "WhenFull": "Literal['wait', 'disconnect', 'drop_oldest', 'drop_newest']",
    "KeyFunction": "Callable[[Message], str | bytes]",
    "OnGap": "Callable[[], object]",
    "F": "Callable[[Request], bytes]",
    "S": "Callable[[Message], object]",
    "N": "Node",
    "_Member": "Node | BlockingNode",
    "_MemberRef": "Node | NodeId | str",
    "PolicyRef": "Policy | str | os.PathLike[str] | None",
}
ERRORS = GROUPS["Errors"].split()
HEAD = """\
# API

The reference for every public name: its arguments, units and exceptions. Unless stated otherwise,
names are imported from `plumtree_quic` and times are in seconds. The text comes from the
docstrings: `help(plumtree_quic.Node.broadcast)`.

## Public modules

These names are covered by the [compatibility promise](upgrading.md#compatibility). All other
modules are private, and can change in any release.

| Module | Public names |
| --- | --- |
| `plumtree_quic`, `plumtree_quic.errors`, `plumtree_quic.testing` | Everything in `__all__` |
| `plumtree_quic.typed` | Everything in `__all__` |
| `plumtree_quic.store.contract`, `plumtree_quic.store.outbox` | \
Everything in `__all__`, for writing your own store |
| `plumtree_quic.store.memory`, `plumtree_quic.store.sqlite` | Everything in `__all__` |
| `plumtree_quic.admin.exits` | `exit_status` |
| `plumtree_quic.admin.metrics` | `NodeMetrics`, `render` |
| `plumtree_quic.admin.server` | `AdminServer` |
| `plumtree_quic.config` | `NodeSettings`, `PlumtreeConfig`, `Setting`, `Settings`, `Written` |
| `plumtree_quic.ids` | `MessageId`, `NodeId` |
| `plumtree_quic.logs` | `JsonLines`, `Limit` |
| `plumtree_quic.node` | `Delegate`, `Message`, `Node` |
| `plumtree_quic.observe.measures` | `Measures` |
| `plumtree_quic.security.certs` | `DevCa`, `Issued`, `RevocationReport` |
| `plumtree_quic.security.policy` | `Policy`, `Rule` |

## Running the examples

Except in the last sections, the examples build on one another. They start with a cluster of two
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
SECTION_TITLES = {
    griffe.DocstringSectionKind.parameters: "Arguments:",
    griffe.DocstringSectionKind.attributes: "Attributes:",
    griffe.DocstringSectionKind.raises: "Raises:",
}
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
    out = [re.sub(r"(?<=\S)\n(?=[^\s|])", " ", head), f"<!--{code}"]
    for group, names in GROUPS.items():
        out.append(f"## {group}")
        if group in INTRODUCTIONS:
            out += _docstring(package[INTRODUCTIONS[group]], [])
        if group in BACKGROUND:
            out += ["These need a node on the same host:", BACKGROUND[group]]
        for name in names.split():
            out += _export(package, name)
    for module, (names, page) in SUBMODULES.items():
        out.append(f"## From `{module}`")
        for name in names.split():
            parts = _export(package, name)
            out += [
                re.sub("^```python", f"<!-- example: {page} runs one -->\n```python", each)
                for each in parts
            ]
    out.append(TAIL)
    return "\n\n".join(part.strip("\n") for part in out if part.strip()) + "\n"


def _lookup(package: griffe.Module, name: str) -> griffe.Object:
    """Return the definition of a public name."""
    module = MODULE_OF[name]
    value = getattr(importlib.import_module(module), name)
    if inspect.isclass(value) or inspect.isfunction(value):
        module = value.__module__
        name = value.__name__
    return package[f"{module}.{name}".partition(".")[2]]


def _export(package: griffe.Module, name: str) -> list[str]:
    """Return the Markdown paragraphs for a class, function, constant or alias."""
    obj = _lookup(package, name)
    heading = f"### {name}"
    if obj.is_function:
        return _function(obj, heading)
    if obj.is_attribute:
        return [heading, _code(f"{name} = {obj.value}"), *_docstring(obj, [])]
    if obj.name != name and obj.name in MODULE_OF:
        return [heading, f"An alias of {_links(f'`{obj.name}`')}."]
    return _class(obj, name)


def _class(obj: griffe.Class, name: str) -> list[str]:
    """Return the Markdown paragraphs for a class whose public name is `name`."""
    shown = _members(obj)
    fields = [each for each in shown if each.is_attribute and "property" not in each.labels]
    methods = [each for each in shown if each not in fields]
    constructor = obj.members.get("__init__") if obj.name in CONSTRUCTED else None
    names = [each.name for each in shown] + [
        each.name for each in getattr(constructor, "parameters", ())
    ]
    bases = [str(base) for base in obj.bases if str(base) in (*plumtree_quic.__all__, "str")]
    out = [f"### {name}"]
    if obj.name in ERRORS:
        parents = " and ".join(f"`{base}`" for base in bases)
        out.append(f"Subclass of {_links(parents)}." if bases else "")
    elif constructor is not None:
        out.append(_code(_signature(constructor, obj.name)))
    elif fields and obj.name not in SAME_METHODS:
        out.append(_code("\n    ".join([f"class {name}:", *map(_field, fields)])))
    out += _docstring(obj, names)
    if name == "NodeSettings":
        out.append("[Configuration](configuration.md#node-settings) describes each field.")
    elif name.endswith("Config") and fields:
        out.append("[Configuration](configuration.md#protocol-settings) describes each field.")
    else:
        described = [
            f"- `{each.name}`: {_flow(each.docstring.value)}" for each in fields if each.docstring
        ]
        out.append("\n".join(described))
    for original in SAME_METHODS.get(name, ()):
        theirs = [each.name for each in _members(_lookup(obj.package, original))]
        same = [f"`{each.name}`" for each in shown if each.name in theirs]
        out.append(f"Same members as {_links(f'`{original}`')}: {', '.join(same)}.")
        methods = [each for each in methods if each.name not in theirs]
    for method in methods:
        out += _function(method, f"#### {name}.{method.name}")
    return out


def _function(obj: griffe.Function | griffe.Attribute, heading: str) -> list[str]:
    """Return the Markdown paragraphs for a function, method or property."""
    names = [each.name for each in getattr(obj, "parameters", ())]
    return [heading, _code(_signature(obj)), *_docstring(obj, names)]


def _members(obj: griffe.Class) -> list[griffe.Object]:
    available = {**obj.inherited_members, **obj.members}
    names = MEMBERS.get(obj.name)
    chosen = [name for name in obj.members if name[0] != "_"] if names is None else names.split()
    found = [available[name] for name in chosen]
    return [
        each.final_target if each.is_alias else each
        for each in found
        if each.docstring or each.is_attribute
    ]


def _field(obj: griffe.Attribute) -> str:
    has_default = obj.value is not None and "(" not in str(obj.value) and str(obj.value) != obj.name
    value = f" = {obj.value}" if has_default else ""
    return obj.name + (f": {_type(obj.annotation)}" if obj.annotation else "") + value


def _type(annotation: object) -> str:
    # A method that also works as a decorator is shown in its plain form.
    text = re.sub(r" \| Callable\[\[([FS])\], \1\]$", "", str(annotation).replace('"', ""))
    return re.sub(r"\b_?[A-Z]\w*\b", lambda found: TYPES.get(found[0], found[0]), text)


def _signature(obj: griffe.Function | griffe.Attribute, name: str = "") -> str:
    """Return a function's signature, or the constructor's if the class `name` is given."""
    if not obj.is_function:
        return f"{obj.name}: {_type(obj.annotation)}"
    parts = []
    for parameter in obj.parameters:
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
            text += f" = {_value(obj, str(parameter.default))}"
        parts.append(text)
    is_async = "async" in obj.labels and "contextlib.asynccontextmanager" not in {
        decorator.callable_path for decorator in obj.decorators
    }
    start = f"{name}(" if name else f"{'async ' * is_async}def {obj.name}("
    end = ")" if name or obj.returns is None else f") -> {_type(obj.returns)}"
    line = start + ", ".join(parts) + end
    if len(line) > WIDTH:
        line = start + "".join(f"\n    {part}," for part in parts) + "\n" + end
    return line


def _value(function: griffe.Function, text: str) -> str:
    """Format a default value, replacing a constant's name with its value."""
    if not re.fullmatch(r"[A-Z_]+|\d+(?: << \d+)?", text):
        return text.replace("'", '"')
    module = importlib.import_module(function.module.path)
    return f"{eval(text, vars(module)):_}"  # noqa: S307


def _code(text: str, language: str = "text") -> str:
    return f"```{language}\n{text}\n```"


def _example(code: str) -> str:
    """Format a docstring's literal block, which is either code or a diagram."""
    try:
        compile(code, "docstring", "exec", flags=PyCF_ALLOW_TOP_LEVEL_AWAIT)
    except SyntaxError:
        return _code(code)
    return _code(code, "python")


def _docstring(obj: griffe.Object, names: list[str]) -> list[str]:
    """Return the Markdown paragraphs for a docstring."""
    out: list[str] = []
    for section in obj.docstring.parsed if obj.docstring else ():
        if section.kind is griffe.DocstringSectionKind.text:
            out += _prose(_with_constants(obj, section.value), names)
        elif section.kind is griffe.DocstringSectionKind.admonition:
            out += _prose(f"{section.title}:\n\n{section.value.contents}", names)
        else:
            is_raises = section.kind is griffe.DocstringSectionKind.raises
            items = [
                _item(str(item.annotation if is_raises else item.name), item.description)
                for item in section.value
            ]
            out += [SECTION_TITLES.get(section.kind, ""), "\n".join(items)]
    return out


def _with_constants(obj: griffe.Object, text: str) -> str:
    """Replace the names of numeric constants in a docstring with their values."""
    constants = vars(importlib.import_module(obj.module.path))

    def replace(found: re.Match[str]) -> str:
        value = constants.get(found[0])
        return f"{value:,.15g}" if isinstance(value, int | float) else found[0]

    return re.sub(r"\b[A-Z]+(?:_[A-Z]+)+\b", replace, text)


def _item(names: str, description: str) -> str:
    """Return the list item for one or more comma-separated names."""
    labels = ", ".join(f"`{name}`" for name in names.strip("(),").split(", "))
    return f"- {_links(labels)}: {_flow(description)}"


def _prose(text: str, names: list[str]) -> list[str]:
    """Convert docstring text to Markdown. `NAME: description` becomes a list item."""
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
            items = [_item(*pair) for pair in zip(rest[::2], rest[1::2], strict=True)]
            out += [first.strip()] * bool(first.strip())
            if items and not first and out and out[-1].startswith("- `"):
                out[-1] += "\n" + "\n".join(items)  # one paragraph per item
            elif items:
                out.append("\n".join(items))
    return out


def _flow(text: str) -> str:
    """Return a paragraph on one line, with public names linked."""
    return _links(" ".join(text.replace("``", "`").split()))


def _links(text: str) -> str:
    """Link the names of classes, methods and properties to their headings."""

    def link(found: re.Match[str]) -> str:
        name, _, member = found[1].partition(".")
        if name not in MODULE_OF:
            return found[0]
        owner = getattr(importlib.import_module(MODULE_OF[name]), name)
        obj = getattr(owner, member, None) if member else ...
        if not (obj is ... or callable(obj) or isinstance(obj, property)):
            return found[0]
        return f"[{found[0]}](#{(name + member).lower()})"

    return re.sub(r"`([A-Z]\w+(?:\.\w+)?)`", link, text)


if __name__ == "__main__":
    PAGE.write_text(render())
