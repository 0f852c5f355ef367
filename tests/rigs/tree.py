"""Helpers to feed frames to a single Plumtree core and inspect its effects."""

from plumtree_quic.config import PlumtreeConfig, SyncConfig
from plumtree_quic.messages.broadcast import (
    Announcement,
    Digest,
    Gossip,
    Graft,
    GraftEntry,
    GraftRefused,
    IHave,
    Prune,
    Repair,
)
from plumtree_quic.proto.effects import Deliver, Push, Send
from tests.rigs.broadcast import bundle, core, key, node

LAN = PlumtreeConfig.lan(sync=SyncConfig(enabled=False))
ORIGIN = key("o")
P = [node(f"p{i}") for i in range(40)]


def has_seen(me, built):
    """Whether the core has seen every message of the bundle."""
    return me.streams.seen_through(built.origin, built.epoch, built.first) >= built.last


def up(links=4, *, config=LAN, now=0.0, seed=0, mesh=True):
    """Return a core linked to P[0], P[1], ... whose first sync has finished and was empty."""
    me = core(config=config, seed=seed)
    me.set_overlay((), mesh=mesh)
    for peer in P[:links]:
        me.link_up(peer, now)
    if links:
        me.receive(P[0], Digest(()), now)
    return me


def gossip(first, *, hop=1, **options):
    return Gossip(hop, bundle(first, **options))


def ihave(first, last=None, *, hop=1, origin="o", epoch=1):
    return IHave((Announcement(key(origin), epoch, first, last or first, hop),))


def sent(effects, kind):
    sends = [e for e in effects if isinstance(e, Send)]
    return [(e.peer, e.message) for e in sends if isinstance(e.message, kind)]


def grafts(effects):
    """Return (peer, ranges, promote) for each graft entry."""
    return [
        (peer, entry.ranges, entry.promote)
        for peer, graft in sent(effects, Graft)
        for entry in graft.entries
    ]


def pushed_to(effects):
    return [peer for e in effects if isinstance(e, Push) for peer in e.peers]


def delivered(effects):
    return [e.bundle.first for e in effects if isinstance(e, Deliver)]


def grow(me, *, parent=P[0], first=1, count=1, now=0.0, origin="o"):
    """Receive bundles from `parent`, making it the parent, and flush the IHAVEs."""
    for seq in range(first, first + count):
        me.receive(parent, gossip(seq, origin=origin), now)
    me.advance(now + LAN.ihave_interval)


def announced(effects):
    """Return the IHAVEs as {peer: [(first, last, hop)]}."""
    return {
        peer: [(a.first, a.last, a.hop) for a in message.announcements]
        for peer, message in sent(effects, IHave)
    }


def pruned(links, *, seed=0):
    """Return a core in a full mesh whose parent is P[0] and whose other links are all lazy."""
    me = up(links, seed=seed)
    grow(me)
    for peer in P[1:links]:
        me.receive(peer, Prune((ORIGIN,)), 1.0)
    return me


def graft_for(*ranges, promote=False, origin="o", epoch=1):
    return Graft((GraftEntry(key(origin), epoch, tuple(ranges), promote),))


def repairs(effects):
    return [(peer, m.bundle.first) for peer, m in sent(effects, Repair)]


def rejections(effects):
    return [(m.reason, m.ranges) for _, m in sent(effects, GraftRefused)]
