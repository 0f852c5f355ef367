"""Reads the peer credentials of a Unix socket and checks whether they can be trusted."""

import os
import pwd
import socket
from typing import NamedTuple

from plumtree_quic import system
from plumtree_quic.system import NO_ID


class PeerUser(NamedTuple):
    """The user and groups of a process at the time it connected.

    `uid` is NO_ID if the user is not mapped into our user namespace.
    """

    uid: int
    gids: frozenset[int]


def untrusted_reason() -> str:
    """Return why peer credentials cannot be trusted on this system, or "" if they can."""
    try:
        local_end, remote_end = socket.socketpair()
        with local_end, remote_end, socket.socket(socket.AF_UNIX) as unconnected:
            pid = system.peer_pid(local_end)
            credentials = system.peer_credentials(local_end)
            unconnected_uid = system.peer_credentials(unconnected).uid
    except OSError as error:
        return f"{system.CREDENTIALS_OPTION} fails ({error.strerror or error})"
    uid = credentials.uid
    gid = credentials.gids[0]
    is_correct = (pid, uid, gid) == (os.getpid(), os.geteuid(), os.getegid())
    # An unconnected socket has no peer, so a kernel that reports a user for one is inventing it.
    if not is_correct or unconnected_uid != NO_ID:
        return f"{system.CREDENTIALS_OPTION} does not report the real peer, as in some sandboxes"
    if os.geteuid() == system.overflow_id("uid"):
        return f"users outside this user namespace appear as the node's own uid, {os.geteuid()}"
    return ""


def get_peer_user(connection: socket.socket) -> PeerUser:
    """Return the peer's credentials. Check `untrusted_reason` first. Raises OSError."""
    uid, gids, has_all_groups = system.peer_credentials(connection)
    if uid == system.overflow_id("uid"):  # how the kernel reports an unmapped user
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
    except KeyError, OSError:
        return ()
