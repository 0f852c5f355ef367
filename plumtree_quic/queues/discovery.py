"""Scans the member list for queue groups, and starts the job store once a durable one needs it.

A node keeps messages from its first publication on. One with a store does so from the start,
because a group may name it in `keepers`. Groups without replicas are known from their notices.
"""

import asyncio
import logging
import time
from typing import TYPE_CHECKING

import attrs

from plumtree_quic.driver.driver import Driver
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.builtin_names import (
    COPIES_PREFIX,
    KEEP_PREFIX,
    REPLICA_HANDLERS,
    keep_name_for,
    subject_of,
)
from plumtree_quic.runtime.state import NodeState

if TYPE_CHECKING:
    from plumtree_quic.messages.job_stores import Shape
    from plumtree_quic.queues.notices import Notices
    from plumtree_quic.queues.protocol.job_store.directory import Advertisers, Candidate
    from plumtree_quic.queues.service import QueueService

logger = logging.getLogger("plumtree_quic")

# Collects the membership events of a burst.
SCAN_DELAY_S = 0.05
MAX_DESERTED = 256
# A replica that has crashed can stay in the member list for this long.
FAILURE_DETECTION_S = 30.0
_PLAIN_DESERTED = (
    "group %r has lost its last replica, so it misses any messages that this node publishes on its "
    "topics; to keep them, run its replicas without durable=False"
)
_DURABLE_DESERTED = (
    "durable group %r lost its last replica before this node learned its topics, so this node "
    "cannot report messages that expire before one returns; start a replica"
)


@attrs.define(eq=False, repr=False)
class Discovery:
    """Call `tick` every second."""

    _state: NodeState
    _driver: Driver
    _queues: "QueueService"
    # For each group whose replicas have all left or failed, the warning to log, or "" once it was.
    _deserted: dict[str, str] = attrs.field(factory=dict)
    _timer: asyncio.TimerHandle | None = None

    def tick(self) -> None:
        """Scan again, because no event reports that a member has added a group."""
        notices = self._queues.notices
        if self._may_keep or (notices is not None and notices.is_replica):
            self.scan()

    def on_forgotten(self, name: str) -> None:
        """Do not warn that a retired group has no replicas."""
        self._deserted[name] = ""

    def scan_soon(self, delay_s: float) -> None:
        """Scan after a delay, unless a scan is already scheduled."""
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(delay_s, self.scan)

    def scan(self) -> None:
        """Tell the job store about the replicas of durable groups, and warn about other groups."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if not self._state.is_live():
            return
        advertisers: Advertisers = {}
        live: set[str] = set()
        gone: dict[str, str] = {}
        keepers_with_publishers: dict[str, list[NodeId]] = {}
        plain: dict[str, set[NodeId]] = {}
        for member in self._driver.members:
            for handler in (
                member.record.handlers_with_prefix(COPIES_PREFIX) if member.is_live else ()
            ):
                keepers_with_publishers.setdefault(subject_of(handler), []).append(member.node_id)
            handlers = dict.fromkeys(REPLICA_HANDLERS.findall(member.record.handler_text))
            for handler in handlers:
                name = subject_of(handler)
                is_durable = handler.startswith(KEEP_PREFIX)
                if member.is_live:
                    live.add(name)
                elif is_durable or name not in gone:
                    gone[name] = _DURABLE_DESERTED if is_durable else _PLAIN_DESERTED
                if member.is_live and is_durable:
                    process = (member.key, member.record.epoch)
                    advertisers.setdefault(handler, {})[process] = member.node_id
                elif member.is_live and (keep_name := keep_name_for(handler)) not in handlers:
                    plain.setdefault(keep_name, set()).add(member.node_id.identity)
        notices = self._queues.notices
        remembered: dict[Candidate, Shape] = {}
        known: set[str] = set()
        if notices is not None:
            notices.scan(keepers_with_publishers)
            known = notices.names()
            remembered = self._remembered(notices)
        if self._queues.job_store or ((advertisers or remembered) and self._may_keep):
            job_store = self._queues.start_job_store()
            job_store.directory.remembered = remembered
            job_store.directory.keepers_with_publishers = keepers_with_publishers
            job_store.directory.plain = plain
            if notices is not None:
                job_store.directory.described_at = notices.described_at()
                job_store.directory.retired = notices.retired()
            job_store.set_advertisers(advertisers)
            known.update(group.ledger.name for group in job_store.directory.groups)
            known.update(job_store.directory.declared)
        if gone or self._deserted:
            # These have their own alarms, and need none once they have ended.
            self._deserted |= dict.fromkeys(known & (gone.keys() | self._deserted.keys()), "")
            self._warn(live | keepers_with_publishers.keys(), gone)

    def _remembered(self, notices: Notices) -> dict[Candidate, Shape]:
        is_stopping = self._state.has_stopped_work
        if is_stopping and time.monotonic() - self._queues.first_published_at < FAILURE_DETECTION_S:
            # A short-lived publisher cannot wait to see whether the listed replicas have crashed.
            return notices.to_keep(includes_live=True)
        if self._driver.member_sync.is_pending:
            # Until the member list has arrived, every group seems to have no replica.
            self.scan_soon(SCAN_DELAY_S)
            return {}
        return notices.to_keep(includes_live=False)

    @property
    def _may_keep(self) -> bool:
        return self._queues.has_published or self._state.store is not None

    def _warn(self, live: set[str], gone: dict[str, str]) -> None:
        # The member list may forget a group's replicas before this node first publishes.
        gone |= {name: text for name, text in self._deserted.items() if text or name in gone}
        self._deserted = {name: gone[name] for name in sorted(gone.keys() - live)[:MAX_DESERTED]}
        for name, text in self._deserted.items():
            if text and self._queues.has_published:
                logger.warning(text, name, extra={"event": "group.deserted"})
                self._deserted[name] = ""
