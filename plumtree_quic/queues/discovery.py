"""Finds queue groups in the member list, and starts the keeper once a durable one needs it.

A node keeps messages from its first publication on. One with a store does so from the start,
because a group may name it in `keepers`. Groups without replicas are known from their notices.
Without durable groups, none of that code is loaded.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from importlib import import_module
from math import inf
from typing import TYPE_CHECKING

import attrs

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.driver.driver import Driver
from plumtree_quic.driver.streams import Streams
from plumtree_quic.errors import ConfigError
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.builtin_names import (
    COPIES_PREFIX,
    INQUIRY_HANDLER,
    KEEP_PREFIX,
    NOTICE_HANDLER,
    OUTBOX_PREFIX,
    REPLICA_HANDLERS,
    UNKEPT_PREFIX,
    keep_name_for,
    subject_of,
)
from plumtree_quic.queues.adoption.adoption import Adoption
from plumtree_quic.rpc.builtins import Builtin
from plumtree_quic.rpc.handlers import Handlers
from plumtree_quic.rpc.requests import Requests
from plumtree_quic.runtime.state import NodeState
from plumtree_quic.runtime.supervisor import SupervisedTask

if TYPE_CHECKING:
    from plumtree_quic.messages.job_stores import Age, Declaration, Shape
    from plumtree_quic.messages.signed import Range
    from plumtree_quic.observe.confirmations import ConfirmationMonitor
    from plumtree_quic.pubsub.receipt import Receipt
    from plumtree_quic.queues.adoption.siblings import Siblings
    from plumtree_quic.queues.job_store.job_store import JobStore
    from plumtree_quic.queues.job_store.outbox_limit import OutboxLimit
    from plumtree_quic.queues.job_store.outbox_wait import OutboxWait
    from plumtree_quic.queues.notices import Notices
    from plumtree_quic.queues.protocol.job_store.directory import Advertisers, Candidate
    from plumtree_quic.queues.publisher.acceptance import Acceptance
    from plumtree_quic.queues.publisher.confirmations import Confirmations
    from plumtree_quic.store.outbox import OutboxContents

logger = logging.getLogger("plumtree_quic")

# Collects the membership events of a burst.
SCAN_DELAY_S = 0.05
MAX_DESERTED = 256
# A replica that has crashed can stay in the member list for this long.
FAILURE_DETECTION_S = 30.0
_PLAIN_DESERTED = (
    "group %r has lost its last replica, so it misses any messages that this node publishes on its "
    "topics; to keep them, run its replicas on 0.10.0 or later, without durable=False"
)
_DURABLE_DESERTED = (
    "durable group %r lost its last replica before this node learned its topics, so this node "
    "cannot report messages that expire before one returns; start a replica"
)
_RELAYED = (
    "this node cannot connect to any replica of group %r, so it does not keep the jobs that they "
    "receive, as for a plain group; allow a direct connection, or pass durable=False"
)
_MARKER = Builtin(lambda _: False, lambda *_: None)
LOSS_REASONS = ("expired", "dropped", "abandoned")


def preload_job_store() -> None:
    """Import the code for durable groups, so that a node that needs it starts without blocking."""
    import_module("plumtree_quic.queues.job_store.job_store")
    import_module("plumtree_quic.queues.notices")


@attrs.define(eq=False, repr=False)
class Discovery:
    """Call `start`, and then `tick` every second.

    Args:
        ledgers, contents: what the store has recovered, or None for an empty outbox.
        set_outbox_limit: installs the check that raises OutboxFull.
        set_outbox_wait: installs the wait for room.
        calling_group: see `JobStore`.
    """

    _state: NodeState
    _driver: Driver
    _streams: Streams
    _requests: Requests
    _handlers: Handlers
    _config: PlumtreeConfig
    _ledgers: Mapping[str, bytes]
    _contents: OutboxContents | None
    _set_outbox_limit: Callable[[OutboxLimit], None]
    _set_outbox_wait: Callable[[OutboxWait], None]
    _calling_group: Callable[[], str]
    job_store: JobStore | None = None
    adoption: Adoption | None = None
    has_published: bool = False
    _first_published_at: float = -inf
    _notices: Notices | None = None
    _confirmations: Confirmations | None = None
    _acceptance: Acceptance | None = None
    # For each group whose replicas have all left or failed, the warning to log, or "" once it was.
    _deserted: dict[str, str] = attrs.field(factory=dict)
    _has_outbox_limit: bool = False
    _advertised: set[str] = attrs.field(factory=set)
    _timer: asyncio.TimerHandle | None = None

    def start(self, declarations: Collection[Declaration]) -> None:
        """Resume the ledgers and notices from before a restart, and declare these groups."""
        # Two members that fill their link with notices must not keep refusing each other's.
        builtin = Builtin(lambda _: True, self._on_notice, has_empty_reply=True)
        self._handlers.add_unadvertised(NOTICE_HANDLER, builtin)
        if self._contents:
            self._start_notices().restore(self._contents.values)
        if self._ledgers or self._contents:
            self._start_job_store()
            self._apply_declarations()
        for declaration in declarations:
            self.declare(declaration)

    def declare(self, declaration: Declaration) -> None:
        """See `Node.keep_for`."""
        self._start_job_store().declare(declaration)
        self._apply_declarations()

    def _apply_declarations(self) -> None:
        """Limit declared work, and tell replicas that they can leave it here when they are full."""
        assert self.job_store is not None
        if self.job_store.directory.declared and not self._has_outbox_limit:
            self._has_outbox_limit = True
            self._set_outbox_limit(self.job_store.outbox_limit)
        if self._state.store is None:
            return  # replicas take a declaration to mean that the jobs outlive this process
        declared = self.job_store.directory.declared
        copies = {COPIES_PREFIX + name for name, each in declared.items() if each.has_publishers}
        for name, builtin in self.job_store.copies.builtins().items() if copies else ():
            self._handlers.add_unadvertised(name, builtin)
        for name in sorted(
            ({OUTBOX_PREFIX + each for each in declared} | copies) - self._advertised
        ):
            self._advertised.add(name)
            try:
                self._handlers.add_builtins({name: _MARKER})
            except ConfigError as error:
                logger.warning(
                    "replicas cannot see that group %r is declared, so the jobs that overflow "
                    "their backlog will be listed as failed: %s",
                    subject_of(name),
                    error,
                    extra={"event": "group.unkept"},
                )

    def watch(self, siblings: Siblings) -> None:
        """Adopt the work of the instances that stop."""
        storage = self._config.storage
        self.adoption = Adoption(self._state, siblings, storage, self, self._start_job_store)
        self.adoption.start()

    def informed_job_store(self) -> JobStore:
        """Return the keeper for a call about a group's jobs, even if this node has no jobs."""
        if self.job_store is None:
            self._start_job_store()
            self.scan()
        assert self.job_store is not None
        return self.job_store

    def _start_job_store(self) -> JobStore:
        from plumtree_quic.queues.job_store.job_store import JobStore
        from plumtree_quic.store.outbox import OutboxContents

        if self.job_store is None:
            self.job_store = JobStore(
                driver=self._driver,
                streams=self._streams,
                requests=self._requests,
                state=self._state,
                config=self._config,
                ledgers=self._ledgers,
                contents=self._contents or OutboxContents((), {}),
                calling_group=self._calling_group,
            )
            self._set_outbox_wait(self.job_store.outbox_wait)
            self._contents = None
            builtin = Builtin(lambda _: True, self.job_store.on_inquiry)
            self._handlers.add_unadvertised(INQUIRY_HANDLER, builtin)
            self._scan_soon(0.0)
        if self.has_published:
            self.job_store.on_published()
        return self.job_store

    def _start_notices(self) -> Notices:
        from plumtree_quic.queues.notices import Notices

        if self._notices is None:
            self._notices = Notices(self._driver, self._requests, self._state.store)
            self._state.tasks.append(SupervisedTask("group notices", self._notices.run))
        return self._notices

    def _on_notice(self, sender: NodeId, payload: bytes) -> bytes | None:
        if not self._state.is_live():
            return None
        self._scan_soon(SCAN_DELAY_S)
        return self._start_notices().on_notice(sender, payload)

    def add_group(self, handler: str, shape: Shape) -> None:
        """Note that this node is a replica of a durable group."""
        self._start_notices().add_group(handler, shape)
        self._scan_soon(0.0)

    def earliest_age(self, handler: str, shape: Shape) -> Age:
        """See `NoticeTable.earliest_age`."""
        return self._start_notices().earliest_age(handler, shape)

    def waits_for(self, name: str) -> tuple[str, ...]:
        """See `OutboxWait.waits_for`."""
        return () if self.job_store is None else self.job_store.outbox_wait.waits_for(name)

    async def is_letter_taken(self, sender: str, receipt: Receipt) -> bool:
        """See `Acceptance.is_letter_taken`."""
        self.informed_job_store()
        return await self.acceptance().is_letter_taken(sender, receipt._topic, receipt._messages())

    def on_join_progress(self) -> None:
        """Send the notices to a peer that has just connected."""
        if self._notices is not None:
            self._notices.wake()

    def on_published(self) -> None:
        """Note this node's first broadcast."""
        self.has_published = True
        self._first_published_at = time.monotonic()
        if self.job_store is not None:
            self.job_store.on_published()
        self._scan_soon(0.0)

    def on_members_changed(self) -> None:
        """Look for new and departed replicas soon."""
        self._scan_soon(SCAN_DELAY_S)

    def _scan_soon(self, delay_s: float) -> None:
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(delay_s, self.scan)

    def scan(self) -> None:
        """Tell the keeper about the replicas of durable groups, and warn about other groups."""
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
        remembered: dict[Candidate, Shape] = {}
        known: set[str] = set()
        if self._notices is not None:
            self._notices.scan(keepers_with_publishers)
            known = self._notices.names()
            remembered = self._remembered(self._notices)
        if self.job_store or ((advertisers or remembered) and self._may_keep):
            job_store = self._start_job_store()
            job_store.directory.remembered = remembered
            job_store.directory.keepers_with_publishers = keepers_with_publishers
            job_store.directory.plain = plain
            if self._notices is not None:
                job_store.directory.described_at = self._notices.described_at()
                job_store.directory.retired = self._notices.retired()
            job_store.set_advertisers(advertisers)
            known.update(group.ledger.name for group in job_store.directory.groups)
            known.update(job_store.directory.declared)
        if gone or self._deserted:
            # These have their own alarms, and need none once they have ended.
            self._deserted |= dict.fromkeys(known & (gone.keys() | self._deserted.keys()), "")
            self._warn(live | keepers_with_publishers.keys(), gone)

    def _remembered(self, notices: Notices) -> dict[Candidate, Shape]:
        is_stopping = self._state.has_stopped_work
        if is_stopping and time.monotonic() - self._first_published_at < FAILURE_DETECTION_S:
            # A short-lived publisher cannot wait to see whether the listed replicas have crashed.
            return notices.to_keep(includes_live=True)
        if self._driver.member_sync.is_pending:
            # Until the member list has arrived, every group seems to have no replica.
            self._scan_soon(SCAN_DELAY_S)
            return {}
        return notices.to_keep(includes_live=False)

    @property
    def _may_keep(self) -> bool:
        return self.has_published or self._state.store is not None

    def _warn(self, live: set[str], gone: dict[str, str]) -> None:
        # The member list may forget a group's replicas before this node first publishes.
        gone |= {name: text for name, text in self._deserted.items() if text or name in gone}
        self._deserted = {name: gone[name] for name in sorted(gone.keys() - live)[:MAX_DESERTED]}
        for name, text in self._deserted.items():
            if text and self.has_published:
                logger.warning(text, name, extra={"event": "group.deserted"})
                self._deserted[name] = ""

    def tick(self) -> None:
        """Scan again, because no event reports that a member has added a group."""
        if self._notices is not None:
            self._notices.tick()
        if self._may_keep or (self._notices is not None and self._notices.is_replica):
            self.scan()
        if self.job_store is not None:
            self.job_store.tick()
            self._advertise_unkept(self.job_store)

    def _advertise_unkept(self, job_store: JobStore) -> None:
        """Keep replicas from relying on this node's outbox for the groups that it cannot serve."""
        relayed = {each.ledger.name for each in job_store.directory.groups if each.is_relayed}
        for name in sorted(relayed | job_store.health.unkept_names):
            if (handler := UNKEPT_PREFIX + name) in self._advertised:
                continue
            self._advertised.add(handler)
            with contextlib.suppress(ConfigError):  # the record is full, but the log says it
                self._handlers.add_builtins({handler: _MARKER})
            if name in relayed:
                logger.warning(_RELAYED, name, extra={"event": "group.unkept"})

    def acceptance(self) -> Acceptance:
        """Return what `Receipt.accepted_by` needs. Raises NodeClosed."""
        from plumtree_quic.queues.publisher.acceptance import Acceptance

        self._state.driver()
        if self._acceptance is None:
            self._acceptance = Acceptance(
                self._start_job_store(), self._streams, self._state.driver
            )
        return self._acceptance

    def confirmations(self) -> Confirmations:
        """Return what `Receipt.kept_by` needs."""
        if self._confirmations is None:
            from plumtree_quic.queues.publisher.confirmations import Confirmations

            self._confirmations = Confirmations(self._requests, self._state.driver, self._on_kept)
        return self._confirmations

    @property
    def confirmation_monitor(self) -> ConfirmationMonitor | None:
        """The monitor of `Receipt.kept_by`, once that has been called."""
        return None if self._confirmations is None else self._confirmations.monitor

    def _on_kept(self, keeper: NodeId, name: str, epoch: int, ranges: Sequence[Range]) -> None:
        if self.job_store is not None:
            self.job_store.on_confirmed(keeper, name, epoch, ranges)

    def close(self) -> None:
        """Stop all calls."""
        for each in (self.job_store, self._confirmations):
            if each is not None:
                each.close()

    def forget(self, name: str) -> int:
        """See `Node.forget_group`."""
        job_store = self._start_job_store()
        self.scan()
        is_described = self._notices is not None and self._notices.can_retire(name)
        lost_count = job_store.forget(name, is_described=is_described)
        if self._notices is not None:
            self._notices.retire(name)
        self._deserted[name] = ""
        logger.warning(
            "group %r was retired; giving up %d pending or failed jobs",
            name,
            lost_count,
            extra={"event": "group.forgotten"},
        )
        return lost_count

    def stats(self) -> dict[str, int]:
        """Return the loss counters, and the gauges of the outbox."""
        lost: Mapping[str, int] = {} if self.job_store is None else self.job_store.directory.lost
        stats = {f"kept_{reason}": lost.get(reason, 0) for reason in LOSS_REASONS}
        outbox = self.job_store and self.job_store.indexer.outbox
        return stats | outbox.stats() if outbox else stats
