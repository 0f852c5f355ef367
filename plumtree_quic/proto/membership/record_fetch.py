"""Asks neighbours for records that are missing here: each record of one neighbour at a time.

A stranger is a member that other nodes name and whose record is missing. A node that joins through
a seed asks it only for strangers that may become its neighbours. It asks those neighbours for all
others, each for a part, so that a seed does not send its whole table to every newcomer.
"""

from collections.abc import Callable, Sequence
from math import inf

import attrs

from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.messages import MemberState, RecordsWanted
from plumtree_quic.proto.effects import Effect, Send
from plumtree_quic.proto.membership.context import Shared

# Keys asked on one link that are not answered yet. Others wait in the queue.
ASKED_MAX = 64
ASK_TIMEOUT_S = 2.0
ASK_QUEUE_MAX = 10_000
# A joiner asks one neighbour for this many strangers at a time, so that all carry their part.
STRANGERS_PER_LINK = 8
# A neighbour that has just joined itself may not know them: others are asked sooner than usual.
STRANGER_TIMEOUT_S = 0.5
# Strangers that no neighbour could be asked for by then are asked of the peer that named them.
STRANGERS_WAIT_S = 2.0
# For this long after it has joined, a node spares the seeds it joined through. If many nodes join
# at once, the table of a seed grows while it is compared.
JOINED_S = 10.0
# Records that are older than what this node knows of their subject, fetched at one comparison.
OLD_RECORDS_MAX = 32
OLD_MAX = 10_000

# A queued question is dropped once the record here has its rank: (epoch, incarnation).
_Rank = tuple[float, float]
_ANY_RECORD: _Rank = (0, 0)
_ALWAYS_ASK: _Rank = (inf, inf)


@attrs.define(eq=False)
class _Source:
    """What one neighbour is asked for.

    is_join_link: neither end wants the link for its overlay. queue: keys to ask for, and the rank
    that is wanted. asked: keys, and until when the answer has time.
    """

    peer: NodeId
    is_join_link: bool
    queue: dict[MemberKey, _Rank] = attrs.field(factory=dict)
    asked: dict[MemberKey, float] = attrs.field(factory=dict)


class Fetching:
    """The questions of one node.

    Args:
        choose: names the members that may become neighbours of this node, of so many strangers.

    Attributes:
        is_joining: the node knows nobody yet, and asks only for its neighbours.
    """

    def __init__(
        self, shared: Shared, choose: Callable[[Sequence[MemberKey]], list[MemberKey]]
    ) -> None:
        self._table = shared.table
        self._timer = shared.timer
        self._choose = choose
        self._sources: dict[NodeId, _Source] = {}
        # Until when somebody has time to answer for a key.
        self._asking: dict[MemberKey, float] = {}
        # Other peers to ask for it should that one not answer; see _Source.queue for the rank.
        self._elsewhere: dict[MemberKey, dict[NodeId, _Rank]] = {}
        # Members that have said something newer than their record here.
        self._old: dict[MemberKey, None] = {}
        self.is_joining = False
        # Strangers that nobody was asked for yet, and the peers that named them.
        self._strangers: dict[MemberKey, NodeId] = {}
        self._strangers_at = float("-inf")
        self._joined_until = float("-inf")
        # Strangers that are being asked of a neighbour that may not know them.
        self._guesses: dict[MemberKey, None] = {}

    # --- links ----------------------------------------------------------------------------------

    def link_up(self, peer: NodeId, now: float, *, joining: bool) -> None:
        """One more neighbour to ask."""
        self._sources[peer] = _Source(peer, joining)
        self._ask_newcomer(joining, now)

    def set_joining(self, peer: NodeId, joining: bool, now: float) -> bool:
        """Note whether the link is a join link; return whether that has changed."""
        source = self._sources.get(peer)
        if source is None or source.is_join_link == joining:
            return False
        source.is_join_link = joining
        self._ask_newcomer(joining, now)
        return True

    def _ask_newcomer(self, joining: bool, now: float) -> None:
        if self._strangers and not joining:
            self._timer.set(now)

    def link_down(self, peer: NodeId, now: float) -> None:
        """Ask others for what this neighbour has not answered."""
        source = self._sources.pop(peer)
        for key, deadline in source.asked.items():
            self._give_up(key, deadline, now)
        if self.is_joining:
            # Others that named these members did so earlier. Do not forget that they exist.
            for key in (*source.queue, *source.asked):
                if self._table.get(key) is None:
                    self._strangers.setdefault(key, peer)

    def news_peers(self, *, joiners: bool) -> list[NodeId]:
        """The neighbours to which news travel. joiners: also those on join links."""
        return [each.peer for each in self._sources.values() if joiners or not each.is_join_link]

    # --- joining ----------------------------------------------------------------------------------

    def begin_join(self) -> None:
        """Ask the peers that this node meets for its neighbours alone."""
        self.is_joining = True

    def end_join(self, now: float) -> None:
        """Ask the neighbours for all others, as soon as their links come up."""
        self.is_joining = False
        self._strangers_at = self._timer.set(now + STRANGERS_WAIT_S)
        self._joined_until = now + JOINED_S
        self._timer.set(now)

    def unmet(self) -> int:
        """How many members this node has heard of without having their records."""
        # A member may be in several queues, and known by now. If it counted twice, a cluster of 16
        # would pass for a larger one, and would never become a full mesh.
        unmet = dict.fromkeys(self._strangers)
        for source in self._sources.values():
            unmet |= dict.fromkeys((*source.queue, *source.asked))
        return sum(self._table.record_of(key) is None for key in unmet)

    def spares(self, peer: NodeId, now: float) -> bool:
        """Whether to ask others, not `peer`, for the strangers that it names."""
        is_seed = self._sources[peer].is_join_link and now < self._joined_until
        return self.is_joining or is_seed

    def meet_stranger(self, peer: NodeId, key: MemberKey, now: float, *, spared: bool) -> None:
        """A row of `peer` names a member that is unknown here. spared: see `spares`."""
        if not spared and key not in self._strangers:
            self.want(peer, key, now)
        elif len(self._strangers) < ASK_QUEUE_MAX and key not in self._asking:
            self._strangers.setdefault(key, peer)

    def fetch_neighbours(self, peer: NodeId, now: float) -> None:
        """Ask `peer` for those strangers that may become neighbours of this node."""
        if self._strangers:
            for key in self._choose([*self._strangers, *self._asking]):
                if self._strangers.pop(key, None) is not None:
                    self.want(peer, key, now)
            self._timer.set(now)

    # --- questions --------------------------------------------------------------------------------

    def want(self, peer: NodeId, key: MemberKey, now: float, rank: _Rank = _ALWAYS_ASK) -> bool:
        """Ask `peer` for a record and its facts, at the end of this turn.

        rank: do not ask if a record of this rank arrives first.

        Returns whether that is possible. The link to a peer that brought a fact may be gone.
        """
        source = self._sources.get(peer)
        if source is None:
            return False
        if key not in source.asked:
            if len(source.queue) >= ASK_QUEUE_MAX:
                return False
            source.queue[key] = _ANY_RECORD if self._table.get(key) is None else rank
            self._timer.set(now)
        return True

    def want_known(self, peer: NodeId, key: MemberKey, now: float) -> bool:
        """As `want`, of a peer that is sure to have the record."""
        if key in self._guesses:
            del self._guesses[key]
            self._asking.pop(key, None)
        return self.want(peer, key, now)

    def awaits(self, peer: NodeId) -> bool:
        """Whether `peer` has not answered all that it is to be asked."""
        source = self._sources[peer]
        return bool(source.queue or source.asked)

    @property
    def awaits_any(self) -> bool:
        """Whether records that were asked for, or are to be, are not here yet."""
        return bool(self._strangers) or any(map(self.awaits, self._sources))

    # --- answers ----------------------------------------------------------------------------------

    def answered(self, peer: NodeId, key: MemberKey, now: float) -> None:
        """`peer` has sent a record."""
        if self._sources[peer].asked.pop(key, None) is not None:
            self._asking.pop(key, None)
            # There is room for another question.
            self._timer.set(now)

    def came(self, key: MemberKey, now: float) -> None:
        """A record is here, by whatever way."""
        self._strangers.pop(key, None)
        self._guesses.pop(key, None)
        if key in self._elsewhere:
            # The others may have a newer one.
            self._ask_elsewhere(key, now)

    # --- records that are behind ------------------------------------------------------------------

    def note_old(self, key: MemberKey) -> None:
        """The member has said something newer than its record here."""
        self._old[key] = None
        if len(self._old) > OLD_MAX:
            del self._old[next(iter(self._old))]

    def has_newest(self, key: MemberKey) -> None:
        """The member's record here is as new as what it has said."""
        self._old.pop(key, None)

    def fetch_old(self, peer: NodeId, now: float) -> None:
        """Ask `peer` for newer records of members whose records are behind."""
        for key in list(self._old)[:OLD_RECORDS_MAX]:
            row = self._table.get(key)
            if row is None or row.record.rank == row.rank or row.state is MemberState.LEFT:
                del self._old[key]
            else:
                self.want(peer, key, now)

    # --- deadlines ------------------------------------------------------------------------------

    def ask(self, now: float) -> list[Effect]:
        """Send the questions that fit, and give up those whose time is over."""
        effects: list[Effect] = []
        if self._strangers and not self.is_joining:
            effects += self._spread_strangers(now)
        waiting = [each for each in self._sources.values() if each.asked or each.queue]
        if not waiting:
            return effects
        for source in waiting:
            for key, deadline in [each for each in source.asked.items() if each[1] <= now]:
                del source.asked[key]
                self._give_up(key, deadline, now)
        for source in self._sources.values():
            if source.queue:
                effects += self._ask_source(source, now)
        return effects

    def deadlines(self) -> list[float]:
        """When `ask` has something to do."""
        waits = [min(each.asked.values()) for each in self._sources.values() if each.asked]
        if self._strangers and not self.is_joining:
            waits.append(self._strangers_at)
        return waits

    def _ask_source(self, source: _Source, now: float) -> list[Effect]:
        keys: list[MemberKey] = []
        while source.queue and len(source.asked) < ASKED_MAX:
            key, rank = next(iter(source.queue.items()))
            del source.queue[key]
            record = self._table.record_of(key)
            if record is not None and record.rank >= rank:
                # Another neighbour was faster.
                continue
            if self._asking.get(key, now) > now:
                # Another neighbour is being asked. It may not answer.
                self._elsewhere.setdefault(key, {})[source.peer] = rank
                continue
            source.asked[key] = self._asking[key] = now + ASK_TIMEOUT_S
            keys.append(key)
        return [Send(source.peer, RecordsWanted(tuple(keys)))] if keys else []

    def _give_up(self, key: MemberKey, deadline: float, now: float) -> None:
        """The neighbour that had until `deadline` has not answered, or is gone."""
        if self._asking.get(key, deadline) == deadline:
            # Else somebody else is being asked already.
            self._ask_elsewhere(key, now)

    def _ask_elsewhere(self, key: MemberKey, now: float) -> None:
        """Ask the other peers that may know the member: neighbours if there are any, else seeds."""
        self._asking.pop(key, None)
        self._guesses.pop(key, None)
        others = [
            (self._sources[peer], rank)
            for peer, rank in self._elsewhere.pop(key, {}).items()
            if peer in self._sources
        ]
        neighbours = [each for each in others if not each[0].is_join_link]
        for source, rank in neighbours or others:
            source.queue[key] = rank
            self._timer.set(now)

    def _spread_strangers(self, now: float) -> list[Effect]:
        """Ask the neighbours in turn for the strangers that rows named while this node joined."""
        effects: list[Effect] = []
        neighbours = [each for each in self._sources.values() if not each.is_join_link]
        for source in neighbours:
            keys: list[MemberKey] = []
            while self._strangers and len(source.asked) < STRANGERS_PER_LINK:
                key, namer = self._strangers.popitem()
                if self._table.get(key) is None and self._asking.get(key, now) <= now:
                    deadline = self._timer.set(now + STRANGER_TIMEOUT_S)
                    source.asked[key] = self._asking[key] = deadline
                    self._guesses[key] = None
                    self._elsewhere.setdefault(key, {})[namer] = _ANY_RECORD
                    keys.append(key)
            if keys:
                effects.append(Send(source.peer, RecordsWanted(tuple(keys))))
        if self._strangers and now >= self._strangers_at:
            self._strangers_at = self._timer.set(now + STRANGERS_WAIT_S)
            if not neighbours:
                for key, peer in list(self._strangers.items()):
                    if peer in self._sources:
                        del self._strangers[key]
                        self.want(peer, key, now)
        return effects
