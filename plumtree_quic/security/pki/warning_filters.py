"""Changes Python's warning filters, which all threads share, for one thread at a time."""

import contextlib
import os
import threading
import warnings
from collections.abc import Iterator
from typing import Literal

# Overlapping `catch_warnings` blocks restore each other's filters. A malformed certificate could
# then be accepted, and a temporary filter could stay forever.
_lock = threading.RLock()


@contextlib.contextmanager
def filtered_warnings(
    action: Literal["error", "ignore"], category: type[Warning] = Warning
) -> Iterator[None]:
    """Apply a filter within a block, which must not wait for I/O."""
    with _lock, warnings.catch_warnings(action=action, category=category):
        yield


def _replace_lock() -> None:
    global _lock
    _lock = threading.RLock()


os.register_at_fork(after_in_child=_replace_lock)
