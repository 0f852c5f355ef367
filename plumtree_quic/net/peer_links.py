"""Pairs: which link to a peer is used when there are several.

Two nodes have several links with each other for a while when both dial at once, when a peer
restarts, and when one link replaces another. Both ends must choose the same link.
"""

from collections.abc import Callable

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.net.interface import Counters, Event, LinkDown, LinkReplaced, LinkUp
from plumtree_quic.net.link import CloseCode, Link, LinkState

PAIR_LINKS_MAX = 32
"""Links with one peer beside the one in use. Links that replace another one do not count. A DNS
name with many addresses can lead to one node, which then gets 16 dials at once.
"""


@attrs.define
class Pair:
    """The links with one peer.

    Attributes:
        up: the link in use.
        contenders: newer links that may take the place of `up`.
        draining: links that were replaced and still deliver what they hold.
    """

    up: Link
    contenders: list[Link] = attrs.field(factory=list)
    draining: list[Link] = attrs.field(factory=list)

    def links(self) -> list[Link]:
        """All of them, the one in use first."""
        return [self.up, *self.contenders, *self.draining]


@attrs.define(eq=False)
class Pairs:
    """Keeps one link in use for each peer.

    Args:
        me: this node's identity.
        counters: takes replaced links, and links above `PAIR_LINKS_MAX`.
        wants: whether this node wants a link with a peer.
        tell: takes events for the driver.
        touched: the links that have something to send.
        note_up: is called with each link that comes into use, and the time.

    Attributes:
        by_peer: the pair of each peer that has a link.
    """

    _me: NodeId
    _counters: Counters
    _wants: Callable[[NodeId], bool]
    _tell: Callable[[Event], None]
    _touched: dict[Link, None]
    _note_up: Callable[[Link, float], None]
    by_peer: dict[NodeId, Pair] = attrs.field(factory=dict)

    def add(self, link: Link, now: float) -> None:
        """Take a link whose peer has greeted, and choose between it and others of its pair.

        - A newer epoch wins at once, because the peer has restarted.
        - A link that names another one in `replaces` replaces it.
        - With equal epochs the older link is pinged first. If it does not answer within a second,
          the newer one wins. If it answers, the dials have crossed, and `_rank` decides.
        """
        pair = self.by_peer.get(link.peer)
        if pair is None:
            self._use_first(link, now)
            return
        older, hello = pair.up, link.hello
        assert older.hello is not None
        assert hello is not None
        old_epoch, new_epoch = older.hello.record.epoch, hello.record.epoch
        replaces = link.replaces or hello.replaces
        if new_epoch > old_epoch:
            for each in pair.links():
                each.close(CloseCode.DUPLICATE_LINK, "peer restarted", now)
                self._touched[each] = None
            self._tell(
                LinkDown(older, link.peer, CloseCode.DUPLICATE_LINK, "peer restarted", False)
            )
            self._use_first(link, now)
        elif new_epoch < old_epoch:
            # Not closed at once: this node's hello is on its way. It shows the older process that a
            # newer one has its name.
            link.drain(now)
            self._touched[link] = None
        elif replaces and replaces in (older.link_id, older.hello.link_id):
            self._replace(pair, link, now)
        elif len(pair.links()) > PAIR_LINKS_MAX:
            # One identity must not use up the links that other peers need.
            self._counters.links_over_pair += 1
            link.close(CloseCode.OVERLOADED, "too many links", now)
        else:
            pair.contenders.append(link)
            older.ask_for_life(now)
            self._touched[older] = None

    def choose(self, pair: Pair, now: float) -> None:
        """Choose between the link in use and its contenders, once it has answered or failed to."""
        if pair.up.state is not LinkState.UP or pair.up.failed_to_answer:
            self._fail_over(pair, now)
            return
        if not pair.up.proved_alive:
            return
        contenders, pair.contenders = pair.contenders, []
        for link in contenders:
            if link.state is not LinkState.UP:
                continue
            if self._rank(link) < self._rank(pair.up):
                self._replace(pair, link, now)
            else:
                link.drain(now)
                self._release_events(link)
                pair.draining.append(link)
                self._touched[link] = None

    def remove(self, link: Link, now: float) -> bool:
        """Forget a link that has ended. Returns whether its peer has no link any more."""
        pair = self.by_peer.get(link.peer)
        if pair is None:
            return False
        for group in (pair.contenders, pair.draining):
            if link in group:
                group.remove(link)
                return False
        if pair.up is not link:
            return False
        if any(each.state is LinkState.UP for each in pair.contenders):
            self._fail_over(pair, now)
            return False
        del self.by_peer[link.peer]
        for other in pair.links()[1:]:
            other.close(CloseCode.GOING_AWAY, "pair is down", now)
            self._touched[other] = None
        self._tell(
            LinkDown(link, link.peer, link.close_code, link.close_reason, link.closed_by_peer)
        )
        return True

    def _rank(self, link: Link) -> tuple[bool, bytes]:
        """Of two links whose dials crossed, the one with the smaller rank stays.

        That is the one that the smaller NodeId dialled. Of two that one node dialled, it is the one
        with the smaller `link_id` of the dialler. Both ends compute the same.
        """
        assert link.hello is not None
        if link.dialled:
            return (self._me > link.peer, link.link_id)
        return (link.peer > self._me, link.hello.link_id)

    def _use_first(self, link: Link, now: float) -> None:
        """Use `link` for a peer that has no other link."""
        self.by_peer[link.peer] = Pair(link)
        self._tell_up(link, now)

    def _replace(self, pair: Pair, link: Link, now: float) -> None:
        """Use `link` from now on; the older link delivers what it holds."""
        older, pair.up = pair.up, link
        if link in pair.contenders:
            pair.contenders.remove(link)
        older.drain(now)
        pair.draining.append(older)
        link.inherit(older)
        self._counters.replaced += 1
        self._touched[older] = None
        self._touched[link] = None
        assert link.hello is not None
        self._tell(LinkReplaced(link, link.peer, link.hello))
        self._release_events(link)
        self._note_up(link, now)
        wants = self._wants(link.peer)
        if wants != link.told_wanted:
            # That changed after our hello, and the peer was told on the older link.
            link.tell_wanted(wants)
        if pair.contenders:
            link.ask_for_life(now)

    def _fail_over(self, pair: Pair, now: float) -> None:
        """Use a contender because the link in use is gone or silent.

        What the older link held is lost, so the driver is told of a lost peer and a new one.
        """
        older = pair.up
        link = next((each for each in pair.contenders if each.state is LinkState.UP), None)
        if link is None:
            return
        pair.contenders.remove(link)
        pair.up = link
        if older.state is LinkState.UP:
            older.close(CloseCode.DUPLICATE_LINK, "silent", now)
            self._touched[older] = None
        # Whoever closed it: for the driver this node has chosen another link.
        self._tell(LinkDown(older, link.peer, older.close_code, older.close_reason, False))
        self._tell_up(link, now)

    def _tell_up(self, link: Link, now: float) -> None:
        assert link.hello is not None
        self._tell(LinkUp(link, link.peer, link.hello, link.address if link.dialled else None))
        self._release_events(link)
        self._note_up(link, now)

    def _release_events(self, link: Link) -> None:
        """Tell what `link` brought before it was chosen; from now on its events pass at once."""
        link.announced = True
        for event in link.take_undecided():
            self._tell(event)
