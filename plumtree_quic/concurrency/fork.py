"""Keeps a forked child away from the nodes that its parent had started.

The child inherits a copy of each node, without the threads and the event loop that make it work.
The copy could send nothing, but it would keep the parent's port and store open. So the child closes
them, and every use of the copy raises an error.
"""

import contextlib
import os
import socket
import stat
import weakref
from collections.abc import Callable, Iterable
from functools import cache
from pathlib import Path
from typing import Any, NoReturn

from plumtree_quic.errors import LocalProtocolError

Held = Path | tuple[socket.SocketKind, int]
"""An open file or Unix socket, by its path; a UDP or TCP socket, by its type and port."""


class NotPicklable:
    """The base of objects that belong to a running node, and so to one process."""

    __slots__ = ()

    def __reduce__(self) -> NoReturn:
        raise LocalProtocolError(
            f"a {type(self).__name__} cannot be sent to another process: it belongs to a node that "
            "runs here. Send messages and their ids, or make a node there"
        )


# Linux, macOS and the BSDs list a process's open files here. Without it, try this many numbers.
_OPEN_FILES = "/dev/fd"
_FILES_MAX = 1_024

_Stop = Callable[[], Iterable[Held] | None]

# By id() of the object, because a subclass in an application may not be hashable. The object and
# its method's function are kept apart: a WeakMethod's callback can raise when Python 3.14 exits.
_watched: dict[int, tuple[weakref.ref[object], Callable[[Any], Iterable[Held] | None]]] = {}
# Device and inode of the files that the parent had open when it forked this process.
_inherited: set[tuple[int, int]] = set()


def watch(owner: object, after_fork: _Stop) -> None:
    """Let future children of this process neither use `owner` nor keep its files open.

    after_fork: a method of `owner` that the child calls. It returns the open files and sockets of
      `owner`. If it returns None, the child may use `owner`.
    """
    number, forget = id(owner), _watched.pop
    function = after_fork.__func__  # type: ignore[attr-defined]
    _watched[number] = (weakref.ref(owner, lambda _: forget(number, None)), function)


def was_open(path: Path) -> bool:
    """Whether the parent had this file open when it forked this process."""
    try:
        status = path.stat()
    except OSError:
        return False
    return (status.st_dev, status.st_ino) in _inherited


def disown(thing: object) -> None:
    """Let every use of `thing` raise a LocalProtocolError that names the remedy."""
    kind: Any = type(thing)
    with contextlib.suppress(TypeError):  # some classes do not allow it
        thing.__class__ = _refusing(kind, os.getppid())


def is_disowned(thing: object) -> bool:
    """Whether `thing` belongs to the parent process. Its `__aexit__` then does nothing, so that a
    child can leave the parent's `async with` block.
    """
    return getattr(type(thing), "_is_disowned", False)


@cache
def _refusing(kind: type, parent: int) -> type:
    def refuse(self: object, name: str) -> object:
        if name.startswith("__"):
            return object.__getattribute__(self, name)
        raise LocalProtocolError(
            f"this {kind.__name__} works in process {parent} alone, which had started it before "
            "it forked this one: make and start a node after fork(), with a certificate of its "
            "own, or leave the work to the parent"
        )

    methods = {"__getattribute__": refuse, "__del__": lambda _self: None}
    marks = {"__module__": kind.__module__, "_is_disowned": True}
    return type(kind.__name__, (kind,), {**methods, **marks})


def _after_fork() -> None:
    held: list[Held] = []
    for number, (reference, after_fork) in list(_watched.items()):
        owner = reference()
        if owner is None:
            continue
        found: Iterable[Held] | None = ()
        # The fork may have happened during a start or a shutdown.
        with contextlib.suppress(Exception):
            found = after_fork(owner)
        if found is not None:
            held += found
            del _watched[number]
            disown(owner)
    if held:
        _let_go(held)


def _let_go(held: Iterable[Held]) -> None:
    """Close this process's copies of these files and sockets; the parent's stay open."""
    paths = [each for each in held if isinstance(each, Path)]
    for path in paths:
        with contextlib.suppress(OSError):
            status = path.stat()
            _inherited.add((status.st_dev, status.st_ino))
    names: set[object] = {*map(str, paths), *(each for each in held if not isinstance(each, Path))}
    try:
        numbers = [int(each) for each in os.listdir(_OPEN_FILES)]
    except OSError:
        numbers = list(range(_FILES_MAX))
    nothing = os.open(os.devnull, os.O_RDWR)
    for number in numbers:
        # The number may be closed by now, and sockets of other families have other names.
        with contextlib.suppress(OSError, TypeError, IndexError):
            if number != nothing and _is_among(number, names):
                # Python's socket object still has this number, and will close it some day. If the
                # number were free, it could belong to another file by then.
                os.dup2(nothing, number, inheritable=False)
    os.close(nothing)


def _is_among(number: int, names: set[object]) -> bool:
    """Whether this open file is one of `_inherited`, or a socket with one of these names."""
    status = os.fstat(number)
    if not stat.S_ISSOCK(status.st_mode):
        return (status.st_dev, status.st_ino) in _inherited
    found = socket.socket(fileno=number)
    try:
        name = found.getsockname()
        return (name if isinstance(name, str) else (found.type, name[1])) in names
    finally:
        found.detach()


os.register_at_fork(after_in_child=_after_fork)
