"""Maps errors to exit statuses that tell a supervisor whether a restart can help."""

import errno

from plumtree_quic.admin.socket_directory import StateDirInUse
from plumtree_quic.errors import (
    ConfigError,
    CredentialsError,
    IdentityConflict,
    LinkError,
    StoreError,
)
lazy from plumtree_quic.store.sqlite_schema import StoreDamaged

__all__ = ["exit_status"]

FAILED = 1
MISCONFIGURED = 2
CONFLICT = 3

# Errors that may clear up without a configuration change: a port still held by an earlier process,
# an address that is not up yet, a full or missing disk, too many open files.
_TRANSIENT_ERRNOS = frozenset(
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
    """Return the exit status for a process whose node failed with `error`.

    The statuses match those of `plumtree-quic node`:

    - 1: any failure not listed below, such as a port in use or an unusable certificate or key.
    - 2: a setting must be changed, or the store repaired, before restarting.
    - 3: another process has taken over the node's identity.
    """
    if isinstance(error, IdentityConflict):
        return CONFLICT
    if isinstance(error, LinkError) and isinstance(error.__context__, PermissionError):
        return MISCONFIGURED  # not permitted to bind a privileged port
    if isinstance(error, StoreError) and _is_store_damaged(error):
        return MISCONFIGURED
    if not isinstance(error, ConfigError) or isinstance(error, CredentialsError | StateDirInUse):
        return FAILED
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, OSError) and cause.errno in _TRANSIENT_ERRNOS:
            return FAILED
        cause = cause.__cause__ or cause.__context__
    return MISCONFIGURED


def _is_store_damaged(error: StoreError) -> bool:
    return isinstance(error, StoreDamaged)
