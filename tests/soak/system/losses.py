"""The main invariant: every accepted message is handled, dead-lettered or reported as lost.

A missing message must pass two tests. It needs a cause from the manual's list, "When messages can
be lost", so a report does not excuse a loss in a graceful run. And a report on the consumer's own
nodes must account for it, unless the manual says that this loss can go unnoticed. For a
durable group, a cause counts only if it defeats the message's keepers too, and they may report it.
"""

import itertools
from collections import Counter, defaultdict
from math import inf

import attrs

from tests.soak.system import keepers
from tests.soak.system.history import ALWAYS, GROUP, REJOIN_S, SPREAD_S, WITNESS
from tests.soak.system.plan import LARGE_BYTES

# The manual asks for this much margin in message_cache_ttl.
RETENTION_MARGIN_S = 60.0
FAILURES_BEFORE_POISON = 3

# The reasons of `Delegate.on_loss` that can account for each cause.
EXPIRED = (
    "tree_ids_lost",
    "tree_ids_missed",
    "tree_stale",
    "order_late",
    "chunks_dropped_time",
    "chunks_dropped_past",
    "sealed_unreadable",
)
ABANDONED = ("group_dropped_abandoned",)
POISON = ("group_dropped_poison", "kept_dropped")
UNREADABLE = ("sealed_unreadable", "group_dropped_abandoned", "group_dropped_declined")


@attrs.frozen
class Cause:
    """Why a message may be lost. Without `reasons`, the loss can go unnoticed."""

    text: str
    reasons: tuple[str, ...] = ()


def check_delivery(history):
    """Yield a violation for each message that is missing without a cause, or without a report."""
    for consumer in history.consumers():
        reports = Reports(history, consumer)
        # Newest first, because fewer reports can account for a later message.
        for sent in reversed(owed_to(history, consumer)):
            if is_settled(history, consumer, sent):
                continue
            causes = list(causes_of_loss(history, consumer, sent))
            calls = ", ".join(map(str, history.calls_of(consumer, sent))) or "none"
            text = f"{consumer} lacks {sent}; calls: {calls}"
            if not causes:
                yield "no loss", text
            elif all(cause.reasons for cause in causes) and not reports.account_for(sent, causes):
                yield "losses are reported", f"{text}; {causes[0].text}, but nothing reports it"


def check_dead_letters(history):
    """A message that can succeed is dead-lettered only as poison, or if nobody else has it."""
    for (consumer, number), error in history.dead_letters.items():
        sent = history.sent[number]
        if consumer != GROUP or sent.failures == ALWAYS or any(group_causes(history, sent)):
            continue
        replicas = [call.process for call in history.calls_of(GROUP, sent)]
        is_durable = "durable" in history.plan
        if not (is_durable and replicas and keepers.is_left_unkept(history, replicas[-1], sent)):
            yield "only failures are dead-lettered", f"{sent} was given up with {error}"


def check_false_reports(history):
    """A durable group's nodes report no more losses than they can have had."""
    if "durable" not in history.plan:
        return
    reported = defaultdict(Counter)
    for process in history.processes:
        for _, reason, count in process.losses:
            if reason.startswith(("kept_", "group_dropped_")):
                # Without a store, a keeper gets its predecessor's messages back from its peers'
                # caches, and cannot know that they were reported.
                started_at = 0.0 if history.plan.has_store(process.name) else process.started_at
                reported[process.name, started_at][reason] += count
    orders = [each for each in history.sent if each.topic.startswith("orders.")]
    for (name, _), counts in reported.items():
        at_risk = sum(may_report(history, name, sent) for sent in orders)
        if counts.total() > at_risk:
            yield "no false reports", f"{name} reports {dict(counts)}, with {at_risk} at risk"


def may_report(history, name, sent):
    """Whether a keeper or a replica can have had reason to take a message for lost.

    A keeper does not know whether another one, or a peer's cache, still delivers the message. A
    replica that stops does not know whether a keeper will return.
    """
    if replicas := [each for each in history.processes_of(GROUP) if each.name == name]:
        if sent.accepted_at == inf:  # its publisher ended in the middle of it
            return True
        return any(causes_of_loss(history, GROUP, sent)) or any(
            keepers.is_left_unkept(history, each, sent) for each in replicas
        )
    if name not in keepers.keepers_of(history, sent):
        return False
    if any(group_causes(history, sent)):
        return True
    done_at = min(
        (call.ended_at for call in history.calls_of(GROUP, sent) if history.is_final(call)),
        default=inf,
    )
    known_at = keepers.handed_over_at(history, name, done_at, keepers.MEETING_S)
    return any(
        began_at < known_at
        and sent.began_at < ended_at + keepers.RECOVERY_S
        and keepers.lapse_of(history, name, sent, max(began_at, sent.began_at))
        for began_at, ended_at in keepers.interruptions_of(history, name)
    )


def owed_to(history, consumer):
    """Return the messages that were accepted after the consumer became ready, and are for it."""
    processes = history.processes_of(consumer)
    if consumer in history.revoked:
        return []
    ready_at = min(process.ready_at for process in processes)
    last_stop_at = max(min(process.stopping_at, process.ended_at) for process in processes)
    return [
        sent
        for sent in history.sent
        if ready_at <= sent.began_at
        and sent.accepted_at < last_stop_at
        and (consumer == WITNESS or sent.topic.startswith("orders."))
        and (consumer == GROUP or consumer in history.audiences.get(sent.id, [consumer]))
        and history.denied_until.get((consumer, sent.topic), -inf) < sent.began_at
    ]


def is_settled(history, consumer, sent):
    """Whether the consumer has handled or dead-lettered the message."""
    calls = history.calls_of(consumer, sent)
    if (consumer, sent.number) in history.dead_letters:
        return True
    if any(call.outcome == "ok" for call in calls):
        return True
    failed = [call for call in calls if call.outcome == "failed"]
    if consumer == GROUP:
        failed = list(filter(history.is_final, failed))
        return any(is_cut_short(history, call.process, call.ended_at) for call in failed)
    # Without a group or manual acks, a subscriber that stops gives up its retries. Its node may
    # reject the dead letter by then, which is logged.
    is_durable = "acks" in history.plan
    return any(
        (history.is_final(call) and is_cut_short(history, call.process, call.ended_at))
        or (not is_durable and gives_up_unseen(history, call))
        for call in failed
    )


def gives_up_unseen(history, call):
    process = call.process
    is_drained = process.ended_at < inf and "drain" in history.plan
    has_no_letter = "dead_letters" not in history.plan or is_drained
    return process.stopping_at < call.ended_at + SPREAD_S and (
        has_no_letter or is_cut_short(history, process, call.ended_at)
    )


def is_cut_short(history, publisher, published_at):
    """Whether a fault can have kept a message on its publisher until it was gone."""
    if publisher.crashed_at < published_at + SPREAD_S:
        return True
    for began_at, healed_at in partitions_of(history, publisher.name):
        if began_at - SPREAD_S < published_at < healed_at + REJOIN_S:
            has_expired = healed_at + RETENTION_MARGIN_S > published_at + history.plan.cache_ttl_s
            if has_expired or publisher.ended_at < healed_at + REJOIN_S:
                return True
    return False


def partitions_of(history, *names):
    for partition in history.partitions:
        if partition.names.intersection(names):
            yield partition.began_at, partition.healed_at


def downtimes_of(history, consumer):
    """Yield the periods from a reader's stop until one of its later processes was ready."""
    processes = history.processes_of(consumer)
    for index, old in enumerate(processes[:-1]):
        ready_at = min(each.ready_at for each in processes[index + 1 :])
        yield min(old.stopping_at, old.crashed_at), ready_at


def causes_of_loss(history, consumer, sent):
    """Yield each documented reason why the consumer may lack this message."""
    if consumer != GROUP:
        yield from network_causes(history, consumer, sent)
        yield from reader_causes(history, consumer, sent)
        return
    if "durable" in history.plan:
        yield from durable_causes(history, sent)
    else:
        yield from network_causes(history, consumer, sent)
    yield from group_causes(history, sent)


def durable_causes(history, sent):
    """Yield the faults through which none of a message's keepers could carry it."""
    faults = [(sent.began_at, cause) for cause in network_causes(history, GROUP, sent)]
    for blackout in keepers.blackouts_after(history, sent):
        faults.append((max(sent.began_at, blackout.began_at), Cause("all replicas were gone")))
    for since, cause in faults:
        names = keepers.keepers_of(history, sent)
        lapses = [keepers.lapse_of(history, name, sent, since) for name in names]
        if all(lapses):
            reasons = cause.reasons + tuple(reason for each in lapses for reason in each.reasons)
            text = ", and ".join([cause.text, *(each.text for each in lapses)])
            yield Cause(text, reasons + ABANDONED + keepers.REASONS if reasons else ())


def network_causes(history, consumer, sent):
    """Yield the reasons why a message, or its key, may never reach the consumer."""
    plan, publisher = history.plan, sent.publisher
    processes = history.processes_of(consumer)
    has_spread = bool(history.calls_of(WITNESS, sent))
    has_ended = publisher.ended_at < inf
    if has_ended and not has_spread and is_cut_short(history, publisher, sent.accepted_at):
        yield Cause("its publisher ended before it had spread")
    outages = list(partitions_of(history, publisher.name, *(each.name for each in processes)))
    if consumer != GROUP:
        outages += downtimes_of(history, consumer)
    # A node waits for a key for message_cache_ttl, however long it retains the message.
    is_key_at_risk = sent.id in history.audiences and ("policies" in plan or plan.has_hub)
    retention_s = plan.cache_ttl_s if is_key_at_risk else plan.retention_s(publisher.name)
    for began_at, ended_at in outages:
        is_affected = began_at - SPREAD_S < sent.accepted_at and sent.began_at < ended_at + REJOIN_S
        if is_affected and ended_at + RETENTION_MARGIN_S > sent.began_at + retention_s:
            reasons = EXPIRED if is_revealed(history, consumer, sent) else ()
            yield Cause("it expired during an outage", reasons)
    for began_at, healed_at in partitions_of(history, publisher.name):
        is_in_transit = sent.began_at < began_at < sent.accepted_at + SPREAD_S
        is_overtaken = "fifo" in plan and consumer != WITNESS and sent.size >= LARGE_BYTES[0]
        if is_in_transit and is_overtaken and healed_at > sent.began_at + plan.cache_ttl_s:
            yield Cause("its publisher was cut off for longer than gap_timeout", EXPIRED)
    # A publisher whose policy never changes grants the key to the whole audience while it runs.
    needs_other_holder = "policies" in plan or (has_ended and "own_policies" in plan)
    is_disputed = sent.id in history.audiences and (consumer, sent.topic) in history.ever_denied
    if needs_other_holder and is_disputed:
        yield Cause("the holders of its key have another policy", EXPIRED)


def reader_causes(history, consumer, sent):
    """Yield the reasons why a subscriber without a group may lose a message when its node stops."""
    is_bookmarked = False
    for process in history.processes_of(consumer):
        has_arrived = sent.number in process.arrivals or sent.number in process.keyless
        has_crashed_with_it = (has_arrived or is_bookmarked) and process.crashed_at < inf
        if "acks" not in history.plan and has_crashed_with_it:
            yield Cause("the subscriber crashed with it")
        # A store passes the messages that arrive during a shutdown on to the next process.
        is_late = process.arrivals.get(sent.number, -inf) >= process.stopping_at
        is_bookmarked = is_late and "stores" in history.plan
        stopped_at = min(process.stopping_at, process.crashed_at)
        is_in_transit = (
            sent.began_at < process.ended_at and stopped_at < sent.accepted_at + SPREAD_S
        )
        if sent.size >= LARGE_BYTES[0] and is_in_transit and not has_arrived:
            yield Cause("the subscriber restarted while it was in transit", EXPIRED)
        # Only `reader-1` iterates, and has no bookmark to resume from.
        is_iterator = consumer == "reader-1" and "acks" not in history.plan
        needs_key_at_stop = is_in_transit and sent.id in history.audiences
        if is_iterator and "stores" in history.plan and needs_key_at_stop:
            yield Cause("the node stopped before the key arrived", ("sealed_unreadable",))
        # Its peers do not hear that it left, and so do not resend what lacked a key.
        for began_at, healed_at in partitions_of(history, process.name):
            is_key_cut_off = sent.began_at < began_at < sent.accepted_at + SPREAD_S
            has_left_unheard = began_at < process.closed_at and process.stopping_at < healed_at
            if (
                sent.id in history.audiences
                and is_key_cut_off
                and has_left_unheard
                and not has_arrived
            ):
                yield Cause(
                    "the subscriber left in a partition, without its key", ("sealed_unreadable",)
                )


def is_revealed(history, consumer, sent):
    """Whether the gap must show: the publisher still runs, or a later message of it arrived."""
    if sent.publisher.ended_at == inf:
        return True
    if sent.id is None:  # its publisher stopped in the middle of it
        return False
    arrived = {number for each in history.processes_of(consumer) for number in each.arrivals}
    return any(
        later.publisher is sent.publisher and later.id and later.position > sent.position
        for later in map(history.sent.__getitem__, arrived)
    )


def group_causes(history, sent):
    """Yield the reasons why the group may give up a message that it has."""
    replicas = history.processes_of(GROUP)
    staying = [each for each in replicas if each.stopping_at == each.ended_at == inf]
    if not staying:
        yield Cause("the last replica stopped", ABANDONED)
    audience = history.audiences.get(sent.id, [each.identity for each in staying])
    if staying and not any(each.identity in audience for each in staying):
        yield Cause("no replica can read it", UNREADABLE)
    has_started = bool(history.calls_of(GROUP, sent))
    if has_started and failures_with(history, sent) >= FAILURES_BEFORE_POISON:
        yield Cause("three replicas failed with it", POISON)


def failures_with(history, sent):
    """Count the crashes and partitions of replicas since a message was published.

    It ran alone on at most one of the replicas that crash together.
    """
    replicas = history.processes_of(GROUP)
    crashes = len({each.crashed_at for each in replicas if sent.began_at < each.crashed_at < inf})
    partitions = partitions_of(history, *(each.name for each in replicas))
    return crashes + sum(sent.began_at < healed_at for _, healed_at in partitions)


class Reports:
    """The loss reports of one consumer. Each unit of a count accounts for one message."""

    def __init__(self, history, consumer):
        self._history = history
        self._processes = history.processes_of(consumer)
        self._has_gaps = "fifo" in history.plan and consumer != WITNESS
        losses = sorted(loss for process in self._processes for loss in process.losses)
        self._losses = [list(loss) for loss in losses]
        self._kept_losses = defaultdict(list)  # by the keeper's name
        for process in history.processes if consumer == GROUP else ():
            kept = [list(loss) for loss in process.losses if loss[1] in keepers.REASONS]
            self._kept_losses[process.name] += kept

    def account_for(self, sent, causes):
        reasons = {reason for cause in causes for reason in cause.reasons}
        if reasons.issuperset(EXPIRED) and self._is_in_gap(sent):
            return True
        names = keepers.keepers_of(self._history, sent)
        for loss in itertools.chain(*(self._kept_losses[name] for name in names), self._losses):
            reported_at, reason, count = loss
            if reason in reasons and count > 0 and reported_at >= sent.began_at:
                loss[2] -= 1
                return True
        return False

    def _is_in_gap(self, sent):
        for process in self._processes:
            for gap in process.gaps:
                is_same_stream = (gap.origin, gap.epoch) == (sent.id.origin, sent.id.epoch)
                if is_same_stream and gap.first <= sent.id.seq <= gap.last:
                    return True
            # `on_gap` names no message. It stands for a `Gap` with FIFO order, and tells a new
            # process that it has missed what came before it. A running node must count its losses.
            replaces_gap = self._has_gaps and process.name != "reader-1"
            is_new = sent.began_at < process.ready_at and process.role != "worker"
            if (replaces_gap or is_new) and any(at > sent.began_at for at in process.on_gap_times):
                return True
        return False
