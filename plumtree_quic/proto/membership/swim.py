"""SWIM membership: dispatches frames and timers to the components in this package.

This is SWIM (Das et al. 2002) with Lifeguard (Dadgar et al. 2018), adapted to persistent links:

- probing.py detects unresponsive members.
- state.py counts SUSPECT votes and declares members dead.
- refutation.py refutes suspicions of this node.
- dissemination.py relays state updates.
- push_pull.py synchronizes the member table with neighbors.
- record_fetch.py requests missing records.

Neighbor selection is in `proto.overlay`.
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

# A timer that fires this late indicates a local stall. This is above normal event loop jitter.
LATE_S = 0.05
EXPIRY_INTERVAL_S = 60.0


class Swim:
    """The membership protocol of one node.

    Args:
        members: the member table, which only this class and its components modify.
        config: provides the probe, suspicion and maintenance settings.
        rng: the source of nonces, jitter and push-pull partners.
        make_record: builds and signs this node's record for a given incarnation.
        make_update: builds and signs a state update ``(subject, epoch, incarnation, state)``.
        is_monitor: whether one member is close enough on the rings to suspect another.
        choose: selects the likely neighbors of this node from a list of unknown members.

    Attributes:
        on_activity: see `Prober.on_activity`.
    """

    def __init__(
        self,
        members: Members,
        config: PlumtreeConfig,
        rng: Random,
        make_record: Callable[[int], Record],
        make_update: MakeFact,
        is_monitor: Callable[[NodeId, NodeId], bool],
        choose: Callable[[Sequence[MemberKey]], list[MemberKey]],
    ) -> None:
        self._table = members
        self.health = LocalHealth(config.probe_interval, config.probe_timeout)
        context = Shared(members, config, rng, self.health)
        self.counters = context.counters
        self._timer = context.timer
        self._patience = Patience(config.probe_interval)
        self._news = News(context)
        self._probing = Probing(context, self._patience, self._news)
        self.heard = self._probing.heard
        self.fetching = Fetching(context, choose)
        self._own = OwnWord(context, self._news, make_record, make_update)
        self._opinions = Opinions(
            context,
            self._probing,
            self.fetching,
            self._news,
            self._own,
            self._patience,
            make_update,
            is_monitor,
        )
        self._comparing = Comparing(context, self.fetching, self._opinions, self._own)
        self._expire_at = float("inf")

    def start(self, now: float) -> None:
        """Start the protocol. Call once, before any other input."""
        self._own.start(now)
        self._comparing.start(now)
        self._expire_at = self._timer.set(now + EXPIRY_INTERVAL_S)

    # --- links ----------------------------------------------------------------------------------

    def meet(self, peer: NodeId, hello: Hello, now: float) -> list[Effect]:
        """Apply the records in a Hello: the peer's own, and its copy of this node's."""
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
        """Handle a new link: apply the peer's record, announce this node, start a push-pull.

        See `PushPull.link_up` for `initiate`, and `set_joining` for `joining`.
        """
        key = member_key(peer)
        is_known = self._table.lives(key)
        self._probing.link_up(peer, key, now)
        self.fetching.link_up(peer, now, joining=joining)
        effects = self.meet(peer, hello, now)
        self_update = self._table.own_row.spoken
        updates = [] if self_update is None else [self_update]
        member = self._table.get(key)
        if member is not None and member.state in (MemberState.SUSPECT, MemberState.DEAD):
            # The peer can only refute a suspicion that it knows about.
            updates += self._opinions.evidence(member)
        effects.append(Send(peer, Facts(tuple(updates))))
        return effects + self._comparing.link_up(peer, now, begin=begin, is_known=is_known)

    def link_down(self, peer: NodeId, now: float, *, wanted: bool = True) -> None:
        """Handle the loss of the last link to `peer`. If `wanted`, expect it to come back."""
        if self._probing.links.pop(peer, None) is None:
            return
        self.fetching.link_down(peer, now)
        self._comparing.link_down(peer)
        if wanted and not self._own.has_left:
            self._probing.miss(member_key(peer), now)

    def unreachable(self, peer: NodeId, now: float) -> None:
        """Handle a failed dial to a member that this node should have a link to."""
        if peer not in self._probing.links and not self._own.has_left:
            self._probing.miss(member_key(peer), now)

    def unwatch(self, peer: NodeId) -> None:
        """Stop expecting a link to this member."""
        self._probing.unwatch(member_key(peer))

    def set_joining(self, peer: NodeId, joining: bool, now: float) -> None:
        """Mark or unmark a join link, which neither side wants for its overlay.

        Join links do not relay state updates. A joining node gets those from its own neighbors.
        """
        if self.fetching.set_joining(peer, joining, now) and not joining:
            self._comparing.catch_up(peer, now)

    def has_compared(self) -> bool:
        """Whether a push-pull has completed on any open link."""
        return self._comparing.has_compared()

    def has_met(self, peer: NodeId) -> bool:
        """Whether a push-pull with `peer` has completed and no request to it is pending."""
        return self._comparing.has_compared_with(peer) and not self.fetching.awaits(peer)

    # --- frames -----------------------------------------------------------------------------------

    def receive(self, peer: NodeId, frame: Message, now: float) -> list[Effect]:
        """Handle a membership frame from `peer`."""
        link = self._probing.links.get(peer)
        if link is None:
            return []
        if not isinstance(frame, Ack):
            self._probing.hear(link, now)
        match frame:
            case Facts(updates):
                return self._opinions.on_facts(peer, updates, now)
            case Ping(nonce, updates):
                if not self._probing.admits_ping(link, now):
                    return []
                effects = self._opinions.on_facts(peer, updates, now)
                return [*effects, self._probing.echo(link, nonce)]
            case Ack(nonce, updates):
                self._probing.on_echo(link, nonce, now)
                return self._opinions.on_facts(peer, updates, now)
            case BucketHashes(hashes):
                return self._comparing.on_hashes(peer, hashes, now)
            case Rows():
                return self._comparing.on_rows(peer, frame, now)
            case RecordsWanted(keys):
                return self._comparing.on_records_wanted(peer, keys, now)
            case Records(records, updates):
                return self._opinions.on_records(peer, records, updates, now)
            case _:
                return []

    # --- local stalls, renewal and leaving --------------------------------------------------------

    def late(self, seconds: float, now: float) -> None:
        """Handle an event loop stall of `seconds`, which must not count against any member."""
        self.counters.late_ms += round(seconds * 1000)
        if self.health.stalled(seconds, now):
            self._probing.excuse(now)
        if self._timer.wake_at is not None:
            self._timer.wake_at = max(self._timer.wake_at, now)
        self._probing.late(seconds)
        self._opinions.late(seconds, now)
        self._patience.put_off(seconds)

    def slept(self, seconds: float, now: float) -> None:
        """Handle a gap of `seconds` that the monotonic clock did not count.

        Either the system was suspended or the wall clock jumped, which can indicate a paused
        virtual machine. Probes restart, and suspects get extra time to refute.
        """
        self.counters.slept_ms += round(seconds * 1000)
        if self.health.stalled(seconds, now):
            self._probing.excuse(now)
            self._probing.slept(now)
            self._opinions.slept(now)

    def renew(self, now: float) -> None:
        """Announce a new record after the signing key or the record's contents have changed."""
        if not self._own.has_left:
            self._own.renew(now)

    def leave(self, now: float) -> list[Effect]:
        """Announce on every link that this node is leaving, and stop probing."""
        if self._own.has_left:
            return []
        self._opinions.leave()
        self._probing.unwatch_all()
        self._own.leave(now)
        return self._flush(now)

    # --- deadlines ------------------------------------------------------------------------------

    @property
    def wake_at(self) -> float | None:
        """When `advance` must be called next, or None."""
        return self._timer.wake_at

    def advance(self, now: float) -> list[Effect]:
        """Run the timers that are due at `now`."""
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
        """Recompute `wake_at` to avoid wakeups for postponed or canceled deadlines."""
        if self._timer.needs_recheck(now):
            self._timer.wake_at = self._next_wake()

    def _next_wake(self) -> float | None:
        times = [*self._news.deadlines(), *self.fetching.deadlines()]
        if not self._own.has_left:
            times += self._probing.deadlines()
            times += self._opinions.deadlines()
            times += self._comparing.deadlines()
            times += self._own.deadlines()
            times.append(self._expire_at)
        return min(times, default=None)

    def _look(self, link: Watched, now: float) -> list[Effect]:
        """Probe a link that is due, and suspect its member if the probe has failed."""
        member = self._table.get(link.key)
        if member is not None and not member.lives:
            if self._probing.look_at_gone(link, now):
                # The member resumed on its old link. Send it the votes so that it can refute.
                return fact_frames(link.peer, self._opinions.evidence(member))
            return []
        effects, has_failed = self._probing.look(link, now)
        if has_failed:
            effects += self._opinions.accuse(link.key, now)
            # Piggyback the vote, so that the member can refute it.
            effects.append(self._probing.ping(link))
        return effects

    def _expire(self, now: float) -> None:
        self._expire_at = now + EXPIRY_INTERVAL_S
        self._table.expire()
        self._patience.expire(now)
        self._opinions.expire(now)

    def _flush(self, now: float) -> list[Effect]:
        """Send the updates and record requests queued during this driver turn."""
        # Join links normally get updates by push-pull, which a leaving node no longer initiates.
        has_left = self._own.has_left
        effects = self._news.send(lambda: self.fetching.news_peers(joiners=has_left), now)
        return effects + self.fetching.ask(now)
