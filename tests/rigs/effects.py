"""Registry of the tests that show the effect of each setting."""

from collections.abc import Callable
from typing import TypeVar

SHOWN: dict[str, list[str]] = {}
"""Maps the path of a setting, such as ``sync.enabled``, to the names of its tests."""

_Test = TypeVar("_Test", bound=Callable[..., object])


def shows_effect_of(*fields: str) -> Callable[[_Test], _Test]:
    """Mark a test that fails if one of `fields` has no effect."""

    def mark(test: _Test) -> _Test:
        for field in fields:
            SHOWN.setdefault(field, []).append(test.__name__)
        return test

    return mark
