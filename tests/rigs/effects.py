"""Registry of the tests that show the effect of each setting."""

from collections.abc import Callable

SHOWN: dict[str, list[str]] = {}
"""Maps the path of a setting, such as ``sync.enabled``, to the names of its tests."""


def shows_effect_of[Test: Callable[..., object]](*fields: str) -> Callable[[Test], Test]:
    """Mark a test that fails if one of `fields` has no effect."""

    def mark(test: Test) -> Test:
        for field in fields:
            SHOWN.setdefault(field, []).append(test.__name__)
        return test

    return mark
