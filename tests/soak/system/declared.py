"""Rule 8: a declared job is kept until it is done, and its publisher tells the truth about it."""

import itertools
from math import ceil, inf

from tests.soak.system import keepers, losses
from tests.soak.system.exemptions import Finding, first_use
from tests.soak.system.history import GROUP, SPREAD_S
from tests.soak.system.plan import INSTANCES, SMALL_OUTBOX
from tests.soak.system.waits import MAX_WAIT_S

# A large message counts once per chunk.
CHUNK_BYTES = 32 << 10
NEARLY_FULL = 0.9 * SMALL_OUTBOX


def check_kept(history):
    """A job is handled, dead-lettered, canceled, discarded or retried. There is no exemption."""
    if not history.processes_of(GROUP) or "copies" in history.plan:
        return
    for sent in losses.owed_to(history, GROUP):
        if keepers.is_declared(history, sent) and not _is_done(history, sent):
            calls = ", ".join(map(str, history.calls_of(GROUP, sent))) or "none"
            yield Finding("declared work is kept", f"{GROUP} lacks {sent}; calls: {calls}")


def _is_done(history, sent):
    if losses.is_settled(history, GROUP, sent) or sent in history.cancellations:
        return True
    resolutions = [each for each in history.resolutions if each.sent is sent]
    if not all(each.is_retry for each in resolutions):
        return True
    # A retry that a crash has interrupted counts only if the group got it.
    return bool(resolutions) and any(
        each.accepted_at < inf or _is_done(history, each)
        for each in history.sent[sent.number + 1 :]
        if each.original is (sent.original or sent)
    )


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
            has_failed = any(call.ended_at <= listing.at for call in history.failed_calls(sent))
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
        calls = history.failed_calls(sent)
        if not calls or sent.accepted_at == inf:
            continue
        name = sent.publisher.name
        known_at = keepers.handed_over_at(history, name, calls[-1].ended_at, MAX_WAIT_S)
        gone_at = min(
            [each.began_at for each in history.resolutions if each.sent is sent]
            + [each.began_at for each in keepers.adoptions_of(history, name, sent.began_at)]
            + [history.may_be_canceled_at(sent)]
        )
        for listing in history.listings:
            is_due = listing.process.name == name and known_at < listing.at < gone_at
            if is_due and sent not in listing.jobs:
                yield Finding("failed jobs are listed", f"{name} omits {sent} at {listing.at:.3f}")
                break


def check_alarm(history):
    """A publisher is degraded while it lists a job."""
    for process in history.processes:
        listings = [each for each in history.listings if each.process is process]
        for first, second in itertools.pairwise(listings):
            is_degraded = any("failed" in reason for reason in second.reasons)
            if not is_degraded and set(first.jobs).intersection(second.jobs):
                text = f"{process.name} at {second.at:.3f}: {second.reasons}"
                yield Finding("failed jobs degrade", text)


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
