"""Reads the peer credentials of a Unix socket, and tests whether they can be trusted."""

import os
import pwd
import socket
import struct
from functools import cache
from pathlib import Path
from typing import NamedTuple

_UCRED = struct.Struct("iII")  # pid, uid, gid: unix(7)
# linux/include/uapi/asm-generic/socket.h; Python has no name for it.
_SO_PEERGROUPS = 59
_GROUPS_BYTES_MAX = 1_024  # the most that Python's getsockopt returns
NO_ID = 2**32 - 1
"""(uid_t) -1, which is neither a user nor a group."""
_DEFAULT_OVERFLOW_ID = 65_534  # user_namespaces(7)


class Peer(NamedTuple):
    """The user and the groups of a process at the time when it connected.

    uid: NO_ID if the user is not mapped into our user namespace.
    """

    uid: int
    gids: frozenset[int]


def why_untrusted() -> str:
    """Return why peer credentials cannot be trusted on this system, or "" if they can."""
    try:
        first, second = socket.socketpair()
        with first, second, socket.socket(socket.AF_UNIX) as unconnected:
            of_pair, of_nobody = _credentials(first), _credentials(unconnected)
    except OSError as error:
        return f"SO_PEERCRED fails ({error.strerror or error})"
    # A kernel that names a user for a socket without a peer does not look at the peer at all.
    if of_pair != (os.getpid(), os.geteuid(), os.getegid()) or of_nobody[1] != NO_ID:
        return "SO_PEERCRED does not report the real peer, as in some sandboxes"
    if os.geteuid() == _overflow_id("uid"):
        return f"users outside of this user namespace appear as uid {os.geteuid()}, like the node"
    return ""


def peer_of(connection: socket.socket) -> Peer:
    """Return who is at the other end. Check `why_untrusted` first. Raises OSError."""
    _, uid, gid = _credentials(connection)
    if uid == _overflow_id("uid"):
        uid = NO_ID
    try:
        more = connection.getsockopt(socket.SOL_SOCKET, _SO_PEERGROUPS, _GROUPS_BYTES_MAX)
        gids = struct.unpack(f"{len(more) // 4}I", more)
    except OSError:  # more than 256 groups, or a system that does not report them
        gids = _groups_of_user(uid, gid)
    return Peer(uid, frozenset((gid, *gids)) - {_overflow_id("gid")})


def pid_of(connection: socket.socket) -> int:
    """Return the process at the other end, or 0 if it is unknown."""
    return 0 if why_untrusted() else _credentials(connection)[0]


def _credentials(connection: socket.socket) -> tuple[int, ...]:
    if not hasattr(socket, "SO_PEERCRED"):
        raise OSError("not available on this platform")
    packed = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size)
    if len(packed) != _UCRED.size:
        raise OSError("truncated result")
    return _UCRED.unpack(packed)


@cache
def _overflow_id(kind: str) -> int:
    """Return the "uid" or "gid" that stands for all unmapped ones, or NO_ID if all are mapped."""
    try:
        counts = Path(f"/proc/self/{kind}_map").read_text().split()[2::3]
        if sum(map(int, counts)) == NO_ID:
            return NO_ID
        return int(Path(f"/proc/sys/kernel/overflow{kind}").read_text())
    except OSError:
        return _DEFAULT_OVERFLOW_ID


def _groups_of_user(uid: int, gid: int) -> tuple[int, ...]:
    try:
        return tuple(os.getgrouplist(pwd.getpwuid(uid).pw_name, gid))
    except (KeyError, OSError):
        return ()
