"""Prints the installed plumtree-quic's public surface: API, CLI, settings, HTTP and metrics.

    python surface.py [CHECKOUT]     (it works in a temporary directory, on 127.0.0.1)

With CHECKOUT, it prints only what the manual there shows. That is how offered-VERSION.txt is made.

Each line is a name and a guarantee. Later versions must keep every `offers` line, and must not add
a `needs` line, which is something that the caller has to provide, to an existing name.
"""

import annotationlib
import asyncio
import builtins
import contextlib
import enum
import functools
import importlib
import inspect
import io
import json
import logging
import os
import re
import sys
import tempfile
import types
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import attrs
import click

from plumtree_quic import MemoryStore, Node, PlumtreeConfig, QuicConfig
from plumtree_quic.admin.server import AdminServer
from plumtree_quic.cli.main import group, run
from plumtree_quic.config import Settings
from plumtree_quic.security.certs import DevCa

# The names that the documentation imports. An empty tuple means the module's __all__.
MODULES = {
    "plumtree_quic": (),
    "plumtree_quic.errors": (),
    "plumtree_quic.store.contract": (),
    "plumtree_quic.store.outbox": (),
    "plumtree_quic.store.memory": (),
    "plumtree_quic.store.sqlite": (),
    "plumtree_quic.testing": (),
    "plumtree_quic.typed": (),
    "plumtree_quic.admin.exits": ("exit_status",),
    "plumtree_quic.admin.metrics": ("NodeMetrics", "render"),
    "plumtree_quic.admin.server": ("AdminServer",),
    "plumtree_quic.config": ("NodeSettings", "PlumtreeConfig", "Setting", "Settings", "Written"),
    "plumtree_quic.ids": ("MessageId", "NodeId"),
    "plumtree_quic.logs": ("JsonLines", "Limit"),
    "plumtree_quic.node": ("Delegate", "Message", "Node"),
    "plumtree_quic.observe.measures": ("Measures",),
    "plumtree_quic.security.certs": ("DevCa", "Issued", "RevocationReport"),
    "plumtree_quic.security.policy": ("Policy", "Rule"),
}
# Applications implement these and the node calls them, so no argument may be added or removed.
USER_IMPLEMENTED = ("Delegate", "MessageStore")
# Members that look public, but are undocumented and only called by the package itself.
INTERNAL = re.compile(
    r"\w*Subscription\.(attach|begin|deliver|fail|forget|has_capacity|has_room|is_fed|is_open"
    r"|is_waiting|lose|loss_risk|matches|miss|note_progress|on_capacity|on_chunk"
    r"|on_gap|on_message_dropped|on_room|patterns|put|put_all|release_ready|remove_origin|settle"
    r"|signal_gap|start_at|take|unread|wants)"
    r"|\w+Store\.knows_reader"
    r"|QuicConfig\.(ca_fault|ca_problem|has_crls|look|poll|read_crls|reload_with|take)"
    r"|Client\.parts|Fault\.path"
    r"|(RawValue|Written)\.(meant|normalized|note)"
)
SPECIAL = re.compile("__(aenter|aexit|aiter|anext|call|enter|exit|getitem|iter|len|lt|next)__")

# The node settings, each with a typical value.
NODE_SETTINGS = {
    "ADVERTISE_ADDR": "127.0.0.1", "CA": "ca.crt", "CERT": "a.crt", "CLUSTER": "orders",
    "CRL": "ca.crl", "CRL_ON_STALE": "closed", "HTTP": "127.0.0.1:0",
    "HTTP_NAMES": "node.example", "HTTP_PROBES": "127.0.0.1:0", "KEY": "a.key",
    "LISTEN": "127.0.0.1:0", "LOG_FORMAT": "json", "POLICY": "policy.toml",
    "SECURITY_LOG": "security.log", "SEEDS": "127.0.0.1:1,127.0.0.1:2", "STATE_DIR": "state",
    "TRACING": "console", "TRUST_DOMAIN": "dev", "INSTANCE": "auto", "LOG_LEVEL": "info",
    "SOCKET_GROUP": "web=publish",
}  # fmt: skip
FILES = "--cert ca/a.crt --key ca/a.key --ca ca/ca.crt"
INVOCATIONS = (
    "", "--version", "nonsense", "certs --out new a", "certs inspect ca/a.crt", "config check",
    f"config show {FILES}", "config show --preset nonsense", "leave --state-dir none",
    "node --nonsense", f"node --listen 127.0.0.1:0 --set linger=-1 {FILES}",
    "status --state-dir none", "wait healthy --state-dir none --timeout 10ms",
)  # fmt: skip
PATHS = ("/", "/healthz", "/readyz", "/metrics", "/status", "/nothing")
FOR_DEVELOPERS = ("architecture.md", "contributing.md", "evidence.md")
ABOUT_JSON = re.compile("--json|/status|/healthz|/readyz")


# --- Python API -----------------------------------------------------------------------------------


def describe_modules() -> Iterator[str]:
    first_names: dict[int, str] = {}
    for name, names in MODULES.items():
        module = importlib.import_module(name)
        values = {each: getattr(module, each) for each in names or module.__all__}
        aliases = {each for each in values if getattr(values[each], "__name__", each) != each}
        # Aliases come last, so that a class is described under its own name.
        for each in sorted(values, key=aliases.__contains__):
            value, full = values[each], f"{name}.{each}"
            first = first_names.setdefault(id(value), full)
            if first == full:
                yield from describe_value(f"api/{full}", value)
            else:
                yield f"api/{full} offers {first}"


def describe_value(name: str, value: object) -> Iterator[str]:
    if isinstance(value, type):
        yield from describe_class(name, value)
    elif isinstance(value, types.GenericAlias):  # its signature depends on Python's patch release
        yield f"{name} offers a call"
    elif callable(value):
        yield from describe_callable(name, value)
    else:
        yield f"{name} offers a value"


def annotated_names(cls: type) -> list[str]:
    return list(annotationlib.get_annotations(cls, format=annotationlib.Format.FORWARDREF))


def describe_class(name: str, value: type) -> Iterator[str]:
    yield f"{name} offers a class"
    is_user_implemented = value.__name__ in USER_IMPLEMENTED
    for base in value.__mro__[1:-1]:
        if base.__module__.startswith("plumtree_quic") or issubclass(base, Exception):
            yield f"{name} offers to be a {base.__name__}"
    if issubclass(value, enum.Enum):
        for member in value:
            yield f"{name}.{member.name} offers {member.value!r}"
        return
    is_protocol = getattr(value, "_is_protocol", False)
    if not is_protocol:
        yield from describe_callable(f"{name}()", value)
    for key in sorted({*dir(value), *annotated_names(value)}):
        is_ours = any(
            key in {*vars(each), *annotated_names(each)}
            for each in value.__mro__
            if each.__module__.startswith("plumtree_quic")
        )
        is_public = not key.startswith("_") or SPECIAL.fullmatch(key)
        if not (is_ours and is_public) or INTERNAL.fullmatch(f"{value.__name__}.{key}"):
            continue
        member = inspect.getattr_static(value, key, None)
        if is_protocol:
            yield f"{name} needs {key}"
        if inspect.isroutine(member) and not inspect.isdatadescriptor(member):
            yield from describe_callable(
                f"{name}.{key}", getattr(value, key), is_user_implemented=is_user_implemented
            )
        else:
            yield f"{name}.{key} offers a value"


def describe_callable(
    name: str, function: object, *, is_user_implemented: bool = False
) -> Iterator[str]:
    if inspect.isasyncgenfunction(function):
        yield f"{name} offers an asynchronous iterator"
    else:
        is_awaited = inspect.iscoroutinefunction(function)
        yield f"{name} offers a call{' to await' if is_awaited else ''}"
    try:
        arguments = list(inspect.signature(function).parameters.values())
    except ValueError:  # a class without an introspectable signature
        return
    arguments = [each for each in arguments if each.name != "self"]
    for position, each in enumerate(arguments, 1):
        if each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD):
            yield f"{name} offers to take {each}"
            continue
        if each.kind is not each.KEYWORD_ONLY:
            yield f"{name} offers to take {each.name} as number {position}"
        if each.kind is not each.POSITIONAL_ONLY:
            yield f"{name} offers to take {each.name} by name"
        if is_user_implemented or each.default is each.empty:
            yield f"{name} needs {each.name}"
        elif not name.endswith("Config()"):  # those defaults are listed with the settings
            yield f"{name} offers {each.name}={format_default(each.default)}"


def format_default(value: object) -> str:
    return getattr(value, "__qualname__", None) or re.sub(r" at 0x\w+", "", repr(value))


# --- command line and settings --------------------------------------------------------------------


def describe_commands(command: click.Command, path: str = "cli") -> Iterator[str]:
    yield f"{path} offers a command"
    for each in command.params:
        takes = "nothing" if getattr(each, "is_flag", False) else "a value"
        if isinstance(each, click.Argument):
            yield f"{path} {'needs' if each.required else 'offers to take'} {each.name}"
            continue
        for option in (*each.opts, *each.secondary_opts):
            yield f"{path} offers {option} with {takes}"
            for choice in getattr(each.type, "choices", ()):
                yield f"{path} offers {option} {getattr(choice, 'value', choice)}"
        if each.required:
            yield f"{path} needs {each.opts[0]}"
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            subcommand = command.get_command(context, name)
            yield from describe_commands(subcommand, f"{path}/{name}")
    elif path == "cli/certs":  # its subcommands share a position with node names
        module = importlib.import_module("plumtree_quic.cli.certs")
        for name in ("inspect", "revoke"):
            yield from describe_commands(getattr(module, name), f"{path}/{name}")


def describe_exit_codes() -> Iterator[str]:
    for call in INVOCATIONS:
        with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
            code = run(call.split())
        yield f"exit/{'_'.join(call.split()) or 'nothing'} offers {code}"


def describe_settings() -> Iterator[str]:
    for key, value in NODE_SETTINGS.items():
        variable = f"PLUMTREE_{key}"
        for each in Settings.read({variable: value}):
            if each.place == variable:
                name = f"setting/{each.table}.{each.key}"
                yield f"{name} offers {each.value!r} for {variable}={value}"
    for preset in ("default", "lan", "wan", "large_cluster"):
        for each in Settings.read({"PLUMTREE_PRESET": preset}):
            if each.table != "node":
                yield f"setting/{each.table}.{each.key} offers {each.value!r} by preset {preset}"
    for name, value in attrs.asdict(PlumtreeConfig.lan(max_peers=20)).items():
        for key, each in value.items() if isinstance(value, dict) else ((None, value),):
            path = (name, key) if key else (name,)
            variable = f"PLUMTREE_{'__'.join(path).upper()}"
            text = "true" if each is False else str(each or 7)
            Path("one.toml").write_text(
                f"[{'.'.join(('plumtree', *path[:-1]))}]\n{path[-1]} = {json.dumps(text)}\n"
            )
            for environ in ({variable: text}, {"PLUMTREE_CONFIG": "one.toml"}):
                with contextlib.suppress(ValueError):
                    config = attrs.asdict(Settings.read(environ).config)
                    read = config[name][key] if key else config[name]
                    how = variable if variable in environ else "a file with"
                    yield f"setting/plumtree.{'.'.join(path)} offers {read!r} for {how} {text!r}"


# --- HTTP endpoints and counters ------------------------------------------------------------------


# Ignore any proxy set in the environment.
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def get(url: str) -> tuple[int, str, str]:
    try:
        with OPENER.open(url, timeout=10) as response:
            return response.status, response.headers["Content-Type"], response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.headers["Content-Type"], error.read().decode()


def keys(value: object, path: str = "") -> Iterator[str]:
    """Yield the path of every leaf in a JSON value."""
    if isinstance(value, dict) and path != ".stats":  # counters are listed separately
        for key, each in value.items():
            yield from keys(each, f"{path}.{key}")
    elif isinstance(value, list) and value:
        yield from keys(value[0], f"{path}[]")
    else:
        yield path


async def describe_node() -> list[str]:
    found = []
    settings = Settings.read(
        {f"PLUMTREE_{key}": NODE_SETTINGS[key] for key in ("HTTP", "HTTP_PROBES")}
    )
    quic = QuicConfig("ca/a.crt", "ca/a.key", "ca/ca.crt")
    node = Node(quic, listen=NODE_SETTINGS["LISTEN"], store=MemoryStore())
    async with AdminServer(node, settings) as admin, node:
        await admin.start()
        await node.broadcast(b"one")
        for kind, server in zip(("http", "http_probes"), admin.http, strict=True):
            for path in PATHS:
                status, content_type, body = await asyncio.to_thread(
                    get, f"http://{server.address}{path}"
                )
                name = f"{kind}{path}"
                found.append(f"{name} offers {status} {content_type}")
                if content_type == "application/json":
                    found += [f"{name} offers {each}" for each in keys(json.loads(body))]
                if path == "/metrics":
                    metrics = body
        found += [f"counter/{each} offers a number" for each in node.stats()]
    for name, kind in re.findall(r"^# TYPE (\S+) (\w+)$", metrics, re.M):
        found.append(f"metric/{name} offers a {kind}")
    for name, labels in re.findall(r"^(plumtree_\w+)\{([^}]*)\}", metrics, re.M):
        if not name.endswith(("_bucket", "_info")):
            found.append(f"metric/{name}{{{labels.replace(' ', '_')}}} offers a series")
    return found


# --- the manual -----------------------------------------------------------------------------------


@functools.cache
def words_in_code(text: str) -> set[str]:
    """Return the words between backticks, in code blocks, and in the headings of members."""
    code = re.findall(r"```.*?```|`[^`\n]+`|^#### [^\n]+", text, re.M | re.S)
    return set(re.findall(r"\w+", " ".join(code)))


class Manual:
    """The pages for users in a checkout."""

    def __init__(self, root: Path) -> None:
        pages = [root / "README.md", root / "deploy/README.md", *root.glob("docs/*.md")]
        self._text = "\n".join(
            each.read_text() for each in pages if each.name not in FOR_DEVELOPERS
        )
        api = (root / "docs/api.md").read_text()
        self._sections = dict(re.findall(r"^### (\w+)\n(.*?)(?=^###? |\Z)", api, re.M | re.S))
        self._store_api = api.partition("## From `plumtree_quic.store.")[2]
        paragraphs = self._text.split("\n\n")
        self._about_json = "\n".join(each for each in paragraphs if ABOUT_JSON.search(each))

    def shows(self, line: str) -> bool:
        name, _, detail = line.split(maxsplit=2)
        kind, _, path = name.partition("/")
        if kind == "api":
            return self._shows_api(path, detail)
        if kind in ("counter", "metric", "setting"):
            word = path.partition("{")[0].rpartition(".")[2]
            return not {word, re.sub("_(count|sum)$", "", word)}.isdisjoint(
                words_in_code(self._text)
            )
        if kind.startswith("http") and detail.startswith("."):
            return set(re.findall(r"\w+", detail)) <= words_in_code(self._about_json)
        return True  # the manual refers to --help for the commands and their options

    def _shows_api(self, path: str, detail: str) -> bool:
        if base := re.fullmatch(r"to be a (\w+)", detail):
            return base[1] in self._sections or hasattr(builtins, base[1])
        parent, _, name = path.rpartition(".")
        if name.endswith("()"):
            return self._is_constructed(name.removesuffix("()"))
        if parent in MODULES or SPECIAL.fullmatch(name):
            return True
        return name in words_in_code(self._sections[parent.rpartition(".")[2]])

    def _is_constructed(self, name: str) -> bool:
        """Whether programs create instances of this class, instead of only receiving them."""
        is_called = re.search(rf"\b{name}\(", self._text) is not None
        return is_called or name.endswith("Config") or f"### {name}\n" in self._store_api


def main(checkout: str = "") -> None:
    for name in [each for each in os.environ if each.startswith("PLUMTREE_")]:
        del os.environ[name]
    logging.disable(logging.CRITICAL)
    with tempfile.TemporaryDirectory() as scratch, contextlib.chdir(scratch):
        DevCa.create("ca").issue("a")
        lines = [
            *describe_modules(),
            *describe_commands(group),
            *describe_exit_codes(),
            *describe_settings(),
        ]
        lines += asyncio.run(describe_node())
    if checkout:
        lines = filter(Manual(Path(checkout)).shows, lines)
    print("\n".join(sorted(set(lines))))


if __name__ == "__main__":
    main(*sys.argv[1:])
