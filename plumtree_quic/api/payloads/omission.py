"""Selects the computed fields to leave out of a payload, because JSON would corrupt them."""

from typing import Any

import attrs

from plumtree_quic.api.payloads.corruption import names_by_key
from plumtree_quic.api.payloads.round_trip import FieldPath
from plumtree_quic.api.payloads.serializers import computed_fields
from plumtree_quic.api.payloads.type_hints import is_record, is_root_model


@attrs.define(eq=False, repr=False)
class Omission:
    """The computed fields that are left out of one value.

    Attributes:
        exclude: their locations, as pydantic's `exclude` argument.
        fields: the class and name of each, and of the lost computed fields inside them.
    """

    exclude: dict[object, Any] = attrs.field(factory=dict)
    fields: set[tuple[type, str]] = attrs.field(factory=set)

    def add(self, value: Any, path: FieldPath) -> None:
        """Leave out the outermost computed field on a path that `lost_in_json` has found."""
        exclude = self.exclude
        key: Any
        for key in path:
            while is_root_model(value):
                value = value.root
            cls: type = type(value)
            if isinstance(value, set | frozenset):
                value = list(value)[key]  # pydantic applies `exclude` to each item of a set
            elif is_record(cls) and isinstance(key, str):
                name = names_by_key(cls).get(key, key)
                if name in computed_fields(cls):
                    self.fields.add((cls, name))
                    exclude[name] = True
                    exclude = {}  # the rest of the path is inside that field
                else:
                    exclude = exclude.setdefault(name, {})
                value = getattr(value, name)
            else:
                exclude = exclude.setdefault(key, {})
                value = value[key]
