"""Trust: judges links again when credentials, policies or the wall clock change.

A link lasts for weeks. Meanwhile certificates are renewed, revoked or replaced by those of another
CA, and a machine's clock is corrected. A link that was made under older credentials is replaced by
a new one while it goes on carrying frames, a few links at a time.
"""

import datetime
from collections.abc import Callable, Iterable, Sequence
from random import Random

import attrs
from cryptography import x509

from plumtree_quic.ids import NodeId
from plumtree_quic.net.engine import HandshakePolicy, IsRevoked
from plumtree_quic.net.interface import SecurityEvent
from plumtree_quic.net.link import CloseCode, Link
from plumtree_quic.security.credentials import Credentials
from plumtree_quic.security.identity import CheckFailed, check_chain

CUT_AFTER_S = 10.0
"""A link whose peer's certificate no longer leads to our anchors is cut after this long, unless it
was replaced. A guess.
"""
# The share of all links that may be replaced at one time; one link always may.
AT_A_TIME = 0.05
# When both ends renew their certificates together, the larger NodeId waits for the smaller one.
LARGER_WAITS_S = (0.5, 1.0)
LOOK_AGAIN_S = 0.05
RETRY_S = (1.0, 30.0)

JUMP_S = 60.0
"""A clock that moves by up to this much was corrected by a time service. Certificates are judged to
the minute anyway.
"""
LOOK_AT_CLOCK_EVERY_S = 1.0


@attrs.define
class _Replacement:
    """When to dial the link that replaces an outdated one, and when to cut the outdated one."""

    dial_at: float
    cut_at: float | None
    tries: int = 0


@attrs.define(eq=False)
class Trust:
    """Says which links would not be made now, and which have to be replaced.

    `now` is monotonic seconds.

    Args:
        credentials: returns this node's credentials of now.
        rng: for waits.
        wall: the wall clock.
        admit: the admission policy.
        is_revoked: whether a path of certificates or an identity is revoked.
        meets_self: whether a peer with this node's own identity is accepted.
    """

    _me: NodeId
    _credentials: Callable[[], Credentials]
    _rng: Random
    _wall: Callable[[], datetime.datetime]
    _admit: Callable[[NodeId, bytes], bool] | None
    _is_revoked: IsRevoked | None
    _meets_self: bool
    _outdated: dict[NodeId, _Replacement] = attrs.field(factory=dict)
    # What the two clocks said at the last look.
    _clocks: tuple[float, datetime.datetime] | None = None

    def policy(self, expected: NodeId | None) -> HandshakePolicy:
        """Return what a handshake that begins now demands of the peer.

        expected: the only identity to accept; None accepts any.
        """
        return HandshakePolicy(
            self._credentials(),
            expected,
            self._admit,
            self._is_revoked,
            self._wall,
            self._meets_self,
        )

    # --- the wall clock -------------------------------------------------------------------------

    def look_at_clock(self, now: float) -> SecurityEvent | None:
        """Return an event if the wall clock jumped since the last look, which it tells once.

        Looks at the clock once a second at most.
        """
        before = self._clocks
        if before is not None and now < before[0] + LOOK_AT_CLOCK_EVERY_S:
            return None
        wall = self._wall()
        self._clocks = now, wall
        if before is None:
            return None
        jumped_s = (wall - before[1]).total_seconds() - (now - before[0])
        if abs(jumped_s) <= JUMP_S:
            return None
        return SecurityEvent("clock.jump", {"by_s": round(jumped_s), "now": wall.isoformat()})

    # --- certificates and policies --------------------------------------------------------------

    def judge(self, link: Link) -> tuple[str, int, str] | None:
        """Return why `link` must be cut, or None: an event's kind, a close code and its reason."""
        peer = link.proved
        assert peer is not None
        if self._is_revoked is not None and self._is_revoked(self._path_of(link), peer):
            return "revoked.closed", CloseCode.CERT_REVOKED, "certificate revoked"
        if self._admit is not None and not self._admit(peer, link.key_id):
            return "link.not_admitted", CloseCode.GOING_AWAY, "not admitted"
        return None

    def is_outdated(self, link: Link) -> bool:
        """Whether a link made now would have other credentials, or would not be trusted."""
        return self._is_older(link) or self._find_path(link) is None

    def _is_older(self, link: Link) -> bool:
        """Whether our credentials have changed since `link` began."""
        return link.policy.credentials.link_generation != self._credentials().link_generation

    def _path_of(self, link: Link) -> Sequence[x509.Certificate]:
        """The peer's certificates, with our anchor when they lead to one."""
        return self._find_path(link) or link.engine.peer_certificates

    def _find_path(self, link: Link) -> Sequence[x509.Certificate] | None:
        if not link.engine.peer_certificates:
            return None
        leaf, *chain = link.engine.peer_certificates
        try:
            return check_chain(leaf, chain, self._credentials().anchors, self._wall())
        except CheckFailed:
            return None

    # --- replacing outdated links ---------------------------------------------------------------

    def use_credentials(self, links: Iterable[Link], now: float) -> None:
        """Plan to replace those of `links` that are outdated, since our credentials changed."""
        for link in links:
            if self.is_outdated(link):
                self._plan(link, now)

    def note_up(self, link: Link, now: float) -> None:
        """Plan to replace `link` if our credentials changed while it was being made."""
        if self._is_older(link):
            self._plan(link, now)

    def _plan(self, link: Link, now: float) -> None:
        peer = link.peer
        wait_s = self._rng.uniform(*LARGER_WAITS_S) if self._me > peer else 0.0
        cut_at = now + CUT_AFTER_S if self._find_path(link) is None else None
        before = self._outdated.get(peer)
        if cut_at is not None and before is not None and before.cut_at is not None:
            # Another change of credentials does not give the link more time.
            cut_at = before.cut_at
        self._outdated[peer] = _Replacement(now + wait_s, cut_at)

    def next_deadline(self) -> float | None:
        """When `due` has something to return, or None."""
        if not self._outdated:
            # The endpoint asks in each turn of the loop, and credentials change once in weeks.
            return None
        return min(
            each.dial_at if each.cut_at is None else min(each.dial_at, each.cut_at)
            for each in self._outdated.values()
        )

    def due(self, links: Sequence[Link], running: int, now: float) -> tuple[list[Link], list[Link]]:
        """Return the links to replace now, and the links to cut now.

        Args:
            links: the link in use to each peer.
            running: how many replacements are being dialled.
            now: monotonic seconds.
        """
        to_replace: list[Link] = []
        to_cut: list[Link] = []
        at_most = max(1, int(len(links) * AT_A_TIME))
        by_peer = {link.peer: link for link in links}
        for peer, plan in tuple(self._outdated.items()):
            is_over = plan.cut_at is not None and plan.cut_at <= now
            if plan.dial_at > now and not is_over:
                continue
            link = by_peer.get(peer)
            if link is None or not self.is_outdated(link):
                del self._outdated[peer]
            elif is_over:
                del self._outdated[peer]
                to_cut.append(link)
            elif running + len(to_replace) >= at_most:
                plan.dial_at = now + LOOK_AGAIN_S
            else:
                to_replace.append(link)
                first, largest = RETRY_S
                wait_s = min(largest, first * 2.0**plan.tries) * self._rng.uniform(1.0, 1.5)
                plan.dial_at = now + wait_s
                plan.tries += 1
        return to_replace, to_cut
