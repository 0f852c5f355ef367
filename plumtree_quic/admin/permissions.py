"""Access control for a node's Unix sockets.

Root and the user that runs the node have full access; both are called the owner here. All other
users are guests. The `socket_group` setting grants permissions to guests by Unix group: file modes
let them reach the sockets in the state directory, and peer credentials identify each connecting
process. On systems where peer credentials cannot be trusted, the sockets have mode 0600 and any
process that can connect is treated as the owner.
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

from plumtree_quic import structs, system
from plumtree_quic.admin.peercred import PeerUser, get_peer_user, untrusted_reason
from plumtree_quic.config.socket_groups import PERMISSIONS, parse_groups
from plumtree_quic.errors import ConfigError, NotAllowed
from plumtree_quic.system import NO_ID

logger = logging.getLogger("plumtree_quic")

# The permission that each op (type of request) requires. Unlisted ops require "operate".
_ANY_PERMISSION = ""  # any one permission is enough
_OWNER_ONLY = "owner"  # not in PERMISSIONS, so `socket_group` cannot grant it
_REQUIRED_PERMISSION = {
    "publish": "publish",
    "covered": "publish",  # asks which members have received a broadcast
    "accepted_by": "publish",
    "kept_by": "publish",
    "enqueue": "publish",
    "replay": "publish",  # also requires "subscribe"
    "subscribe": "subscribe",
    "ack": "subscribe",
    "report": "subscribe",  # the losses and stuck calls of a client's subscribers
    "failed": "subscribe",  # IDs and topics, which a subscriber sees too
    "pending": "subscribe",
    "read_jobs": _OWNER_ONLY,  # an outbox has older messages than a subscriber can get
    "cancel_pending": _OWNER_ONLY,
    "retry_failed": _OWNER_ONLY,
    "discard_failed": _OWNER_ONLY,
    "map_get": "subscribe",
    "map_changes": "subscribe",
    "map_write": "publish",
    "map_update": "publish",
    "request": "request",
    "request_any": "request",
    "request_any_reply": "request",  # like request_any, but also reports which member replied
    "request_all": "request",
    # Read-only queries. "lacks" asks why a `plumtree-quic wait` condition does not hold yet,
    # "pulse" samples the counters for `plumtree-quic top`, and "update_order" lists the members in
    # the best order for a rolling restart.
    **dict.fromkeys(("health", "lacks", "members", "peers"), _ANY_PERMISSION),
    **dict.fromkeys(("pulse", "status", "tree", "update_order"), _ANY_PERMISSION),
}
MAX_GUEST_CONNECTIONS = 240
"""The total for all guests, divided fairly by eviction. The owner's connections do not count."""
# A guest with no permissions may connect briefly, so that it can be told why it is denied.
_MAX_UNAUTHORIZED_CONNECTIONS = 16
_UNAUTHORIZED_TIMEOUT_S = 5.0


class TooManyConnections(ConnectionRefusedError):
    """A connection limit has been reached. The message names the limit."""


class PermissionDenied(NotAllowed):
    """The process lacks permission for this call. Raised before the call's payload is used."""


@structs.frozen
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
        if required == _OWNER_ONLY:
            self.check_owner(str(op))
            return
        if required == _ANY_PERMISSION and not self.granted:
            raise PermissionDenied(f"{op!s:.40} requires permission to use this node: {self.hint}")
        if required != _ANY_PERMISSION and required not in self.granted:
            raise PermissionDenied(
                f"{op!s:.40} requires the {required!r} permission on this node: {self.hint}"
            )

    def check_owner(self, action: str) -> None:
        """Raise PermissionDenied unless the process is the node's own user or root."""
        if self.uid is not None:
            raise PermissionDenied(f"{action} is allowed only for the node's own user and root")


_OWNER_PERMISSIONS = Permissions(frozenset(PERMISSIONS), None)


@structs.frozen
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
        self._trusts_peer_credentials = not reason
        self._groups = [
            _Group(_gid_of(name), name, frozenset(permissions))
            for name, permissions in parse_groups(groups).items()
        ]
        # Maps each guest connection to its uid, oldest first. A connection is represented by its
        # asyncio timeout, so that we can evict the connection by making the timeout expire.
        self._guest_connections: dict[asyncio.Timeout, int] = {}
        self._unauthorized_count = 0

    # --- connections ------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def admit(self, writer: asyncio.StreamWriter) -> AsyncIterator[Permissions]:
        """Admit a connection and yield its permissions.

        Raises:
            TooManyConnections: an authorized guest exceeds the connection limit.
            ConnectionRefusedError: the caller must drop the connection without responding.
            ConnectionAbortedError: a guest with no permissions stayed connected too long, or the
                connection was evicted to make room for another user.
        """
        try:
            peer = (
                get_peer_user(writer.get_extra_info("socket"))
                if self._trusts_peer_credentials
                else None
            )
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
            # If no groups are configured, guests are not expected and get no explanation.
            if not self._groups or self._unauthorized_count >= _MAX_UNAUTHORIZED_CONNECTIONS:
                raise ConnectionRefusedError
        if len(self._guest_connections) >= MAX_GUEST_CONNECTIONS and (
            is_unauthorized or not self._evict_to_make_room(peer.uid)
        ):
            logger.warning(
                "refused a connection: guest users have reached their limit of %d connections",
                MAX_GUEST_CONNECTIONS,
                extra={"event": "program.refused"},  # "program" means a local client
            )
            if is_unauthorized:
                raise ConnectionRefusedError
            raise TooManyConnections(f"{MAX_GUEST_CONNECTIONS} clients of other users")
        timeout = asyncio.timeout(_UNAUTHORIZED_TIMEOUT_S if is_unauthorized else None)
        self._guest_connections[timeout] = peer.uid
        self._unauthorized_count += is_unauthorized
        try:
            async with timeout:
                yield permissions
                writer.close()
                await writer.wait_closed()
        except TimeoutError:
            raise ConnectionAbortedError
        finally:
            self._guest_connections.pop(timeout, None)
            self._unauthorized_count -= is_unauthorized
            if writer.transport.get_write_buffer_size():
                # A graceful close would keep the socket open until the peer read the buffered data.
                # The socket no longer counts toward the connection limit, so abort it instead.
                writer.transport.abort()

    def _evict_to_make_room(self, uid: int) -> bool:
        """Make room for `uid` by evicting another guest's connection, and return whether we did.

        The victim is the newest connection of the guest with the most connections. Nothing is
        evicted unless that guest has at least two more connections than `uid`.
        """
        connections_by_uid = Counter(self._guest_connections.values())
        max_count = max(connections_by_uid.values(), default=0)
        for timeout, other_uid in reversed(self._guest_connections.items()):
            if connections_by_uid[uid] + 1 < connections_by_uid[other_uid] == max_count:
                del self._guest_connections[timeout]
                if not timeout.expired():
                    timeout.reschedule(0)
                logger.warning(
                    "guest users have reached their limit of %d connections; closed one that "
                    "belongs to user %s, who has the most connections",
                    MAX_GUEST_CONNECTIONS,
                    _user_name(other_uid),
                    extra={"event": "program.refused", "uid": other_uid},
                )
                return True
        return False

    def _permissions_of(self, peer: PeerUser) -> Permissions:
        if matching_groups := [group for group in self._groups if group.gid in peer.gids]:
            names = ", ".join(group.name for group in matching_groups)
            granted = frozenset().union(*(group.permissions for group in matching_groups))
            allowed = ", ".join(name for name in PERMISSIONS if name in granted)
            hint = f"socket_group gives members of {names} only these permissions: {allowed}"
            return Permissions(granted, peer.uid, hint)
        user = _user_name(peer.uid)
        names = ", ".join(group.name for group in self._groups)
        command = system.ADD_TO_GROUP.format(group="GROUP", user=user)
        return Permissions(
            frozenset(),
            peer.uid,
            f"user {user} is not in any group listed in socket_group ({names}); add the user with "
            f"`{command}` and restart the client in a new login session",
        )

    # --- files ----------------------------------------------------------------------------------

    def grant_directory_access(self, state_dir: Path, node_dir: Path, *, is_shared: bool) -> None:
        """Adjust directory modes so that the groups can reach the node's sockets.

        Args:
            state_dir: the configured state directory.
            node_dir: the directory with this node's sockets: `state_dir` or a subdirectory.
            is_shared: whether several nodes may use `state_dir`. If so, the groups may also list
                that directory, so that clients can find the nodes' subdirectories.

        Raises:
            ConfigError: this process may not change the directory, or the change would expose other
                files.
        """
        if not self._groups:
            return
        for directory in dict.fromkeys((state_dir, node_dir)):
            if stat.S_IMODE(directory.stat().st_mode) & 0o011 == 0:
                _check_files_are_private(directory)
            mode_bits = 0o5 if is_shared and directory == state_dir else 0o1  # r-x or --x
            self._grant_access(directory, mode_bits)
        self._warn_if_unreachable(state_dir)

    @property
    def socket_mode(self) -> int:
        """The file mode for the sockets.

        A file can belong to only one group. With several groups, the mode therefore lets anyone
        connect, and only `admit` enforces access.
        """
        return (0o600, 0o660, 0o666)[min(len(self._groups), 2)]

    def set_socket_group(self, path: Path) -> None:
        """If exactly one group is configured, assign the socket to it. Raises ConfigError."""
        if len(self._groups) == 1 and path.lstat().st_gid != self._groups[0].gid:
            with self._translate_os_errors(path):
                os.chown(path, -1, self._groups[0].gid, follow_symlinks=False)

    def _grant_access(self, directory: Path, mode_bits: int) -> None:
        """Give the groups the access in `mode_bits` (an rwx triple) to `directory`.

        With exactly one group configured, the directory is assigned to that group. With several, or
        if reassigning it would take access away from its current group, every user gets the access.
        """
        with self._translate_os_errors(directory), _directory_fd(directory) as fd:
            dir_stat = os.fstat(fd)
            gid = self._groups[0].gid
            mode = stat.S_IMODE(dir_stat.st_mode)
            if len(self._groups) == 1 and (dir_stat.st_gid == gid or not mode & 0o070):
                if dir_stat.st_gid != gid:
                    os.fchown(fd, -1, gid)
                new_mode = mode | mode_bits << 3
            else:
                new_mode = mode | mode_bits << 3 | mode_bits
            if new_mode != mode:
                os.fchmod(fd, new_mode)

    @contextlib.contextmanager
    def _translate_os_errors(self, path: Path) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            name = self._groups[0].name
            user = _user_name(os.geteuid())
            command = system.ADD_TO_GROUP.format(group=name, user=user)
            raise ConfigError(
                f"socket_group: user {user} cannot assign {path} to group {name} "
                f"({error.strerror}); add the user with `{command}` and restart the node in a new "
                "login session"
            )

    def _warn_if_unreachable(self, directory: Path) -> None:
        for group in self._groups:
            for parent in reversed(directory.resolve().parents):
                parent_stat = parent.stat()
                if not parent_stat.st_mode & (0o010 if parent_stat.st_gid == group.gid else 0o001):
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
        command = system.CREATE_GROUP.format(group=name)
        raise ConfigError(
            f"this host has no group {name!r}; create it with `{command}` or correct the name"
        )


def _user_name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return "(unknown)" if uid == NO_ID else str(uid)
