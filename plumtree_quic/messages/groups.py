"""The reports that the replicas of a queue group send each other. Since version 1.3."""

import attrs

from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.messages.signed import Range

MAX_REPLICAS = 32
MAX_CONCURRENCY = 1_000
MAX_REPORT_RANGES = 500
KEY_DIGEST_BYTES = 8

Process = tuple[MemberKey, int]
"""A member key and an epoch. It identifies a replica, or the stream of one publisher."""
SeqRanges = tuple[tuple[Process, tuple[Range, ...]], ...]
"""Sequence numbers, by stream."""


@attrs.frozen
class Running:
    """A message that a replica is handling, or has claimed in order to take it over."""

    key_digest: bytes
    stream: Process
    seq: int
    is_taken_over: bool


@attrs.frozen
class ForwardedBundle:
    """A bundle as its origin signed it. `chain` is empty if the same report has it earlier."""

    origin: NodeId
    chain: tuple[bytes, ...]
    raw: bytes = attrs.field(repr=False)


@attrs.frozen(kw_only=True)
class Report:
    """A replica's state. The sets and bundles add to those of its earlier reports.

    Attributes:
        epoch, receiver_epoch: the epochs of both replicas.
        counter: orders the sender's reports.
        view: increases whenever the sender needs a fresh report from every replica.
        confirms: the receiver's view, once the sender has sent all that it knew on seeing it.
        replicas: the other replicas that the sender has heard from.
        received: the messages that the sender does not need to be sent.
        done: the messages that are handled, dropped, or on other topics.
        taken_over: the messages whose owner has failed.
    """

    epoch: int
    receiver_epoch: int
    counter: int
    view: int
    confirms: int = 0
    is_leaving: bool = False
    running: tuple[Running, ...] = ()
    replicas: tuple[Process, ...] = ()
    received: SeqRanges = ()
    done: SeqRanges = ()
    taken_over: SeqRanges = ()
    bundles: tuple[ForwardedBundle, ...] = ()
