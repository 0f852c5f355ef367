"""Decides which processes of this host may use a node, and what for.

The user that runs the node, and root, may do everything. The setting `socket_group` gives rights to
other users: file modes let their processes reach the sockets in the state directory, and the kernel
names the user and the groups of each process that connects. Where it cannot be trusted to do so,
the sockets have mode 0600, and any process that can connect is the owner.
"""

import asyncio
import contextlib
import grp
import logging
import os
import pwd
import stat
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path

import attrs

from plumtree_quic import system
from plumtree_quic.admin.peercred import NO_ID, Peer, peer_of, why_untrusted
from plumtree_quic.config.groups import RIGHTS, read_groups
from plumtree_quic.errors import ConfigError, NotAllowed

logger = logging.getLogger("plumtree_quic")

# What a call needs. ANY: one right, whichever. All other calls need `operate`.
_ANY = ""
_NEEDS = {
    "publish": "publish",
    "covered": "publish",
    "subscribe": "subscribe",
    "ack": "subscribe",
    "request": "request",
    "request_any": "request",
    "request_any_reply": "request",
    "request_all": "request",
    **dict.fromkeys(("health", "lacks", "members", "peers"), _ANY),
    **dict.fromkeys(("pulse", "status", "tree", "update_order"), _ANY),
}
GUESTS_MAX = 240
"""Connections of other users, who share them fairly. The owner's connections do not count."""
# Processes without a right get an answer, and so a connection. They may have so many, for so long.
_STRANGERS_MAX = 16
_STRANGER_S = 5.0


class Refused(NotAllowed):
    """The process has no right to this call, so nothing of it was read."""


@attrs.frozen
class Rights:
    """What one process may do.

    uid: its user; None for the node's owner. why: the end of the error when it lacks a right.
    """

    held: frozenset[str]
    uid: int | None
    why: str = ""

    def check(self, op: object) -> None:
        """Raise Refused if the process may not make this call."""
        needed = _NEEDS.get(str(op), "operate")
        if needed == _ANY and not self.held:
            raise Refused(f"{op!s:.40} needs a right on this node: {self.why}")
        if needed != _ANY and needed not in self.held:
            raise Refused(f"{op!s:.40} needs the right {needed!r} on this node: {self.why}")


_ALL = Rights(frozenset(RIGHTS), None)


@attrs.frozen
class _Group:
    gid: int
    name: str
    rights: frozenset[str]


class Access:
    """The rights of other users on the sockets of one node.

    groups: as in the setting `socket_group`.

    Raises:
        ConfigError: this host has no such group, or cannot identify the processes that connect.
    """

    def __init__(self, groups: Sequence[str] = ()) -> None:
        untrusted = why_untrusted()
        if groups and untrusted:
            raise ConfigError(
                f"socket_group needs peer credentials to tell users apart, but {untrusted}; remove "
                "socket_group, and run the clients as the node's user"
            )
        self._has_credentials = not untrusted
        self._groups = [
            _Group(_gid_of(name), name, frozenset(rights))
            for name, rights in read_groups(groups).items()
        ]
        # The uid of each connection of another user, oldest first. Its timeout can end it.
        self._guests: dict[asyncio.Timeout, int] = {}
        self._strangers = 0

    # --- processes that connect -----------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def admit(self, writer: asyncio.StreamWriter) -> AsyncIterator[Rights]:
        """Give the process at the other end its rights, for as long as it is connected.

        Raises:
            ConnectionRefusedError: there is no place for it, and it gets no answer.
            ConnectionAbortedError: it has no right and its time for asking is over, or it was
              evicted for another user.
        """
        try:
            peer = peer_of(writer.get_extra_info("socket")) if self._has_credentials else None
        except OSError:
            peer = Peer(NO_ID, frozenset())
        if peer is None or peer.uid in (os.geteuid(), 0):
            yield _ALL
            return
        rights = self._rights_of(peer)
        is_stranger = not rights.held
        if is_stranger:
            logger.warning(
                "user %s may not use this node: that is for the user that runs it, root, and the "
                "groups in socket_group",
                _user(peer.uid),
                extra={"event": "admin.refused", "uid": peer.uid},
            )
            if not self._groups or self._strangers >= _STRANGERS_MAX:
                raise ConnectionRefusedError  # without groups, there is nothing to explain
        if len(self._guests) >= GUESTS_MAX and (is_stranger or not self._evict_for(peer.uid)):
            logger.warning(
                "other users have %d connections already; another one was refused",
                GUESTS_MAX,
                extra={"event": "program.refused"},
            )
            raise ConnectionRefusedError
        timeout = asyncio.timeout(_STRANGER_S if is_stranger else None)
        self._guests[timeout] = peer.uid
        self._strangers += is_stranger
        try:
            async with timeout:
                yield rights
                writer.close()
                await writer.wait_closed()
        except TimeoutError:
            raise ConnectionAbortedError
        finally:
            self._guests.pop(timeout, None)
            self._strangers -= is_stranger
            if writer.transport.get_write_buffer_size():
                # `close` would keep the socket, uncounted, until it reads its answers.
                writer.transport.abort()

    def _evict_for(self, uid: int) -> bool:
        """End the newest connection of the user who has most, if `uid` has at least two fewer."""
        counts = Counter(self._guests.values())
        most = max(counts.values(), default=0)
        for timeout, other in reversed(self._guests.items()):
            if counts[uid] + 1 < counts[other] == most:
                del self._guests[timeout]
                if not timeout.expired():
                    timeout.reschedule(0)
                logger.warning(
                    "other users have %d connections; closed one of user %s, who has the most",
                    GUESTS_MAX,
                    _user(other),
                    extra={"event": "program.refused", "uid": other},
                )
                return True
        return False

    def _rights_of(self, peer: Peer) -> Rights:
        found = [each for each in self._groups if each.gid in peer.gids]
        if found:
            names = ", ".join(each.name for each in found)
            held = frozenset().union(*(each.rights for each in found))
            listed = ", ".join(each for each in RIGHTS if each in held)
            return Rights(held, peer.uid, f"socket_group gives {names} only {listed}")
        user = _user(peer.uid)
        names = ", ".join(each.name for each in self._groups)
        add = system.ADD_TO_GROUP.format(group="GROUP", user=user)
        return Rights(
            frozenset(),
            peer.uid,
            f"user {user} is in no group of socket_group ({names}); add it with `{add}`, and "
            "start the program again in a new session",
        )

    # --- files ----------------------------------------------------------------------------------

    def open_directories(self, state_dir: Path, own: Path, *, is_shared: bool) -> None:
        """Let the groups reach the sockets of a node.

        state_dir: as in the settings. is_shared: several nodes may use it, each with a directory
        `own` in it or this one itself. Then the groups can list it, to find the other nodes.

        Raises:
            ConfigError: this process may not do that, or other files would be open, too.
        """
        if not self._groups:
            return
        for directory in dict.fromkeys((state_dir, own)):
            if stat.S_IMODE(directory.stat().st_mode) & 0o011 == 0:
                _check_files(directory)
            self._open_directory(directory, 0o5 if is_shared and directory == state_dir else 0o1)
        self._check_parents(state_dir)

    @property
    def socket_mode(self) -> int:
        """The mode of a socket's file. A file has one group, so for several groups everybody can
        connect, and `admit` alone keeps others out.
        """
        return (0o600, 0o660, 0o666)[min(len(self._groups), 2)]

    def give_socket(self, path: Path) -> None:
        """Give the file of a socket to the group, if there is one. Raises ConfigError."""
        if len(self._groups) == 1 and path.lstat().st_gid != self._groups[0].gid:
            with self._naming(path):
                os.chown(path, -1, self._groups[0].gid, follow_symlinks=False)

    def _open_directory(self, directory: Path, bits: int) -> None:
        """Add these bits of a mode for the groups. One group becomes the directory's own, unless
        that is in use.
        """
        with self._naming(directory), _opened(directory) as opened:
            info, gid = os.fstat(opened), self._groups[0].gid
            mode = stat.S_IMODE(info.st_mode)
            if len(self._groups) == 1 and (info.st_gid == gid or not mode & 0o070):
                if info.st_gid != gid:
                    os.fchown(opened, -1, gid)
                wanted = mode | bits << 3
            else:
                wanted = mode | bits << 3 | bits
            if wanted != mode:
                os.fchmod(opened, wanted)

    @contextlib.contextmanager
    def _naming(self, path: Path) -> Iterator[None]:
        """Let an OSError say what to do."""
        try:
            yield
        except OSError as error:
            name, user = self._groups[0].name, _user(os.geteuid())
            add = system.ADD_TO_GROUP.format(group=name, user=user)
            raise ConfigError(
                f"socket_group: user {user} may not give {path} to the group {name} "
                f"({error.strerror}); add it with `{add}`, and start the node in a new session"
            )

    def _check_parents(self, directory: Path) -> None:
        for each in self._groups:
            for parent in reversed(directory.resolve().parents):
                info = parent.stat()
                if not info.st_mode & (0o010 if info.st_gid == each.gid else 0o001):
                    logger.warning(
                        "the group %s cannot reach the node, because %s is closed to it: choose "
                        "another state directory, or let it in with `chmod o+x %s`",
                        each.name,
                        parent,
                        parent,
                        extra={"event": "admin.unreachable", "group": each.name},
                    )
                    break


@contextlib.contextmanager
def _opened(directory: Path) -> Iterator[int]:
    opened = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield opened
    finally:
        os.close(opened)


def _check_files(directory: Path) -> None:
    """Raise ConfigError if only the mode of `directory` keeps other users from a file in it."""
    for entry in directory.iterdir():
        mode = entry.lstat().st_mode
        if (stat.S_ISREG(mode) or stat.S_ISDIR(mode)) and mode & 0o066:
            raise ConfigError(
                f"socket_group: other users could read or change {entry} if a group could "
                f"enter {directory}; close it with `chmod go= {entry}`, or move it away"
            )


def _gid_of(name: str) -> int:
    try:
        return grp.getgrnam(name).gr_gid
    except KeyError:
        if name.isascii() and name.isdigit() and int(name) < NO_ID:
            return int(name)
        create = system.CREATE_GROUP.format(group=name)
        raise ConfigError(
            f"this host has no group {name!r}; make it with `{create}`, or correct the name"
        )


def _user(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return "(unknown)" if uid == NO_ID else str(uid)
