"""Reports the jobs in the state directory of a node that does not use the stores there."""

import asyncio
import logging
import os
from collections.abc import Collection
from pathlib import Path

import attrs

from plumtree_quic.concurrency.threads import in_thread
from plumtree_quic.instance_dirs import STORE_FILE, instance_directories
from plumtree_quic.observe.callback_health import HealthIssue
from plumtree_quic.queues.adoption.sibling_outbox import SiblingOutbox
from plumtree_quic.store.memory import MemoryStore
from plumtree_quic.store.sqlite_outbox import read_unopened
from plumtree_quic.store.sqlite_schema import is_in_use

logger = logging.getLogger("plumtree_quic")

# Long enough for a sibling to restart, or for another to adopt its work.
CHECK_INTERVAL_S = 30.0
_ADVICE = "keep the directory, and restart the node with storage.enabled=true to use its store"


@attrs.define(eq=False, repr=False)
class IgnoredOutboxes:
    """Watches the stores in the state directory `root`. Other threads may read `issues`.

    Args:
        overdue: the directories that the next check reports at once. Others must fail two checks.
    """

    _root: Path
    _overdue: Collection[Path]
    issues: tuple[HealthIssue, ...] = ()

    async def run(self) -> None:
        """Repeat `check`, because siblings stop, return and adopt work."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            await in_thread(self.check, "outbox-check")

    def check(self) -> None:
        """Update `issues`, and log the new ones. This blocks."""
        problems = {each: _problem(each / STORE_FILE) for each in instance_directories(self._root)}
        issues = tuple(
            HealthIssue(f"state directory {directory}", problem=problem)
            for directory, problem in problems.items()
            if problem and directory in self._overdue
        )
        for issue in issues:
            if issue not in self.issues:
                logger.warning(
                    "%s %s", issue.label, issue.problem, extra={"event": "outbox.ignored"}
                )
        self.issues = issues
        self._overdue = [directory for directory, problem in problems.items() if problem]


def _problem(path: Path) -> str:
    try:
        if not os.path.lexists(path) or is_in_use(path):
            return ""
        if SiblingOutbox(MemoryStore(), *read_unopened(path)).has_jobs():
            return f"has pending or failed jobs in an outbox that this node does not use; {_ADVICE}"
    except Exception as error:  # whatever the file holds, the node must start
        cause = str(error).partition("; ")[0]  # its advice is for a node that uses the store
        return f"may have jobs in an outbox that this node cannot read ({cause}); {_ADVICE}"
    return ""
