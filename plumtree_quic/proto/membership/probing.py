"""Watches links for silence and probes silent ones. Says which members are silent; accuses nobody.

An acknowledgement that advances, a frame, and the echo of a ping are fresh signs of life. A link
on which something fresh came needs no probe. Silence decides, not lateness: a late echo does no
harm while acknowledgements advance.

A node that has heard nothing on any link since it began to wait asks its other neighbours before it
calls one silent. This is Lifeguard's nack. If all stay silent, the node dials them anew first,
because its own address may have changed.

Members that should be linked and are not are watched, too: after three probe intervals without a
link they count as silent.
"""

import attrs

from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.messages import Ack, MemberState, Ping
from plumtree_quic.proto.effects import Effect, Relink, SendDatagram
from plumtree_quic.proto.membership.context import Shared
from plumtree_quic.proto.membership.dissemination import News
from plumtree_quic.proto.membership.suspicion import Patience
from plumtree_quic.rates import TokenBucket

# A silent link is probed after one to two intervals, so at least once in three.
PROBE_GAP_INTERVALS = (1.0, 2.0)
# Of the two ends of a link the one that was probed last probes next, and the other waits longer.
# So neither end wakes up to look at a link that the other has just probed.
PROBED_GAP_INTERVALS, PROBER_GAP_INTERVALS = (1.0, 1.5), (1.5, 2.0)
# Several pings in one probe time-out, because datagrams get lost and a false accusation costs more.
PINGS_PER_TIMEOUT = 5
NONCES_MAX = 8
# Pings that a node answers on one link. An honest peer sends PINGS_PER_TIMEOUT in one time-out,
# once in an interval; this is ten times what the busiest preset does.
PINGS_ANSWERED_PER_S = 100.0
PINGS_ANSWERED_BURST = 200.0
# A member that should be linked may be without a link for this many probe intervals.
UNLINKED_INTERVALS = 3
# If all links are silent for this many probe intervals, the fault is more likely this node's.
DEAF_INTERVALS = 2


@attrs.define(eq=False)
class Watched:
    """One link, and how long it has been silent.

    due: when to look at it next. gap_s: it is probed after this long without anything fresh.
    silent_after_s: how long acknowledgements may take on it. waiting_since: time of the first ping
    that nothing fresh has followed. has_asked_others: this probe was held up to ask other links for
    a sign of life. is_deaf: and none came. has_failed: the probe has failed.
    """

    peer: NodeId
    key: MemberKey
    fresh_at: float
    due: float
    gap_s: float
    silent_after_s: float = 0.0
    waiting_since: float | None = None
    has_asked_others: bool = False
    is_deaf: bool = False
    has_failed: bool = False
    nonces: list[bytes] = attrs.field(factory=list)
    pings: TokenBucket = attrs.field(
        factory=lambda: TokenBucket(PINGS_ANSWERED_PER_S, PINGS_ANSWERED_BURST)
    )

    def wait_from(self, now: float) -> None:
        """Begin to wait for something fresh."""
        self.waiting_since = now
        self.has_asked_others = self.is_deaf = self.has_failed = False


class Probing:
    """The links of one node, and the members whose links it misses.

    Args:
        shared: of its settings this uses `probe_interval` and `probe_timeout`.
        patience: members that refuted an accusation of this node a short while ago.
        news: facts that ride on probes.

    Attributes:
        links: by peer.
        excused_until: until then no member counts as silent, because this node stood still itself.
    """

    def __init__(self, shared: Shared, patience: Patience, news: News) -> None:
        self._table = shared.table
        self._rng = shared.rng
        self._health = shared.health
        self._counters = shared.counters
        self._timer = shared.timer
        self._interval_s = shared.config.probe_interval
        self._timeout_s = shared.config.probe_timeout
        self._patience = patience
        self._news = news
        self.links: dict[NodeId, Watched] = {}
        # Members without a link that should have one, and when they count as silent.
        self._unlinked: dict[MemberKey, float] = {}
        self.excused_until = float("-inf")
        self._relinked_at = float("-inf")

    # --- links ----------------------------------------------------------------------------------

    def link_up(self, peer: NodeId, key: MemberKey, now: float) -> None:
        """Watch a new link."""
        gap_s = self._gap_s()
        self.links[peer] = Watched(peer, key, now, self._timer.set(now + gap_s), gap_s)
        self._unlinked.pop(key, None)

    def heard(self, peer: NodeId, now: float, silent_after_s: float) -> None:
        """Note something fresh on the link: an acknowledgement that advanced, a frame of any lane.

        silent_after_s: the link is not silent before it owes an acknowledgement for this long
        (three probe time-outs of QUIC).
        """
        link = self.links.get(peer)
        if link is not None:
            link.silent_after_s = silent_after_s
            link.fresh_at = now
            if link.waiting_since is not None or self._health.score:
                self.hear(link, now)

    def hear(self, link: Watched, now: float) -> None:
        """End the wait for something fresh. The next look at the link is put off lazily."""
        link.fresh_at = now
        self._health.heard(now)
        if link.waiting_since is not None:
            link.waiting_since = None
            link.nonces.clear()
            # A member that was silent for long may have to hear soon why others hold it for dead.
            was_silent = link.has_failed
            link.gap_s = self._gap_s(PROBED_GAP_INTERVALS if was_silent else PROBER_GAP_INTERVALS)
            link.has_failed = False
            link.due = self._timer.set(now + link.gap_s)
            # The next ping of this wait is not needed.
            self._timer.recheck_at = now

    def has_heard(self, peer: NodeId, since: float) -> bool:
        """Whether something fresh came from `peer` after `since`, and its link is not silent."""
        link = self.links.get(peer)
        return link is not None and link.fresh_at > since and not link.has_failed

    def wait_anew(self, peer: NodeId, key: MemberKey, now: float) -> None:
        """Give a member that spoke, by whatever way, its full time again to be heard on its link.

        After a restart of the member the link belongs to its old process, whose silence says
        nothing about the new one.
        """
        link = self.links.get(peer)
        if link is not None and link.waiting_since is not None:
            link.wait_from(now)
        if self._unlinked.pop(key, None) is not None:
            self.miss(key, now)

    # --- members without a link -----------------------------------------------------------------

    def has_others(self, peer: NodeId) -> bool:
        """Whether this node has links to others than `peer`."""
        return any(each != peer for each in self.links)

    def miss(self, key: MemberKey, now: float) -> None:
        """Watch a living member that should have a link and has none."""
        if key not in self._unlinked and self._table.lives(key):
            self._unlinked[key] = self._timer.set(now + self._unlinked_s())

    def unwatch(self, key: MemberKey) -> None:
        """Need no link to this member any more: that it has none says nothing about it."""
        self._unlinked.pop(key, None)

    def unwatch_all(self) -> None:
        """Need no links any more."""
        self._unlinked.clear()

    def take_unlinked(self, now: float) -> list[MemberKey]:
        """The members that were without a link for too long. A failed dial watches them again."""
        silent: list[MemberKey] = []
        for key in [key for key, due in self._unlinked.items() if due <= now]:
            if self._table.lives(key) and now < self.excused_until:
                self._unlinked[key] = self.excused_until
                continue
            del self._unlinked[key]
            if self._table.lives(key):
                self._counters.probes_failed += 1
                silent.append(key)
        return silent

    def _unlinked_s(self) -> float:
        return UNLINKED_INTERVALS * self._interval_s * self._health.stretch

    # --- probes ---------------------------------------------------------------------------------

    def probe_at_once(self, peer: NodeId, now: float) -> list[Effect]:
        """Probe `peer` now if there is a link to it, and no probe under way."""
        link = self.links.get(peer)
        return [] if link is None or link.waiting_since is not None else [self._probe(link, now)]

    def look(self, link: Watched, now: float) -> tuple[list[Effect], bool]:
        """Probe a link that is due; return what to do, and whether its member counts as silent."""
        if link.waiting_since is None:
            if link.fresh_at + link.gap_s > now:
                link.due = link.fresh_at + link.gap_s
                return [], False
            return [self._probe(link, now)], False
        timeout_s = self._timeout_s * self._health.stretch
        verdict_at = max(
            link.waiting_since + max(timeout_s, link.silent_after_s), self.excused_until
        )
        if now < verdict_at:
            link.due = min(now + timeout_s / PINGS_PER_TIMEOUT, verdict_at)
            if link.due == verdict_at and verdict_at - now < timeout_s / 10:
                # Too late for an echo before the verdict.
                return [], False
            return [self.ping(link)], False
        effects: list[Effect] = []
        if not link.has_failed:
            held_up = self._ask_others(link, link.waiting_since, now)
            if held_up is not None:
                link.due = now + self._timeout_s / PINGS_PER_TIMEOUT
                return [*held_up, self.ping(link)], False
            link.has_failed = True
            self._counters.probes_failed += 1
            if self._patience.may_relink(link.key, now):
                self._counters.links_failed += 1
                effects.append(Relink(link.peer))
        link.due = now + self._interval_s
        return effects, True

    def look_at_gone(self, link: Watched, now: float) -> bool:
        """Whether a member that counts as dead was heard on its link since the last such look."""
        link.due = now + self._interval_s
        is_dead = self._table.state_of(link.key) is MemberState.DEAD
        if link.waiting_since is not None or not is_dead:
            return False
        link.waiting_since = now
        return True

    def _ask_others(self, link: Watched, since: float, now: float) -> list[Effect] | None:
        """What to do before the silence of `link` counts against its other end; None: nothing.

        If other members are linked and none was heard `since` the wait began, this node may be the
        one that hears nothing. It probes the others at once. If all stay silent, it dials all of
        them anew and gives them as long to answer as a member without a link.
        """
        others = [
            other
            for other in self.links.values()
            if other is not link and self._table.lives(other.key)
        ]
        if not others:
            return None
        newest = max(other.fresh_at for other in others)
        if newest >= since:
            return None
        if not link.has_asked_others:
            link.has_asked_others = True
            return [self._probe(other, now) for other in others if other.waiting_since is None]
        if not link.is_deaf:
            link.is_deaf = True
            self._health.deaf(now)
        last_heard_at = max(newest, link.fresh_at)
        if now < last_heard_at + DEAF_INTERVALS * self._interval_s:
            return []
        effects: list[Effect] = []
        if self._relinked_at < last_heard_at:
            self._relinked_at = now
            self._counters.links_failed += 1 + len(others)
            effects += (Relink(each.peer) for each in (link, *others))
        return effects if now < self._relinked_at + self._unlinked_s() else None

    def _probe(self, link: Watched, now: float) -> SendDatagram:
        """Begin to wait for something fresh."""
        link.wait_from(now)
        timeout_s = self._timeout_s * self._health.stretch
        link.due = self._timer.set(now + timeout_s / PINGS_PER_TIMEOUT)
        return self.ping(link)

    def ping(self, link: Watched) -> SendDatagram:
        """One more ping, with the newest facts."""
        nonce = self._rng.randbytes(8)
        link.nonces.append(nonce)
        del link.nonces[:-NONCES_MAX]
        self._counters.pings_sent += 1
        return SendDatagram(link.peer, Ping(nonce, self._news.ride(link.key)))

    def admits_ping(self, link: Watched, now: float) -> bool:
        """Whether a ping that came is within the peer's rate. Others are dropped unread."""
        self._counters.pings_received += 1
        if not link.pings.take(now):
            self._counters.pings_dropped += 1
            return False
        if link.waiting_since is None:
            link.gap_s = self._gap_s(PROBED_GAP_INTERVALS)
        return True

    def echo(self, link: Watched, nonce: bytes) -> SendDatagram:
        """The answer to a ping, with the newest facts."""
        return SendDatagram(link.peer, Ack(nonce, self._news.ride(link.key)))

    def on_echo(self, link: Watched, nonce: bytes, now: float) -> None:
        """An answer to a ping. One to a ping of an earlier wait is no sign of life now."""
        if nonce in link.nonces:
            self.hear(link, now)

    def _gap_s(self, intervals: tuple[float, float] = PROBE_GAP_INTERVALS) -> float:
        return self._interval_s * self._rng.uniform(*intervals) * self._health.stretch

    # --- when this node stood still -------------------------------------------------------------

    def late(self, seconds: float) -> None:
        """Take time in which this process did not run out of every wait."""
        for link in self.links.values():
            if link.waiting_since is not None:
                link.waiting_since += seconds
        for key in self._unlinked:
            self._unlinked[key] += seconds

    def slept(self, now: float) -> None:
        """Begin every wait anew, after the machine slept or may have slept."""
        for link in self.links.values():
            if link.waiting_since is not None:
                link.wait_from(now)
        for key in self._unlinked:
            self._unlinked[key] = now + self._unlinked_s()

    def excuse(self, now: float) -> None:
        """Count no member as silent for one probe time-out: answers may wait in the socket.

        Not twice within two time-outs, for a process that is always late must notice deaths, too.
        """
        if now >= self.excused_until + self._timeout_s:
            self.excused_until = now + self._timeout_s

    def deadlines(self) -> list[float]:
        """When there will be something to do, as far as it is known now."""
        waits = list(self._unlinked.values())
        for link in self.links.values():
            quiet_at = link.fresh_at + link.gap_s
            is_put_off = link.waiting_since is None and link.due < quiet_at
            waits.append(quiet_at if is_put_off else link.due)
        return waits
