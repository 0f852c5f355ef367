"""The files of `map import` and `map export`. Errors name keys and lines, but never values."""

import base64
import datetime
import json
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from plumtree_quic import structs
from plumtree_quic.config.textfiles import decode, parse_toml, read_text
from plumtree_quic.errors import ConfigError, quote

# A full map, with every byte escaped.
MAX_FILE_BYTES = 32 << 20
_BINARY = "$base64"
_TEXT = (str, datetime.date, datetime.time)


@structs.frozen
class _Number:
    """A number as it was written, because a float would lose digits."""

    digits: str


def format_values(values: dict[str, bytes]) -> str:
    """Return the JSON from which an import restores `values`."""
    document: dict[str, object] = {}
    for key, value in values.items():
        try:
            document[key] = value.decode()
        except UnicodeDecodeError:
            document[key] = {_BINARY: base64.b64encode(value).decode()}
    return json.dumps(document, indent=2)


def read_values(
    file: str, *, as_json: bool = False, allow_blank: bool = True
) -> tuple[dict[str, bytes], set[str]]:
    """Return the values in a JSON or TOML file, and the keys of those that are unquoted text.

    "-" is standard input. `as_json` encodes strings as JSON too. Raises ConfigError.
    """
    name = "standard input" if file == "-" else file
    text = _read_stdin() if file == "-" else read_text(Path(file), MAX_FILE_BYTES)
    try:
        if file.lower().endswith(".json") or text.lstrip().startswith("{"):
            values = _parse_json(text, name)
        else:
            values = _unique(_flatten(parse_toml(text, name, _parse_toml_float)))
            if not values and not allow_blank:
                # The usual cause is a command that failed earlier in a pipeline.
                raise ConfigError(f"{name} is empty; to delete every key, import {{}}")
        encoded = {key: _encode(key, value, as_json) for key, value in values.items()}
    except RecursionError:
        raise ConfigError(f"{name} is nested too deeply")
    texts = {key for key, value in values.items() if isinstance(value, _TEXT) and not as_json}
    return encoded, texts


def _read_stdin() -> str:
    content = sys.stdin.buffer.read(MAX_FILE_BYTES + 1)
    if len(content) > MAX_FILE_BYTES:
        raise ConfigError(f"standard input is larger than {MAX_FILE_BYTES >> 20} MiB")
    return decode(content, "standard input")


def _parse_toml_float(text: str) -> object:
    if text.endswith(("inf", "nan")):
        return float(text)  # which `_encode` rejects
    return _Number(text.replace("_", "").removeprefix("+"))


def _parse_json(text: str, name: str) -> dict[str, Any]:
    try:
        document = json.loads(
            text, object_pairs_hook=_unique, parse_float=_Number, parse_int=_Number
        )
    except json.JSONDecodeError as error:
        raise ConfigError(f"{name} is not valid JSON: {error.msg} in line {error.lineno}") from None
    if not isinstance(document, dict):
        raise ConfigError(f"{name} must contain one JSON object")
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


def _encode(key: str, value: object, as_json: bool) -> bytes:
    """Return a string as UTF-8, a binary value as it was, and anything else as JSON."""
    if isinstance(value, datetime.date | datetime.time):
        value = value.isoformat()
    if value is None:
        raise ConfigError(f"key {quote(key)} is null; to remove a key, use `map delete`")
    try:
        if as_json:
            return _to_json(value).encode()
        if isinstance(value, dict) and list(value) == [_BINARY]:
            return base64.b64decode(value[_BINARY], validate=True)
        text = value if isinstance(value, str) else _to_json(value)
        return text.encode(errors="surrogateescape")  # as 0.3.0 exported binary values
    except TypeError, ValueError:
        raise ConfigError(f"the value of {quote(key)} is not valid text, JSON or base64") from None


def _to_json(value: object) -> str:
    if isinstance(value, _Number):
        return value.digits
    if isinstance(value, list):
        return "[" + ",".join(map(_to_json, value)) + "]"
    if isinstance(value, dict):
        pairs = (f"{json.dumps(key)}:{_to_json(each)}" for key, each in value.items())
        return "{" + ",".join(pairs) + "}"
    return json.dumps(value, allow_nan=False, default=str)
