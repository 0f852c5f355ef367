"""Hand-over: when a leaving replica may stop, and what is lost if it does (rule 4 in replica.py).

Invariant: whenever a leaving replica stops, each message that it was responsible for is done, held
by a remaining replica, retained by a job store, or counted as lost.

A replica is responsible for the messages that arrived before a cutoff. That is when it began to
leave, and moves forward when its subscription closes, or a joining replica may have missed some
messages. Later ones reach the staying replicas by gossip. If every replica is leaving, a message's
holder must be its owner, which handles it or reports it as lost.

The last replicas need not stop together. One that has made its last call while another still works
announces a stop rank, which passes its share to those that stop later. Ranks are Lamport
timestamps, so replicas cannot pass a message in a circle, and those with equal ranks divide the
backlog by hash. Once the new owner has confirmed the rank, only the owner counts the message.

A peer qualifies as a holder only once it has confirmed the leave, because it may have crashed or
stopped earlier. A loss can still go unreported if the holder then crashes, or stops without
learning that a third replica has begun to leave or is gone. Losses can also be overcounted.

In queues/replica/group.py, `is_busy` delays the shutdown until `may_stop` or a deadline, and
`end_handover` then reports `count_lost`. Both skip a replica that has never joined, if another has
had all of its messages. Between `leave()` and `shutdown()`, the node ignores new messages while
another replica exists, and otherwise counts them as lost.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from math import inf

import attrs

from plumtree_quic.ids import MemberKey
from plumtree_quic.messages.groups import MAX_STOP_RANK
from plumtree_quic.queues.protocol.replica.assigner import Assigner
from plumtree_quic.queues.protocol.replica.backlog import Backlog, Entry, Parcel
from plumtree_quic.queues.protocol.replica.holders import unheld_entries
from plumtree_quic.queues.protocol.replica.members import InTransit, IsKept
from plumtree_quic.queues.protocol.replica.peer import PeerReplica

# How long the last replicas of a durable group stay, so that job stores ask for their last results.
LINGER_S = 0.75


@attrs.define(eq=False, repr=False)
class Handover:
    """The hand-over of one replica.

    In every method, `peers` are the other active replicas, `version` is `Replica.version`, and
    `held_back` are the parcels that wait for FIFO order, and so are not in the backlog yet.

    Attributes:
        stop_rank: see `Report`.
    """

    _assigner: Assigner
    _is_kept: IsKept
    _is_durable: bool
    stop_rank: int = 0
    # The views in which the replica announced that it is leaving, and its rank. 0 until then.
    _leaving_view: int = 0
    _rank_view: int = 0
    # The replica is responsible for the messages that had arrived by this time.
    _responsible_until: float = inf
    # The epoch and number of each publisher's last waiting message when the subscription closed.
    _last_waiting: dict[MemberKey, tuple[int, int]] = attrs.field(factory=dict)
    # When the newest waiting message of any publisher was published.
    _last_sent_at: float = -inf
    _ended_at: float = inf

    # --- responsibility ---------------------------------------------------------------------------

    def begin(self, view: int, now: float) -> None:
        """Note that the replica announces in `view` that it is leaving."""
        self._leaving_view = view
        self._responsible_until = now

    def ignore_later_messages(
        self, backlog: Backlog, held_back: Iterable[Parcel], now: float
    ) -> None:
        """Start no message that arrives from now on, unless it precedes one that is waiting.

        Later messages are kept only for replicas that lack them.
        """
        if self._assigner.arrived_by != inf:
            return
        self._assigner.arrived_by = now
        self._responsible_until = now
        waiting = list(held_back)
        for state in backlog.streams.values():
            if last := state.parcels.held.highest:
                waiting += state.parcels.between(last, last)
        for (origin, epoch), seq in sorted((each.stream, each.first) for each in waiting):
            self._last_waiting[origin] = (epoch, seq)
        self._last_sent_at = max((each.sent_at for each in waiting), default=-inf)

    def on_parcel(self, parcel: Parcel) -> None:
        """Take responsibility for a late parcel that precedes or duplicates a waiting one."""
        if self._precedes_waiting(parcel):
            parcel.backdate(self._assigner.arrived_by)

    def _precedes_waiting(self, parcel: Parcel) -> bool:
        origin, epoch = parcel.stream
        is_earlier = parcel.sent_at < self._last_sent_at
        return is_earlier or (epoch, parcel.first) <= self._last_waiting.get(origin, (0, 0))

    def is_too_late(self, parcel: Parcel, peers: Sequence[PeerReplica]) -> bool:
        """Whether the replica would neither start a parcel, nor have a peer to pass it to."""
        is_late = parcel.arrived_at > self._assigner.arrived_by
        return is_late and not (self._precedes_waiting(parcel) or _staying(peers))

    def on_horizon_advanced(self, now: float) -> None:
        """Take responsibility for the messages that a joining replica may have missed."""
        if self._leaving_view:
            self._responsible_until = now

    def _is_responsible_for(self, item: Entry | Parcel) -> bool:
        return item.arrived_at <= self._responsible_until

    # --- stopping ---------------------------------------------------------------------------------

    def update_stop_rank(self, peers: Sequence[PeerReplica], view: int) -> bool:
        """Return whether the rank has changed, and must be announced in the new `view`.

        Call this once the replica has made its last call.
        """
        previous = self.stop_rank
        if not (previous or _staying(peers) or all(peer.stop_rank for peer in peers)):
            self.stop_rank = min(MAX_STOP_RANK, 1 + max(peer.stop_rank for peer in peers))
        if self.stop_rank != previous:
            self._rank_view = view
        return self.stop_rank != previous

    def flush(
        self, backlog: Backlog, peers: Sequence[PeerReplica], version: int, now: float
    ) -> None:
        """Queue the last results and the backlog for each peer, once the subscriber is idle."""
        for peer in peers:
            if peer.latest and peer.flushed_version != version:
                peer.flushed_version = version
                peer.is_urgent = True
                peer.flush_delayed()
                peer.queue_parcels(backlog, now, now)

    def may_stop(
        self,
        backlog: Backlog,
        peers: Sequence[PeerReplica],
        held_back: Iterable[Parcel],
        now: float,
        *,
        version: int,
        finished_at: float,
        is_stopped: bool,
    ) -> bool:
        """Whether a leaving replica that has no more calls to make may stop.

        Every peer must have received the `flush`, and the messages that the replica is responsible
        for need holders. `is_stopped` means that a shutdown deadline has stopped the subscriber,
        which ends the wait for holders, except for messages that a joining replica has missed. The
        last replicas of a durable group also stay for LINGER_S after `finished_at`, when the group
        last finished a message.
        """
        staying = _staying(peers)
        if self._is_durable and not staying and now < finished_at + LINGER_S:
            return False
        if any(peer.informed_version != version for peer in peers):
            return False
        if backlog.count and self._awaits_rank_confirmation(peers):
            return False
        # It would stay in vain for a sleeping message that the others have declined.
        unheld = (
            each
            for each in self._unheld(backlog, peers)
            if not each.is_asleep or self._assigner.has_other_owner(each)
        )
        if is_stopped:
            # These may have been forwarded only now, and would be counted as lost.
            return not any(
                peer.has_missed(each.stream, each.seq) for each in unheld for peer in staying
            )
        if any(unheld):
            return False
        return not any(self._must_stay_for(parcel, staying) for parcel in held_back)

    def end(self, now: float) -> None:
        """Note that the node has left. Later messages are added only if no other replica exists."""
        self._ended_at = min(self._ended_at, now)

    def count_lost(
        self,
        backlog: Backlog,
        peers: Sequence[PeerReplica],
        in_transit: Iterable[InTransit],
        is_taken: Callable[[Entry], bool] = lambda _: False,
    ) -> int:
        """Return how many messages would be lost if the replica stopped now.

        `is_taken` tells those that something else takes over, such as another version.
        """
        staying = _staying(peers)
        if staying and not self._leaving_view:
            return 0  # the node was aborted, so the other replicas take over as after a crash
        unheld = set(self._unheld(backlog, peers))
        if self._awaits_rank_confirmation(peers):
            unheld.update(filter(self._assigner.would_own_without_rank, backlog.all_entries()))
        unkept = (state for stream, state in backlog.streams.items() if not self._is_kept(stream))
        parcels = (each for state in unkept for each in state.parcels.snapshot())
        entries = (
            entry for each in parcels if not each.is_declared for entry in each.entries.values()
        )
        left = (each for each in entries if each in unheld or not self._has_other_owner(each))
        count = sum(not is_taken(each) for each in left)
        # Messages in transit also reach the staying replicas, unless those joined too late.
        return count + sum(
            not backlog.has_received(each.stream, seq)  # another replica may have had it
            for each in in_transit
            if not (staying and each.is_fetchable)
            and all(peer.has_missed(each.stream, each.first) for peer in staying)
            and not (each.is_declared or self._is_kept(each.stream))
            for seq in each.seqs
        )

    def _has_other_owner(self, entry: Entry) -> bool:
        return entry.arrived_at <= self._ended_at and self._assigner.has_other_owner(entry)

    def _unheld(self, backlog: Backlog, peers: Sequence[PeerReplica]) -> Iterator[Entry]:
        """Yield the messages that should have a holder among the peers, but have none."""
        staying = _staying(peers)
        if holders := self._confirmed(staying):
            yield from filter(self._is_responsible_for, unheld_entries(backlog, holders))
        elif staying:
            # Later ones too: gossip may have no replica left to reach.
            yield from backlog.all_entries()
        else:
            # A leaving replica handles or counts only its own share, so only the owner will do.
            for peer in peers:
                lacking = unheld_entries(backlog, self._confirmed([peer]))
                for entry in filter(self._is_responsible_for, lacking):
                    if self._assigner.owner_of(entry) == peer.node_id:
                        yield entry

    def _awaits_rank_confirmation(self, peers: Sequence[PeerReplica]) -> bool:
        """Whether the last replicas may still leave this one a share that its rank passes on."""
        if not self.stop_rank or _staying(peers):
            return False
        unconfirmed = (peer for peer in peers if peer.confirmed_view < self._rank_view)
        return any(peer.stop_rank != self.stop_rank for peer in unconfirmed)

    def _confirmed(self, peers: Sequence[PeerReplica]) -> list[PeerReplica]:
        """Omit the peers that have not confirmed the leave. They may have crashed or stopped."""
        return [peer for peer in peers if peer.confirmed_view >= self._leaving_view]

    def _must_stay_for(self, parcel: Parcel, staying: Sequence[PeerReplica]) -> bool:
        """Whether the replica will have to handle or forward a parcel that is held back."""
        if not (parcel.entries and self._is_responsible_for(parcel)):
            return False
        return all(peer.lacks(parcel.stream, parcel.first, parcel.last) for peer in staying)


def _staying(peers: Sequence[PeerReplica]) -> list[PeerReplica]:
    return [peer for peer in peers if not peer.is_leaving]
