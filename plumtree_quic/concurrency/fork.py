"""Prevents a child process from using the nodes that its parent started, or starting them again.

A forked child inherits a copy of each node, but not the threads and event loop that drive it. The
copy cannot send anything, yet it would hold the parent's sockets and files open. The child closes
them and "disowns" the copy: it replaces the copy's class with one that raises on every use.
"""

import contextlib
import logging  # noqa: F401 - see the end of this file
import os
import socket
import stat
import sys
import threading
import weakref
from collections.abc import Callable, Iterable
from functools import cache
from pathlib import Path
from typing import Any, NoReturn

from plumtree_quic.concurrency import signals
from plumtree_quic.errors import LocalProtocolError

OpenResource = Path | tuple[socket.SocketKind, int]
"""An open file or Unix socket (by path), or a UDP or TCP socket (by type and port)."""

setup_lock = threading.RLock()
"""Held by a thread that imports modules, runs self-tests or claims a port for a starting node.

A fork waits for it, because the child would hang on a module that was half imported, and would keep
a socket or file lock that the node has not recorded yet.
"""


class NotPicklable:
    """Base class for objects that are tied to a running node, and therefore to one process."""

    __slots__ = ()

    def __reduce__(self) -> NoReturn:
        raise LocalProtocolError(
            f"a {type(self).__name__} cannot be sent to another process: it belongs to a node in "
            "this one. Send messages or their IDs instead, or create a node in the other process"
        )


# Linux, macOS and the BSDs list open descriptors here. Elsewhere, check all below _FALLBACK_FDS.
_FD_DIR = "/dev/fd"
_FALLBACK_FDS = 1_024

_ForkHook = Callable[[], Iterable[OpenResource] | None]

# Maps id(owner) to (owner, unbound hook); id() because an application's subclass may be unhashable.
# WeakMethod is not used, because its callback can raise at exit.
_fork_hooks: dict[
    int, tuple[weakref.ref[object], Callable[[Any], Iterable[OpenResource] | None]]
] = {}
# The (device, inode) of each file that the parent had open at the time of the fork.
_inherited_inodes: set[tuple[int, int]] = set()


def check_not_importing_main() -> None:
    """Raise LocalProtocolError, in any thread, while multiprocessing imports the main module.

    It does so in each child that it has not forked directly. An unguarded node would join under the
    service's identity there, and take its requests and jobs.
    """
    # The copy becomes `__main__` once it is imported. In the parent, the name is only an alias.
    copy = sys.modules.get("__mp_main__")
    if getattr(copy, "__name__", "") == "__mp_main__" and copy is not sys.modules.get("__main__"):
        raise LocalProtocolError(
            "multiprocessing is importing this program in a child process, which would start a "
            'second node; put the code that starts the node under `if __name__ == "__main__":`'
        )


def register_fork_hook(owner: object, after_fork: _ForkHook) -> None:
    """Register `owner` to be disowned, and its files closed, in future child processes.

    `after_fork` is a bound method of `owner` that runs in the child. It returns the files and
    sockets to close, or None if `owner` remains usable there.
    """
    owner_id = id(owner)
    unregister = _fork_hooks.pop
    unbound_hook = after_fork.__func__  # type: ignore[attr-defined]
    _fork_hooks[owner_id] = (weakref.ref(owner, lambda _: unregister(owner_id, None)), unbound_hook)


def was_open_in_parent(path: Path) -> bool:
    """Return whether the parent had this file open when it forked this process."""
    try:
        status = path.stat()
    except OSError:
        return False
    return (status.st_dev, status.st_ino) in _inherited_inodes


def disown(obj: object) -> None:
    """Make every use of `obj` raise a LocalProtocolError that explains the fix."""
    cls: Any = type(obj)
    with contextlib.suppress(TypeError):  # some classes do not allow assigning __class__
        obj.__class__ = _disowned_class(cls, os.getppid())


def is_disowned(obj: object) -> bool:
    """Return whether `obj` belongs to the parent process.

    `__aexit__` methods do nothing in that case, so that a child can leave an `async with` block
    that its parent entered.
    """
    return getattr(type(obj), "_is_disowned", False)


@cache
def _disowned_class(cls: type, parent_pid: int) -> type:
    def getattribute(self: object, name: str) -> object:
        if name.startswith("__"):
            return object.__getattribute__(self, name)
        raise LocalProtocolError(
            f"this {cls.__name__} was started in process {parent_pid} and cannot be used in a "
            "forked child: create and start a new node after fork(), with its own certificate, "
            "or leave the work to the parent"
        )

    methods = {"__getattribute__": getattribute, "__del__": lambda _self: None}
    attributes = {"__module__": cls.__module__, "_is_disowned": True}
    return type(cls.__name__, (cls,), {**methods, **attributes})


def _after_fork() -> None:
    resources: list[OpenResource] = []
    for owner_id, (owner_ref, after_fork) in list(_fork_hooks.items()):
        owner = owner_ref()
        if owner is None:
            continue
        owner_resources: Iterable[OpenResource] | None = ()
        # The hook may fail if the fork happened while the node was starting or stopping.
        with contextlib.suppress(Exception):
            owner_resources = after_fork(owner)
        if owner_resources is not None:
            resources += owner_resources
            del _fork_hooks[owner_id]
            disown(owner)
    if resources:
        _close_inherited(resources)


def _close_inherited(resources: list[OpenResource]) -> None:
    """Close this process's copies of these files and sockets. The parent's stay open."""
    for entry in resources:
        if isinstance(entry, Path):
            with contextlib.suppress(OSError):
                status = entry.stat()
                _inherited_inodes.add((status.st_dev, status.st_ino))
    addresses: set[object] = {str(item) if isinstance(item, Path) else item for item in resources}
    try:
        fds = [int(entry) for entry in os.listdir(_FD_DIR)]
    except OSError:
        fds = list(range(_FALLBACK_FDS))
    devnull = os.open(os.devnull, os.O_RDWR)
    for fd in fds:
        # The descriptor may be closed by now, or be a socket whose address has no port.
        with contextlib.suppress(OSError, TypeError, IndexError):
            if fd != devnull and _is_inherited(fd, addresses):
                # Replace the descriptor instead of closing it. Its Python object will eventually
                # close this number, which by then could belong to an unrelated file.
                os.dup2(devnull, fd, inheritable=False)
    os.close(devnull)


def _is_inherited(fd: int, addresses: set[object]) -> bool:
    """Return whether `fd` is in `_inherited_inodes`, or is a socket bound to one of `addresses`."""
    status = os.fstat(fd)
    if not stat.S_ISSOCK(status.st_mode):
        return (status.st_dev, status.st_ino) in _inherited_inodes
    sock = socket.socket(fileno=fd)
    try:
        address = sock.getsockname()
        return (address if isinstance(address, str) else (sock.type, address[1])) in addresses
    finally:
        sock.detach()


os.register_at_fork(after_in_child=_after_fork)
os.register_at_fork(
    before=signals.block, after_in_parent=signals.unblock, after_in_child=signals.restore_in_child
)
# The last `before` hook runs first. This one must run before that of `logging` takes its lock,
# which the holder of `setup_lock` may need.
os.register_at_fork(
    before=setup_lock.acquire, after_in_parent=setup_lock.release, after_in_child=setup_lock.release
)
