"""Rule 4: a message starts, and a node becomes ready, within 15 s.

A message waits while its key is free and its consumer has a free slot. A group assigns each job to
one replica, so the slots that count are those of that owner, even if it ends up lending the job.
Before the owner was ready, they are those of every replica.

A job that waits for a retry holds its slot, except for `max_retrying` of them on each replica. It
gives the slot up when its retry moves, or sleeps with `retry_for`, and then waits like a new job.
A job that sleeps begins to wait when it is due.

A job that full keepers have refused is not owed once its publisher and the replicas are gone. Rule
1 lets it be lost, so it may also run late, when a keeper restarts with room.
"""

import itertools
from collections import Counter, defaultdict
from math import inf

import attrs

from plumtree_quic.queues.job_store.intake import FULL
from tests.soak.system.delays import retry_period
from tests.soak.system.exemptions import Finding, uses
from tests.soak.system.history import GROUP, WITNESS, Process, Sent
from tests.soak.system.losses import owed_to
from tests.soak.system.plan import LARGE_BYTES, READER_CONCURRENCY

MAX_WAIT_S = 15.0


@attrs.define
class Turn:
    """The time for which a message holds its key, through its attempts on one node."""

    sent: Sent
    process: Process
    started_at: float
    ended_at: float
    is_repeat: bool
    due_at: float


def check_waits(history):
    for consumer in history.consumers():
        receivers = history.processes_of(consumer)
        turns = turns_of(history, consumer)
        full = {process: _when_full(history, process, turns) for process in receivers}
        absent = list(_gaps([(each.ready_at, each.served_until) for each in receivers], 0.0, inf))
        owed = set(owed_to(history, consumer))
        is_keyed = "keys" in history.plan and consumer not in (WITNESS, "reader-1")
        freed_at = defaultdict(float)
        for turn in turns:
            sent, process = turn.sent, turn.process
            key = sent.key if is_keyed else sent.number
            since = max(sent.accepted_at, turn.due_at, freed_at[key])
            freed_at[key] = max(freed_at[key], turn.ended_at)
            if turn.is_repeat or sent not in owed or turn.started_at - since <= MAX_WAIT_S:
                continue
            if consumer == GROUP and _is_refused_and_unheld(history, sent):
                continue
            busy = absent + _when_owner_was_full(history, turn, full)
            text = f"{sent} could start at {since:.3f}, and did at {turn.started_at:.3f}"
            found = uses("wait", history, receivers, sent)
            yield from _judge(f"{text} on {process.name}", since, turn.started_at, busy, found)


def _is_refused_and_unheld(history, sent):
    confirmation = history.kept_by.get(sent)
    is_refused = confirmation is not None and FULL in confirmation.error
    return is_refused and any(uses("not kept", history, sent))


def _when_owner_was_full(history, turn, full):
    """Return the periods in which a message had to wait for a slot."""
    records = history.owners.get(turn.sent.id, []) if turn.process.consumer == GROUP else []
    owners = [process for at, process in records if at <= turn.started_at]
    is_borrowed = owners and turn.process not in owners
    owner = owners[-1] if is_borrowed else turn.process
    periods = list(full[owner])
    for first, last in itertools.chain(*full.values()):
        periods.append((first, min(last, owner.ready_at)))
    return periods


def check_slots(history):
    """A replica has at most `concurrency` calls, and `max_retrying` more unfinished jobs."""
    plan = history.plan
    turns = turns_of(history, GROUP)
    for process in history.processes_of(GROUP):
        for at, calls, jobs in load_of(history, process, turns):
            if calls > plan.concurrency or jobs > plan.concurrency + plan.max_retrying:
                text = f"{process.name} has {calls} calls and {jobs} unfinished jobs at {at:.3f}"
                yield Finding("concurrency is limited", text)


def check_readiness(history):
    for process in history.processes:
        if process.identity not in history.revoked:
            last = min(process.ready_at, process.served_until)
            text = f"{process.name} was not ready from {process.started_at:.3f} to {last:.3f}"
            found = uses("not ready", history, history.processes_of(process.consumer))
            yield from _judge(text, process.started_at, last, [], found)


def check_broadcasts(history):
    """`broadcast` waits for a slow member for at most half of the cache TTL."""
    for sent in history.sent:
        if sent.accepted_at < inf and sent.size < LARGE_BYTES[0]:
            text = f"{sent} was accepted only at {sent.accepted_at:.3f}"
            since = sent.began_at + history.plan.cache_ttl_s / 2
            found = uses("blocked", history, [sent.publisher])
            yield from _judge(text, since, sent.accepted_at, [], found)


def _judge(text, first, last, busy, found):
    """Yield a finding if the wait is too long, with the exemption that makes it short enough."""
    if _free_s(busy, first, last) <= MAX_WAIT_S:
        return
    for use in found:
        busy.append((use.event.began_at, use.event.ended_at))
        if _free_s(busy, first, last) <= MAX_WAIT_S:
            yield Finding("waits are bounded", text, use)
            return
    yield Finding("waits are bounded", f"{text}: {_free_s(busy, first, last):.1f} s unexplained")


def turns_of(history, consumer):
    turns = []
    for calls in history.calls[consumer].values():
        latest = {}
        is_done = False
        due_at = calls[0].sent.due_at if consumer == GROUP else -inf
        for call in calls:
            if call.attempt > 1 and call.process in latest:
                latest[call.process].ended_at = call.ended_at
            else:
                turn = Turn(
                    call.sent, call.process, call.started_at, call.ended_at, is_done, due_at
                )
                latest[call.process] = turn
                turns.append(turn)
            if call.released_at < inf:
                latest.pop(call.process).ended_at = call.released_at
                if "retry_for" in history.plan:
                    due_at = retry_period(call)[1]
            is_done = is_done or history.is_final(call)
    return sorted(turns, key=lambda turn: turn.started_at)


def _when_full(history, process, turns):
    """Return the periods in which all slots of a process were taken."""
    slots = history.plan.concurrency if process.consumer == GROUP else READER_CONCURRENCY
    max_retrying = history.plan.max_retrying if process.consumer == GROUP else 0
    load = load_of(history, process, turns)
    return [
        (at, next_at)
        for (at, calls, jobs), (next_at, _, _) in itertools.pairwise(load)
        if max(calls, jobs - max_retrying) >= slots
    ]


def load_of(history, process, turns):
    """Yield the time, the number of calls and the number of unfinished jobs after each change."""
    changes = defaultdict(Counter)
    for name, periods in (("calls", history.all_calls(process.consumer)), ("jobs", turns)):
        for each in periods:
            if each.process is process:
                changes[each.started_at][name] += 1
                changes[each.ended_at][name] -= 1
    load = Counter()
    for at in sorted(changes):
        load.update(changes[at])
        yield at, load["calls"], load["jobs"]


def _gaps(periods, first, last):
    """Yield the parts of the time from `first` to `last` that no period covers."""
    for began_at, ended_at in sorted(periods):
        if began_at >= last:
            break
        if began_at < ended_at:
            if first < began_at:
                yield first, began_at
            first = max(first, ended_at)
    if first < last:
        yield first, last


def _free_s(busy, first, last):
    return sum(ended_at - began_at for began_at, ended_at in _gaps(busy, first, last))
