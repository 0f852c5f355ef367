"""The types with which a node has opened a map, and the values that do not match them."""

import logging
from collections.abc import Mapping
from typing import Any

import attrs

from plumtree_quic.api.map_reads import ValueReader
from plumtree_quic.api.maps import Values
from plumtree_quic.errors import InvalidPayload

logger = logging.getLogger("plumtree_quic")


class CheckedReader(ValueReader):
    """Checks each value as it arrives, so that a valid one counts even if nobody reads it.

    Attributes:
        errors: why each invalid value is invalid, by key.
    """

    def __init__(self, values: Values) -> None:
        super().__init__(values)
        self.errors: dict[str, str] = {}

    def error_of(self, key: str, value: bytes) -> str:
        """Return why a value is invalid, or "" if it is valid."""
        try:
            self.values.decode(key, value)
        except InvalidPayload as error:
            return str(error)
        except Exception as error:  # from the type's own code, and may quote the value
            return str(self.values.invalid(key, f"decoding it raised {type(error).__name__}"))
        return ""

    def update(self, key: str, value: bytes | None) -> None:
        """Note a key's new value, or its deletion."""
        if value is None:
            self.last_valid.pop(key, None)
        elif error := self.error_of(key, value):
            self.errors[key] = error
            return
        else:
            self.remember(key, value)
        self.errors.pop(key, None)

    def _decode(self, key: str, value: bytes) -> Any:
        try:
            return self.values.decode(key, value)
        except Exception:
            # If the value was valid on arrival, the failure is local and must not be masked.
            if (error := self.errors.get(key)) is None:
                raise
        raise InvalidPayload(error)

    def is_unreadable(self, key: str, value: bytes) -> bool:
        """Whether a value is invalid, and has no substitute."""
        # Like a read, this decodes it again: a validator may depend on more than the value.
        return key in self.errors and key not in self.last_valid and bool(self.error_of(key, value))


@attrs.define(eq=False, repr=False)
class MapTypes:
    """Validates values. If a map was opened with several types, a value must match one of them.

    Args:
        current: the map's values. Call `update` for each change to them.
    """

    _current: dict[str, bytes]
    _readers: dict[object, CheckedReader] = attrs.field(factory=dict)
    _logged_error: str = ""

    def add(self, kind: object, values: Values) -> None:
        """Record that the map was opened with `kind`."""
        if kind is not bytes and kind not in self._readers:
            reader = self._readers[kind] = CheckedReader(values)
            for key, value in self._current.copy().items():
                reader.update(key, value)

    def reader_for(self, values: Values) -> CheckedReader | None:
        """Return the reader of a type, or None for bytes."""
        return self._readers.get(values.kind)

    def update(self, key: str, value: bytes | None) -> None:
        """Note a key's new value, or its deletion."""
        for reader in list(self._readers.values()):
            reader.update(key, value)

    def error_of(self, key: str, value: bytes) -> str:
        """Return why a value is invalid, or "" if it is valid."""
        error = ""
        for reader in list(self._readers.values()):
            if not (error := reader.error_of(key, value)):
                break
        return error

    def check(self, changes: Mapping[str, bytes | None]) -> None:
        """Raise InvalidPayload unless every value is valid."""
        for key, value in changes.items():
            if value is not None and (error := self.error_of(key, value)):
                raise InvalidPayload(error)

    def problems(self) -> list[str]:
        """Return the health problem that invalid values cause, if there are any.

        Health is served without authentication, so only the log names a key.
        """
        readers = list(self._readers.values())
        errors = {
            key: error
            for reader in readers
            for key, error in reader.errors.copy().items()
            if key in reader.last_valid or all(key in each.errors for each in readers)
        }
        first = min(errors.values(), default="")
        if first and first != self._logged_error:
            logger.warning(
                "invalid value for %s; reads return the last valid value, if there is one",
                first,
                extra={"event": "shared_map.invalid"},
            )
        self._logged_error = first
        if not errors:
            return []
        return [f"has invalid values ({len(errors):,}): see the log for a key, and put a valid one"]
