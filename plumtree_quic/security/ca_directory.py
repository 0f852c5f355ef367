"""Locks a development CA's directory, and replaces several of its files atomically.

A key and its certificate must change together, but a rename replaces only one file. So, as in a
Kubernetes Secret volume, the files briefly become symbolic links that lead through one shared link:

    a.key -> .plumtree-update/current/a.key
    .plumtree-update/current -> old, then new
    .plumtree-update/old/a.key -> .plumtree-old.a.key
    .plumtree-update/new/a.key -> .plumtree-new.a.key

Replacing `current` commits the update. Wherever the process dies, readers see either all the old
files or all the new ones, and the next holder of the lock turns the links back into regular files.
"""

import contextlib
import errno
import fcntl
import os
import shutil
import stat
import threading
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

from plumtree_quic import system
from plumtree_quic.errors import CredentialsError

LOCK_TIMEOUT_S = 120.0
"""Long enough for another command to generate a hundred RSA keys."""

_LOCK_POLL_S = 0.02
_UPDATE_DIRECTORY = ".plumtree-update"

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
            # Unlike a lock file, this also works in a read-only directory.
            descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
            stack.callback(os.close, descriptor)
            _acquire(descriptor, directory)
        # Closing would not release the lock if another thread has forked meanwhile.
        stack.callback(fcntl.flock, descriptor, fcntl.LOCK_UN)
        stack.callback(_held_locks.discard, holder)
        _held_locks.add(holder)
        _finish_update(directory)
        yield


def write_files(directory: Path, contents: Mapping[str, bytes]) -> None:
    """Write all of the named files or none. The caller holds the lock. Raises CredentialsError.

    Existing files keep their mode and owner, and symbolic links are followed. A new ``*.key`` file
    has mode 0600.
    """
    update = _resolve(directory) / _UPDATE_DIRECTORY
    try:
        with _reporting(f"write {', '.join(contents)} in {directory}"):
            targets = {name: _target_of(directory / name) for name in contents}
            for path in (update, update / "old", update / "new"):
                path.mkdir()
                path.chmod(0o755)  # whatever the umask, nodes of other users must get through
            for name, target in targets.items():
                for version in ("old", "new"):
                    _symlink(update / version / name, _version_of(target, version))
                _stage(target, "new", contents[name], is_key=name.endswith(".key"))
            _commit(update, targets)
    finally:
        _finish_update(directory)


def _acquire(descriptor: int, directory: Path) -> None:
    deadline = time.monotonic() + LOCK_TIMEOUT_S
    while True:
        with contextlib.suppress(BlockingIOError):
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        if time.monotonic() >= deadline:
            raise CredentialsError(
                f"{directory} is still locked by another command after {LOCK_TIMEOUT_S:g} s; "
                "wait for that command or stop it, then try again"
            )
        time.sleep(_LOCK_POLL_S)


def _target_of(path: Path) -> Path:
    """Return the file that writing to `path` replaces."""
    target = _resolve(path)
    if os.path.lexists(target) and not target.is_file():
        raise CredentialsError(f"{path} is not a regular file; remove it")
    if path.is_symlink():
        if not target.parent.is_dir():
            raise CredentialsError(f"{path} is a broken link to {target}; remove it")
        for other in path.parent.iterdir():
            is_ca_file = other.suffix in (".crt", ".key", ".crl")
            if is_ca_file and other != path and _resolve(other) == target:
                raise CredentialsError(
                    f"{path} is a link, and writing to it would overwrite {other.name}; "
                    "remove the link"
                )
    return target


def _stage(target: Path, version: str, content: bytes, *, is_key: bool) -> None:
    """Write a version of `target` beside it, with the same owner and permissions."""
    path = _version_of(target, version)
    path.unlink(missing_ok=True)
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600 if is_key else 0o644)
    with os.fdopen(descriptor, "wb") as file:
        if target.exists():
            _copy_owner(target, descriptor)
            shutil.copystat(target, path)  # on Linux, this includes the ACL
        file.write(content)
        file.flush()
        system.sync(descriptor)


def _copy_owner(target: Path, descriptor: int) -> None:
    status = target.stat()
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


def _commit(update: Path, targets: Mapping[str, Path]) -> None:
    if len(targets) == 1:
        (target,) = targets.values()
        _version_of(target, "new").replace(target)
        return
    _symlink(update / "current", update / "old")
    for name, target in targets.items():
        if target.exists():
            try:
                os.link(target, _version_of(target, "old"))
            except PermissionError:  # Linux forbids hard links to other users' files
                _stage(target, "old", target.read_bytes(), is_key=name.endswith(".key"))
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
            kept = _version_of(target, current)
            if _resolve(target) == kept:
                if kept.exists():
                    kept.replace(target)
                else:
                    target.unlink()
            for version in ("old", "new", "link"):
                _version_of(target, version).unlink(missing_ok=True)
            parents.add(target.parent)
        for parent in filter(Path.exists, parents):
            system.sync_directory(parent)
        shutil.rmtree(update)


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
