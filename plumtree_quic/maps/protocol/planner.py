"""Decides when a copy of a map compares itself with others, with which, and when it is ready.

Only writers can supply entries, but dialing one for each comparison would not scale. A copy
therefore compares itself with the writers that it has a link to. If some writers are not linked, it
also asks a linked reader for its root hash, and dials a writer only if that differs.

Linked copies could all be stale. A copy without a link to a senior one therefore dials a writer on
behalf of its neighbors. Writers are senior to readers, and otherwise older copies to newer ones.
"""

from collections.abc import Collection, Sequence
from math import inf
from random import Random

import attrs

from plumtree_quic import structs
from plumtree_quic.ids import NodeId

MIN_PAUSE_S = 0.25
MAX_PAUSE_S = 30.0
# The longest that a copy relies on a senior one, which may be unable to reach a writer.
DIAL_INTERVAL_S = 3_600.0
# How many ready writers a new copy wants, and how many unlinked writers it tries, oldest first.
READY_WRITERS = 3
MAX_STARTUP_DIALS = 8
MAX_ANSWERS = 1_024
# Lets copies that start together find each other in the member list.
STARTUP_DELAY_S = 0.5
# A difference that outlasts this is not a change in flight.
DIVERGED_S = 60.0
MAX_DIFFERENCES = 256


@structs.frozen
class OtherCopies:
    """The other live members with a copy. `writers` are oldest first."""

    writers: Sequence[NodeId]
    readers: Sequence[NodeId]
    linked: Collection[NodeId]
    has_linked_senior: bool = False


@attrs.define(eq=False, repr=False)
class Planner:
    """Plans the comparisons of one copy. Run a round at `next_at`, and then call `end_round`.

    Attributes:
        has_diverged: whether this copy has long differed from every writer that it has asked.
    """

    _rng: Random
    _started_at: float
    next_at: float = -inf
    compared_at: float = attrs.field(init=False)
    has_diverged: bool = False
    _pause_s: float = MIN_PAUSE_S
    _dial_at: float = attrs.field(init=False)
    _dialed_at: float = attrs.field(init=False)
    _asked_at: dict[NodeId, float] = attrs.field(factory=dict)
    # Before this copy is ready: whether each writer was ready, or None if it did not answer.
    _answers: dict[NodeId, bool | None] = attrs.field(factory=dict)
    # The root hash that each member last showed, and the members that have shown a new one.
    _roots: dict[NodeId, int] = attrs.field(factory=dict)
    _changed: dict[NodeId, None] = attrs.field(factory=dict)
    # When each difference from a writer was first seen, since the last time that there was none.
    _differences: dict[int, float] = attrs.field(factory=dict)

    def __attrs_post_init__(self) -> None:
        self.compared_at = self._started_at
        self._dialed_at = self._started_at
        self._dial_at = self._started_at + DIAL_INTERVAL_S * self._rng.uniform(0.5, 1.0)

    # --- startup ----------------------------------------------------------------------------------

    def startup_writers(self, copies: OtherCopies) -> list[NodeId]:
        """Return the writers that a copy asks before it is ready, in order."""
        linked = [writer for writer in copies.writers if writer in copies.linked]
        self._rng.shuffle(linked)
        return list(dict.fromkeys([*linked, *copies.writers[:MAX_STARTUP_DIALS]]))

    def is_ready(self, copies: OtherCopies, now: float, *, may_start: bool, has_file: bool) -> bool:
        """Whether the copy is complete. `may_start` means that it may be the map's first."""
        ready_count = sum(answer is True for answer in self._answers.values())
        writers = self.startup_writers(copies)
        if ready_count >= READY_WRITERS or (ready_count and self._answers.keys() >= set(writers)):
            return True
        is_starting = all(self._answers.get(writer) is False for writer in writers)
        is_settled = now >= self._started_at + STARTUP_DELAY_S
        return is_settled and ((may_start and is_starting) or (has_file and not writers))

    # --- rounds -----------------------------------------------------------------------------------

    def compare_soon(self, now: float) -> None:
        """Compare soon and often, because changes may have been missed."""
        self._pause_s = MIN_PAUSE_S
        self.next_at = min(self.next_at, now + MIN_PAUSE_S)
        self._dialed_at = -inf

    def on_asked(self, member: NodeId, root: int, local_root: int, now: float) -> None:
        """Note another copy's request. If it has something new, ask it in turn."""
        if root not in (local_root, self._roots.get(member)):
            self._changed[member] = None
            self.next_at = min(self.next_at, now + MIN_PAUSE_S)
        self._roots[member] = root

    def plan(self, copies: OtherCopies, now: float) -> tuple[NodeId | None, NodeId | None]:
        """Return the writer and the reader to ask in this round."""
        self.next_at = inf
        members = {*copies.writers, *copies.readers}
        for table in (self._asked_at, self._roots, self._changed):
            for member in table.keys() - members:
                del table[member]
        self.has_diverged &= bool(copies.writers)
        writers = [
            each for each in copies.writers if each in copies.linked or each in self._changed
        ]
        readers = [each for each in copies.readers if each in copies.linked]
        dial_at = self._dial_at if copies.has_linked_senior else self._dialed_at + MAX_PAUSE_S
        if len(writers) == len(copies.writers):
            readers = []
        elif not (writers or readers):
            return self.writer_to_dial(copies, now), None
        elif now + MIN_PAUSE_S >= dial_at:
            self.next_at = now + MIN_PAUSE_S  # for the linked members' turn
            return self.writer_to_dial(copies, now), None
        else:
            self.next_at = dial_at
        writer = self._next_of(writers, now)
        reader = self._next_of(readers, now)
        if self._changed.keys() & {*writers, *readers}:
            self.next_at = now + MIN_PAUSE_S
        return writer, reader

    def writer_to_dial(self, copies: OtherCopies, now: float) -> NodeId | None:
        """Return a writer without a link. Also ask one whenever a reader's root hash differs."""
        self._dial_at = now + DIAL_INTERVAL_S
        self._dialed_at = now
        return self._next_of([each for each in copies.writers if each not in copies.linked], now)

    def _next_of(self, members: list[NodeId], now: float) -> NodeId | None:
        """Return a member with something new, or else the one that was asked longest ago."""
        if not members:
            return None
        self._rng.shuffle(members)
        member = min(members, key=lambda m: (m not in self._changed, self._asked_at.get(m, -inf)))
        self._changed.pop(member, None)
        self._asked_at[member] = now
        return member

    def on_compared(
        self, writer: NodeId, roots: tuple[int, int], now: float, *, is_ready: bool
    ) -> None:
        """Note a complete comparison. `roots` are the local hash and the writer's, afterward."""
        self.compared_at = now
        self._roots[writer] = roots[1]
        if len(self._answers) < MAX_ANSWERS or writer in self._answers:
            self._answers[writer] = is_ready
        self._note_difference(roots[0] ^ roots[1], now)

    def has_seen_difference(self, difference: int) -> bool:
        """Whether an earlier comparison ended with this XOR of root hashes too."""
        return difference in self._differences

    def _note_difference(self, difference: int, now: float) -> None:
        # A root is the XOR of its entries' hashes, so changes that reach both copies cancel out.
        if not difference:
            self._differences.clear()
            self.has_diverged = False
            return
        first_seen_at = self._differences.pop(difference, now)
        self._differences[difference] = first_seen_at
        self.has_diverged |= now - first_seen_at > DIVERGED_S
        if len(self._differences) > MAX_DIFFERENCES:
            del self._differences[next(iter(self._differences))]

    def on_failed(self, writer: NodeId) -> None:
        """Note that a writer did not answer properly."""
        if len(self._answers) < MAX_ANSWERS and not self._answers.get(writer):
            self._answers[writer] = None

    def end_round(self, now: float, *, had_news: bool) -> None:
        """Schedule the next round. The pause doubles while there is no news."""
        pause_s = MIN_PAUSE_S if had_news else self._pause_s
        self._pause_s = min(MAX_PAUSE_S, 2 * pause_s)
        self.next_at = min(self.next_at, now + pause_s * self._rng.uniform(0.7, 1.0))
