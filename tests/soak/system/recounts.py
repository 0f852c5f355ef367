"""Finds the messages that a node counts again, after it has counted them as a stream's lost end.

A node may do that, because it forgets an announcement once it has counted it. `on_loss` names no
message, so the second count would look false, and could also account for an unreported loss.
"""

from collections import Counter, defaultdict
from unittest import mock

from plumtree_quic.observe.losses import LossWatch
from plumtree_quic.resume.alarms import Alarms

REASON = "tree_ids_missed"


class Recounts:
    def __init__(self, deployment):
        self._deployment = deployment
        self._ends = defaultdict(set)  # sequence numbers, by process and stream
        self._unreported = Counter()  # by process
        judge = Alarms._on_gaps

        def on_gaps(alarms, missed):
            spy = mock.patch.object(
                LossWatch, "excuse", autospec=True, side_effect=LossWatch.excuse
            )
            with spy as excuse:
                judge(alarms, missed)
            if not any(call.args[-1] for call in excuse.call_args_list):
                self._on_alarm(alarms._streams, missed)

        deployment.patches.enter_context(mock.patch.object(Alarms, "_on_gaps", on_gaps))

    def _on_alarm(self, streams, missed):
        process = self._deployment.process(streams._driver.keys.node_id.name)
        numbers = {seq for first, last in missed.gaps for seq in range(first, last + 1)}
        ends = self._ends[process, missed.stream]
        self._unreported[process] += len(numbers & ends)
        ends.update(seq for seq in numbers if seq > streams.highest_seen(missed.stream))
        self._deployment.log(f"{process.name} counts {missed.gaps} of epoch {missed.stream[1]}")

    def new_count(self, process, loss):
        """Return the count of a report, without the messages that it counts again."""
        repeated = min(loss.count, self._unreported[process]) if loss.reason == REASON else 0
        if repeated:
            self._unreported[process] -= repeated
            self._deployment.history.counts["losses counted again"] += repeated
        return loss.count - repeated
