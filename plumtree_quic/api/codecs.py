"""Converts between values and JSON, and refuses a value that would not arrive as it was sent.

The errors of pydantic and msgspec can quote the payload. A `Codec` therefore builds its errors only
from the field names that the type declares, and raises them outside `except`, so that the library's
error is not attached.
"""

import functools
import re
from collections.abc import Iterable
from typing import Any

import attrs

from plumtree_quic.api.json_formats import JsonFormat, format_for
from plumtree_quic.api.positions import Position
from plumtree_quic.api.round_trip import children
from plumtree_quic.api.type_hints import UNTYPED_CONTAINERS
from plumtree_quic.errors import ConfigError, InvalidPayload
from plumtree_quic.system import install_hint

MAX_FIELD_DEPTH = 8


@attrs.frozen
class Codec:
    """Encodes and decodes the values of one type."""

    _kind: Any
    _format: JsonFormat
    _root: Position

    def encode(self, value: object, *, if_invalid: type[Exception] = ConfigError) -> bytes:
        """Return JSON from which `decode` restores `value`.

        Raises `if_invalid` if `decode` would reject the value, and otherwise ConfigError.
        """
        for dump in self._format.dumps:
            error_class: type[Exception] = ConfigError
            try:
                payload = dump(value)
            except Exception as error:
                problem = self._explain_dump_error(value, error)
                break
            if self._kind in UNTYPED_CONTAINERS and isinstance(value, self._kind):
                return payload
            try:
                received = self.decode(payload)
                path = self._format.comparison.difference(value, received, self._root)
            except InvalidPayload as error:
                error_class = if_invalid
                problem = str(error)
            except Exception as error:
                problem = f"decoding it again raised {type(error).__name__}"
            else:
                if path is None:
                    return payload
                problem = (
                    f"{self._field(path) or 'the value'} would not arrive as it was sent. Check "
                    "its type, serializer and validators; a secret needs a serializer, and JSON "
                    "has no infinity or NaN"
                )
        raise error_class(
            f"cannot encode a {type(value).__name__} as {_name_of(self._kind)}: {problem}"
        )

    def decode(self, payload: bytes) -> Any:
        """Return the value in `payload`.

        Raises InvalidPayload for a validation error. Other errors of the type's own code propagate.
        """
        value: Any = payload
        for step in self._format.steps:
            try:
                value = step.load(value)
            except Exception as error:
                if (path := step.locate(error)) is None:
                    raise
                field = self._field(path)
                break
        else:
            return value
        problem = f": {field} is missing or invalid" if field else ""
        raise InvalidPayload(f"the payload is not a valid {_name_of(self._kind)}{problem}")

    def _field(self, path: Iterable[object]) -> str:
        names = [str(part) for part in path if part in self._format.field_names]
        return f"field {'.'.join(names[:MAX_FIELD_DEPTH])}" if names else ""

    def _explain_dump_error(self, value: object, error: Exception) -> str:
        # pydantic names a field that has the wrong type. Other errors have no location.
        path: list[object] = re.findall(r"field_name='(\w+)'", str(error))[:1]
        for _ in range(0 if path else MAX_FIELD_DEPTH):
            failing = (child for child in children(value) if not self._can_dump(child[1]))
            name, value = next(failing, (None, None))
            path.append(name)
        if field := self._field(path):
            return f"{field} has the wrong type, or no JSON form ({type(error).__name__})"
        return (
            f"it has the wrong type, or no JSON form ({type(error).__name__}); for a container of "
            "pydantic models, pass its type, as in encode(orders, list[Order])"
        )

    def _can_dump(self, value: object) -> bool:
        try:
            self._format.comparison.dump(value)
        except Exception:
            return False
        return True


def codec_for(kind: Any) -> Codec:
    """Return the codec of a type. Raises ConfigError if the type has no JSON form."""
    try:
        return _make_codec(kind, _arguments_of(kind))
    except ImportError as error:
        if (error.name or "").startswith("msgspec"):
            raise ConfigError(f"{_name_of(kind)} payloads need msgspec: {install_hint('typed')}")
        raise ConfigError(f"{_name_of(kind)} payloads need {error.name}, which is not installed")
    except Exception as error:  # the libraries have no common base class for an unusable type
        raise ConfigError(f"{_name_of(kind)} cannot be a payload: {error}")


def _name_of(kind: Any) -> str:
    return kind.__name__ if isinstance(kind, type) else str(kind)


def _arguments_of(kind: Any) -> tuple[object, ...]:
    arguments = () if isinstance(kind, type) else getattr(kind, "__args__", ())
    return (*arguments, *map(_arguments_of, arguments))


@functools.lru_cache(maxsize=1_024)
def _make_codec(kind: Any, _arguments: object) -> Codec:
    # The arguments are part of the cache key: `A | B` equals `B | A`, but can decode differently.
    return Codec(kind, format_for(kind), Position([kind]))
