"""The publisher's side of `Receipt.kept_by`. Concurrent waits share one call to each keeper.

A wait never polls, because tens of thousands of them would saturate the event loop. It is woken
when its outcome may have changed.
"""

import asyncio
import time
from collections import OrderedDict
from collections.abc import Callable, Sequence
from itertools import islice
from math import inf
from typing import NamedTuple

import attrs

from plumtree_quic import structs
from plumtree_quic.concurrency.tasks import spawn
from plumtree_quic.concurrency.waiters import Waiters
from plumtree_quic.driver.driver import Driver
from plumtree_quic.errors import (
    HandlerBusy,
    LinkError,
    NoHandler,
    NotCovered,
    PlumtreeError,
    escape,
)
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.builtin_names import CONFIRM_HANDLER
from plumtree_quic.messages.copies import Confirm, Verdict
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.job_stores import MAX_RANGES
from plumtree_quic.messages.signed import Range
from plumtree_quic.observe.confirmations import ConfirmationMonitor, MonitoredCall
from plumtree_quic.proto.effects import Superseded
from plumtree_quic.rpc.requests import OutgoingRequest, Requests
from plumtree_quic.wire.copies import pack_confirm, read_verdict

CALL_TIMEOUT_S = 3.0
# The pause after a failed call, and how often to look for new keepers.
RETRY_S = 0.25
# A timer cannot be infinite, although a timeout can.
MAX_SLEEP_S = 3_600.0
# For each call, so that its reply does not block the event loop for long.
MAX_WAITS = 4_000
# How long all keepers must lack an expired job. They can still get it from another member.
GONE_S = 10.0
GONE = "it has not received the job, which this node no longer retains"
# The errors' own texts are about the call, and can say that nothing was sent. The job was.
_REASONS: dict[type, str] = {
    LinkError: "it has stopped, or this node cannot reach it",
    NoHandler: "it declares no group with publishers",
    HandlerBusy: "it is busy, stopping or restarting",
}
Messages = Callable[[], tuple[int, Range]]
"""Returns an epoch, which can change while the node is joining, and the messages in it."""


class _Subject(NamedTuple):
    """What the waits in one call have in common."""

    keeper: Process
    group: str
    topic: str
    epoch: int


@structs.define(eq=False)
class _Wait:
    """One call of `kept_by`. It starts over if `epoch` changes, or another keeper appears.

    Attributes:
        verdicts: why each keeper has refused the messages, or "" if it has confirmed them.
        delays: why the others have not decided yet.
    """

    messages: Messages
    epoch: int
    span: Range
    copies: int
    keepers: dict[Process, NodeId]
    verdicts: dict[Process, str] = attrs.field(factory=dict)
    delays: dict[Process, str] = attrs.field(factory=dict)
    confirmed_count: int = 0
    changed: Waiters = attrs.field(factory=Waiters)

    def decide(self, keeper: Process, refusal: str) -> None:
        self.verdicts[keeper] = refusal
        self.confirmed_count += not refusal
        was_gone = self.delays.pop(keeper, "") == GONE
        if was_gone or self.confirmed_count >= self.copies or any(self.verdicts.values()):
            self.changed.wake()

    def delay(self, keeper: Process, reason: str) -> None:
        was_gone = self.delays.get(keeper) == GONE
        self.delays[keeper] = reason
        if was_gone != (reason == GONE) or self.messages()[0] != self.epoch:
            self.changed.wake()


@attrs.define(eq=False, repr=False)
class Confirmations:
    """`running` returns the driver, or raises once the node has stopped.

    `on_kept` is called with a keeper, a group, an epoch and the messages that it has confirmed.
    """

    _requests: Requests
    _running: Callable[[], Driver]
    _on_kept: Callable[[NodeId, str, int, Sequence[Range]], None]
    monitor: ConfirmationMonitor = attrs.field(factory=ConfirmationMonitor)
    # By the identity of their keepers.
    _waits: dict[str, dict[_Wait, None]] = attrs.field(factory=dict)
    # The undecided waits, in the order in which to ask about them. Each queue has a task.
    _queues: dict[_Subject, OrderedDict[_Wait, None]] = attrs.field(factory=dict)
    _tasks: dict[_Subject, asyncio.Task[None]] = attrs.field(factory=dict)
    _timer: asyncio.TimerHandle | None = None
    # The live members by identity. Listing them for each job would be slow in a large cluster.
    _members: dict[str, dict[Process, NodeId]] = attrs.field(factory=dict)
    _listed_at: float = -inf

    # --- waiting ----------------------------------------------------------------------------------

    async def wait(
        self, keepers: str, group: str, topic: str, messages: Messages, copies: int, deadline: float
    ) -> None:
        """Return once enough keepers have confirmed. Raises NotCovered, or what `running` does."""
        call = self.monitor.begin(group, time.monotonic())
        while True:
            wait = _Wait(messages, *messages(), copies, self._instances(keepers))
            subjects = [_Subject(each, group, topic, wait.epoch) for each in wait.keepers]
            self._waits.setdefault(keepers, {})[wait] = None
            if self._timer is None:
                self._timer = asyncio.get_running_loop().call_later(RETRY_S, self._poll)
            for subject in subjects:
                self._enqueue(subject, wait)
            try:
                if await self._outcome(wait, call, keepers, group, deadline):
                    call.on_confirmed(time.monotonic())
                    return
            except NotCovered, asyncio.CancelledError:
                call.on_failed(_describe(wait, keepers), time.monotonic())
                raise
            finally:
                for queue in filter(None, map(self._queues.get, subjects)):
                    queue.pop(wait, None)
                del self._waits[keepers][wait]
                if not self._waits[keepers]:
                    del self._waits[keepers]

    async def _outcome(
        self, wait: _Wait, call: MonitoredCall, keepers: str, group: str, ends_at: float
    ) -> bool:
        """Return True once a wait is confirmed, or False if it must start over."""
        gone_at = inf
        while wait.messages()[0] == wait.epoch:
            count = wait.confirmed_count
            if count >= wait.copies:
                return True
            live = self._instances(keepers)
            # Processes that ran at the same time have different disks. One that has started since
            # could have the disk of one that has confirmed.
            if not live.keys() <= wait.keepers.keys():
                break
            now = time.monotonic()
            undecided_count = len(live.keys() - wait.verdicts.keys())
            is_refused = count < len(wait.verdicts) and count + undecided_count < wait.copies
            if is_refused:  # the others get a moment to give their reasons
                ends_at = min(ends_at, now + RETRY_S * bool(undecided_count))
            is_gone = len(live) >= wait.copies and all(wait.delays.get(at) == GONE for at in live)
            gone_at = min(gone_at, now + GONE_S) if is_gone else inf
            if (remaining_s := min(ends_at, gone_at) - now) <= 0:
                raise _not_covered(wait, keepers, group)
            if now >= call.overdue_at:
                call.on_unconfirmed(_describe(wait, keepers), now)
            # This costs less than a timeout in `Waiters.wait`, and there is one for each job.
            timer = asyncio.get_running_loop().call_later(
                min(remaining_s, call.overdue_at - now, MAX_SLEEP_S), wait.changed.wake
            )
            try:
                await wait.changed.wait()
            finally:
                timer.cancel()
        return False

    # --- finding the keepers ----------------------------------------------------------------------

    def _instances(self, identity: str) -> dict[Process, NodeId]:
        self._running()
        if time.monotonic() >= self._listed_at + RETRY_S or identity not in self._members:
            self._list_members()
        return self._members.get(identity, {})

    def _list_members(self) -> None:
        """Wake the waits whose keepers have changed."""
        members: dict[str, dict[Process, NodeId]] = {}
        for each in filter(lambda member: member.is_live, self._running().members):
            members.setdefault(each.node_id.path, {})[each.key, each.epoch] = each.node_id
        for identity in self._waits:
            if members.get(identity) != self._members.get(identity):
                self._wake(identity)
        self._members = members
        self._listed_at = time.monotonic()

    def _poll(self) -> None:
        self._timer = None
        if not self._waits:
            return
        try:
            self._list_members()
        except PlumtreeError:
            self.close()
        else:
            self._timer = asyncio.get_running_loop().call_later(RETRY_S, self._poll)

    def _wake(self, identity: str) -> None:
        for wait in self._waits[identity]:
            wait.changed.wake()

    # --- asking them ------------------------------------------------------------------------------

    def _enqueue(self, subject: _Subject, wait: _Wait) -> None:
        if subject not in self._queues:
            self._queues[subject] = OrderedDict()
            asking = self._ask(subject, wait.keepers[subject.keeper])
            self._tasks[subject] = spawn(asking, name="kept_by")
        self._queues[subject][wait] = None

    async def _ask(self, subject: _Subject, keeper: NodeId) -> None:
        queue = self._queues[subject]
        try:
            while queue:
                waits, ranges = _take_turn(queue)
                call = Confirm(
                    subject.keeper[1], subject.group, subject.topic, subject.epoch, ranges
                )
                request = OutgoingRequest(CONFIRM_HANDLER, pack_confirm(call), b"", CALL_TIMEOUT_S)
                try:
                    verdict = read_verdict(await self._requests.request(keeper, request))
                    self._check_ids(keeper, call.epoch, verdict)
                    self._apply(subject, keeper, call, verdict, waits)
                except PlumtreeError as error:
                    reason = _REASONS.get(type(error), str(error))
                    for each in waits:
                        each.delay(subject.keeper, reason)
                    await asyncio.sleep(RETRY_S)
        finally:
            del self._queues[subject]
            del self._tasks[subject]

    def _check_ids(self, keeper: NodeId, epoch: int, verdict: Verdict) -> None:
        """Stop the node and raise IdentityConflict if another process has used its next IDs.

        The keeper would take this process's jobs for that one's, and confirm them unstored.
        """
        driver = self._running()
        sent = driver.streams.sent(epoch)
        if sent is not None and verdict.highest > sent.highest:
            driver.listener.on_superseded(Superseded(epoch, keeper=keeper))
            self._running()

    def _apply(
        self, subject: _Subject, keeper: NodeId, call: Confirm, verdict: Verdict, waits: list[_Wait]
    ) -> None:
        kept = Intervals.of(verdict.kept)
        refused = Intervals.of(verdict.refused)
        gone = self._expired(call.epoch, verdict.lacking)
        reason = escape(verdict.reason) or "it gives no reason"
        confirmed = [part for each in call.ranges for part in kept.within(*each)]
        self._on_kept(keeper, call.group, call.epoch, confirmed)
        for each in waits:
            is_kept = kept.covers(*each.span)
            if is_kept or refused.overlaps(*each.span):
                self._queues[subject].pop(each, None)
                each.decide(subject.keeper, "" if is_kept else reason)
            else:
                each.delay(subject.keeper, GONE if gone.overlaps(*each.span) else reason)

    def _expired(self, epoch: int, ranges: Sequence[Range]) -> Intervals:
        """Return those of this node's messages that it has sent, and no longer retains."""
        if not ranges:
            return Intervals()
        driver = self._running()
        if (sent := driver.streams.sent(epoch)) is not None:
            ranges = [part for each in ranges for part in sent.within(*each)]
        retained = driver.streams.retained((member_key(driver.node_id), epoch))
        return Intervals.of(part for each in ranges for part in retained.missing(*each))

    def close(self) -> None:
        """Cancel the calls. The waits find that the node has stopped."""
        if self._timer is not None:
            self._timer.cancel()
        for task in self._tasks.values():
            task.cancel()
        for identity in self._waits:
            self._wake(identity)


def _take_turn(queue: OrderedDict[_Wait, None]) -> tuple[list[_Wait], tuple[Range, ...]]:
    """Return the waits and messages for one call. They move to the end, so that none starves."""
    waits = []
    seqs = Intervals()
    for wait in islice(queue, MAX_WAITS):
        waits.append(wait)
        seqs.add(*wait.span)
        if len(seqs) == MAX_RANGES:
            break
    for wait in waits:
        queue.move_to_end(wait)
    return waits, tuple(seqs.ranges())


def _reasons(wait: _Wait) -> dict[NodeId, str]:
    return {
        node_id: reason
        for process, node_id in wait.keepers.items()
        if (reason := wait.verdicts.get(process, wait.delays.get(process, "it has not answered")))
    }


def _describe(wait: _Wait, keepers: str) -> str:
    """Return why a wait is not confirmed."""
    details = [f"{node_id.name}: {reason}" for node_id, reason in sorted(_reasons(wait).items())]
    if len(wait.keepers) < wait.copies:
        details.append(f"this node sees {len(wait.keepers)} running instances of {keepers}")
    return "; ".join(details) or "the caller stopped waiting"


def _not_covered(wait: _Wait, keepers: str, group: str) -> NotCovered:
    return NotCovered(
        f"{wait.confirmed_count} of {wait.copies} keepers have confirmed the job for group "
        f"{group!r}, but it was sent and may still run; {_describe(wait, keepers)}",
        tuple(sorted(_reasons(wait))),
    )
