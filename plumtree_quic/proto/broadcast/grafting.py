"""Fetches bundles that were announced and did not come: whom to ask for them, and when.

A node waits a while for its parent's push, because the announcement is often quicker. Then it asks
(a Graft) one peer after the other, and mostly asks the first one to push the origin from then on.
"""

from collections.abc import Collection
from math import inf, log2
from random import Random

import attrs

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.messages import GraftRefused, RefusedReason
from plumtree_quic.proto.broadcast.counters import Counters
from plumtree_quic.proto.broadcast.graft_batch import GRAFT_RANGES_MAX, Asks
from plumtree_quic.proto.broadcast.join.first_sync import GREETING_S
from plumtree_quic.proto.broadcast.links import Link, Links
from plumtree_quic.proto.broadcast.missing import DIGEST, Gap, Missing, StreamKey
from plumtree_quic.proto.broadcast.streams import Origin, Streams
from plumtree_quic.proto.broadcast.sync.anti_entropy import Sync
from plumtree_quic.proto.broadcast.sync.pull import Wants
from plumtree_quic.proto.broadcast.trees import FRESH_S, ORIGIN_IDLE_S, Trees
from plumtree_quic.proto.effects import Effect, GraftFailed

# A parent that is late as usual is waited for, but never longer than so many graft_timeouts.
LAG_TIMEOUTS_MAX = 5
REPAIRED_MAX = 256
# How long a peer that takes no more children is not asked to push. A guess.
FULL_S = 10.0
# When a link goes down, so many of the origins that it brought are asked of others at once: four
# frames. The rest is asked for when something of it is announced.
ORPHANS_MAX = 4 * GRAFT_RANGES_MAX
# After a tree was torn, so many bundles settle it again (see SETTLING_BUNDLES). A guess.
TORN_BUNDLES = 8
# While a peer serves other requests, the time-out of one is put off, so many times at most.
PUT_OFF_WAITS_MAX = 8


@attrs.define(eq=False)
class Grafting:
    """The grafts that one node sends.

    Args:
        me: the key of this node.
        config: see PlumtreeConfig.
        rng: chooses a link to compare with.
        links, streams, trees, missing, sync, wants: the other parts of the broadcast half.
        counters: of the broadcast half.
    """

    _me: MemberKey
    _config: PlumtreeConfig
    _rng: Random
    _links: Links
    _streams: Streams
    _trees: Trees
    _missing: Missing
    _sync: Sync
    _wants: Wants
    _counters: Counters
    # How much later than announcements pushes usually come.
    _usual_lag_s: float = attrs.field(default=0.0, init=False)
    # Bundles that grafts brought lately, and since when they were missing.
    _repaired: dict[tuple[StreamKey, int], float] = attrs.field(factory=dict, init=False)

    # --- how long to wait -----------------------------------------------------------------------

    def wait_until(self, key: MemberKey, announcer: NodeId, since: float, now: float) -> float:
        """Until when to wait for a push of what `announcer` announced at `since`; `now` at least.

        This is graft_timeout while the parent's link is up and not silent, or longer if its pushes
        usually come later than that. A parent that announces a bundle does not push it. An
        announcer in another zone is asked when it is this node's turn.
        """
        origin, link = self._streams.origins.get(key), self._links.by_peer.get(announcer)
        parent = origin.parent if origin is not None else None
        if link is not None and link.far:
            now = max(now, self._turn_at(key, parent, since))
        if parent is None or parent.peer == announcer or parent.peer not in self._links.by_peer:
            return now
        silent_at = max(parent.heard_at, since) + parent.silent_after_s
        usual_s = min(self._usual_lag_s, LAG_TIMEOUTS_MAX * self._config.graft_timeout)
        return max(now, min(since + self._config.graft_timeout, silent_at), since + usual_s)

    def _turn_at(self, key: MemberKey, parent: Link | None, since: float) -> float:
        """When this node may ask another zone for what was announced at `since`.

        All members of a zone hear of a bundle that none of them has, and one should ask. So each
        waits for a different time, which follows from its key and the origin's. First graft_timeout
        passes for what the own zone may bring, twice that with a parent there. Within the next one,
        one member asks on average; within each further one, twice as many, until the zone has the
        bundle. (Timers that are spread exponentially keep the answers few in groups of any size:
        Nonnenmacher and Biersack, "Scalable Feedback for Large Groups", ToN 1999; RFC 4654 uses
        them.) A node with a parent in another zone is the bridge, and does not wait.
        """
        if (parent is not None and parent.far) or not self._links.near:
            return since
        drawn = (int.from_bytes(self._me[:8]) ^ int.from_bytes(key[:8])) + 1
        turn = max(0.0, log2(self._links.zone_members * drawn / (1 << 64)))
        return since + self._config.graft_timeout * (turn + (1 if parent is None else 2))

    def note_lag(self, link: Link, since: float | None, now: float) -> None:
        """`link` pushed a bundle that was announced at `since`: learn how late it is.

        On busy machines a push regularly takes longer than graft_timeout. If the node then asked
        other peers, it would double the work that made the push late. The lag of each link is
        smoothed as RFC 6298 smooths round trips. The usual lag is one that a quarter of the
        parents, and one at least, exceed: then the machine is slow, not one parent. (With the
        median, 8 busy publishers caused three times the grafts.)
        """
        if since is None:
            return
        lag_s = now - since
        if link.lag_s == 0.0:
            link.lag_s, link.lag_deviation_s = lag_s, lag_s / 2
        else:
            link.lag_deviation_s += (abs(link.lag_s - lag_s) - link.lag_deviation_s) / 4
            link.lag_s += (lag_s - link.lag_s) / 8
        link.lag_at = now
        fresh_at = now - FRESH_S
        lags = sorted(
            each.lag_s + 4 * each.lag_deviation_s if each.lag_at > fresh_at else 0.0
            for each in self._links.by_peer.values()
            if each.lag_at > fresh_at or each.pushed_at > fresh_at
        )
        spared = max(1, len(lags) // 4)
        self._usual_lag_s = lags[max(0, len(lags) - 1 - spared)]

    def note_repaired(self, key: StreamKey, first: int) -> None:
        """A graft brings the bundle that begins with `first`."""
        since = self._missing.since(key, first)
        if since is not None:
            if len(self._repaired) >= REPAIRED_MAX:
                del self._repaired[next(iter(self._repaired))]
            self._repaired[key, first] = since

    def note_duplicate(self, link: Link, key: StreamKey, first: int, now: float) -> None:
        """`link` pushed a bundle again. If a graft had brought it, the node had asked too early."""
        if self._repaired:
            self.note_lag(link, self._repaired.pop((key, first), None), now)

    # --- asking ---------------------------------------------------------------------------------

    def ask_due(self, now: float, effects: list[Effect], asks: Asks | None = None) -> None:
        """Ask for every range whose time has come, together with `asks`."""
        if asks is None:
            asks = Asks(self._counters)
        missing = self._missing
        for gap in missing.due(now):
            if gap.patient and gap.announcers:
                due = self._wait_for_push(gap, now)
                if due > now:
                    missing.schedule(gap, due)
                    continue
            if gap.asked is not None:
                if gap.announcers.get(gap.asked) == DIGEST and self._is_put_off(gap, now):
                    continue
                silent = self._links.by_peer.get(gap.asked)
                if silent is not None:
                    silent.failures += 1
                gap.asked = None
                gap.tries += 1
            link = self._best_announcer(gap)
            if link is None or gap.tries > self._config.graft_max_retries:
                missing.drop(gap)
                self._counters.grafts_failed += 1
                effects.append(GraftFailed(gap.key[0], gap.key[1], (gap.first, gap.last)))
                self._compare_with(link, now)
                continue
            origin = self._streams.origins.get(gap.key[0])
            push = self._may_ask_to_push(gap, origin, link, now)
            if push:
                self._ask_to_push(gap.key[0], origin, link, now, effects)
            missing.ask(gap, link.peer, now)
            missing.schedule(gap, now + missing.wait_s(gap))
            asks.add(link.peer, gap.key, (gap.first, gap.last), push=push)
        asks.send(effects)

    def _wait_for_push(self, gap: Gap, now: float) -> float:
        due = now
        for peer in gap.announcers:
            due = self.wait_until(gap.key[0], peer, gap.since, now)
            if due <= now:
                break
        return due

    def _is_put_off(self, gap: Gap, now: float) -> bool:
        """Whether the asked peer is still serving earlier requests, so that its time goes on."""
        peer = gap.asked
        if peer is None or peer not in self._links.by_peer:
            return False
        wait_s = max(self._missing.wait_s(gap), 2 * self._links.by_peer[peer].rtt_s)
        due = max(gap.asked_at, self._wants.served_at(peer)) + wait_s
        if now < due and now < gap.asked_at + PUT_OFF_WAITS_MAX * wait_s:
            self._missing.schedule(gap, due)
            return True
        self._wants.unanswered(peer, gap.key, gap.asked_at, now)
        return False

    def _best_announcer(self, gap: Gap) -> Link | None:
        """The announcer to ask: the one asked least often for this range, then one of our own zone,
        the most reliable, the nearest (a lossy path is a long one), and the first.
        """
        best: Link | None = None
        best_rank = (0, False, False, 0, 0.0)
        for peer in gap.announcers:
            link = self._links.by_peer.get(peer)
            if link is None:
                continue
            asked = gap.asked_times.get(peer, 0)
            rank = (asked, link.demoted, link.far, link.failures, link.crossing_s)
            if best is None or rank < best_rank:
                best, best_rank = link, rank
        return best

    def _compare_with(self, announcer: Link | None, now: float) -> None:
        """Nobody served a range: compare with its best announcer, or else with a random link."""
        if announcer is None and self._links.by_peer and not self._sync.is_asking():
            announcer = self._rng.choice(list(self._links.by_peer.values()))
        if announcer is not None:
            self._sync.ask(announcer.peer, now, self._config.graft_timeout)

    def ask_for_rows(self, link: Link, now: float, effects: list[Effect]) -> None:
        """Ask for the next messages that the peer of `link` has by its digests, if it is time."""
        pieces = self._wants.draw(link.peer, now)
        for key, run, since in pieces:
            stream = self._streams.by_key.get(key)
            due = self.wait_until(key[0], link.peer, since, now)
            if stream is not None and run[0] < stream.seen.highest:
                # The parent has pushed later messages already, so it will not push these.
                due = now
            self._missing.announce(key, run, link.peer, hop=DIGEST, due=due, now=now)
        if pieces:
            self.ask_due(now, effects)

    def on_refused(
        self, link: Link, message: GraftRefused, now: float, effects: list[Effect]
    ) -> None:
        """The peer of `link` does not serve these ranges, or takes no more children."""
        self._counters.grafts_refused += 1
        key = (message.origin, message.epoch)
        origin = self._streams.origins.get(message.origin)
        if message.reason is RefusedReason.FULL:
            if origin is not None:
                origin.full |= link.bit
                origin.full_at = now
        elif message.reason is RefusedReason.BUSY:
            claims = [self._missing.busy(key, *run, link.peer, now) for run in message.ranges]
            if any(claims):
                self._wants.busy(link.peer, now)
        else:
            for run in message.ranges:
                for gone in self._missing.gone(key, *run, link.peer, now):
                    self._wants.gone(link.peer, key, gone, now)
        if (
            message.reason is not RefusedReason.GONE
            and origin is not None
            and origin.parent is link
            and origin.pushed_at < origin.promoted_at
        ):
            # It does not push, so it is no parent, and another may be asked at once.
            origin.parent = None
            origin.promoted_at = -inf
        if self._missing.by_stream:
            self.ask_due(now, effects)
        if self._wants.has_any(link.peer):
            self.ask_for_rows(link, now, effects)

    # --- asking for pushes ----------------------------------------------------------------------

    def _may_ask_to_push(self, gap: Gap, origin: Origin | None, link: Link, now: float) -> bool:
        """Whether to ask `link` for pushes as well.

        This happens at most once per origin and graft_timeout, and not for messages out of a
        digest, which are old. A peer in another zone is asked when it is this node's turn.
        """
        if gap.announcers[link.peer] == DIGEST or gap.key[0] == self._me or link.demoted:
            return False
        parent = origin.parent if origin is not None else None
        if link.far and now < self._turn_at(gap.key[0], parent, gap.since):
            return False
        if origin is None:
            hoped = self._streams.hoped.get(gap.key[0])
            return hoped is None or now - hoped[0] >= self._config.graft_timeout
        if now - origin.promoted_at < self._config.graft_timeout:
            return False
        if origin.full & link.bit:
            if now - origin.full_at < FULL_S:
                return False
            origin.full = 0
        # A parent that went on pushing after this was announced has not failed.
        return parent is None or parent is link or origin.pushed_at < gap.since

    def _ask_to_push(
        self,
        key: MemberKey,
        origin: Origin | None,
        link: Link,
        now: float,
        effects: list[Effect],
    ) -> None:
        if origin is not None:
            origin.promoted_at = now
            self._trees.become_child(origin, link, effects)
            return
        # Nothing of this origin has come yet; it may not even exist.
        hoped = self._streams.hoped
        while hoped:
            oldest = next(iter(hoped))
            if now - hoped[oldest][0] < max(self._config.graft_timeout, GREETING_S):
                break
            del hoped[oldest]
        hoped.pop(key, None)
        hoped[key] = (now, link.peer)

    def adopt(
        self, orphans: Collection[Origin], lost: Link, now: float, effects: list[Effect]
    ) -> None:
        """`lost` was the parent of these origins: ask the best other link to push them.

        A link to which this node pushes an origin is not asked for it. Links into the zone of
        `lost` are best: the rest of our own zone has the origin from elsewhere, or from this node.
        """
        asks = Asks(self._counters)
        late = [o for o in orphans if o.epochs and now - o.heard_at <= ORIGIN_IDLE_S]
        late.sort(key=lambda origin: -origin.heard_at)
        ranked = sorted(
            (link for link in self._links.by_peer.values() if not link.demoted),
            key=lambda link: (
                link.zone != lost.zone,
                link.far != lost.far,
                link.failures,
                link.crossing_s,
            ),
        )
        for origin in late[:ORPHANS_MAX]:
            for link in ranked:
                if not (origin.pushes | origin.full) & link.bit:
                    origin.promoted_at = now
                    origin.settling = max(origin.settling, TORN_BUNDLES)
                    self._trees.become_child(origin, link, effects)
                    asks.add(link.peer, (origin.key, max(origin.epochs)), None, push=True)
                    break
        self.ask_due(now, effects, asks)
