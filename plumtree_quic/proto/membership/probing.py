"""The SWIM failure detector: probes idle links and reports unresponsive members.

Any frame, new QUIC acknowledgment or matching Ack on a link is a liveness signal, so a busy link is
never probed. A probe fails only if the link is completely silent. state.py turns failed probes into
suspicions.

If no link has shown activity since a probe started, the node probes its other neighbors before it
fails the probe. This replaces Lifeguard's nack. If those are silent too, the node's own address may
have changed, so it redials them all before it suspects anyone.

A member also counts as unresponsive if an expected link to it is missing for three probe intervals.
"""

import attrs

from plumtree_quic import structs
from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.messages.membership import Ack, Ping
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.proto.effects import Effect, Reconnect, SendDatagram
from plumtree_quic.proto.membership.context import SwimContext
from plumtree_quic.proto.membership.dissemination import Disseminator
from plumtree_quic.proto.membership.suspicion import SuspicionBackoff
from plumtree_quic.rates import TokenBucket

# How long a link must be idle before it is probed, in probe intervals. The two ends take turns: the
# end that last received a probe waits the shorter time, and the end that sent it the longer one.
IDLE_INTERVALS_SHORT = 1.0
IDLE_INTERVALS_LONG = 1.5
# Idle links are probed in rounds this many probe intervals apart, because one wakeup for several
# probes costs much less CPU than one for each. Each node's rounds have a random phase.
ROUND_INTERVALS = 0.5
# Pings are repeated because datagrams get lost, and a false suspicion costs more than a ping.
PINGS_PER_TIMEOUT = 5
MAX_NONCES = 8
# Per-link rate limit on incoming pings. It is ten times the rate of an honest peer that uses the
# most aggressive preset (PINGS_PER_TIMEOUT pings per probe interval).
PINGS_ACKED_PER_S = 100.0
PINGS_ACKED_BURST = 200.0
# How many probe intervals an expected link may be missing before the member is unresponsive.
RECONNECT_TIMEOUT_INTERVALS = 3
# If all links are silent for this many probe intervals, the fault is probably local.
ISOLATED_INTERVALS = 2


@structs.define(eq=False)
class ProbeState:
    """The probe state of one link.

    Attributes:
        active_at: the time of the last liveness signal.
        check_at: when to check the link next.
        idle_s: the idle time after which the link is probed.
        silent_after_s: the minimum time that a probe waits, to allow for QUIC retransmissions.
        waiting_since: the start of the current probe, or None.
        has_probed_others: the probe was extended to check whether other links respond.
        is_isolated: no other link responded either.
    """

    peer: NodeId
    key: MemberKey
    active_at: float
    check_at: float
    idle_s: float
    silent_after_s: float = 0.0
    waiting_since: float | None = None
    has_probed_others: bool = False
    is_isolated: bool = False
    has_failed: bool = False
    nonces: list[bytes] = attrs.field(factory=list)
    ping_budget: TokenBucket = attrs.field(
        factory=lambda: TokenBucket(PINGS_ACKED_PER_S, PINGS_ACKED_BURST)
    )

    def start_timeout(self, now: float) -> None:
        """Start or restart the probe timeout."""
        self.waiting_since = now
        self.has_probed_others = False
        self.is_isolated = False
        self.has_failed = False


class Prober:
    """Monitors a node's links, and the members whose expected link is missing.

    Attributes:
        grace_until: after an event loop stall, probe failures are deferred until this time.
        unanswered_at: when a probe in progress was last found to be overdue.
    """

    def __init__(
        self, context: SwimContext, backoff: SuspicionBackoff, disseminator: Disseminator
    ) -> None:
        self._table = context.table
        self._rng = context.rng
        self._health = context.health
        self._counters = context.counters
        self._timer = context.timer
        self._interval_s = context.config.probe_interval
        self._timeout_s = context.config.probe_timeout
        self._round_s = ROUND_INTERVALS * self._interval_s
        self._round_phase_s = context.rng.uniform(0.0, self._round_s)
        self._backoff = backoff
        self._disseminator = disseminator
        self.links: dict[NodeId, ProbeState] = {}
        # Members whose expected link is missing, and when each becomes unresponsive.
        self._reconnect_deadlines: dict[MemberKey, float] = {}
        self.grace_until = float("-inf")
        self.unanswered_at = float("-inf")
        self._redialed_all_at = float("-inf")

    # --- links ----------------------------------------------------------------------------------

    def link_up(self, peer: NodeId, key: MemberKey, now: float) -> None:
        """Start monitoring a new link."""
        idle_s = self._idle_s()
        self.links[peer] = ProbeState(peer, key, now, now + idle_s, idle_s)
        self._timer.set(self._next_round(now + idle_s))
        self._reconnect_deadlines.pop(key, None)

    def on_activity(self, peer: NodeId, now: float, silent_after_s: float) -> None:
        """Record a liveness signal from `peer`: a frame or a new QUIC acknowledgment.

        A probe on this link waits at least `silent_after_s`, which is three times QUIC's probe
        timeout (PTO), before it fails.
        """
        link = self.links.get(peer)
        if link is not None:
            link.silent_after_s = silent_after_s
            link.active_at = now
            if link.waiting_since is not None or self._health.score:
                self.mark_active(link, now)

    def mark_active(self, link: ProbeState, now: float) -> None:
        """Record activity and end any probe in progress. `check` later postpones the next probe."""
        link.active_at = now
        self._health.on_activity(now)
        if link.waiting_since is not None:
            link.waiting_since = None
            link.nonces.clear()
            # After a failed probe, this node may consider the peer dead. Probe again sooner, so
            # that the peer finds out and can refute.
            intervals = IDLE_INTERVALS_SHORT if link.has_failed else IDLE_INTERVALS_LONG
            link.idle_s = self._idle_s(intervals)
            link.has_failed = False
            link.check_at = now + link.idle_s
            self._timer.set(self._next_round(link.check_at))
            # The wakeup for this probe's next ping is no longer needed; let the timer drop it.
            self._timer.recheck_at = now

    def is_active_since(self, peer: NodeId, since: float) -> bool:
        """Whether `peer` was active after `since` and has not failed a probe since then."""
        link = self.links.get(peer)
        return link is not None and link.active_at > since and not link.has_failed

    def restart_timeouts(self, peer: NodeId, key: MemberKey, now: float) -> None:
        """Restart the timeouts of a member that has announced, by any route, that it is alive.

        If the member restarted, the link belongs to its old process, whose silence is irrelevant.
        """
        link = self.links.get(peer)
        if link is not None and link.waiting_since is not None:
            link.start_timeout(now)
        if self._reconnect_deadlines.pop(key, None) is not None:
            self.start_reconnect_timeout(key, now)

    # --- members without a link -----------------------------------------------------------------

    def has_other_links(self, peer: NodeId) -> bool:
        """Whether this node has a link to any member other than `peer`."""
        return any(other != peer for other in self.links)

    def start_reconnect_timeout(self, key: MemberKey, now: float) -> None:
        """Start the reconnect timeout for a live member whose expected link is missing."""
        if key not in self._reconnect_deadlines and self._table.is_live(key):
            self._reconnect_deadlines[key] = self._timer.set(now + self._reconnect_timeout_s())

    def cancel_reconnect_timeout(self, key: MemberKey) -> None:
        """Stop expecting a link to this member."""
        self._reconnect_deadlines.pop(key, None)

    def cancel_reconnect_timeouts(self) -> None:
        """Stop expecting any links."""
        self._reconnect_deadlines.clear()

    def pop_expired_reconnect_timeouts(self, now: float) -> list[MemberKey]:
        """Pop the members that did not reconnect in time. A failed dial starts a new timeout."""
        unresponsive: list[MemberKey] = []
        for key in [key for key, deadline in self._reconnect_deadlines.items() if deadline <= now]:
            if self._table.is_live(key) and now < self.grace_until:
                self._reconnect_deadlines[key] = self.grace_until
                continue
            del self._reconnect_deadlines[key]
            if self._table.is_live(key):
                self._counters.probes_failed += 1
                unresponsive.append(key)
        return unresponsive

    def _reconnect_timeout_s(self) -> float:
        return RECONNECT_TIMEOUT_INTERVALS * self._interval_s * self._health.multiplier

    # --- probes ---------------------------------------------------------------------------------

    def probe_now(self, peer: NodeId, now: float) -> list[Effect]:
        """Probe `peer` immediately if it has a link and no probe is in progress."""
        link = self.links.get(peer)
        if link is None or link.waiting_since is not None:
            return []
        return [self._start_probe(link, now)]

    def check(self, link: ProbeState, now: float) -> tuple[list[Effect], bool]:
        """Advance the probe on a link due for a check. Return (effects, whether it has failed)."""
        if link.waiting_since is None:
            if link.active_at + link.idle_s > now:
                link.check_at = link.active_at + link.idle_s
                return [], False
            return [self._start_probe(link, now)], False
        timeout_s = self._timeout_s * self._health.multiplier
        deadline = max(link.waiting_since + max(timeout_s, link.silent_after_s), self.grace_until)
        if now < deadline:
            if now >= max(link.waiting_since + link.silent_after_s, self.grace_until):
                self.unanswered_at = now
            link.check_at = min(now + timeout_s / PINGS_PER_TIMEOUT, deadline)
            if link.check_at == deadline and deadline - now < timeout_s / 10:
                # An Ack could not arrive before the deadline.
                return [], False
            return [self.ping(link)], False
        effects: list[Effect] = []
        if not link.has_failed:
            isolation_effects = self._check_isolation(link, link.waiting_since, now)
            if isolation_effects is not None:
                link.check_at = now + self._timeout_s / PINGS_PER_TIMEOUT
                return [*isolation_effects, self.ping(link)], False
            link.has_failed = True
            self._counters.probes_failed += 1
            if self._backoff.try_claim_reconnect(link.key, now):
                self._counters.links_failed += 1
                effects.append(Reconnect(link.peer))
        link.check_at = now + self._interval_s
        return effects, True

    def poll_revived(self, link: ProbeState, now: float) -> bool:
        """Whether a member that is considered dead has sent anything since the last call."""
        link.check_at = now + self._interval_s
        is_dead = self._table.state_of(link.key) is MemberState.DEAD
        if link.waiting_since is not None or not is_dead:
            return False
        link.waiting_since = now
        return True

    def _check_isolation(self, link: ProbeState, since: float, now: float) -> list[Effect] | None:
        """Rule out a local fault before failing a probe. Return None to let it fail.

        If no other link has been active after `since` either, this node may be isolated, so it
        probes the other links immediately. If they all stay silent, it redials them and waits for
        one reconnect timeout.
        """
        other_links = [other for other in self.links.values() if other is not link]
        other_links = [other for other in other_links if self._table.is_live(other.key)]
        if not other_links:
            return None
        others_active_at = max(other.active_at for other in other_links)
        if others_active_at >= since:
            return None
        if not link.has_probed_others:
            link.has_probed_others = True
            idle_links = [other for other in other_links if other.waiting_since is None]
            return [self._start_probe(other, now) for other in idle_links]
        if not link.is_isolated:
            link.is_isolated = True
            self._health.on_isolated(now)
        last_active_at = max(others_active_at, link.active_at)
        if now < last_active_at + ISOLATED_INTERVALS * self._interval_s:
            return []
        effects: list[Effect] = []
        if self._redialed_all_at < last_active_at:
            self._redialed_all_at = now
            self._counters.links_failed += 1 + len(other_links)
            effects += (Reconnect(silent.peer) for silent in (link, *other_links))
        return effects if now < self._redialed_all_at + self._reconnect_timeout_s() else None

    def _start_probe(self, link: ProbeState, now: float) -> SendDatagram:
        link.start_timeout(now)
        timeout_s = self._timeout_s * self._health.multiplier
        link.check_at = self._timer.set(now + timeout_s / PINGS_PER_TIMEOUT)
        return self.ping(link)

    def ping(self, link: ProbeState) -> SendDatagram:
        """Return a ping with a new nonce and piggybacked updates."""
        nonce = self._rng.randbytes(8)
        link.nonces.append(nonce)
        del link.nonces[:-MAX_NONCES]
        self._counters.pings_sent += 1
        return SendDatagram(link.peer, Ping(nonce, self._disseminator.piggyback(link.key)))

    def admit_ping(self, link: ProbeState, now: float) -> bool:
        """Apply the per-link rate limit to an incoming ping. Return False to drop it."""
        self._counters.pings_received += 1
        if not link.ping_budget.take(now):
            self._counters.pings_dropped += 1
            return False
        if link.waiting_since is None:
            link.idle_s = self._idle_s()
        return True

    def ack(self, link: ProbeState, nonce: bytes) -> SendDatagram:
        """Return the Ack for a ping, with piggybacked updates."""
        return SendDatagram(link.peer, Ack(nonce, self._disseminator.piggyback(link.key)))

    def on_ack(self, link: ProbeState, nonce: bytes, now: float) -> None:
        """Handle an Ack. Only an Ack for the current probe counts as a liveness signal."""
        if nonce in link.nonces:
            self.mark_active(link, now)

    def _idle_s(self, intervals: float = IDLE_INTERVALS_SHORT) -> float:
        return self._interval_s * intervals * self._health.multiplier

    def _next_round(self, earliest: float) -> float:
        return earliest + (self._round_phase_s - earliest) % self._round_s

    # --- local stalls -----------------------------------------------------------------------------

    def on_stall(self, seconds: float) -> None:
        """Extend all timeouts by the length of a local stall."""
        for link in self.links.values():
            if link.waiting_since is not None:
                link.waiting_since += seconds
        for key in self._reconnect_deadlines:
            self._reconnect_deadlines[key] += seconds

    def on_suspend(self, now: float) -> None:
        """Restart all timeouts after a possible system suspend."""
        for link in self.links.values():
            if link.waiting_since is not None:
                link.start_timeout(now)
        for key in self._reconnect_deadlines:
            self._reconnect_deadlines[key] = now + self._reconnect_timeout_s()

    def start_grace_period(self, now: float) -> None:
        """Defer probe failures for one probe timeout, since acks may be in the socket buffer.

        A grace period starts at most once per two timeouts, so that a node that stalls constantly
        still detects failures.
        """
        if now >= self.grace_until + self._timeout_s:
            self.grace_until = now + self._timeout_s

    def deadlines(self) -> list[float]:
        """Return the times at which there is work to do."""
        deadlines = list(self._reconnect_deadlines.values())
        idle_at = []
        for link in self.links.values():
            if link.waiting_since is None:
                probe_at = link.active_at + link.idle_s
                idle_at.append(probe_at if link.check_at < probe_at else link.check_at)
            else:
                deadlines.append(link.check_at)
        if idle_at:
            deadlines.append(self._next_round(min(idle_at)))
        return deadlines
