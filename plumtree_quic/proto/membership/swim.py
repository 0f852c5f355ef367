"""SWIM membership of one node: takes what comes on links, and wakes its parts when they are due.

SWIM (Das et al. 2002) with Lifeguard (Dadgar et al. 2018), changed where links change the rules.
The parts: probing.py notices silence, opinions.py judges accusations and concludes deaths,
own_word.py answers accusations of this node, news.py passes facts on, comparing.py compares tables
with neighbours, and fetching.py asks for missing records.

Which members to link with is decided in overlay.py.
"""

from collections.abc import Callable, Sequence
from random import Random

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.messages import (
    Ack,
    BucketHashes,
    Facts,
    Hello,
    MemberState,
    Message,
    Ping,
    Record,
    Records,
    RecordsWanted,
    Rows,
)
from plumtree_quic.proto.effects import Effect, Send
from plumtree_quic.proto.membership.context import Shared
from plumtree_quic.proto.membership.dissemination import News, fact_frames
from plumtree_quic.proto.membership.local_health import LocalHealth
from plumtree_quic.proto.membership.members import Members
from plumtree_quic.proto.membership.probing import Probing, Watched
from plumtree_quic.proto.membership.push_pull import Comparing
from plumtree_quic.proto.membership.record_fetch import Fetching
from plumtree_quic.proto.membership.refutation import MakeFact, OwnWord
from plumtree_quic.proto.membership.state import Opinions
from plumtree_quic.proto.membership.suspicion import Patience

# If the own timer was this late, whatever happened meanwhile is this node's fault. Above the usual
# jitter of an event loop.
LATE_S = 0.05
EXPIRY_INTERVAL_S = 60.0


class Swim:
    """The membership of one node.

    Args:
        members: the table; this class and its parts alone change it.
        config: probe_interval, probe_timeout, suspicion_timeout, maintenance_interval and
            maintenance_jitter.
        rng: nonces, jitter, and the neighbour to compare tables with.
        make_record: makes and signs the own record with a given incarnation.
        make_fact: makes and signs a fact ``(subject, epoch, incarnation, state)``.
        is_monitor: whether (watcher, watched) are near enough for an accusation to count.
        choose: names the members that may become neighbours of this node, of so many strangers.

    Attributes:
        health: how far this node trusts itself.
        counters: what happened so far.
        fetching: what this node asks its neighbours for.
        heard: see `Probing.heard`.
    """

    def __init__(
        self,
        members: Members,
        config: PlumtreeConfig,
        rng: Random,
        make_record: Callable[[int], Record],
        make_fact: MakeFact,
        is_monitor: Callable[[NodeId, NodeId], bool],
        choose: Callable[[Sequence[MemberKey]], list[MemberKey]],
    ) -> None:
        self._table = members
        self.health = LocalHealth(config.probe_interval, config.probe_timeout)
        shared = Shared(members, config, rng, self.health)
        self.counters = shared.counters
        self._timer = shared.timer
        self._patience = Patience(config.probe_interval)
        self._news = News(shared)
        self._probing = Probing(shared, self._patience, self._news)
        self.heard = self._probing.heard
        self.fetching = Fetching(shared, choose)
        self._own = OwnWord(shared, self._news, make_record, make_fact)
        self._opinions = Opinions(
            shared,
            self._probing,
            self.fetching,
            self._news,
            self._own,
            self._patience,
            make_fact,
            is_monitor,
        )
        self._comparing = Comparing(shared, self.fetching, self._opinions, self._own)
        self._expire_at = float("inf")

    def start(self, now: float) -> None:
        """Begin; call once, before any other input."""
        self._own.start(now)
        self._comparing.start(now)
        self._expire_at = self._timer.set(now + EXPIRY_INTERVAL_S)

    # --- links ----------------------------------------------------------------------------------

    def meet(self, peer: NodeId, hello: Hello, now: float) -> list[Effect]:
        """Take in what a hello says about the peer, and about this node."""
        effects = self._own.on_record(hello.yours, now)
        return effects + self._opinions.take_record(peer, hello.record, now)

    def link_up(
        self,
        peer: NodeId,
        hello: Hello,
        now: float,
        *,
        begin: bool | None = None,
        joining: bool = False,
    ) -> list[Effect]:
        """A link is greeted: take in the peer's record, announce this node, compare tables.

        begin: whether this end begins to compare, because it dialled a seed; None: the smaller id
        does. joining: see `set_joining`.
        """
        key = member_key(peer)
        is_known = self._table.lives(key)
        self._probing.link_up(peer, key, now)
        self.fetching.link_up(peer, now, joining=joining)
        effects = self.meet(peer, hello, now)
        spoken = self._table.own_row.spoken
        facts = [] if spoken is None else [spoken]
        row = self._table.get(key)
        if row is not None and row.state in (MemberState.SUSPECT, MemberState.DEAD):
            # The peer cannot refute what it has not heard.
            facts += self._opinions.evidence(row)
        effects.append(Send(peer, Facts(tuple(facts))))
        return effects + self._comparing.link_up(peer, now, begin=begin, is_known=is_known)

    def link_down(self, peer: NodeId, now: float, *, wanted: bool = True) -> None:
        """The last link to `peer` is gone. wanted: there should be one, so watch for it."""
        if self._probing.links.pop(peer, None) is None:
            return
        self.fetching.link_down(peer, now)
        self._comparing.link_down(peer)
        if wanted and not self._own.has_left:
            self._probing.miss(member_key(peer), now)

    def unreachable(self, peer: NodeId, now: float) -> None:
        """A dial failed to a member that this node should be linked with."""
        if peer not in self._probing.links and not self._own.has_left:
            self._probing.miss(member_key(peer), now)

    def unwatch(self, peer: NodeId) -> None:
        """Need no link to this member any more: that it has none says nothing about it."""
        self._probing.unwatch(member_key(peer))

    def set_joining(self, peer: NodeId, joining: bool, now: float) -> None:
        """Note whether neither end wants this link for its overlay.

        No news of others travel on such a link: a joiner hears them from its own neighbours.
        """
        if self.fetching.set_joining(peer, joining, now) and not joining:
            self._comparing.catch_up(peer, now)

    def has_compared(self) -> bool:
        """Whether tables were compared with any neighbour."""
        return self._comparing.has_compared()

    def has_met(self, peer: NodeId) -> bool:
        """Whether tables were compared with `peer`, and it has answered all questions."""
        return self._comparing.has_compared_with(peer) and not self.fetching.awaits(peer)

    # --- messages -------------------------------------------------------------------------------

    def receive(self, peer: NodeId, message: Message, now: float) -> list[Effect]:
        """Facts, probes, rows and records that came on the greeted link to `peer`."""
        link = self._probing.links.get(peer)
        if link is None:
            return []
        if not isinstance(message, Ack):
            self._probing.hear(link, now)
        match message:
            case Facts(facts):
                return self._opinions.on_facts(peer, facts, now)
            case Ping(nonce, facts):
                if not self._probing.admits_ping(link, now):
                    return []
                effects = self._opinions.on_facts(peer, facts, now)
                return [*effects, self._probing.echo(link, nonce)]
            case Ack(nonce, facts):
                self._probing.on_echo(link, nonce, now)
                return self._opinions.on_facts(peer, facts, now)
            case BucketHashes(hashes):
                return self._comparing.on_hashes(peer, hashes, now)
            case Rows():
                return self._comparing.on_rows(peer, message, now)
            case RecordsWanted(keys):
                return self._comparing.on_records_wanted(peer, keys, now)
            case Records(records, facts):
                return self._opinions.on_records(peer, records, facts, now)
            case _:
                return []

    # --- when this node stood still, renews itself, or leaves -------------------------------------

    def late(self, seconds: float, now: float) -> None:
        """The event loop stood still for `seconds`: accuse no member for that time."""
        self.counters.late_ms += round(seconds * 1000)
        if self.health.stalled(seconds, now):
            self._probing.excuse(now)
        if self._timer.wake_at is not None:
            self._timer.wake_at = max(self._timer.wake_at, now)
        self._probing.late(seconds)
        self._opinions.late(seconds, now)
        self._patience.put_off(seconds)

    def slept(self, seconds: float, now: float) -> None:
        """`seconds` have passed for others that `now` does not count, or a clock says so.

        The machine was suspended, or its wall clock jumped, which may be the trace of a virtual
        machine that stood still. Every wait for an echo begins anew, and the accused get time to be
        heard.
        """
        self.counters.slept_ms += round(seconds * 1000)
        if self.health.stalled(seconds, now):
            self._probing.excuse(now)
            self._probing.slept(now)
            self._opinions.slept(now)

    def renew(self, now: float) -> None:
        """Speak again, because the node signs with another key now, or its record says more."""
        if not self._own.has_left:
            self._own.renew(now)

    def leave(self, now: float) -> list[Effect]:
        """Tell every link that this node leaves, for good in this epoch. Probe nobody any more."""
        if self._own.has_left:
            return []
        self._opinions.leave()
        self._probing.unwatch_all()
        self._own.leave(now)
        return self._flush(now)

    # --- deadlines ------------------------------------------------------------------------------

    @property
    def wake_at(self) -> float | None:
        """When `advance` has work, or None."""
        return self._timer.wake_at

    def advance(self, now: float) -> list[Effect]:
        """Do what is due at `now`."""
        wake_at = self._timer.wake_at
        if wake_at is None or wake_at > now:
            return []
        if now - wake_at > LATE_S:
            self.late(now - wake_at, now)
        effects: list[Effect] = []
        if not self._own.has_left:
            for link in self._probing.links.values():
                if link.due <= now:
                    effects += self._look(link, now)
            effects += self._opinions.advance(now)
            for key in self._probing.take_unlinked(now):
                effects += self._opinions.accuse(key, now)
            effects += self._comparing.advance(now)
            self._own.advance(now)
            if self._expire_at <= now:
                self._expire(now)
        effects += self._flush(now)
        self._timer.wake_at = self._next_wake()
        return effects

    def settle_timers(self, now: float) -> None:
        """Move `wake_at` to when there is something to do, as far as it is known now."""
        if self._timer.needs_recheck(now):
            self._timer.wake_at = self._next_wake()

    def _next_wake(self) -> float | None:
        waits = [*self._news.deadlines(), *self.fetching.deadlines()]
        if not self._own.has_left:
            waits += self._probing.deadlines()
            waits += self._opinions.deadlines()
            waits += self._comparing.deadlines()
            waits += self._own.deadlines()
            waits.append(self._expire_at)
        return min(waits, default=None)

    def _look(self, link: Watched, now: float) -> list[Effect]:
        """Probe a link that is due, and accuse its member if it was silent for too long."""
        row = self._table.get(link.key)
        if row is not None and not row.lives:
            if self._probing.look_at_gone(link, now):
                # It woke up on a link that outlived it, and cannot refute what it has not heard.
                return fact_frames(link.peer, self._opinions.evidence(row))
            return []
        effects, is_silent = self._probing.look(link, now)
        if is_silent:
            effects += self._opinions.accuse(link.key, now)
            # With the accusation, which the member may refute.
            effects.append(self._probing.ping(link))
        return effects

    def _expire(self, now: float) -> None:
        self._expire_at = now + EXPIRY_INTERVAL_S
        self._table.expire()
        self._patience.expire(now)
        self._opinions.expire(now)

    def _flush(self, now: float) -> list[Effect]:
        """Send the facts and questions of this turn, in as few frames as they fit."""
        # A joiner hears news when tables are compared, which a leaving node does no more.
        has_left = self._own.has_left
        news = self._news.send(lambda: self.fetching.news_peers(joiners=has_left), now)
        return news + self.fetching.ask(now)
