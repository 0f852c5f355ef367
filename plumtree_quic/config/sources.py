"""Reads settings from arguments, environment, file and preset. The first place that has one counts.

`PlumtreeConfig` uses these functions to read itself, so they take the class as an argument.
"""

import contextlib
import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import attrs

from plumtree_quic.config.fields import refusal
from plumtree_quic.config.node import NodeSettings, flag_of, variable_of
from plumtree_quic.config.normalize import tidy
from plumtree_quic.config.raw import PREFIX, Written, is_of_kubernetes, unknown
from plumtree_quic.config.textfiles import parse_toml, read_text
from plumtree_quic.errors import ConfigError, quote

if TYPE_CHECKING:
    from plumtree_quic.config.protocol import PlumtreeConfig

PRESETS = ("default", "lan", "wan", "large_cluster")

_Config = TypeVar("_Config", bound="PlumtreeConfig")

Paths = dict[str, Written]
"""What is written of each setting, by its path: "preset", "sync.enabled", "node.listen".

The path "config" names the configuration file.
"""

# Variables of the test suite.
_SUITE = ("PLUMTREE_ARTEFACTS", "PLUMTREE_FLOOD_SCALE", "PLUMTREE_NO_SKIPS")


def paths_of(config: type[Any]) -> tuple[str, ...]:
    """Return the path of every setting of the protocol: ``field``, or ``part.field``."""
    paths: list[str] = []
    for field in attrs.fields(attrs.resolve_types(config)):
        if attrs.has(field.type):
            paths += (f"{field.name}.{inner.name}" for inner in attrs.fields(field.type))
        else:
            paths.append(field.name)
    return tuple(paths)


def _parts_of(config: type[Any]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(path.partition(".")[0] for path in paths_of(config) if "." in path))


_NODE_VARIABLES = {
    "PLUMTREE_CONFIG": "config",
    "PLUMTREE_PRESET": "preset",
    **{variable_of(field): f"node.{field.name}" for field in attrs.fields(NodeSettings)},
}
NODE_ENVIRONMENT = tuple(sorted((*_NODE_VARIABLES, *_SUITE)))
"""Variables that set no field of PlumtreeConfig: those of the node, and of the test suite."""

_NODE_KEYS = {
    field.name: f"node.{field.name}"
    for field in attrs.fields(NodeSettings)
    if flag_of(field) is not None
}


def _keys_of(config: type[Any]) -> dict[str, dict[str, str]]:
    """Return the path of each key in each table of a configuration file."""
    return {
        "node": _NODE_KEYS,
        "plumtree": {path: path for path in ("preset", *paths_of(config))},
    }


_KINDS = {
    "config": "path",
    "node.key_password": "secret",
    "node.trust_domain": "domain",
    "node.seeds": "hosts",
    "node.http_names": "hosts",
} | {
    f"node.{field.name}": "path"
    for field in attrs.fields(NodeSettings)
    if field.metadata["metavar"] in ("FILE", "PATH", "DIR")
}
"""The kinds of settings that are more than a text, as `Written.meant` takes them."""


def read_all(
    config: type[Any], arguments: Mapping[str, Written], environ: Mapping[str, str]
) -> Paths:
    """Return each setting that is written anywhere, from the first place that has it."""
    above = tidy_all({**_of_environment(config, environ), **arguments}, environ)
    file = above.get("config")
    if file is None or not file.value:
        return above
    below = tidy_all(_of_file(config, file), environ)
    if not below:
        above["config"] = attrs.evolve(file, note=f"{file.value} is empty, so it sets nothing")
    return {**below, **above}


def tidy_all(written: Paths, environ: Mapping[str, str]) -> Paths:
    """Return the settings without the spaces and quotes around their texts, and with full paths."""
    return {path: each.meant(_KINDS.get(path, "text"), environ) for path, each in written.items()}


def _of_environment(config: type[Any], environ: Any) -> Paths:
    written: Paths = {}
    variables = _NODE_VARIABLES | {
        PREFIX + path.upper().replace(".", "__"): path for path in paths_of(config)
    }
    if not isinstance(environ, Mapping):
        kind = type(environ).__name__
        raise ConfigError(f"environ is of type {kind}: must be a mapping, like os.environ")
    for name, value in environ.items():
        if not isinstance(name, str) or (name.startswith(PREFIX) and not isinstance(value, str)):
            # The message leaves out the value, which may be a password.
            raise ConfigError(
                f"environ: {quote(name)} and its value must be texts, as in os.environ"
            )
        if found := re.match(rf"\W+{PREFIX}\w*", name):
            raise ConfigError(
                f"there is a variable {found[0]!r}: the characters before {PREFIX} come from a "
                "file that is not plain text; save it as UTF-8 without a byte order mark"
            )
        if not name.startswith(PREFIX) or name in _SUITE:
            continue
        path = variables.get(name)
        if path is None:
            if is_of_kubernetes(name, value):
                continue
            known = (*variables, *_SUITE)
            raise unknown("unknown environment variable", name, {each: each for each in known})
        if tidy(value) or name not in _NODE_VARIABLES:
            written[path] = Written(value, name)
    return written


def _of_file(config: type[Any], file: Written) -> Paths:
    path, tables_known = str(file.value), _keys_of(config)
    try:
        tables = parse_toml(read_text(Path(path)), path)
    except ConfigError as error:
        raise ConfigError(f"{file.place}: {error}")
    written: Paths = {}
    if {"allow", "deny", "deny_certificates"} & tables.keys():
        raise ConfigError(f"{file.place}: {path} is a policy; name it with --policy")
    for name, table in tables.items():
        if name in tables_known and isinstance(table, dict):
            written |= read_table(config, path, name, table)
            continue
        known = {key: f"[{other}] {key}" for other, keys in tables_known.items() for key in keys}
        known |= {part: f"[plumtree.{part}]" for part in _parts_of(config)}
        known |= {each: f"[{each}]" for each in tables_known}
        what, shown = ("table", f"[{name}]") if isinstance(table, dict) else ("key", name)
        raise unknown(f"{path}: unknown {what}", shown, known)
    return written


def read_table(
    config: type[Any], file: "str | os.PathLike[str]", name: str, table: Mapping[str, object]
) -> Paths:
    """Return the settings in the table ``[name]`` of a configuration file."""
    tables = _keys_of(config)
    keys, parts = tables[name], _parts_of(config) if name == "plumtree" else ()
    values: dict[str, object] = {}
    for key, value in table.items():
        if key not in parts:
            values[key] = value
        elif isinstance(value, dict):
            values |= {f"{key}.{inner}": each for inner, each in value.items()}
        else:
            raise ConfigError(f"{file}: {key} is {quote(value)}; allowed: a table [{name}.{key}]")
    for key in values:
        if key not in keys:
            known = {each: f"[{other}] {each}" for other in tables for each in tables[other]}
            known |= {each: each for each in (*keys, *parts)}
            raise unknown(f"{file}: unknown key", key, known)
    written = {}
    for key, value in values.items():
        part, dot, inner = key.rpartition(".")
        written[keys[key]] = Written(value, f"{file} [{name}{dot}{part}] {inner}")
    return written


def make_preset(cls: type[_Config], name: str) -> _Config:
    """Return the preset `name`, one of PRESETS."""
    made: _Config = cls() if name == "default" else getattr(cls, name)()
    return made


def apply(cls: type[_Config], written: Paths) -> _Config:
    """Return the preset with the changes that are written."""
    preset = written.get("preset", Written("default", "default"))
    if preset.value not in PRESETS:
        raise refusal(preset.subject, preset.value, ", ".join(PRESETS))
    base = make_preset(cls, str(preset.value))
    changes: dict[str, Any] = {}
    parts: dict[str, dict[str, Any]] = {}
    for path in paths_of(cls):
        if path not in written:
            continue
        part, dot, key = path.rpartition(".")
        field = getattr(attrs.fields(type(getattr(base, part) if dot else base)), key)
        (parts.setdefault(part, {}) if dot else changes)[key] = written[path].read(field)
    for part, inner in parts.items():
        places = {key: written[f"{part}.{key}"].place for key in inner}
        with naming_places(places):
            changes[part] = attrs.evolve(getattr(base, part), **inner)
    with naming_places({key: written[key].place for key in changes if key in written}):
        return attrs.evolve(base, **changes)


@contextlib.contextmanager
def naming_places(places: Mapping[str, str], *, always: bool = False) -> Iterator[None]:
    """Let a ConfigError begin with the places of the fields that it names, or with all."""
    try:
        yield
    except ConfigError as error:
        told = str(error)
        named = [place for key, place in places.items() if always or re.search(rf"\b{key}\b", told)]
        raise type(error)(f"{', '.join(named)}: {told}" if named else told)
