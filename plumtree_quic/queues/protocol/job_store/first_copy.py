"""Keeps a keeper that has just started unready until it has the other keepers' jobs.

Otherwise, a tool that replaces the keepers' volumes one at a time could destroy every copy.
"""

from collections.abc import Collection
from math import inf

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.messages.groups import Process
from plumtree_quic.queues.protocol.replica.sets import SeqSets, size_of

# Jobs that have not moved for this long cannot be copied. Health reports them.
STALLED_S = 30.0


@attrs.define(eq=False, repr=False)
class FirstCopy:
    """One group's first copy. Call `update` every second, once the member list has arrived.

    Attributes:
        unready_reason: the rest of a sentence about the group. Once it is "", it stays so.
        uncompared: the live keepers whose records have yet to be read.
    """

    unready_reason: str = "has yet to be compared with the other keepers"
    uncompared: Collection[NodeId] = ()
    _compared: set[NodeId] = attrs.field(factory=set)
    # They remain if their keeper goes away, because it may only be restarting.
    _wanted: SeqSets[Process] = attrs.field(factory=SeqSets)
    _lacking_count: int = 0
    _progress_at: float = inf

    def on_compared(self, keeper: NodeId, lacking: SeqSets[Process]) -> None:
        """Note the jobs of another keeper that are unknown here. Only its first record counts."""
        if self.unready_reason and keeper not in self._compared:
            self._compared.add(keeper)
            self._wanted.merge((stream, seqs.ranges()) for stream, seqs in lacking.items())

    def update(
        self,
        keepers: Collection[NodeId],
        seen: SeqSets[Process],
        now: float,
        *,
        is_loaded: bool,
        is_cut_off: bool,
    ) -> int:
        """Return the number of jobs that it has just stopped waiting for.

        `keepers` are the other live ones, `seen` has the known jobs, and copying starts only once
        the group `is_loaded`. A keeper `is_cut_off` if it cannot tell whether there are others.
        """
        count = sum(size_of(self._wanted.outside(stream, [seen])) for stream in self._wanted)
        if count != self._lacking_count or not is_loaded:
            self._lacking_count = count
            self._progress_at = now
        self.uncompared = sorted(set(keepers) - self._compared)
        # These have no time limit, because a keeper that does not answer may have the only copies.
        if is_cut_off:
            self.unready_reason = (
                "may have jobs on other keepers, but this one has not reached any member; check "
                "its seeds, or start another node"
            )
        elif self.uncompared:
            names = ", ".join(each.name for each in self.uncompared)
            self.unready_reason = f"has yet to be compared with {names}"
        elif count and now < self._progress_at + STALLED_S:
            self.unready_reason = (
                f"has jobs on other keepers that are still being copied ({count:,} left)"
            )
        else:
            self.unready_reason = ""
            self._wanted.clear()
            return count
        return 0
