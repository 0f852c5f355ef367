"""The record of a run. Times are virtual seconds since it began, and `inf` means never."""

import itertools
import re
from collections import Counter, defaultdict
from math import inf

import attrs

from plumtree_quic import MessageId
from plumtree_quic.ids import member_key
from plumtree_quic.messages.keys import KeyRef
from tests.soak.system.plan import RETRY_FOR_S, Plan

GROUP = "billing"
# The member that no fault touches. It reads all topics, and so shows which messages have spread.
WITNESS = "witness"
ALWAYS = 1_000  # more failures than there are attempts
# A message can take this long to spread, so a fault that begins meanwhile can hold it up.
SPREAD_S = 5.0
# How long after a partition has healed the nodes can still take each other for dead.
REJOIN_S = 30.0
# The loss reason with which a node reports what a stopped member was owed.
UNCLAIMED = "messages_unclaimed"
# The kinds of `Event` that rule 1 covers. Every other kind is a fault.
ROUTINE = ("start", "stop", "stop of all replicas", "transit")


@attrs.frozen
class Event:
    """A fault or a routine operation, with the nodes that it touched and its period."""

    kind: str
    names: frozenset[str] = attrs.field(converter=frozenset)
    began_at: float
    ended_at: float

    @property
    def is_fault(self):
        return self.kind not in ROUTINE

    def overlaps(self, first, last):
        return self.began_at <= last and first <= self.ended_at

    def __str__(self):
        names = ", ".join(sorted(self.names))
        return f"{self.kind} ({names}) from {self.began_at:.3f} to {self.ended_at:.3f}"


@attrs.define(eq=False)
class Process:
    """One lifetime of a node. `stopping_at` is when it began to drain or leave."""

    name: str
    started_at: float = 0.0
    ready_at: float = inf
    stopping_at: float = inf
    crashed_at: float = inf
    closed_at: float = inf
    arrivals: dict[int, float] = attrs.field(factory=dict)  # by message number
    # The ranges in the IHAVEs and digests that it has received, by (origin's key, epoch).
    announced: dict[tuple, set[tuple[int, int]]] = attrs.field(factory=lambda: defaultdict(set))
    held: set[MessageId] = attrs.field(factory=set)  # what has been in a replica's backlog
    backlog: set[MessageId] = attrs.field(factory=set)  # a replica's, when it began to stop
    unstarted: list["Sent"] = attrs.field(factory=list)  # a slow reader's, when it had closed
    keyless: set[int] = attrs.field(factory=set)  # the messages that lacked a key when it ended
    losses: list[tuple[float, str, int]] = attrs.field(factory=list)  # time, reason, count
    exit_error: str = ""  # the `NotCovered` that leaving `async with` has raised
    has_lost_keys: bool = False  # from its store, after it crashed
    gaps: list = attrs.field(factory=list)
    on_gap_times: list[float] = attrs.field(factory=list)
    security_warnings: list[tuple[float, str, dict]] = attrs.field(factory=list)
    has_other_consumers: bool = True  # than a declared group; `on_deliver` is one
    call_factor: float = 1.0  # how many times longer a replica's calls take
    job_counts: Counter = attrs.field(factory=Counter)  # a replica's `Replica.counts`

    @property
    def role(self):
        """Its identity without a number, such as "api", "reader", "worker" or "witness"."""
        return self.identity.partition("-")[0]

    @property
    def identity(self):
        return self.name.partition("#")[0]

    @property
    def consumer(self):
        """The name under which its calls count: the group's, or its own."""
        return GROUP if self.role == "worker" else self.name

    @property
    def ended_at(self):
        return min(self.crashed_at, self.closed_at)

    @property
    def served_until(self):
        return min(self.stopping_at, self.ended_at)

    @property
    def is_serving(self):
        return self.ready_at < inf and self.stopping_at == self.ended_at == inf

    def has_heard_of(self, message_id):
        ranges = self.announced.get((member_key(message_id.origin), message_id.epoch), ())
        return any(first <= message_id.seq <= last for first, last in ranges)


@attrs.define(eq=False)
class Sent:
    """A message that the workload tried to publish.

    Attributes:
        work_s: how long a replica's call takes.
        failures: the number of attempts that raise.
        replica_failures: the same, but only on replicas.
        is_poison: whether it crashes the replica that runs it.
        is_buggy: whether every attempt of a replica raises. Other subscribers can handle it.
        is_in_restart: whether it was published while services were stopping or starting.
        original: the message that `retry_failed` has published again as this one.
        refused_at: when `broadcast` raised `OutboxFull`.
        due_ms: its header `job.due`, or 0. `due_at` is the same time.
        signed_at: the time in its signature.
        fails_for_s: until this long after `ages_from`, every attempt of a replica raises.
    """

    number: int
    publisher: Process
    topic: str
    key: str
    began_at: float
    accepted_at: float = inf
    id: MessageId | None = None
    size: int = 0
    work_s: float = 0.0
    failures: int = 0
    replica_failures: int = 0
    is_poison: bool = False
    is_buggy: bool = False
    is_in_restart: bool = False
    original: "Sent | None" = None
    refused_at: float = inf
    due_ms: int = 0
    due_at: float = -inf
    signed_at: float = inf
    fails_for_s: float = 0.0

    def __str__(self):
        due = f", due at {self.due_at:.3f}" if self.due_ms else ""
        return (
            f"message {self.number} ({self.topic}, key {self.key}, {self.size} B, "
            f"seq {self.id and self.id.seq} of {self.publisher.name} at {self.began_at:.3f}{due})"
        )

    @property
    def is_job(self):
        return self.topic.startswith("orders.")

    @property
    def queued_from(self):
        """The earliest time at which it can take its place in the group's order."""
        return max(self.began_at, self.due_at)

    @property
    def queued_by(self):
        """When it is both accepted and due."""
        return max(self.accepted_at, self.due_at)

    @property
    def ages_from(self):
        """When its `retry_for` begins."""
        return max(self.signed_at, self.due_at)

    @property
    def retries_end_at(self):
        return self.ages_from + RETRY_FOR_S

    @property
    def position(self):
        """Its place in its publisher's order."""
        return self.id.epoch, self.id.seq


@attrs.define(eq=False)
class Call:
    """One attempt at a message. `outcome` is "ok", "failed", "refused" or "cancelled".

    A call is refused if it could not publish its result, because its node was stopping.

    Attributes:
        is_broken: whether it failed because its replica was broken.
        released_at: when its replica gave up the job's slot, and left the next attempt to any.
    """

    sent: Sent
    process: Process
    started_at: float
    ended_at: float = inf
    outcome: str = "running"
    attempt: int = 1
    is_redelivered: bool = False
    acked_at: float = inf
    is_broken: bool = False
    released_at: float = inf
    index: int = attrs.field(factory=itertools.count().__next__)  # orders simultaneous calls

    def __str__(self):
        return f"{self.process.name} {self.started_at:.3f}-{self.ended_at:.3f} {self.outcome}"


@attrs.define(eq=False)
class Partition:
    """A partition or a pause. `rejoin_s` after it has healed, both sides see each other alive."""

    names: frozenset[str]
    began_at: float
    healed_at: float = inf
    rejoin_s: float = 0.0
    kind: str = "partition"


@attrs.define(eq=False)
class Blackout:
    """The time from when all replicas began to stop or crash until new ones were ready."""

    began_at: float
    ended_at: float = inf


@attrs.define(eq=False)
class ClusterRestart:
    """A graceful restart of all nodes. The last one had closed at `stopped_at`.

    Attributes:
        finished: the declared jobs that were finished then, according to the publishers' stores.
            With "copies", according to the stores of all keepers.
    """

    began_at: float
    stopped_at: float = inf
    finished: list[Sent] = attrs.field(factory=list)


@attrs.define(eq=False)
class HealthSample:
    """The reasons why a process was not healthy. `is_final` once the faults are long over."""

    process: Process
    at: float
    reasons: tuple[str, ...]
    is_final: bool = True


@attrs.define(eq=False)
class Listing:
    """The result of `Node.failed`, with the reasons why the node was not healthy at the time."""

    process: Process
    at: float
    jobs: list[Sent]
    reasons: tuple[str, ...] = ()


@attrs.define(eq=False)
class Resolution:
    """A retry or a discard of a failed job. `ended_at` is when the call returned."""

    sent: Sent
    process: Process
    began_at: float
    ended_at: float = inf
    is_retry: bool = False


@attrs.define(eq=False)
class Cancellation:
    """A call of `cancel_pending`. `confirmed_at` is when it returned, if it counted every job."""

    process: Process
    began_at: float
    confirmed_at: float = inf


@attrs.define(eq=False)
class Confirmation:
    """A call of `accepted_by` or `kept_by`. `outcome` is "waiting", "ok", or the name of its error.

    Attributes:
        was_held: whether a replica had held the message when the call returned. For `kept_by`,
            whether enough disks had it, or it was closed. A canceled job counts as held.
        is_dropped: whether the error says that a replica has dropped it.
        ended_at: when `kept_by` returned or raised.
    """

    sent: Sent
    timeout_s: float
    outcome: str
    was_held: bool
    is_dropped: bool = False
    error: str = ""
    ended_at: float = inf


@attrs.define(eq=False)
class Request:
    """An RPC. `outcome` is "ok", "wrong reply", "never ran" or "unknown".

    Attributes:
        servers: the names of the members that it was sent to.
    """

    number: int
    caller: Process
    began_at: float
    outcome: str = "unknown"
    error: str = ""
    runs: int = 0
    ended_at: float = inf
    servers: list[str] = attrs.field(factory=list)


@attrs.define(eq=False)
class MapWrite:
    """A value or a deletion in a shared map.

    Attributes:
        coauthors: those who made an identical entry. Writers whose clocks are behind a key's
            version all add 1 to it, so their concurrent deletions cannot be told apart.
        granted_at: when the author's identity first admitted each reader. None if public.
        holders: when and where each identity first had it.
        named_authors: the name of each holder, with the name of an author that it recorded.
        is_lost: whether all writers ended up with an older entry.
        is_interrupted: whether the call raised `NodeClosed`, so that it need not take effect.
    """

    map: str
    key: str
    author: Process
    at: float
    coauthors: list[Process] = attrs.field(factory=list)
    granted_at: dict[str, float] | None = None
    holders: dict[str, tuple[float, str]] = attrs.field(factory=dict)
    named_authors: set[tuple[str, str | None]] = attrs.field(factory=set)
    is_lost: bool = False
    is_interrupted: bool = False

    @property
    def authors(self):
        return [self.author, *self.coauthors]

    def __str__(self):
        return f"the change to {self.key} of {self.map} by {self.author.name} at {self.at:.3f}"


@attrs.define(eq=False)
class History:
    """Everything that the checks look at.

    Attributes:
        unnumbered: the rest of what was broadcast, one per sequence number: dead letters, changes
            to maps, and the chunks of a large message. Loss reports count those too.
        calls: by consumer and message number, in the order in which they started.
        sibling_calls: the same for the fast subscriber of reader-2, by message number.
        owners: the replicas that scheduled each job as their own, and from when, by its ID.
        rested: the jobs that have waited for a retry without a slot.
        dead_letters: the error in each dead letter, by consumer and message number.
        slowdowns: when a member's downlink was below the traffic.
        cancellations: those that named each job.
        other_group: the messages for which the witness's own group has called its function.
        adoptions: when an instance opened the store of its sibling, which the event names.
        kept_by: the call of `kept_by` for each job.
        disk_losses: the periods from the loss of a keeper's disk until it had refilled.
        disk_hangs: the periods in which a keeper's disk committed nothing.
        audiences: the identities that may read each private message, by its ID.
        sources: the message that each dead letter repeats, by the dead letter's ID.
        keys: the keys of each private message, by its ID, with the readers at the time of their
            use. The policy can change between the chunks of a large message.
        key_holders: the identities that were found with each key, and where.
        plaintext_holders: the identities that were given each message, by its ID.
        denials: when some node's policy denied a reader a topic, by name and topic.
        own_denials: when the reader's own policy did.
        revoked: when each revoked identity was first listed in a policy.
        restores: when a node started with an old file of a map.
        delay_s: the longest that the network delays a small frame, if no node is cut off.
        violations: those that the run noticed itself, as (invariant, description).
    """

    plan: Plan
    processes: list[Process] = attrs.field(factory=list)
    sent: list[Sent] = attrs.field(factory=list)
    unnumbered: list[Sent] = attrs.field(factory=list)
    calls: dict[str, dict[int, list[Call]]] = attrs.field(
        factory=lambda: defaultdict(lambda: defaultdict(list))
    )
    sibling_calls: dict[int, list[Call]] = attrs.field(factory=lambda: defaultdict(list))
    owners: dict[MessageId, list[tuple[float, Process]]] = attrs.field(factory=dict)
    rested: set[MessageId] = attrs.field(factory=set)
    dead_letters: dict[tuple[str, int], str] = attrs.field(factory=dict)
    partitions: list[Partition] = attrs.field(factory=list)
    slowdowns: list[Event] = attrs.field(factory=list)
    blackouts: list[Blackout] = attrs.field(factory=list)
    cluster_restarts: list[ClusterRestart] = attrs.field(factory=list)
    listings: list[Listing] = attrs.field(factory=list)
    resolutions: list[Resolution] = attrs.field(factory=list)
    cancellations: dict[Sent, list[Cancellation]] = attrs.field(factory=dict)
    other_group: list[Sent] = attrs.field(factory=list)
    adoptions: list[Event] = attrs.field(factory=list)
    confirmations: list[Confirmation] = attrs.field(factory=list)
    kept_by: dict[Sent, Confirmation] = attrs.field(factory=dict)
    disk_losses: list[Event] = attrs.field(factory=list)
    disk_hangs: list[Event] = attrs.field(factory=list)
    requests: list[Request] = attrs.field(factory=list)
    map_writes: list[MapWrite] = attrs.field(factory=list)
    audiences: dict[MessageId, set[str]] = attrs.field(factory=dict)
    sources: dict[MessageId, Sent] = attrs.field(factory=dict)
    keys: dict[MessageId, dict[KeyRef, set]] = attrs.field(factory=lambda: defaultdict(dict))
    key_holders: dict[KeyRef, dict[str, str]] = attrs.field(factory=lambda: defaultdict(dict))
    plaintext_holders: dict[MessageId, set[str]] = attrs.field(factory=lambda: defaultdict(set))
    denials: dict[tuple[str, str], list[Event]] = attrs.field(factory=lambda: defaultdict(list))
    own_denials: dict[tuple[str, str], list[Event]] = attrs.field(factory=lambda: defaultdict(list))
    revoked: dict[str, float] = attrs.field(factory=dict)
    restores: list[Event] = attrs.field(factory=list)
    health: list[HealthSample] = attrs.field(factory=list)
    delay_s: float = 0.0
    violations: list[tuple[str, str]] = attrs.field(factory=list)
    timeline: list[tuple[float, str]] = attrs.field(factory=list)
    counts: Counter = attrs.field(factory=Counter)

    @property
    def restarts_began_at(self):
        return self.cluster_restarts[0].began_at if self.cluster_restarts else inf

    def add_call(self, call):
        self.calls[call.process.consumer][call.sent.number].append(call)

    def sent_of(self, message):
        """Return the record of a message that has a number. A retry has that of its original."""
        number = message.headers["number"]
        if "count" in message.headers:  # the messages of a batch share their headers
            number = re.search(rb"\d+", message.payload)[0]
        sent = self.sent[int(number)]
        if "replay.id" not in message.headers or "dead-letter.id" in message.headers:
            return sent
        return next(each for each in self.sent if each.original is sent and each.id == message.id)

    def with_retries(self, sent):
        return [sent, *(each for each in self.sent[sent.number :] if each.original is sent)]

    def is_confirmed(self, sent):
        """Whether `kept_by` has returned for a job, or for the one that it retries."""
        confirmation = self.kept_by.get(sent.original or sent)
        return confirmation is not None and confirmation.outcome == "ok"

    def may_be_canceled_at(self, sent):
        """Return when a cancellation first named a job, whatever came of that call."""
        return min((each.began_at for each in self.cancellations.get(sent, ())), default=inf)

    def canceled_at(self, sent):
        """Return when a job was first known to be canceled."""
        return min((each.confirmed_at for each in self.cancellations.get(sent, ())), default=inf)

    def calls_of(self, consumer, sent):
        return self.calls[consumer].get(sent.number, [])

    def all_calls(self, consumer):
        calls = [call for each in self.calls[consumer].values() for call in each]
        return sorted(calls, key=lambda call: (call.started_at, call.index))

    def processes_of(self, consumer):
        return [process for process in self.processes if process.consumer == consumer]

    def consumers(self):
        roles = ("worker", "reader", "witness")
        return sorted({process.consumer for process in self.processes if process.role in roles})

    def failed_calls(self, sent):
        """Return the calls after which the group has dropped a job without a dead letter."""
        return list(filter(self.is_final, self.calls_of(GROUP, sent))) if sent.is_buggy else []

    def last_attempts(self, sent):
        """Return the calls after which a job has failed for good, with or without a dead letter."""
        calls = self.calls_of(GROUP, sent)
        return [call for call in calls if call.outcome == "failed" and self.is_final(call)]

    def is_in_fifo_order(self, earlier, later):
        """Whether FIFO puts one job before another. A delayed one has left that order."""
        is_same_publisher = earlier.publisher.name == later.publisher.name
        is_earlier = is_same_publisher and earlier.position < later.position
        return "fifo" in self.plan and is_earlier and not earlier.due_ms

    def is_final(self, call):
        """Whether a call completes its message: it returned, or its last attempt raised."""
        has_failed = call.outcome == "failed" and call.ended_at < call.process.stopping_at
        return call.outcome == "ok" or (has_failed and self.is_last(call, call.ended_at))

    def is_last(self, call, ended_at):
        """Whether a call has no retry left, if it fails at this time."""
        if "retry_for" in self.plan and call.process.role == "worker":
            return ended_at >= call.sent.retries_end_at
        return call.attempt > self.plan.retries or call.process.name == "reader-1"
