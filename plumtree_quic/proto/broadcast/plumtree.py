"""Plumtree: pushes each bundle along a tree, and announces it on all other links.

Leitao, Pereira, Rodrigues, "Epidemic Broadcast Trees" (SRDS 2007), with one directed tree per
origin. This module takes what links bring and hands new bundles on; trees.py keeps the trees,
grafting.py fetches what was announced and did not come, serving.py answers such requests, and
sync.py compares what links have seen. None of them knows who is a member, and none of them sees a
bundle whose signature was not checked.

One rule holds everything together. From the moment of its delivery a bundle is, for each link that
is up, either pushed, or owed an announcement, or known to be there already. Bundles that were
delivered before a link came up are in the hashes that both ends compare first (sync.py). A node
that may not relay applies the rule to its own bundles only.
"""

from collections.abc import Callable, Sequence
from math import inf
from random import Random

import attrs

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.messages import (
    Bundle,
    Chunk,
    Decode,
    Digest,
    DigestHashes,
    Gossip,
    Graft,
    GraftRefused,
    IHave,
    Prune,
    Repair,
)
from plumtree_quic.proto.broadcast.cache import CACHE_BYTES_MAX, Cache, Held
from plumtree_quic.proto.broadcast.counters import Counters
from plumtree_quic.proto.broadcast.grafting import Grafting
from plumtree_quic.proto.broadcast.ihave_queue import Frames
from plumtree_quic.proto.broadcast.join.baseline import Arrival
from plumtree_quic.proto.broadcast.join.restart import Absences
from plumtree_quic.proto.broadcast.lazy_push import Announcer
from plumtree_quic.proto.broadcast.links import Link, Links
from plumtree_quic.proto.broadcast.lost import Holes
from plumtree_quic.proto.broadcast.missing import Missing, StreamKey
from plumtree_quic.proto.broadcast.repair import Serving, to_push
from plumtree_quic.proto.broadcast.streams import GAPS_MAX, Origin, Stream, Streams
from plumtree_quic.proto.broadcast.sync.anti_entropy import Sync
from plumtree_quic.proto.broadcast.sync.hashes import SeenHashes
from plumtree_quic.proto.broadcast.sync.pull import AHEAD_IDS_MAX, Wants
from plumtree_quic.proto.broadcast.trees import Trees
from plumtree_quic.proto.effects import Deliver, Effect, Equivocated, Push, Send, Skipped

# What fits one frame at 40 bytes each.
IHAVE_ENTRIES_MAX = 1_024
# How long a bundle stays in memory for peers that still lack it, however many there are: long
# enough for all tries of a graft, a digest, and all tries again, on machines whose loops are late
# by seconds (measured: 3 s are not enough for 8 busy nodes on 2 cores).
REPAIR_S = 15.0
# A neighbour begins a comparison at most ASK_EVERY_S (sync.py) after the one before.
INVITED_WITHIN_S = 1.5
CACHE_SWEEP_S = 1.0


class Plumtree:
    """The broadcast half of one node.

    Args:
        me: the key of this node; `epoch`: its own epoch.
        config: see PlumtreeConfig.
        rng: chooses where a new origin starts and whom to compare digests with.
        decode: see messages.Decode.

    Attributes:
        links, streams, trees, arrival, sync, wants: see there.
    """

    def __init__(
        self, me: MemberKey, epoch: int, config: PlumtreeConfig, rng: Random, decode: Decode
    ) -> None:
        self._config = config
        self._decode = decode
        ttl_s = config.message_cache_ttl
        by_key: dict[StreamKey, Stream] = {}
        counters = self.counters = Counters()
        links = self.links = Links(config)
        missing = self._missing = Missing(config.graft_timeout)
        hashes = self._hashes = SeenHashes(by_key)
        sync = self.sync = Sync(config.sync, rng, by_key, hashes, missing, counters)
        wants = self.wants = Wants((me, epoch), config, by_key, missing, sync, counters)
        cache = self._cache = Cache(ttl_s, config.message_cache_max_size, min(REPAIR_S, ttl_s))
        announcer = self._announcer = Announcer(config, rng)
        streams = self.streams = Streams(
            (me, epoch), by_key, links, decode, hashes, missing, announcer
        )
        trees = self.trees = Trees(me, config, rng, links, streams.origins, counters)
        grafting = self._grafting = Grafting(
            me, config, rng, links, streams, trees, missing, sync, wants, counters
        )
        self._serving = Serving(
            config, decode, links, streams, trees, cache, announcer, self._announce, counters
        )
        holes = self._holes = Holes(ttl_s)
        ask = grafting.ask_for_rows
        absences = Absences(ttl_s, 3 * config.probe_interval + 2 * config.probe_timeout)
        self.arrival = Arrival(
            absences, holes, links, streams, hashes, missing, sync, wants, ask, counters
        )
        # When to look for bundles that leave the cache; inf while it is empty.
        self._sweep_at = inf

    @property
    def seen_hashes(self) -> bytes:
        """Hashes over all messages that this node has seen. They are equal on nodes that agree."""
        return self._hashes.all()

    def is_catching_up(self, now: float) -> bool:
        """Whether the node may still fetch what was sent while it, or a link, was gone.

        A neighbour that knows of the absence invites it to compare within a second or so.
        """
        if now - self.arrival.ended_at < INVITED_WITHIN_S or self.sync.is_greeting(now):
            return True
        # Comparisons in a busy cluster find differences at any time.
        kept_s = max(self._config.message_cache_ttl, self._config.storage.retention)
        return now - self.sync.up_since() < kept_s and (
            bool(self.wants.waiting())
            or any(self._missing.digest_ranges(peer) for peer in self.links.by_peer)
        )

    # --- links ----------------------------------------------------------------------------------

    def link_up(
        self, peer: NodeId, now: float, *, zone: str = "", knows_oldest: bool = False
    ) -> list[Effect]:
        """A link is up: compare what both ends have seen, and announce later bundles on it.

        knows_oldest: see `Sync.link_up`.
        """
        effects: list[Effect] = self.link_down(peer, now) if peer in self.links.by_peer else []
        link = self.links.add(peer, zone, now)
        self._choose_soon_links()
        own = self.streams.own.origin
        is_back = peer in self.arrival.absences
        if own.started and is_back and not link.far and self.trees.may_push(own, link):
            # It was a neighbour until lately, so it need not wait for announcements.
            self.trees.set_push(own, link, True, effects)
        self.arrival.link_up(peer, now, effects, knows_oldest=knows_oldest)
        return effects

    def link_down(self, peer: NodeId, now: float, *, joined: bool = True) -> list[Effect]:
        """A link is gone: ask other peers at once for what it was to bring.

        joined: some member has let this node in.
        """
        link = self.links.remove(peer)
        if link is None:
            return []
        effects: list[Effect] = []
        self._announcer.forget_link(link.bit)
        self._choose_soon_links()
        self.sync.link_down(peer)
        self.wants.link_down(peer)
        own = self.streams.own.origin
        was_bridge = link.far and bool(own.pushes & link.bit)
        orphans = self.trees.forget_link(link)
        self._missing.link_down(peer, now)
        if was_bridge:
            others = [each for each in self.links.by_peer.values() if each.zone == link.zone]
            self.trees.build_bridges(own, others, effects)
        self._grafting.adopt(orphans, link, now, effects)
        # The peer may have died while it pushed something that others still lack.
        self._announcer.hurry(now)
        self.arrival.link_down(peer, now, effects, joined=joined or bool(self.links.by_peer))
        return effects

    def demote(self, peer: NodeId, now: float) -> list[Effect]:
        """As long as its link lives, `peer` brings no origin any more; other peers replace it."""
        link = self.links.by_peer.get(peer)
        if link is None or link.demoted:
            return []
        link.demoted = True
        effects: list[Effect] = []
        orphans = self.trees.drop_parent(link)
        for origin in orphans:
            self.trees.prune(origin, link, now, effects)
        self._grafting.adopt(orphans, link, now, effects)
        return effects

    def set_overlay(
        self, protected: Sequence[NodeId], *, mesh: bool, zone_members: int = 1
    ) -> None:
        """Take over what the overlay is now; see `Links` for the arguments.

        In a mesh a new origin is pushed on all links within the zone, else on `eager_fanout`.
        """
        self.links.protected = tuple(protected)
        self.links.is_mesh = mesh
        self.links.zone_members = zone_members
        self._choose_soon_links()

    def set_relaying(self, relays: bool) -> list[Effect]:
        """Start or stop forwarding other origins' bundles. Without that, this node is a leaf."""
        effects: list[Effect] = []
        self.trees.set_relaying(relays, effects)
        return effects

    def peer_moved(self, peer: NodeId, zone: str) -> None:
        """The newest record of `peer` names this zone."""
        self.links.move(peer, zone)
        self._choose_soon_links()

    def _choose_soon_links(self) -> None:
        self._announcer.soon_links = 0 if self.links.is_mesh else self.links.near
        self._announcer.is_mesh = self.links.is_mesh

    # --- inputs ---------------------------------------------------------------------------------

    def broadcast(self, bundle: Bundle, now: float) -> list[Effect]:
        """Push a bundle of our own."""
        stream = self.streams.own
        if stream.key != (bundle.origin, bundle.epoch):
            raise AssertionError("not a bundle of our own")
        if stream.seen.overlaps(bundle.first, bundle.last):
            raise AssertionError("a sequence number of our own was used twice")
        effects: list[Effect] = []
        self._take(stream, bundle, now)
        self.trees.restart_if_idle(stream.origin, now, effects)
        self._spread(stream, bundle, 0, None, 0, now, effects)
        return effects

    def receive(
        self,
        peer: NodeId,
        message: (
            Gossip | Chunk | Repair | IHave | Graft | Prune | GraftRefused | DigestHashes | Digest
        ),
        now: float,
    ) -> list[Effect]:
        """A message came on the link to `peer`. The signatures of bundles have been checked."""
        link = self.links.by_peer.get(peer)
        if link is None:
            return []
        link.heard_at = link.spoke_at = now
        effects: list[Effect] = []
        match message:
            case IHave():
                self._on_ihave(link, message, now, effects)
            case Gossip() | Chunk():
                self._on_gossip(link, message, now, effects)
            case Repair():
                self._on_repair(link, message, now, effects)
            case Graft():
                self._serving.on_graft(link, message, now, effects)
            case Prune():
                self.trees.on_prune(link, message, effects)
            case GraftRefused():
                self._grafting.on_refused(link, message, now, effects)
            case DigestHashes():
                self.arrival.on_hashes(link, message, now, effects)
            case Digest():
                self.arrival.on_digest(link, message, now, effects)
        return effects

    def refuse(
        self,
        peer: NodeId,
        message: Gossip | Chunk | Repair,
        now: float,
        *,
        is_forgotten: bool = False,
    ) -> list[Effect]:
        """This bundle counts as seen, and goes no further.

        is_forgotten: it may be a copy of a forgotten message. Otherwise the application rejects it.
        """
        link = self.links.by_peer.get(peer)
        bundle = message.bundle
        effects: list[Effect] = []
        stream = self.streams.open(bundle.origin, bundle.epoch, effects)
        if link is None or stream is None:
            return effects
        link.heard_at = link.spoke_at = now
        if self._is_new(stream, bundle, link, effects, pushed=not isinstance(message, Repair)):
            self.counters.tree_refused += not is_forgotten
            self.counters.tree_forgotten += is_forgotten
            self._take(stream, bundle, now)
            effects.append(Skipped(*stream.key, bundle.first, bundle.last))
            if not isinstance(message, Repair):
                self.trees.note_first(stream.origin, link, now, effects)
            else:
                self.wants.taken(peer, stream.key, bundle.count, len(bundle.raw), now)
        elif not isinstance(message, Repair):
            self._on_duplicate(stream, link, message, now, effects)
        return effects

    def put_off(self, peer: NodeId, bundle: Bundle, now: float) -> None:
        """The node cannot use `bundle` yet; compare with `peer` soon, to ask for it again."""
        if peer in self.links.by_peer:
            self.wants.put_off(peer, (bundle.origin, bundle.epoch), now)

    # --- bundles --------------------------------------------------------------------------------

    def _on_gossip(
        self, link: Link, message: Gossip | Chunk, now: float, effects: list[Effect]
    ) -> None:
        bundle = message.bundle
        stream = self.streams.by_key.get((bundle.origin, bundle.epoch)) or self.streams.open(
            bundle.origin, bundle.epoch, effects
        )
        if stream is None:
            self.counters.tree_stale += 1
            return
        if not self._is_new(stream, bundle, link, effects, pushed=True):
            self._on_duplicate(stream, link, message, now, effects)
            return
        if not self._has_room(stream, bundle, link, now, effects):
            return
        origin = stream.origin
        effects.append(self._delivery(stream, message, link))
        ahead: tuple[NodeId, float] | None = None
        if link is origin.parent and self._missing.by_stream:
            since = self._missing.since(stream.key, bundle.first)
            self._grafting.note_lag(link, since, now)
            first = self._missing.first_announcer(stream.key, bundle.first)
            if first is not None and since is not None:
                ahead = (first, now - since)
        known = self._take(stream, bundle, now)
        self.trees.restart_if_idle(origin, now, effects)
        self.trees.note_first(origin, link, now, effects)
        if ahead is not None and origin.settling and not self.links.is_mesh:
            self.trees.note_earlier(stream, *ahead, now, effects)
        self._spread(stream, bundle, message.hop, link, known, now, effects)

    def _on_repair(self, link: Link, message: Repair, now: float, effects: list[Effect]) -> None:
        bundle = message.bundle
        link.failures = 0
        self.wants.came(link.peer, now)
        stream = self.streams.open(bundle.origin, bundle.epoch, effects)
        if stream is None:
            self.counters.tree_stale += 1
        elif self._is_new(stream, bundle, link, effects, pushed=False):
            if self._has_room(stream, bundle, link, now, effects):
                self._take_repair(stream, link, message, now, effects)
        else:
            self.counters.tree_repairs_late += 1
            self._announcer.settle(stream.owed, link.bit, bundle.first, bundle.last)
        if self.wants.has_any(link.peer):
            self._grafting.ask_for_rows(link, now, effects)

    def _take_repair(
        self, stream: Stream, link: Link, message: Repair, now: float, effects: list[Effect]
    ) -> None:
        bundle = message.bundle
        self.counters.tree_repaired += 1
        delivery = self._delivery(stream, message, link)
        effects.append(delivery)
        self._grafting.note_repaired(stream.key, bundle.first)
        self.wants.taken(link.peer, stream.key, bundle.count, len(bundle.raw), now)
        known = self._take(stream, bundle, now, by=link.peer)
        self.trees.restart_if_idle(stream.origin, now, effects)
        if not delivery.history:
            # History is old to the others; a peer that wants it finds it in our digest.
            self._spread(stream, bundle, message.hop, link, known, now, effects, repair=True)

    def _delivery(self, stream: Stream, message: Gossip | Chunk | Repair, link: Link) -> Deliver:
        bundle = message.bundle
        history = bool(stream.past) and stream.take_past(bundle)
        return Deliver(bundle, message.hop, link.peer, history)

    def _is_new(
        self, stream: Stream, bundle: Bundle, link: Link, effects: list[Effect], *, pushed: bool
    ) -> bool:
        """Whether nothing of `bundle` was seen. Report an overlap that is no copy.

        pushed: `link` pushed it, and was not asked for it.
        """
        first, last = bundle.first, bundle.last
        seen = stream.seen
        if stream is self.streams.own and not seen.covers(first, last):
            # Under our own name, and this process did not send it: another node has our key.
            self._note_equivocation(bundle, None, effects)
            return False
        if not seen.overlaps(first, last):
            return True
        if stream.claimed and stream.is_only_claimed(first, last):
            # A push is news, even from the peer that claimed it to be old: its digest may have left
            # after the push and come before it.
            return pushed or not self.arrival.claimed(stream, link.peer, first, last)
        held = stream.shelf.find(first)
        if seen.covers(first, last) and (
            held is None or not self.streams.contradicts(held, bundle)
        ):
            return False
        held = held or next(stream.shelf.between(first, last), None)
        self._note_equivocation(bundle, held, effects)
        return False

    def _note_equivocation(self, bundle: Bundle, held: Held | None, effects: list[Effect]) -> None:
        self.counters.tree_equivocations += 1
        other = self._decode(held.raw) if held is not None else None
        effects.append(Equivocated(bundle, other))

    def _has_room(
        self, stream: Stream, bundle: Bundle, link: Link, now: float, effects: list[Effect]
    ) -> bool:
        """Whether `bundle` keeps the stream within GAPS_MAX holes; may give up the lowest hole."""
        seen = stream.seen
        if len(seen) < GAPS_MAX or not seen.opens_gap(bundle.first, bundle.last):
            return True
        if seen.gaps < GAPS_MAX:
            return True
        hole = seen.lowest_gap()
        if hole is not None and self._missing.without(stream.key, *hole) == [hole]:
            # Nobody offers it any more.
            self.counters.tree_ids_lost += hole[1] - hole[0] + 1
            seen.add(*hole)
            self._hashes.touch(stream.key)
            effects.append(Skipped(*stream.key, *hole))
            return True
        self.counters.tree_over_gaps += 1
        self.sync.ask(link.peer, now, self._config.graft_timeout)
        return False

    def _take(self, stream: Stream, bundle: Bundle, now: float, by: NodeId | None = None) -> int:
        """Mark `bundle` as seen. Returns the links whose peers have announced it, a bit each.

        by: the peer that served it on request.
        """
        stream.seen.add(bundle.first, bundle.last)
        self._hashes.touch(stream.key)
        origin = stream.origin
        origin.signed_ms = max(origin.signed_ms, bundle.signed_at)
        if stream.claimed:
            stream.claimed.remove(bundle.first, bundle.last)
        known = 0
        if self._missing.by_stream:
            for peer in self._missing.fill(stream.key, bundle.first, bundle.last, now, by):
                known |= self.links.by_peer[peer].bit
        if origin.heard_at is inf:
            origin.heard_at = now
        return known

    def _spread(
        self,
        stream: Stream,
        bundle: Bundle,
        hop: int,
        link: Link | None,
        known: int,
        now: float,
        effects: list[Effect],
        *,
        repair: bool = False,
    ) -> None:
        """Keep a bundle that was just delivered, push it to children, and announce it elsewhere.

        link: brought it. known: links whose peers have it, a bit each. repair: it was asked for.
        """
        origin, links = stream.origin, self.links
        settles = origin.settling > 0 and not links.is_mesh
        at_once = settles and origin.started
        relays = link is None or self.trees.relays
        if relays and not origin.started:
            self.trees.start(origin, link, known, effects, repair=repair)
        origin.heard_at = origin.came_at = now
        origin.hops = hop
        self.counters.tree_delivered += 1
        came_by = link.peer if link is not None and not repair else None
        is_announced = known != 0 and not repair
        self._cache.put(
            stream.shelf, Held(bundle.raw, bundle.first, bundle.count, hop, now, came_by)
        )
        if self._sweep_at == inf:
            self._sweep_at = now + self._config.message_cache_ttl
        if link is not None:
            known |= link.bit if relays else links.all
        full = links.congested
        if bundle.chunk_count > 1:
            full |= links.bulk_congested
            self._holes.note_piece(stream.key)
        pushed = origin.pushes & ~(known | full)
        if pushed:
            peers = origin.targets if pushed == origin.targets_mask else self._aim(origin, pushed)
            self.counters.tree_pushed += len(peers)
            effects.append(Push(peers, to_push(hop, bundle)))
        owed = links.all & ~(known | pushed)
        if not owed:
            return
        # These links depend on our announcement: the tree grows by it, no other node has the
        # bundle, or the push to a child had no room.
        soon = owed if settles or (link is None and not pushed) else owed & origin.pushes
        is_full = self._announcer.add(
            stream.owed,
            stream.key,
            bundle.first,
            bundle.last,
            hop,
            owed,
            soon,
            now,
            is_pushed=pushed != 0,
            is_announced=is_announced,
        )
        if (at_once and self._settle(origin, now)) or is_full:
            self._announce(self._announcer.take_soon(), effects)

    def _settle(self, origin: Origin, now: float) -> bool:
        """Whether to announce a bundle of a new tree at once: one per ihave_interval at most."""
        if now - origin.settled_at < self._config.ihave_interval:
            return False
        origin.settling -= 1
        origin.settled_at = now
        return True

    def _aim(self, origin: Origin, mask: int) -> tuple[NodeId, ...]:
        origin.targets = tuple(link.peer for link in self.links.in_set(mask))
        origin.targets_mask = mask
        return origin.targets

    def _on_duplicate(
        self,
        stream: Stream,
        link: Link,
        message: Gossip | Chunk,
        now: float,
        effects: list[Effect],
    ) -> None:
        bundle = message.bundle
        self.counters.tree_duplicates += 1
        self._grafting.note_duplicate(link, stream.key, bundle.first, now)
        if stream.owed:
            self._announcer.settle(stream.owed, link.bit, bundle.first, bundle.last)
        self.trees.note_second(stream, link, message.hop - 1, bundle.last, now, effects)

    # --- announcements --------------------------------------------------------------------------

    def _announce(self, frames: Frames, effects: list[Effect]) -> None:
        """Send each link its announcements, mostly in one frame."""
        if not frames:
            return
        for link in self.links.by_peer.values():
            announcements = frames.get(link.bit, ())
            self.counters.announcements_sent += len(announcements)
            for at in range(0, len(announcements), IHAVE_ENTRIES_MAX):
                some = announcements[at : at + IHAVE_ENTRIES_MAX]
                effects.append(Send(link.peer, IHave(some)))

    def _on_ihave(self, link: Link, message: IHave, now: float, effects: list[Effect]) -> None:
        self.counters.announcements_received += len(message.announcements)
        for entry in message.announcements:
            key = (entry.origin, entry.epoch)
            first, last = entry.first, entry.last
            stream = self.streams.by_key.get(key)
            if stream is None:
                if self.streams.is_stale(key):
                    self.counters.tree_stale += 1
                    continue
                unseen = [(first, last)]
            else:
                if stream.owed:
                    self._announcer.settle(stream.owed, link.bit, first, last)
                    if self.links.is_mesh:
                        after = stream.shelf.find(last + 1)
                        next_at = None if after is None else after.at
                        self._announcer.put_off(stream.owed, first, last, next_at)
                if stream.claimed:
                    self.arrival.doubt(stream, link, first, last, effects)
                if stream.seen.covers(first, last):
                    self.trees.shorten(stream, link, entry, now, effects)
                    continue
                unseen = stream.seen.missing(first, last)
                end = stream.seen.highest + AHEAD_IDS_MAX
                if stream.seen and last > end:
                    unseen = [(a, min(b, end)) for a, b in unseen if a <= end]
                    self._clip(link, now)
            for run in unseen:
                if key == self.streams.own.key:
                    break
                due = self._grafting.wait_until(entry.origin, link.peer, now, now)
                if not self._missing.announce(key, run, link.peer, hop=entry.hop, due=due, now=now):
                    self._clip(link, now)
                    break
        if self._missing.by_stream:
            self._grafting.ask_due(now, effects)

    def _clip(self, link: Link, now: float) -> None:
        """The peer announced more than the node takes: a later comparison tells the rest."""
        self.counters.announcements_clipped += 1
        self.sync.ask(link.peer, now, self._config.graft_timeout)

    # --- time -----------------------------------------------------------------------------------

    def next_deadline(self) -> float | None:
        """When `advance` has work, or None."""
        deadline = min(
            self.arrival.ends_at,
            self._sweep_at,
            self._holes.look_at,
            self._announcer.next_deadline(),
            self.sync.next_deadline(),
            self.wants.draw_at,
        )
        if self._missing.by_stream:
            late = self._missing.next_deadline()
            if late is not None and late < deadline:
                deadline = late
        return None if deadline == inf else deadline

    def advance(self, now: float) -> list[Effect]:
        """Do what is due at `now`."""
        effects: list[Effect] = []
        if self._announcer.next_deadline() <= now:
            self._announce(self._announcer.take_due(now), effects)
        if self.arrival.ends_at <= now:
            self.arrival.end(now, effects)
        if self._missing.by_stream:
            self._grafting.ask_due(now, effects)
        for peer in self.wants.waiting():
            self._grafting.ask_for_rows(self.links.by_peer[peer], now, effects)
        if self.wants.draw_at <= now:
            self.wants.draw_at = inf
        if self.sync.next_deadline() <= now:
            self.sync.advance(now, self._config.graft_timeout, effects)
        if self._sweep_at <= now:
            self._cache.expire(now)
            oldest = self._cache.oldest_expires_at()
            self._sweep_at = inf if oldest is None else max(oldest, now + CACHE_SWEEP_S)
            self._holes.wake(now)
        if self._holes.look_at <= now:
            missed = self._holes.look(self.streams.by_key, self._awaited(), now)
            self.counters.tree_ids_missed += missed
        return effects

    def _awaited(self) -> Callable[[StreamKey], bool]:
        """Tells of which streams peers offer anything: of all of them, when no peer can say."""
        wanted = self.wants.streams()
        if wanted is None or not self.links.by_peer:
            return lambda _key: True
        return (wanted | self._missing.by_stream.keys()).__contains__

    # --- queries --------------------------------------------------------------------------------

    def missing_count(self) -> int:
        """How many announced ranges are late: asked for, and not here."""
        return self._missing.asked()

    def ranges_awaited(self) -> int:
        """How many ranges have been announced and are not here, late or not."""
        return len(self._missing)

    def cache_messages(self) -> int:
        """How many messages can be served from memory."""
        return self._cache.messages

    def cache_bytes_share(self) -> float:
        """How full the cache is by its bytes, 0 to 1."""
        return self._cache.bytes / CACHE_BYTES_MAX

    def stats(self) -> dict[str, int]:
        """The counters and a few sizes, by name."""
        return {
            **attrs.asdict(self.counters),
            "cache_messages": self._cache.messages,
            "cache_bytes": self._cache.bytes,
            "missing_ranges": len(self._missing),
            "announcements_owed": len(self._announcer),
            "streams": len(self.streams.by_key) - 1,
        }
