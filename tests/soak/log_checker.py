"""Parses the logs of node processes (chaos_worker.py) and checks the delivery guarantees."""

import contextlib
import json
import math
import statistics
from collections import Counter, defaultdict

import attrs

# A new member must receive the messages published at least this long after its join was seen.
JOIN_GRACE_S = 2.0
# The membership events after which a publisher must deliver to that member.
RECEIVING_EVENTS = ("joined", "caught up")
# Counters that must be 0 among honest nodes.
ERROR_COUNTERS = ("errors", "strikes", "tree_equivocations")
# Counters of frames and links that were rejected because a peer exceeded its quota.
QUOTAS = ("frames_throttled", "peers_demoted", "peers_cut")
COUNTERS = (
    *ERROR_COUNTERS,
    *QUOTAS,
    "tree_ids_lost",
    "order_gaps",
    "order_late",
    "repairs_from_store",
)


# --- log entries ----------------------------------------------------------------------------------


@attrs.frozen
class Started:
    """The node started with this epoch."""

    generation: int
    epoch: int
    at: float


@attrs.frozen
class Attempted:
    """The node is about to broadcast the payload with this digest."""

    generation: int
    digest: str


@attrs.frozen
class Accepted:
    """broadcast() returned after `took_s`."""

    generation: int
    epoch: int
    seq: int
    digest: str
    took_s: float = 0.0
    at: float = 0.0


@attrs.frozen
class Delivered:
    """A message was delivered. `origin` is the publisher's name."""

    generation: int
    origin: str
    epoch: int
    seq: int
    digest: str
    redelivered: bool = False
    at: float = 0.0

    @property
    def id(self):
        return self.origin, self.epoch, self.seq


@attrs.frozen
class Acked:
    """A message's acknowledgment became durable."""

    generation: int
    origin: str
    epoch: int
    seq: int


@attrs.frozen
class Gap:
    """The ordered subscription reported that messages `first` to `last` are lost."""

    generation: int
    origin: str
    epoch: int
    first: int
    last: int


@attrs.frozen
class Member:
    """A membership event about `origin`. See MEMBER_EVENTS in chaos_worker.py."""

    generation: int
    origin: str
    event: str
    at: float


@attrs.frozen
class Health:
    """The node's health changed to `status`."""

    generation: int
    status: str
    reasons: list[str]
    at: float


@attrs.frozen
class Failed:
    """Subscribing or publishing raised an error."""

    generation: int
    text: str


ENTRIES = {
    "started": Started,
    "attempted": Attempted,
    "accepted": Accepted,
    "delivered": Delivered,
    "acked": Acked,
    "gap": Gap,
    "member": Member,
    "health": Health,
    "failed": Failed,
}


class Log:
    """Reads a node's log incrementally. `torn` counts the partial lines left by kills."""

    def __init__(self, path, name_of):
        self._path, self._name_of = path, name_of
        self._offset = 0
        self.entries = []
        self.torn = 0

    def read_new(self):
        """Parse the complete lines that were appended since the last call."""
        with contextlib.suppress(FileNotFoundError), self._path.open("rb") as file:
            file.seek(self._offset)
            complete = file.read().rpartition(b"\n")[0]
            self._offset += len(complete)
            for line in complete.splitlines():
                if line:
                    self._parse(line)

    def _parse(self, line):
        try:
            kind, *fields = json.loads(line)
            entry = ENTRIES[kind](*fields)
        except ValueError, TypeError, KeyError:
            self.torn += 1
            return
        if isinstance(entry, Delivered | Acked | Gap | Member):
            entry = attrs.evolve(entry, origin=self._name_of.get(entry.origin, entry.origin))
        self.entries.append(entry)


@attrs.frozen
class Phase:
    """One phase of a run. Its fault lasted from `started` to `cleared`.

    Attributes:
        converged_s: seconds from `cleared` until the cluster converged, or None on timeout.
        arrived_s: seconds from `cleared` until every node had every message, or None on timeout.
        unsettled: by node, the reasons why it had not converged by the timeout.
        missing: by node, the number of required messages that it did not have by the timeout.
    """

    name: str
    started: float
    cleared: float
    ended: float
    converged_s: float | None = None
    arrived_s: float | None = None
    unsettled: dict[str, list[str]] = attrs.field(factory=dict)
    missing: dict[str, int] = attrs.field(factory=dict)


@attrs.define(kw_only=True)
class Record:
    """Everything that happened in a run, as input for `broken_rules`.

    Attributes:
        logs: by node, the entries of all its generations in order.
        counters: by node, the counters of its last generation.
        killed: the time of death of each node that is never restarted.
        failures: the steps of the scenario that failed.
        have_stores: whether nodes keep messages across restarts and use ordered subscriptions.
        zero_counters: the counters that must be 0.
    """

    names: list[str]
    logs: dict[str, list] = attrs.field(factory=dict)
    counters: dict[str, dict[str, int]] = attrs.field(factory=dict)
    killed: dict[str, float] = attrs.field(factory=dict)
    phases: list[Phase] = attrs.field(factory=list)
    failures: list[str] = attrs.field(factory=list)
    figures: dict = attrs.field(factory=dict)
    have_stores: bool = True
    zero_counters: tuple[str, ...] = (*ERROR_COUNTERS, *QUOTAS)

    def each(self, kind):
        """Yield (node, entry) for all entries of this kind."""
        for name in self.names:
            for entry in self.logs.get(name, ()):
                if isinstance(entry, kind):
                    yield name, entry

    def survivors(self):
        return [name for name in self.names if name not in self.killed]

    def accepted(self, until=math.inf):
        """Return {id: entry} of the messages that surviving publishers accepted before `until`."""
        return {
            (name, each.epoch, each.seq): each
            for name, each in self.each(Accepted)
            if name not in self.killed and each.at < until
        }

    def required(self, name, ids):
        """Return the subset of `ids` that the node `name` must receive.

        With stores, that is all of them. Without, it is those whose publisher has considered the
        node alive and caught up ever since it sent them.
        """
        if self.have_stores:
            return ids
        starts = [each.at for each in self.logs.get(name, ()) if isinstance(each, Started)]
        required, views = set(), {}
        for origin in {message_id[0] for message_id in ids}:
            log = self.logs.get(origin, ())
            views[origin] = [e for e in log if isinstance(e, Member) and e.origin == name]
        accepted = self.accepted()
        for message_id in ids & accepted.keys():
            each = accepted[message_id]
            if starts[-1] > each.at:
                continue
            seen = [view for view in views[message_id[0]] if view.generation == each.generation]
            before = [view for view in seen if view.at <= each.at]
            is_known = before and before[-1].event in RECEIVING_EVENTS
            if (
                is_known
                and before[-1].at + JOIN_GRACE_S <= each.at
                and all(view.event in RECEIVING_EVENTS for view in seen[len(before) :])
            ):
                required.add(message_id)
        return required

    def in_flight(self, until):
        """Count the outstanding deliveries of messages accepted before `until`.

        This includes messages that are not required, unless they predate the node's last start.
        """
        accepted = self.accepted(until)
        count = 0
        for name in self.survivors():
            log = self.logs.get(name, ())
            since = max((e.at for e in log if isinstance(e, Started)), default=0.0) + JOIN_GRACE_S
            received = {each.id for each in log if isinstance(each, Delivered)}
            count += sum(
                each.at >= since and key[0] != name and key not in received
                for key, each in accepted.items()
            )
        return count

    def missing_before(self, until):
        """Return, by node, how many required messages accepted before `until` are missing."""
        ids = set(self.accepted(until))
        return {name: len(missing) for name, missing in missing_messages(self, ids)}

    def counts_for_latency(self, name, origin):
        """Return whether deliveries from `origin` to `name` count toward a phase's latency."""
        return True

    def broken_scenario_rules(self):
        """Return a description of each broken rule that is specific to this scenario."""
        return []


# --- rules ----------------------------------------------------------------------------------------


def format_id(message_id):
    return "{}/{}/{}".format(*message_id)


def missing_messages(record, ids=None):
    """Return (node, ids) for each node that is missing required messages."""
    ids = set(record.accepted()) if ids is None else ids
    found = []
    for name in record.survivors():
        received = {each.id for each in record.logs.get(name, ()) if isinstance(each, Delivered)}
        missing = {message_id for message_id in ids - received if message_id[0] != name}
        missing = missing and record.required(name, missing)
        if missing:
            found.append((name, sorted(missing)))
    return found


def broken_rules(record):
    """Return a description of each broken rule."""
    broken = record.failures + record.broken_scenario_rules()
    broken += [
        f"{name} had not converged after phase {phase.name}: {'; '.join(reasons)}"
        for phase in record.phases
        for name, reasons in phase.unsettled.items()
    ]
    # Check this per phase, because a later restart excuses the node from these messages.
    broken += [
        f"{name} was missing {count} accepted messages after phase {phase.name}"
        for phase in record.phases
        for name, count in phase.missing.items()
    ]
    if not record.accepted():
        broken.append("no message was accepted")
    for name, missing in missing_messages(record):
        shown = ", ".join(map(format_id, missing[:5])) + (", ..." if len(missing) > 5 else "")
        broken.append(f"{name} is missing {len(missing)} accepted messages: {shown}")
    for name in record.names:
        broken += _check_deliveries(name, record)
    broken += _check_ids(record)
    accepted = defaultdict(set)
    for origin, epoch, seq in record.accepted():
        accepted[origin, epoch].add(seq)
    for name, gap in record.each(Gap):
        # The gap timeout is longer than the run, so a gap must never cover an accepted message.
        lost = accepted[gap.origin, gap.epoch] & set(range(gap.first, gap.last + 1))
        ids = {(gap.origin, gap.epoch, seq) for seq in lost}
        lost = sorted(seq for _, _, seq in record.required(name, ids))
        if lost:
            broken.append(
                f"{name} reported in generation {gap.generation} that {len(lost)} accepted "
                f"messages of {gap.origin}/{gap.epoch} are lost, such as {lost[0]}"
            )
    for name, failure in record.each(Failed):
        broken.append(f"{name} failed in generation {failure.generation}: {failure.text}")
    for name, counters in record.counters.items():
        broken += [
            f"{name} counted {counters[each]} {each} among honest nodes"
            for each in record.zero_counters
            if counters.get(each)
        ]
    return broken


def _check_deliveries(name, record):
    """Check one node's log for duplicate and out-of-order deliveries."""
    broken = []
    acked, delivered, newest, generation = set(), {}, {}, None
    for each in record.logs.get(name, ()):
        if isinstance(each, Acked):
            acked.add((each.origin, each.epoch, each.seq))
            continue
        if not isinstance(each, Delivered):
            continue
        if each.generation != generation:
            generation, newest = each.generation, {}
        prefix = f"{name} received {format_id(each.id)}"
        if each.origin == name:
            broken.append(f"{prefix}, its own message")
        before = delivered.get(each.id)
        if before == generation:
            broken.append(f"{prefix} twice in generation {generation}")
        elif not record.have_stores:
            pass  # without a store, nothing is remembered across restarts
        elif each.id in acked:
            broken.append(f"{prefix} in generation {generation}, after acknowledging it")
        elif before is not None and not each.redelivered:
            broken.append(
                f"{prefix} in generations {before} and {generation}, not marked redelivered"
            )
        if record.have_stores and (each.epoch, each.seq) < newest.get(each.origin, (0, 0)):
            last = format_id((each.origin, *newest[each.origin]))
            broken.append(f"{prefix} after {last} in generation {generation}")
        delivered[each.id] = generation
        newest[each.origin] = max(newest.get(each.origin, (0, 0)), (each.epoch, each.seq))
    return broken


def _check_ids(record):
    """Check that delivered messages were broadcast, and that IDs and payloads map one to one."""
    attempted = defaultdict(set)
    for name, each in record.each(Attempted):
        attempted[name].add(each.digest)
    broken = []
    digests = defaultdict(set)
    for name, each in record.each(Accepted):
        digests[name, each.epoch, each.seq].add(each.digest)
    for name, each in record.each(Delivered):
        digests[each.id].add(each.digest)
        if each.digest not in attempted[each.origin]:
            broken.append(f"{name} received {format_id(each.id)}, which was never broadcast")
    ids = defaultdict(set)
    for message_id, contents in digests.items():
        if len(contents) > 1:
            broken.append(f"{format_id(message_id)} identifies {len(contents)} different messages")
        for digest in contents:
            ids[digest].add(message_id)
    broken += [
        f"one message has {len(names)} IDs: {', '.join(map(format_id, sorted(names)))}"
        for names in ids.values()
        if len(names) > 1
    ]
    return broken


# --- statistics -----------------------------------------------------------------------------------


def percentiles(values, digits=3):
    """Return the median, 99th percentile and maximum, or None if there are no values."""
    if not values:
        return None
    ordered = sorted(values)
    return {
        "median": round(statistics.median(ordered), digits),
        "p99": round(ordered[min(len(ordered) - 1, int(len(ordered) * 0.99))], digits),
        "max": round(ordered[-1], digits),
    }


def catch_up_durations(record):
    """Return, for each restart, the seconds until the node had caught up on earlier messages."""
    accepted_at = {(name, each.epoch, each.seq): each.at for name, each in record.each(Accepted)}
    durations = []
    for name in record.names:
        log = record.logs.get(name, ())
        first_delivered = {}
        for each in log:
            if isinstance(each, Delivered):
                first_delivered.setdefault(each.id, each.at)
        starts = [each.at for each in log if isinstance(each, Started)]
        for at, until in zip(starts[1:], [*starts[2:], math.inf], strict=False):
            catch_up_times = [
                first_delivered.get(message_id, math.inf)
                for message_id, accepted_time in accepted_at.items()
                if accepted_time < at
                and message_id[0] != name
                and first_delivered.get(message_id, math.inf) > at
            ]
            # If it was killed before it caught up, count the next generation instead.
            if catch_up_times and max(catch_up_times) < until:
                durations.append(max(catch_up_times) - at)
    return durations


def run_figures(record):
    """Return statistics about the logs."""
    accepted = record.accepted()
    delivered = Counter(each.id for _, each in record.each(Delivered))
    accepted_at = {(name, each.epoch, each.seq): each.at for name, each in record.each(Accepted)}
    unconfirmed = {message_id for message_id in delivered if message_id not in accepted}
    return {
        "accepted": len(accepted),
        "deliveries": sum(delivered.values()),
        "starts": sum(1 for _ in record.each(Started)),
        "redelivered": sum(each.redelivered for _, each in record.each(Delivered)),
        "repeated": sum(delivered.values()) - len({(n, e.id) for n, e in record.each(Delivered)}),
        "acked": sum(1 for _ in record.each(Acked)),
        "gaps": sum(1 for _ in record.each(Gap)),
        "delivered_unconfirmed": len(unconfirmed),
        "delivered_unconfirmed_partially": len(
            {i for _, ids in missing_messages(record, unconfirmed) for i in ids}
        ),
        "accept_s": percentiles([each.took_s for _, each in record.each(Accepted)]),
        "latency_s": percentiles(
            [
                each.at - accepted_at[each.id]
                for _, each in record.each(Delivered)
                if each.id in accepted_at and not each.redelivered
            ]
        ),
        "catch_up_s": percentiles(catch_up_durations(record)),
    }


def phase_figures(record):
    """Return each phase's message count and latencies."""
    accepted = record.accepted()
    arrived = [
        (accepted[each.id].at, each.at - accepted[each.id].at)
        for name, each in record.each(Delivered)
        if each.id in accepted and record.counts_for_latency(name, each.origin)
    ]

    def latency_s(since, until):
        return percentiles([took_s for at, took_s in arrived if since <= at < until])

    figures = {}
    for phase in record.phases:
        took_s = [e.took_s for e in accepted.values() if phase.started <= e.at < phase.ended]
        events = Counter(
            each.event for _, each in record.each(Member) if phase.started <= each.at < phase.ended
        )
        figures[phase.name] = {
            "seconds": round(phase.cleared - phase.started, 1),
            "converged_s": phase.converged_s,
            "arrived_s": phase.arrived_s,
            "accepted": len(took_s),
            "accept_s": percentiles(took_s),
            "latency_s": latency_s(phase.started, phase.cleared),
            "latency_afterwards_s": latency_s(phase.cleared, phase.ended),
            "declared_failed": events["failed"],
            "left_behind": events["left behind"],
        }
    return figures
