"""What the group protocol needs to know about its node and the cluster."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple, Protocol

from plumtree_quic.ids import NodeId
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.keys import Audience
from plumtree_quic.messages.signed import Range
from plumtree_quic.queues.protocol.replica.backlog import Parcel


class ReplicaContext(Protocol):
    """The member list and the policy."""

    def local(self) -> tuple[NodeId, int]:
        """Return this node's ID and epoch."""

    def advertisers(self) -> Sequence[Process]:
        """Return the live and authorized members that advertise the group, oldest first."""

    def resolve(self, process: Process) -> NodeId | None:
        """Return the ID of a process, if it is live and may be a replica."""

    def is_gone(self, process: Process) -> bool:
        """Whether a process is known to have ended, or may not be a replica."""

    def has_left(self, process: Process) -> bool:
        """Whether a process is known to have left the cluster gracefully."""

    def rtt_s(self, member: NodeId) -> float:
        """Return the round-trip time to a member, or 0 if there is no link."""

    def may_read(self, member: NodeId, topic: str) -> bool:
        """Whether the policy allows the member to read the topic."""

    def may_receive(self, member: NodeId, topic: str, audience: Audience) -> bool:
        """Whether a private message that was written for `audience` may go to the member."""


class IsKept(Protocol):
    """See `Offers.is_kept`."""

    def __call__(self, stream: Process, since: tuple[int, int] | None = None) -> bool:
        """Whether a job store offers a stream's messages again, or reports their loss."""


class InTransit(NamedTuple):
    """Messages that have begun to arrive, but are not in the backlog yet.

    `seqs` has the sequence number of each, and `first` to `last` is the range of their bundles.
    `is_fetchable` means that they are a large message that a joining replica fetches itself. For
    `is_declared`, see `Parcel`. `parcel` is set if they wait only for their turn.
    """

    stream: Process
    first: int
    last: int
    seqs: Iterable[int]
    is_incomplete: bool = False
    is_fetchable: bool = False
    is_declared: bool = False
    parcel: Parcel | None = None


class Arrivals(Protocol):
    """The messages on their way to the backlog."""

    def horizon(self) -> Sequence[tuple[Process, int]]:
        """Return the last message that this node has seen of each stream, newest stream first."""

    def is_missing(self, stream: Process, seq: int) -> bool:
        """Whether this node has yet to see message `seq`, or an earlier one that was announced."""

    def in_transit(self) -> list[InTransit]:
        """Return the messages that wait for chunks, a key or their turn, even if in vain."""

    def ranges_in_transit(self, stream: Process, seq: int) -> Sequence[Range]:
        """Return, in order, the messages up to `seq` that wait for chunks, a key, disk or turn."""

    def incomplete(self) -> Sequence[tuple[Process, int]]:
        """Return the first number of each large message whose other chunks are still expected."""

    def is_receiving(self, stream: Process, seq: int) -> bool:
        """Whether a large message up to `seq` is still arriving, and is not fetchable."""
