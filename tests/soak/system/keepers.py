"""What the keepers of a durable group promise for a message, derived from a `History`.

A keeper carries a message through a fault if it still has it when it next reaches a working
replica. Otherwise it has a `Lapse`, and only a lapse of every keeper excuses a loss. A
publisher has none while its process or disk survives, unless it cannot reach the group or its
store's retention is short.
"""

from math import inf

import attrs

from plumtree_quic.queues.protocol.job_store.offer_planner import CALL_TIMEOUT_S
from tests.soak.system import events
from tests.soak.system.history import GROUP, SPREAD_S, WITNESS
from tests.soak.system.plan import ARCHIVE, INSTANCES, KEEPERS, WORK_RETENTION_S
from tests.soak.system.sites import has_path

# The time that a keeper needs to find a ready replica, and to hand over its messages.
RECOVERY_S = 5.0
# The time that a keeper needs to learn of the group.
MEETING_S = 2.0
# `Delegate.on_loss` is called at most every 10 s, and stores expire messages in batches.
REPORT_DELAY_S = 15.0
# Keepers compare every 5 s. A retry is fetched in one round, and can be closed in the next.
COMPARISON_S = 15.0
REASONS = ("kept_expired", "kept_abandoned", "kept_dropped")


@attrs.frozen
class Lapse:
    """The kind of fault by which a keeper lost a message, and the reasons that can report it."""

    kind: str
    reasons: tuple[str, ...] = ()


def keepers_of(history, sent):
    """Return the names of a message's keepers."""
    return [sent.publisher.name, *history.plan.keeper_names]


def is_declared(history, sent):
    """Whether a job's publisher has declared the group, and its disk is in use at the end.

    With "copies", whether the keepers have confirmed it.
    """
    if "copies" in history.plan:
        return history.is_confirmed(sent)
    return history.plan.declares(sent.publisher.name) and _has_survived(history, sent.publisher)


def is_promised(history, sent):
    """Whether a job is declared, or its publisher can keep it until the end of the run."""
    if is_declared(history, sent):
        return True
    name = sent.publisher.name
    return (
        "durable" in history.plan
        and _has_survived(history, sent.publisher)
        and has_path(history.plan, name, "worker")
        and retention_s(history, name, sent) >= WORK_RETENTION_S
    )


def _has_survived(history, publisher):
    """Whether a process, or else its disk, is in use at the end."""
    if not history.plan.has_store(publisher.name):
        return publisher.served_until == inf
    return any(
        each.identity == publisher.identity and each.ended_at == inf for each in history.processes
    )


def retention_s(history, name, sent):
    """Return how long a keeper retains a job. Until it knows the group, only its cache does."""
    plan = history.plan
    if plan.has_store(name):
        return plan.work_retention_s(name)
    is_known = knows_group(history, name, [sent.publisher], sent.began_at + plan.cache_ttl_s)
    return plan.work_retention_s(name) if is_known else plan.cache_ttl_s


def kept_until(history, sent):
    """Return until when a job's publisher must keep it, unless it is done."""
    publisher = sent.publisher
    expires_at = sent.began_at + retention_s(history, publisher.name, sent)
    if history.plan.has_store(publisher.name):
        return expires_at
    return min(expires_at, publisher.served_until)


def may_hold(history, name, sent):
    """Whether a named keeper can have got a job while its publisher ran."""
    return any(
        each.started_at < sent.publisher.ended_at and sent.began_at < each.ended_at
        for each in history.processes_of(name)
    )


def predates_group(history, sent):
    """Whether a job was published before a default group's first start that any node remembers.

    The witness remembers the group, and stops only together with all other nodes.
    """
    if not history.plan.has_default_group or history.plan.has_store(sent.publisher.name):
        return False
    starts = (each.started_at for each in history.processes_of(WITNESS))
    since = max((at for at in starts if at <= sent.began_at), default=0.0)
    return not any(
        each.started_at <= sent.began_at and since < each.ended_at
        for each in history.processes_of(GROUP)
    )


def sibling_of(name):
    return INSTANCES[1 - INSTANCES.index(name)]


def adoptions_of(history, name, since=0.0):
    """Return the adoptions of an instance's store after this time."""
    return [each for each in history.adoptions if name in each.names and since < each.began_at]


def processes_of(history, name, sent):
    """Return the processes of a keeper that can have had the message."""
    if not history.plan.has_store(name):
        return [sent.publisher]
    return [each for each in history.processes_of(name) if each.ended_at >= sent.began_at]


def absences_of(history, name):
    """Yield the periods in which a keeper, or its adopter, was down or cut off from a replica."""
    yield from _own_absences(history, name)
    for adoption in adoptions_of(history, name)[:1]:
        later = _own_absences(history, sibling_of(name))
        yield from ((first, last) for first, last in later if adoption.began_at < last)


def downtimes_of(history, name):
    """Yield the periods from each stop or crash of a keeper until it was ready again."""
    processes = history.processes_of(name)
    for old, new in zip(processes, [*processes[1:], None], strict=True):
        if (stopped_at := min(old.stopping_at, old.crashed_at)) < inf:
            yield stopped_at, new.ready_at if new else inf


def hangs_of(history, name):
    """Return the periods in which a keeper's disk hung."""
    hangs = events.hangs_of(history, history.processes_of(name))
    return [(each.began_at, each.ended_at) for each in hangs]


def _own_absences(history, name):
    yield from downtimes_of(history, name)
    yield from partitions_of(history, name)


def partitions_of(history, name):
    processes = history.processes_of(name) + history.processes_of(GROUP)
    for partition in events.partitions_of(history, processes):
        yield partition.began_at, partition.ended_at + SPREAD_S


def interruptions_of(history, name):
    """Yield the periods in which a keeper can have lacked a working replica."""
    yield from ((each.began_at, each.ended_at) for each in history.blackouts)
    yield from partitions_of(history, name)
    if history.plan.has_store(name):
        yield from absences_of(history, name)


def blackouts_after(history, sent):
    """Return the blackouts that can have interrupted a message's way to its call."""
    return [
        each for each in events.blackouts_of(history) if sent.began_at < each.ended_at + RECOVERY_S
    ]


def handed_over_at(history, name, since, duration_s=RECOVERY_S):
    """Return when a keeper has first had `duration_s` with a working replica, after `since`."""
    periods = [(each.began_at, each.ended_at) for each in history.blackouts]
    for began_at, ended_at in sorted([*periods, *absences_of(history, name)]):
        if began_at < since + duration_s:
            since = max(since, ended_at)
    return since + duration_s


def compared_at(history, since, writers=()):
    """Return when all three keepers have first been together for `COMPARISON_S`, after `since`.

    The keepers in `writers` have a job to store, so their disks must also work.
    """
    absences = [each for name in KEEPERS for each in absences_of(history, name)]
    absences += [each for name in writers for each in hangs_of(history, name)]
    for began_at, ended_at in sorted(absences):
        if began_at < since + COMPARISON_S:
            since = max(since, ended_at)
    return since + COMPARISON_S


def obstacles_to_confirming(history, name):
    """Return the periods in which a keeper was down, was cut off or could not write."""
    partitions = events.partitions_of(history, history.processes_of(name))
    cut_off = [(each.began_at, each.ended_at) for each in partitions]
    return [*downtimes_of(history, name), *cut_off, *hangs_of(history, name)]


def lapse_of(history, name, sent, since):
    """Return why a keeper may not have offered a message after `since`, or None if it must."""
    plan = history.plan
    if name == sent.publisher.name and is_promised(history, sent):
        return None
    if not has_path(plan, name, "worker"):
        return Lapse("no path")
    processes = processes_of(history, name, sent)
    if name == ARCHIVE and not any(sent.number in each.arrivals for each in processes):
        return Lapse("no keeper")
    is_key_unspread = sent.id in history.audiences and not history.calls_of(WITNESS, sent)
    if is_key_unspread and any(
        each.has_lost_keys for each in history.processes_of(sent.publisher.name)
    ):
        return Lapse("lost keys")
    needed_until = handed_over_at(history, name, since)
    expires_at = sent.began_at + retention_s(history, name, sent)
    ended_at = inf if plan.has_store(name) else min(processes[0].stopping_at, processes[0].ended_at)
    lost_at = min(expires_at, ended_at)
    if lost_at > needed_until:
        return None
    kind = "expiry" if expires_at < ended_at else "no keeper"
    has_crashed = any(
        lost_at <= each.crashed_at < needed_until + REPORT_DELAY_S for each in processes
    )
    if has_crashed or not knows_group(history, name, processes, lost_at):
        return Lapse(kind)
    if ended_at <= expires_at and was_handed_over(history, sent, ended_at):
        return Lapse(kind)
    return Lapse(kind, ("kept_expired", "kept_abandoned"))


def was_handed_over(history, sent, stopping_at):
    """Whether a replica can have confirmed a message to a stopping keeper, and crashed later."""
    replicas = history.processes_of(GROUP)
    return any(stopping_at < each.crashed_at < inf and sent.id in each.held for each in replicas)


def knows_group(history, name, processes, at):
    """Whether a keeper had met a replica by then, or the witness, which remembers the group."""
    if history.plan.declares(name):
        return True
    if history.plan.has_store(name):
        met_at = history.processes_of(name)[0].ready_at
    else:  # it asks once it has published
        met_at = min(each.began_at for each in history.sent if each.publisher is processes[0])
    if handed_over_at(history, name, met_at, MEETING_S) < at:
        return True
    for partition in events.partitions_of(history, processes):
        if partition.overlaps(met_at, met_at + MEETING_S):
            met_at = partition.ended_at
    return any(
        witness.ready_at < replica.ready_at + MEETING_S < min(met_at, replica.served_until)
        and met_at + MEETING_S < min(at, witness.served_until)
        for witness in history.processes_of(WITNESS)
        for replica in history.processes_of(GROUP)
    )


def is_away(history, name, first, last):
    """Whether a keeper was out of the replicas' reach at some time between `first` and `last`."""
    return not has_path(history.plan, name, "worker") or any(
        began_at < last and first < ended_at for began_at, ended_at in absences_of(history, name)
    )


def is_left_unkept(history, replica, sent):
    """Whether a replica stopped with a message while all its keepers were away."""
    first, last = replica.stopping_at, replica.closed_at
    if sent.id not in replica.held or last == inf:
        return False
    # A replica relies on the named keeper once it has heard from it, and for the messages that
    # were published since that process started.
    has_restarted = any(
        sent.began_at < each.started_at < last for each in history.processes_of(ARCHIVE)
    )
    is_unsure = replica.ready_at == inf or has_restarted
    names = [sent.publisher.name] if is_unsure else keepers_of(history, sent)
    return all(
        is_away(history, name, first, last)
        or (not history.plan.has_store(name) and sent.publisher.ended_at < last)
        for name in names
    )


def is_late(history, sent, began_work_at):
    """Whether a keeper of the message was away when the new replicas waited for it."""
    first, last = began_work_at - RECOVERY_S, began_work_at + RECOVERY_S
    return any(is_away(history, name, first, last) for name in keepers_of(history, sent))


def cannot_tell(history, name, call, repeat, blackout):
    """Whether a keeper had no record of a call, or was out of reach, when it was repeated."""
    has_no_ledger = not history.plan.has_store(name) and (
        call.sent.publisher.ended_at < repeat.started_at
    )
    return (
        has_no_ledger
        or may_have_missed(history, name, call, blackout)
        or is_away(history, name, repeat.process.started_at, repeat.started_at)
    )


def may_have_missed(history, name, call, blackout):
    """Whether a keeper can have been away from the end of a call until a blackout."""
    if not has_path(history.plan, name, "worker"):
        return True
    # A keeper learns nothing while its call to a replica that has crashed is timing out.
    crashes = [each.crashed_at for each in history.processes_of(GROUP)]
    timeouts = [(at, at + CALL_TIMEOUT_S) for at in crashes if at < blackout.began_at]
    known_at = call.ended_at
    for began_at, ended_at in sorted([*absences_of(history, name), *timeouts]):
        if began_at < known_at + MEETING_S and known_at < ended_at:
            known_at = ended_at + MEETING_S
    return known_at > max(call.ended_at, blackout.began_at)
