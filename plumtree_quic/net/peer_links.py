"""Duplicate link resolution: chooses the active link when a peer has several.

Two nodes briefly have several links after a simultaneous dial, after a restart, and while one link
replaces another. Both nodes must choose the same link.
"""

from collections.abc import Callable

import attrs

from plumtree_quic import structs
from plumtree_quic.ids import NodeId
from plumtree_quic.net.interface import Counters, Event, LinkDown, LinkReplaced, LinkUp
from plumtree_quic.net.link import CloseCode, Link, LinkState

# Limit on a peer's links besides the active one; replacement links are exempt. It is generous
# because a node may dial up to 16 addresses of a DNS name at once, and all may lead to one peer.
MAX_LINKS_PER_PEER = 32


@structs.define
class LinkGroup:
    """The links to one peer.

    Attributes:
        active: the link in use.
        candidates: newer links that may replace `active`.
        draining: replaced links that are still delivering their queued frames.
    """

    active: Link
    candidates: list[Link] = attrs.field(factory=list)
    draining: list[Link] = attrs.field(factory=list)

    def links(self) -> list[Link]:
        """Return all the links, starting with the active one."""
        return [self.active, *self.candidates, *self.draining]


@attrs.define(eq=False, repr=False)
class PeerLinks:
    """Maintains one active link per peer.

    Args:
        is_wanted: returns whether this node wants a link to a given peer.
        emit: called with each event for the driver.
        dirty: the endpoint's set of links with data to send.
        on_link_up: called with each link that becomes active, and the current time.
    """

    _local_id: NodeId
    _counters: Counters
    _is_wanted: Callable[[NodeId], bool]
    _emit: Callable[[Event], None]
    _dirty: dict[Link, None]
    _on_link_up: Callable[[Link, float], None]
    by_peer: dict[NodeId, LinkGroup] = attrs.field(factory=dict)

    def add(self, link: Link, now: float) -> None:
        """Add a newly established link, and resolve any conflict with the active one.

        - A newer epoch wins immediately, because the peer has restarted.
        - The new link wins if either node's Hello (first frame) marks it as a replacement.
        - Otherwise the active link is pinged. If the liveness check times out, the new link wins.
          If it succeeds, this was a simultaneous dial and `_rank` breaks the tie.
        """
        group = self.by_peer.get(link.peer)
        if group is None:
            self._start_group(link, now)
            return
        active = group.active
        hello = link.hello
        assert active.hello is not None
        assert hello is not None
        old_epoch = active.hello.record.epoch
        new_epoch = hello.record.epoch
        replaced_link_id = link.replaces or hello.replaces
        if new_epoch > old_epoch:
            code = CloseCode.DUPLICATE_LINK
            reason = "peer restarted"
            for stale in group.links():
                stale.close(code, reason, now)
                self._dirty[stale] = None
            self._emit(LinkDown(active, link.peer, code, reason, by_peer=False))
            self._start_group(link, now)
        elif new_epoch < old_epoch:
            # This link comes from an outdated process. Drain it instead of closing it, so that our
            # Hello arrives and tells that process that a newer one has taken over its node ID.
            link.drain(now)
            self._dirty[link] = None
        elif replaced_link_id and replaced_link_id in (active.link_id, active.hello.link_id):
            self._replace(group, link, now)
        elif len(group.links()) > MAX_LINKS_PER_PEER:
            # Keep one identity from exhausting the endpoint's link limit.
            self._counters.links_over_pair += 1
            link.close(CloseCode.OVERLOADED, "too many links", now)
        else:
            group.candidates.append(link)
            active.check_liveness(now)
            self._dirty[active] = None

    def resolve_duplicates(self, group: LinkGroup, now: float) -> None:
        """Keep the active link or promote a candidate, once the liveness check has a result."""
        if group.active.state is not LinkState.UP or group.active.liveness_timed_out:
            self._fail_over(group, now)
            return
        if not group.active.liveness_confirmed:
            return
        candidates = group.candidates
        group.candidates = []
        for link in candidates:
            if link.state is not LinkState.UP:
                continue
            if self._rank(link) < self._rank(group.active):
                self._replace(group, link, now)
            else:
                link.drain(now)
                self._emit_held_events(link)
                group.draining.append(link)
                self._dirty[link] = None

    def remove(self, link: Link, now: float) -> bool:
        """Remove a link that has ended. Return True if this disconnects the peer."""
        group = self.by_peer.get(link.peer)
        if group is None:
            return False
        for links in (group.candidates, group.draining):
            if link in links:
                links.remove(link)
                return False
        if group.active is not link:
            return False
        if any(candidate.state is LinkState.UP for candidate in group.candidates):
            self._fail_over(group, now)
            return False
        del self.by_peer[link.peer]
        for other in group.links()[1:]:
            other.close(CloseCode.GOING_AWAY, "active link closed", now)
            self._dirty[other] = None
        code = link.close_code
        reason = link.close_reason
        self._emit(LinkDown(link, link.peer, code, reason, link.closed_by_peer))
        return True

    def _rank(self, link: Link) -> tuple[bool, bytes]:
        """Return the tie-breaker for a simultaneous dial. The link with the lower rank wins.

        The link dialed by the smaller NodeId ranks lower; if one node dialed both, the dialer's
        `link_id` decides. Both sides compute the same rank.
        """
        assert link.hello is not None
        if link.dialed:
            return (self._local_id > link.peer, link.link_id)
        return (link.peer > self._local_id, link.hello.link_id)

    def _start_group(self, link: Link, now: float) -> None:
        self.by_peer[link.peer] = LinkGroup(link)
        self._emit_link_up(link, now)

    def _replace(self, group: LinkGroup, link: Link, now: float) -> None:
        old_link = group.active
        group.active = link
        if link in group.candidates:
            group.candidates.remove(link)
        old_link.drain(now)
        group.draining.append(old_link)
        link.inherit_waiters(old_link)
        self._counters.replaced += 1
        self._dirty[old_link] = None
        self._dirty[link] = None
        assert link.hello is not None
        self._emit(LinkReplaced(link, link.peer, link.hello))
        self._activate(link, now)
        if group.candidates:
            link.check_liveness(now)

    def _fail_over(self, group: LinkGroup, now: float) -> None:
        """Promote a candidate because the active link is closed or unresponsive.

        Data queued on the old link is lost, so the driver sees LinkDown followed by LinkUp.
        """
        old_link = group.active
        link = next((other for other in group.candidates if other.state is LinkState.UP), None)
        if link is None:
            return
        group.candidates.remove(link)
        group.active = link
        if old_link.state is LinkState.UP:
            old_link.close(CloseCode.DUPLICATE_LINK, "liveness check timed out", now)
            self._dirty[old_link] = None
        # Reported as a local close, whichever side closed it: this node chose another link.
        self._emit(LinkDown(old_link, link.peer, old_link.close_code, old_link.close_reason, False))
        self._emit_link_up(link, now)
        if group.candidates:
            link.check_liveness(now)
            self._dirty[link] = None

    def _emit_link_up(self, link: Link, now: float) -> None:
        assert link.hello is not None
        self._emit(LinkUp(link, link.peer, link.hello, link.address if link.dialed else None))
        self._activate(link, now)

    def _activate(self, link: Link, now: float) -> None:
        self._emit_held_events(link)
        self._on_link_up(link, now)
        is_wanted = self._is_wanted(link.peer)
        if is_wanted != link.advertised_wanted:
            # `is_wanted` changed after this link's Hello was sent, and only an active link gets
            # such updates.
            link.send_wanted(is_wanted)
            self._dirty[link] = None

    def _emit_held_events(self, link: Link) -> None:
        link.announced = True
        for event in link.pop_held_events():
            self._emit(event)
