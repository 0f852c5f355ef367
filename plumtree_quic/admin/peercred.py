"""Reads the peer credentials of a Unix socket and checks whether they can be trusted."""

import os
import pwd
import socket
from typing import NamedTuple

from plumtree_quic import system
from plumtree_quic.system import NO_ID

__all__ = ["NO_ID", "PeerUser", "get_peer_pid", "get_peer_user", "untrusted_reason"]


class PeerUser(NamedTuple):
    """The user and groups of a process at the time it connected.

    `uid` is NO_ID if the user is not mapped into our user namespace.
    """

    uid: int
    gids: frozenset[int]


def untrusted_reason() -> str:
    """Return why peer credentials cannot be trusted on this system, or "" if they can."""
    try:
        first, second = socket.socketpair()
        with first, second, socket.socket(socket.AF_UNIX) as unconnected:
            pid, actual = system.peer_pid(first), system.peer_credentials(first)
            no_peer = system.peer_credentials(unconnected)
    except OSError as error:
        return f"{system.CREDENTIALS_OPTION} fails ({error.strerror or error})"
    is_correct = (pid, actual.uid, actual.gids[0]) == (
        os.getpid(),
        os.geteuid(),
        os.getegid(),
    )
    # A kernel that reports a user for an unconnected socket is not looking at the peer at all.
    if not is_correct or no_peer.uid != NO_ID:
        return f"{system.CREDENTIALS_OPTION} does not report the real peer, as in some sandboxes"
    if os.geteuid() == system.overflow_id("uid"):
        return f"users outside this user namespace appear as uid {os.geteuid()}, like the node"
    return ""


def get_peer_user(connection: socket.socket) -> PeerUser:
    """Return the peer's credentials. Check `untrusted_reason` first. Raises OSError."""
    uid, gids, has_all_groups = system.peer_credentials(connection)
    if uid == system.overflow_id("uid"):
        uid = NO_ID
    if not has_all_groups:
        gids += _groups_of_user(uid, gids[0])
    return PeerUser(uid, frozenset(gids) - {system.overflow_id("gid")})


def get_peer_pid(connection: socket.socket) -> int:
    """Return the peer's process ID, or 0 if it is unknown."""
    try:
        return 0 if untrusted_reason() else system.peer_pid(connection)
    except OSError:  # macOS fails here once the peer has closed its end
        return 0


def _groups_of_user(uid: int, gid: int) -> tuple[int, ...]:
    try:
        return tuple(os.getgrouplist(pwd.getpwuid(uid).pw_name, gid))
    except (KeyError, OSError):
        return ()
