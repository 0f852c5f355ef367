"""The frames between a node and the programs on its host; docs/clients.md describes them.

A frame is the number of its bytes (4 bytes, big-endian), one line of JSON, and any bytes after it.

Divides the messages of `broadcast_many` among calls.
"""

import contextlib
import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from plumtree_quic import errors
from plumtree_quic.errors import ConfigError, PlumtreeError

if TYPE_CHECKING:
    # The blocking client must not load it: it imports ssl, which gevent wants to patch first.
    import asyncio
from collections.abc import Iterator, Sequence

from plumtree_quic.errors import LinkError, ReplyLost
from plumtree_quic.system import SOCKET_PATH_BYTES_MAX

VERSION = 1
SOCKET_NAME = "node.sock"
LINE_BYTES_MAX = 65_536
"""Bytes of a line that a node reads: enough for the ids of a thousand members."""
READ_BYTES = 256 << 10
"""So much is read at once."""
RECV_BYTES = 64 << 10
"""The size of one `recv`. A larger buffer comes from mmap, which costs more than a small call."""
WAITING_BYTES_MAX = 64 << 10
"""A frame waits while more bytes than this wait in the writer."""
LARGE_BYTES = 1 << 20
"""Longer frames count against a budget that the programs of a node share."""
_SIZE_BYTES = 4

# `json.dumps` makes an encoder for each call, and `json.loads` guesses the encoding.
_to_json = json.JSONEncoder(separators=(",", ":")).encode
_from_json = json.JSONDecoder().decode

Frame = tuple[dict[str, Any], bytes]
"""The JSON object of a frame, and the bytes after it."""


def socket_of(state_dir: str | os.PathLike[str]) -> Path:
    """Return the path of the socket in `state_dir`. Raises ConfigError if it is too long."""
    path = Path(state_dir) / SOCKET_NAME
    if not _fits(path):
        raise ConfigError(
            f"{str(path)!r} is longer than {SOCKET_PATH_BYTES_MAX} bytes, the limit for a Unix "
            "socket; choose a shorter state directory"
        )
    return path


def sockets_in(state_dir: str | os.PathLike[str]) -> list[Path]:
    """Return the sockets of all nodes that share `state_dir`. Some of the nodes may have ended."""
    shared: list[Path] = []
    with contextlib.suppress(OSError):  # the directory may vanish meanwhile
        shared += [each for each in Path(state_dir).glob(f"*/{SOCKET_NAME}") if _fits(each)]
    own = socket_of(state_dir)
    return [own, *shared] if os.path.exists(own) or not shared else shared


def _fits(path: Path) -> bool:
    return len(os.fsencode(path)) <= SOCKET_PATH_BYTES_MAX


def pack(fields: Mapping[str, Any], rest: bytes = b"") -> bytes:
    """Return a frame."""
    line = _to_json(fields).encode()
    return b"%b%b\n%b" % ((len(line) + 1 + len(rest)).to_bytes(4, "big"), line, rest)


class FrameParser:
    """Splits a stream of bytes into frames.

    Args:
        rest_bytes_max, line_bytes_max: how long the two parts of a frame may be.

    Attributes:
        last_size: the size of the latest frame.
    """

    last_size = 0

    def __init__(self, rest_bytes_max: int, line_bytes_max: int = LINE_BYTES_MAX) -> None:
        self.rest_bytes_max = rest_bytes_max
        self._line_bytes_max = line_bytes_max
        self._buffer = bytearray()
        # Where the next frame begins.
        self._at = 0

    def feed(self, data: bytes) -> None:
        """Add received bytes."""
        del self._buffer[: self._at]
        self._at = 0
        self._buffer += data

    def _size_here(self) -> int:
        size = int.from_bytes(self._buffer[self._at : self._at + _SIZE_BYTES], "big")
        if size > self._line_bytes_max + self.rest_bytes_max:
            raise ValueError(f"a frame of {size} bytes is too long")
        return size

    def next_here(self) -> Frame | None:
        """Return the next frame if all of it is here. Raises ValueError for a malformed one."""
        buffer, at = self._buffer, self._at + _SIZE_BYTES
        if len(buffer) < at:
            return None
        size = self._size_here()
        if len(buffer) < at + size:
            return None
        end = buffer.find(b"\n", at, at + min(size, self._line_bytes_max))
        if end < 0:
            raise ValueError("a frame begins with one line of JSON")
        if at + size - end - 1 > self.rest_bytes_max:
            raise ValueError("the bytes after the line of a frame are too many")
        self._at, self.last_size = at + size, size
        try:
            fields = _from_json(buffer[at:end].decode())
        except RecursionError:
            raise ValueError("the JSON of a frame is nested too deeply")
        if not isinstance(fields, dict):
            raise ValueError("the JSON of a frame is an object")
        rest = bytes(memoryview(buffer)[end + 1 : self._at])
        if self._at == len(buffer):
            # A large frame would stay in memory until the next one comes.
            buffer.clear()
            self._at = 0
        return fields, rest


class FrameReader(FrameParser):
    """Reads frames from a stream, and takes from the system all that is there at once."""

    def __init__(
        self,
        reader: "asyncio.StreamReader",
        rest_bytes_max: int,
        line_bytes_max: int = LINE_BYTES_MAX,
    ) -> None:
        super().__init__(rest_bytes_max, line_bytes_max)
        self._reader = reader

    async def next(self) -> Frame:
        """Return the next frame.

        Raises:
            EOFError: the other side has closed the connection.
            ValueError: this is no frame, or its line or the rest are too long.
        """
        while (frame := self.next_here()) is None:
            await self._read()
        return frame

    async def next_size(self) -> int:
        """Return the size of the next frame. Raises as `next`, but does not wait for the frame."""
        while len(self._buffer) < self._at + _SIZE_BYTES:
            await self._read()
        return self._size_here()

    async def _read(self) -> None:
        read = await self._reader.read(READ_BYTES)
        if not read:
            raise EOFError("the other side has closed the connection")
        self.feed(read)


class FrameWriter:
    """Writes frames, and gives the system those of one turn of the event loop at once."""

    def __init__(self, writer: "asyncio.StreamWriter") -> None:
        import asyncio

        self._writer = writer
        self._transport = writer.transport
        self._loop = asyncio.get_running_loop()
        self._frames: list[bytes] = []
        self._bytes = 0

    @property
    def is_closed(self) -> bool:
        """Whether the connection has ended."""
        return self._transport.is_closing()

    @property
    def has_room(self) -> bool:
        """Whether the other side has read most of it. Raises ConnectionError if it has gone."""
        if self._transport.is_closing():
            raise ConnectionResetError
        return self._bytes + self._transport.get_write_buffer_size() <= WAITING_BYTES_MAX

    async def room(self) -> None:
        """Wait until there is room. Raises as `has_room`."""
        while not self.has_room:
            self.flush()
            await self._writer.drain()

    async def send(self, frame: bytes) -> None:
        """Write a frame as soon as there is room. Raises as `has_room`."""
        if not self.has_room:
            await self.room()
        self.write(frame)

    def write(self, frame: bytes) -> None:
        """Write a frame now."""
        if not self._frames:
            self._loop.call_soon(self.flush)
        self._frames.append(frame)
        self._bytes += len(frame)

    def flush(self) -> None:
        """Give the system the frames now, instead of at the next turn of the event loop."""
        frames, self._frames, self._bytes = self._frames, [], 0
        if frames and not self._transport.is_closing():
            self._writer.write(frames[0] if len(frames) == 1 else b"".join(frames))

    def close(self) -> None:
        """Write what is left, and close the connection."""
        self.flush()
        self._writer.close()

    def abort(self) -> None:
        """Close the connection at once."""
        self._transport.abort()


def pack_error(error: Exception) -> list[Any]:
    """Return an error as the name of its class, and the arguments for another one like it."""
    if hasattr(errors, type(error).__name__):
        return [type(error).__name__, *error.__reduce__()[1]]
    names = [kind.__name__ for kind in type(error).__mro__ if hasattr(errors, kind.__name__)]
    return [names[0] if names else "ConfigError", str(error) or type(error).__name__]


def read_error(packed: list[Any]) -> PlumtreeError:
    """Return the error that `pack_error` has packed."""
    name, *arguments = packed
    kind = getattr(errors, str(name), None)
    if isinstance(kind, type) and issubclass(kind, PlumtreeError):
        try:
            # JSON has no tuples.
            return kind(*(tuple(each) if isinstance(each, list) else each for each in arguments))
        except TypeError:  # a later version gives it other arguments
            pass
    return PlumtreeError(" ".join(map(str, arguments)))


CALL_BYTES = 64 << 10
"""The payloads of one call. The node sends so much in one bundle: more would only cost memory."""
_COUNT = 1_024


def parts_of(payloads: Sequence[bytes]) -> Iterator[Sequence[bytes]]:
    """Return the payloads of one call after the other."""
    first = size = 0
    for at, payload in enumerate(payloads):
        size += len(payload)
        if at > first and (size > CALL_BYTES or at - first == _COUNT):
            yield payloads[first:at]
            first, size = at, len(payload)
    yield payloads[first:]


def after_some(error: PlumtreeError, sent: int, count: int) -> PlumtreeError:
    """Return the error of a later call, which says that others were sent before."""
    text = f"{sent} of {count} messages were sent before this: {error}"
    # A LinkError would say that nothing was sent.
    return ReplyLost(text) if isinstance(error, LinkError) else type(error)(text)
