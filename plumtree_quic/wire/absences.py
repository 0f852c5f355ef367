"""Encodes the Absence frame, and the backlogs that it shares with the store."""

from collections.abc import Sequence
from typing import Any

from plumtree_quic.errors import WireError
from plumtree_quic.messages.absences import (
    MAX_ABSENCE_GROUPS,
    MAX_BACKLOG_STREAMS,
    MAX_BACKLOGS,
    MAX_POSITIONS,
    NAME_BYTES,
    Absence,
    Backlog,
    SavedBacklog,
    SavedBacklogs,
    SubscriberName,
    Unread,
)
from plumtree_quic.wire.values import (
    MAX_ITEMS,
    MAX_MILLISECONDS,
    MAX_SEQ,
    pack,
    read_array,
    read_bytes,
    read_epoch,
    read_flag,
    read_integer,
    read_key,
    unpack_array,
)

# Leaves room for the fields of later versions.
_FIELDS_LIMIT = 16


def encode_absence(frame: Absence) -> bytes:
    """Return the body of an Absence, without its type."""
    return pack(
        (
            frame.member,
            frame.epoch,
            frame.age_ms,
            frame.is_exact,
            _unread_fields(frame.positions),
            [_backlog_fields(each) for each in frame.backlogs],
            frame.groups,
            frame.must_copy,
        )
    )


def decode_absence(body: bytes) -> Absence:
    """Decode an Absence, including its type."""
    fields = unpack_array(body[1:], 8)
    backlogs = tuple(map(_read_backlog, read_array(fields[5], MAX_BACKLOGS)))
    if sum(len(each.unread) for each in backlogs) > MAX_BACKLOG_STREAMS:
        raise WireError("backlogs have too many streams")
    return Absence(
        member=read_key(fields[0]),
        epoch=read_epoch(fields[1]),
        age_ms=read_integer(fields[2], 0, MAX_MILLISECONDS),
        is_exact=read_flag(fields[3]),
        positions=_read_unread(fields[4], MAX_POSITIONS),
        backlogs=backlogs,
        groups=tuple(map(_read_digest, read_array(fields[6], MAX_ABSENCE_GROUPS))),
        must_copy=read_flag(fields[7]),
    )


def encode_saved_backlogs(saved: SavedBacklogs) -> bytes:
    """Return the value that a store keeps."""
    rows = [(each.start, each.end, _backlog_fields(each.backlog)) for each in saved.backlogs]
    return pack((saved.bookmark, saved.offset, rows))


def decode_saved_backlogs(data: bytes) -> SavedBacklogs:
    """Decode a store's value. Raises WireError if it is corrupt."""
    fields = unpack_array(data, 3)
    rows = (_read_row(each, 3) for each in read_array(fields[2], MAX_ITEMS))
    return SavedBacklogs(
        bookmark=_read_count(fields[0]),
        offset=_read_count(fields[1]),
        backlogs=tuple(
            SavedBacklog(_read_backlog(row[2]), _read_count(row[0]), _read_count(row[1]))
            for row in rows
        ),
    )


def _unread_fields(entries: Sequence[Unread]) -> list[tuple[object, ...]]:
    return [(*each.stream, each.first, each.last) for each in entries]


def _backlog_fields(backlog: Backlog) -> tuple[object, ...]:
    return (*backlog.name, backlog.is_shared, backlog.message_count, _unread_fields(backlog.unread))


def _read_backlog(value: object) -> Backlog:
    row = _read_row(value, 5)
    return Backlog(
        name=SubscriberName(_read_digest(row[0]), _read_digest(row[1])),
        is_shared=read_flag(row[2]),
        message_count=read_integer(row[3], 0, 1 << 32),
        unread=_read_unread(row[4], MAX_ITEMS),
    )


def _read_unread(value: object, max_items: int) -> tuple[Unread, ...]:
    entries = []
    for row in (_read_row(each, 4) for each in read_array(value, max_items)):
        first = read_integer(row[2], 1, MAX_SEQ)
        last = read_integer(row[3], first - 1, MAX_SEQ)
        entries.append(Unread((read_key(row[0]), read_epoch(row[1])), first, last))
    return tuple(entries)


def _read_row(value: object, min_fields: int) -> tuple[Any, ...]:
    row = read_array(value, _FIELDS_LIMIT)
    if len(row) < min_fields:
        raise WireError("absence entry has too few fields")
    return row


def _read_digest(value: object) -> bytes:
    return read_bytes(value, NAME_BYTES, NAME_BYTES)


def _read_count(value: object) -> int:
    return read_integer(value, 0, MAX_SEQ)
