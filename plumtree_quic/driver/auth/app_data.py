"""Fits a node's metadata and handler names into its member record.

A record has two fields for names. Every release reads the first, which is small. The extra field
takes the rest, and is relayed but not read by releases before 0.7.0. Wherever room is short, groups
and maps come first: a missing handler makes a request fail, but a missing group can strand work.
"""

from collections.abc import Collection, Iterable
from itertools import groupby

import attrs

from plumtree_quic import structs
from plumtree_quic.messages.builtin_names import is_builtin_name, is_declaration, keep_name_for
from plumtree_quic.messages.signed import EXTRA_HANDLERS_SINCE_MINOR
from plumtree_quic.wire.calls import MAX_HANDLER_LIST_BYTES


@structs.frozen
class AppData:
    """The application-defined part of a node's record: its metadata and handlers."""

    meta: bytes = b""
    handlers: tuple[str, ...] = ()

    @property
    def size(self) -> int:
        """The bytes that it takes in a record."""
        return len(self.meta) + _size_of(self.handlers)


@attrs.define(eq=False, repr=False)
class NameLayout:
    """Where a node's names are in its latest record.

    Attributes:
        extra: the names in the extra field.
        omitted: the names that the certificate chain leaves no room for.
    """

    extra: tuple[str, ...] = ()
    omitted: tuple[str, ...] = ()
    # A name keeps its place in the first field, even while the node is paused. If it moved, older
    # members would stop using it.
    _pinned: set[str] = attrs.field(factory=set)

    def split(self, names: Collection[str]) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Return the names for the first field, and those for the extra field."""
        room = MAX_HANDLER_LIST_BYTES + 1  # the last name has no space
        # Older releases left out a declared group that did not fit, and advertised everything else.
        first = self._pinned.union(each for each in names if not is_declaration(each))
        if _size_of(first) > room:
            first = set(self._pinned)
        first |= _select([each for each in names if each not in first], room - _size_of(first))
        return (
            tuple(each for each in names if each in first),
            tuple(each for each in names if each not in first),
        )

    def trim(self, app_data: AppData, room: int) -> AppData:
        """Return the part of `app_data` that fits in `room` bytes. Metadata is omitted first."""
        first, extra = self.split(app_data.handlers)
        selected = _select(first + extra, room)
        trimmed = AppData(app_data.meta, tuple(each for each in first + extra if each in selected))
        return trimmed if trimmed.size <= room else attrs.evolve(trimmed, meta=b"")

    def on_record(self, wanted: Collection[str], listed: Collection[str]) -> None:
        """Note the names in a new record."""
        first, self.extra = self.split(listed)
        self._pinned.update(first)
        self.omitted = tuple(sorted(set(wanted).difference(listed)))

    def is_visible(self, name: str, minor: int) -> bool:
        """Whether a member of wire version 1.`minor` can see one of the node's names."""
        if name in self.omitted:
            return False
        return minor >= EXTRA_HANDLERS_SINCE_MINOR or name not in self.extra


def _size_of(names: Iterable[str]) -> int:
    return sum(len(name) + 1 for name in names)


def _select(names: Iterable[str], room: int) -> set[str]:
    """Return the names that fit in `room` bytes, preferring built-in ones and then earlier ones."""
    selected: set[str] = set()
    by_priority = sorted(names, key=lambda name: not is_builtin_name(name))
    # A durable group has two consecutive names. With only one, it would seem not to be durable.
    for _, adjacent in groupby(by_priority, keep_name_for):
        unit = list(adjacent)
        if (size := _size_of(unit)) <= room:
            selected.update(unit)
            room -= size
    return selected
