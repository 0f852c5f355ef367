"""Decides who is suspected or dead, and why, from signed records and facts.

- Each node concludes a death by itself; no member can declare another one dead.
- An accusation counts if its signer is a monitor of the accused. Of one identity two accusations
  count, unless the accused has that identity, too.
- Every node that is linked with the accused probes it at once: this is SWIM's indirect probe,
  without a request.
- An accuser that was refuted takes its own link for broken, not the member, and dials it anew.

A fact that is new here is acted on and passed on once.
"""

from collections.abc import Callable, Iterable

from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.messages import Fact, Facts, MemberState, Record
from plumtree_quic.proto.effects import (
    Effect,
    MemberFailed,
    MemberJoined,
    MemberLeft,
    MemberSuspected,
    MemberUpdated,
    Send,
    Strike,
)
from plumtree_quic.proto.membership.context import Shared
from plumtree_quic.proto.membership.dissemination import News
from plumtree_quic.proto.membership.members import (
    INCARNATION_STEP_MAX,
    RAISED_TOO_FAR,
    TWO_IDENTITIES,
    Member,
)
from plumtree_quic.proto.membership.probing import UNLINKED_INTERVALS, Probing
from plumtree_quic.proto.membership.record_fetch import Fetching
from plumtree_quic.proto.membership.refutation import MakeFact, OwnWord
from plumtree_quic.proto.membership.suspicion import (
    ACCUSERS_FULL,
    Answers,
    Patience,
    Suspicion,
    count_accusers,
    suspicion_s,
)

VOTES_MAX = 8
# Lifeguard, section IV-B: only the first confirmations are passed on, because more shorten nothing.
# One more than the three that count, because a node that is unwell does not count its own.
VOTES_TOLD = ACCUSERS_FULL + 1
# After a stall of this process a suspicion lasts one probe interval more, if it would have without
# the stall: refutations wait in the socket, or ride on the pings that others send now.
RESUMED_INTERVALS = 1
# Facts that came before the record of their subject.
EARLY_MAX = 4_096

_ALIVE, _SUSPECT = MemberState.ALIVE, MemberState.SUSPECT
_DEAD, _LEFT = MemberState.DEAD, MemberState.LEFT


class Opinions:
    """The states of all other members.

    Args:
        shared: of its settings this uses `probe_interval`, `probe_timeout` and `suspicion_timeout`.
        probing, fetching, news, own: the parts of the membership that this one gives orders to.
        patience: members that refuted an accusation of this node a short while ago.
        make_fact: makes and signs accusations.
        is_monitor: whether (watcher, watched) are near enough for an accusation to count.
    """

    def __init__(
        self,
        shared: Shared,
        probing: Probing,
        fetching: Fetching,
        news: News,
        own: OwnWord,
        patience: Patience,
        make_fact: MakeFact,
        is_monitor: Callable[[NodeId, NodeId], bool],
    ) -> None:
        self._table = shared.table
        self._health = shared.health
        self._counters = shared.counters
        self._timer = shared.timer
        self._interval_s = shared.config.probe_interval
        self._suspicion_s = shared.config.suspicion_timeout
        self._probing = probing
        self._fetching = fetching
        self._news = news
        self._own = own
        self._patience = patience
        self._make_fact = make_fact
        self._is_monitor = is_monitor
        self._suspicions: dict[MemberKey, Suspicion] = {}
        self._answers = Answers(shared.config.probe_timeout, self._suspicion_s)
        # The newest fact of a member whose record has not come yet, and the peer that brought it.
        self._early: dict[MemberKey, tuple[Fact, NodeId]] = {}

    # --- facts that came on links -----------------------------------------------------------------

    def on_facts(self, peer: NodeId, facts: Iterable[Fact], now: float) -> list[Effect]:
        """Judge facts that `peer` passes on. If it is behind, it alone gets newer ones back."""
        effects: list[Effect] = []
        newer: dict[MemberKey, Fact] = {}
        for fact in facts:
            if self._news.is_waiting(fact, peer):
                continue
            if not may_state(fact):
                effects.append(self._refuse(peer))
            elif fact.subject == self._table.me:
                effects += self._own.on_farewell(fact)
                answer = self._own.on_fact(fact, now)
                if answer is not None:
                    newer[fact.subject] = answer
            else:
                effects += self._on_fact(peer, fact, newer, now)
        if newer:
            effects.append(Send(peer, Facts(tuple(newer.values()))))
        return effects

    def _refuse(self, peer: NodeId) -> Strike:
        self._counters.facts_refused += 1
        return Strike(peer, "a fact that its signer cannot state")

    def _on_fact(
        self, peer: NodeId, fact: Fact, newer: dict[MemberKey, Fact], now: float
    ) -> list[Effect]:
        row = self._table.get(fact.subject)
        if row is None or fact.epoch > row.epoch:
            return self._on_early_fact(peer, row, fact, now)
        if row.state is _LEFT and fact.state is _LEFT:
            return []
        is_old = _rank(fact) < row.rank and fact.state is not _LEFT
        if fact.epoch < row.epoch or row.state is _LEFT or is_old:
            if row.spoken is not None and row.spoken.epoch == row.epoch:
                newer[row.key] = row.spoken
            return []
        return self._judge(peer, row, fact, now) + self.tell(row)

    def _on_early_fact(
        self, peer: NodeId, row: Member | None, fact: Fact, now: float
    ) -> list[Effect]:
        """Look at a fact of a stranger or of a newer life: it needs a record first."""
        if fact.state is _LEFT:
            if row is None or self._table.is_ahead(fact.epoch):
                self._counters.facts_refused += row is not None
                return []
            self._on_left(peer, row, fact, now)
            return self.tell(row)
        if self._fetching.want_known(peer, fact.subject, now) and fact.state is _ALIVE:
            self._early.pop(fact.subject, None)
            self._early[fact.subject] = (fact, peer)
            if len(self._early) > EARLY_MAX:
                del self._early[next(iter(self._early))]
        return []

    def _judge(
        self, peer: NodeId, row: Member, fact: Fact, now: float, *, pulled: bool = False
    ) -> list[Effect]:
        """Act on a fact that is not older than the row. pulled: this node has asked for it."""
        if fact.state is _SUSPECT:
            return self._on_accusation(peer, row, fact, now)
        if fact.state is _LEFT:
            self._on_left(peer, row, fact, now)
        else:
            self._on_alive(peer, row, fact, now, pulled=pulled)
        return []

    def _on_accusation(self, peer: NodeId, row: Member, fact: Fact, now: float) -> list[Effect]:
        if fact.incarnation > row.incarnation:
            # Only the subject raises its incarnation; its newer statement is on its way here.
            return []
        if fact.signer in row.accusations:
            # Each neighbour brings it.
            return []
        signer = self._table.get(fact.signer)
        if signer is None or not signer.lives or not self._is_monitor(signer.node_id, row.node_id):
            self._counters.facts_refused += 1
            return []
        others = self._accusers(row, but=self._table.me)
        if count_accusers(row.node_id, [*others, signer.node_id]) == len(others):
            # Enough members of its identity have accused this one.
            return []
        return self._take_vote(row, fact, peer, now)

    def _on_left(self, peer: NodeId, row: Member, fact: Fact, now: float) -> None:
        if row.state is _LEFT and fact.epoch <= row.epoch:
            return
        row.spoken = fact
        self._news.add(fact, peer, now, urgent=True)
        if _rank(fact) > row.rank:
            self._table.rise(row, fact.epoch, fact.incarnation)
        self._become(row, _LEFT)

    def _on_alive(
        self, peer: NodeId, row: Member, fact: Fact, now: float, *, pulled: bool = False
    ) -> None:
        """The subject says that it lives. pulled: this node has asked, so others know it."""
        rank = _rank(fact)
        if fact.incarnation - row.incarnation > INCARNATION_STEP_MAX:
            self._counters.facts_refused += 1
            return
        if row.spoken is None or rank > _rank(row.spoken):
            row.spoken = fact
        is_newer = rank > row.rank
        refutes = is_newer and row.state is not _ALIVE
        if is_newer:
            self._note_refuted(row, fact.epoch, now)
            self._table.rise(row, *rank)
            self._become_alive(row, now)
            self._fetching.note_old(row.key)
            if peer == row.node_id:
                # Others may not have its new record yet.
                self._fetching.want(peer, row.key, now)
        if row.relayed < rank and (is_newer or not pulled):
            row.relayed = rank
            self._news.add(fact, peer, now, urgent=refutes)
        self._offer(row, now)

    def _offer(self, row: Member, now: float) -> None:
        """Offer a changed record to the neighbors, once both it and its fact are here."""
        fact = row.spoken
        if row.is_changed and fact is not None and _rank(fact) >= row.record.rank:
            row.is_changed = False
            self._news.offer(fact, now)

    # --- records --------------------------------------------------------------------------------

    def on_records(
        self, peer: NodeId, records: Iterable[Record], facts: Iterable[Fact], now: float
    ) -> list[Effect]:
        """Take in verified records, and what their subjects and accusers have said."""
        effects: list[Effect] = []
        said: dict[MemberKey, list[Fact]] = {}
        for fact in facts:
            if not may_state(fact):
                effects.append(self._refuse(peer))
            elif fact.subject == self._table.me:
                effects += self._own.on_farewell(fact)
                self._own.on_fact(fact, now)
            else:
                said.setdefault(fact.subject, []).append(fact)
        for record in records:
            key = member_key(record.node_id)
            self._fetching.answered(peer, key, now)
            effects += self.take_record(peer, record, now, said.pop(key, ()))
        for key, about in said.items():
            row = self._table.get(key)
            if row is not None:
                effects += self._take_pulled(peer, row, about, now)
                effects += self.tell(row)
                # A fact without its record is an offer: see news.py.
                offered = max(map(_rank, about))
                if row.lives and offered > row.record.rank:
                    self._fetching.want(peer, key, now, offered)
        return effects

    def take_record(
        self, peer: NodeId, record: Record, now: float, facts: Iterable[Fact] = ()
    ) -> list[Effect]:
        """Take in a verified record. The application hears of it after `facts` were judged."""
        key = member_key(record.node_id)
        if key == self._table.me:
            return self._own.on_record(record, now)
        self._fetching.came(key, now)
        reason = self._table.refusal(record)
        if reason is not None:
            self._counters.records_refused += 1
            # No honest peer passes on two identities with one key. Whether an incarnation was
            # raised too far depends on what a node knew before, so only the subject is to blame.
            # The other reasons are a matter of clocks and room.
            is_lie = reason == TWO_IDENTITIES or (
                reason == RAISED_TOO_FAR and peer == record.node_id
            )
            return [Strike(peer, reason)] if is_lie else []
        row = self._table.get(key)
        renewed = False
        if row is None:
            row = self._table.enter(record)
            # A member that has just joined may have shown others an earlier record.
            is_news = peer == record.node_id or key in self._early
            row.is_changed = is_news and record.incarnation > 0 and any(_contents(record))
        elif record.rank > row.record.rank:
            renewed = _says_more(record, row.record)
            row.is_changed |= _contents(record) != _contents(row.record)
            self._renew(row, record, now)
        if row.record.rank == row.rank:
            self._fetching.has_newest(key)
        effects = self._take_pulled(peer, row, facts, now)
        early = self._early.pop(key, None)
        if early is not None and early[0].epoch == row.epoch and row.state is not _LEFT:
            fact, bringer = early
            if fact.incarnation >= row.incarnation:
                self._on_alive(bringer, row, fact, now)
        self._offer(row, now)
        return effects + self.tell(row, renewed=renewed)

    def _renew(self, row: Member, record: Record, now: float) -> None:
        is_newer = record.rank > row.rank
        if record.epoch > row.epoch:
            row.spoken = None
        if is_newer:
            self._note_refuted(row, record.epoch, now)
        lives_again = is_newer and (row.state is not _LEFT or record.epoch > row.epoch)
        self._table.renew(row, record)
        if lives_again:
            self._become_alive(row, now)

    def _take_pulled(
        self, peer: NodeId, row: Member, facts: Iterable[Fact], now: float
    ) -> list[Effect]:
        """Judge facts about one member that came in answer to a question."""
        effects: list[Effect] = []
        for fact in facts:
            if fact.epoch != row.epoch or row.state is _LEFT:
                continue
            if fact.state is _LEFT or fact.incarnation >= row.incarnation:
                effects += self._judge(peer, row, fact, now, pulled=True)
        return effects

    # --- accusations and deaths -------------------------------------------------------------------

    def accuse(self, key: MemberKey, now: float) -> list[Effect]:
        """Sign an accusation, once for each incarnation, unless refuted a short while ago."""
        row = self._table.get(key)
        if row is None or not row.lives or self._table.me in row.accusations:
            return []
        if not self._is_monitor(self._table.own.node_id, row.node_id):
            # Other nodes would not count it. The member's monitors see for themselves.
            return []
        if self._patience.is_waiting(key, now):
            return []
        self._counters.accusations_made += 1
        fact = self._make_fact(key, row.epoch, row.incarnation, _SUSPECT)
        return [*self._take_vote(row, fact, None, now), *self.tell(row)]

    def evidence(self, row: Member) -> list[Fact]:
        """Why this node holds a member for suspect or dead.

        A node that has concluded a death adds a vote of its own, because the receiver may hold the
        other signers for dead in turn.
        """
        if row.state is _DEAD and self._table.me not in row.accusations:
            if len(row.accusations) >= VOTES_MAX:
                del row.accusations[next(iter(row.accusations))]
            row.accusations[self._table.me] = self._make_fact(
                row.key, row.epoch, row.incarnation, _SUSPECT
            )
        return list(row.accusations.values())

    def _take_vote(self, row: Member, fact: Fact, peer: NodeId | None, now: float) -> list[Effect]:
        if len(row.accusations) >= VOTES_MAX:
            return []
        row.accusations[fact.signer] = fact
        if row.state is _DEAD:
            return []
        if len(row.accusations) <= VOTES_TOLD:
            self._news.add(fact, peer, now)
        if row.state is _ALIVE:
            return self._become_suspect(row, now)
        suspicion = self._suspicions.get(row.key)
        if suspicion is not None:
            # A leaving node has no suspicions any more.
            suspicion.confirm(*self._stakes(row))
            # Not in the past: a late wake-up would look like a stall of this process.
            self._timer.set(max(now, suspicion.deadline))
        return []

    def _accusers(self, row: Member, *, but: MemberKey | None = None) -> list[NodeId]:
        names = [self._table.node_id_of(key) for key in row.accusations if key != but]
        return [name for name in names if name is not None]

    def _stakes(self, row: Member, *, but: MemberKey | None = None) -> tuple[float, int, int]:
        accusers = count_accusers(row.node_id, self._accusers(row, but=but))
        return self._suspicion_s, accusers, self._table.alive_count()

    def advance(self, now: float) -> list[Effect]:
        """Tell of suspicions without an answer, and conclude deaths."""
        effects: list[Effect] = []
        for suspicion in list(self._suspicions.values()):
            if suspicion.told_at is not None and suspicion.told_at <= now:
                effects += self._fire_unanswered(suspicion, now)
            if suspicion.deadline <= now:
                effects += self._fire_suspicion(suspicion, now)
        return effects

    def _fire_unanswered(self, suspicion: Suspicion, now: float) -> list[Effect]:
        """Tell the application of a suspicion, for no answer of the accused has come."""
        if now < self._probing.excused_until:
            # The answer may wait in the socket.
            suspicion.told_at = self._probing.excused_until
            return []
        suspicion.told_at = None
        row = self._table.get(suspicion.key)
        return [] if row is None else self.tell(row)

    def _fire_suspicion(self, suspicion: Suspicion, now: float) -> list[Effect]:
        row = self._table.get(suspicion.key)
        if row is None:
            del self._suspicions[suspicion.key]
            return []
        if now < self._probing.excused_until:
            suspicion.deadline = self._probing.excused_until
            return []
        if not self._is_over(suspicion, row, now):
            return []
        if self._probing.has_heard(row.node_id, suspicion.started_at):
            # A fresh echo on the own link beats any vote, until that link falls silent.
            suspicion.deadline = now + self._interval_s
            return []
        self._become(row, _DEAD)
        self._counters.members_failed += 1
        return self.tell(row)

    def _is_over(self, suspicion: Suspicion, row: Member, now: float) -> bool:
        """Whether a suspicion whose deadline has come has lasted long enough for this node.

        A node that is unwell does not trust its own word: only the votes of others make the wait
        shorter.
        """
        stretch = self._health.stretch
        if stretch == 1:
            return True
        shortest_s, others, members = self._stakes(row, but=self._table.me)
        ends = suspicion.counted_from + suspicion_s(shortest_s, others, members, stretch)
        # Look again before that, for the node may get well.
        suspicion.deadline = min(ends, now + self._interval_s)
        return ends <= now

    # --- changes of state -------------------------------------------------------------------------

    def tell(self, row: Member, *, renewed: bool = False) -> list[Effect]:
        """Tell the application where a member stands, if that is news to it.

        It hears only of members that were alive once, and of a death only after a life. renewed:
        the member has started again, or has other addresses, another zone or other metadata.

        If the member's identity has too many instances now, the latest one is dropped.
        """
        surplus = self._table.surplus(row.node_id)
        if surplus is None:
            return self._tell(row, renewed=renewed)
        self._become(surplus, _LEFT)
        effects = self._tell(surplus)
        self._table.forget(surplus.key)
        return effects if surplus is row else effects + self._tell(row, renewed=renewed)

    def _tell(self, row: Member, *, renewed: bool = False) -> list[Effect]:
        told, state = row.told, row.state
        present = told in (_ALIVE, _SUSPECT)
        match state:
            case MemberState.ALIVE:
                row.told = _ALIVE
                if not present:
                    return [MemberJoined(row.record)]
                return [MemberUpdated(row.record)] if renewed or told is _SUSPECT else []
            case MemberState.SUSPECT if told is _ALIVE and not self._may_answer(row.key):
                row.told = _SUSPECT
                return [MemberSuspected(row.node_id)]
            case MemberState.DEAD if present:
                row.told = _DEAD
                return [MemberFailed(row.node_id)]
            case MemberState.LEFT if present or told is _DEAD:
                row.told = _LEFT
                # The application has heard already that a dead member has ended.
                return [MemberLeft(row.node_id)] if present else []
            case _:
                return []

    def _may_answer(self, key: MemberKey) -> bool:
        """Whether an accused member has had no time to answer yet."""
        suspicion = self._suspicions.get(key)
        return suspicion is not None and suspicion.told_at is not None

    def _become_suspect(self, row: Member, now: float) -> list[Effect]:
        deadline = self._timer.set(now + suspicion_s(*self._stakes(row)))
        told_at = None
        if self._probing.has_others(row.node_id) or row.key in self._answers:
            # Somebody else may bring its answer.
            told_at = self._timer.set(now + self._answers.wait_s(row.key, now))
        self._suspicions[row.key] = Suspicion(row.key, now, deadline, told_at)
        self._table.become(row, _SUSPECT)
        return self._probing.probe_at_once(row.node_id, now)

    def _become_alive(self, row: Member, now: float) -> None:
        if row.key in self._suspicions:
            self._answers.came(row.key, now)
        self._become(row, _ALIVE)
        self._probing.wait_anew(row.node_id, row.key, now)

    def _become(self, row: Member, state: MemberState) -> None:
        self._suspicions.pop(row.key, None)
        if state is not _ALIVE:
            self._probing.unwatch(row.key)
        if state is _LEFT:
            # It needs no newer record any more.
            self._fetching.has_newest(row.key)
        self._table.become(row, state)

    def _note_refuted(self, row: Member, epoch: int, now: float) -> None:
        """The member speaks again. If this node had accused the same process, that was wrong."""
        if epoch == row.epoch and self._table.me in row.accusations:
            self._patience.refuted(row.key, now)

    # --- when this node stood still, and leaving --------------------------------------------------

    def late(self, seconds: float, now: float) -> None:
        """This process did not run for `seconds`: give the accused that time back."""
        enough = now + RESUMED_INTERVALS * self._interval_s
        for suspicion in self._suspicions.values():
            suspicion.put_off(min(seconds, max(0.0, enough - suspicion.deadline)))

    def slept(self, now: float) -> None:
        """The machine slept, or may have slept: give the accused as long as a lost link."""
        enough = now + UNLINKED_INTERVALS * self._interval_s
        for suspicion in self._suspicions.values():
            suspicion.put_off(max(0.0, enough - suspicion.deadline))

    def leave(self) -> None:
        """Conclude no more deaths."""
        self._suspicions.clear()

    def expire(self, now: float) -> None:
        """Forget old answers."""
        self._answers.expire(now)

    def deadlines(self) -> list[float]:
        """When `advance` has something to do."""
        return [suspicion.next_look for suspicion in self._suspicions.values()]


def may_state(fact: Fact) -> bool:
    """Whether a fact's signer may say this.

    A member may say that it lives or leaves itself, and that another one is silent, but not that
    another one is dead.
    """
    if fact.state is _SUSPECT:
        return fact.signer != fact.subject
    return fact.signer == fact.subject and fact.state is not _DEAD


def _rank(fact: Fact) -> tuple[int, int]:
    return fact.epoch, fact.incarnation


def _contents(record: Record) -> tuple[object, ...]:
    """The fields that the application can change. Refutations and renewals leave them alone."""
    return record.meta, record.handlers


def _says_more(new: Record, old: Record) -> bool:
    return (new.epoch, new.addresses, new.zone, new.meta) != (
        old.epoch,
        old.addresses,
        old.zone,
        old.meta,
    )
