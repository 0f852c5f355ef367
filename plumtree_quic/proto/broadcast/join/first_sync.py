"""Which peer tells a joiner what was sent before it joined.

A joiner compares with its first link alone: all that this peer has seen is older than the joiner.
Digests of other peers wait until then. arrival.py reads the digests.
"""

from collections.abc import Iterable
from math import inf

import attrs

from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.messages import Digest

# How long to wait for the next page of the digest, and for all of them.
GREETING_S = 5.0
GREETING_S_MAX = 30.0
GREETING_PAGES_MAX = 64
# If its first peer joins as well, and so knows nothing, a joiner waits so long to meet others.
JOINERS_S = 0.5


@attrs.define(eq=False)
class Greeting:
    """From the first link of a joiner until it knows what was before its time.

    is_over: it knows, or it is no joiner but comes back. floor_of: the peer that tells it. ends_at:
    when the greeting ends in any case, or inf.
    """

    is_over: bool = False
    floor_of: NodeId | None = None
    ends_at: float = inf
    # The peer whose digest is awaited.
    _greeter: NodeId | None = None
    _ends_by: float = inf
    # Pages of other peers; and the first digests of peers that join as well.
    _early: list[tuple[NodeId, Digest]] = attrs.field(factory=list)
    _joiners: dict[NodeId, list[Digest]] = attrs.field(factory=dict)
    _joiners_until: float = inf

    def link_up(self, peer: NodeId, now: float) -> bool:
        """Whether to ask this new link what was sent before."""
        if self._greeter is not None or peer in self._joiners:
            return False
        self._ask(peer, now)
        return True

    def link_down(self, peer: NodeId, *, joined: bool) -> bool:
        """Whether the greeting is over with this link. joined: some member has let this node in."""
        if self._greeter != peer:
            return False
        if not joined:
            # The member that lets this node in tells it what was sent before.
            self._greeter, self.ends_at = None, inf
        return joined

    def on_joiner(self, peer: NodeId, links: Iterable[NodeId], now: float) -> list[NodeId]:
        """`peer` joins as well, so its digest counts only if this node meets no member soon.

        Nodes that are added to a cluster at the same time often meet one another first. Returns the
        peers to tell that this node joins.
        """
        told: list[NodeId] = []
        if peer not in self._joiners:
            self._joiners[peer] = []
            told.append(peer)
        if self._joiners_until == inf:
            self._joiners_until = now + JOINERS_S
        if self._greeter == peer:
            other = next((each for each in links if each not in self._joiners), None)
            if other is None:
                self._greeter, self.ends_at = None, self._joiners_until
            else:
                self._ask(other, now)
                told.append(other)
        return told

    def on_digest(self, peer: NodeId, page: Digest, now: float) -> bool:
        """Whether this page says what was sent before this node joined. If not, it waits."""
        pages = self._joiners.get(peer)
        if pages is not None and not (pages and pages[-1].last):
            if len(pages) < GREETING_PAGES_MAX:
                pages.append(page)
            return False
        is_floor = peer == self._greeter
        # Messages of other joiners are news, so the page is looked at again later.
        if (not is_floor or self._joiners) and len(self._early) < GREETING_PAGES_MAX:
            self._early.append((peer, page))
        if is_floor:
            self.ends_at = min(now + GREETING_S, self._ends_by)
        return is_floor

    def joiners(self) -> set[MemberKey]:
        """The peers that join as well."""
        return {member_key(each) for each in self._joiners}

    def end(self, *, is_told: bool) -> tuple[list[Digest], list[tuple[NodeId, Digest]]]:
        """The greeting is over. is_told: an older member has said what was sent before.

        Returns the pages that count as that after all, and the pages that waited, by sender.
        """
        joiners, self._joiners = self._joiners, {}
        early, self._early = self._early, []
        floor: list[Digest] = []
        if joiners and not is_told:
            # Without an older member, the joiner that this node met first is as good as any.
            self.floor_of = next(iter(joiners))
            floor = joiners.pop(self.floor_of)
        early += [(peer, page) for peer, pages in joiners.items() for page in pages]
        self.is_over, self._greeter, self.ends_at = True, None, inf
        return floor, early

    def _ask(self, peer: NodeId, now: float) -> None:
        self._greeter = self.floor_of = peer
        self.ends_at = now + GREETING_S
        if self._ends_by == inf:
            self._ends_by = now + GREETING_S_MAX
