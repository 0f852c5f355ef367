"""Advice on failed writes to a store or state directory, without importing SQLite."""

import errno


def write_error_hint(error: Exception, otherwise: str) -> str:
    """Return the advice for a full disk or quota if that caused `error`, or else `otherwise`."""
    is_full = isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT)
    return "free some space or enlarge the volume" if is_full else otherwise
