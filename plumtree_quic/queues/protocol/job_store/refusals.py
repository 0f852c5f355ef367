"""Finds the messages that every replica has been offered, and that none of them will take.

A replica may reject a message, or be unable to read it. Declared work never expires, so it would
otherwise wait forever, where nobody can retry or discard it.
"""

from collections import defaultdict
from collections.abc import Sequence
from itertools import islice
from math import inf

import attrs

from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.signed import Range
from plumtree_quic.queues.protocol.job_store.offer_planner import OfferPlanner
from plumtree_quic.queues.protocol.replica.sets import SeqSets

# A message must be refused at two checks in a row, so that a brief mistake in a policy passes.
CHECK_INTERVAL_S = 300.0
MAX_RANGES = 10_000


@attrs.define(eq=False, repr=False)
class Refusals:
    """The refusals of one group's replicas. Call `take` periodically."""

    _group: OfferPlanner
    _offered: defaultdict[Process, SeqSets[Process]] = attrs.field(
        factory=lambda: defaultdict(SeqSets)
    )
    _suspected: SeqSets[Process] = attrs.field(factory=SeqSets)
    _check_at: float = -inf

    def on_offered(self, replica: Process, stream: Process, ranges: Sequence[Range]) -> None:
        """Note that a replica has been sent these messages."""
        self._offered[replica].add(stream, ranges)

    def take(self, now: float) -> dict[Process, list[Range]]:
        """Return the pending messages that have been refused for a whole interval."""
        if now < self._check_at:
            return {}
        self._check_at = now + CHECK_INTERVAL_S
        previous = self._suspected
        self._suspected = SeqSets()
        for stream in self._group.ledger.pending:
            self._suspected.add(stream, self._refused(stream))
        self._offered.clear()  # what a replica lacks is offered again within the interval
        return {
            stream: previous.inside(stream, seqs.ranges())
            for stream, seqs in self._suspected.items()
        }

    def _refused(self, stream: Process) -> list[Range]:
        group = self._group
        active = [process for process, each in group.targets.items() if not each.is_leaving]
        unheld = group.ledger.pending.outside(stream, group.held_sets())
        ranges = list(islice(unheld, MAX_RANGES)) if active else []
        for process in active:
            ranges = self._offered[process].inside(stream, ranges)
        return ranges
