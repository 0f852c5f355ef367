"""Converts between values and JSON, with pydantic or msgspec.

The errors of both libraries can quote the payload, and so can a model's own validators. A `Codec`
therefore builds its errors only from the field names that the type declares.
"""

import functools
import re
import typing
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import attrs

from plumtree_quic.errors import ConfigError, InvalidPayload
from plumtree_quic.system import install_hint

MAX_FIELD_DEPTH = 8
# The end of a msgspec error: the name of a missing field, and the path, either of them optional.
_MSGSPEC_LOCATION = re.compile(r"(?:missing required field `([^`]*)`)?(?: - at `([^`]*)`)?$")


@attrs.frozen
class Codec:
    """The JSON form of one type. `locate` returns the path of the field that an error is about."""

    _name: str
    _dump: Callable[[Any], bytes]
    _load: Callable[[bytes], Any]
    _locate: Callable[[Any], Iterable[object]]
    _field_names: frozenset[str]

    def encode(self, value: object) -> bytes:
        """Return `value` as JSON. Raises ConfigError."""
        try:
            return self._dump(value)
        except Exception as error:
            error_type = type(error).__name__
        raise ConfigError(
            f"cannot encode a {type(value).__name__} as {self._name} ({error_type}); for a "
            "container of pydantic models, pass its type, as in encode(orders, list[Order])"
        )

    def decode(self, payload: bytes) -> Any:
        """Return the value in `payload`. Raises InvalidPayload."""
        try:
            return self._load(payload)
        except Exception as error:
            path = [str(part) for part in self._locate(error) if part in self._field_names]
        # Raise outside `except`, so that the traceback does not include the library's error.
        problem = (
            f": field {'.'.join(path[:MAX_FIELD_DEPTH])} is missing or invalid" if path else ""
        )
        raise InvalidPayload(f"the payload is not a valid {self._name}{problem}")


def codec_for(kind: Any) -> Codec:
    """Return the codec of a type. Raises ConfigError if the type has no JSON form."""
    try:
        return _make_codec(kind)
    except ConfigError:
        raise
    except ImportError:
        raise ConfigError(f"{_name_of(kind)} payloads need msgspec: {install_hint('typed')}")
    except (TypeError, NameError) as error:
        raise ConfigError(f"{_name_of(kind)} cannot be a payload: {error}")


def _name_of(kind: Any) -> str:
    return kind.__name__ if isinstance(kind, type) else str(kind)


@functools.lru_cache(maxsize=1_024)
def _make_codec(kind: Any) -> Codec:
    if _uses_pydantic(kind):
        from pydantic import TypeAdapter

        adapter = TypeAdapter(kind)
        dump = functools.partial(adapter.dump_json, by_alias=True, warnings="error")
        names = frozenset(_pydantic_fields(adapter.core_schema))
        return Codec(_name_of(kind), dump, adapter.validate_json, _locate_pydantic, names)
    import msgspec

    load, names = msgspec.json.Decoder(kind).decode, frozenset(_msgspec_fields(kind))
    return Codec(_name_of(kind), msgspec.json.encode, load, _locate_msgspec, names)


def _uses_pydantic(kind: Any) -> bool:
    is_model = hasattr(kind, "__pydantic_validator__")
    return is_model or any(map(_uses_pydantic, typing.get_args(kind)))


def _pydantic_fields(schema: object) -> Iterator[str]:
    if isinstance(schema, dict):
        if isinstance(fields := schema.get("fields"), dict):
            yield from fields
        names = (schema.get("name"), schema.get("validation_alias"))
        yield from (name for name in names if isinstance(name, str))
        schema = list(schema.values())
    if isinstance(schema, list):
        for child in schema:
            yield from _pydantic_fields(child)


def _locate_pydantic(error: Any) -> Iterable[object]:
    from pydantic import ValidationError

    return error.errors()[0]["loc"] if isinstance(error, ValidationError) else ()


def _msgspec_fields(kind: Any) -> Iterator[str]:
    """Yield the field names. Also reject what msgspec would reject only at the first payload."""
    import msgspec.inspect

    pending: list[object] = [msgspec.inspect.type_info(kind)]
    seen: set[int] = set()
    while pending:
        node = pending.pop()
        if isinstance(node, msgspec.inspect.CustomType):
            raise TypeError(f"msgspec does not support {node.cls.__name__}")
        if isinstance(node, msgspec.inspect.Field):
            yield node.encode_name
            pending.append(node.type)
        elif isinstance(node, tuple):
            pending += node
        elif isinstance(node, msgspec.inspect.Type) and id(node) not in seen:
            seen.add(id(node))
            pending += msgspec.structs.astuple(node)


def _locate_msgspec(error: Exception) -> Iterable[object]:
    # Only the end matters, and a long payload that is quoted would slow the search.
    location = _MSGSPEC_LOCATION.search(str(error)[-500:])
    assert location is not None  # the pattern can match the empty string
    return (*re.split(r"[.\[]", location[2] or ""), location[1])
