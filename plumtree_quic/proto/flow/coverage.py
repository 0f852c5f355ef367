"""Asks which nodes have a message. The question goes down the tree, and answers are added up.

The origin asks its children, and they ask theirs. A node answers when all of its children have, or
when its time is over. Its answer names all nodes that have the message, itself included (Segall,
"Distributed Network Protocols", 1983: propagation of information with feedback). So an origin gets
as many answers as it has children, not one from each node. A node that got a message by a repair
may not be in its tree. A `wide` question therefore goes over every link, and a node that is asked a
second time answers at once.

Answers prove nothing: a relay can name any node.
"""

from collections.abc import Callable, Iterable, Sequence
from math import inf
from typing import Protocol

import attrs

from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.messages import Coverage, CoverageWanted, Range
from plumtree_quic.proto.effects import Covered, Effect, Send
from plumtree_quic.rates import TokenBucket

# An answer names a node by the first bytes of its key. Among 10,000 members two begin alike with a
# chance of 1 in 400 billion.
KEY_BYTES = 8
# How many messages one question may be about: the pieces of the largest message.
ASKED_IDS_MAX = 4_096
# What fits a frame.
COVERAGE_KEYS_MAX = 4_096
# How many questions may be open, and how many more a link may begin in a second: each costs a frame
# on every link.
OPEN_MAX = 256
ASKED_PER_S = 50.0
ASKED_BURST = 100.0
# How many names are kept for one question, and for all open questions (some 12 MB), so that no
# child fills the memory. The largest known clusters have fewer members.
KEYS_OF_ONE_MAX = 16_384
KEYS_MAX = 131_072
# So many ended questions are remembered. A question can come again by a link that is seconds late;
# passed on once more, it would go round for ever.
ENDED_MAX = 4_096
# A child gets this part of the asker's time, so that its answer arrives within that time.
CHILDS_SHARE = 0.75
# A node that does not have the message yet looks again so often, until its time is over.
LOOK_EVERY_S = 0.02
# After this part of its time a relay names the nodes that it knows of so far. Later it passes on
# each answer as it comes, so that one silent member hides no others.
PAGE_SHARE = 1 / 8

_Name = tuple[MemberKey, int, int, int]
"""(origin, epoch, number, round)."""


class Tally(Protocol):
    """Takes the answers to a question of this node as they come."""

    @property
    def is_answered(self) -> bool:
        """Whether the question may end."""

    def heard(self, begins: Iterable[bytes], now: float) -> None:
        """These members have it."""

    def ended(self, now: float) -> list[Effect]:
        """The question is over. Returns what follows from it."""


@attrs.define(eq=False)
class Poll:
    """The answers to one question, for a caller that looks at them later.

    missing: members that must have the messages, and have not said so yet.
    """

    missing: set[bytes]
    is_over: bool = False

    @property
    def is_answered(self) -> bool:
        """Whether the question may end."""
        return not self.missing

    def heard(self, begins: Iterable[bytes], now: float) -> None:  # noqa: ARG002
        """These members have it."""
        self.missing.difference_update(begins)

    def ended(self, now: float) -> list[Effect]:  # noqa: ARG002
        """The question is over."""
        self.is_over = True
        return []


@attrs.define(eq=False)
class _Count:
    """One question.

    asker: the peer that asked, or None for this node's own. first, last: as in `CoverageWanted`.
    past: messages that are older than a member count as if it had them. waiting: the peers that
    have not answered yet. page_at: when to begin to pass on answers as they come; told: how many of
    `keys` were passed on. tally: takes the answers.
    """

    asker: NodeId | None
    first: int
    last: int
    past: bool
    page_at: float
    until: float
    look_at: float
    waiting: dict[NodeId, None]
    keys: dict[bytes, None] = attrs.field(factory=dict)
    told: int = 0
    tally: Tally | None = None


class Counting:
    """The questions that one node has asked, or has been asked.

    Args:
        me: the key of this node.
        has: whether this node has all of (origin, epoch, first, last, past); past: or does not want
            it, because it is older than this node.
        links: the links on which a question goes on: (origin, wide).
    """

    def __init__(
        self,
        me: MemberKey,
        has: Callable[[MemberKey, int, int, int, bool], bool],
        links: Callable[[MemberKey, bool], Sequence[NodeId]],
    ) -> None:
        self._me = me
        self._has = has
        self._links = links
        self._counts: dict[_Name, _Count] = {}
        self._ended: dict[_Name, None] = {}
        self._rates: dict[NodeId, TokenBucket] = {}
        self._round = 0
        self._keys = 0

    # --- inputs ---------------------------------------------------------------------------------

    def ask(
        self, epoch: int, seq: int, last: int, within_s: float, now: float, *, wide: bool
    ) -> tuple[int, list[Effect]]:
        """Ask which members have a message of this node, with all its pieces.

        Returns the round that `Covered` will name.
        """
        self._round += 1
        name = (self._me, epoch, seq, self._round)
        effects: list[Effect] = []
        wanted = CoverageWanted(*name, wide=wide, within_s=within_s, last=last)
        self._begin(name, None, wanted, now, effects)
        return self._round, effects

    def ask_for(
        self, tally: Tally, epoch: int, run: Range, within_s: float, now: float, *, wide: bool
    ) -> list[Effect]:
        """Ask which members have all messages of `run`. `tally` gets the answers as they come."""
        self._round += 1
        first, last = run
        # Members of wire version 1.1 look at `seq` to `last` alone.
        name = (self._me, epoch, max(first, last - ASKED_IDS_MAX + 1), self._round)
        effects: list[Effect] = []
        wanted = CoverageWanted(*name, wide=wide, within_s=within_s, last=last, since=first)
        self._begin(name, None, wanted, now, effects, tally)
        return effects

    def look_again(self, now: float) -> list[Effect]:
        """A member is gone whose answer was awaited, so questions may be over."""
        effects: list[Effect] = []
        for name, count in list(self._counts.items()):
            if count.tally is not None:
                self._look(name, count, now, effects)
        return effects

    def on_wanted(self, peer: NodeId, message: CoverageWanted, now: float) -> list[Effect]:
        """A peer asks: pass the question on, and answer when the answers are here."""
        name = (message.origin, message.epoch, message.seq, message.round)
        effects: list[Effect] = []
        is_known = message.origin == self._me or name in self._counts or name in self._ended
        if is_known or not self._may_ask(peer, now):
            # The peer that asked first gets this node's answer.
            effects.append(Send(peer, Coverage(*name, b"", last=True)))
        else:
            self._begin(name, peer, message, now, effects)
        return effects

    def on_answer(self, peer: NodeId, message: Coverage, now: float) -> list[Effect]:
        """A peer names nodes that have it."""
        name = (message.origin, message.epoch, message.seq, message.round)
        count = self._counts.get(name)
        if count is None or peer not in count.waiting:
            return []
        begins = [
            message.keys[at : at + KEY_BYTES] for at in range(0, len(message.keys), KEY_BYTES)
        ]
        if count.tally is not None:
            count.tally.heard(begins, now)
        for begin in begins:
            if len(count.keys) >= KEYS_OF_ONE_MAX or self._keys >= KEYS_MAX:
                break
            before = len(count.keys)
            count.keys[begin] = None
            self._keys += len(count.keys) - before
        effects: list[Effect] = []
        if message.last:
            del count.waiting[peer]
        if message.last or count.tally is not None or now >= count.page_at:
            self._look(name, count, now, effects)
        return effects

    def link_down(self, peer: NodeId, now: float) -> list[Effect]:
        """The link to `peer` is down: it will not answer, and gets no answer."""
        self._rates.pop(peer, None)
        effects: list[Effect] = []
        for name, count in list(self._counts.items()):
            if count.asker == peer:
                self._end(name)
            elif peer in count.waiting:
                del count.waiting[peer]
                self._look(name, count, now, effects)
        return effects

    @property
    def is_counting(self) -> bool:
        """Whether any question is open."""
        return bool(self._counts)

    def next_deadline(self) -> float | None:
        """When `advance` has work, or None."""
        return min((count.look_at for count in self._counts.values()), default=None)

    def advance(self, now: float) -> list[Effect]:
        """Answer what is due."""
        effects: list[Effect] = []
        for name, count in list(self._counts.items()):
            if count.look_at <= now:
                self._look(name, count, now, effects)
        return effects

    # --- one question ---------------------------------------------------------------------------

    def _may_ask(self, peer: NodeId, now: float) -> bool:
        rate = self._rates.setdefault(peer, TokenBucket(ASKED_PER_S, ASKED_BURST))
        return len(self._counts) < OPEN_MAX and rate.take(now)

    def _begin(
        self,
        name: _Name,
        asker: NodeId | None,
        wanted: CoverageWanted,
        now: float,
        effects: list[Effect],
        tally: Tally | None = None,
    ) -> None:
        children = [peer for peer in self._links(name[0], wanted.wide) if peer != asker]
        until = now + wanted.within_s
        run = (wanted.first, wanted.last, wanted.since > 0)
        page_at = now + PAGE_SHARE * wanted.within_s
        count = _Count(asker, *run, page_at, until, until, dict.fromkeys(children), tally=tally)
        self._counts[name] = count
        on = attrs.evolve(wanted, within_s=wanted.within_s * CHILDS_SHARE)
        effects += [Send(child, on) for child in children]
        self._look(name, count, now, effects)

    def _look(self, name: _Name, count: _Count, now: float, effects: list[Effect]) -> None:
        """Answer, if there is nothing more to wait for."""
        origin, epoch, seq, number = name
        has_it = origin == self._me or self._has(origin, epoch, count.first, count.last, count.past)
        tally = count.tally
        is_over = now >= count.until or (tally is not None and tally.is_answered)
        if not is_over and (count.waiting or not has_it):
            self._wait(name, count, has_it, now, effects)
            return
        if count.asker is not None:
            self._pass_on(name, count, has_it, effects, is_last=True)
        self._end(name)
        if tally is not None:
            effects += tally.ended(now)
        elif origin == self._me:
            effects.append(Covered(epoch, seq, number, tuple(count.keys)))

    def _wait(
        self, name: _Name, count: _Count, has_it: bool, now: float, effects: list[Effect]
    ) -> None:
        """Answers, or the message itself, are still to come."""
        is_relay = count.asker is not None
        if is_relay and now >= count.page_at:
            self._pass_on(name, count, has_it, effects, is_last=False)
        # An answer calls `_look` when it comes; the message does not.
        wait_s = LOOK_EVERY_S if not has_it else inf
        if count.waiting and (now < count.page_at or not is_relay):
            wait_s = inf
        page_at = count.page_at if is_relay and now < count.page_at else inf
        count.look_at = min(count.until, now + wait_s, page_at)

    def _pass_on(
        self, name: _Name, count: _Count, has_it: bool, effects: list[Effect], *, is_last: bool
    ) -> None:
        """Name the nodes to the asker that it has not been told of."""
        own = self._me[:KEY_BYTES]
        if has_it and own not in count.keys:
            count.keys[own] = None
            self._keys += 1
        keys = list(count.keys)[count.told :]
        count.told += len(keys)
        assert count.asker is not None
        for at in range(0, max(len(keys), is_last), COVERAGE_KEYS_MAX):
            some = b"".join(keys[at : at + COVERAGE_KEYS_MAX])
            is_end = is_last and at + COVERAGE_KEYS_MAX >= len(keys)
            effects.append(Send(count.asker, Coverage(*name, some, last=is_end)))

    def _end(self, name: _Name) -> None:
        self._keys -= len(self._counts.pop(name).keys)
        if len(self._ended) >= ENDED_MAX:
            del self._ended[next(iter(self._ended))]
        self._ended[name] = None
