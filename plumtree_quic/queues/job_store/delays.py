"""Reads the due times in the jobs' headers, and wakes the jobs whose time has come."""

import contextlib
import time
from collections.abc import Callable, Iterator

import attrs

from plumtree_quic import wire
from plumtree_quic.driver.clocks import wall_ms
from plumtree_quic.errors import WireError
from plumtree_quic.messages.delays import due_ms_of
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.signed import Bundle
from plumtree_quic.pubsub.encryption import Decrypter
from plumtree_quic.queues.job_store.intake import MAX_WAIT_S
from plumtree_quic.queues.job_store.retained import DUE_NAME, RetainedReader
from plumtree_quic.queues.protocol.job_store.directory import Directory
from plumtree_quic.queues.protocol.replica.sets import SeqSets


@attrs.define(eq=False, repr=False)
class Delays:
    """Headers are read late, so that most private jobs have finished, and need no decryption."""

    _directory: Directory
    _reader: RetainedReader
    _decrypter: Decrypter
    _is_own: Callable[[Process], bool]
    # For the bundles that lack a topic key or a chunk, when to give up on that, in Unix ms.
    _deadlines: dict[tuple[Process, int], float] = attrs.field(factory=dict)

    def update(self, waiting: SeqSets[Process]) -> None:
        """Call this right after a flush. `waiting` are the messages that may become pending."""
        now_ms = wall_ms()
        for declared in self._directory.declared.values():
            declared.pending.wake(now_ms)
        for group in self._directory.groups:
            group.wake_due(now_ms, time.monotonic())
        if self._reader.unread:
            self._read(waiting, now_ms)

    def _read(self, waiting: SeqSets[Process], now_ms: int) -> None:
        outbox = self._reader.outbox
        assert outbox is not None
        sets = self._directory.pending_sets()
        unread = self._reader.unread
        deadlines = {}
        for key, bundle in list(unread.items()):
            stream, first = key
            if waiting.inside(stream, [(first, first)]):
                continue
            # A publisher has no row for the jobs that keepers have confirmed.
            span = (first, bundle.last)
            is_pending = any(each.inside(stream, [span]) for each in sets)
            if is_pending or outbox.held(stream).covers(*span):
                for seq, due_ms in self._due_times(stream, bundle):
                    outbox.postpone(stream, seq, due_ms)
                    for pending in sets:
                        pending.delay(stream, seq, due_ms)
                deadline = self._deadlines.get(key, now_ms + 1000 * MAX_WAIT_S)
                if now_ms < deadline and self._is_incomplete(stream, bundle):
                    deadlines[key] = deadline
                    continue
            del unread[key]
        self._deadlines = deadlines

    def _is_incomplete(self, stream: Process, bundle: Bundle) -> bool:
        lacks_key = bool(self._decrypter.unreadable(bundle, lambda _: True))
        return lacks_key or not self._reader.has(stream, bundle.whole_range)

    def _due_times(self, stream: Process, bundle: Bundle) -> Iterator[tuple[int, int]]:
        with contextlib.suppress(WireError):  # its delivery reports this
            headers = self._decrypter.headers_of(bundle, is_own=self._is_own(stream))
            for seq, packed in headers.items():
                due_ms = due_ms_of(wire.read_headers(packed)) if DUE_NAME in packed else 0
                if due_ms > bundle.signed_at:  # a failed job's retry keeps its old header
                    yield seq, due_ms
