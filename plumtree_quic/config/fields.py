"""Makes fields of configurations. Each field checks its values, and says what it allows."""

import functools
import math
from typing import Any, TypeVar

import attrs

from plumtree_quic.config.raw import unknown
from plumtree_quic.errors import ConfigError, quote
from plumtree_quic.ids import check_text

_T = TypeVar("_T")


def refusal(field: str, value: object, allowed: str) -> ConfigError:
    """Return the error that names a field, its value and what is allowed."""
    return ConfigError(f"{field} is {quote(value)}; allowed: {allowed}")


def _to_float(value: object) -> object:
    """Accept whole numbers for a float. The field's check judges all other values."""
    return float(value) if type(value) is int and value.bit_length() < 1_000 else value


def number_field(
    default: float, low: float, high: float, unit: str, *, or_zero: bool = False
) -> Any:
    """A float from `low` to `high`. or_zero: 0 is allowed, too."""
    zero = "0, or " if or_zero else ""
    allowed = f"{zero}{low:g} to {high:g} {unit}"

    def check(_instance: object, field: "attrs.Attribute[Any]", value: object) -> None:
        if type(value) is not float or not math.isfinite(value):
            raise refusal(field.name, value, f"a number, {allowed}")
        if not low <= value <= high and not (or_zero and value == 0):
            raise refusal(field.name, value, allowed)

    metadata = {"duration": unit == "s"}
    return attrs.field(default=default, converter=_to_float, validator=check, metadata=metadata)


def seconds_field(default: float, low: float, high: float, *, or_zero: bool = False) -> Any:
    """A duration in seconds. Texts may give it a unit, like ``200ms``."""
    return number_field(default, low, high, "s", or_zero=or_zero)


def count_field(default: int | None, low: int, high: int, *, optional: bool = False) -> Any:
    """A whole number from `low` to `high`. optional: None is allowed, too."""
    allowed = f"{low} to {high}" + (", or None" if optional else "")

    def check(_instance: object, field: "attrs.Attribute[Any]", value: object) -> None:
        if optional and value is None:
            return
        if type(value) is not int or not low <= value <= high:
            raise refusal(field.name, value, f"a whole number, {allowed}")

    return attrs.field(default=default, validator=check)


def among(values: tuple[object, ...]) -> Any:
    """Return a check that allows these values alone."""
    allowed = ", ".join(repr(value) for value in values)

    def check(_instance: object, field: "attrs.Attribute[Any]", value: object) -> None:
        if not any(type(value) is type(each) and value == each for each in values):
            raise refusal(field.name, value, allowed)

    return check


def choice_field(default: object, values: tuple[object, ...]) -> Any:
    """One of a few values."""
    return attrs.field(default=default, validator=among(values))


def text_field(default: str, bytes_max: int) -> Any:
    """A text of at most `bytes_max` bytes without control characters."""
    allowed = f"a text of at most {bytes_max} bytes without control characters"

    def check(_instance: object, field: "attrs.Attribute[Any]", value: object) -> None:
        if type(value) is not str:
            raise refusal(field.name, value, allowed)
        try:
            check_text(value, bytes_max)
        except ConfigError:
            raise refusal(field.name, value, allowed)

    return attrs.field(default=default, validator=check)


def flag_field(default: bool) -> Any:
    """True or False."""
    return choice_field(default, (True, False))


def is_part(_instance: object, field: "attrs.Attribute[Any]", value: object) -> None:
    """Check that a field holds a configuration of its own type."""
    kind = field.type
    assert isinstance(kind, type)
    if type(value) is not kind:
        raise refusal(field.name, value, f"a {kind.__name__}")


class UnknownSetting(ConfigError, TypeError):
    """An argument that is no setting. It is a TypeError, too, as for any unknown argument."""


def name_the_nearest(cls: type[_T]) -> type[_T]:
    """Let the constructor's error name the setting that is nearest to a misspelt argument."""
    make: Any = cls.__init__
    names = {field.name: field.name for field in attrs.fields(cls)}  # type: ignore[arg-type]

    @functools.wraps(make)
    def check_and_make(self: _T, **settings: Any) -> None:
        for name in settings.keys() - names.keys():
            raise UnknownSetting(str(unknown(f"{cls.__name__} has no setting", name, names)))
        make(self, **settings)

    cls.__init__ = check_and_make  # type: ignore[assignment]
    return cls
