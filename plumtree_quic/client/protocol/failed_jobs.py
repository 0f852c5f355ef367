"""How the failed jobs of a declared group are encoded on both Unix sockets (docs/wire.md).

A list of jobs is sent in pages, so that no step blocks a node's event loop for long.
"""

import json
from collections import defaultdict
from collections.abc import Iterable
from typing import Any

from plumtree_quic.api.failed import FailedMessage
from plumtree_quic.errors import ConfigError, quote
from plumtree_quic.ids import MessageId, NodeId

PAGE_SIZE = 1_000

Page = list[list[Any]]
"""The origin, epoch, sequence number and topic of each job, and optionally its publication time."""


def pack_page(jobs: Iterable[FailedMessage], *, has_times: bool) -> Page:
    """Convert jobs to values that JSON can represent. Older clients reject rows with a time."""
    rows = [[job.id.origin, job.id.epoch, job.id.seq, job.topic, job.published_at] for job in jobs]
    return rows if has_times else [row[:-1] for row in rows]


def unpack_page(page: Page) -> list[FailedMessage]:
    """Reverse `pack_page`."""
    return [
        FailedMessage(MessageId(NodeId(origin), epoch, seq), topic, rest[0] if rest else None)
        for origin, epoch, seq, topic, *rest in page
    ]


def pack_ids(ids: object) -> bytes:
    """Encode message IDs or their strings, grouped by publisher. Raises ConfigError."""
    if isinstance(ids, str | bytes) or not isinstance(ids, Iterable):
        raise ConfigError(f"ids must be a list of message IDs, or None for all, got {quote(ids)}")
    seqs_by_stream = defaultdict(list)
    for each in ids:
        text = str(each) if isinstance(each, MessageId | str) else ""
        stream, _, seq = text.rpartition("/")
        if not stream or not (seq.isascii() and seq.isdigit() and len(seq) <= 20):
            raise ConfigError(f"{quote(each)} is not a message ID, such as web/1767225600000/42")
        seqs_by_stream[stream].append(int(seq))
    return json.dumps(seqs_by_stream, separators=(",", ":")).encode()


def unpack_ids(data: bytes) -> list[str]:
    """Reverse `pack_ids`. Raises ConfigError."""
    try:
        return [f"{stream}/{seq:d}" for stream, seqs in json.loads(data).items() for seq in seqs]
    except (ValueError, TypeError, AttributeError, RecursionError):
        raise ConfigError('the IDs must be a JSON object like {"web/1767225600000": [42, 43]}')
