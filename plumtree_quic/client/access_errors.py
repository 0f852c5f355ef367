"""Says why the sockets of a node are closed to this process, and what to do about it."""

import grp
import os
import pwd
import stat
from pathlib import Path

from plumtree_quic.system import ADD_TO_GROUP


def why_closed(path: Path) -> str:
    """Explain a PermissionError for `path`, a socket in a state directory."""
    user = _name_of_user(os.geteuid())
    closed, needed = _closed_at(path)
    if closed not in (path, path.parent):
        return f"{closed} is closed to {user}, and the node's state directory is in it"
    try:
        info = closed.stat()
    except OSError as error:  # the node has just ended
        return f"no node answers at {path} ({error.strerror})"
    if info.st_mode & (needed << 3):
        group = _name_of_group(info.st_gid)
        add = ADD_TO_GROUP.format(group=group, user=user)
        return (
            f"this node is for the group {group}: add this user with `{add}`, "
            "and try again in a new session"
        )
    return (
        f"the node at {path.parent} is for the user {_name_of_user(info.st_uid)} alone: start it "
        "with --socket-group to let a group use it"
    )


def _closed_at(path: Path) -> tuple[Path, int]:
    """Return the first part of a path that is closed, and the bits of its mode that would open
    it.
    """
    effective = os.access in os.supports_effective_ids
    for parent in reversed(path.absolute().parents):
        if not os.access(parent, os.X_OK, effective_ids=effective):
            return (path.parent if parent == path.absolute().parent else parent), stat.S_IXOTH
    return path, stat.S_IWOTH


def _name_of_user(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def _name_of_group(gid: int) -> str:
    try:
        return grp.getgrgid(gid).gr_name
    except KeyError:
        return str(gid)
