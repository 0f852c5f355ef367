"""What job stores and the replicas of a durable group send each other.

A job store is a publisher, which holds its own jobs, or a keeper, which the group names in
`keepers` and which holds the jobs of other publishers.
"""

from typing import NamedTuple

from plumtree_quic import structs
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.groups import (
    ForwardedBundle,
    MarkRanges,
    Positions,
    Process,
    SeqRanges,
)
from plumtree_quic.messages.signed import Range

MAX_FORMER_IDS = 8
# With these limits, an answer fits in one frame.
MAX_QUESTIONS = 100
MAX_RANGES = 400
MAX_ANNOUNCED = 100
MAX_RETRIES = 100
MAX_SHAPE_PATTERNS = 256
MAX_SHAPE_BYTES = 16_000
MAX_AWAITED_GROUPS = 16
# How long a group without replicas is kept, and the jobs that are not declared, if there is room.
MAX_KEPT_S = 14 * 86_400.0


class Age(NamedTuple):
    """When a default group first started, and first had its present topics, in Unix ms."""

    started_at: int
    changed_at: int


ANCIENT = Age(1, 1)
"""The age of a default group that is declared, or has had `durable=True`."""


@structs.frozen
class Shape:
    """A group's patterns, and whether its `keepers` name the node that asked.

    `keepers` is empty if either side is older than 1.5, or if they exceed the limits of a shape.
    `age` is None if the replicas pass `durable=True` or `keepers=`.
    """

    topics: tuple[str, ...]
    replicas: tuple[str, ...]
    is_named: bool
    keepers: tuple[str, ...] = ()
    age: Age | None = None

    @property
    def is_within_limits(self) -> bool:
        """Whether its patterns fit in an answer."""
        patterns = self.topics + self.replicas + self.keepers
        size = len("".join(patterns).encode())
        return len(patterns) <= MAX_SHAPE_PATTERNS and size <= MAX_SHAPE_BYTES


@structs.frozen
class Declaration:
    """The arguments of `Node.keep_for`."""

    name: str
    topics: tuple[str, ...]
    replicas: tuple[str, ...]
    publishers: tuple[str, ...] = ()


class Question(NamedTuple):
    """Asks what has become of some messages."""

    stream: Process
    first: int
    last: int


class Progress(NamedTuple):
    """Answers a question, up to `last`.

    `held` includes `done`, which includes both `dropped` and `dead_lettered`. See `Report` for
    those. In a claim, `kept` has the messages that a keeper would confirm. It is sent even if it is
    empty, because 0.10.0 would otherwise use `dropped` in its place. In an answer, `retries` has
    the jobs that sleep until their next attempt, with that Unix time in milliseconds.
    """

    stream: Process
    first: int
    last: int
    held: tuple[Range, ...] = ()
    done: tuple[Range, ...] = ()
    dropped: tuple[Range, ...] = ()
    dead_lettered: tuple[Range, ...] = ()
    kept: tuple[Range, ...] | None = None
    retries: tuple[tuple[int, int], ...] = ()


@structs.frozen(kw_only=True)
class Offer:
    """A job store's call to a replica.

    Attributes:
        is_greeting: whether the job store has just turned to this replica, and needs the shape.
        has_store: whether it is able to keep the messages of other publishers.
        has_marks: whether it wants to hear of taken-over messages before they start.
        confirms: the counter of the last answer that it has received.
        former_ids: instances of its identity that have published from its store.
        barriers: for each publisher, the oldest message that it has yet to send.
        done, marks: in a greeting, what it has learned from earlier replicas. Before or with
            bundles, `done` has their finished messages.
        dropped: in a greeting or with bundles, the messages that earlier replicas have dropped.
            They are not in `done`, which a replica passes on as handled.
        publishers: in a greeting, those for which a keeper declares the group.
        is_stopping: whether its jobs end with it soon, so the replica must take or report them.
    """

    receiver_epoch: int
    is_greeting: bool = False
    has_store: bool = False
    has_marks: bool = False
    confirms: int = 0
    former_ids: tuple[NodeId, ...] = ()
    questions: tuple[Question, ...] = ()
    barriers: Positions = ()
    done: SeqRanges = ()
    marks: MarkRanges = ()
    bundles: tuple[ForwardedBundle, ...] = ()
    dropped: SeqRanges = ()
    publishers: tuple[str, ...] = ()
    is_stopping: bool = False


@structs.frozen(kw_only=True)
class Answer:
    """A replica's reply to an `Offer`.

    Attributes:
        room: how many more messages it accepts from job stores.
        took_bundles: False if they must be sent again, for example because it lacks a key.
        awaits_confirmation: whether taken-over messages wait for the caller's next offer, or have
            recently done so.
        announced: the marks that apply if it fails now.
        idle_s: how long ago the group last handled a job, if that was ahead of the caller's jobs.
        waits_for: the groups for whose room its calls wait, directly or through other groups.
        is_waiting, has_more: for a replica of another version, whether this one's version is not
            working, and whether it may have more jobs to forward. See
            queues/protocol/replica/versions.py.
        refuses_delays: whether so many jobs sleep that publishers must delay no more.
    """

    counter: int
    room: int
    is_leaving: bool = False
    took_bundles: bool = True
    awaits_confirmation: bool = False
    progress: tuple[Progress, ...] = ()
    announced: MarkRanges = ()
    shape: Shape | None = None
    idle_s: int | None = None
    waits_for: tuple[str, ...] = ()
    is_waiting: bool = False
    has_more: bool = False
    refuses_delays: bool = False


@structs.frozen
class Inquiry:
    """A call from one of a group's job stores to another, which replies with a claim.

    A claim has a `Progress` for each question, in which `held` are the pending messages that the
    other job store retains. The first three fields are those of the caller's ledger.
    """

    handler: str
    identity: NodeId
    replicas: tuple[str, ...]
    questions: tuple[Question, ...]


@structs.frozen(kw_only=True)
class SavedLedger:
    """A job store's ledger, as it is saved in the message store.

    Attributes:
        done: at most MAX_RANGES of its ranges. The ledger is followed by the whole set.
        unlisted_count: how many pending messages did not fit in `pending`.
        local_replica: the node's own process, while that is a replica. It has crashed if a later
            process reads this.
        seen_at: when the group last had a replica, in Unix milliseconds. 0 before 0.10.0.
        begins_at, is_rolling_out: see `Ledger`.
    """

    handler: str
    identity: NodeId
    shape: Shape
    done: SeqRanges
    pending: SeqRanges
    unlisted_count: int
    marks: MarkRanges
    local_replica: Process | None
    seen_at: int = 0
    begins_at: int = 0
    is_rolling_out: bool = False
