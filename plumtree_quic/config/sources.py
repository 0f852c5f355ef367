"""Merges settings from arguments, environment, file and preset, in that order of precedence.

These functions take the `PlumtreeConfig` class as an argument because protocol.py imports them.
"""

import contextlib
import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, TypeVar, cast

import attrs

from plumtree_quic.config.fields import invalid_setting
from plumtree_quic.config.node import NodeSettings, flag_of, variable_of
from plumtree_quic.config.normalize import clean
from plumtree_quic.config.raw import ENV_PREFIX, Written, is_kubernetes_variable, unknown_name_error
from plumtree_quic.config.textfiles import parse_toml, read_text
from plumtree_quic.errors import ConfigError, quote

PRESETS = ("default", "lan", "wan", "large_cluster")

_Config = TypeVar("_Config")

RawSettings = dict[str, Written]
"""Raw values by path, such as "sync.enabled", "node.listen" or "config" (the file name)."""

# Variables used by the test suite.
_TEST_VARIABLES = ("PLUMTREE_ARTEFACTS", "PLUMTREE_FLOOD_SCALE", "PLUMTREE_NO_SKIPS")


def setting_paths(config: type[Any]) -> tuple[str, ...]:
    """Return the path of every protocol setting: ``field`` or ``section.field``."""
    paths: list[str] = []
    for field in attrs.fields(attrs.resolve_types(config)):
        if attrs.has(field.type):
            paths += (f"{field.name}.{inner.name}" for inner in attrs.fields(field.type))
        else:
            paths.append(field.name)
    return tuple(paths)


def _section_names(config: type[Any]) -> tuple[str, ...]:
    return tuple(
        dict.fromkeys(path.partition(".")[0] for path in setting_paths(config) if "." in path)
    )


_NODE_VARIABLES = {
    "PLUMTREE_CONFIG": "config",
    "PLUMTREE_PRESET": "preset",
    **{variable_of(field): f"node.{field.name}" for field in attrs.fields(NodeSettings)},
}
NODE_ENVIRONMENT = tuple(sorted((*_NODE_VARIABLES, *_TEST_VARIABLES)))
"""The variables that belong to the node or the test suite rather than to PlumtreeConfig."""

_NODE_KEYS = {
    field.name: f"node.{field.name}"
    for field in attrs.fields(NodeSettings)
    if flag_of(field) is not None
}


def _file_keys(config: type[Any]) -> dict[str, dict[str, str]]:
    """Map each table and key of a configuration file to its setting path."""
    return {
        "node": _NODE_KEYS,
        "plumtree": {path: path for path in ("preset", *setting_paths(config))},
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
"""The `kind` argument of `Written.normalized` for settings that are not plain text."""


def read_all(
    config: type[Any], arguments: Mapping[str, Written], environ: Mapping[str, str]
) -> RawSettings:
    """Return every explicit setting, from the source with the highest precedence."""
    overrides = normalize_all({**_read_environment(config, environ), **arguments}, environ)
    file = overrides.get("config")
    if file is None or not file.value:
        return overrides
    from_file = normalize_all(_read_file(config, file), environ)
    if not from_file:
        overrides["config"] = attrs.evolve(file, note=f"{file.value} is empty, so it sets nothing")
    return {**from_file, **overrides}


def normalize_all(raw: RawSettings, environ: Mapping[str, str]) -> RawSettings:
    """Strip whitespace and quotes from all values, and expand paths."""
    return {
        path: entry.normalized(_KINDS.get(path, "text"), environ) for path, entry in raw.items()
    }


def _read_environment(config: type[Any], environ: Any) -> RawSettings:
    raw: RawSettings = {}
    variables = _NODE_VARIABLES | {
        ENV_PREFIX + path.upper().replace(".", "__"): path for path in setting_paths(config)
    }
    if not isinstance(environ, Mapping):
        kind = type(environ).__name__
        raise ConfigError(f"environ is of type {kind}: must be a mapping, like os.environ")
    for name, value in environ.items():
        if not isinstance(name, str) or (
            name.startswith(ENV_PREFIX) and not isinstance(value, str)
        ):
            # Omit the value, which may be a password.
            raise ConfigError(
                f"environ: {quote(name)} and its value must be strings, as in os.environ"
            )
        if match := re.match(rf"\W+{ENV_PREFIX}\w*", name):
            raise ConfigError(
                f"invalid variable {match[0]!r}: the characters before {ENV_PREFIX} come from a "
                "file that is not plain text; save it as UTF-8 without a byte order mark"
            )
        if not name.startswith(ENV_PREFIX) or name in _TEST_VARIABLES:
            continue
        path = variables.get(name)
        if path is None:
            if is_kubernetes_variable(name, value):
                continue
            known = (*variables, *_TEST_VARIABLES)
            raise unknown_name_error(
                "unknown environment variable", name, {key: key for key in known}
            )
        if clean(value) or name not in _NODE_VARIABLES:
            raw[path] = Written(value, name)
    return raw


def _read_file(config: type[Any], file: Written) -> RawSettings:
    path, known_tables = str(file.value), _file_keys(config)
    try:
        tables = parse_toml(read_text(Path(path)), path)
    except ConfigError as error:
        raise ConfigError(f"{file.place}: {error}")
    raw: RawSettings = {}
    if {"allow", "deny", "deny_certificates"} & tables.keys():
        raise ConfigError(f"{file.place}: {path} is a policy file; pass it with --policy")
    for name, table in tables.items():
        if name in known_tables and isinstance(table, dict):
            raw |= read_table(config, path, name, table)
            continue
        known = {key: f"[{other}] {key}" for other, keys in known_tables.items() for key in keys}
        known |= {section: f"[plumtree.{section}]" for section in _section_names(config)}
        known |= {table_name: f"[{table_name}]" for table_name in known_tables}
        noun, display = ("table", f"[{name}]") if isinstance(table, dict) else ("key", name)
        raise unknown_name_error(f"{path}: unknown {noun}", display, known)
    return raw


def read_table(
    config: type[Any], file: "str | os.PathLike[str]", name: str, table: Mapping[str, object]
) -> RawSettings:
    """Return the settings in the table ``[name]`` of a configuration file."""
    tables = _file_keys(config)
    keys, sections = tables[name], _section_names(config) if name == "plumtree" else ()
    values: dict[str, object] = {}
    for key, value in table.items():
        if key not in sections:
            values[key] = value
        elif isinstance(value, dict):
            values |= {f"{key}.{inner}": item for inner, item in value.items()}
        else:
            raise ConfigError(f"{file}: {key} is {quote(value)}; allowed: a table [{name}.{key}]")
    for key in values:
        if key not in keys:
            known = {item: f"[{other}] {item}" for other in tables for item in tables[other]}
            known |= {item: item for item in (*keys, *sections)}
            raise unknown_name_error(f"{file}: unknown key", key, known)
    raw = {}
    for key, value in values.items():
        section, dot, inner = key.rpartition(".")
        raw[keys[key]] = Written(value, f"{file} [{name}{dot}{section}] {inner}")
    return raw


def make_preset(cls: type[_Config], name: str) -> _Config:
    """Return the preset called `name`, which must be in PRESETS."""
    config: _Config = cls() if name == "default" else getattr(cls, name)()
    return config


def build_config(cls: type[_Config], raw: RawSettings) -> _Config:
    """Return the selected preset with the explicit settings applied."""
    preset = raw.get("preset", Written("default", "default"))
    if preset.value not in PRESETS:
        raise invalid_setting(preset.subject, preset.value, ", ".join(PRESETS))
    base: Any = make_preset(cls, str(preset.value))
    changes: dict[str, Any] = {}
    sections: dict[str, dict[str, Any]] = {}
    for path in setting_paths(cls):
        if path not in raw:
            continue
        section, dot, key = path.rpartition(".")
        field = getattr(attrs.fields(type(getattr(base, section) if dot else base)), key)
        (sections.setdefault(section, {}) if dot else changes)[key] = raw[path].read(field)
    for section, inner in sections.items():
        sources = {key: raw[f"{section}.{key}"].place for key in inner}
        with prefix_errors_with_source(sources):
            changes[section] = attrs.evolve(getattr(base, section), **inner)
    with prefix_errors_with_source({key: raw[key].place for key in changes if key in raw}):
        return cast(_Config, attrs.evolve(base, **changes))


@contextlib.contextmanager
def prefix_errors_with_source(
    sources: Mapping[str, str], *, always: bool = False
) -> Iterator[None]:
    """Prefix a ConfigError with the sources of the fields it mentions, or of all if `always`."""
    try:
        yield
    except ConfigError as error:
        text = str(error)
        mentioned = [
            source for key, source in sources.items() if always or re.search(rf"\b{key}\b", text)
        ]
        raise type(error)(f"{', '.join(mentioned)}: {text}" if mentioned else text)
