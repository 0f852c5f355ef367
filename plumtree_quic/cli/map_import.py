"""Reads the files of `plumtree-quic map import`. Errors name keys and lines, but never values."""

import datetime
import json
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from plumtree_quic.config.textfiles import parse_toml, read_text
from plumtree_quic.errors import ConfigError, quote

# A full map, with every byte escaped.
MAX_FILE_BYTES = 32 << 20


def read_values(path: Path) -> dict[str, bytes]:
    """Return the keys and values in a JSON or TOML file. Raises ConfigError."""
    text = read_text(path, MAX_FILE_BYTES)
    is_json = path.suffix.lower() == ".json" or text.lstrip().startswith("{")
    try:
        values = (
            _parse_json(text, path) if is_json else _unique(_flatten(parse_toml(text, str(path))))
        )
        return {key: _encode(key, value) for key, value in values.items()}
    except RecursionError:
        raise ConfigError(f"{path} is nested too deeply")


def _parse_json(text: str, path: Path) -> dict[str, Any]:
    try:
        document = json.loads(text, object_pairs_hook=_unique)
    except json.JSONDecodeError as error:
        raise ConfigError(f"{path} is not valid JSON: {error.msg} in line {error.lineno}") from None
    except ConfigError:
        raise
    except ValueError:
        raise ConfigError(f"{path} has a number that is too long") from None
    if not isinstance(document, dict):
        raise ConfigError(f"{path} must contain one JSON object")
    return document


def _unique(pairs: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    values: dict[str, Any] = {}
    for key, value in pairs:
        if key in values:
            raise ConfigError(f"key {quote(key)} appears twice")
        values[key] = value
    return values


def _flatten(table: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in table.items():
        if isinstance(value, dict):
            yield from _flatten(value, f"{prefix}{key}.")
        else:
            yield prefix + key, value


def _encode(key: str, value: object) -> bytes:
    """Return a string as UTF-8, and anything else as JSON."""
    if isinstance(value, datetime.date | datetime.time):
        value = value.isoformat()
    if value is None:
        raise ConfigError(f"key {quote(key)} is null; to remove a key, use `map delete`")
    try:
        if not isinstance(value, str):
            value = json.dumps(value, separators=(",", ":"), allow_nan=False, default=str)
        return value.encode(errors="surrogateescape")  # as `map export` writes other bytes
    except ValueError:
        raise ConfigError(f"the value of {quote(key)} is not valid text or JSON") from None
