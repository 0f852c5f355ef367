"""The exit statuses of a program with a node. They tell a supervisor whether to start it again."""

import errno

from plumtree_quic.admin.control_server import StateDirInUse
from plumtree_quic.errors import (
    ConfigError,
    CredentialsError,
    IdentityConflict,
    LinkError,
    StoreError,
)

__all__ = ["exit_status"]

FAILED, WRONG, CONFLICT = 1, 2, 3

# Errors that may pass without a change of settings: a port that an earlier process still has, an
# address that is not up yet, a disk that is full or missing, too many open files.
_PASSING = frozenset(
    {
        errno.EADDRINUSE,
        errno.EADDRNOTAVAIL,
        errno.EAGAIN,
        errno.EBUSY,
        errno.EDQUOT,
        errno.EFBIG,
        errno.EIO,
        errno.EMFILE,
        errno.ENETDOWN,
        errno.ENETUNREACH,
        errno.ENFILE,
        errno.ENOBUFS,
        errno.ENOMEM,
        errno.ENOSPC,
        errno.EROFS,
        errno.ESTALE,
        errno.ETIMEDOUT,
    }
)


def exit_status(error: BaseException) -> int:
    """Return the exit status for a program that an error of its node has ended.

    It is that of `plumtree-quic node`. 2: first change a setting, or repair the store. 3: another
    process has taken the node's name. 1: any other failure, like a port in use or an unusable
    certificate or key.
    """
    if isinstance(error, IdentityConflict):
        return CONFLICT
    if isinstance(error, LinkError) and isinstance(error.__context__, PermissionError):
        return WRONG  # the port is reserved
    if isinstance(error, StoreError) and _is_damage(error):
        return WRONG
    if not isinstance(error, ConfigError) or isinstance(error, CredentialsError | StateDirInUse):
        return FAILED
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, OSError) and cause.errno in _PASSING:
            return FAILED
        cause = cause.__cause__ or cause.__context__
    return WRONG


def _is_damage(error: StoreError) -> bool:
    from plumtree_quic.store.sqlite_schema import StoreDamaged  # few errors are worth SQLite

    return isinstance(error, StoreDamaged)
