"""The rules of the whole-system test. Each check reads a `History`, and yields `Finding`s.

1. Joins, leaves, restarts and deploys, also of several services at once, cause no loss, reordering,
   repeat of a finished message, loss report or `Gap` (order.py, losses.py). This assumes that one
   neighbor keeps running, and so does a replica or keeper of each job, and that subscribers return
   within five minutes. A reader's backlog goes to its next process, with no exemption, and to no
   other subscriber (backlogs.py). So does a call that was cut off, marked as `redelivered`.
2. Every accepted message is handled, dead-lettered or reported through `on_loss` (losses.py).
3. Loss reports are true, unless the node could not reach whoever had the message (losses.py).
4. Once its consumer has a free slot and its key is free, a message starts within 15 s, or 45 s
   after a crash or a healed partition. The same goes for readiness. A FIFO gap or a missing key
   delays only its own publisher's messages, and suspected poison messages delay a job by two
   minutes at most. Backpressure blocks a `broadcast` for at most 15 s more than half of the cache
   TTL. A replica has at most `concurrency` calls, and `max_retrying` more unfinished jobs
   (waits.py).
5. Every node is healthy 90 s after the last fault, unless the plan leaves a cause in place. A
   keeper whose jobs have no replica is degraded.
6. A handler runs at most once, and never if the caller got `LinkError`. A call succeeds if a server
   is ready and reachable, unless the caller stops first, or the caller or its chosen server
   crashes, is cut off or is slow.
7. An exemption names an event, the nodes that it touched and a period (exemptions.py). Its uses
   are counted. `--graceful` selects the plans that meet the assumptions of rule 1, which may use
   none for a fault.
8. A durable group's job is handled or listed as failed, with no exemption, if its publisher keeps
   running or its disk returns. Unless it is declared, this assumes a path to the replicas and the
   default retention. A publisher that exits with a job that nobody has taken raises `NotCovered`.
   The list is true, a retry runs only in its group, and `OutboxFull` means that the outbox was
   nearly full and that nothing was sent (promise.py).
9. After a graceful stop of all nodes, they can start in any order and number. No declared job that
   its publisher, or with "copies" every keeper, had recorded as finished runs again or is listed as
   failed, no pending job is lost, and no loss alarm or security warning is false (finished.py). No
   subscriber repeats a message, and a node reports each one that a subscriber misses. A named
   keeper without `publishers`, a node that starts before those with stores, and a subscriber that
   starts late without a state directory have exemptions.
10. A job that `kept_by` has confirmed is handled or listed as failed, with no exemption, although
    its publisher is killed and the keepers lose their disks one at a time. `kept_by` is true, and
    succeeds if two keepers are in reach and have room. Neither its publisher nor a replica that
    sees a keeper reports such a job as lost, and only the keepers list it (copies.py, losses.py).
    An empty keeper refills, and in the end all keepers are empty (replacements.py). One hung disk
    blocks no `broadcast` for over 8 s, and its keeper catches up within a minute of recovering
    (hung_disks.py).
11. A delayed job never starts before it is due, and `retry_for` keeps its intervals (delays.py).
    Rules 1 and 4 then treat the job as newly published, and rule 5 holds while it sleeps. A broken
    replica fails no job while a healthy one is in reach (breakdowns.py). There is no exemption.

A group need not run or list a job that a call of `cancel_pending` has named, whatever came of the
call. Once that has returned, the job starts no call after 5 s (promise.py), and is not reported as
lost (losses.py). `read_jobs` returns what was published (pending_jobs.py).

Secrecy has no exemptions.
"""

from collections import Counter
from math import inf

import attrs

from tests.soak.system import (
    backlogs,
    copies,
    delays,
    events,
    finished,
    keepers,
    losses,
    order,
    promise,
    waits,
)
from tests.soak.system.exemptions import RECOVERY_S, Finding, first_use
from tests.soak.system.history import GROUP, SPREAD_S
from tests.soak.system.plan import KEEPERS
from tests.soak.system.sites import has_path, serves_requests

# The news of a handler takes this long to spread.
ADVERTISEMENT_S = 1.0


def check_health(history):
    """Rule 5."""
    for sample in history.health:
        subject = f"{sample.process.name} at {sample.at:.3f}"
        for reason in sample.reasons if sample.is_final else ():
            use = first_use("health", history, sample, reason)
            yield Finding("health returns", f"{subject}: {reason}", use)
        if not sample.reasons and (sent := stranded_job(history, sample)):
            text = f"{subject} is healthy, although {sent} has no replica"
            yield Finding(
                "stranded jobs degrade", text, first_use("no alarm", history, sample, sent)
            )


def stranded_job(history, sample):
    """Return a job that a keeper retains, if it has had time to see that no replica is left."""
    replicas = [each for each in history.processes_of(GROUP) if each.started_at < sample.at]
    if "durable" not in history.plan or not replicas:
        return None
    gone_at = max(min(each.closed_at, each.crashed_at + RECOVERY_S) for each in replicas)
    name = sample.process.name
    gone_at = max(gone_at, sample.process.ready_at)
    retention_s = history.plan.work_retention_s(name)
    for sent in losses.owed_to(history, GROUP):
        calls = history.calls_of(GROUP, sent)
        if "copies" in history.plan:
            is_keeper = name in KEEPERS and sent in history.kept_by and history.is_confirmed(sent)
        else:
            is_keeper = sent.publisher.name == name
        # A keeper has a job only once it is on its disk.
        hangs = events.hangs_of(history, [sample.process])
        held_at = max([sent.queued_by, *(at.ended_at for at in hangs if at.began_at < sample.at)])
        if (
            is_keeper
            and sample.process in keepers.processes_of(history, name, sent)
            and not keepers.adoptions_of(history, name, sent.began_at)
            and max(gone_at, held_at) + 2 * keepers.RECOVERY_S < sample.at
            and sample.at < sent.began_at + retention_s - SPREAD_S
            and not any(call.started_at < sample.at for call in calls)
            and sample.at < history.may_be_canceled_at(sent)
        ):
            return sent
    return None


def check_requests(history):
    """Rule 6."""
    for request in history.requests:
        text = f"request {request.number} of {request.caller.name} at {request.began_at:.3f}"
        text += f" to {request.servers} ran {request.runs} times: {request.outcome} {request.error}"
        if request.runs > 1 or (request.runs and request.outcome == "never ran"):
            yield Finding("RPC at most once", text)
        elif request.outcome == "wrong reply" or (request.outcome == "ok" and not request.runs):
            yield Finding("RPC replies", text)
        elif request.outcome != "ok" and must_succeed(history, request):
            yield Finding("RPC fails over", text, first_use("request", history, request))


def must_succeed(history, request):
    has_server = any(
        serves_requests(history.plan, each)
        and has_path(history.plan, request.caller.name, each.name)
        and request.ended_at < history.revoked.get(each.identity, inf)
        and each.ready_at + ADVERTISEMENT_S < request.began_at
        and request.ended_at <= each.served_until
        and not any(
            fault.overlaps(request.began_at - SPREAD_S, request.ended_at)
            for find in (events.partitions_of, events.slowdowns_of)
            for fault in find(history, [each])
        )
        for each in history.processes
    )
    return has_server and request.ended_at <= request.caller.stopping_at


def check_confirmations(history):
    """`accepted_by` succeeds, and only once a replica has had the message."""
    for each in history.confirmations:
        if each.outcome != "ok":
            text = f"{each.outcome} in {each.timeout_s:g} s for {each.sent}"
            yield Finding("accepted_by succeeds", text, first_use("confirmation", history, each))
        elif not each.was_held:
            yield Finding("accepted_by is true", f"no replica had {each.sent}")


def check_audience(history):
    """Only the identities that the publisher's policy named get a private message."""
    for consumer in history.calls:
        for call in history.all_calls(consumer):
            audience = history.audiences.get(call.sent.id)
            if audience is not None and call.process.identity not in audience:
                yield Finding(
                    "secret", f"{call.process.name} got {call.sent}, for {sorted(audience)}"
                )


def check_secrecy(history):
    """Except for its publisher, no node outside a message's audience has its key or plaintext.

    A dead letter must also stay within the audience of the message that it repeats.
    """
    for message_id, audience in history.audiences.items():
        source = history.sources.get(message_id)
        subject = f"the dead letter of {source}" if source else message_id
        allowed = allowed_holders(history, message_id, audience)
        for identity in sorted(history.plaintext_holders[message_id] - allowed):
            yield Finding("secret", f"{identity} was given {subject}, for {sorted(allowed)}")
        for ref, readers in history.keys[message_id].items():
            allowed = allowed_holders(history, message_id, readers)
            for identity, place in history.key_holders[ref].items():
                if identity not in allowed:
                    text = f"{identity} has in its {place} the key of {subject}"
                    yield Finding("secret", f"{text}, for {sorted(allowed)}")


def allowed_holders(history, message_id, readers):
    allowed = {message_id.origin.name.partition("#")[0], *readers}
    source = history.sources.get(message_id)
    if source is not None and source.id in history.audiences:
        allowed &= {source.publisher.identity, *history.audiences[source.id]}
    return allowed


def check_map_entries(history):
    """Every copy names an entry's true author, and only its audience ever has a private one."""
    for write in history.map_writes:
        for holder, author in sorted(write.named_authors, key=str):
            if author not in {each.name for each in write.authors}:
                yield Finding("map authors", f"{holder} attributes {write} to {author}")
        if write.is_lost and not write.is_interrupted:
            use = first_use("lost write", history, write)
            yield Finding("maps keep writes", f"every writer has lost {write}", use)
        if write.granted_at is None:
            continue
        identities = {each.identity for each in write.authors}
        for identity, (at, place) in write.holders.items():
            if identity not in identities and at < write.granted_at.get(identity, inf):
                yield Finding("map audience", f"{identity} has in its {place} at {at:.3f} {write}")


CHECKS = (
    losses.check_delivery,
    losses.check_dead_letters,
    losses.check_reports,
    losses.check_gaps,
    backlogs.check_resumed,
    backlogs.check_siblings,
    promise.check_kept,
    promise.check_exits,
    promise.check_canceled,
    promise.check_listed,
    promise.check_unlisted,
    promise.check_alarm,
    promise.check_retries,
    promise.check_refusals,
    promise.check_limit,
    copies.check_confirmed,
    copies.check_unlisted,
    copies.check_listed_once,
    copies.check_publisher_health,
    copies.check_kept_by,
    copies.check_hung_disks,
    delays.check_delays,
    delays.check_long_retries,
    delays.check_broken_replicas,
    order.check_once,
    order.check_no_duplicates,
    order.check_redelivered,
    order.check_exclusion,
    order.check_fifo,
    order.check_key_order,
    waits.check_waits,
    waits.check_slots,
    waits.check_readiness,
    waits.check_broadcasts,
    check_health,
    check_requests,
    check_confirmations,
    check_audience,
    check_secrecy,
    check_map_entries,
)
# Waits and order are left out, because they depend on when each publisher returns.
RESTART_CHECKS = (
    finished.check_finished,
    finished.check_pending,
    finished.check_missed,
    finished.check_alarms,
    finished.check_security_warnings,
    losses.check_dead_letters,
    losses.check_reports,
    losses.check_gaps,
    promise.check_canceled,
    promise.check_listed,
    copies.check_confirmed,
    copies.check_kept_by,
    delays.check_delays,
    delays.check_long_retries,
    order.check_once,
    order.check_no_duplicates,
    backlogs.check_siblings,
    waits.check_slots,
    check_health,
    check_audience,
    check_secrecy,
)


@attrs.frozen
class Verdict:
    """The violations as (invariant, description), and the uses by exemption and kind of event."""

    violations: list[tuple[str, str]]
    exemptions: Counter


def judge(history, checks=CHECKS):
    verdict = Verdict(list(history.violations), Counter())
    for check in checks:
        for finding in check(history):
            use = finding.use
            if use is None:
                verdict.violations.append((finding.invariant, finding.text))
            elif use.event.is_fault and history.plan.is_graceful:
                verdict.violations.append((finding.invariant, f"{finding.text}, and needs {use}"))
            else:
                verdict.exemptions[use.name, use.event.kind] += 1
    return verdict
