"""Locks a development CA's directory, and replaces several of its files atomically.

A key and its certificate must change together, but a rename replaces only one file. So, as in a
Kubernetes Secret volume, the files briefly become symbolic links that lead through one shared link:

    a.key -> .plumtree-update/current/a.key
    .plumtree-update/current -> old, then new
    .plumtree-update/old/a.key -> .plumtree-old.a.key
    .plumtree-update/new/a.key -> .plumtree-new.a.key

Replacing `current` commits the update. Wherever the process dies, readers see either all the old
files or all the new ones, and the next holder of the lock turns the links back into regular files.

Where links are unavailable (FAT, SMB, shared folders of virtual machines), the files are renamed
one by one. That rolls back after an error or interrupt, but not if the process is killed.
"""

import contextlib
import errno
import fcntl
import os
import shutil
import stat
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from plumtree_quic import system
from plumtree_quic.errors import CredentialsError

LOCK_TIMEOUT_S = 120.0
"""Long enough for another command to generate a hundred RSA keys."""

_LOCK_POLL_S = 0.02
_UPDATE_DIRECTORY = ".plumtree-update"
_LOCK_DIRECTORY = ".plumtree-lock"
# How file systems report that they cannot lock or sync a directory.
_UNSUPPORTED = {
    errno.EBADF, errno.EINVAL, errno.ENOLCK, errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP,
}  # fmt: skip

# The process, thread and directory of each lock that is held.
_held_locks: set[tuple[int, int, Path]] = set()


@contextlib.contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Exclude other processes and threads from `directory`. Reentrant. Raises CredentialsError."""
    holder = (os.getpid(), threading.get_ident(), _resolve(directory))
    if holder in _held_locks:
        yield
        return
    with contextlib.ExitStack() as stack:
        with _reporting(f"open {directory}"):
            _acquire(directory, stack)
        stack.callback(_held_locks.discard, holder)
        _held_locks.add(holder)
        _finish_update(directory)
        yield


def write_files(directory: Path, contents: Mapping[str, bytes]) -> None:
    """Write all of the named files or none. The caller holds the lock. Raises CredentialsError.

    Existing files keep their mode and owner, and symbolic links are followed. A new ``*.key`` file
    has mode 0600.
    """
    with _reporting(f"write {', '.join(contents)} in {directory}"):
        targets = {name: _target_of(directory / name) for name in contents}
        if not any(map(Path.is_symlink, targets.values())):
            # File systems reject links with all kinds of errors. Any other fault recurs below.
            with contextlib.suppress(OSError):
                _write_through_links(directory, targets, contents)
                return
        _write_one_by_one(targets, contents)


def _acquire(directory: Path, stack: contextlib.ExitStack) -> None:
    """Lock `directory` until `stack` closes."""
    # Unlike a lock file, this works in a read-only directory and cannot go stale.
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    stack.callback(os.close, descriptor)
    try:
        flags = fcntl.LOCK_EX | fcntl.LOCK_NB
        _wait_for_lock(lambda: fcntl.flock(descriptor, flags), directory, hint="stop it")
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
    else:
        # Closing would not release the lock if another thread has forked meanwhile.
        stack.callback(fcntl.flock, descriptor, fcntl.LOCK_UN)
        return
    if os.access(directory, os.W_OK, effective_ids=True):
        lock = directory / _LOCK_DIRECTORY
        _wait_for_lock(lock.mkdir, directory, hint=f"remove {lock} if it was killed")
        stack.callback(shutil.rmtree, lock, ignore_errors=True)


def _wait_for_lock(try_lock: Callable[[], None], directory: Path, *, hint: str) -> None:
    deadline = time.monotonic() + LOCK_TIMEOUT_S
    while True:
        with contextlib.suppress(BlockingIOError, FileExistsError):
            try_lock()
            return
        if time.monotonic() >= deadline:
            raise CredentialsError(
                f"{directory} is still locked by another command after {LOCK_TIMEOUT_S:g} s; "
                f"wait for that command or {hint}, then try again"
            )
        time.sleep(_LOCK_POLL_S)


def _target_of(path: Path) -> Path:
    """Return the file that writing to `path` replaces.

    That is a link itself if it leads to no file, or to another certificate, key or CRL of this CA.
    """
    target = _resolve(path)
    if path.is_symlink():
        is_shared = any(
            other != path and other.suffix in (".crt", ".key", ".crl") and _resolve(other) == target
            for other in path.parent.iterdir()
        )
        if is_shared or not target.is_file():
            return path
    elif target.exists() and not target.is_file():
        raise CredentialsError(f"{path} is not a regular file; remove it")
    return target


def _write_through_links(
    directory: Path, targets: Mapping[str, Path], contents: Mapping[str, bytes]
) -> None:
    update = _resolve(directory) / _UPDATE_DIRECTORY
    try:
        for path in (update, update / "old", update / "new"):
            path.mkdir()
            path.chmod(0o755)  # whatever the umask, nodes of other users must get through
        for name, target in targets.items():
            _remove_versions(target)
            for version in ("old", "new"):
                _symlink(update / version / name, _version_of(target, version))
            _stage(target, "new", contents[name], is_key=name.endswith(".key"))
        _commit(update, targets)
    finally:
        _finish_update(directory)


def _write_one_by_one(targets: Mapping[str, Path], contents: Mapping[str, bytes]) -> None:
    uncommitted: list[Path] = []
    try:
        for name, target in targets.items():
            _remove_versions(target)
            _stage(target, "new", contents[name], is_key=name.endswith(".key"))
            _back_up(target, is_key=name.endswith(".key"))
        for target in targets.values():
            uncommitted.append(target)
            _version_of(target, "new").replace(target)
        uncommitted.clear()
    finally:
        for target in uncommitted:
            if not _version_of(target, "new").exists():
                _move_into_place(target, "old")
        for target in targets.values():
            _remove_versions(target)


def _stage(target: Path, version: str, content: bytes, *, is_key: bool) -> None:
    """Write a version of `target` beside it, with the same owner and permissions."""
    path = _version_of(target, version)
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600 if is_key else 0o644)
    with os.fdopen(descriptor, "wb") as file:
        # A key that links to a certificate must not inherit its public mode.
        if target.is_file() and _resolve(target).suffix == target.suffix:
            _copy_owner(target, descriptor)
            try:
                shutil.copystat(target, path)  # on Linux, this includes the ACL
            except OSError:
                if path.stat().st_mode != target.stat().st_mode:  # a mount can fix the mode
                    raise
        file.write(content)
        file.flush()
        system.sync(descriptor)


def _copy_owner(target: Path, descriptor: int) -> None:
    status = target.stat()
    staged = os.fstat(descriptor)
    if (staged.st_uid, staged.st_gid) == (status.st_uid, status.st_gid):
        return
    try:
        os.fchown(descriptor, status.st_uid, status.st_gid)
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.EINVAL):  # EINVAL: not in this user namespace
            raise
        # Continue only if nobody loses access.
        is_public = status.st_mode & stat.S_IROTH
        is_ours_alone = status.st_uid == os.geteuid() and not status.st_mode & stat.S_IRWXG
        if not is_public and not is_ours_alone:
            raise CredentialsError(
                f"uid {os.geteuid()} cannot keep the owner of {target} "
                f"({status.st_uid}:{status.st_gid}); run the command as root"
            ) from None


def _back_up(target: Path, *, is_key: bool) -> None:
    backup = _version_of(target, "old")
    if target.is_symlink():
        backup.symlink_to(target.readlink())
    elif target.exists():
        try:
            os.link(target, backup)
        except OSError:  # no hard links on this file system, or to other users' files
            _stage(target, "old", target.read_bytes(), is_key=is_key)


def _commit(update: Path, targets: Mapping[str, Path]) -> None:
    if len(targets) == 1:
        (target,) = targets.values()
        _version_of(target, "new").replace(target)
        return
    _symlink(update / "current", update / "old")
    for name, target in targets.items():
        _back_up(target, is_key=name.endswith(".key"))
        _replace_with_symlink(target, update / "current" / name)
    _replace_with_symlink(update / "current", update / "new")


def _finish_update(directory: Path) -> None:
    """Move the current version of each file into place, and remove the rest of the update."""
    update = _resolve(directory) / _UPDATE_DIRECTORY
    if not os.path.lexists(update):
        return
    with _reporting(f"clean up {update}"):
        current = _resolve(update / "current").name
        parents = set()
        for staged in map(_resolve, list(update.glob("new/*"))):
            target = staged.with_name(staged.name.removeprefix(".plumtree-new."))
            if _resolve(target) == _version_of(target, current):
                _move_into_place(target, current)
            _remove_versions(target)
            parents.add(target.parent)
        for parent in filter(Path.exists, parents):
            with _ignoring(errno.EACCES, *_UNSUPPORTED):
                system.sync_directory(parent)
        shutil.rmtree(update)


def _move_into_place(target: Path, version: str) -> None:
    """Replace `target` with a version of it, or remove it if it has no such version."""
    path = _version_of(target, version)
    if os.path.lexists(path):
        path.replace(target)
    else:
        target.unlink()


def _remove_versions(target: Path) -> None:
    for version in ("old", "new", "link"):
        path = _version_of(target, version)
        if os.path.lexists(path):  # a read-only mount reports EROFS even for a missing file
            path.unlink()


def _version_of(target: Path, version: str) -> Path:
    # Beside the target, which can be on another file system than the CA's directory.
    return target.with_name(f".plumtree-{version}.{target.name}")


def _symlink(path: Path, destination: Path) -> None:
    # Relative, so that it also resolves where the directory is mounted in a container.
    path.symlink_to(os.path.relpath(destination, path.parent))


def _replace_with_symlink(path: Path, destination: Path) -> None:
    link = _version_of(path, "link")
    _symlink(link, destination)
    link.replace(path)


def _resolve(path: Path) -> Path:
    return Path(os.path.realpath(path))  # Path.resolve raises RuntimeError for a loop


@contextlib.contextmanager
def _ignoring(*codes: int) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno not in codes:
            raise


@contextlib.contextmanager
def _reporting(action: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        message = f"cannot {action}: {error.strerror or error}"
        if isinstance(error, PermissionError):
            message += (
                f" for uid {os.geteuid()}; grant that user access, or run the command as root"
            )
        raise CredentialsError(message) from None
