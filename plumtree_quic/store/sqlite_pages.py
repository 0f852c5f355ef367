"""Finds and zeroes the unused bytes of an SQLite database and of its write-ahead log.

SQL cannot reach these bytes, except through VACUUM, which needs room for a copy of the database.
No byte that SQLite reads ever changes here, so the files stay valid if a write fails or is torn.
The formats are specified in https://sqlite.org/fileformat2.html.
"""

import os
import sqlite3
import struct
from collections.abc import Iterator

_TABLE_LEAF = 13
# The header size for each type of b-tree page. The type is the page's first byte.
_BTREE_HEADER_BYTES = {2: 12, 5: 12, 10: 8, _TABLE_LEAF: 8}
# Other pages begin with a page number. Below this, its first byte is not a b-tree type.
_MAX_PAGES = 2 << 24
_BTREE_HEADER = struct.Struct(">xHHH")  # first freeblock, cell count, start of the cells
_FREEBLOCK = struct.Struct(">HH")  # next freeblock, size
_TRUNK = struct.Struct(">II")  # next trunk page of the freelist, leaf count
_LOG_HEADER_BYTES = 32
_FRAME_HEADER = struct.Struct(">II8s8x")  # page number, nonzero in a commit's last frame, salt
# The first read covers a typical commit, and the following ones are larger.
_FIRST_READ_FRAMES = 16
_READ_FRAMES = 256


def _unused_spans(page: bytes) -> list[tuple[int, int]]:
    """Return the unused (start, end) offsets of a b-tree page. Other pages have none."""
    header_bytes = _BTREE_HEADER_BYTES.get(page[0])
    if header_bytes is None:
        return []
    freeblock, cell_count, cells_start = _BTREE_HEADER.unpack_from(page)
    end = cells_start or len(page)
    spans = [(header_bytes + 2 * cell_count, end)]
    while end <= freeblock <= len(page) - _FREEBLOCK.size:
        start = freeblock + _FREEBLOCK.size
        next_freeblock, size = _FREEBLOCK.unpack_from(page, freeblock)
        end = max(start, freeblock + size)
        spans.append((start, end))
        freeblock = next_freeblock
    return spans


def _has_data(page: bytes, start: int, end: int) -> bool:
    # The bounds of a damaged page can be invalid.
    return start < end <= len(page) and not page.startswith(bytes(end - start), start)


def _read_varint(page: bytes, offset: int) -> tuple[int, int]:
    """Return a variable-length integer, and the offset after it."""
    value = 0
    for end in range(offset + 1, offset + 9):
        value = value << 7 | page[end - 1] & 0x7F
        if page[end - 1] < 0x80:
            return value, end
    return value << 8 | page[offset + 8], offset + 9


class DatabaseFile:
    """A database file. To erase, hold the write lock while the file has every page's last version.

    The methods raise OSError, or another exception if the file is damaged or unsupported.
    """

    def __init__(self, descriptor: int, page_bytes: int) -> None:
        self._descriptor = descriptor
        self._page_bytes = page_bytes

    def erase_pages(self, numbers: list[int]) -> None:
        """Zero the unused bytes of these b-tree pages."""
        self._read_header()
        for number in numbers:
            page = self._read(number)
            self._zero(number, page, _unused_spans(page))

    def erase_all(self) -> None:
        """Zero the unused bytes of every page."""
        page_count, trunk = self._read_header()
        is_free = bytearray(page_count + 1)
        for _ in range(page_count):  # a damaged freelist could have a cycle
            if not trunk:
                break
            page = self._read(trunk)
            next_trunk, leaf_count = _TRUNK.unpack_from(page)
            for leaf in struct.unpack_from(f">{leaf_count}I", page, _TRUNK.size):
                is_free[leaf] = True
            self._zero(trunk, page, [(_TRUNK.size + 4 * leaf_count, self._page_bytes)])
            trunk = next_trunk
        for number in range(2, page_count + 1):  # the first page holds only the schema
            page = self._read(number)
            if is_free[number]:
                self._zero(number, page, [(0, self._page_bytes)])
                continue
            self._zero(number, page, _unused_spans(page))
            if page[0] == _TABLE_LEAF:
                self._erase_overflow_tails(page)

    def _erase_overflow_tails(self, leaf: bytes) -> None:
        """Zero what follows each large row of a leaf, in the row's last overflow page."""
        capacity = self._page_bytes - 4
        max_local_bytes = self._page_bytes - 35
        min_local_bytes = (self._page_bytes - 12) * 32 // 255 - 23
        _, cell_count, _ = _BTREE_HEADER.unpack_from(leaf)
        for cell in struct.unpack_from(f">{cell_count}H", leaf, _BTREE_HEADER_BYTES[_TABLE_LEAF]):
            row_bytes, offset = _read_varint(leaf, cell)
            full_pages, rest = divmod(row_bytes - min_local_bytes, capacity)
            # SQLite keeps the rest in the leaf if it fits, and then fills every overflow page.
            if row_bytes <= max_local_bytes or min_local_bytes + rest <= max_local_bytes:
                continue
            _, offset = _read_varint(leaf, offset)  # the row ID
            (number,) = struct.unpack_from(">I", leaf, offset + min_local_bytes)
            for _ in range(full_pages):
                number = int.from_bytes(self._read(number)[:4])
            self._zero(number, self._read(number), [(4 + rest, self._page_bytes)])

    def _read_header(self) -> tuple[int, int]:
        """Return the page count and the freelist's first page."""
        header = self._read(1)
        page_count, trunk = struct.unpack_from(">II", header, 28)
        has_reserved_bytes = header[20] != 0
        has_auto_vacuum = any(header[52:56])
        if has_reserved_bytes or has_auto_vacuum or page_count >= _MAX_PAGES:
            raise sqlite3.DatabaseError("the file is too large, or has an unsupported page layout")
        return page_count, trunk

    def _read(self, number: int) -> bytes:
        page = os.pread(self._descriptor, self._page_bytes, (number - 1) * self._page_bytes)
        if len(page) < self._page_bytes:
            raise sqlite3.DatabaseError(f"page {number} is missing")
        return page

    def _zero(self, number: int, page: bytes, spans: list[tuple[int, int]]) -> None:
        offset = (number - 1) * self._page_bytes
        for start, end in spans:
            if _has_data(page, start, end):
                _write_zeros(self._descriptor, offset + start, offset + end)


class LogFile:
    """A write-ahead log. The methods raise OSError.

    Attributes:
        stale_pages: the b-tree pages whose last logged version has data in its unused bytes.
    """

    def __init__(self, descriptor: int, page_bytes: int) -> None:
        self.stale_pages: set[int] = set()
        self._descriptor = descriptor
        self._frame_bytes = _FRAME_HEADER.size + page_bytes
        self._salt = b""  # changes whenever SQLite restarts the log
        self._end = _LOG_HEADER_BYTES  # of the commits that have been read

    def read_commits(self) -> None:
        """Update `stale_pages` from the new commits. Call this before the log restarts."""
        salt = os.pread(self._descriptor, _LOG_HEADER_BYTES, 0)[16:24]
        if salt != self._salt:
            self._salt = salt
            self._end = _LOG_HEADER_BYTES
        is_stale: dict[int, bool] = {}
        for number, is_commit, page, end in self._read_frames(self._end):
            is_stale[number] = any(_has_data(page, *span) for span in _unused_spans(page))
            if is_commit:
                self.stale_pages.difference_update(is_stale)
                self.stale_pages.update(filter(is_stale.get, is_stale))
                is_stale.clear()
                self._end = end

    def holds_only_first_page(self) -> bool:
        """Return whether the log has no other page. Call this after `read_commits`."""
        return {number for number, *_ in self._read_frames(_LOG_HEADER_BYTES)} == {1}

    def erase_tail(self, min_bytes: int) -> None:
        """Erase what follows the last commit. Hold the write lock, and call `read_commits` first.

        The first `min_bytes` are overwritten instead of truncated, so the log keeps that space.
        """
        size = max(min_bytes, self._end)
        if os.fstat(self._descriptor).st_size > size:
            os.ftruncate(self._descriptor, size)
        tail = os.pread(self._descriptor, size - self._end, self._end)
        _write_zeros(self._descriptor, self._end, self._end + len(tail.rstrip(b"\0")))

    def _read_frames(self, offset: int) -> Iterator[tuple[int, bool, bytes, int]]:
        """Yield each frame's page number, whether it ends a commit, its page and its end."""
        frame_bytes = self._frame_bytes
        count = _FIRST_READ_FRAMES
        while len(data := os.pread(self._descriptor, count * frame_bytes, offset)) >= frame_bytes:
            for start in range(0, len(data) - frame_bytes + 1, frame_bytes):
                number, commit, salt = _FRAME_HEADER.unpack_from(data, start)
                if salt != self._salt or not number:
                    return
                offset += frame_bytes
                page = data[start + _FRAME_HEADER.size : start + frame_bytes]
                yield number, bool(commit), page, offset
            count = min(2 * count, _READ_FRAMES)


def _write_zeros(descriptor: int, start: int, end: int) -> None:
    while start < end:
        start += os.pwrite(descriptor, bytes(end - start), start)
