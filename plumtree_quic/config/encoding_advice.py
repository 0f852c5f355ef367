"""Suggests how to serialize a payload that is not bytes, for use in the error message."""

import contextlib
import dataclasses
import json
from collections.abc import Callable, Mapping
from typing import Any

import attrs

# Types with their own serializer, keyed by an attribute that identifies them.
_SERIALIZERS = {
    "model_dump_json": "{}.model_dump_json().encode()",  # pydantic 2
    "__fields_set__": "{}.json().encode()",  # pydantic 1
    "SerializeToString": "{}.SerializeToString()",  # Protocol Buffers
    "__struct_fields__": "msgspec.json.encode({})",
}
# Candidates for the `default` argument of json.dumps, mapping the source text to suggest to the
# function to try. Those that preserve the most information come first.
_JSON_DEFAULT_OPTIONS: dict[str, Callable[[Any], object] | None] = {
    "": None,
    ", default=dataclasses.asdict": dataclasses.asdict,
    ", default=attrs.asdict": attrs.asdict,
    ', default=lambda model: model.model_dump(mode="json")': lambda x: x.model_dump(mode="json"),
    ", default=str": str,
}


def suggest_encoding(name: str, value: object) -> str:
    """Return an expression that encodes the variable `name`, or "" if none is known."""
    if value is None:
        return 'b""'
    if isinstance(value, str):
        return f"{name}.encode()"
    for attribute, expression in _SERIALIZERS.items():
        if hasattr(type(value), attribute):
            return expression.format(name)
    # Try each candidate. This runs application code, which may raise anything.
    with contextlib.suppress(Exception):
        expression, converted = _to_json_type(name, value)
        for option, default in _JSON_DEFAULT_OPTIONS.items():
            with contextlib.suppress(Exception):
                json.dumps(converted, default=default)
                return f"json.dumps({expression}{option}).encode()"
    return ""


def _to_json_type(name: str, value: Any) -> tuple[str, object]:
    """Convert `value` to a JSON type. Return (the code that does so, the result). May raise."""
    if dataclasses.is_dataclass(type(value)):
        return f"dataclasses.asdict({name})", dataclasses.asdict(value)
    if attrs.has(type(value)):
        return f"attrs.asdict({name})", attrs.asdict(value)
    if isinstance(value, dict | list | tuple | int | float):
        return name, value
    if isinstance(value, Mapping):
        return f"dict({name})", dict(value)
    if isinstance(value, set | frozenset):
        return f"list({name})", list(value)
    raise TypeError
