"""Wishes: the peers with which this node wants links, and when to dial each of them again."""

from collections.abc import Callable, Container, Sequence
from random import Random

import attrs

from plumtree_quic.config.addresses import Address
from plumtree_quic.ids import NodeId
from plumtree_quic.net.link import Link
from plumtree_quic.net.rejections import is_refusal, rejects_us
from plumtree_quic.net.settings import NetSettings

FIRST_REDIAL_S = (0.05, 0.5)
# Both ends of a lost link want it back. The larger NodeId waits longer, so that dials rarely cross.
LARGER_WAITS_S = (0.5, 1.0)
LARGER_WAITS_AT_FIRST_S = (0.05, 0.15)


@attrs.define
class Wish:
    """A peer with which this node wants a link.

    Attributes:
        addresses: where the peer can be reached; dials try them in turn.
        failures: dials that failed since the last link.
        dial_at: when to dial next.
        dialling: the link that is being dialled.
    """

    addresses: tuple[Address, ...]
    failures: int = 0
    dial_at: float = 0.0
    dialling: Link | None = None


@attrs.define(eq=False)
class Wishes:
    """Knows the wanted peers and their next dials. `now` is monotonic seconds.

    Args:
        me: this node's identity.
        settings: limits and timers.
        rng: for back-off and jitter.
        wanted: whether this node wants a link with a peer for which it has no wish.

    Attributes:
        next_dial_at: no wanted peer must be dialled before; None when no dial is planned.
    """

    _me: NodeId
    _settings: NetSettings
    _rng: Random
    _wanted: Callable[[NodeId], bool]
    _wishes: dict[NodeId, Wish] = attrs.field(factory=dict)
    next_dial_at: float | None = None

    def __contains__(self, peer: NodeId) -> bool:
        return peer in self._wishes

    def wants(self, peer: NodeId) -> bool:
        """Whether this node wants a link with `peer`."""
        return peer in self._wishes or self._wanted(peer)

    def add(
        self, peer: NodeId, addresses: Sequence[Address], now: float, *, is_linked: bool
    ) -> bool:
        """Want a link with `peer`, or note its new addresses. Returns whether the wish is new."""
        wish = self._wishes.get(peer)
        if wish is not None:
            wish.addresses = tuple(addresses)
            return False
        wish = self._wishes[peer] = Wish(tuple(addresses))
        if not is_linked:
            # Both ends learn of each other at the same time.
            is_larger = self._me > peer
            wait_s = self._rng.uniform(*LARGER_WAITS_AT_FIRST_S) if is_larger else 0.0
            self._plan_dial(wish, now + wait_s)
        return True

    def remove(self, peer: NodeId) -> Link | None:
        """Want no link with `peer` any more. Returns the link that is being dialled, if any."""
        wish = self._wishes.pop(peer, None)
        return None if wish is None else wish.dialling

    def clear(self) -> None:
        """Want no links any more."""
        self._wishes.clear()
        self.next_dial_at = None

    def dial_due(
        self,
        dial: Callable[[Address, NodeId, float], Link],
        linked: Container[NodeId],
        now: float,
    ) -> None:
        """Call `dial` for the wanted peers whose time has come and that are not in `linked`."""
        following = None
        for peer, wish in self._wishes.items():
            if wish.dialling is not None or peer in linked:
                # The next dial is planned when that dial or link ends.
                continue
            if wish.dial_at <= now:
                address = wish.addresses[wish.failures % len(wish.addresses)]
                wish.dialling = dial(address, peer, now)
            elif following is None or wish.dial_at < following:
                following = wish.dial_at
        # Set last, so that a dial that raised is tried again.
        self.next_dial_at = following

    def note_up(self, link: Link) -> None:
        """`link` is up; it may be the one that was dialled for a wish."""
        wish = self._wishes.get(link.peer)
        if wish is not None and wish.dialling is link:
            wish.dialling = None

    def note_down(self, link: Link, now: float) -> None:
        """The peer of `link` has no link any more: plan a dial if it is wanted."""
        wish = self._wishes.get(link.peer)
        if wish is None:
            return
        if is_refusal(link.close_code):
            # The dialler's end of a link is up before the other end has judged the greeting.
            wait_s = self._back_off(wish)
        else:
            wish.failures = 0
            wait_s = self._rng.uniform(*FIRST_REDIAL_S)
        self._plan_redial(link.peer, wish, wait_s, now)

    def note_failed_dial(self, link: Link, now: float) -> None:
        """A dial failed: plan the next one if it was made for a wish."""
        peer = link.policy.expected
        wish = self._wishes.get(peer) if peer is not None else None
        if peer is None or wish is None or wish.dialling is not link:
            return
        wish.dialling = None
        wait_s = self._back_off(wish)
        if rejects_us(link):
            wait_s = max(wait_s, self._settings.refused_floor_s)
        self._plan_redial(peer, wish, wait_s, now)

    def _back_off(self, wish: Wish) -> float:
        """Return the wait after a failure: exponential, with full jitter and a lower bound."""
        first, largest = self._settings.redial_s
        wait_s = self._rng.uniform(0.0, min(largest, first * 2 ** min(wish.failures, 16)))
        wish.failures += 1
        return max(wait_s, FIRST_REDIAL_S[0])

    def _plan_redial(self, peer: NodeId, wish: Wish, wait_s: float, now: float) -> None:
        if self._me > peer:
            wait_s += self._rng.uniform(*LARGER_WAITS_S)
        self._plan_dial(wish, now + wait_s)

    def _plan_dial(self, wish: Wish, at: float) -> None:
        wish.dial_at = at
        if self.next_dial_at is None or at < self.next_dial_at:
            self.next_dial_at = at
