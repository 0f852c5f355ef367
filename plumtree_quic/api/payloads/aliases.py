"""Encodes a value in the form that pydantic reads, which may not be the form that it writes."""

import functools
from typing import Any

from plumtree_quic.api.payloads.round_trip import children
from plumtree_quic.api.payloads.type_hints import is_root_model, pydantic_fields


def dump_as_input(
    adapter: Any, value: object, *, keep_output: bool = False, exclude: object = None
) -> bytes:
    """Return JSON with the names that validation reads, and optionally the usual ones too."""
    from pydantic_core import to_json

    data = adapter.dump_python(
        value,
        mode="json",
        by_alias=True,
        round_trip=not keep_output,
        exclude=exclude,
        warnings=False,
    )
    return to_json(_use_validation_aliases(value, data, keep_output))


def _use_validation_aliases(value: Any, data: Any, keep_output: bool) -> Any:
    """Return `data`, the dump of `value`, with each field under the name that validation reads."""
    convert = functools.partial(_use_validation_aliases, keep_output=keep_output)
    infos = pydantic_fields(type(value))
    if is_root_model(value):
        return convert(value.root, data)
    if not isinstance(data, dict | list):
        return data
    if not infos or isinstance(data, list):
        items = [item for _, item in children(value)]
        if len(items) != len(data):
            return data
        if isinstance(data, list):
            return list(map(convert, items, data, strict=True))
        return dict(zip(data, map(convert, items, data.values(), strict=True), strict=True))
    config = getattr(value, "model_config", None) or getattr(value, "__pydantic_config__", {})
    by_path = {}
    for name, info in infos.items():
        key = info.serialization_alias if info.serialization_alias in data else name
        if key not in data:
            continue
        alias = info.validation_alias if config.get("validate_by_alias", True) else None
        alias = getattr(alias, "choices", [alias or name])[0]
        path = tuple(getattr(alias, "path", [alias]))
        by_path[path] = convert(getattr(value, name), data[key] if keep_output else data.pop(key))
    return data | _nest(by_path)


def _nest(by_path: dict[tuple[Any, ...], Any]) -> Any:
    """Return objects and arrays that hold each value at its path of keys and indexes."""
    if () in by_path:
        return by_path[()]
    branches: dict[Any, Any] = {}
    for path, value in by_path.items():
        branches.setdefault(path[0], {})[path[1:]] = value
    if not any(isinstance(step, int) for step in branches):
        return {key: _nest(branch) for key, branch in branches.items()}
    items = [None] * (max(-1, *branches) + 1 - min(0, *branches))  # an index can be negative
    for index, branch in branches.items():
        items[index] = _nest(branch)
    return items
