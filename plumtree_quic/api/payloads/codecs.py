"""Converts between values and JSON, and rejects a value that would be corrupted in transit.

The errors of pydantic and msgspec can quote the payload. A `Codec` therefore builds its errors only
from the field names that the type declares, and raises them outside `except`, so that the library's
error is not attached.
"""

import contextlib
import functools
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import attrs

from plumtree_quic import structs
from plumtree_quic.api.payloads.class_changes import find_class_change
from plumtree_quic.api.payloads.corruption import lost_in_json, misread
from plumtree_quic.api.payloads.iterators import buffered, holds_iterator
from plumtree_quic.api.payloads.json_formats import JsonFormat, format_for
from plumtree_quic.api.payloads.omission import Omission
from plumtree_quic.api.payloads.positions import Position
from plumtree_quic.api.payloads.round_trip import Comparison, FieldPath, children
from plumtree_quic.api.payloads.serializers import serializers_in
from plumtree_quic.api.payloads.type_hints import UNTYPED_CONTAINERS
from plumtree_quic.errors import ConfigError, InvalidPayload, mark_public
from plumtree_quic.system import install_hint

MAX_FIELD_DEPTH = 8


class _Attempt(NamedTuple):
    """One JSON form of a value, and the result of decoding it."""

    payload: bytes
    received: Any = None
    problem: str = ""  # why decoding failed
    is_invalid: bool = False  # whether that was a validation error


@structs.frozen
class Codec:
    """Encodes and decodes the values of one type."""

    _kind: Any
    _format: JsonFormat
    _root: Position
    _strict_comparison: Comparison  # stops at computed fields

    def encode(
        self,
        value: object,
        *,
        if_invalid: type[Exception] | None = None,
        prefer_valid: bool = False,
        keep_classes: bool = False,
    ) -> bytes:
        """Return JSON from which `decode` restores `value`, or else what the library writes.

        Raises ConfigError if the value has no JSON form, or would be corrupted.

        Args:
            if_invalid: the error to raise if `decode` would reject the result. Without it, the
                result is returned, because the receiver may have a type of its own.
            prefer_valid: change the library's JSON if that lets `decode` accept it. `if_invalid`
                implies this.
            keep_classes: also raise ConfigError if an object would arrive as another class.
        """
        value, attempt = self._encode(value, if_invalid, prefer_valid=prefer_valid)
        if keep_classes and (problem := self._find_class_change(value, attempt.received)):
            raise ConfigError(self._explain(value, problem))
        return attempt.payload

    def _encode(
        self, value: object, if_invalid: type[Exception] | None, *, prefer_valid: bool
    ) -> tuple[object, _Attempt]:
        """Return the value with its iterators buffered, and the form that is sent."""
        attempts: list[_Attempt] = []
        is_buffered = False
        for dump in self._format.dumps:
            try:
                if attempts and (is_buffered or holds_iterator(value)):
                    break
                if self._format.has_iterable and holds_iterator(value):
                    is_buffered = True
                    value = value if serializers_in(self._kind) else buffered(value)
                payload = dump(value)
            except Exception as error:
                problem = "" if attempts else self._explain_dump_error(value, error)
                break
            if self._kind in UNTYPED_CONTAINERS and isinstance(value, self._kind):
                return value, _Attempt(payload)
            if attempts and payload == attempts[-1].payload:
                attempts.append(attempts[-1])
                continue
            attempt = self._attempt(payload)
            if not attempt.problem and self._is_same(value, attempt.received, is_strict=True):
                return value, attempt
            if not attempt.problem and self._is_same(value, attempt.received):
                if dump is not self._format.dumps[-1]:
                    payload = self._omit_lost_fields(value, attempt, dump)
                return value, _Attempt(payload, attempt.received)
            attempts.append(attempt)
        if not attempts:
            raise ConfigError(self._explain(value, problem))
        chosen = self._choose(attempts, prefer_valid=prefer_valid or if_invalid is not None)
        if chosen.problem and if_invalid is not None:
            last = attempts[-1]
            raise (if_invalid if last.is_invalid else ConfigError)(
                self._explain(value, last.problem)
            )
        if problem := self._find_corruption(value, attempts[0].payload, chosen, is_restored=False):
            raise ConfigError(self._explain(value, problem))
        return value, chosen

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
        message = f"the payload is not a valid {_name_of(self._kind)}{problem}"
        raise mark_public(InvalidPayload(message))

    def _attempt(self, payload: bytes) -> _Attempt:
        try:
            return _Attempt(payload, self.decode(payload))
        except InvalidPayload as error:
            return _Attempt(payload, problem=str(error), is_invalid=True)
        except Exception as error:
            return _Attempt(payload, problem=f"decoding it again raised {type(error).__name__}")

    def _is_same(self, sent: object, received: object, *, is_strict: bool = False) -> bool:
        comparison = self._strict_comparison if is_strict else self._format.comparison
        try:
            return comparison.difference(sent, received, self._root) is None
        except Exception:  # from the type's own `==` or properties
            return False

    def _choose(self, attempts: list[_Attempt], *, prefer_valid: bool) -> _Attempt:
        """Select a form for a value that none of them restores. The first is the library's own."""
        first, *others = attempts
        if first.problem:
            valid = (each for each in others if prefer_valid and not each.problem)
            return next(valid, first)
        # The second form only adds names. If that matters, the type reads a default without them.
        second = others[0] if others else first
        return first if second.problem or self._is_same(second.received, first.received) else second

    def _omit_lost_fields(self, value: object, full: _Attempt, dump: Callable[..., bytes]) -> bytes:
        """Return the JSON of a restored value, without the computed fields that it would corrupt.

        Raises ConfigError unless the decoded value computes the same results for them.
        """
        problem = self._find_corruption(value, full.payload, full, is_restored=True)
        if not problem:
            return full.payload
        with contextlib.suppress(Exception):  # a custom serializer can raise or rename fields
            omission = Omission()
            for path in self._lost(value, full.payload, is_restored=True):
                omission.add(value, path)
            payload = dump(value, exclude=omission.exclude)
            # A serializer can ignore `exclude`.
            lost = self._lost(value, payload, is_restored=True, exclude=omission.exclude)
            comparison = attrs.evolve(self._format.comparison, recomputed=omission.fields)
            difference = comparison.difference(value, self.decode(payload), self._root)
            if difference is None and not list(lost):
                return payload
        raise ConfigError(self._explain(value, problem))

    def _lost(
        self, value: object, payload: bytes, *, is_restored: bool, **dump_options: object
    ) -> Iterator[FieldPath]:
        try:
            builtins = self._format.to_builtins(value, **dump_options)
            if self._format.has_iterable and not holds_iterator(value):
                builtins = buffered(builtins)  # pydantic converts the items of an iterator lazily
        except Exception:  # for example, pydantic cannot put the dicts of models in a set
            builtins = value
        return lost_in_json(value, self._kind, builtins, payload, is_restored=is_restored)

    def _find_corruption(
        self, value: object, payload: bytes, chosen: _Attempt, *, is_restored: bool
    ) -> str:
        """Return what would be corrupted, or "". `payload` has the keys that the library writes."""
        try:
            for path in self._lost(value, payload, is_restored=is_restored):
                return (
                    f"{self._field(path) or 'the value'} would lose its content. A secret needs a "
                    "serializer, JSON has no infinity or NaN, and keys must differ as strings"
                )
            if is_restored or chosen.problem or serializers_in(self._kind):
                return ""
            uses_base64 = self._format.uses_base64
            for path in misread(value, chosen.received, self._root, uses_base64=uses_base64):
                return (
                    f"{self._field(path) or 'the value'} would be read as another type. Check its "
                    "annotation, and give the classes of a union a discriminator"
                )
        except Exception as error:
            return f"checking it raised {type(error).__name__}"
        return ""

    def _find_class_change(self, value: object, received: object) -> str:
        """Return which object would arrive as another class, and what to do about it, or ""."""
        if received is None:  # it was not decoded, or this type cannot decode its own JSON
            return ""
        try:
            change = find_class_change([value], [received], self._root)
        except Exception as error:
            return f"checking it raised {type(error).__name__}"
        if change is None:
            return ""
        return (
            f"{self._field(change.path) or 'the value'} would change its class from "
            f"{change.sent.__name__} to {change.received.__name__}. Declare a union of its "
            "classes (msgspec Structs with tag=True, or pydantic models with a discriminator), "
            "use a queue for each class, or convert the object yourself"
        )

    def _explain(self, value: object, problem: str) -> str:
        return f"cannot encode a {type(value).__name__} as {_name_of(self._kind)}: {problem}"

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
    json_format = format_for(kind)
    strict_comparison = attrs.evolve(json_format.comparison, stops_at_computed=True)
    return Codec(kind, json_format, Position([kind]), strict_comparison)
