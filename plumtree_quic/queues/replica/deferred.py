"""Counts the jobs that a full replica has left to a publisher, if that crashes without a disk.

A publisher that stops gracefully hands them over, or reports them itself.
"""

from collections.abc import Callable

import attrs

from plumtree_quic.messages.groups import Process
from plumtree_quic.queues.protocol.replica.backlog import Parcel
from plumtree_quic.queues.protocol.replica.members import ReplicaContext
from plumtree_quic.queues.protocol.replica.replica import Replica
from plumtree_quic.queues.protocol.replica.sets import SeqSets, size_of

# For each publisher, which can have evicted and reported the oldest.
MAX_RANGES = 100_000
# A publisher that was only cut off gets this long to return.
GRACE_S = 30.0


@attrs.define(eq=False, repr=False)
class DeferredJobs:
    """Call `check` every second. `is_kept` tells whether someone will still offer a stream."""

    _replica: Replica
    _members: ReplicaContext
    _is_kept: Callable[[Process], bool]
    _jobs: SeqSets[Process] = attrs.field(factory=SeqSets)
    _gone_at: dict[Process, float] = attrs.field(factory=dict)

    def add(self, parcel: Parcel) -> None:
        """Note a parcel that the replica has not taken."""
        if len(parcel.entries) > parcel.last - parcel.first:
            self._jobs.add(parcel.stream, [(parcel.first, parcel.last)])
        else:
            self._jobs.add(parcel.stream, [(seq, seq) for seq in parcel.entries])

    def check(self, now: float) -> None:
        """Forget the jobs that have arrived since, and count those that never will."""
        replica = self._replica
        for stream, seqs in list(self._jobs.items()):
            if len(seqs) > MAX_RANGES:
                seqs.pop_lowest(len(seqs) - MAX_RANGES)
            if (state := replica.backlog.streams.get(stream)) is not None:
                self._jobs.remove(stream, state.received.within(seqs.lowest, seqs.highest))
            if self._members.has_left(stream):
                self._jobs.pop(stream, None)
        gone = (each for each in self._jobs if not self._is_kept(each))
        self._gone_at = {each: self._gone_at.get(each, now) for each in gone}
        for stream in [each for each, at in self._gone_at.items() if now >= at + GRACE_S]:
            held = [peer.received for peer in replica.active_peers()]
            # Every replica has left the same jobs, so one of them counts.
            if replica.process == min(replica.alive()):
                replica.counts["overflow"] += size_of(self._jobs.outside(stream, held))
            del self._jobs[stream]
