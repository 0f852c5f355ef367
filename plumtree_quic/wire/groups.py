"""Encodes and decodes the reports of queue groups."""

from typing import Any

from plumtree_quic.errors import PlumtreeError, WireError
from plumtree_quic.ids import MAX_NODE_ID_BYTES, NodeId
from plumtree_quic.messages import groups
from plumtree_quic.messages.groups import ForwardedBundle, Process, Report, Running, SeqRanges
from plumtree_quic.wire import signed, values
from plumtree_quic.wire.values import read_array, read_bytes, read_flag, read_integer


def pack_report(report: Report) -> bytes:
    """Encode a report."""
    sets = (report.received, report.done, report.taken_over)
    running = [(at.key_digest, *at.stream, at.seq, at.is_taken_over) for at in report.running]
    return values.pack(
        (
            *(report.epoch, report.receiver_epoch, report.counter, report.view, report.confirms),
            *(report.is_leaving, running, report.replicas),
            *([(*stream, ranges) for stream, ranges in rows] for rows in sets),
            [(str(each.origin), each.chain, each.raw) for each in report.bundles],
        )
    )


def read_report(data: bytes) -> Report:
    """Decode a report, but not its bundles. Raises WireError."""
    fields = values.unpack_array(data, 12)
    return Report(
        epoch=values.read_epoch(fields[0]),
        receiver_epoch=values.read_epoch(fields[1]),
        counter=read_integer(fields[2], 1, values.MAX_SEQ),
        view=read_integer(fields[3], 1, values.MAX_SEQ),
        confirms=read_integer(fields[4], 0, values.MAX_SEQ),
        is_leaving=read_flag(fields[5]),
        running=tuple(map(_read_running, _rows(fields[6], groups.MAX_CONCURRENCY, 5))),
        replicas=tuple(map(_read_process, _rows(fields[7], 2 * groups.MAX_REPLICAS, 2))),
        received=_read_set(fields[8]),
        done=_read_set(fields[9]),
        taken_over=_read_set(fields[10]),
        bundles=tuple(map(_read_bundle, _rows(fields[11], values.MAX_ITEMS, 3))),
    )


def _rows(value: object, max_rows: int, min_fields: int) -> tuple[tuple[Any, ...], ...]:
    rows = read_array(value, max_rows)
    if any(len(read_array(row, values.MAX_ITEMS)) < min_fields for row in rows):
        raise WireError("too few fields in a group report")
    return rows


def _read_process(row: tuple[Any, ...]) -> Process:
    return values.read_key(row[0]), values.read_epoch(row[1])


def _read_running(row: tuple[Any, ...]) -> Running:
    digest = read_bytes(row[0], groups.KEY_DIGEST_BYTES, groups.KEY_DIGEST_BYTES)
    seq = read_integer(row[3], 1, values.MAX_SEQ)
    return Running(digest, _read_process(row[1:]), seq, read_flag(row[4]))


def _read_set(value: object) -> SeqRanges:
    limit = groups.MAX_REPORT_RANGES
    return tuple(
        (_read_process(row), values.read_ranges(row[2], limit)) for row in _rows(value, limit, 3)
    )


def _read_bundle(row: tuple[Any, ...]) -> ForwardedBundle:
    try:
        origin = NodeId.parse(values.read_text(row[0], MAX_NODE_ID_BYTES))
    except PlumtreeError:
        raise WireError("invalid origin in a group report")
    certificates = read_array(row[1], signed.MAX_CHAIN_CERTIFICATES)
    chain = tuple(read_bytes(each, 1, signed.MAX_CERTIFICATE_BYTES) for each in certificates)
    return ForwardedBundle(origin, chain, read_bytes(row[2], 1, values.MAX_FRAME_BYTES))
