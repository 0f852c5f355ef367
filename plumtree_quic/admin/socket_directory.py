"""Creates a node's Unix sockets, and restores them if they are deleted, as by a cleanup job."""

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path

from plumtree_quic.admin.permissions import AccessControl
from plumtree_quic.admin.socket_file import SocketFile
from plumtree_quic.errors import ConfigError
from plumtree_quic.node import Node
from plumtree_quic.node.node import runtime_of
from plumtree_quic.observe.callback_health import HealthIssue
from plumtree_quic.runtime.state_dir_permissions import warn_if_writable
from plumtree_quic.runtime.supervisor import SupervisedTask

logger = logging.getLogger("plumtree_quic")

# How often to check that the socket files still exist. Clients retry for longer than this.
_CHECK_INTERVAL_S = 1.0

Listen = Callable[[socket.socket], Awaitable[None]]
"""Starts accepting connections on a socket, in place of any previous one."""


class StateDirInUse(ConfigError):
    """Another process is using this state directory, possibly a previous node still stopping."""


class SocketDirectory:
    """The directory that holds a node's sockets.

    Args:
        state_dir: the configured state directory.
        path: `state_dir`, or the node's subdirectory if several nodes share it.
        listeners: what serves each socket, by file name.
    """

    def __init__(
        self,
        node: Node,
        access: AccessControl,
        *,
        state_dir: Path,
        path: Path,
        listeners: Mapping[str, Listen],
    ) -> None:
        self._node = node
        self._access = access
        self._state_dir = state_dir
        self._path = path
        self._files = {SocketFile(path / name): listen for name, listen in listeners.items()}
        self._watcher: SupervisedTask | None = None
        self._restoring = asyncio.Lock()

    async def open(self) -> None:
        """Create the sockets. Raises ConfigError, such as StateDirInUse."""
        await self._create_missing()
        self._watcher = SupervisedTask("socket files", self._watch)

    async def close(self) -> None:
        """Remove the socket files. Call this before closing the sockets."""
        if self._watcher is not None:
            async with self._restoring:  # a half-started server could not be closed
                self._watcher.cancel()
            runtime_of(self._node).admin.socket_issues = ()
        for file in self._files:
            file.remove()

    def addresses(self) -> list[str]:
        """Return what `getsockname` reports for the sockets and their connections."""
        return [address for file in self._files for address in file.addresses]

    async def _create_missing(self) -> bool:
        """Create the files that are missing, and return whether any were. Raises ConfigError."""
        slot = runtime_of(self._node).state.slot
        missing = [file for file in self._files if not file.is_ours()]
        if not missing and not slot.has_lost_lock():
            return False
        # Both, because `mkdir` gives parents the default mode.
        for directory in (self._state_dir, self._path):
            try:
                directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            except OSError as error:
                raise ConfigError(f"cannot create state_dir {directory}: {error.strerror}")
        if not slot.restore_lock() or not all(file.remove_stale() for file in missing):
            raise StateDirInUse(
                f"another node is using the state directory {self._path}; give each node its own "
                "state directory"
            )
        is_shared = self._node.id.instance != ""
        self._access.grant_directory_access(self._state_dir, self._path, is_shared=is_shared)
        for file in missing:
            listen = self._files[file]
            await listen(file.bind(self._access))
        return True

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(_CHECK_INTERVAL_S)
            state = runtime_of(self._node).state  # a restart replaces it
            if state.is_live() and not state.is_stopping:
                async with self._restoring:
                    await self._restore()

    async def _restore(self) -> None:
        admin = runtime_of(self._node).admin
        extra = {"event": "admin.unavailable"}
        try:
            was_restored = await self._create_missing()
        except (ConfigError, OSError) as error:
            issue = HealthIssue("the node", problem=f"cannot restore its sockets: {error}")
            if issue not in admin.socket_issues:
                message = "local clients and commands cannot reach this node: %s. Retrying."
                logger.error(message, error, extra=extra)
            admin.socket_issues = (issue,)
            return
        admin.socket_issues = ()
        if was_restored:
            message = "restored deleted sockets or locks in %s; exclude it from cleanup jobs"
            logger.warning(message, self._path, extra=extra)
            warn_if_writable(self._path)
