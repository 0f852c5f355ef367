"""The invariants. Each check reads a `History`, and yields (invariant, description)."""

import itertools
from collections import defaultdict
from math import inf

from tests.soak.system import keepers
from tests.soak.system.history import GROUP, REJOIN_S, SPREAD_S
from tests.soak.system.losses import (
    causes_of_loss,
    check_dead_letters,
    check_delivery,
    check_false_reports,
    partitions_of,
)
from tests.soak.system.plan import LARGE_BYTES
from tests.soak.system.sites import has_path, serves_requests

# The manual's "about 0.1 s" of a crashed replica's work, with time for latency and retransmissions.
REPEATED_WORK_S = 1.0
# Messages of one key stay in order across publishers if they are published this far apart.
KEY_ORDER_S = 0.5
# The manual's "up to 5 s after a new link if another neighbor is unresponsive".
FIFO_WAIT_S = 5.0


def is_split(history, *calls):
    """Whether one of the calls ran while a partition could have divided the group."""
    replicas = history.processes_of(GROUP)
    for began_at, healed_at in partitions_of(history, *(each.name for each in replicas)):
        first, last = began_at - REPEATED_WORK_S, healed_at + REJOIN_S
        running = [each for each in replicas if each.started_at < last and each.ended_at > first]
        is_affected = any(call.started_at < last and call.ended_at > first for call in calls)
        if is_affected and len(running) > 1:
            return True
    return False


def check_once(history):
    """A group completes a message once, except for the last calls before a crash."""
    for calls in history.calls[GROUP].values():
        for first, second in itertools.combinations(calls, 2):
            is_unreported = first.process.crashed_at < first.ended_at + REPEATED_WORK_S
            is_repeat = history.is_final(first) and not is_unreported
            if not is_repeat or is_split(history, first, second):
                continue
            if not is_forgotten(history, first, second):
                yield "once in a group", f"{first.sent} ran as {first} and as {second}"


def is_forgotten(history, first, second):
    """Whether a blackout ended the replicas that knew of a call, and a keeper cannot know."""
    for blackout in history.blackouts:
        if first.ended_at < blackout.ended_at and blackout.began_at < second.started_at:
            names = keepers.keepers_of(history, first.sent)
            if any(keepers.may_have_missed(history, name, first, blackout) for name in names):
                return True
            # The only ledger has ended too, and peers' caches can bring the message back.
            has_store = any(map(history.plan.has_store, names))
            if not has_store and first.sent.publisher.ended_at < second.started_at:
                return True
    return False


def check_recovery(history):
    """After a blackout, new replicas work once the old ones are declared failed."""
    replicas = history.processes_of(GROUP)
    for blackout in history.blackouts if "old_backlog" not in history.plan else ():
        last_change_at = max(
            at
            for each in replicas
            for at in (each.started_at, each.ended_at)
            if at <= blackout.ended_at
        )
        healed_at = [
            each.healed_at for each in history.partitions if each.began_at < blackout.ended_at
        ]
        waited_s = blackout.ended_at - max([last_change_at, *healed_at])
        if waited_s > REJOIN_S + keepers.RECOVERY_S:
            yield (
                "replacements work",
                f"they waited {waited_s:.0f} s, until {blackout.ended_at:.3f}",
            )


def check_confirmations(history):
    """`accepted_by` succeeds only if a replica has had the message, and always without faults."""
    for each in history.confirmations:
        if each.outcome == "ok" and not each.was_held:
            yield "accepted_by is true", f"no replica had {each.sent}"
        elif each.outcome != "ok" and must_be_confirmed(history, each):
            yield "accepted_by succeeds", f"{each.outcome} in {each.timeout_s:g} s for {each.sent}"


def must_be_confirmed(history, confirmation):
    sent = confirmation.sent
    name = sent.publisher.name
    first, last = sent.began_at - keepers.RECOVERY_S, sent.accepted_at + confirmation.timeout_s
    periods = [(each.began_at, each.ended_at) for each in history.blackouts]
    periods += [(each.crashed_at, each.crashed_at + REJOIN_S) for each in history.processes]
    periods += keepers.absences_of(history, name)
    return (
        confirmation.timeout_s > SPREAD_S
        and has_path(history.plan, name, "worker")
        and not any(began_at < last and first < ended_at for began_at, ended_at in periods)
    )


def check_no_duplicates(history):
    """A process gets a message once, and an acknowledged message does not return."""
    for consumer in history.consumers():
        if consumer == GROUP:
            continue
        for calls in history.calls[consumer].values():
            for first, second in itertools.combinations(calls, 2):
                text = f"{first.sent} ran as {first} and as {second}"
                if first.process is second.process and second.attempt <= first.attempt:
                    yield "no duplicates", text
                elif first.acked_at < second.process.started_at:
                    yield "acks last", text


def check_exclusion(history):
    """Calls for one key never overlap, and neither do calls for one message."""
    for consumer in (GROUP, "reader-2"):
        latest = {}
        for call in history.all_calls(consumer):
            key = call.sent.key if "keys" in history.plan else call.sent.number
            other = latest.get(key)
            overlaps = other is not None and call.started_at < other.ended_at
            if overlaps and not (consumer == GROUP and is_split(history, other, call)):
                yield "keys do not overlap", f"{other.sent} as {other}, and {call.sent} as {call}"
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
                yield "FIFO order", f"{consumer} got {sent} after {latest[stream]}"
            latest[stream] = sent


def check_key_order(history):
    """A group completes a message before it starts a later one with the same key."""
    if "keys" not in history.plan:
        return
    by_key = defaultdict(list)
    for calls in history.calls[GROUP].values():
        by_key[calls[0].sent.key].append(calls)
    available_at = availability(history)
    for messages in by_key.values():
        for calls, later_calls in itertools.permutations(messages, 2):
            done = next(filter(history.is_final, calls), None)
            overtaker = later_calls[0]
            if done is None or done.started_at <= overtaker.started_at:
                continue
            invariant = required_order(history, done.sent, overtaker.sent, available_at)
            if invariant and not may_be_overtaken(history, done, overtaker):
                yield invariant, f"{overtaker.sent} as {overtaker} before {done.sent} as {done}"


def required_order(history, earlier, later, available_at):
    """Return the invariant that puts `earlier` before `later`, if there is one."""
    is_same_publisher = earlier.publisher.name == later.publisher.name
    # Each keeper sends its own messages at its own pace.
    if not is_same_publisher and keepers.blackouts_after(history, earlier):
        return None
    if "fifo" in history.plan and is_same_publisher:
        return "FIFO order" if earlier.position < later.position else None
    is_apart = earlier.accepted_at + KEY_ORDER_S <= later.began_at
    # Without an agreement protocol, no replica can wait for a message that it has not heard of.
    has_arrived = available_at[earlier.number] < later.began_at
    if not (is_apart and has_arrived):
        return None
    return None if is_repaired(history, earlier) or is_held_back(history, earlier) else "key order"


def is_held_back(history, sent):
    """Whether FIFO can have made a new process wait for an unresponsive neighbor's offers."""
    if "fifo" not in history.plan:
        return False
    silences = [(each.began_at, each.healed_at) for each in history.partitions]
    silences += [(each.crashed_at, each.crashed_at) for each in history.processes]
    processes = (sent.publisher, *history.processes_of(GROUP))
    starts = [each.started_at for each in processes]
    # The neighbors at another site never respond, so every start is followed by the full wait.
    if history.plan.has_hub and any(
        each.started_at < sent.accepted_at < each.ready_at + FIFO_WAIT_S for each in processes
    ):
        return True
    return any(
        began_at < sent.accepted_at + SPREAD_S
        and sent.began_at < ended_at + REJOIN_S
        and any(began_at - SPREAD_S < at < sent.accepted_at for at in starts)
        for began_at, ended_at in silences
    )


def is_repaired(history, sent):
    """Whether a partition held a message up. Each publisher's messages then catch up separately."""
    names = [sent.publisher.name, *(each.name for each in history.processes_of(GROUP))]
    return any(
        began_at - SPREAD_S < sent.accepted_at and sent.began_at < healed_at + SPREAD_S
        for began_at, healed_at in partitions_of(history, *names)
    )


def availability(history):
    """Return when each message, with all that FIFO puts before it, had reached the replicas."""
    replicas = history.processes_of(GROUP)
    times, latest = {}, defaultdict(float)
    published = (sent for sent in history.sent if sent.id is not None)
    for sent in sorted(published, key=lambda sent: sent.position):
        arrivals = [
            replica.arrivals[sent.number]
            for replica in replicas
            if replica.ready_at <= sent.began_at and sent.number in replica.arrivals
        ]
        times[sent.number] = max(arrivals, default=sent.began_at)
        if "fifo" in history.plan:
            name = sent.publisher.name
            latest[name] = max(latest[name], times[sent.number], held_until(history, sent))
            times[sent.number] = latest[name]
            if has_lost_key(history, sent):
                latest[name] = max(latest[name], sent.began_at + history.plan.cache_ttl_s)
    return times


def held_until(history, sent):
    """Return until when FIFO can wait for a large message that its publisher's crash cut short."""
    for other in history.sent[: sent.number]:
        crashed_at = other.publisher.crashed_at
        is_cut_short = other.size >= LARGE_BYTES[0] and other.id is None and crashed_at < inf
        if is_cut_short and other.publisher.name == sent.publisher.name:
            return crashed_at + history.plan.cache_ttl_s
    return 0.0


def has_lost_key(history, sent):
    """Whether a private message's publisher crashed before any replica could read it."""
    is_read = any(sent.number in each.arrivals for each in history.processes_of(GROUP))
    has_crashed = sent.publisher.crashed_at < sent.began_at + SPREAD_S
    return sent.id in history.audiences and has_crashed and not is_read


def is_in_blackout(history, at):
    return any(each.began_at <= at < each.ended_at for each in history.blackouts)


def may_be_overtaken(history, done, overtaker):
    has_crashed = any(
        each.crashed_at < done.started_at and not is_in_blackout(history, each.crashed_at)
        for each in history.processes_of(GROUP)
    )
    if (done.is_redelivered and has_crashed) or is_split(history, done, overtaker):
        return True
    for blackout in keepers.blackouts_after(history, done.sent):
        # A replacement that is stopped again works before the blackout ends.
        began_work_at = blackout.ended_at
        if blackout.began_at < overtaker.process.started_at:
            began_work_at = min(began_work_at, overtaker.started_at)
        is_late = keepers.is_late(history, done.sent, began_work_at)
        if blackout.began_at < done.started_at and is_late:
            return True
        # A keeper offers a large message only once it has published all of it.
        is_unfinished = done.sent.began_at < blackout.ended_at < done.sent.accepted_at
        if is_unfinished and done.sent.size > 65_536:
            return True
    # A message that was given up for lost can still arrive.
    return any(causes_of_loss(history, GROUP, done.sent))


def check_audience(history):
    """Only the identities that the publisher's policy named get a private message."""
    for consumer in history.calls:
        for call in history.all_calls(consumer):
            audience = history.audiences.get(call.sent.id)
            if audience is not None and call.process.identity not in audience:
                yield "secret", f"{call.process.name} got {call.sent}, for {sorted(audience)}"


def check_secrecy(history):
    """Except for its publisher, no node outside a message's audience has its key or plaintext.

    A dead letter must also stay within the audience of the message that it repeats.
    """
    for message_id, audience in history.audiences.items():
        source = history.sources.get(message_id)
        subject = f"the dead letter of {source}" if source else message_id
        allowed = allowed_holders(history, message_id, audience)
        for identity in sorted(history.plaintext_holders[message_id] - allowed):
            yield "secret", f"{identity} was given {subject}, for {sorted(allowed)}"
        for ref, readers in history.keys[message_id].items():
            allowed = allowed_holders(history, message_id, readers)
            for identity, place in history.key_holders[ref].items():
                if identity not in allowed:
                    text = f"{identity} has in its {place} the key of {subject}"
                    yield "secret", f"{text}, for {sorted(allowed)}"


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
                yield "map authors", f"{holder} attributes {write} to {author}"
        if write.granted_at is None:
            continue
        identities = {each.identity for each in write.authors}
        for identity, (at, place) in write.holders.items():
            if identity not in identities and at < write.granted_at.get(identity, inf):
                yield "map audience", f"{identity} has in its {place} at {at:.3f} {write}"


def check_requests(history):
    """A handler runs at most once, errors tell the truth, and graceful stops fail no request."""
    for request in history.requests:
        text = f"request {request.number} of {request.caller.name} at {request.began_at:.3f}"
        text += f" ran {request.runs} times: {request.outcome} {request.error}"
        if request.runs > 1 or (request.runs and request.outcome == "never ran"):
            yield "RPC at most once", text
        elif request.outcome == "wrong reply" or (request.outcome == "ok" and not request.runs):
            yield "RPC replies", text
        elif request.outcome != "ok" and must_succeed(history, request):
            yield "RPC fails over", text


def must_succeed(history, request):
    first, last = request.began_at - REJOIN_S, request.began_at + 10.0  # the request's timeout
    has_server = any(
        serves_requests(history.plan, each)
        and has_path(history.plan, request.caller.name, each.name)
        and each.ready_at + 1.0 < request.began_at
        and min(each.stopping_at, each.ended_at) > last
        for each in history.processes
    )
    is_disrupted = (
        history.revoked
        or any(first < each.crashed_at < last for each in history.processes)
        or any(each.began_at < last and first < each.healed_at for each in history.partitions)
    )
    return has_server and not is_disrupted and request.caller.stopping_at > last


CHECKS = (
    check_delivery,
    check_dead_letters,
    check_false_reports,
    check_recovery,
    check_confirmations,
    check_once,
    check_no_duplicates,
    check_exclusion,
    check_fifo,
    check_key_order,
    check_audience,
    check_secrecy,
    check_map_entries,
    check_requests,
)


def violations(history):
    """Return every violated invariant."""
    return history.violations + [each for check in CHECKS for each in check(history)]
