"""Makes paths absolute when they are given, because any thread can call `os.chdir` later."""

import os
from pathlib import Path

from plumtree_quic.errors import ConfigError, quote


class AbsolutePath(str):
    """An absolute path. Error messages and the limit on socket paths use `given`, its original."""

    given: str


def absolute_path(path: str | os.PathLike[str], base: str = "") -> AbsolutePath:
    """Resolve `path` against `base`, by default the working directory. Raises ConfigError."""
    if isinstance(path, AbsolutePath):
        return path
    try:
        # Symbolic links are not resolved, because Kubernetes rotates a Secret by replacing one.
        result = AbsolutePath(Path(base, path).absolute())
    except OSError as error:
        raise ConfigError(
            f"{quote(path)} is relative to a working directory that cannot be used "
            f"({error.strerror}); use an absolute path"
        )
    result.given = os.fspath(path)
    return result


def current_directory() -> str:
    """Return the working directory, or "" if it was deleted, which absolute paths do not mind."""
    try:
        return os.getcwd()
    except OSError:
        return ""
