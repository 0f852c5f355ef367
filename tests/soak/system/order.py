"""Rule 1's promises about repeats and order."""

import itertools
from collections import defaultdict

from tests.soak.system.exemptions import Finding, first_use
from tests.soak.system.history import GROUP

# Messages of one key stay in order across publishers if they are published this far apart.
KEY_ORDER_S = 0.5


def check_once(history):
    """A group does not start a message again once a call has completed it."""
    for calls in history.calls[GROUP].values():
        for first, second in itertools.combinations(calls, 2):
            if history.is_final(first):
                text = f"{first.sent} ran as {first} and as {second}"
                yield Finding("once in a group", text, first_use("repeat", history, first, second))


def check_no_duplicates(history):
    """A node finishes a message once. With manual acks, that means that it acknowledges it."""
    for consumer in history.consumers():
        if consumer == GROUP:
            continue
        for calls in history.calls[consumer].values():
            for first, second in itertools.pairwise(calls):
                text = f"{first.sent} ran as {first} and as {second}"
                if first.process is second.process:
                    if second.attempt <= first.attempt:
                        yield Finding("no duplicates", text)
                elif first.acked_at < second.process.started_at:
                    yield Finding("acks last", text)
                elif history.is_final(first):
                    use = first_use("duplicate", history, first, second)
                    yield Finding("no duplicates", text, use)


def check_redelivered(history):
    """A subscriber's call that a graceful stop has cut off is marked in the next process."""
    for calls in history.calls["reader-2"].values():
        for first, second in itertools.pairwise(calls):
            is_resumed = first.process is not second.process and not history.is_final(first)
            if is_resumed and not second.is_redelivered:
                text = f"{first.sent} ran as {first} and as {second}"
                use = first_use("unmarked", history, first, second)
                if history.is_last(first, first.ended_at) and first.outcome == "failed":
                    use = use or first_use("duplicate", history, first, second)  # it was finished
                yield Finding("cut-off calls are marked", text, use)


def check_exclusion(history):
    """Calls for one key never overlap, and neither do calls for one message."""
    for consumer in (GROUP, "reader-2"):
        latest = {}
        for call in history.all_calls(consumer):
            key = call.sent.key if "keys" in history.plan else call.sent.number
            other = latest.get(key)
            if other is not None and call.started_at < other.ended_at:
                text = f"{other.sent} as {other}, and {call.sent} as {call}"
                yield Finding(
                    "keys do not overlap", text, first_use("overlap", history, other, call)
                )
            if other is None or call.ended_at > other.ended_at:
                latest[key] = call


def check_fifo(history):
    """A reader's process starts each publisher's messages in order, across its restarts too."""
    if "fifo" not in history.plan:
        return
    for consumer in ("reader-1", "reader-2"):
        is_keyed = consumer == "reader-2" and "keys" in history.plan
        latest = {}
        for call in history.all_calls(consumer):
            sent = call.sent
            stream = (call.process, sent.publisher.name, sent.key if is_keyed else None)
            if call.attempt > 1:
                continue
            if stream in latest and sent.position < latest[stream].position:
                yield Finding("FIFO order", f"{consumer} got {sent} after {latest[stream]}")
            latest[stream] = sent


def check_key_order(history):
    """A group completes a message before it starts a later one with the same key."""
    if "keys" not in history.plan:
        return
    by_key = defaultdict(list)
    for calls in history.calls[GROUP].values():
        by_key[calls[0].sent.key].append(calls)
    for messages in by_key.values():
        for calls, later_calls in itertools.permutations(messages, 2):
            done = next(filter(history.is_final, calls), None)
            overtaker = later_calls[0]
            if done is None or done.started_at <= overtaker.started_at:
                continue
            if invariant := required_order(history, done.sent, overtaker.sent):
                text = f"{overtaker.sent} as {overtaker} before {done.sent} as {done}"
                yield Finding(invariant, text, first_use("overtaken", history, done, overtaker))


def required_order(history, earlier, later):
    """Return the invariant that puts `earlier` before `later`, if there is one.

    A delayed job counts as published when it is due.
    """
    if history.is_in_fifo_order(earlier, later):
        return "FIFO order"
    if history.is_in_fifo_order(later, earlier):
        return None
    return "key order" if earlier.queued_by + KEY_ORDER_S <= later.queued_from else None
