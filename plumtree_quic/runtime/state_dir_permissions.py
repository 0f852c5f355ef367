"""Checks whether other users can write to or replace a state directory.

Such a user could forge stored messages, or swap the node's Unix socket for their own.
"""

import contextlib
import grp
import logging
import os
import pwd
import shlex
import stat
from collections.abc import Iterator
from pathlib import Path

logger = logging.getLogger("plumtree_quic")


def warn_if_writable(directory: Path) -> None:
    """Log a warning for each problem that `writable_by_others` finds."""
    for problem in writable_by_others(directory):
        logger.warning("%s", problem, extra={"event": "state_dir.writable"})


def writable_by_others(directory: Path) -> Iterator[str]:
    """Yield a warning for each path that lets another non-root user modify `directory`.

    Each warning includes a suggested fix. The directory does not have to exist yet.
    """
    real_path = Path(os.path.realpath(directory))
    uid = os.geteuid()
    for path in _traversed_paths(directory.absolute()):
        try:
            info = path.lstat()
        except OSError:
            continue
        quoted_path = shlex.quote(str(path))
        if info.st_uid not in (uid, 0):
            reason = f"is owned by uid {info.st_uid}"
            fix = f"chown -h {uid} {quoted_path}"
        elif _is_group_or_world_writable(info) and (
            path == real_path or not _is_safe_parent(path, info)
        ):
            writers = "all users" if info.st_mode & stat.S_IWOTH else f"group {info.st_gid}"
            reason = f"is writable by {writers}"
            fix = f"chmod go-w {quoted_path}"
        else:
            continue
        yield (
            f"other users can {'write to' if path == real_path else 'replace'} the state directory "
            f"{directory}: {path} (mode {stat.S_IMODE(info.st_mode):04o}) {reason}; run `{fix}`, "
            "or choose another directory"
        )


def _traversed_paths(path: Path) -> list[Path]:
    """Return every directory and symbolic link that the kernel traverses to resolve `path`."""
    seen: dict[Path, None] = {}
    pending = [path]
    while pending:
        target = pending.pop()
        for component in (target, *target.parents):
            entry = Path(os.path.realpath(component.parent), component.name)
            if component.name != ".." and entry not in seen:
                seen[entry] = None
                with contextlib.suppress(OSError):  # not a link
                    pending.append(entry.parent / entry.readlink())
    return list(seen)


def _is_group_or_world_writable(info: os.stat_result) -> bool:
    return stat.S_ISDIR(info.st_mode) and bool(info.st_mode & (stat.S_IWGRP | stat.S_IWOTH))


def _is_safe_parent(path: Path, info: os.stat_result) -> bool:
    """Return whether other users, who can write to `path`, still cannot replace entries in it."""
    # The kubelet makes a volume's root writable (emptyDir, fsGroup), and an unprivileged pod cannot
    # undo that. This is safe, because only containers that mount the volume can access it.
    is_pod_volume = "KUBERNETES_SERVICE_HOST" in os.environ and os.path.ismount(path)
    is_private = not info.st_mode & stat.S_IWOTH and _is_private_group(info.st_gid)
    return bool(info.st_mode & stat.S_ISVTX) or is_pod_volume or is_private


def _is_private_group(gid: int) -> bool:
    """Return whether `gid` is this user's private group.

    Systems with such groups use umask 002, so their directories are usually group-writable.
    """
    try:
        user = pwd.getpwuid(os.geteuid())
        group = grp.getgrgid(gid)
    except KeyError:
        return False
    # Group 0 is never private: containers often run several users with that gid.
    return gid == user.pw_gid != 0 and group.gr_name == user.pw_name and not group.gr_mem
