"""Rules 2 and 3: every accepted message is handled, dead-lettered or reported, and no other is.

A missing message must pass two tests. It needs an exemption, so a report does not excuse a loss in
a graceful run. And a report on the consumer's own nodes must account for it, unless the exemption
says that this loss can go unnoticed. For a durable group, the message's keepers may report it.
"""

import itertools
from collections import defaultdict
from functools import partial
from math import inf

from tests.soak.system import keepers
from tests.soak.system.exemptions import (
    EXPIRED,
    UNFINISHED,
    Finding,
    first_use,
    uses,
    uses_for_loss,
)
from tests.soak.system.history import ALWAYS, GROUP, UNCLAIMED, WITNESS
from tests.soak.system.plan import KEEPERS, LARGE_BYTES

REJECTIONS = ("gate_refused", "messages_revoked", "tree_refused", "bundles_not_allowed")
JOB_PREFIXES = ("kept_", "group_dropped_")


def check_delivery(history):
    """A message is missing only under an exemption, and is then reported."""
    for consumer in history.consumers():
        reports = Reports(history, consumer)
        # Newest first, because fewer reports can account for a later message.
        for sent in reversed(owed_to(history, consumer)):
            if is_settled(history, consumer, sent):
                continue
            if consumer == GROUP and is_done(history, sent):
                continue
            if consumer == GROUP and keepers.is_promised(history, sent):
                continue  # see promise.py and copies.py
            found = list(uses_for_loss(history, consumer, sent))
            calls = ", ".join(map(str, history.calls_of(consumer, sent))) or "none"
            text = f"{consumer} lacks {sent}; calls: {calls}"
            unnoticed = [use for use in found if not use.reasons]
            if not found:
                yield Finding("no loss", text)
            elif unnoticed or reports.account_for(sent, found):
                yield Finding("no loss", text, (unnoticed or found)[0])
            else:
                yield Finding("losses are reported", f"{text}; {found[0]}, but no report")


def check_dead_letters(history):
    """A message that can succeed is not dead-lettered."""
    for (consumer, number), error in history.dead_letters.items():
        sent = history.sent[number]
        if sent.failures == ALWAYS:
            continue
        use = first_use("given up", history, sent) if consumer == GROUP else None
        # A keeper that never heard of the dead letter offers the job to a later replica.
        last_calls = {call.process: call for call in history.calls_of(consumer, sent)}
        for process, call in last_calls.items():
            if call.outcome != "ok":
                use = use or first_use("dead letter", history, process, sent)
        text = f"{consumer} gave up {sent} with {error}"
        yield Finding("only failures are dead-lettered", text, use)


def check_reports(history):
    """A report counts only messages that a fault has kept from its node, and each of them once."""
    counted = defaultdict(set)
    for process in history.processes:
        for at, reason, count in process.losses:
            # Only a ledger tells a process what its predecessor has reported.
            has_ledger = reason in keepers.REASONS and history.plan.has_store(process.name)
            reporter = process.name if has_ledger else process
            text = f"{process.name} reports {count} {reason} at {at:.3f}"
            if reason in REJECTIONS or history.revoked.get(process.identity, inf) < at:
                yield Finding(
                    "reports are true", text, first_use("rejection", history, process, at)
                )
                continue
            if reason == UNCLAIMED:
                yield Finding(
                    "reports are true", text, _use_for_unclaimed(history, process, at, count)
                )
                continue
            # A job is lost once, whatever the reason. A missing message is counted by each layer
            # that misses it, such as the tree, the reassembler and a FIFO subscription.
            known = counted[reporter, "job" if reason.startswith(JOB_PREFIXES) else reason]
            if reason == "kept_dropped":
                letters = _unresolved_letters(history, process, at, known)[:count]
                known.update(letters)
                if not (count := count - len(letters)):
                    continue
            found = dict(itertools.islice(reportable(history, process, at, reason, known), count))
            known.update(found)
            use = next(iter(found.values())) if len(found) == count else None
            yield Finding("reports are true", f"{text}, but only {len(found)} are lost", use)


def _use_for_unclaimed(history, process, at, count):
    """Stopped members must lack this many messages. One counts for each of their subscribers."""
    latest = {each.name: each for each in history.processes if each.ready_at < at}
    for stopped in latest.values():
        if stopped.role not in ("reader", WITNESS, "spy") or stopped.stopping_at > at:
            continue
        use = first_use("unclaimed", history, process, stopped, at)
        # A bundle counts as a whole, with the messages of other topics.
        lacking = [
            sent
            for sent in history.sent + history.unnumbered
            if sent.began_at <= at and not _has_finished(history, stopped, sent, at)
        ]
        if use and any(sent.is_job or stopped.role != "reader" for sent in lacking):
            count -= len(lacking) * (2 if stopped.name == "reader-2" else 1)
            if count <= 0:
                return use
    return None


def _has_finished(history, process, sent, at):
    calls = history.calls_of(process.name, sent)
    return any(history.is_final(call) and call.ended_at <= at for call in calls)


def _unresolved_letters(history, process, at, counted):
    """Return the dead-lettered jobs that can have left a node's failed list, which it reports."""
    resolved = {
        each.sent
        for each in history.resolutions
        if each.process.name == process.name and each.ended_at < inf
    }
    return [
        sent
        for sent in history.sent
        if sent not in counted
        and sent not in resolved
        and any(call.ended_at <= at for call in history.calls_of(GROUP, sent))
        and (sent.failures == ALWAYS or (GROUP, sent.number) in history.dead_letters)
        and _may_drop_letter(history, process, sent, at)
    ]


def _may_drop_letter(history, process, sent, at):
    """A full outbox evicts such a job first. Any other keeps it like every failed job."""
    if history.plan.has_small_store(process.name):
        return sent.publisher.identity == process.identity or process.name in KEEPERS
    return (
        sent.publisher.name == process.name
        and not history.is_confirmed(sent)
        and process in keepers.processes_of(history, process.name, sent)
        and keepers.kept_until(history, sent) <= at
    )


def reportable(history, process, at, reason, counted):
    """Yield each message that a process may report for this reason, with the exemption."""
    receivers = [each for each in history.processes if each.name == process.name]
    is_about_jobs = reason.startswith(JOB_PREFIXES)
    messages = history.sent
    if not is_about_jobs:
        # A message that arrives after all can account only for the reports before then.
        messages = sorted(messages + history.unnumbered, key=partial(_arrived_at, receivers))
    for sent in messages:
        if sent.began_at > at or sent in counted or sent.refused_at < inf:
            continue
        is_about_group = is_about_jobs or (reason in UNFINISHED and process.role == "worker")
        if is_about_group and history.is_confirmed(sent):
            use = first_use("confirmed job", history, process, sent, at)
        elif is_about_jobs:
            use = _use_for_job(history, process, sent, at)
        elif reason in UNFINISHED:
            is_owed = sent.number >= 0 and (sent.is_job or process.role == WITNESS)
            is_lost = is_owed and not is_settled(history, process.consumer, sent)
            use = next(uses_for_loss(history, process.consumer, sent), None) if is_lost else None
        elif reason == "store_unacked_evicted":
            use = None  # no run lasts for 14 days, or fills the budget for unacknowledged messages
        elif reason != "order_late" and _has_arrived(receivers, sent, at):
            use = first_use("resent", history, process, sent, reason)
        else:
            use = _use_for_gap(history, receivers, sent)
        if reason in ("order_gaps", "order_late", "sealed_unreadable", "tree_ids_missed"):
            use = use or first_use("old message", history, process, sent, at)
        if reason == "tree_ids_missed":
            use = use or first_use("open gap", history, process, sent, at)
        if use is not None:
            yield sent, use


def _arrived_at(receivers, sent):
    return min(each.arrivals.get(sent.number, inf) for each in receivers)


def _has_arrived(receivers, sent, reported_at):
    return _arrived_at(receivers, sent) < reported_at - keepers.REPORT_DELAY_S


def _use_for_gap(history, receivers, sent):
    use = first_use("not received", history, receivers, sent)
    return use or first_use("overdue", history, receivers, sent)


def _use_for_job(history, process, sent, at):
    is_holder = process.role == "worker" or process.name in keepers.keepers_of(history, sent)
    if not (is_holder and sent.is_job) or history.plan.declares(process.name):
        return None
    if process.name == sent.publisher.name and at < keepers.kept_until(history, sent):
        return None
    if sent.accepted_at == inf:
        # Its chunks do not show that `broadcast()` failed, so a fault that held up some will do.
        replicas = history.processes_of(GROUP)
        parts = [sent, *_chunks_of(history, sent)]
        found = (first_use("not received", history, replicas, each) for each in parts)
        return next(filter(None, found), None)
    if not is_settled(history, GROUP, sent):
        if history.canceled_at(sent) == inf:
            return next(uses_for_loss(history, GROUP, sent), None)
        # A canceled job is not lost, unless a replica gave it up before it heard of that.
        if use := next(uses("given up", history, sent), None):
            return use
    if (GROUP, sent.number) in history.dead_letters and sent.failures != ALWAYS:
        return next(uses("given up", history, sent), None)
    return first_use("false report", history, process, sent)


def _chunks_of(history, sent):
    """Return the chunks that a publisher sent of a large message that it did not finish."""
    return [
        each
        for each in history.unnumbered
        if (each.publisher, each.topic) == (sent.publisher, sent.topic)
        and sent.size >= each.size >= LARGE_BYTES[0]
        and each.began_at >= sent.began_at
    ]


def check_gaps(history):
    """A `Gap` includes a message that a fault has kept from its node."""
    for process in history.processes:
        receivers = history.processes_of(process.consumer)
        for gap in process.gaps:
            candidates = (
                sent
                for sent in history.sent + history.unnumbered
                if sent.publisher.name == gap.origin.name and sent.refused_at == inf
                if sent.id is None or _is_in(gap, sent)
            )
            found = (
                _use_for_gap(history, receivers, sent)
                or first_use("old message", history, process, sent, process.ended_at)
                for sent in candidates
            )
            use = next(filter(None, found), None)
            yield Finding("reports are true", f"{process.name} gets {gap}", use)


def _is_in(gap, sent):
    is_same_stream = (gap.origin, gap.epoch) == (sent.id.origin, sent.id.epoch)
    return is_same_stream and gap.first <= sent.id.seq <= gap.last


def owed_to(history, consumer):
    """Return the messages that were accepted after the consumer became ready, and are for it."""
    processes = history.processes_of(consumer)
    if consumer in history.revoked:
        return []
    ready_at = min(process.ready_at for process in processes)
    if consumer == GROUP and "declared" in history.plan:
        ready_at = 0.0
    last_stop_at = max(process.served_until for process in processes)
    return [
        sent
        for sent in history.sent
        if ready_at <= sent.began_at
        and sent.accepted_at < last_stop_at
        and (consumer == WITNESS or sent.is_job)
        and not (consumer == GROUP and keepers.predates_group(history, sent))
        and (consumer == GROUP or consumer in history.audiences.get(sent.id, [consumer]))
        and not any(
            denial.overlaps(sent.began_at, sent.began_at)
            for denial in history.own_denials[consumer, sent.topic]
        )
    ]


def is_settled(history, consumer, sent):
    """Whether the consumer has handled or dead-lettered the message."""
    is_handled = any(call.outcome == "ok" for call in history.calls_of(consumer, sent))
    return is_handled or (consumer, sent.number) in history.dead_letters


def is_done(history, sent):
    """Whether a job was handled, dead-lettered, canceled, discarded or retried."""
    if is_settled(history, GROUP, sent) or sent in history.cancellations:
        return True
    resolutions = [each for each in history.resolutions if each.sent is sent]
    if not all(each.is_retry for each in resolutions):
        return True
    # A retry that a crash has interrupted counts only if the group got it.
    return bool(resolutions) and any(
        each.accepted_at < inf or is_done(history, each)
        for each in history.sent[sent.number + 1 :]
        if each.original is (sent.original or sent)
    )


class Reports:
    """The loss reports of one consumer. Each unit of a count accounts for one message."""

    def __init__(self, history, consumer):
        self._history = history
        self._processes = history.processes_of(consumer)
        losses = sorted(loss for process in self._processes for loss in process.losses)
        for process in history.processes if consumer != GROUP else ():
            if process not in self._processes:
                losses += [loss for loss in process.losses if loss[1] == UNCLAIMED]
        self._losses = [list(loss) for loss in losses]
        self._kept_losses = defaultdict(list)  # by the keeper's name
        for process in history.processes if consumer == GROUP else ():
            kept = [list(loss) for loss in process.losses if loss[1] in keepers.REASONS]
            self._kept_losses[process.name] += kept

    def account_for(self, sent, found):
        reasons = {reason for use in found for reason in use.reasons}
        if reasons.issuperset(EXPIRED):
            return self._is_in_gap(sent) or self.has_counted(sent, {*reasons, UNCLAIMED})
        return self.has_counted(sent, reasons)

    def has_counted(self, sent, reasons):
        """Whether a report with one of these reasons has a unit left, which this uses up."""
        names = keepers.keepers_of(self._history, sent)
        for loss in itertools.chain(*(self._kept_losses[name] for name in names), self._losses):
            reported_at, reason, count = loss
            if reason in reasons and count > 0 and reported_at >= sent.began_at:
                loss[2] -= 1
                return True
        return False

    def _is_in_gap(self, sent):
        for process in self._processes:
            if any(_is_in(gap, sent) for gap in process.gaps):
                return True
            # `on_gap` names no message. It tells a new process that it has missed what came before
            # it. A running node must count its losses.
            is_new = sent.began_at < process.ready_at and process.role != "worker"
            if is_new and any(at > sent.began_at for at in process.on_gap_times):
                return True
        return False
