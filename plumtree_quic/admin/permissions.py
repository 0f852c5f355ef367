"""Access control for a node's Unix sockets.

Root and the node's user (the owner) have full access. The `socket_group` setting grants permissions
to other users (guests): file modes let them reach the sockets in the state directory, and peer
credentials identify each connecting process. Where peer credentials cannot be trusted, the sockets
have mode 0600 and any process that can connect is treated as the owner.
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
from plumtree_quic.admin.peercred import PeerUser, get_peer_user, untrusted_reason
from plumtree_quic.config.groups import PERMISSIONS, parse_groups
from plumtree_quic.errors import ConfigError, NotAllowed
from plumtree_quic.system import NO_ID

logger = logging.getLogger("plumtree_quic")

# The permission that each op (type of request) requires. _ANY accepts any permission, and unlisted
# ops need `operate`. "covered" asks who has received a broadcast; "lacks" serves `wait`.
_ANY = ""
_REQUIRED_PERMISSION = {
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
MAX_GUEST_CONNECTIONS = 240
"""Connection limit shared fairly among guests. The owner's connections do not count."""
# Processes without any permission may connect briefly, to receive an explanatory error.
_MAX_UNAUTHORIZED = 16
_UNAUTHORIZED_TIMEOUT_S = 5.0


class PermissionDenied(NotAllowed):
    """The process lacks permission for this call. Its payload has not been read."""


@attrs.frozen
class Permissions:
    """The permissions of one connected process.

    `uid` is None for the node's owner. `hint` is appended to the error when a call is denied.
    """

    granted: frozenset[str]
    uid: int | None
    hint: str = ""

    def check(self, op: object) -> None:
        """Raise PermissionDenied unless the process may call `op`."""
        required = _REQUIRED_PERMISSION.get(str(op), "operate")
        if required == _ANY and not self.granted:
            raise PermissionDenied(f"{op!s:.40} requires permission to use this node: {self.hint}")
        if required != _ANY and required not in self.granted:
            raise PermissionDenied(
                f"{op!s:.40} requires the {required!r} permission on this node: {self.hint}"
            )


_OWNER_PERMISSIONS = Permissions(frozenset(PERMISSIONS), None)


@attrs.frozen
class _Group:
    gid: int
    name: str
    permissions: frozenset[str]


class AccessControl:
    """Grants other users access to one node's sockets.

    Args:
        groups: the value of the `socket_group` setting.

    Raises:
        ConfigError: a group does not exist, or this host cannot identify connecting processes.
    """

    def __init__(self, groups: Sequence[str] = ()) -> None:
        reason = untrusted_reason()
        if groups and reason:
            raise ConfigError(
                f"socket_group needs peer credentials to tell users apart, but {reason}; remove "
                "socket_group and run the clients as the node's user"
            )
        self._has_credentials = not reason
        self._groups = [
            _Group(_gid_of(name), name, frozenset(rights))
            for name, rights in parse_groups(groups).items()
        ]
        # The uid of each guest connection, oldest first. The key is the connection's timeout,
        # because expiring it is how a connection is evicted.
        self._guests: dict[asyncio.Timeout, int] = {}
        self._unauthorized_count = 0

    # --- connections ------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def admit(self, writer: asyncio.StreamWriter) -> AsyncIterator[Permissions]:
        """Admit a connection and yield its permissions.

        Raises:
            ConnectionRefusedError: the connection is dropped without a response, for example
                because a limit has been reached.
            ConnectionAbortedError: a connection without permissions timed out, or the connection
                was evicted in favor of another user.
        """
        try:
            peer = get_peer_user(writer.get_extra_info("socket")) if self._has_credentials else None
        except OSError:
            peer = PeerUser(NO_ID, frozenset())
        if peer is None or peer.uid in (os.geteuid(), 0):
            yield _OWNER_PERMISSIONS
            return
        permissions = self._permissions_of(peer)
        is_unauthorized = not permissions.granted
        if is_unauthorized:
            logger.warning(
                "user %s may not use this node: access is limited to its owner, root and the "
                "groups in socket_group",
                _user_name(peer.uid),
                extra={"event": "admin.refused", "uid": peer.uid},
            )
            if not self._groups or self._unauthorized_count >= _MAX_UNAUTHORIZED:
                raise ConnectionRefusedError  # without groups, there is nothing to explain
        if len(self._guests) >= MAX_GUEST_CONNECTIONS and (
            is_unauthorized or not self._evict_for(peer.uid)
        ):
            logger.warning(
                "refused a connection: other users already have %d connections",
                MAX_GUEST_CONNECTIONS,
                extra={"event": "program.refused"},
            )
            raise ConnectionRefusedError
        timeout = asyncio.timeout(_UNAUTHORIZED_TIMEOUT_S if is_unauthorized else None)
        self._guests[timeout] = peer.uid
        self._unauthorized_count += is_unauthorized
        try:
            async with timeout:
                yield permissions
                writer.close()
                await writer.wait_closed()
        except TimeoutError:
            raise ConnectionAbortedError
        finally:
            self._guests.pop(timeout, None)
            self._unauthorized_count -= is_unauthorized
            if writer.transport.get_write_buffer_size():
                # `close` would keep the socket open until the peer reads its data, although the
                # socket no longer counts toward the limit.
                writer.transport.abort()

    def _evict_for(self, uid: int) -> bool:
        """Make room for `uid` by evicting the newest connection of the user who has the most.

        Returns False, and evicts nothing, unless that user has at least two more than `uid`.
        """
        counts = Counter(self._guests.values())
        max_count = max(counts.values(), default=0)
        for timeout, other_uid in reversed(self._guests.items()):
            if counts[uid] + 1 < counts[other_uid] == max_count:
                del self._guests[timeout]
                if not timeout.expired():
                    timeout.reschedule(0)
                logger.warning(
                    "other users have %d connections; evicted one from user %s, who has the most",
                    MAX_GUEST_CONNECTIONS,
                    _user_name(other_uid),
                    extra={"event": "program.refused", "uid": other_uid},
                )
                return True
        return False

    def _permissions_of(self, peer: PeerUser) -> Permissions:
        if groups := [group for group in self._groups if group.gid in peer.gids]:
            names = ", ".join(group.name for group in groups)
            granted = frozenset().union(*(group.permissions for group in groups))
            listed = ", ".join(name for name in PERMISSIONS if name in granted)
            return Permissions(granted, peer.uid, f"socket_group grants {names} only {listed}")
        user = _user_name(peer.uid)
        names = ", ".join(group.name for group in self._groups)
        command = system.ADD_TO_GROUP.format(group="GROUP", user=user)
        return Permissions(
            frozenset(),
            peer.uid,
            f"user {user} is not in any socket_group ({names}); add the user with `{command}` and "
            "restart the client in a new login session",
        )

    # --- files ----------------------------------------------------------------------------------

    def grant_directory_access(self, state_dir: Path, node_dir: Path, *, is_shared: bool) -> None:
        """Adjust directory modes so that the groups can reach the node's sockets.

        Args:
            state_dir: the configured state directory.
            node_dir: the directory with this node's sockets: `state_dir` or a subdirectory.
            is_shared: several nodes may use `state_dir`. The groups may then list it to find them.

        Raises:
            ConfigError: this process may not change the directory, or the change would expose other
                files.
        """
        if not self._groups:
            return
        for directory in dict.fromkeys((state_dir, node_dir)):
            if stat.S_IMODE(directory.stat().st_mode) & 0o011 == 0:
                _check_files_are_private(directory)
            bits = 0o5 if is_shared and directory == state_dir else 0o1  # r-x or --x
            self._grant_access(directory, bits)
        self._warn_if_unreachable(state_dir)

    @property
    def socket_mode(self) -> int:
        """The file mode for the sockets.

        A file has only one group, so with several groups anyone can connect and `admit` alone
        enforces access.
        """
        return (0o600, 0o660, 0o666)[min(len(self._groups), 2)]

    def set_socket_group(self, path: Path) -> None:
        """Change the socket file's group if exactly one is configured. Raises ConfigError."""
        if len(self._groups) == 1 and path.lstat().st_gid != self._groups[0].gid:
            with self._explain_errors(path):
                os.chown(path, -1, self._groups[0].gid, follow_symlinks=False)

    def _grant_access(self, directory: Path, bits: int) -> None:
        """Grant the groups the permission `bits` on `directory`.

        A single group becomes the directory's group, unless another group already has access.
        """
        with self._explain_errors(directory), _directory_fd(directory) as fd:
            info, gid = os.fstat(fd), self._groups[0].gid
            mode = stat.S_IMODE(info.st_mode)
            if len(self._groups) == 1 and (info.st_gid == gid or not mode & 0o070):
                if info.st_gid != gid:
                    os.fchown(fd, -1, gid)
                new_mode = mode | bits << 3
            else:
                new_mode = mode | bits << 3 | bits
            if new_mode != mode:
                os.fchmod(fd, new_mode)

    @contextlib.contextmanager
    def _explain_errors(self, path: Path) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            name, user = self._groups[0].name, _user_name(os.geteuid())
            command = system.ADD_TO_GROUP.format(group=name, user=user)
            raise ConfigError(
                f"socket_group: user {user} cannot assign {path} to group {name} "
                f"({error.strerror}); add the user with `{command}` and restart the node in a new "
                "login session"
            )

    def _warn_if_unreachable(self, directory: Path) -> None:
        for group in self._groups:
            for parent in reversed(directory.resolve().parents):
                info = parent.stat()
                if not info.st_mode & (0o010 if info.st_gid == group.gid else 0o001):
                    logger.warning(
                        "group %s cannot reach the node because it cannot traverse %s: choose "
                        "another state directory, or run `chmod o+x %s`",
                        group.name,
                        parent,
                        parent,
                        extra={"event": "admin.unreachable", "group": group.name},
                    )
                    break


@contextlib.contextmanager
def _directory_fd(directory: Path) -> Iterator[int]:
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield fd
    finally:
        os.close(fd)


def _check_files_are_private(directory: Path) -> None:
    """Raise ConfigError if a file in `directory` is protected only by the directory's mode."""
    for entry in directory.iterdir():
        mode = entry.lstat().st_mode
        if (stat.S_ISREG(mode) or stat.S_ISDIR(mode)) and mode & 0o066:
            raise ConfigError(
                f"socket_group: other users could read or change {entry} if a group could "
                f"enter {directory}; run `chmod go= {entry}` or move it elsewhere"
            )


def _gid_of(name: str) -> int:
    try:
        return grp.getgrnam(name).gr_gid
    except KeyError:
        if name.isascii() and name.isdigit() and int(name) < NO_ID:
            return int(name)
        create = system.CREATE_GROUP.format(group=name)
        raise ConfigError(
            f"this host has no group {name!r}; create it with `{create}` or correct the name"
        )


def _user_name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return "(unknown)" if uid == NO_ID else str(uid)
