"""Detects replicas whose `key` functions disagree, by comparing one message in each report."""

from collections import deque

import attrs

from plumtree_quic.messages.groups import Report, Running
from plumtree_quic.queues.protocol.replica.backlog import Backlog, Entry
from plumtree_quic.queues.protocol.replica.peer import PeerReplica
from plumtree_quic.queues.protocol.replica.schedule import describe, key_digest

# About one report interval of quick calls. At higher rates, the backlog is rarely empty.
MAX_FINISHED = 100


@attrs.define(eq=False, repr=False)
class KeyCheck:
    """Chooses and compares samples.

    Attributes:
        finished: the last messages that ran here. If two replicas both claim a key, they can
            finish its message before either sends a report.
    """

    finished: deque[Entry] = attrs.field(factory=lambda: deque(maxlen=MAX_FINISHED))

    def sample_for(self, peer: PeerReplica, backlog: Backlog) -> tuple[Running, ...]:
        """Return the oldest pending message, or the last finished one if results are unsent."""
        entry = backlog.oldest
        if entry is None and self.finished and peer.unsent_done:
            entry = self.finished[-1]
        return (describe(entry),) if entry and peer.may_read(entry) else ()

    def disagrees(self, report: Report, backlog: Backlog) -> bool:
        """Whether a report shows another key for a message. Call before its results are merged."""
        for row in report.sample or report.running[:1]:
            for entry in (backlog.find(row.stream, row.seq), *self.finished):
                if entry and entry.seq == row.seq and entry.stream == row.stream:
                    return key_digest(entry) != row.key_digest
        return False
