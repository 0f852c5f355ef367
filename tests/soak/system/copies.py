"""Rule 10: a job that `kept_by` has confirmed is run, canceled or listed as failed."""

from math import inf

from tests.soak.system import events, keepers, losses
from tests.soak.system.exemptions import Finding, first_use
from tests.soak.system.history import GROUP
from tests.soak.system.hung_disks import CALM_S
from tests.soak.system.plan import COPIES, KEEPERS, LARGE_BYTES

# A publisher leaves a keeper behind once it has missed two flow queries.
MAX_BLOCKED_S = 8.0


def is_closed(history, sent):
    """Whether a job or a retry of it was handled, dead-lettered, canceled or discarded."""
    jobs = history.with_retries(sent)
    if any(each in history.cancellations for each in jobs):
        return True
    return any(losses.is_settled(history, GROUP, each) for each in jobs) or any(
        each.sent in jobs and not each.is_retry for each in history.resolutions
    )


def is_kept(history, sent, disks):
    """Whether enough disks have a job, or a keeper can know that it needs no copy anymore."""
    if sent in history.cancellations:
        return True
    is_resolved = any(each.sent is sent for each in history.resolutions)
    has_run = not sent.is_buggy and any(map(history.is_final, history.calls_of(GROUP, sent)))
    return has_run or is_resolved or sum(disk.has_job(sent.id) for disk in disks) >= COPIES


def check_confirmed(history):
    """A confirmed job is closed, or a keeper lists it at the end. There is no exemption."""
    listings = (each for each in history.listings if each.process.name in KEEPERS)
    last_listings = {each.process: each for each in listings if each.process.is_serving}
    listed = {sent.original or sent for each in last_listings.values() for sent in each.jobs}
    for sent in filter(history.is_confirmed, history.kept_by):
        if not (is_closed(history, sent) or sent in listed):
            jobs = history.with_retries(sent)
            calls = [str(call) for each in jobs for call in history.calls_of(GROUP, each)]
            text = f"{GROUP} lacks {sent}; calls: {', '.join(calls) or 'none'}"
            yield Finding("confirmed jobs are kept", text)


def check_unlisted(history):
    """Every keeper that has room lists a failed job, once it has had time to hear of it."""
    for sent in () if "full_outbox" in history.plan else history.kept_by:
        calls = history.failed_calls(sent)
        if not (calls and history.is_confirmed(sent)):
            continue
        reported_at = keepers.handed_over_at(history, KEEPERS[0], calls[-1].ended_at)
        resolved = (each.began_at for each in history.resolutions if each.sent is sent)
        gone_at = min([*resolved, history.may_be_canceled_at(sent)])
        for listing in history.listings:
            if listing.process.name not in KEEPERS:
                continue
            since = max(reported_at, listing.process.started_at)
            is_missing = since < listing.at < gone_at and sent not in listing.jobs
            if is_missing and keepers.compared_at(history, since) < listing.at:
                text = f"{listing.process.name} omits {sent} at {listing.at:.3f}"
                yield Finding("failed jobs are listed", text)
                break


def check_listed_once(history):
    """A publisher does not list a job that the keepers have confirmed."""
    for listing in history.listings:
        for sent in listing.jobs if listing.process.name not in KEEPERS else ():
            if history.is_confirmed(sent) and history.kept_by[sent].ended_at < listing.at:
                text = f"{listing.process.name} lists {sent} at {listing.at:.3f}"
                yield Finding("only keepers list confirmed jobs", text)


def check_publisher_health(history):
    """A publisher whose jobs are all confirmed does not report that they lack a replica."""
    for sample in history.health if "copies" in history.plan else ():
        process = sample.process
        jobs = [each for each in history.sent if each.publisher is process and each.is_job]
        if process.role != "api" or not jobs or not all(map(history.is_confirmed, jobs)):
            continue
        for reason in sample.reasons:
            if f"group '{GROUP}'" in reason:
                text = f"{process.name} at {sample.at:.3f}: {reason}"
                yield Finding("no alarm without a loss", text)


def check_kept_by(history):
    """`kept_by` succeeds, and only once enough disks have the job, or it is closed."""
    for each in history.kept_by.values():
        if each.outcome == "ok" and not each.was_held:
            yield Finding("kept_by is true", f"too few disks had {each.sent}")
        elif each.outcome not in ("ok", "waiting"):
            text = f"{each.outcome} in {each.timeout_s:g} s for {each.sent}: {each.error}"
            yield Finding("kept_by succeeds", text, first_use("not confirmed", history, each))


def check_hung_disks(history):
    """One keeper's hung disk does not hold up `broadcast`. waits.py covers all other faults."""
    faults = events.crashes_of(history.processes) + history.slowdowns
    faults += events.partitions_of(history, history.processes)
    for name in KEEPERS:  # without a majority of keepers, a publisher waits
        faults += events.downtimes_of(history, history.processes_of(name))
    for sent in history.sent:
        first, last = sent.began_at, sent.accepted_at
        is_blocked = first + MAX_BLOCKED_S < last < inf and sent.size < LARGE_BYTES[0]
        if is_blocked and not any(each.overlaps(first - CALM_S, last) for each in faults):
            for hang in history.disk_hangs:
                is_own = sent.publisher.name in hang.names
                if not is_own and hang.overlaps(first, last - MAX_BLOCKED_S):
                    text = f"{sent} was accepted only at {last:.3f}, during the {hang}"
                    yield Finding("a hung disk blocks no publisher", text)
