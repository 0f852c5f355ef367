"""Rule 8: a job is kept until it is done, and its publisher tells the truth about it."""

import itertools
from math import ceil, inf

from tests.soak.system import keepers, losses
from tests.soak.system.exemptions import Finding, first_use
from tests.soak.system.history import GROUP, SPREAD_S
from tests.soak.system.plan import ARCHIVE, INSTANCES, SMALL_OUTBOX
from tests.soak.system.sites import has_path
from tests.soak.system.waits import MAX_WAIT_S

# A large message counts once per chunk.
CHUNK_BYTES = 32 << 10
NEARLY_FULL = 0.9 * SMALL_OUTBOX
# How long a failed job degrades health, unless it is declared.
FAILURE_ALARM_S = 60.0


def check_kept(history):
    """A job is handled, dead-lettered, canceled, discarded or retried. There is no exemption."""
    for sent in losses.owed_to(history, GROUP) if history.processes_of(GROUP) else ():
        if losses.is_done(history, sent) or history.is_confirmed(sent):
            continue  # see copies.py for the confirmed ones
        if keepers.is_promised(history, sent):
            calls = ", ".join(map(str, history.calls_of(GROUP, sent))) or "none"
            yield Finding("jobs are kept", f"{GROUP} lacks {sent}; calls: {calls}")


def check_exits(history):
    """A publisher raises if it exits with a job that nobody has, and then reports a loss too."""
    for process in history.processes:
        is_reported = any(reason == "kept_abandoned" for _, reason, _ in process.losses)
        if process.exit_error and not (is_reported and repr(GROUP) in process.exit_error):
            yield Finding("exit errors are true", f"{process.name}: {process.exit_error}")
        elif not process.exit_error and (sent := _stranded_job(history, process)):
            text = f"{process.name} closed at {process.closed_at:.3f}, although nobody had {sent}"
            yield Finding("exits with jobs raise", text)


def _stranded_job(history, process):
    """Return a job that has ended with its publisher. With "failed_jobs", another group has it."""
    plan = history.plan
    is_possible = "durable" in plan and "failed_jobs" not in plan and history.processes_of(GROUP)
    if not is_possible or process.closed_at == inf or plan.has_store(process.name):
        return None
    replicas = [each for each in history.processes_of(GROUP) if each.started_at < process.closed_at]
    for sent in losses.owed_to(history, GROUP):
        if (
            sent.publisher is process
            and not any(sent.id in each.held for each in replicas)
            and not any(call.process in replicas for call in history.calls_of(GROUP, sent))
            and not any(keepers.may_hold(history, name, sent) for name in plan.keeper_names)
            and keepers.knows_group(history, process.name, [process], process.stopping_at)
            and keepers.kept_until(history, sent) == process.stopping_at
        ):
            return sent
    return None


def check_canceled(history):
    """Once a cancellation has spread, its jobs start no call. Its node never lists them."""
    for sent, cancellations in history.cancellations.items():
        first = min(cancellations, key=lambda each: each.confirmed_at)
        text = f"{first.process.name} had canceled {sent} at {first.confirmed_at:.3f}"
        for call in history.calls_of(GROUP, sent):
            if call.started_at > first.confirmed_at + SPREAD_S:
                use = first_use("canceled job ran", history, first, call)
                yield Finding("canceled jobs do not start", f"{text}, but it ran as {call}", use)
        for listing in history.listings:
            is_later = listing.process is first.process and listing.at > first.confirmed_at
            if is_later and sent in listing.jobs:
                yield Finding("canceled jobs are not listed", f"{text}; listed at {listing.at:.3f}")
                break


def check_listed(history):
    """A listed job has failed, and has not been retried or discarded since."""
    listed_at = {}
    for listing in history.listings:
        for sent in listing.jobs:
            text = f"{listing.process.name} lists {sent} at {listing.at:.3f}"
            has_failed = any(call.ended_at <= listing.at for call in history.last_attempts(sent))
            has_failed = has_failed or (GROUP, sent.number) in history.dead_letters
            excuses = [
                first_use("listed again", history, listing, each)
                for each in history.resolutions
                if each.sent is sent and each.ended_at < listing.at
            ]
            if excuses:
                use = excuses[0] if all(excuses) else None
                yield Finding("resolved jobs are not listed", text, use)
            elif not has_failed and sent not in listed_at:
                yield Finding("listed jobs have failed", text, first_use("listed", history, sent))
            listed_at.setdefault(sent, listing.at)


def check_unlisted(history):
    """A failed job is listed once its publisher has had time to hear of it."""
    for sent in () if "copies" in history.plan else history.sent:
        calls = history.last_attempts(sent)
        name = sent.publisher.name
        if not calls or sent.accepted_at == inf or not has_path(history.plan, name, "worker"):
            continue
        if history.plan.has_small_store(name) and not sent.is_buggy:
            continue  # a full outbox evicts a dead-lettered job
        known_at = keepers.handed_over_at(history, name, calls[-1].ended_at, MAX_WAIT_S)
        if "keeper" in history.plan and not history.plan.declares(name):  # it asks the keeper first
            known_at = keepers.handed_over_at(history, ARCHIVE, known_at - MAX_WAIT_S, MAX_WAIT_S)
        gone_at = min(
            [each.began_at for each in history.resolutions if each.sent is sent]
            + [each.began_at for each in keepers.adoptions_of(history, name, sent.began_at)]
            + [history.may_be_canceled_at(sent), keepers.kept_until(history, sent) - SPREAD_S]
        )
        for listing in history.listings:
            is_due = listing.process.name == name and known_at < listing.at < gone_at
            if is_due and sent not in listing.jobs:
                yield Finding("failed jobs are listed", f"{name} omits {sent} at {listing.at:.3f}")
                break


def check_alarm(history):
    """A publisher is degraded while it lists a job that is declared, or has just failed."""
    for process in history.processes:
        listings = [each for each in history.listings if each.process is process]
        for first, second in itertools.pairwise(listings):
            is_degraded = any("failed" in reason for reason in second.reasons)
            jobs = set(first.jobs).intersection(second.jobs)
            if not is_degraded and any(_is_alarming(history, second, each) for each in jobs):
                text = f"{process.name} at {second.at:.3f}: {second.reasons}"
                yield Finding("failed jobs degrade", text)


def _is_alarming(history, listing, sent):
    process = listing.process
    since = max(process.started_at, listing.at - FAILURE_ALARM_S)
    is_recent = any(since < call.ended_at for call in history.last_attempts(sent)[:1])
    return is_recent or history.plan.declares(process.name)


def check_retries(history):
    """Another group does not call its function for a retry."""
    for sent in history.other_group:
        if sent.original is not None:
            yield Finding("retries run in their group", f"another group ran {sent}")


def check_refusals(history):
    """`OutboxFull` means that nothing was sent, and that the outbox was nearly full."""
    for sent in history.sent:
        if sent.refused_at == inf:
            continue
        if sent.id is not None or any(sent.number in each.arrivals for each in history.processes):
            yield Finding("refused jobs are not sent", str(sent))
        count = _most_in_outbox(history, sent)
        is_small = history.plan.has_small_store(sent.publisher.name)
        if not (sent.is_job and is_small and count >= NEARLY_FULL):
            yield Finding("only a full outbox refuses", f"{sent}, with at most {count} messages")


def _most_in_outbox(history, refused):
    """Return the size of a refused job, and of those that its publisher may take for unfinished."""
    return _size_of(refused) + sum(
        _size_of(sent)
        for sent in history.sent
        if sent.is_job
        and sent.refused_at == inf
        and sent.publisher.identity == refused.publisher.identity
        and sent.began_at <= refused.refused_at < _released_at(history, sent)
    )


def _size_of(sent):
    return max(1, ceil(sent.size / CHUNK_BYTES))


def _released_at(history, sent):
    """Return when a job must have left its outbox."""
    ends = [each.ended_at for each in history.resolutions if each.sent is sent]
    if not ends and losses.is_settled(history, GROUP, sent):
        ends = [call.ended_at for call in history.calls_of(GROUP, sent)]
    closed_at = min(max(ends, default=inf), history.canceled_at(sent))
    return keepers.handed_over_at(history, sent.publisher.name, closed_at)


def _kept_until(history, sent):
    """Return the earliest time at which a job can have left its outbox."""
    resolved = (each.began_at for each in history.resolutions if each.sent is sent)
    started = (call.started_at for call in history.calls_of(GROUP, sent))
    canceled = (each.began_at for each in history.cancellations.get(sent, ()))
    return min([*(resolved if sent.is_buggy else started), *canceled], default=0.0)


def check_limit(history):
    """A full outbox accepts no job, except a retry."""
    for name in history.plan.publisher_names:
        if not history.plan.has_small_store(name) or name in INSTANCES:
            continue
        jobs = [each for each in history.sent if each.is_job and each.publisher.name == name]
        periods = [(sent.accepted_at, _kept_until(history, sent)) for sent in jobs]
        for sent in jobs:
            if sent.accepted_at < inf and sent.original is None:
                count = sum(a < sent.began_at and sent.accepted_at < b for a, b in periods)
                if count > SMALL_OUTBOX:
                    yield Finding("a full outbox refuses", f"{sent} follows {count} waiting jobs")
