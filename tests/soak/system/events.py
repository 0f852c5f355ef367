"""Finds the faults and routine operations of a `History`, as `Event`s."""

from math import inf

from tests.soak.system.history import GROUP, SPREAD_S, Event


def crash_of(process):
    return Event("crash", [process.name], process.crashed_at, process.crashed_at)


def crashes_of(processes):
    return [crash_of(each) for each in processes if each.crashed_at < inf]


def end_of(process):
    """Return the crash or the graceful stop of a process that has ended."""
    if process.crashed_at < inf:
        return crash_of(process)
    return Event("stop", [process.name], process.stopping_at, process.closed_at)


def start_of(process):
    return Event("start", [process.name], process.started_at, process.ready_at)


def partitions_of(history, processes):
    """Return the partitions and pauses of these nodes. Each lasts until its nodes have rejoined."""
    names = {process.name for process in processes}
    return [
        Event(each.kind, each.names, each.began_at, each.healed_at + each.rejoin_s)
        for each in history.partitions
        if each.names & names
    ]


def slowdowns_of(history, processes):
    names = {process.name for process in processes}
    return [each for each in history.slowdowns if each.names & names]


def hangs_of(history, processes):
    names = {process.name for process in processes}
    return [each for each in history.disk_hangs if each.names & names]


def is_separated(history, one, other, at):
    """Whether a partition or a pause was between two nodes at this time."""
    return any(
        each.overlaps(at, at) and not {one.name, other.name} <= each.names
        for each in partitions_of(history, [one, other])
    )


def downtimes_of(history, processes):
    """Yield the periods from a node's stop or crash until one of its later processes was ready."""
    for index, old in enumerate(processes[:-1]):
        ready_at = min(each.ready_at for each in processes[index + 1 :])
        yield Event(end_of(old).kind, [old.name], old.served_until, ready_at)


def outages_of(history, publisher, receivers, *, with_slowdowns):
    """Return the periods in which a publisher's messages could not reach a node or the group."""
    outages = partitions_of(history, [publisher, *receivers]) + hangs_of(history, receivers)
    if len({each.name for each in receivers}) == 1:
        outages += downtimes_of(history, receivers)
    if with_slowdowns:
        outages += slowdowns_of(history, receivers)
    return sorted(outages, key=lambda outage: outage.began_at)


def due_at(history, sent, receivers, *, with_slowdowns=True):
    """Return when a message must have arrived, and the outages that held it up until then."""
    reachable_at = min(sent.accepted_at, sent.publisher.ended_at)
    delays = []
    for outage in outages_of(history, sent.publisher, receivers, with_slowdowns=with_slowdowns):
        if outage.overlaps(sent.began_at, reachable_at + SPREAD_S):
            reachable_at = max(reachable_at, outage.ended_at)
            delays.append(outage)
    return reachable_at + SPREAD_S, delays


def blackouts_of(history):
    """Yield the periods in which a durable group had no working replica."""
    replicas = history.processes_of(GROUP)
    for each in history.blackouts:
        ended = [one for one in replicas if each.began_at <= one.ended_at <= each.ended_at]
        kind = "crash of all replicas" if crashes_of(ended) else "stop of all replicas"
        yield Event(kind, [one.name for one in ended], each.began_at, each.ended_at)


def is_running(process, event):
    return event.overlaps(process.started_at, process.ended_at)
