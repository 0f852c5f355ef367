"""Counts what one node receives in one round of a benchmark."""

import asyncio
import math
import time
from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import Any, TypedDict

import attrs

from plumtree_quic import structs
from plumtree_quic.cli.bench.latency import Timeline, latency_bucket
from plumtree_quic.cli.bench.load import TIMESTAMP_BYTES
from plumtree_quic.messages.signed import Bundle
from plumtree_quic.node import Message

# Give up after this long without progress. It exceeds the anti-entropy interval, so that a message
# counts as lost only if repair has failed too.
STALL_TIMEOUT_S = 60.0


class Sent(TypedDict):
    """A publisher's broadcasts in one round. A large message has several sequence numbers."""

    count: int
    last_seq: int


@structs.define
class Tally:
    """One node's deliveries and their latencies. Each payload starts with the time it was due.

    Args:
        base_seqs: each other publisher's last sequence number before the round.
        clock_offsets_ns: how far each publisher's clock is ahead of ours; 0 on the same host.
        shift_s: converts our clock to that of the first publisher, which all reports use.
    """

    base_seqs: Mapping[str, int]
    clock_offsets_ns: Mapping[str, int] = attrs.field(factory=dict)
    shift_s: float = 0.0
    expected: int = 0
    delivered: int = 0
    duplicates: int = 0
    unexpected: int = 0
    copies: int = 0  # messages received from links, before deduplication
    last_delivery_at: float = 0.0
    first_due_at: float = math.inf
    _last_seqs: dict[str, int] = attrs.field(factory=dict)
    # By publisher: a flag for each sequence number.
    _seen: defaultdict[str, bytearray] = attrs.field(factory=lambda: defaultdict(bytearray))
    _latencies: Counter[int] = attrs.field(factory=Counter)
    _timeline: Timeline = attrs.field(factory=Timeline)
    _is_complete: asyncio.Event = attrs.field(factory=asyncio.Event)

    def count(self, message: Message) -> None:
        """Count a message delivered to the subscriber."""
        origin = message.origin
        seq = message.seq
        index = seq - self.base_seqs.get(origin, seq) - 1
        if index < 0 or seq > self._last_seqs.get(origin, seq):
            self.unexpected += 1
            return
        seen = self._seen[origin]
        if index >= len(seen):
            seen.extend(bytes(index + 1))
        if seen[index]:
            self.duplicates += 1
            return
        seen[index] = 1
        due_ns = int.from_bytes(message.payload[:TIMESTAMP_BYTES], "big")
        self.record(due_ns - self.clock_offsets_ns.get(origin, 0))

    def record(self, due_ns: int) -> None:
        """Count a delivery or a reply whose message was due at `due_ns` on our clock."""
        now = self.last_delivery_at = time.monotonic()
        due_at = due_ns / 1e9
        if due_at < self.first_due_at:
            self.first_due_at = due_at
        latency_s = now - due_at if now > due_at else 0.0
        self._latencies[latency_bucket(latency_s)] += 1
        self._timeline.add(now + self.shift_s, 1, latency_s, latency_s)
        self.delivered += 1
        if self.delivered == self.expected:
            self._is_complete.set()

    def count_copy(self, origin: str | None, bundle: Bundle) -> None:
        """Count the messages in a bundle received from a link, even if a duplicate."""
        is_of_this_round = bundle.first > self.base_seqs.get(origin or "", bundle.first)
        if is_of_this_round and not bundle.chunk_index:
            self.copies += bundle.count

    async def wait_for(self, sent: Mapping[str, Sent], stall_s: float = STALL_TIMEOUT_S) -> int:
        """Wait for what the publishers sent, and return how many broadcasts never arrived."""
        expected = sum(sent[origin]["count"] for origin in self.base_seqs)
        self.expected += expected
        self._last_seqs = {origin: each["last_seq"] for origin, each in sent.items()}
        started_at = time.monotonic()
        while self.delivered < expected:
            timeout_s = max(started_at, self.last_delivery_at) + stall_s - time.monotonic()
            if timeout_s <= 0:
                return expected - self.delivered
            try:
                await asyncio.wait_for(self._is_complete.wait(), timeout_s)
            except TimeoutError:
                pass  # other messages may have arrived meanwhile
        return 0

    def report(self) -> dict[str, Any]:
        """Return the counts as JSON data.

        "due" is the number of expected deliveries, and "foreign" is the number of messages that are
        not part of this round. `--merge` reads the keys that end in "_warm", because only those
        exclude the warm-up in reports saved before 0.5.0.
        """
        return {
            "due": self.expected,
            "due_warm": self.expected,
            "delivered": self.delivered,
            "duplicates": self.duplicates,
            "foreign": self.unexpected,
            "copies": self.copies,
            "copies_warm": self.copies,
            "latencies": {str(bucket): count for bucket, count in self._latencies.items()},
            "latency_max_s": max((each.max_s for each in self._timeline.bins.values()), default=0),
            "timeline": self._timeline.report(),
            "last_at": self.last_delivery_at + self.shift_s if self.delivered else None,
        }
