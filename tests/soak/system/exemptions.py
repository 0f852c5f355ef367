"""Every exemption from the rules in checks.py. Add one only if no node could have known better.

An exemption is a function that is registered for one kind of finding. It yields the `Event`s that
excuse the finding: a fault or a routine operation, the nodes that it touched and its period. For a
loss, it also yields the reasons of `Delegate.on_loss` that must account for it, or none if the
loss can go unnoticed. "Manual:" names the section that describes the behavior.
"""

from collections import defaultdict
from itertools import combinations, pairwise
from math import inf

import attrs

from plumtree_quic.queues.job_store.intake import FULL
from tests.soak.system import events, keepers
from tests.soak.system.history import ALWAYS, GROUP, SPREAD_S, WITNESS, Event
from tests.soak.system.plan import ARCHIVE, COPIES, INSTANCES, KEEPERS, LARGE_BYTES
from tests.soak.system.policies import PRIVATE_MAP, has_read_only_copies
from tests.soak.system.sites import HUB, has_path

# The figures of the manual.
REPEATED_WORK_S = 0.3  # of a crashed replica
RESUMED_WITHIN_S = 300.0  # after a graceful stop
REPEATED_AFTER_CRASH_S = 5.0
FIFO_WAIT_S = 5.0  # for an unresponsive neighbor, before the first message of a process
FAILURES_BEFORE_POISON = 3
ADOPTION_S = 10.0
# Rule 4 allows 45 s instead of 15 s after a fault, and two minutes more for poison suspects.
RECOVERY_S = 30.0
SUSPECTS_S = 120.0
# A message that a node received this shortly before it ended may not have been confirmed.
UNCONFIRMED_S = 1.0
# A simulated adoption takes only iterations of the event loop.
TRANSFER_S = 0.01
# A call to a keeper that was out of reach times out after 3 s, and is then made again.
CONFIRMING_S = 5.0

EXPIRED = (
    "tree_ids_lost",
    "tree_ids_missed",
    "tree_stale",
    "bundles_expired",
    "order_late",
    "chunks_dropped_time",
    "chunks_dropped_past",
    "sealed_unreadable",
)
UNFINISHED = ("messages_abandoned", "messages_failed", "dead_letters_unsent")
ABANDONED = ("group_dropped_abandoned",)
POISON = ("group_dropped_poison", "kept_dropped")
UNREADABLE = ("sealed_unreadable", "group_dropped_abandoned", "group_dropped_declined")
UNNOTICED = ()

NAMES = []
_EXEMPTIONS = defaultdict(list)


@attrs.frozen
class Use:
    """One use of an exemption."""

    name: str
    event: Event
    reasons: tuple[str, ...] = UNNOTICED

    def __str__(self):
        return f"{self.name}: {self.event}"


@attrs.frozen
class Finding:
    """A deviation from a rule. It is a violation unless it has the `use` of an exemption."""

    invariant: str
    text: str
    use: Use | None = None


def excuses(*kinds):
    def register(function):
        NAMES.append(function.__name__)
        for kind in kinds:
            _EXEMPTIONS[kind].append(function)
        return function

    return register


def uses(kind, history, *subject):
    """Yield every exemption that applies to a finding of this kind."""
    for function in _EXEMPTIONS[kind]:
        for result in function(history, *subject):
            yield Use(function.__name__, *(result if isinstance(result, tuple) else [result]))


def first_use(kind, history, *subject):
    """Return an exemption that applies, or None. Routine operations come before faults."""
    return min(uses(kind, history, *subject), key=lambda use: use.event.is_fault, default=None)


def uses_for_loss(history, consumer, sent):
    """Yield every exemption for a message that a consumer lacks."""
    receivers = history.processes_of(consumer)
    if consumer != GROUP or "durable" not in history.plan:
        yield from uses("not received", history, receivers, sent)
    yield from uses("not finished", history, receivers, sent)
    if consumer == GROUP:
        yield from uses("given up", history, sent)
        yield from uses("not kept", history, sent)


# --- a message does not reach a node --------------------------------------------------------------


def _ends_before_spreading(history, publisher, published_at):
    """Yield the faults that kept a message on its publisher for as long as that had it."""
    last = history.processes_of(publisher.name)[-1] if publisher.role != "worker" else publisher
    has_store = history.plan.stores_for_peers(publisher.name)
    if publisher.crashed_at < published_at + SPREAD_S and (not has_store or last.ended_at < inf):
        yield events.crash_of(publisher)
    for partition in events.partitions_of(history, [publisher]):
        is_cut_off = partition.overlaps(published_at - SPREAD_S, published_at + SPREAD_S)
        holder = last if has_store else publisher
        if is_cut_off and holder.ended_at < partition.ended_at + SPREAD_S:
            yield partition


@excuses("not received")
def publisher_ended_with_it(history, receivers, sent):
    """The message had not spread, and the publisher has no store that returns."""
    if not history.calls_of(WITNESS, sent):
        for fault in _ends_before_spreading(history, sent.publisher, sent.accepted_at):
            yield fault, UNNOTICED
    if sent.accepted_at == inf and sent.publisher.ended_at < inf:  # it never finished sending
        yield from ((fault, UNNOTICED) for fault in _faults_at_end(history, sent.publisher))


def _expires_at(history, sent, outages):
    """Return until when a node can still get a message that these outages have held up."""
    plan = history.plan
    # A node that has part of a message waits message_cache_ttl for its key or its other chunks,
    # however long peers retain them.
    has_parts = sent.id in history.audiences or sent.size >= LARGE_BYTES[0]
    is_awaited = has_parts and any(sent.began_at <= each.began_at for each in outages)
    # A slow node keeps getting parts, and later messages, which start FIFO's gap_timeout.
    if any(each.kind == "slowdown" for each in outages):
        is_awaited = has_parts or "fifo" in plan
    retention_s = plan.cache_ttl_s if is_awaited else plan.retention_s(sent.publisher.name)
    return sent.began_at + retention_s


def _outages_until_expiry(history, receivers, sent, *, with_slowdowns):
    """Return the outages that held up a message, if it had expired by their end."""
    due_at, outages = events.due_at(history, sent, receivers, with_slowdowns=with_slowdowns)
    expires_at = _expires_at(history, sent, outages)
    # Only the fast subscriber of reader-2 has no `on_gap`.
    is_owed = "slow_readers" in history.plan and receivers[0].name == "reader-2"
    if is_owed and not any(each.is_fault for each in outages):
        expires_at = max(expires_at, sent.began_at + RESUMED_WITHIN_S)  # its neighbors keep it
    return outages if due_at > expires_at else []


@excuses("not received")
def expired_before_reconnection(history, receivers, sent):
    """Its holders evicted it, or the receiver stopped waiting for its key, during an outage."""
    if outages := _outages_until_expiry(history, receivers, sent, with_slowdowns=False):
        outage = max(outages, key=lambda each: each.is_fault)
        if not outage.is_fault:
            outage = attrs.evolve(outage, kind="long downtime")
        yield outage, EXPIRED if _is_revealed(history, receivers, sent) else UNNOTICED


@excuses("not received")
def expired_during_slowdown(history, receivers, sent):
    """The receiver was too slow to fetch it in time. It was connected, so it must report that."""
    for outage in _outages_until_expiry(history, receivers, sent, with_slowdowns=True):
        if outage.kind == "slowdown":
            yield outage, EXPIRED


@excuses("not received")
def iterator_started_afresh(history, receivers, sent):
    """Without a store, an iterator starts with new messages after message_cache_ttl.

    Its only report is the `on_gap` of every join. Manual: delivery.md#restarts.
    """
    if receivers[0].name != "reader-1" or history.plan.has_store(receivers[0].name):
        return
    reasons = UNNOTICED if "fifo" in history.plan else EXPIRED  # a FIFO iterator has no `on_gap`
    for downtime in events.downtimes_of(history, receivers):
        began_at = downtime.began_at
        for partition in events.partitions_of(history, receivers):
            if partition.overlaps(began_at, began_at):
                began_at = partition.began_at
        is_long = downtime.ended_at - began_at > history.plan.cache_ttl_s
        if is_long and began_at < sent.accepted_at and sent.began_at < downtime.ended_at:
            yield Event("long downtime", downtime.names, began_at, downtime.ended_at), reasons


def _is_revealed(history, receivers, sent):
    """Whether a loss must show: its publisher runs, it was announced, or a later one arrived."""
    if sent.publisher.ended_at == inf:
        return True
    if sent.id is None:  # its publisher stopped in the middle of it
        return False
    if any(each.has_heard_of(sent.id) for each in receivers):
        return True
    arrived = {number for each in receivers for number in each.arrivals}
    return any(
        later.publisher is sent.publisher and later.id and later.position > sent.position
        for later in map(history.sent.__getitem__, arrived)
    )


@excuses("not received")
def fifo_moved_on_to_next_process(history, receivers, sent):
    """All of its holders were cut off when a message of its publisher's next process arrived.

    Without a store, that process cannot say where the previous one ended.
    """
    publisher = sent.publisher
    is_fifo = "fifo" in history.plan and receivers[0].role != WITNESS
    if not is_fifo or history.plan.has_store(publisher.name):
        return
    later = [
        each.number
        for each in history.sent
        if each.publisher.name == publisher.name and publisher.ended_at <= each.publisher.started_at
    ]
    for receiver in receivers:
        at = min((receiver.arrivals.get(number, inf) for number in later), default=inf)
        holders = [
            each
            for each in history.processes
            if each.arrivals.get(sent.number, inf) <= at < each.ended_at
        ]
        if holders and all(events.is_separated(history, receiver, each, at) for each in holders):
            _, outages = events.due_at(history, sent, [receiver])
            yield from ((each, EXPIRED) for each in outages if each.kind in ("partition", "pause"))


@excuses("not received")
def denied_before_delivery(history, receivers, sent):
    """The reader's own policy, or that of the key's holders, denied it while it was undelivered."""
    if not history.plan.has_spy or sent.id not in history.audiences:
        return
    key = receivers[0].name, sent.topic
    due_at, _ = events.due_at(history, sent, receivers)
    # If its publisher crashed before it had spread, the next process sends it from the store.
    heard = [each.arrivals.get(sent.number, inf) for each in history.processes_of(WITNESS)]
    heard_at = min(heard, default=inf)
    if history.plan.has_store(sent.publisher.name) and sent.publisher.crashed_at < heard_at < inf:
        due_at, _ = events.due_at(history, _resent(history, sent, heard_at), receivers)
    if receivers[0].identity not in history.audiences[sent.id]:  # by the publisher's policy
        yield Event("denial", [receivers[0].name], sent.began_at, due_at), EXPIRED
    for denial in history.own_denials[key]:
        if denial.overlaps(sent.began_at, due_at):
            yield denial, UNNOTICED
    # A publisher whose policy never changes grants the key to the whole audience while it runs.
    if "policies" in history.plan or sent.publisher.ended_at < due_at:
        for denial in history.denials[key]:
            if denial.overlaps(sent.began_at, due_at):
                yield denial, EXPIRED


def _resent(history, sent, at):
    """Return a message as if the process of its publisher that ran at `at` published it then."""
    publisher = [p for p in history.processes_of(sent.publisher.name) if p.started_at <= at][-1]
    return attrs.evolve(sent, publisher=publisher, began_at=at, accepted_at=at)


@excuses("not received")
def key_did_not_arrive(history, receivers, sent):
    """A fault held up the key until the receiver had stopped, or the key's only holder was gone."""
    if sent.id not in history.audiences:
        return
    due_at, outages = events.due_at(history, sent, receivers)
    faults = [each for each in outages if each.kind in ("partition", "pause")]
    faults += [each for each in events.crashes_of([sent.publisher]) if each.began_at < due_at]
    is_one_node = len({each.name for each in receivers}) == 1
    for receiver in receivers if is_one_node else ():
        for fault in faults:
            if fault.overlaps(receiver.stopping_at - SPREAD_S, receiver.closed_at):
                yield fault, ("sealed_unreadable",)
    for process in history.processes_of(sent.publisher.name):
        if process.has_lost_keys and not history.calls_of(WITNESS, sent):
            yield attrs.evolve(events.crash_of(process), kind="lost keys"), UNNOTICED


@excuses("not received")
def crashed_between_chunks(history, receivers, sent):
    """The receiver crashed while a large message was in transit."""
    if sent.size >= LARGE_BYTES[0] and receivers[0].role != "worker":
        due_at, _ = events.due_at(history, sent, receivers)
        for crash in events.crashes_of(receivers):
            if crash.overlaps(sent.began_at, due_at):
                yield crash, EXPIRED


# --- a node has a message, but does not finish it -------------------------------------------------


@excuses("not finished")
def subscriber_crashed_with_it(history, receivers, sent):
    """Without manual acks, a crash loses what had arrived."""
    if "acks" in history.plan or receivers[0].role == "worker":
        return
    is_bookmarked = False
    for process in receivers:
        has_arrived = sent.number in process.arrivals or sent.number in process.keyless
        if (has_arrived or is_bookmarked) and process.crashed_at < inf:
            yield events.crash_of(process), UNNOTICED
        # A store passes the messages that arrive during a shutdown on to the next process.
        is_late = process.arrivals.get(sent.number, -inf) >= process.stopping_at
        is_bookmarked = is_late and "stores" in history.plan


@excuses("not finished")
def failed_until_shutdown(history, receivers, sent):
    """A call that can never succeed was still being retried when its node stopped."""
    if sent.failures != ALWAYS or "acks" in history.plan or receivers[0].role == "worker":
        return
    for call in history.calls_of(receivers[0].consumer, sent)[-1:]:
        if call.process.stopping_at < call.ended_at + SPREAD_S:
            yield attrs.evolve(events.end_of(call.process), kind="failing call"), UNFINISHED


@excuses("not finished")
def dead_letter_did_not_spread(history, receivers, sent):
    """The last attempt failed, and a fault kept the dead letter from the witness."""
    for call in history.calls_of(receivers[0].consumer, sent):
        if call.outcome == "failed" and history.is_last(call, call.ended_at):
            letter = attrs.evolve(sent, publisher=call.process, id=None, size=0)
            letter.began_at = letter.accepted_at = call.ended_at
            witness = history.processes_of(WITNESS)
            for fault in _ends_before_spreading(history, call.process, call.ended_at):
                yield fault, UNNOTICED
            for fault, _ in expired_before_reconnection(history, witness, letter):
                yield fault, UNNOTICED


@excuses("given up")
def call_has_a_bug(history, sent):
    """The last attempt raised, and the group has no dead-letter topic."""
    for call in history.failed_calls(sent):
        event = Event("failing call", [call.process.name], call.started_at, call.ended_at)
        yield event, ("messages_failed", "kept_dropped")


@excuses("given up")
def last_replica_stopped(history, sent):
    """The message was in the final backlog, waited for a gap or a key, or arrived too late."""
    replicas = history.processes_of(GROUP)
    if any(each.served_until == inf for each in replicas):
        return
    last = max(replicas, key=lambda each: each.served_until)
    final = [each for each in replicas if each.ended_at >= last.served_until]
    due_at, _ = events.due_at(history, sent, replicas)
    first_stop_at = min(each.served_until for each in final)
    for use in uses("stream blocked", history, replicas, sent):
        due_at = max(due_at, use.event.ended_at)
    if due_at > first_stop_at or any(sent.id in each.backlog for each in final):
        yield Event("no replica", [each.name for each in final], first_stop_at, inf), ABANDONED


@excuses("given up", "listed")
def no_replica_can_read_it(history, sent):
    """The replicas that remain were granted `read` after it was published."""
    staying = [each for each in history.processes_of(GROUP) if each.served_until == inf]
    audience = history.audiences.get(sent.id)
    if staying and audience and not any(each.identity in audience for each in staying):
        yield Event("denial", [each.name for each in staying], sent.began_at, inf), UNREADABLE


@excuses("given up", "listed")
def blamed_for_three_failures(history, sent):
    """Three replicas crashed, or were cut off and had not returned, since it was published."""
    if not (calls := history.calls_of(GROUP, sent)):
        return
    replicas = history.processes_of(GROUP)
    # It ran alone on at most one of the replicas that crash together.
    crashes = {each.began_at: each for each in events.crashes_of(replicas)}
    faults = [each for each in crashes.values() if sent.began_at < each.began_at]
    for partition in events.partitions_of(history, replicas):
        has_ended_in_it = any(
            each.name in partition.names and partition.overlaps(each.closed_at, each.closed_at)
            for each in replicas
        )
        if partition.ended_at > (sent.began_at if has_ended_in_it else calls[-1].started_at):
            faults.append(partition)
    if len(faults) >= FAILURES_BEFORE_POISON:
        yield faults[-1], POISON


@excuses("not kept")
def no_holder_kept_it(history, sent):
    """Its publisher ended without a disk, lacked a path or the key, or had a short retention.

    So did a named keeper. With "copies", the keepers owe only the jobs that they have confirmed.
    """
    if "durable" not in history.plan:
        return
    replicas = history.processes_of(GROUP)
    obstacles = [
        (sent.began_at, use.event, use.reasons)
        for use in uses("not received", history, replicas, sent)
    ]
    for blackout in keepers.blackouts_after(history, sent):
        obstacles.append((max(sent.began_at, blackout.began_at), blackout, UNNOTICED))
    publisher = sent.publisher
    names = [publisher.name] if "copies" in history.plan else keepers.keepers_of(history, sent)
    for since, obstacle, reasons in obstacles:
        lapses = [keepers.lapse_of(history, name, sent, since) for name in names]
        if all(lapses):
            reasons += tuple(reason for each in lapses for reason in each.reasons)
            event = Event(lapses[0].kind, [*names, *obstacle.names], since, obstacle.ended_at)
            yield event, reasons + ABANDONED + keepers.REASONS if reasons else UNNOTICED
    # Replicas leave a failed job to a publisher that seems to be running.
    is_given_up = any(uses("given up", history, sent))
    for call in history.calls_of(GROUP, sent)[-1:] if is_given_up else ():
        has_crashed = call.ended_at - RECOVERY_S < publisher.crashed_at < inf
        if has_crashed and not history.plan.has_store(publisher.name):
            yield events.crash_of(publisher), UNNOTICED


@excuses("not kept")
def job_was_refused(history, sent):
    """`kept_by` said that a keeper was full, and the publisher then ended without a disk.

    Manual: failure-modes.md#jobs-that-are-not-confirmed.
    """
    publisher = sent.publisher
    confirmation = history.kept_by.get(sent)
    is_refused = confirmation is not None and FULL in confirmation.error
    if is_refused and publisher.served_until < inf and not history.plan.has_store(publisher.name):
        yield events.end_of(publisher), UNNOTICED


@excuses("dead letter", "false report")
def keepers_out_of_reach(history, process, sent):
    """A replica that stops while all keepers are away cannot know whether one will return."""
    is_durable_replica = "durable" in history.plan and process.role == "worker"
    if is_durable_replica and keepers.is_left_unkept(history, process, sent):
        names = [process.name, *keepers.keepers_of(history, sent)]
        yield Event("no keeper", names, process.stopping_at, process.closed_at)


@excuses("dead letter")
def stopped_without_reachable_replica(history, process, sent):
    """A plain group's replica that stops while cut off from all others must act as the last one."""
    if process.role != "worker" or "durable" in history.plan:
        return
    calls = [each for each in history.calls_of(GROUP, sent) if each.process is process]
    at = max(process.stopping_at, calls[-1].ended_at)
    replicas = history.processes_of(GROUP)
    staying = [each for each in replicas if each.ready_at < at < each.served_until]
    if at < inf and all(events.is_separated(history, process, each, at) for each in staying):
        partitions = events.partitions_of(history, [process, *staying])
        yield from (each for each in partitions if each.overlaps(at, at))


# --- a report is false, or is not about a message -------------------------------------------------


@excuses("false report")
def replicas_out_of_reach(history, process, sent):
    """The reporter was cut off from the replica that had the message, or that replica crashed."""
    replicas = history.processes_of(GROUP)
    calls = history.calls_of(GROUP, sent)
    done_at = min((call.ended_at for call in calls if history.is_final(call)), default=inf)
    done_at = min(done_at, history.canceled_at(sent))
    if process.role == "worker":
        for partition in events.partitions_of(history, replicas):
            is_unfinished = sent.began_at < partition.ended_at and partition.began_at < done_at + 1
            if is_unfinished and partition.overlaps(process.stopping_at, process.ended_at):
                yield partition
    elif "durable" in history.plan and process.name in keepers.keepers_of(history, sent):
        if not has_path(history.plan, process.name, "worker"):
            yield Event("no path", [process.name], 0.0, inf)
        known_at = keepers.handed_over_at(history, process.name, done_at, keepers.MEETING_S)
        for began_at, ended_at in keepers.interruptions_of(history, process.name):
            if began_at < known_at and sent.began_at < ended_at + keepers.RECOVERY_S:
                since = max(began_at, sent.began_at)
                if lapse := keepers.lapse_of(history, process.name, sent, since):
                    yield Event(lapse.kind, [process.name], began_at, ended_at)


@excuses("confirmed job")
def no_keeper_in_sight(history, process, sent, at):
    """A replica leaves alarms to the keepers only while it sees one of them."""
    first = max(sent.began_at, at - keepers.REPORT_DELAY_S)
    if process.role == "worker":
        cut_off = events.partitions_of(history, [process])
        yield from (each for each in cut_off if each.overlaps(first, at))
        if all(keepers.is_away(history, name, first, at) for name in KEEPERS):
            yield Event("no keeper", KEEPERS, first, at)


@excuses("overdue")
def holders_out_of_reach(history, receivers, sent):
    """A node gave up waiting for a message that a store still had, on the other side of a fault."""
    due_at, outages = events.due_at(history, sent, receivers)
    if due_at > sent.began_at + history.plan.cache_ttl_s:
        yield from (outage for outage in outages if outage.is_fault)


@excuses("overdue")
def resent_by_a_returning_peer(history, receivers, sent):
    """A peer that missed a restart resends what the old process may not have had, too late.

    The new process cannot tell whether its predecessor had the message. After a crash there is no
    checkpoint, so this includes the messages that such a peer has fetched from other publishers.
    """
    others = [each for each in history.processes if each not in receivers]
    for downtime in events.downtimes_of(history, receivers):
        peers = others if downtime.is_fault else [sent.publisher]
        for partition in events.partitions_of(history, peers):
            is_recent = 0 <= partition.began_at - sent.began_at < REPEATED_AFTER_CRASH_S
            if is_recent and partition.overlaps(downtime.began_at, downtime.ended_at):
                yield partition


@excuses("resent")
def delivered_before_a_crash(history, process, sent, reason):
    """Without a store, a node cannot know that its crashed predecessor had read a message.

    The key is gone if its publisher has ended too.
    """
    is_keyless = sent.id in history.audiences and sent.publisher.ended_at < inf
    if reason != "sealed_unreadable" or not is_keyless or history.plan.has_store(process.name):
        return
    if sent.number not in process.arrivals:
        for earlier in history.processes_of(process.name):
            if sent.number in earlier.arrivals and earlier.crashed_at < process.started_at:
                yield events.crash_of(earlier)


@excuses("old message")
def started_before_a_store(history, process, sent, at):
    """After a restart of all nodes, one without a store takes what a later one offers for new.

    Manual: delivery.md#fifo-order for the gap, and failure-modes.md#loss-reports for the count.
    """
    restarts = [each for each in history.cluster_restarts if each.stopped_at < process.started_at]
    if history.plan.has_store(process.name) or not restarts:
        return
    stopped_at = restarts[-1].stopped_at
    first_processes = {
        each.name: each for each in reversed(history.processes) if stopped_at < each.started_at
    }
    for name, each in first_processes.items() if sent.began_at < stopped_at else ():
        # A store can supply messages before its node is ready.
        is_later = process.started_at < each.ready_at and each.started_at < at
        if history.plan.has_store(name) and is_later:
            yield Event("late store", [name], process.started_at, each.ready_at)


@excuses("open gap")
def left_to_the_next_process(history, process, sent, at):
    """A slow node that stops counts a message that is still on its way, and gets it afterward.

    Manual: failure-modes.md#loss-reports.
    """
    is_passed_on = any(
        process.started_at < each.started_at and sent.number in each.arrivals
        for each in history.processes_of(process.name)
    )
    if process.stopping_at <= at and is_passed_on and sent.number not in process.arrivals:
        for slowdown in events.slowdowns_of(history, [process]):
            if slowdown.overlaps(sent.began_at, sent.began_at) and slowdown.overlaps(at, at):
                yield slowdown


@excuses("second copy")
def expired_on_the_named_keeper(history, sent, at):
    """The named keeper lost its copy of a declared job, and could not ask the publisher.

    Manual: failure-modes.md#jobs-without-a-declaration.
    """
    expires_at = sent.began_at + history.plan.work_retention_s(ARCHIVE)
    ends = [call.ended_at for call in history.calls_of(GROUP, sent) if history.is_final(call)]
    done_at = min([*ends, history.canceled_at(sent)])
    known_at = keepers.handed_over_at(history, ARCHIVE, done_at, keepers.MEETING_S)
    if sent.is_job and expires_at <= min(at, known_at):
        name = sent.publisher.name
        for began_at, ended_at in keepers.downtimes_of(history, name):
            if began_at < at and max(expires_at, at - keepers.REPORT_DELAY_S) < ended_at:
                yield Event("expiry", [ARCHIVE, name], began_at, ended_at)


@excuses("unclaimed")
def nobody_keeps_it_any_longer(history, process, stopped, at):
    """The stopped member has not returned in time, or the reporter has no neighbor that stays."""
    is_overdue = stopped.stopping_at + RESUMED_WITHIN_S - SPREAD_S < at
    has_neighbor = any(
        each is not process
        and each.ready_at < process.stopping_at
        and at < each.served_until
        and each.identity not in history.revoked
        and has_path(history.plan, process.name, each.name)
        and not events.is_separated(history, process, each, at)
        for each in history.processes
    )
    if is_overdue or (process.stopping_at <= at and not has_neighbor):
        kind = "long downtime" if is_overdue else "no neighbor"
        yield Event(kind, [stopped.name, process.name], stopped.stopping_at, at)


@excuses("not resumed")
def started_late_without_state(history, process, sent):
    """After a restart of all nodes, a late start without a state directory is like a first join."""
    plan = history.plan
    for restart in () if plan.has_state_dirs else history.cluster_restarts:
        is_late = restart.stopped_at < sent.began_at < process.started_at
        earlier = [each for each in history.processes_of(process.name) if each is not process]
        is_first = not any(
            restart.stopped_at < each.started_at < process.started_at for each in earlier
        )
        if is_late and is_first and not plan.has_store(process.name):
            yield Event("no state", [process.name], restart.stopped_at, process.started_at)


@excuses("rejection")
def signer_is_revoked(history, process, at):
    """Nodes reject what a revoked identity has signed, and it is disconnected from them."""
    for identity, revoked_at in history.revoked.items():
        if revoked_at < at:
            yield Event("revocation", [identity], revoked_at, inf)


# --- a finished message runs again ----------------------------------------------------------------


@excuses("repeat")
def result_lost_with_replica(history, first, second):
    """A replica crashed, or stopped while it was cut off, before it could report a result."""
    process = first.process
    unreported_s = REPEATED_WORK_S + history.delay_s
    if process.crashed_at < first.ended_at + unreported_s:
        yield events.crash_of(process)
    for partition in events.partitions_of(history, history.processes_of(GROUP)):
        separates = any(
            (each.name in partition.names) != (process.name in partition.names)
            for each in history.processes_of(GROUP)
        )
        is_unreported = separates and partition.began_at < first.ended_at + unreported_s
        if is_unreported and partition.overlaps(process.ended_at - SPREAD_S, process.ended_at):
            yield partition


@excuses("repeat", "overlap", "overtaken")
def group_was_split(history, first, second):
    """Replicas were separated for long enough for a takeover, or one joined or left meanwhile."""
    if first.process.role != "worker":
        return
    replicas = history.processes_of(GROUP)
    for partition in events.partitions_of(history, replicas):
        running = [each for each in replicas if events.is_running(each, partition)]
        if len({each.name in partition.names for each in running}) < 2:
            continue
        duration_s = partition.ended_at - partition.began_at
        has_changed = any(
            partition.overlaps(each.started_at, each.ready_at)
            or partition.overlaps(each.served_until, each.ended_at)
            for each in running
        )
        is_affected = any(
            partition.overlaps(call.started_at - SPREAD_S, call.ended_at + REPEATED_WORK_S)
            for call in (first, second)
        )
        if is_affected and (has_changed or duration_s >= history.plan.config.suspicion_timeout):
            yield partition


@excuses("repeat")
def no_keeper_knew_the_result(history, first, second):
    """All replicas ended, and no keeper that the new ones could reach had heard of the call."""
    for blackout in events.blackouts_of(history):
        if not (first.ended_at < blackout.ended_at and blackout.began_at < second.started_at):
            continue
        names = keepers.keepers_of(history, first.sent)
        if all(keepers.cannot_tell(history, name, first, second, blackout) for name in names):
            kind = blackout.kind if blackout.is_fault else "no keeper"
            yield attrs.evolve(blackout, kind=kind, names=[*blackout.names, *names])


@excuses("repeat")
def refused_job_was_admitted_at_a_restart(history, first, second):
    """A keeper that had no room for a job finds it in its store, and the replicas were replaced.

    Manual: failure-modes.md#jobs-that-repeat.
    """
    confirmation = history.kept_by.get(first.sent)
    if confirmation is None or "full" not in confirmation.error:
        return
    for process in history.processes if first.process.ended_at < second.started_at else ():
        if process.name in KEEPERS and first.sent.began_at < process.started_at < second.started_at:
            yield Event("full outbox", [process.name], first.sent.began_at, process.started_at)


@excuses("recorded repeat")
def named_keeper_missed_the_result(history, first, second):
    """It was down when the job finished, and offered it before the publisher had returned.

    Manual: failure-modes.md#replicas-that-start-before-the-publisher.
    """
    name = first.sent.publisher.name
    is_publisher_late = keepers.is_away(history, name, second.process.started_at, second.started_at)
    if "keeper" in history.plan and is_publisher_late:
        for began_at, ended_at in keepers.downtimes_of(history, ARCHIVE):
            if began_at < first.ended_at + keepers.MEETING_S and first.process.ended_at < ended_at:
                yield Event("no keeper", [ARCHIVE, name], began_at, ended_at)


@excuses("duplicate")
def crash_window(history, first, second):
    """A new process gets again what its crashed predecessor had only just received."""
    process = first.process
    since = process.served_until - REPEATED_AFTER_CRASH_S - history.delay_s
    if process.crashed_at < inf and first.ended_at > since:
        yield attrs.evolve(events.crash_of(process), began_at=since)


def _between(history, first, second):
    """Return a node's processes, from that of one call to the one before that of the other."""
    receivers = history.processes_of(first.process.name)
    return receivers[receivers.index(first.process) : receivers.index(second.process)]


def _faults_at_end(history, process):
    """Yield the faults that kept a process from telling its neighbors how it ended."""
    yield from events.crashes_of([process])
    for partition in events.partitions_of(history, [process]):
        if partition.overlaps(process.served_until - SPREAD_S, process.ended_at):
            yield partition


@excuses("unmarked")
def position_was_lost(history, first, second):
    """A process crashed or was cut off, so nobody learned which calls had started."""
    for process in _between(history, first, second):
        yield from _faults_at_end(history, process)


@excuses("duplicate")
def ended_before_catching_up(history, first, second):
    """The process crashed or was cut off while something was missing, so the next starts there.

    Manual: failure-modes.md#restarts.
    """
    since = first.ended_at + UNCONFIRMED_S
    for process in _between(history, first, second):
        for fault in _faults_at_end(history, process):
            is_short = process.served_until < process.ready_at + SPREAD_S
            is_recent = fault.began_at < first.ended_at + REPEATED_AFTER_CRASH_S
            is_awaiting = any(
                sent.began_at < since and _is_awaited_at_end(process, sent) for sent in history.sent
            )
            if is_short or is_awaiting or (is_recent and fault.kind != "crash"):
                yield fault


def _is_awaited_at_end(process, sent):
    is_missing = process.arrivals.get(sent.number, inf) > process.served_until
    is_in_transit = sent.size >= LARGE_BYTES[0] and process.started_at < sent.began_at
    return is_missing and (sent.number in process.keyless or is_in_transit)


@excuses("duplicate")
def ended_while_behind(history, first, second):
    """A slow node crashed or was cut off before an earlier message had arrived.

    Its next process can get any message again. Manual: failure-modes.md#restarts.
    """
    for process in _between(history, first, second):
        if not any(_faults_at_end(history, process)):
            continue
        due_by = process.served_until - UNCONFIRMED_S
        for slowdown in events.slowdowns_of(history, [process]):
            if slowdown.overlaps(process.served_until, process.served_until) and any(
                slowdown.began_at <= sent.accepted_at < due_by
                and process.identity in history.audiences.get(sent.id, [process.identity])
                and not any(
                    each.arrivals.get(sent.number, inf) < process.served_until
                    for each in history.processes_of(process.name)
                )
                for sent in history.sent
            ):
                yield slowdown


@excuses("duplicate")
def join_was_cut_off(history, first, second):
    """The first peer never answered. No other is trusted, so the node can skip nothing."""
    process = second.process
    if not history.plan.has_store(process.name):
        for partition in events.partitions_of(history, [process]):
            if process.started_at < partition.began_at < process.ready_at:
                yield partition


@excuses("duplicate")
def relayed_by_a_node_catching_up(history, first, second):
    """Without a checkpoint, what another node fetches after an outage looks like delayed gossip.

    The next process accepts the checkpoint only from its first peers, which may have missed it.
    """
    others = [each for each in history.processes if each.name != first.process.name]
    faults = []
    for process in _between(history, first, second):
        faults += _faults_at_end(history, process)
        cut_off = events.partitions_of(history, others)
        faults += [each for each in cut_off if each.overlaps(process.stopping_at, process.ended_at)]
    if not faults or history.plan.has_store(first.process.name):
        return
    outages = events.partitions_of(history, others)
    for name in sorted({each.name for each in others}):
        outages += events.downtimes_of(history, [each for each in others if each.name == name])
    for outage in outages:
        window_s = REPEATED_AFTER_CRASH_S if outage.is_fault else UNCONFIRMED_S
        has_missed_it = outage.began_at < first.ended_at + window_s + history.delay_s
        if has_missed_it and outage.overlaps(
            first.process.served_until - SPREAD_S, second.started_at
        ):
            yield attrs.evolve(outage, kind=faults[0].kind, names=outage.names | faults[0].names)


# --- a later job of a key starts first ------------------------------------------------------------


@excuses("overtaken")
def not_arrived_yet(history, done, overtaker):
    """Without consensus, no replica can wait for a job that it cannot see.

    With FIFO order, only another publisher's job can pass it, or an older one that comes due.
    """
    sent, later = done.sent, overtaker.sent
    is_same_publisher = sent.publisher.name == later.publisher.name
    if "fifo" in history.plan and is_same_publisher and sent.position < later.position:
        return
    replicas = history.processes_of(GROUP)
    awaited = [sent]
    if "fifo" in history.plan:
        awaited += _predecessors(history, sent)
    for each in awaited:
        arrivals = [
            replica.arrivals[each.number]
            for replica in replicas
            if replica.ready_at <= each.began_at and each.number in replica.arrivals
        ]
        if max(arrivals, default=-inf) >= later.queued_from:
            yield Event("transit", [each.publisher.name], each.began_at, max(arrivals))
    others = [each for each in history.processes if each.name != sent.publisher.name]
    if all(each.arrivals.get(sent.number, inf) >= later.queued_from for each in others):
        crashes = events.crashes_of([sent.publisher])  # only its store had the job
        yield from (each for each in crashes if each.began_at < later.began_at)
    # Each publisher's messages catch up separately.
    due_at, outages = events.due_at(history, sent, replicas)
    yield from (outage for outage in outages if outage.is_fault and later.queued_from < due_at)
    for use in uses("stream blocked", history, replicas, sent):
        if later.queued_from < use.event.ended_at:
            yield use.event


def _predecessors(history, sent):
    return [
        each
        for each in history.sent
        if each.publisher.name == sent.publisher.name
        and each is not sent
        and each.refused_at == inf
        and (each.position < sent.position if each.id else each.began_at <= sent.began_at)
    ]


@excuses("overtaken")
def fifo_looked_for_earlier_process(history, done, overtaker):
    """After a start, FIFO holds back a publisher for up to 5 s if a neighbor is unresponsive."""
    if "fifo" not in history.plan or done.sent.publisher.name == overtaker.sent.publisher.name:
        return
    faults = events.partitions_of(history, history.processes)
    for crash in events.crashes_of(history.processes):
        faults.append(attrs.evolve(crash, ended_at=crash.ended_at + RECOVERY_S))
    for process in (done.sent.publisher, *history.processes_of(GROUP)):
        last = process.ready_at + FIFO_WAIT_S + history.delay_s
        if process.started_at < overtaker.sent.began_at < min(last, process.ended_at):
            for fault in faults:
                if fault.overlaps(process.started_at, overtaker.started_at):
                    yield attrs.evolve(fault, ended_at=last)


@excuses("overtaken")
def taken_over_from_crashed_replica(history, done, overtaker):
    """A job that a crashed replica may have started waits until the others know that it runs."""
    for crash in events.crashes_of(history.processes_of(GROUP)):
        is_its_job = done.is_redelivered and done.sent.began_at < crash.began_at + RECOVERY_S
        if is_its_job and crash.began_at < overtaker.started_at:
            yield crash


@excuses("overtaken")
def keeper_was_late(history, done, overtaker):
    """New replicas began work before a keeper had offered a job that was unfinished."""
    sent = done.sent
    for blackout in keepers.blackouts_after(history, sent):
        if done.started_at < blackout.began_at:
            continue
        # A replacement that is stopped again works before the blackout ends.
        began_work_at = blackout.ended_at
        if blackout.began_at < overtaker.process.started_at:
            began_work_at = min(began_work_at, overtaker.started_at)
        # A keeper offers a large message only once it has published all of it.
        is_unsent = sent.size >= LARGE_BYTES[0] and blackout.ended_at < sent.accepted_at
        is_slow = _is_slow_to_offer(history, sent, overtaker)
        if is_unsent or is_slow or keepers.is_late(history, sent, began_work_at):
            yield blackout
        # A replica that restarts under its old name can still find the job in a peer's cache.
        is_abandoned = blackout.began_at < sent.publisher.ended_at < began_work_at
        if is_abandoned and "stores" not in history.plan and "keeper" not in history.plan:
            yield Event("no keeper", [sent.publisher.name], sent.publisher.ended_at, began_work_at)


def _is_slow_to_offer(history, sent, overtaker):
    """Whether a keeper can have needed longer than replicas hold up other publishers for it.

    Manual: failure-modes.md#durable-and-declared-groups.
    """
    if sent.publisher.name == overtaker.sent.publisher.name:
        return False
    since = overtaker.process.started_at
    backlog = [
        each
        for each in history.sent
        if each.began_at <= since
        and any(since < call.started_at for call in history.calls_of(GROUP, each))
    ]
    # A named keeper offers the jobs of one publisher after those of another.
    if "copies" in history.plan and sum(each.size for each in backlog) >= LARGE_BYTES[-1]:
        return True
    return any(
        (each.size >= LARGE_BYTES[0] or "bandwidth" in history.plan)
        and each.publisher.name == sent.publisher.name
        and each.began_at <= sent.began_at
        for each in backlog
    )


@excuses("overtaken")
def no_replica_could_decrypt_it(history, done, overtaker):
    """A kept job loses its place if its key moves on while none of its readers is running."""
    sent = done.sent
    audience = history.audiences.get(sent.id)
    if "durable" not in history.plan or audience is None:
        return
    readers = [each for each in history.processes_of(GROUP) if each.identity in audience]
    for call in history.all_calls(GROUP):
        at = call.started_at
        is_later = call.sent.key == sent.key and call.sent.began_at > sent.began_at
        is_blind = is_later and at <= overtaker.started_at and call.process not in readers
        if is_blind and not any(each.ready_at <= at < each.ended_at for each in readers):
            yield Event("denial", [call.process.name], sent.began_at, at)
            return


@excuses("overtaken")
def arrived_after_its_gap(history, done, overtaker):
    """A job that the replicas had reported as lost, or declined, still arrived."""
    process = overtaker.process
    if process.identity not in history.audiences.get(done.sent.id, [process.identity]):
        for at, reason, _ in process.losses:
            if reason == "group_dropped_declined" and at < done.started_at:
                yield Event("denial", [process.name], done.sent.began_at, at)
    reports = [loss for each in history.processes for loss in each.losses]
    if any(done.sent.began_at < at and reason in EXPIRED for at, reason, _ in reports):
        replicas = history.processes_of(GROUP)
        yield from (use.event for use in uses("not received", history, replicas, done.sent))


# --- a message or a node waits --------------------------------------------------------------------
# These yield the period that does not count toward the wait.


@excuses("wait", "not ready")
def downlink_was_slow(history, processes, sent=None):
    """The consumer itself was slow. A slow member does not excuse the wait of another."""
    for slowdown in events.slowdowns_of(history, processes):
        yield attrs.evolve(slowdown, ended_at=slowdown.ended_at + RECOVERY_S)


@excuses("wait", "not ready", "blocked")
def recovering_from_fault(history, processes, sent=None):
    """The consumer, or the publisher, crashed or was cut off."""
    touched = [*processes, *([sent.publisher] if sent else [])]
    for fault in events.crashes_of(touched) + events.partitions_of(history, touched):
        healed_at = min(
            (each.healed_at for each in history.partitions if each.began_at == fault.began_at),
            default=fault.ended_at,
        )
        yield attrs.evolve(fault, ended_at=healed_at + RECOVERY_S)


@excuses("blocked")
def own_disk_hung(history, processes):
    """A keeper accepts the retry of a failed job only once that is on its disk."""
    yield from events.hangs_of(history, processes)


@excuses("wait", "stream blocked")
def behind_a_gap_or_key(history, receivers, sent):
    """The message waits for its key, or with FIFO for an earlier one that a fault has lost.

    FIFO orders whole bundles, so it also waits for the keys of the rest of its burst.
    """
    awaited = [sent] if sent.id in history.audiences else []
    if "fifo" in history.plan and receivers[0].role != WITNESS and sent.id is not None:
        arrived = {number for each in receivers for number in each.arrivals}
        burst = [
            each
            for each in history.sent
            if (each.publisher, each.began_at) == (sent.publisher, sent.began_at)
            and each.id in history.audiences
        ]
        awaited += [
            each for each in _predecessors(history, sent) + burst if each.number not in arrived
        ]
        awaited += [
            each
            for each in history.unnumbered
            if each.publisher.name == sent.publisher.name and each.position < sent.position
        ]
    # After gap_timeout, a private message can wait as long again for its key.
    timeout_s = history.plan.cache_ttl_s * (2 if "private" in history.plan else 1)
    for each in awaited:
        for use in uses("not received", history, receivers, each):
            since = max(events.due_at(history, each, receivers)[0], sent.began_at)
            yield attrs.evolve(use.event, began_at=sent.began_at, ended_at=since + timeout_s)


@excuses("wait")
def behind_an_unreadable_job(history, receivers, sent):
    """A new reader cannot see an earlier job's key, so it waits until that job is finished."""
    if receivers[0].role != "worker" or "keys" not in history.plan:
        return
    process = history.calls_of(GROUP, sent)[0].process
    for job in history.sent:
        audience = history.audiences.get(job.id, [process.identity])
        if job.began_at <= sent.began_at and process.identity not in audience:
            final = next(filter(history.is_final, history.calls_of(GROUP, job)), None)
            if final is not None:
                yield Event("denial", [process.name], process.ready_at, final.ended_at)


@excuses("wait")
def poison_suspects_ran_alone(history, receivers, sent):
    """After a second failure of a replica, the jobs that it had taken over run alone."""
    if receivers[0].role == "worker":
        faults = events.crashes_of(receivers) + events.partitions_of(history, receivers)
        for fault in sorted(faults, key=lambda each: each.began_at)[1:]:
            yield attrs.evolve(fault, ended_at=fault.ended_at + RECOVERY_S + SUSPECTS_S)


@excuses("wait")
def publisher_was_down(history, receivers, sent):
    """The only holder of a message had stopped, and returned with its store."""
    if history.plan.has_store(sent.publisher.name) and sent.publisher.role != "worker":
        is_cut_off = any(each.is_fault for each in events.due_at(history, sent, receivers)[1])
        is_kept = receivers[0].role == "worker" and keepers.blackouts_after(history, sent)
        if is_cut_off or is_kept:
            yield from events.downtimes_of(history, history.processes_of(sent.publisher.name))


@excuses("wait")
def waited_for_adoption(history, receivers, sent):
    """The instance that had the job was down, and its sibling had not yet run for 10 s."""
    name = sent.publisher.name
    if name not in INSTANCES or receivers[0].role != "worker":
        return
    heirs = history.processes_of(keepers.sibling_of(name))
    for old in keepers.processes_of(history, name, sent):
        due = ((max(old.ended_at, each.ready_at) + ADOPTION_S, each) for each in heirs)
        adopted_at = min((at for at, heir in due if at < heir.served_until), default=inf)
        later = [each.ready_at for each in history.processes_of(name)]
        back_at = min((at for at in later if old.ended_at < at), default=inf)
        if old.ended_at < inf:
            yield attrs.evolve(events.end_of(old), ended_at=min(adopted_at, back_at))
    if keepers.adoptions_of(history, name, sent.began_at):
        yield from events.downtimes_of(history, heirs)
        yield from recovering_from_fault(history, heirs)


# --- a resolved job is listed ---------------------------------------------------------------------


@excuses("listed again")
def adoption_left_two_copies(history, listing, resolution):
    """The adopter crashed, and the publisher returned before the next attempt.

    Neither can then open the other's store, so each lists its copy until that one is resolved.
    """
    sent = resolution.sent
    name = sent.publisher.name
    if listing.process.name == resolution.process.name:
        return
    adoptions = [each.began_at for each in keepers.adoptions_of(history, name, sent.began_at)]
    for old, new in pairwise(keepers.processes_of(history, name, sent)):
        attempts = [at for at in adoptions if old.ended_at <= at <= new.started_at]
        if attempts and new.started_at <= listing.at:
            for crash in events.crashes_of(history.processes_of(keepers.sibling_of(name))):
                if 0 <= crash.began_at - max(attempts) <= TRANSFER_S:
                    yield crash


@excuses("listed again")
def resolution_had_not_spread(history, listing, resolution):
    """The keepers had yet to compare, or the one that resolved the job lost its disk first.

    A keeper lists a retried job until the retry is on its disk.
    Manual: failure-modes.md#jobs-that-repeat.
    """
    if "copies" not in history.plan:
        return
    name = resolution.process.name
    writers = [listing.process.name] if resolution.is_retry else []
    compared_at = keepers.compared_at(history, resolution.ended_at, writers)
    if listing.process.name != name and listing.at < compared_at:
        yield Event("transit", [name], resolution.ended_at, compared_at)
    for loss in history.disk_losses:
        if name in loss.names and resolution.ended_at <= loss.began_at < min(
            compared_at, listing.at
        ):
            yield loss


# --- a canceled job starts ------------------------------------------------------------------------


@excuses("canceled job ran")
def replica_missed_the_cancellation(history, cancellation, call):
    """The replica was cut off, and had not caught up when it started the job."""
    for partition in events.partitions_of(history, [call.process]):
        is_unaware = partition.began_at < cancellation.confirmed_at + SPREAD_S
        if is_unaware and call.started_at < partition.ended_at + SPREAD_S:
            yield partition


@excuses("canceled job ran")
def keeper_missed_the_cancellation(history, cancellation, call):
    """Another keeper offered its copy while the node that had canceled the job was away.

    A named keeper without `publishers` hears of a cancellation only from a replica. One with
    `publishers` misses it only if it is away too, or cannot store it.
    """
    name = cancellation.process.name
    first, last = cancellation.began_at, call.started_at
    unaware = [
        other
        for other in history.plan.keeper_names
        if other == ARCHIVE
        or any(
            other != name and began_at < last and first < ended_at
            for began_at, ended_at in keepers.obstacles_to_confirming(history, other)
        )
    ]
    if unaware and keepers.is_away(history, name, max(first, call.process.started_at), last):
        yield Event("no keeper", [name, *unaware], first, last)


# --- a node is not healthy ------------------------------------------------------------------------


@excuses("health")
def policy_still_denies(history, sample, reason):
    """A reader lacks `read`, or the node is revoked."""
    process = sample.process
    if process.identity in history.revoked:
        yield Event("revocation", [process.name], history.revoked[process.identity], inf)
    is_unwelcome = process.name == HUB and "own_policies" in history.plan
    if is_unwelcome and "failing to get the key" in reason:  # only its own policy grants `read`
        yield Event("denial", [HUB], 0.0, inf)
    for (name, topic), denials in history.denials.items():
        if name == process.name and (f"'{topic}'" in reason or "failing to get the key" in reason):
            yield from (each for each in denials if each.overlaps(sample.at, sample.at))


@excuses("health")
def denied_writer_kept_an_old_audience(history, sample, reason):
    """A writer that is denied the map cannot learn that an entry's audience has changed.

    It keeps refusing the entry to a reader that an earlier policy left out, and does not say which
    entry that is. Manual: failure-modes.md#shared-maps.
    """
    name = sample.process.name
    is_refused = reason.startswith(f"map '{PRIVATE_MAP}' was refused entries whose authors")
    was_denied = any(each.began_at < sample.at for each in history.denials[name, PRIVATE_MAP])
    if is_refused and was_denied and not has_read_only_copies(history.plan):
        for writer in history.processes:
            if writer.name != name and writer.ready_at < sample.at < writer.ended_at:
                denials = history.denials[writer.name, PRIVATE_MAP]
                yield from (each for each in denials if each.overlaps(sample.at, sample.at))


@excuses("health")
def key_is_lost(history, sample, reason):
    """A keeper retains, or a reader still waits for, a message whose key nobody can give it.

    A durable subscription waits until the message expires.
    Manual: monitoring.md#plumtreecannotdecrypt.
    """
    process = sample.process
    is_durable = "acks" in history.plan and process.role == "reader"
    for sent in history.sent + history.unnumbered:
        audience = history.audiences.get(sent.id)
        waits_until = max(sent.began_at, process.started_at) + history.plan.cache_ttl_s + SPREAD_S
        if is_durable:
            waits_until = max(waits_until, sent.began_at + history.plan.store_retention_s)
        is_awaited = f"the key of '{sent.topic}'" in reason and sample.at < waits_until
        is_kept = process.name in keepers.keepers_of(history, sent) and f"group '{GROUP}'" in reason
        if audience is None or not (is_awaited or is_kept):
            continue
        if not history.plaintext_holders[sent.id]:
            for use in uses("not received", history, [process], sent):
                yield attrs.evolve(use.event, ended_at=inf if is_kept else waits_until)
        # Only the process that published it could say that it predates this reader's permission.
        if is_awaited and process.identity not in audience and sent.publisher.ended_at < inf:
            yield Event("denial", [process.name], sent.began_at, waits_until)


@excuses("health")
def job_has_just_failed(history, sample, reason):
    """The operator has yet to see it."""
    first, last = sample.at - SPREAD_S, sample.at + SPREAD_S
    for each in history.resolutions if "failed" in reason else ():
        if each.process is sample.process and first < each.began_at < last:
            yield Event("failing call", [each.process.name], first, last)


@excuses("health")
def last_jobs_were_unconfirmed(history, sample, reason):
    """No later call shows that the keepers work. Manual: monitoring.md#plumtreejobsunconfirmed."""
    calls = [each for each in history.kept_by.values() if each.sent.publisher is sample.process]
    ended = [each for each in calls if each.ended_at <= sample.at]
    last = max(ended, key=lambda each: each.ended_at, default=None)
    if "had unconfirmed jobs" in reason and last and last.outcome == "NotCovered":
        event = Event("no confirmation", [sample.process.name], last.ended_at, last.ended_at + 300)
        if event.overlaps(sample.at, sample.at):
            yield event


@excuses("health")
def member_was_not_replaced(history, sample, reason):
    """Fewer replicas of an identity run than before a crash, so one is still missing.

    To its peers, a replica that was alone in a partition throughout its shutdown has crashed.
    """
    members = history.processes_of(GROUP) if reason.startswith("this node has lost") else []
    for identity in sorted({each.identity for each in members}):
        replicas = [each for each in members if each.identity == identity]
        remaining_count = sum(each.is_serving for each in replicas)
        isolated = [each for each in replicas if _stopped_in_isolation(history, each)]
        for crash in events.crashes_of(replicas) + [events.end_of(each) for each in isolated]:
            if remaining_count < sum(events.is_running(each, crash) for each in replicas):
                yield attrs.evolve(crash, ended_at=inf)


def _stopped_in_isolation(history, process):
    return any(
        each.names == {process.name}
        and each.began_at <= process.stopping_at
        and process.closed_at < each.healed_at
        for each in history.partitions
    )


@excuses("health")
def network_has_no_path(history, sample, reason):
    """The plan's hub is all that connects some nodes."""
    name = sample.process.name
    is_about_links = reason.startswith("connected to only") or "no other member can dial" in reason
    is_about_group = f"'{GROUP}'" in reason and not has_path(history.plan, name, "worker")
    if history.plan.has_hub and (is_about_links or is_about_group):
        yield Event("no path", [name], 0.0, inf)


@excuses("no alarm")
def nobody_remembers_the_group(history, sample, sent):
    """The keeper could reach neither a replica, nor a member that had seen one."""
    name = sample.process.name
    processes = keepers.processes_of(history, name, sent)
    if not has_path(history.plan, name, "worker"):
        yield Event("no path", [name], 0.0, inf)
    elif not keepers.knows_group(history, name, processes, sample.at):
        yield Event("no replica", [name], sample.process.started_at, sample.at)


# --- a call fails ---------------------------------------------------------------------------------


@excuses("request")
def caller_or_server_failed(history, request):
    """The caller, or a server that it chose, crashed, was cut off or was slow."""
    touched = [each for each in history.processes if each.name in request.servers]
    touched.append(request.caller)
    for fault in events.partitions_of(history, touched) + events.slowdowns_of(history, touched):
        if fault.overlaps(request.began_at - SPREAD_S, request.ended_at):
            yield fault
    for crash in events.crashes_of(touched):
        if crash.overlaps(request.began_at - RECOVERY_S, request.ended_at):
            yield crash
    for identity, revoked_at in history.revoked.items():
        if identity in request.servers and revoked_at < request.ended_at:
            yield Event("revocation", [identity], revoked_at, inf)


@excuses("confirmation")
def publisher_or_replica_failed(history, confirmation):
    """`accepted_by` timed out while the publisher or a replica was away."""
    sent = confirmation.sent
    first, last = sent.began_at, sent.accepted_at + confirmation.timeout_s
    touched = [sent.publisher, *history.processes_of(GROUP)]
    if "fifo" in history.plan:  # replicas wait for what its predecessor did not send
        touched += history.processes_of(sent.publisher.name)
    if not has_path(history.plan, sent.publisher.name, "worker"):
        yield Event("no path", [sent.publisher.name], 0.0, inf)
    for event in [*events.blackouts_of(history), *events.partitions_of(history, touched)]:
        if event.overlaps(first - SPREAD_S, last):
            yield event
    for crash in events.crashes_of(touched):
        if crash.overlaps(first - RECOVERY_S, last):
            yield crash
    if sent.publisher.stopping_at < last:
        yield events.end_of(sent.publisher)


@excuses("confirmation")
def job_failed_first(history, confirmation):
    """The group had given up on the job when its publisher asked.

    Manual: api.md#receiptaccepted_by.
    """
    sent = confirmation.sent
    for call in history.failed_calls(sent) if confirmation.is_dropped else ():
        if call.ended_at < sent.accepted_at + confirmation.timeout_s:
            yield Event("failing call", [call.process.name], call.started_at, call.ended_at)


@excuses("not confirmed")
def too_few_keepers_could_confirm(history, confirmation):
    """While the call ran, no `COPIES` keepers had room, a working disk and a path to the publisher.

    They need those for `CONFIRMING_S`, or for the whole call if that was shorter.
    Manual: failure-modes.md#jobs-that-are-not-confirmed.
    """
    sent = confirmation.sent
    publisher = sent.publisher
    first = sent.accepted_at
    last = min(confirmation.ended_at, first + confirmation.timeout_s)
    full = [
        name
        for name in KEEPERS
        if history.plan.has_small_store(name) and f"{name}: {FULL}" in confirmation.error
    ]
    faults = events.partitions_of(history, [publisher])
    if publisher.served_until < inf:
        faults.append(attrs.evolve(events.end_of(publisher), ended_at=inf))
    for names in combinations([name for name in KEEPERS if name not in full], COPIES):
        periods = [(each.began_at, each.ended_at) for each in faults]
        periods += [at for name in names for at in keepers.obstacles_to_confirming(history, name)]
        if _has_time_to_confirm(periods, first, last):
            return
    yield from (each for each in faults if each.overlaps(first, last))
    yield Event("full outbox" if full else "no keeper", KEEPERS, first, last)


def _has_time_to_confirm(obstacles, first, last):
    """Whether these periods leave enough of a call free. Nodes need `SPREAD_S` after each."""
    needed_s = min(CONFIRMING_S, last - first)
    for began_at, ended_at in sorted(obstacles):
        if began_at <= first + needed_s:
            first = max(first, ended_at + SPREAD_S)
    return needed_s <= last - first


# --- a change to a map is lost --------------------------------------------------------------------


@excuses("lost write")
def holders_lost_their_files(history, write):
    """The author crashed, stopped while it was cut off, or got an old file."""
    yield from _ends_before_spreading(history, write.author, write.at)
    if write.author.crashed_at < write.at + SPREAD_S:
        yield events.crash_of(write.author)
    for restore in history.restores:
        if write.author.name in restore.names and restore.overlaps(write.at - 1.0, write.at + 1.0):
            yield restore
