"""Remembers the groups for which `forget_keeper` was called on this volume.

A keeper that expects no other has either been told so, or has lost its volume. Only the first may
silence the alert about too few keepers.
"""

from collections.abc import Iterable

from plumtree_quic.store.contract import MessageStore

_VALUE_PREFIX = "reduced "


class Reductions:
    """A set of group names, which is stored among the values of the outbox."""

    def __init__(self, store: MessageStore | None, value_names: Iterable[str]) -> None:
        self._store = store
        self._keys = {each for each in value_names if each.startswith(_VALUE_PREFIX)}

    def __contains__(self, name: object) -> bool:
        return f"{_VALUE_PREFIX}{name}" in self._keys

    def add(self, name: str) -> None:
        """Add a declared group."""
        assert self._store is not None
        self._keys.add(_VALUE_PREFIX + name)
        self._store.put_outbox_value(_VALUE_PREFIX + name, b"1")

    def discard(self, name: str) -> None:
        """Remove a group, if it is present."""
        if name in self:
            assert self._store is not None
            self._keys.remove(_VALUE_PREFIX + name)
            self._store.forget_outbox_value(_VALUE_PREFIX + name)
