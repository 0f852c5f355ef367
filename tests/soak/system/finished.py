"""Rule 9: a graceful restart of the whole cluster repeats nothing, and loses nothing in silence.

The only exemptions are for the named keeper, which does not declare the group, and for a subscriber
without a state directory that starts late.
"""

from math import inf

from tests.soak.system import losses
from tests.soak.system.exemptions import ABANDONED, EXPIRED, UNFINISHED, Finding, first_use
from tests.soak.system.history import GROUP, UNCLAIMED
from tests.soak.system.plan import ARCHIVE, KEEPERS
from tests.soak.system.policies import PRIVATE_MAP


def check_finished(history):
    """A job that its keepers had recorded as finished does not run, and is not listed."""
    recorded_at = {}
    for restart in reversed(history.cluster_restarts):
        recorded_at |= dict.fromkeys(restart.finished, restart.stopped_at)
    for sent, at in recorded_at.items():
        calls = history.calls_of(GROUP, sent)
        first = next(filter(history.is_final, calls), None)
        for call in calls:
            if call.started_at > at:
                use = first and first_use("recorded repeat", history, first, call)
                yield Finding("finished jobs stay finished", f"{sent} ran again as {call}", use)
    for listing in history.listings:
        for sent in listing.jobs:
            if listing.at > recorded_at.get(sent, inf):
                text = f"{listing.process.name} lists {sent} at {listing.at:.3f}"
                yield Finding("finished jobs are not listed", text)


def check_pending(history):
    """The group handles each job that was published around a restart, declared or not.

    With "copies", it owes only the confirmed jobs, which copies.py checks. A publisher without a
    store can only report a job that it has published during a restart, and still has when it stops.
    """
    reports = losses.Reports(history, GROUP)
    for sent in () if "copies" in history.plan else history.sent:
        is_owed = sent.is_job and history.restarts_began_at <= sent.accepted_at < inf
        is_owed = is_owed and sent not in history.cancellations
        if is_owed and not sent.is_buggy and not losses.is_settled(history, GROUP, sent):
            publisher = sent.publisher
            is_unkept = publisher.stopping_at < inf and not history.plan.has_store(publisher.name)
            is_unkept &= sent.is_in_restart
            if not (is_unkept and reports.has_counted(sent, ("kept_abandoned", *ABANDONED))):
                yield Finding("pending jobs survive a restart", f"{GROUP} lacks {sent}")


def check_missed(history):
    """The subscriber without `on_gap` gets each message around a restart, or a node reports it."""
    processes = history.processes_of("reader-2")
    if "slow_readers" not in history.plan or not processes:
        return
    reports = losses.Reports(history, "reader-2")
    for sent in reversed(losses.owed_to(history, "reader-2")):
        if sent.began_at < history.restarts_began_at or history.sibling_calls.get(sent.number):
            continue
        # A node's own policy is known only while it runs.
        due_at = min(each.ready_at for each in processes if sent.began_at < each.served_until)
        denials = history.own_denials["reader-2", sent.topic]
        if any(each.overlaps(sent.began_at, due_at) for each in denials):
            continue
        use = next(
            filter(None, (first_use("not resumed", history, p, sent) for p in processes)), None
        )
        if use or not reports.has_counted(sent, (*EXPIRED, *UNFINISHED, UNCLAIMED)):
            yield Finding("losses are reported", f"reader-2 lacks {sent}", use)


def check_alarms(history):
    """No node reports declared work as lost, or a gap unless it has another consumer."""
    for process in history.processes if "declared" in history.plan else ():
        for at, reason, count in process.losses:
            if at < history.restarts_began_at or reason == UNCLAIMED:
                continue  # the latter is about another member, and losses.py checks it
            is_about_jobs = reason.startswith(losses.JOB_PREFIXES)
            # With "copies", unconfirmed jobs can be lost. Keepers report those as gaps, and the
            # other nodes as jobs. losses.py checks each such report.
            if "copies" in history.plan and is_about_jobs != (process.name in KEEPERS):
                continue
            if is_about_jobs or not process.has_other_consumers:
                text = f"{process.name} reports {count} {reason} at {at:.3f}"
                is_copy = (process.name, reason) == (ARCHIVE, "kept_expired")
                use = _use_for_copies(history, at, count) if is_copy else None
                yield Finding("no alarm without a loss", text, use)


def _use_for_copies(history, at, count):
    found = list(
        filter(None, (first_use("second copy", history, each, at) for each in history.sent))
    )
    return found[0] if len(found) >= count else None


def check_security_warnings(history):
    """A restarted node warns only about a revoked identity, or a reader that a policy denies."""
    for process in history.processes:
        if process.started_at < history.restarts_began_at:
            continue
        for at, kind, fields in process.security_warnings:
            is_denied = kind == "key.refused" and history.plan.has_spy
            if kind == "call.refused" and fields["handler"] == f"map:{PRIVATE_MAP}":
                denials = history.denials[fields["peer"].rpartition("/")[2], PRIVATE_MAP]
                is_denied = any(each.overlaps(at, at) for each in denials)
            is_revoked = any(identity in str(fields) for identity in history.revoked)
            if not (is_denied or is_revoked):
                text = f"{process.name} logs {kind} at {at:.3f}: {fields}"
                yield Finding("no security warning", text)
