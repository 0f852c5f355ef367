"""Keeps what a node must remember between two starts: its start epoch, and where members live.

`epoch` holds the time of the last start, in milliseconds since 1970. With it a restart counts as
later than the start before, even if the clock was set back.

`peers` holds the addresses of other members, for a start at which no seed answers: a line with the
format's name and the SHA-256 of the rest, then one JSON object. The file grants nothing. The node
dials its addresses like seeds, and whoever answers must show a certificate. So a damaged or forged
file costs a log line and a few dials, and reading it never raises an exception.
"""

import asyncio
import contextlib
import fcntl
import hashlib
import json
import logging
import os
import stat
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from plumtree_quic import system
from plumtree_quic.api.members import Member
from plumtree_quic.concurrency.threads import in_thread
from plumtree_quic.config.addresses import parse_address
from plumtree_quic.errors import ConfigError
from plumtree_quic.ids import NodeId
from plumtree_quic.messages import MemberState
from plumtree_quic.node.state_dir_permissions import warn_if_writable
from plumtree_quic.proto.membership.members import EPOCH_AHEAD_MS

logger = logging.getLogger("plumtree_quic")

PEERS_MAX = 1_000
"""The file keeps at most this many members."""
ADDRESSES_MAX = 8
ADDRESS_BYTES_MAX = 262
# PEERS_MAX members need at most this much, and the node reads no more.
FILE_BYTES_MAX = 4 << 20
# The node writes the known peers at most this often. A guess.
PEERS_EVERY_S = 30.0
_EPOCH_FILE = "epoch"
_FORMAT = b"plumtree-quic peers 1"
# Milliseconds since 1970 need 13 digits. 15 digits last for 30,000 years and fit the wire format.
_EPOCH_DIGITS_MAX = 15
EPOCH_BYTES_MAX = 4 << 10


class KnownPeer(NamedTuple):
    """A member, and the addresses ("host:port") at which it could be dialled."""

    node_id: NodeId
    addresses: tuple[str, ...]


class StateDir:
    """The state directory of one node.

    Args:
        path: the directory; `begin_epoch` makes it when it is missing.
        trust_domain, cluster: the node's own. Known peers of another cluster are ignored.

    Attributes:
        path: as given.
        lock: the file that `take` locks.
    """

    def __init__(self, path: Path, trust_domain: str, cluster: str) -> None:
        self.path = path
        self.lock = path / "lock"
        self._epoch = path / _EPOCH_FILE
        self._peers = path / "peers"
        self._trust_domain = trust_domain
        self._cluster = cluster
        # The peers that are in the file, as far as this process knows.
        self._kept: list[KnownPeer] = []

    # --- several processes ----------------------------------------------------------------------

    def take(self, listens: int, port: int) -> "tuple[StateDir, int | None]":
        """Return the directory of one of several processes that share this one, and its lock.

        The process on the port that the settings name (`listens`) has this directory itself. One
        on another port has a directory in it that is named like the port, so it finds its own files
        after a restart. If the settings leave the port to the system, the process takes the first
        directory that no other one has locked: this one, worker-2, worker-3 and so on. No port has
        such a name.

        Raises:
            ConfigError: the directory cannot be used.
        """
        # Not by way of the directories in it, whose parents would be open to everybody.
        self._make()
        if listens:
            own = self._inner("" if port == listens else str(port))
            return own, own._try_lock()
        number = 1
        while True:
            own = self._inner("" if number == 1 else f"worker-{number}")
            lock = own._try_lock()
            if lock is not None:
                return own, lock
            number += 1

    def _inner(self, name: str) -> "StateDir":
        return StateDir(self.path / name, self._trust_domain, self._cluster)

    def _make(self) -> None:
        try:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise self._cannot_be_used(error)

    def _try_lock(self) -> int | None:
        """Make the directory and lock it. Return None if another process has locked it."""
        self._make()
        flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
        try:
            lock = os.open(self.lock, flags, 0o600)
        except OSError as error:
            raise self._cannot_be_used(error)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(lock)
            return None
        except OSError as error:
            os.close(lock)
            raise self._cannot_be_used(error)
        return lock

    def _cannot_be_used(self, error: OSError) -> ConfigError:
        return ConfigError(
            f"state_dir {str(self.path)!r} cannot be used: {error.strerror}; "
            "give a directory that this process may write"
        )

    # --- the start epoch ------------------------------------------------------------------------

    def begin_epoch(self, epoch: int) -> int:
        """Return `epoch`, or the last start's epoch plus 1 if that is higher, and write it.

        An epoch that no clock near `epoch` can have given is forgotten: others refuse it. If it is
        this machine's clock that is wrong now, the node learns its last epoch from them.

        Raises:
            ConfigError: the directory cannot be used, or the file is damaged.
        """
        self._make()
        warn_if_writable(self.path)
        last = read_epoch(self.path)
        if last is not None and last <= epoch + EPOCH_AHEAD_MS:
            epoch = max(epoch, last + 1)
        try:
            _replace(self._epoch, str(epoch).encode())
        except OSError as error:
            raise self._cannot_be_used(error)
        return epoch

    def raise_epoch(self, epoch: int) -> None:
        """Write a higher epoch while the node runs; log it when that fails."""
        try:
            _replace(self._epoch, str(epoch).encode())
        except OSError as error:
            logger.warning(
                "the start epoch could not be kept in state_dir: %s",
                error,
                extra={"event": "node.epoch_not_kept"},
            )

    # --- the known peers ------------------------------------------------------------------------

    async def keep_peers(
        self, members: Callable[[], Sequence[Member]], me: NodeId, ended: asyncio.Event
    ) -> None:
        """Write the known peers when they have changed, every PEERS_EVERY_S and once at the end."""
        while not ended.is_set():
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(ended.wait(), PEERS_EVERY_S)
            peers = _known_peers(members(), me)
            # A node that is alone keeps the peers that it knew before.
            if not peers or peers == self._kept:
                continue
            try:
                # In a thread, because a slow disk must not block the event loop.
                await in_thread(partial(self.write_peers, peers), "peers-write")
                self._kept = peers
            except OSError as error:
                logger.warning(
                    "the known peers could not be kept in state_dir: %s",
                    error,
                    extra={"event": "node.peers_not_kept"},
                )

    def read_peers(self) -> list[KnownPeer]:
        """Return the known peers. Log a line and return none when the file cannot be used."""
        try:
            self._kept = self._parse(_read(self._peers, FILE_BYTES_MAX))
            return self._kept
        except FileNotFoundError:
            return []
        except OSError as error:
            why = f"it cannot be read: {error.strerror or error}"
        except _Unusable as error:
            why = str(error)
        except (ValueError, RecursionError):
            why = "it is damaged: not the JSON that we write"
        logger.warning(
            "%s is ignored: %s", self._peers, why, extra={"event": "peers.ignored", "reason": why}
        )
        return []

    def write_peers(self, peers: Iterable[KnownPeer]) -> None:
        """Replace the file of known peers by the first PEERS_MAX of these. Raises OSError."""
        kept: list[tuple[str, tuple[str, ...]]] = []
        for peer in peers:
            addresses = _good_addresses(peer.addresses)
            if addresses and len(kept) < PEERS_MAX:
                kept.append((str(peer.node_id), addresses))
        value = {"trust_domain": self._trust_domain, "cluster": self._cluster, "peers": kept}
        body = json.dumps(value, indent=0).encode("ascii")
        checksum = hashlib.sha256(body).hexdigest().encode()
        _replace(self._peers, _FORMAT + b" " + checksum + b"\n" + body)

    def _parse(self, content: bytes) -> list[KnownPeer]:
        head, _, body = content.partition(b"\n")
        if not head.startswith(_FORMAT + b" "):
            raise _Unusable("it is not a file of known peers in a format that we know")
        if head[len(_FORMAT) + 1 :] != hashlib.sha256(body).hexdigest().encode():
            raise _Unusable("it is damaged: its checksum does not fit")
        value = json.loads(body)
        if not isinstance(value, dict) or not isinstance(value.get("peers"), list):
            raise _Unusable("it is damaged: fields are missing")
        if (value.get("trust_domain"), value.get("cluster")) != (self._trust_domain, self._cluster):
            raise _Unusable("it is of another cluster")
        peers = [self._parse_peer(each) for each in value["peers"][:PEERS_MAX]]
        return [peer for peer in peers if peer is not None]

    def _parse_peer(self, value: object) -> KnownPeer | None:
        """Return one entry, or None when no member of this cluster can have written it."""
        match value:
            case [str(text), [*addresses]]:
                pass
            case _:
                return None
        try:
            node_id = NodeId.parse(text)
        except ConfigError:
            return None
        good = _good_addresses(addresses)
        if node_id.trust_domain != self._trust_domain or not good:
            return None
        return KnownPeer(node_id, good)


class _Unusable(Exception):
    """The file of known peers cannot be used; the message says why."""


def read_epoch(directory: Path) -> int | None:
    """Return the epoch of the last start, or None if there was none. Raises ConfigError."""
    path, fix = directory / _EPOCH_FILE, "remove it when this machine's clock is right"
    try:
        text = _read(path, EPOCH_BYTES_MAX).strip()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror or error}; {fix}")
    if not text.isdigit() or len(text) > _EPOCH_DIGITS_MAX:
        raise ConfigError(
            f"{path} is damaged: it must hold the time of the last start, in milliseconds; {fix}"
        )
    return int(text)


def _read(path: Path, bytes_max: int) -> bytes:
    """Return the content of a regular file of at most `bytes_max` bytes. Raises OSError."""
    # O_NONBLOCK, because opening a FIFO would wait for a writer without it.
    more = os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY
    with open(path, "rb", opener=lambda name, flags: os.open(name, flags | more)) as file:
        if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
            raise OSError("not a regular file")
        content = file.read(bytes_max + 1)
    if len(content) > bytes_max:
        raise OSError(f"larger than the limit of {bytes_max:,} bytes")
    return content


def _replace(path: Path, content: bytes) -> None:
    """Write `content` to `path`, mode 0600. After an error or a crash the old file is still whole.

    Raises:
        OSError: the file could not be written.
    """
    partial_path = path.with_name(path.name + ".new")
    # Left by a crash, or put there by somebody so that we write through it.
    partial_path.unlink(missing_ok=True)
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
    with open(os.open(partial_path, flags, 0o600), "wb") as file:
        file.write(content)
        file.flush()
        system.sync(file.fileno())
    partial_path.replace(path)
    # The new name is on the disk only when the directory is flushed, too.
    directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        system.sync(directory)
    finally:
        os.close(directory)


def _known_peers(members: Sequence[Member], me: NodeId) -> list[KnownPeer]:
    """Return the other members that have an address: first the living, then the dead, which may
    come back.
    """
    return [
        KnownPeer(each.node_id, each.addresses)
        for wanted in ((MemberState.ALIVE, MemberState.SUSPECT), (MemberState.DEAD,))
        for each in members
        if each.state in wanted and each.node_id != me and each.addresses
    ][:PEERS_MAX]


def _good_addresses(addresses: Sequence[object]) -> tuple[str, ...]:
    # Members may advertise any text, and the file may hold anything.
    return tuple(
        each for each in addresses[:ADDRESSES_MAX] if isinstance(each, str) and _is_address(each)
    )


def _is_address(value: str) -> bool:
    if len(value) > ADDRESS_BYTES_MAX or not (value.isascii() and value.isprintable()):
        return False
    try:
        host, port = parse_address(value)
    except ConfigError:
        return False
    return bool(host) and " " not in host and port > 0
