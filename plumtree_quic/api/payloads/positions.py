"""Follows a value down its declared type, to tell what is declared at each position."""

import enum
import functools
import typing
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from plumtree_quic.api.payloads.type_hints import (
    class_of,
    fields_of,
    inherited_arguments,
    is_record,
    is_typed_dict,
    members_of,
)


class Slot(enum.Enum):
    """Any key or value of a mapping, or any item of another collection."""

    KEY = enum.auto()
    VALUE = enum.auto()
    ITEM = enum.auto()


class Position:
    """The types that are declared for one position in a value.

    Attributes:
        members: the types, apart from None.
        is_untyped: whether one of them is `Any`.
    """

    def __init__(self, kinds: Iterable[Any], known: "list[Position] | None" = None) -> None:
        self.members: list[Any] = []
        for kind in kinds:
            for member in members_of(kind):
                if member is not type(None) and member not in self.members:
                    self.members.append(member)
        self.is_untyped = Any in self.members or object in self.members
        self._known = known or [self]  # shared, so that a recursive type has finitely many
        self._fields: dict[type, dict[str, Position]] = {}

    def child(self, slot: Slot, name: object = None) -> "Position":
        """Return a position in a container. `name` is a TypedDict's key or a tuple's index."""
        children = self._children[slot]
        return children.get(name) or children[None]

    def fields(self, cls: type) -> "dict[str, Position]":
        """Return the position of each field, if the value is a record of class `cls`."""
        if (fields := self._fields.get(cls)) is None:
            kinds = [each for each in self.members if class_of(each) is cls] or [cls]
            choices = list(map(fields_of, kinds))
            fields = {name: self._at([each[name] for each in choices]) for name in choices[0]}
            self._fields[cls] = fields
        return fields

    def tells_apart(self, sent: object, received: object) -> bool:
        """Return whether one of the members is a class of `sent`, but not of `received`."""
        classes = map(class_of, self.members)
        return any(
            cls in type(sent).__mro__ and cls not in type(received).__mro__ for cls in classes
        )

    @functools.cached_property
    def _children(self) -> "dict[Slot, dict[object, Position]]":
        children: dict[Slot, dict[object, Position]] = {}
        for slot in Slot:
            contents = [_contents_of(member, slot) for member in self.members]
            children[slot] = {None: self}  # for a type that only its library understands
            for name in set().union(*contents):
                kinds = [each.get(name, each.get(None, type(None))) for each in contents]
                children[slot][name] = self._at(kinds)
        return children

    def _at(self, kinds: list[Any]) -> "Position":
        position = Position(kinds, self._known)
        for each in self._known:
            if each.members == position.members:
                return each
        self._known.append(position)
        return position


def _contents_of(kind: Any, slot: Slot) -> dict[Any, Any]:
    """Return the types in one slot of a container, by key or index. None stands for all."""
    cls = class_of(kind)
    if cls in (Any, object):
        return {None: Any}
    if not isinstance(cls, type) or not issubclass(cls, Collection):
        return {}
    if issubclass(cls, str | bytes) or is_record(cls):
        return {}
    if is_typed_dict(cls):
        return fields_of(kind) if slot is Slot.VALUE else {}
    arguments = typing.get_args(kind) or inherited_arguments(cls)
    if issubclass(cls, Mapping):
        key, value = arguments if len(arguments) == 2 else (Any, Any)
        return {} if slot is Slot.ITEM else {None: key if slot is Slot.KEY else value}
    if slot is not Slot.ITEM:
        return {}
    if hasattr(cls, "_fields"):
        return dict(enumerate(fields_of(kind).values()))
    if cls is tuple and arguments and ... not in arguments:
        return dict(enumerate(arguments))
    return {None: arguments[0] if arguments else Any}
