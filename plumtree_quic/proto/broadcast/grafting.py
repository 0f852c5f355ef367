"""Sends grafts for bundles that were announced but not received.

An IHAVE often outruns the push, so a node first waits for its parent. It then grafts one announcer
at a time, normally also asking the first to become its parent.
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

# Cap on the adaptive wait for a slow push, as a multiple of graft_timeout.
LAG_TIMEOUTS_MAX = 5
REPAIRED_MAX = 256
# Backoff before asking a peer at its child limit to push again. Not tuned.
FULL_S = 10.0
# Maximum origins to regraft immediately when their parent link goes down (four frames). The rest
# are grafted on their next IHAVE.
ORPHANS_MAX = 4 * GRAFT_RANGES_MAX
# Immediate IHAVEs used to reconverge a broken tree (see CONVERGENCE_BUNDLES). Not tuned.
TORN_BUNDLES = 8
# While a peer is serving other requests, a graft's timeout may be extended to this multiple.
PUT_OFF_WAITS_MAX = 8


@attrs.define(eq=False)
class Grafting:
    """Decides when to graft and which peer to graft."""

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
    # Typical delay between an IHAVE and the matching push.
    _usual_lag_s: float = attrs.field(default=0.0, init=False)
    # Recently repaired bundles, with the time each was first announced.
    _repaired: dict[tuple[StreamKey, int], float] = attrs.field(factory=dict, init=False)

    # --- graft timing ---------------------------------------------------------------------------

    def wait_until(self, key: MemberKey, announcer: NodeId, since: float, now: float) -> float:
        """Return when to graft a range announced at `since`; never earlier than `now`.

        The wait is `graft_timeout` while the parent's link is up and not silent, or longer if
        pushes typically lag more. There is no wait if the announcer is the parent, which will not
        push what it announces. Cross-zone grafts are staggered by `_cross_zone_graft_at`.
        """
        origin, link = self._streams.origins.get(key), self._links.by_peer.get(announcer)
        parent = origin.parent if origin is not None else None
        if link is not None and link.far:
            now = max(now, self._turn_at(key, parent, since))
        if parent is None or parent.peer == announcer or parent.peer not in self._links.by_peer:
            return now
        silent_at = max(parent.heard_at, since) + parent.silent_after_s
        typical_s = min(self._usual_lag_s, LAG_TIMEOUTS_MAX * self._config.graft_timeout)
        return max(now, min(since + self._config.graft_timeout, silent_at), since + typical_s)

    def _turn_at(self, key: MemberKey, parent: Link | None, since: float) -> float:
        """Return when this node may graft across zones for a range announced at `since`.

        Every member of a zone may get an IHAVE for a bundle that the zone lacks, but only one
        should graft. All first wait one `graft_timeout` for a local repair (two with a local
        parent), then a delay derived from their key and the origin's. On average, one member grafts
        in the next timeout and twice as many in each later one, until the zone has the bundle. A
        node with a cross-zone parent is the bridge and does not wait.

        Exponentially distributed timers avoid feedback implosion at any group size (Nonnenmacher
        and Biersack, "Scalable Feedback for Large Groups", ToN 1999; also RFC 4654).
        """
        if (parent is not None and parent.far) or not self._links.near:
            return since
        rank = (int.from_bytes(self._me[:8]) ^ int.from_bytes(key[:8])) + 1
        slot = max(0.0, log2(self._links.zone_members * rank / (1 << 64)))
        return since + self._config.graft_timeout * (slot + (1 if parent is None else 2))

    def note_lag(self, link: Link, since: float | None, now: float) -> None:
        """Update the lag estimate after `link` pushed a bundle first announced at `since`.

        On a loaded machine, pushes regularly exceed `graft_timeout`, and grafting would double the
        load that delayed them. Each link's lag is smoothed like the RTT in RFC 6298. The typical
        lag is the one exceeded by a quarter of the parents (at least one), so it reflects a slow
        machine rather than one slow parent. With the median, 8 busy publishers caused three times
        as many grafts.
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
        cutoff = now - FRESH_S
        lags = sorted(
            other.lag_s + 4 * other.lag_deviation_s if other.lag_at > cutoff else 0.0
            for other in self._links.by_peer.values()
            if other.lag_at > cutoff or other.pushed_at > cutoff
        )
        outliers = max(1, len(lags) // 4)
        self._usual_lag_s = lags[max(0, len(lags) - 1 - outliers)]

    def note_repaired(self, key: StreamKey, first: int) -> None:
        """Remember when a repaired bundle was first announced, in case its push arrives late."""
        since = self._missing.since(key, first)
        if since is not None:
            if len(self._repaired) >= REPAIRED_MAX:
                del self._repaired[next(iter(self._repaired))]
            self._repaired[key, first] = since

    def note_duplicate(self, link: Link, key: StreamKey, first: int, now: float) -> None:
        """Take a lag sample if a duplicate push shows that a graft was premature."""
        if self._repaired:
            self.note_lag(link, self._repaired.pop((key, first), None), now)

    # --- sending grafts -------------------------------------------------------------------------

    def ask_due(self, now: float, effects: list[Effect], batch: Asks | None = None) -> None:
        """Graft every range that is due, along with any requests already in `batch`."""
        if batch is None:
            batch = Asks(self._counters)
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
                unresponsive = self._links.by_peer.get(gap.asked)
                if unresponsive is not None:
                    unresponsive.failures += 1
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
            batch.add(link.peer, gap.key, (gap.first, gap.last), push=push)
        batch.send(effects)

    def _wait_for_push(self, gap: Gap, now: float) -> float:
        due = now
        for peer in gap.announcers:
            due = self.wait_until(gap.key[0], peer, gap.since, now)
            if due <= now:
                break
        return due

    def _is_put_off(self, gap: Gap, now: float) -> bool:
        """Extend the timeout and return True if the peer is still serving earlier requests."""
        peer = gap.asked
        if peer is None or peer not in self._links.by_peer:
            return False
        timeout_s = max(self._missing.wait_s(gap), 2 * self._links.by_peer[peer].rtt_s)
        due = max(gap.asked_at, self._wants.served_at(peer)) + timeout_s
        if now < due and now < gap.asked_at + PUT_OFF_WAITS_MAX * timeout_s:
            self._missing.schedule(gap, due)
            return True
        self._wants.unanswered(peer, gap.key, gap.asked_at, now)
        return False

    def _best_announcer(self, gap: Gap) -> Link | None:
        """Pick the announcer to graft, preferring untried, same-zone, reliable, fast peers."""
        best: Link | None = None
        best_rank = (0, False, False, 0, 0.0)
        for peer in gap.announcers:
            link = self._links.by_peer.get(peer)
            if link is None:
                continue
            graft_count = gap.asked_times.get(peer, 0)
            rank = (graft_count, link.demoted, link.far, link.failures, link.crossing_s)
            if best is None or rank < best_rank:
                best, best_rank = link, rank
        return best

    def _compare_with(self, announcer: Link | None, now: float) -> None:
        """Fall back to a sync with the best announcer, or with a random peer if there is none."""
        if announcer is None and self._links.by_peer and not self._sync.is_asking():
            announcer = self._rng.choice(list(self._links.by_peer.values()))
        if announcer is not None:
            self._sync.ask(announcer.peer, now, self._config.graft_timeout)

    def ask_for_rows(self, link: Link, now: float, effects: list[Effect]) -> None:
        """Graft the next page of messages from the peer's digests, if pacing allows."""
        requests = self._wants.draw(link.peer, now)
        for key, span, since in requests:
            stream = self._streams.by_key.get(key)
            due = self.wait_until(key[0], link.peer, since, now)
            if stream is not None and span[0] < stream.seen.highest:
                # Later messages have already arrived, so no push is coming for these.
                due = now
            self._missing.announce(key, span, link.peer, hop=DIGEST, due=due, now=now)
        if requests:
            self.ask_due(now, effects)

    def on_refused(
        self, link: Link, frame: GraftRefused, now: float, effects: list[Effect]
    ) -> None:
        """Handle a graft rejection: the peer is busy, lacks the ranges or is at its child limit."""
        self._counters.grafts_refused += 1
        key = (frame.origin, frame.epoch)
        origin = self._streams.origins.get(frame.origin)
        if frame.reason is RefusedReason.FULL:
            if origin is not None:
                origin.full |= link.bit
                origin.full_at = now
        elif frame.reason is RefusedReason.BUSY:
            from_digest = [self._missing.busy(key, *span, link.peer, now) for span in frame.ranges]
            if any(from_digest):
                self._wants.busy(link.peer, now)
        else:
            for span in frame.ranges:
                for gone in self._missing.gone(key, *span, link.peer, now):
                    self._wants.gone(link.peer, key, gone, now)
        if (
            frame.reason is not RefusedReason.GONE
            and origin is not None
            and origin.parent is link
            and origin.pushed_at < origin.promoted_at
        ):
            # The new parent declined to push, so allow grafting another one immediately.
            origin.parent = None
            origin.promoted_at = -inf
        if self._missing.by_stream:
            self.ask_due(now, effects)
        if self._wants.has_any(link.peer):
            self.ask_for_rows(link, now, effects)

    # --- grafting a new parent ------------------------------------------------------------------

    def _may_ask_to_push(self, gap: Gap, origin: Origin | None, link: Link, now: float) -> bool:
        """Return whether this graft should also ask `link` to become the parent.

        This is allowed once per origin and `graft_timeout`, and never for ranges from a digest,
        which are old. Cross-zone peers are subject to `_cross_zone_graft_at`.
        """
        if gap.announcers[link.peer] == DIGEST or gap.key[0] == self._me or link.demoted:
            return False
        parent = origin.parent if origin is not None else None
        if link.far and now < self._turn_at(gap.key[0], parent, gap.since):
            return False
        if origin is None:
            pending = self._streams.hoped.get(gap.key[0])
            return pending is None or now - pending[0] >= self._config.graft_timeout
        if now - origin.promoted_at < self._config.graft_timeout:
            return False
        if origin.full & link.bit:
            if now - origin.full_at < FULL_S:
                return False
            origin.full = 0
        # A parent that has pushed since the announcement is still healthy.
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
        # No bundle from this origin has arrived yet; it may not even exist.
        pending = self._streams.hoped
        while pending:
            oldest = next(iter(pending))
            if now - pending[oldest][0] < max(self._config.graft_timeout, GREETING_S):
                break
            del pending[oldest]
        pending.pop(key, None)
        pending[key] = (now, link.peer)

    def adopt(
        self, orphans: Collection[Origin], lost: Link, now: float, effects: list[Effect]
    ) -> None:
        """Graft a new parent for each origin that was orphaned by the link `lost`.

        Children are not eligible. Links to the zone of `lost` are preferred, because the rest of
        the local zone gets the origin from elsewhere or from this node.
        """
        batch = Asks(self._counters)
        active = [o for o in orphans if o.epochs and now - o.heard_at <= ORIGIN_IDLE_S]
        active.sort(key=lambda origin: -origin.heard_at)
        ranked = sorted(
            (link for link in self._links.by_peer.values() if not link.demoted),
            key=lambda link: (
                link.zone != lost.zone,
                link.far != lost.far,
                link.failures,
                link.crossing_s,
            ),
        )
        for origin in active[:ORPHANS_MAX]:
            for link in ranked:
                if not (origin.pushes | origin.full) & link.bit:
                    origin.promoted_at = now
                    origin.settling = max(origin.settling, TORN_BUNDLES)
                    self._trees.become_child(origin, link, effects)
                    batch.add(link.peer, (origin.key, max(origin.epochs)), None, push=True)
                    break
        self.ask_due(now, effects, batch)
