"""Rule 11: a job waits for its time, and one broken replica does not make it fail.

The other checks cover the rest: waits.py that such a job is not late, order.py its place among the
jobs of its key, and checks.py that nodes are healthy while it sleeps. There is no exemption here.
"""

from tests.soak.system.exemptions import Finding
from tests.soak.system.history import GROUP

# Replicas compute with whole milliseconds.
ROUNDING_S = 0.003
MIN_RETRY_WAIT_S = 0.5


def retry_period(call):
    """Return the earliest and the latest time that `retry_for` allows after a failed call."""
    sent = call.sent
    age_s = call.ended_at - sent.ages_from
    waits_s = (max(MIN_RETRY_WAIT_S, each) for each in (age_s / 2, age_s))
    return [min(call.ended_at + each, sent.retries_end_at) for each in waits_s]


def check_delays(history):
    """No call starts before its job is due."""
    for call in history.all_calls(GROUP):
        if call.started_at < call.sent.due_at:
            yield Finding("jobs are not early", f"{call.sent} ran as {call}")


def check_long_retries(history):
    """With `retry_for`, a replica that knows of a failed attempt waits for the next one's time.

    One that does not, because all who knew are gone or out of reach, repeats the attempt's number.
    """
    for call in history.all_calls(GROUP) if "retry_for" in history.plan else ():
        allowed_at = [
            retry_period(each)[0]
            for each in history.calls_of(GROUP, call.sent)
            if each.attempt == call.attempt - 1 and each.outcome in ("failed", "refused")
        ]
        if allowed_at and call.started_at < min(allowed_at) - ROUNDING_S:
            text = f"attempt {call.attempt} of {call.sent} ran as {call}"
            yield Finding("retries are not early", f"{text}, before {min(allowed_at):.3f}")


def check_broken_replicas(history):
    """No job has its last attempt on a broken replica. See breakdowns.py for the assumptions."""
    for call in history.all_calls(GROUP):
        if call.is_broken and history.is_final(call):
            calls = ", ".join(map(str, history.calls_of(GROUP, call.sent)))
            yield Finding("a broken replica fails no job", f"{call.sent} ran as {calls}")
