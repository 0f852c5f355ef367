"""The SWIM state machine: applies signed records and state updates to the member table.

- Each node declares a member dead on its own, when its suspicion times out. DEAD is never gossiped.
- A SUSPECT update is one vote. It counts only if the signer is a monitor (a nearby member on the
  rings) of the suspect, and at most two count per identity other than the suspect's own.
- Every node with a link to the suspect probes it immediately. This replaces SWIM's ping-req.
- A node whose vote was refuted blames its own link for the next failure, and redials.

Each new update is applied and relayed once.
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
# Only the first confirmations are relayed, since more would not shorten the timeout (Lifeguard,
# section IV-B). The extra one is for unhealthy nodes, which do not count their own vote.
VOTES_TOLD = ACCUSERS_FULL + 1
# A suspicion is extended by the length of a local stall, but to at most this many probe intervals
# from now. That is enough to read buffered refutations or receive piggybacked ones.
RESUMED_INTERVALS = 1
# Limit on updates that are buffered until their subject's record arrives.
EARLY_MAX = 4_096

_ALIVE, _SUSPECT = MemberState.ALIVE, MemberState.SUSPECT
_DEAD, _LEFT = MemberState.DEAD, MemberState.LEFT


class Opinions:
    """Tracks the state of every other member.

    Args:
        backoff: tracks members that recently refuted a vote by this node.
        make_update: builds and signs this node's votes.
        is_monitor: whether one member is close enough on the rings to suspect another.
    """

    def __init__(
        self,
        context: Shared,
        prober: Probing,
        fetcher: Fetching,
        disseminator: News,
        own: OwnWord,
        backoff: Patience,
        make_update: MakeFact,
        is_monitor: Callable[[NodeId, NodeId], bool],
    ) -> None:
        self._table = context.table
        self._health = context.health
        self._counters = context.counters
        self._timer = context.timer
        self._interval_s = context.config.probe_interval
        self._suspicion_s = context.config.suspicion_timeout
        self._probing = prober
        self._fetching = fetcher
        self._news = disseminator
        self._own = own
        self._patience = backoff
        self._make_fact = make_update
        self._is_monitor = is_monitor
        self._suspicions: dict[MemberKey, Suspicion] = {}
        self._answers = Answers(context.config.probe_timeout, self._suspicion_s)
        # The latest update of each member whose record is pending, and the peer that sent it.
        self._early: dict[MemberKey, tuple[Fact, NodeId]] = {}

    # --- state updates ----------------------------------------------------------------------------

    def on_facts(self, peer: NodeId, updates: Iterable[Fact], now: float) -> list[Effect]:
        """Apply updates from `peer`, and reply to stale ones with the current state."""
        effects: list[Effect] = []
        newer: dict[MemberKey, Fact] = {}
        for update in updates:
            if self._news.is_waiting(update, peer):
                continue
            if not may_state(update):
                effects.append(self._refuse(peer))
            elif update.subject == self._table.me:
                effects += self._own.on_farewell(update)
                refutation = self._own.on_fact(update, now)
                if refutation is not None:
                    newer[update.subject] = refutation
            else:
                effects += self._on_fact(peer, update, newer, now)
        if newer:
            effects.append(Send(peer, Facts(tuple(newer.values()))))
        return effects

    def _refuse(self, peer: NodeId) -> Strike:
        self._counters.facts_refused += 1
        return Strike(peer, "unauthorized state update")

    def _on_fact(
        self, peer: NodeId, update: Fact, newer: dict[MemberKey, Fact], now: float
    ) -> list[Effect]:
        member = self._table.get(update.subject)
        if member is None or update.epoch > member.epoch:
            return self._on_early_fact(peer, member, update, now)
        if member.state is _LEFT and update.state is _LEFT:
            return []
        is_stale = _rank(update) < member.rank and update.state is not _LEFT
        if update.epoch < member.epoch or member.state is _LEFT or is_stale:
            if member.spoken is not None and member.spoken.epoch == member.epoch:
                newer[member.key] = member.spoken
            return []
        return self._judge(peer, member, update, now) + self.tell(member)

    def _on_early_fact(
        self, peer: NodeId, member: Member | None, update: Fact, now: float
    ) -> list[Effect]:
        """Handle an update for an unknown member or a newer epoch, which needs a record first."""
        if update.state is _LEFT:
            if member is None or self._table.is_ahead(update.epoch):
                self._counters.facts_refused += member is not None
                return []
            self._on_left(peer, member, update, now)
            return self.tell(member)
        if self._fetching.want_known(peer, update.subject, now) and update.state is _ALIVE:
            self._early.pop(update.subject, None)
            self._early[update.subject] = (update, peer)
            if len(self._early) > EARLY_MAX:
                del self._early[next(iter(self._early))]
        return []

    def _judge(
        self, peer: NodeId, member: Member, update: Fact, now: float, *, pulled: bool = False
    ) -> list[Effect]:
        """Apply an update that is not stale. `pulled` is set if this node requested it."""
        if update.state is _SUSPECT:
            return self._on_accusation(peer, member, update, now)
        if update.state is _LEFT:
            self._on_left(peer, member, update, now)
        else:
            self._on_alive(peer, member, update, now, pulled=pulled)
        return []

    def _on_accusation(
        self, peer: NodeId, member: Member, update: Fact, now: float
    ) -> list[Effect]:
        if update.incarnation > member.incarnation:
            # Only the subject raises its incarnation. Its newer update is still in transit.
            return []
        if update.signer in member.accusations:
            # A duplicate from another neighbor.
            return []
        signer = self._table.get(update.signer)
        if (
            signer is None
            or not signer.lives
            or not self._is_monitor(signer.node_id, member.node_id)
        ):
            self._counters.facts_refused += 1
            return []
        voters = self._accusers(member, but=self._table.me)
        if count_accusers(member.node_id, [*voters, signer.node_id]) == len(voters):
            # The signer's identity has reached its vote limit.
            return []
        return self._take_vote(member, update, peer, now)

    def _on_left(self, peer: NodeId, member: Member, update: Fact, now: float) -> None:
        if member.state is _LEFT and update.epoch <= member.epoch:
            return
        member.spoken = update
        self._news.add(update, peer, now, urgent=True)
        if _rank(update) > member.rank:
            self._table.rise(member, update.epoch, update.incarnation)
        self._become(member, _LEFT)

    def _on_alive(
        self, peer: NodeId, member: Member, update: Fact, now: float, *, pulled: bool = False
    ) -> None:
        """Apply an ALIVE update. A `pulled` one is relayed only if it raises the rank."""
        rank = _rank(update)
        if update.incarnation - member.incarnation > INCARNATION_STEP_MAX:
            self._counters.facts_refused += 1
            return
        if member.spoken is None or rank > _rank(member.spoken):
            member.spoken = update
        is_newer = rank > member.rank
        refutes = is_newer and member.state is not _ALIVE
        if is_newer:
            self._note_refuted(member, update.epoch, now)
            self._table.rise(member, *rank)
            self._become_alive(member, now)
            self._fetching.note_old(member.key)
            if peer == member.node_id:
                # Other peers may not have its new record yet.
                self._fetching.want(peer, member.key, now)
        if member.relayed < rank and (is_newer or not pulled):
            member.relayed = rank
            self._news.add(update, peer, now, urgent=refutes)
        self._offer(member, now)

    def _offer(self, member: Member, now: float) -> None:
        """Offer a changed record to the neighbors, once both it and its update have arrived."""
        update = member.spoken
        if member.is_changed and update is not None and _rank(update) >= member.record.rank:
            member.is_changed = False
            self._news.offer(update, now)

    # --- records --------------------------------------------------------------------------------

    def on_records(
        self, peer: NodeId, records: Iterable[Record], updates: Iterable[Fact], now: float
    ) -> list[Effect]:
        """Apply verified records and the updates that accompany them."""
        effects: list[Effect] = []
        by_subject: dict[MemberKey, list[Fact]] = {}
        for update in updates:
            if not may_state(update):
                effects.append(self._refuse(peer))
            elif update.subject == self._table.me:
                effects += self._own.on_farewell(update)
                self._own.on_fact(update, now)
            else:
                by_subject.setdefault(update.subject, []).append(update)
        for record in records:
            key = member_key(record.node_id)
            self._fetching.answered(peer, key, now)
            effects += self.take_record(peer, record, now, by_subject.pop(key, ()))
        for key, subject_updates in by_subject.items():
            member = self._table.get(key)
            if member is not None:
                effects += self._take_pulled(peer, member, subject_updates, now)
                effects += self.tell(member)
                # An update without its record is an offer: see dissemination.py.
                offered = max(map(_rank, subject_updates))
                if member.lives and offered > member.record.rank:
                    self._fetching.want(peer, key, now, offered)
        return effects

    def take_record(
        self, peer: NodeId, record: Record, now: float, updates: Iterable[Fact] = ()
    ) -> list[Effect]:
        """Apply a verified record and then `updates`, and report the result to the application."""
        key = member_key(record.node_id)
        if key == self._table.me:
            return self._own.on_record(record, now)
        self._fetching.came(key, now)
        reason = self._table.refusal(record)
        if reason is not None:
            self._counters.records_refused += 1
            # No honest peer relays a key collision. An incarnation jump depends on what this node
            # knew before, so it is only held against the subject itself. The other reasons come
            # from clock skew or capacity limits.
            is_violation = reason == TWO_IDENTITIES or (
                reason == RAISED_TOO_FAR and peer == record.node_id
            )
            return [Strike(peer, reason)] if is_violation else []
        member = self._table.get(key)
        renewed = False
        if member is None:
            member = self._table.enter(record)
            # A member that has just joined may have sent an earlier record to other nodes.
            is_recent = peer == record.node_id or key in self._early
            member.is_changed = is_recent and record.incarnation > 0 and any(_contents(record))
        elif record.rank > member.record.rank:
            renewed = _says_more(record, member.record)
            member.is_changed |= _contents(record) != _contents(member.record)
            self._renew(member, record, now)
        if member.record.rank == member.rank:
            self._fetching.has_newest(key)
        effects = self._take_pulled(peer, member, updates, now)
        buffered = self._early.pop(key, None)
        if buffered is not None and buffered[0].epoch == member.epoch and member.state is not _LEFT:
            update, source = buffered
            if update.incarnation >= member.incarnation:
                self._on_alive(source, member, update, now)
        self._offer(member, now)
        return effects + self.tell(member, renewed=renewed)

    def _renew(self, member: Member, record: Record, now: float) -> None:
        is_newer = record.rank > member.rank
        if record.epoch > member.epoch:
            member.spoken = None
        if is_newer:
            self._note_refuted(member, record.epoch, now)
        is_revived = is_newer and (member.state is not _LEFT or record.epoch > member.epoch)
        self._table.renew(member, record)
        if is_revived:
            self._become_alive(member, now)

    def _take_pulled(
        self, peer: NodeId, member: Member, updates: Iterable[Fact], now: float
    ) -> list[Effect]:
        """Apply the updates about one member that came with a reply."""
        effects: list[Effect] = []
        for update in updates:
            if update.epoch != member.epoch or member.state is _LEFT:
                continue
            if update.state is _LEFT or update.incarnation >= member.incarnation:
                effects += self._judge(peer, member, update, now, pulled=True)
        return effects

    # --- suspicion and failure --------------------------------------------------------------------

    def accuse(self, key: MemberKey, now: float) -> list[Effect]:
        """Vote to suspect a member, once per incarnation, unless it refuted a recent vote."""
        member = self._table.get(key)
        if member is None or not member.lives or self._table.me in member.accusations:
            return []
        if not self._is_monitor(self._table.own.node_id, member.node_id):
            # Other nodes would ignore the vote. The member's monitors probe it themselves.
            return []
        if self._patience.is_waiting(key, now):
            return []
        self._counters.accusations_made += 1
        update = self._make_fact(key, member.epoch, member.incarnation, _SUSPECT)
        return [*self._take_vote(member, update, None, now), *self.tell(member)]

    def evidence(self, member: Member) -> list[Fact]:
        """Return the votes that justify a member's suspect or dead state.

        For a dead member this node adds its own vote, because the receiver may consider the other
        signers dead as well.
        """
        if member.state is _DEAD and self._table.me not in member.accusations:
            if len(member.accusations) >= VOTES_MAX:
                del member.accusations[next(iter(member.accusations))]
            member.accusations[self._table.me] = self._make_fact(
                member.key, member.epoch, member.incarnation, _SUSPECT
            )
        return list(member.accusations.values())

    def _take_vote(
        self, member: Member, update: Fact, peer: NodeId | None, now: float
    ) -> list[Effect]:
        if len(member.accusations) >= VOTES_MAX:
            return []
        member.accusations[update.signer] = update
        if member.state is _DEAD:
            return []
        if len(member.accusations) <= VOTES_TOLD:
            self._news.add(update, peer, now)
        if member.state is _ALIVE:
            return self._become_suspect(member, now)
        suspicion = self._suspicions.get(member.key)
        # None if this node is leaving and has cleared its suspicions.
        if suspicion is not None:
            suspicion.confirm(*self._stakes(member))
            # A deadline in the past would be mistaken for a local stall.
            self._timer.set(max(now, suspicion.deadline))
        return []

    def _accusers(self, member: Member, *, but: MemberKey | None = None) -> list[NodeId]:
        node_ids = [self._table.node_id_of(key) for key in member.accusations if key != but]
        return [node_id for node_id in node_ids if node_id is not None]

    def _stakes(self, member: Member, *, but: MemberKey | None = None) -> tuple[float, int, int]:
        votes = count_accusers(member.node_id, self._accusers(member, but=but))
        return self._suspicion_s, votes, self._table.alive_count()

    def advance(self, now: float) -> list[Effect]:
        """Report unrefuted suspicions, and declare members dead when their suspicion times out."""
        effects: list[Effect] = []
        for suspicion in list(self._suspicions.values()):
            if suspicion.told_at is not None and suspicion.told_at <= now:
                effects += self._fire_unanswered(suspicion, now)
            if suspicion.deadline <= now:
                effects += self._fire_suspicion(suspicion, now)
        return effects

    def _fire_unanswered(self, suspicion: Suspicion, now: float) -> list[Effect]:
        if now < self._probing.excused_until:
            # The refutation may be waiting in the socket buffer.
            suspicion.told_at = self._probing.excused_until
            return []
        suspicion.told_at = None
        member = self._table.get(suspicion.key)
        return [] if member is None else self.tell(member)

    def _fire_suspicion(self, suspicion: Suspicion, now: float) -> list[Effect]:
        member = self._table.get(suspicion.key)
        if member is None:
            del self._suspicions[suspicion.key]
            return []
        if now < self._probing.excused_until:
            suspicion.deadline = self._probing.excused_until
            return []
        if not self._is_over(suspicion, member, now):
            return []
        if self._probing.has_heard(member.node_id, suspicion.started_at):
            # Direct evidence of life overrides any votes, until the link goes silent.
            suspicion.deadline = now + self._interval_s
            return []
        self._become(member, _DEAD)
        self._counters.members_failed += 1
        return self.tell(member)

    def _is_over(self, suspicion: Suspicion, member: Member, now: float) -> bool:
        """Whether a suspicion that reached its deadline has also expired given local health.

        An unhealthy node applies its multiplier and counts only other members' votes.
        """
        multiplier = self._health.stretch
        if multiplier == 1:
            return True
        min_s, votes, members = self._stakes(member, but=self._table.me)
        expires_at = suspicion.counted_from + suspicion_s(min_s, votes, members, multiplier)
        # Check again sooner, in case local health recovers.
        suspicion.deadline = min(expires_at, now + self._interval_s)
        return expires_at <= now

    # --- state transitions ------------------------------------------------------------------------

    def tell(self, member: Member, *, renewed: bool = False) -> list[Effect]:
        """Return the event for a member whose state differs from the one last reported.

        Failures and leaves are reported only for members that were reported as joined. `renewed`
        means that the member restarted or changed its addresses, zone or metadata.

        If the member's identity now has too many instances, the newest one is evicted.
        """
        excess = self._table.surplus(member.node_id)
        if excess is None:
            return self._tell(member, renewed=renewed)
        self._become(excess, _LEFT)
        effects = self._tell(excess)
        self._table.forget(excess.key)
        return effects if excess is member else effects + self._tell(member, renewed=renewed)

    def _tell(self, member: Member, *, renewed: bool = False) -> list[Effect]:
        reported, state = member.told, member.state
        was_live = reported in (_ALIVE, _SUSPECT)
        match state:
            case MemberState.ALIVE:
                member.told = _ALIVE
                if not was_live:
                    return [MemberJoined(member.record)]
                return [MemberUpdated(member.record)] if renewed or reported is _SUSPECT else []
            case MemberState.SUSPECT if reported is _ALIVE and not self._may_answer(member.key):
                member.told = _SUSPECT
                return [MemberSuspected(member.node_id)]
            case MemberState.DEAD if was_live:
                member.told = _DEAD
                return [MemberFailed(member.node_id)]
            case MemberState.LEFT if was_live or reported is _DEAD:
                member.told = _LEFT
                # A dead member was already reported as failed.
                return [MemberLeft(member.node_id)] if was_live else []
            case _:
                return []

    def _may_answer(self, key: MemberKey) -> bool:
        """Whether the report of a suspicion is still being delayed."""
        suspicion = self._suspicions.get(key)
        return suspicion is not None and suspicion.told_at is not None

    def _become_suspect(self, member: Member, now: float) -> list[Effect]:
        deadline = self._timer.set(now + suspicion_s(*self._stakes(member)))
        report_at = None
        if self._probing.has_others(member.node_id) or member.key in self._answers:
            # Another peer may relay the refutation.
            report_at = self._timer.set(now + self._answers.wait_s(member.key, now))
        self._suspicions[member.key] = Suspicion(member.key, now, deadline, report_at)
        self._table.become(member, _SUSPECT)
        return self._probing.probe_at_once(member.node_id, now)

    def _become_alive(self, member: Member, now: float) -> None:
        if member.key in self._suspicions:
            self._answers.came(member.key, now)
        self._become(member, _ALIVE)
        self._probing.wait_anew(member.node_id, member.key, now)

    def _become(self, member: Member, state: MemberState) -> None:
        self._suspicions.pop(member.key, None)
        if state is not _ALIVE:
            self._probing.unwatch(member.key)
        if state is _LEFT:
            # A member that has left needs no newer record.
            self._fetching.has_newest(member.key)
        self._table.become(member, state)

    def _note_refuted(self, member: Member, epoch: int, now: float) -> None:
        """Start a backoff if the member has just refuted this node's vote in the same epoch."""
        if epoch == member.epoch and self._table.me in member.accusations:
            self._patience.refuted(member.key, now)

    # --- local stalls and leaving -----------------------------------------------------------------

    def late(self, seconds: float, now: float) -> None:
        """Extend suspicions to compensate for a local stall of `seconds`."""
        target = now + RESUMED_INTERVALS * self._interval_s
        for suspicion in self._suspicions.values():
            suspicion.put_off(min(seconds, max(0.0, target - suspicion.deadline)))

    def slept(self, now: float) -> None:
        """After a possible system suspend, allow each suspect at least the missing-link timeout."""
        target = now + UNLINKED_INTERVALS * self._interval_s
        for suspicion in self._suspicions.values():
            suspicion.put_off(max(0.0, target - suspicion.deadline))

    def leave(self) -> None:
        """Cancel all suspicions, since a leaving node declares no member dead."""
        self._suspicions.clear()

    def expire(self, now: float) -> None:
        """Drop expired report delays."""
        self._answers.expire(now)

    def deadlines(self) -> list[float]:
        """Return the times at which `advance` has work to do."""
        return [suspicion.next_look for suspicion in self._suspicions.values()]


def may_state(update: Fact) -> bool:
    """Whether the signer is entitled to make this update.

    A member may declare itself alive or left, and may suspect others. DEAD is never valid.
    """
    if update.state is _SUSPECT:
        return update.signer != update.subject
    return update.signer == update.subject and update.state is not _DEAD


def _rank(update: Fact) -> tuple[int, int]:
    return update.epoch, update.incarnation


def _contents(record: Record) -> tuple[object, ...]:
    """Return the fields set by the application, which refutations and renewals leave unchanged."""
    return record.meta, record.handlers


def _says_more(new: Record, old: Record) -> bool:
    return (new.epoch, new.addresses, new.zone, new.meta) != (
        old.epoch,
        old.addresses,
        old.zone,
        old.meta,
    )
