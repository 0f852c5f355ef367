"""Holds `broadcast()` back to what the living members take. No I/O.

The publisher asks down its own tree who has its oldest bundles under way (coverage.py). When
every member of its audience has them, they are confirmed, and make room for others in the window
(window.py). A member that lags for too long is left behind (audience.py): the publisher
goes on without it, and looks now and then whether it keeps up again.

Only the application's call waits. Relays forward whatever comes, so that publishers can't wait for
each other in a ring.
"""

from collections.abc import Callable, Iterable
from math import inf

import attrs

from plumtree_quic.ids import MemberKey
from plumtree_quic.messages import Lane
from plumtree_quic.proto.effects import CaughtUp, Effect, LeftBehind
from plumtree_quic.proto.flow.coverage import KEY_BYTES
from plumtree_quic.proto.flow.receivers import LOOKS, Audience, Living
from plumtree_quic.proto.flow.window import ASKED_IDS_MAX, Run, Window

# A question ends after this long.
ASK_S = 2.0
# All publishers together ask on one link so often. Nodes of version 1.1 answer 10 questions a
# second, those of 1.2 answer 50, and both throttle a peer that asks more than 50
# (driver/auth/quota.py).
QUESTIONS_PER_S = {False: 8.0, True: 20.0}
# After a question that some member did not answer the next one is asked no sooner than this. Where
# no path leads to that member, the answers of all others are there at once.
ASK_AGAIN_S = 0.5
# Members that the tree does not reach are asked over all links for so long.
WIDE_S = 10.0
# A member that takes less than this for half of message_cache_ttl is left behind as well.
SLOWEST_BYTES_PER_S = 16_000


@attrs.define(eq=False)
class Question:
    """Asks which members have the bundles of `run`. coverage.py passes on each answer as it comes.

    lane: whose window they are in; None for a look at the members that are left behind. required:
    members whose answers are awaited. is_whole: it is about as much as the window allows.
    """

    flow: "Flow"
    lane: Lane | None
    run: Run
    asked_at: float
    within_s: float
    required: set[bytes]
    wide: bool = False
    is_whole: bool = True
    took_s: dict[bytes, float] = attrs.field(factory=dict)

    @property
    def is_answered(self) -> bool:
        """Whether every member whose answer is awaited has the bundles."""
        return self.required <= self.took_s.keys()

    def heard(self, begins: Iterable[bytes], now: float) -> None:
        """These members have the bundles."""
        for begin in begins:
            self.took_s.setdefault(begin, now - self.asked_at)

    def ended(self, now: float) -> list[Effect]:
        """No more answers will come."""
        return self.flow.ended(self, now)


@attrs.define(eq=False)
class _Asking:
    """The questions about one window. ids_max: what the next one may be about; it halves while
    members lack what was asked for. crawls_since: since when the members take next to nothing.
    """

    window: Window
    question: Question | None = None
    ids_max: int = ASKED_IDS_MAX
    wide_until: float = -inf
    crawls_since: float = inf


class Flow:
    """What this node has published and not every member has yet.

    Args:
        members: the other members that are alive, when asked.
        publishers: how many members publish at `now`.
        keep_s: how long caches hold a message (`message_cache_ttl`).
        round_trip_s: the longest round trip to a neighbour, or 0 if none is known.

    Attributes:
        is_quick: whether all neighbours answer as many questions as version 1.2 allows.
        lacked: members that were left behind last lack some message up to this number.
        slowest: the members that did not answer the last question, or the one that answered last.
        questions, left_behind: how many questions were asked, and members left behind, so far.
    """

    def __init__(
        self,
        members: Callable[[], Iterable[Living]],
        publishers: Callable[[float], int],
        keep_s: float,
        round_trip_s: Callable[[], float],
    ) -> None:
        self._round_trip_s = round_trip_s
        self.audience = Audience(members, keep_s)
        self._publishers = publishers
        # Pieces of large messages have numbers, a lane and a window of their own.
        self._asking = {lane: _Asking(Window(keep_s)) for lane in (Lane.GOSSIP, Lane.BULK)}
        self._ask_at = -inf
        # The newest bundles that all other members have. Members that were left behind are asked
        # for these.
        self._newest: Run | None = None
        self.lacked = 0
        self._look_at = inf
        self._looking = False
        self.is_quick = True
        self.slowest: set[bytes] = set()
        self.questions = 0
        self.left_behind = 0

    # --- the publisher --------------------------------------------------------------------------

    def sent(self, lane: Lane, first: int, last: int, size: int, now: float) -> None:
        """A bundle of this node was pushed on `lane`."""
        window = self._asking[lane].window
        if window.is_new:
            window.start(self._round_trip_s())
        window.sent(first, last, size, now)

    def has_room(self, lane: Lane = Lane.GOSSIP, more: int = 0) -> bool:
        """Whether members take more, beside `more` bytes that wait to be pushed."""
        return self._asking[lane].window.has_room(more)

    def window(self, lane: Lane = Lane.GOSSIP) -> Window:
        """What is under way on `lane`."""
        return self._asking[lane].window

    def under_way(self) -> tuple[int, int] | None:
        """The first and the last number of this node that some member may lack; None for none."""
        found = [each.window.numbers for each in self._asking.values()]
        runs = [run for run in found if run is not None]
        return (min(run[0] for run in runs), max(run[1] for run in runs)) if runs else None

    # --- members --------------------------------------------------------------------------------

    def vanished(self, key: MemberKey) -> bool:
        """A member is accused, dead or gone, so no question waits for it any more.

        Returns whether that answers a question.
        """
        open_ones = [each.question for each in self._asking.values() if each.question is not None]
        for question in open_ones:
            question.required.discard(key[:KEY_BYTES])
        return any(question.is_answered for question in open_ones)

    # --- questions ------------------------------------------------------------------------------

    def next_deadline(self) -> float:
        """When `due` has a question to ask; inf for never."""
        when = inf if self._looking else self._look_at
        for each in self._asking.values():
            if each.question is None:
                when = min(when, max(self._ask_at, each.window.ask_at()))
        return when

    def due(self, now: float) -> list[Question]:
        """The questions to ask now."""
        questions: list[Question] = []
        for lane, each in self._asking.items():
            if each.question is None and max(self._ask_at, each.window.ask_at()) <= now:
                each.question = self._about(lane, each, now)
                questions.append(each.question)
        if self._look_at <= now and not self._looking:
            self._looking = True
            assert self._newest is not None
            behind = set(self.audience.behind)
            questions.append(Question(self, None, self._newest, now, ASK_S, behind, wide=True))
        self.questions += len(questions)
        return questions

    def _about(self, lane: Lane, asking: _Asking, now: float) -> Question:
        window = asking.window
        publishers = max(1, self._publishers(now))
        self._ask_at = now + publishers / QUESTIONS_PER_S[self.is_quick]
        window.share(publishers)
        return Question(
            self,
            lane,
            window.oldest(asking.ids_max),
            now,
            ASK_S,
            self.audience.required(window.oldest_at or now),
            wide=now < asking.wide_until,
            is_whole=asking.ids_max == ASKED_IDS_MAX,
        )

    def ended(self, question: Question, now: float) -> list[Effect]:
        """A question is answered, or its time is over."""
        if question.lane is None:
            return self._looked(question, now)
        asking = self._asking[question.lane]
        asking.question = None
        window = asking.window
        missing = question.required - question.took_s.keys()
        took_s = question.took_s
        self.slowest = set(missing or sorted(took_s, key=took_s.__getitem__)[-1:])
        # Whether the publisher had to wait for the answer.
        was_held = window.was_full
        left = self._too_slow(question, missing, now) if was_held else set()
        oldest_at = window.oldest_at
        patience_s = self.audience.patience_s
        if missing and question.wide and oldest_at is not None and now - oldest_at > patience_s:
            left |= missing
        if now - asking.crawls_since > patience_s and question.took_s:
            asking.crawls_since = inf
            left |= missing or {max(question.took_s, key=question.took_s.__getitem__)}
        effects = self._leave_behind(left, question.run, now)
        missing -= left
        if left:
            # The questions had become small for these members' sake.
            asking.ids_max = ASKED_IDS_MAX
        if missing:
            # Half of it may be there; and the tree may not reach these members.
            asking.wide_until = now + WIDE_S
            self._ask_at = max(self._ask_at, question.asked_at + ASK_AGAIN_S)
            asking.ids_max = max(1, (question.run.last - question.run.first + 1) // 2)
            window.shrink()
            return effects
        asking.ids_max = min(ASKED_IDS_MAX, 2 * asking.ids_max)
        window.confirm(question.run.last, question.asked_at, now)
        self._newest = question.run
        if window.rate >= SLOWEST_BYTES_PER_S or not was_held:
            asking.crawls_since = inf
        else:
            asking.crawls_since = min(asking.crawls_since, now)
        return effects

    # --- members that lag -----------------------------------------------------------------------

    def _too_slow(self, question: Question, missing: set[bytes], now: float) -> set[bytes]:
        """Which members were slower than their zone for too long?"""
        slow = self.audience.slower(question.took_s, question.required)
        if not self.is_quick:
            # Relays of version 1.1 answer when all behind them have, and seem as slow as they are.
            slow &= missing
        return self.audience.note_slow(
            slow, question.asked_at, now, others_are_quick=question.is_whole
        )

    def _leave_behind(self, begins: set[bytes], run: Run, now: float) -> list[Effect]:
        names = self.audience.leave_behind(begins)
        if names:
            self.left_behind += len(names)
            self.lacked = run.last
            self._newest = self._newest or run
            self._look_at = now + self.audience.patience_s / LOOKS
        return [LeftBehind(each) for each in names]

    def _looked(self, question: Question, now: float) -> list[Effect]:
        self._looking = False
        back = self.audience.looked(question.took_s)
        self._look_at = now + self.audience.patience_s / LOOKS if self.audience.behind else inf
        return [CaughtUp(each) for each in back]
