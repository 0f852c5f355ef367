"""`attrs.define` and `attrs.frozen` for internal classes, at about half the import time.

attrs compiles `__repr__`, `__eq__` and `__hash__` separately for each class, and a node has
hundreds of classes. These decorators let it compile only `__init__`, and add equivalent methods
that need no compilation. The result is an ordinary attrs class.

Use attrs directly for public classes, for options other than those below, and for classes with
`eq=False, repr=False`, which have nothing to gain.
"""

from collections.abc import Callable
from functools import cache, partial
from operator import attrgetter
from reprlib import recursive_repr
from typing import TYPE_CHECKING, Any

import attrs

__all__ = ["as_dict", "define", "frozen"]


def as_dict(instance: attrs.AttrsInstance) -> dict[str, Any]:
    """A faster, shallow `attrs.asdict`, for the counters that every node reads once a second."""
    names, read = _field_reader(type(instance))
    return dict(zip(names, read(instance), strict=False))


@cache
def _field_reader(cls: type) -> tuple[tuple[str, ...], Callable[[object], tuple[Any, ...]]]:
    names = tuple(attrs.fields_dict(cls))
    return names, attrgetter(*names, "__class__")  # for one name, it would return no tuple


@recursive_repr()
def _repr(self: Any) -> str:
    cls = type(self)
    values = (
        f"{field.name}={getattr(self, field.name, attrs.NOTHING)!r}"
        for field in attrs.fields(cls)
        if field.repr
    )
    return f"{cls.__qualname__.rpartition('>.')[2]}({', '.join(values)})"


def _comparison_methods(cls: type, *, is_hashable: bool) -> dict[str, Any]:
    key = attrgetter("__class__", *[field.name for field in attrs.fields(cls) if field.eq])

    def equals(self: object, other: object) -> Any:
        return key(self) == key(other) if other.__class__ is self.__class__ else NotImplemented

    def hash_fields(self: object) -> int:
        return hash(key(self))

    return {"__eq__": equals, "__hash__": hash_fields if is_hashable else None}


def _define(
    cls: type | None = None,
    *,
    frozen: bool = False,
    eq: bool = True,
    kw_only: bool = False,
    slots: bool = True,
    weakref_slot: bool = True,
) -> Any:
    def decorate(cls: type) -> type:
        cls = attrs.define(
            cls,
            eq=False,
            repr=False,
            frozen=frozen,
            kw_only=kw_only,
            slots=slots,
            weakref_slot=weakref_slot,
        )
        for field in attrs.fields(cls):
            # Ignoring a function that masks a secret would put the secret in the logs.
            if callable(field.repr) or field.eq_key is not None or field.hash is not None:
                raise TypeError(
                    f"{cls.__name__}.{field.name} has custom repr, eq or hash: use attrs"
                )
        methods = _comparison_methods(cls, is_hashable=frozen) if eq else {}
        for name, method in {"__repr__": _repr, **methods}.items():
            if name not in vars(cls):
                setattr(cls, name, method)
        return cls

    return decorate if cls is None else decorate(cls)


# Type checkers support private fields and converters only for attrs' own decorators.
if TYPE_CHECKING:
    from attrs import define, frozen
else:
    define = _define
    frozen = partial(_define, frozen=True)
