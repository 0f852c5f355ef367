"""Admission control: decides which peers may connect and which frames reach the protocol core.

A frame must be within its sender's quota, have valid signatures, and be allowed by the policy.
"""

from collections.abc import Callable, Iterable, Sequence

import attrs

from plumtree_quic.driver.auth.keys import Keys
from plumtree_quic.driver.auth.penalties import Offences
from plumtree_quic.driver.auth.quota import Step
from plumtree_quic.driver.counters import Counters
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages import LANE_OF, Bundle, Chunk, Gossip, Hello, Lane, Message, Repair
from plumtree_quic.net.interface import LinkDown, LinkFace
from plumtree_quic.net.link import CloseCode
from plumtree_quic.proto.core import Core
from plumtree_quic.proto.effects import Effect, Equivocated, Strike
from plumtree_quic.security.cert_cache import Verdict
from plumtree_quic.security.policy import Policy
from plumtree_quic.security.verifier import Gate, Refusal

# Interval for evicting unused certificates and the quotas of departed peers.
SWEEP_S = 60.0


@attrs.define(eq=False, slots=False)
class Admission:
    """Admission control for one node.

    Args:
        policy: controls which nodes may join, relay and publish.
        validate: an optional further check, called before an authorized bundle is forwarded.
        core: returns the current core, which a new epoch replaces.
        pause: withholds a peer's flow-control credit on a lane until the given time.

    Attributes:
        next_deadline: returns when `advance` must next be called, or None.
        trace_copy: called for every received copy of a bundle, including duplicates.
    """

    _keys: Keys
    policy: Policy
    _judge: Callable[[Bundle], bool] | None
    _core: Callable[[], Core]
    _offences: Offences
    _counters: Counters
    _perform: Callable[[Iterable[Effect], float], None]
    _pause: Callable[[NodeId, Lane, float], None]
    _gate: Gate = attrs.field(init=False)
    _swept_at: float = 0.0
    trace_copy: Callable[[Bundle], None] | None = None

    def __attrs_post_init__(self) -> None:
        self._gate = Gate(
            self._keys.verifier,
            seen=lambda bundle: self._core().broadcasts.streams.is_settled(bundle),  # noqa: PLW0108
            differs=lambda bundle: self._core().broadcasts.streams.differs(bundle),  # noqa: PLW0108
        )
        self.next_deadline = self._gate.next_deadline
        self.use_policy(self.policy)

    # --- policy -----------------------------------------------------------------------------------

    def use_policy(self, policy: Policy) -> None:
        """Replace the authorization policy."""
        self.policy = policy
        self._keys.use_policy(policy)
        self._gate.use_policy(policy)

    def judge_again(self) -> None:
        """Discard cached verification results after certificates, CRLs or the clock changed."""
        self._keys.judge_again()
        self._gate.judge_again()

    # --- links ----------------------------------------------------------------------------------

    def may_link(self, peer: NodeId, key_id: bytes, now: float) -> bool:
        """Return whether a peer with this ID and certificate may connect now."""
        return self.policy.may_join(peer) and self._offences.accounts.may_link(peer, key_id, now)

    def judge_hello(self, hello: Hello, now: float) -> tuple[Hello, str]:
        """Return the verified part of `hello`, and the reason to reject the link ("" to accept)."""
        hello, verdict = self._gate.check_hello(self._keys.node_id, hello, now)
        if verdict is Verdict.GOOD:
            return hello, ""
        record = hello.record
        self._offences.refused(
            record.node_id, Refusal("hello", verdict, record.key_id, record.instance)
        )
        return hello, verdict.value

    def link_up(self, link: LinkFace) -> None:
        """Start tracking a new link."""
        self._offences.accounts.link_up(link.peer, link.key_id)
        self._gate.link_up(link.peer)

    def link_replaced(self, link: LinkFace) -> None:
        """Track a replacement link, on which the peer may have presented a new certificate."""
        self._offences.accounts.link_up(link.peer, link.key_id)

    def link_down(self, event: LinkDown, now: float) -> None:
        """Stop tracking a link, and drop the frames that were waiting for its certificates."""
        if event.code == CloseCode.PROTOCOL_ERROR and not event.by_peer:
            # Slowness cannot cause a protocol error, so it counts as a strike.
            self._offences.accounts.strike(event.peer, now)
        self._offences.accounts.link_down(event.peer, now)
        self._gate.link_down(event.peer)

    # --- frames -----------------------------------------------------------------------------------

    def admit(
        self, link: LinkFace, peer: NodeId, message: Message, now: float
    ) -> Sequence[Message]:
        """Return the valid part of `message`, and any queued frames that it unblocks."""
        quota = self._offences.accounts.quota(peer)
        action = quota.charge(message, now) if quota is not None else Step.LOOK
        if action is Step.PAUSE and quota is not None:
            self._pause(peer, LANE_OF[type(message)], quota.paused_until)
        elif action is not Step.LOOK:
            self._offences.above_quota(link, action, now)
            if action is Step.DEMOTE:
                self._perform(self._core().broadcasts.demote(peer, now), now)
            return ()
        if isinstance(message, Gossip | Chunk | Repair):
            self._count_copy(message)
        admitted = self._gate.admit(peer, message, now)
        if admitted.checked and quota is not None:
            quota.note_signatures(admitted.checked, now)
        for reply in admitted.replies:
            link.send(reply)
        for rejection in admitted.refusals:
            self._offences.refused(peer, rejection)
            if rejection.verdict.is_strike:
                reason = f"{rejection.what}: {rejection.verdict.value}"
                self._perform([Strike(peer, reason)], now)
        if isinstance(message, Repair) and not admitted.messages:
            self._core().broadcasts.wants.came(peer, now)
        return admitted.messages

    def _count_copy(self, message: Gossip | Chunk | Repair) -> None:
        """Count a received bundle, whether or not it will be admitted."""
        counters, bundle = self._counters, message.bundle
        if type(message) is Gossip:
            counters.copies_gossip += bundle.count
        elif type(message) is Chunk:
            counters.copies_bulk += 1
        else:
            counters.copies_repair += bundle.count
        if self.trace_copy is not None:
            self.trace_copy(bundle)

    def name_origin(self, bundle: Bundle) -> None:
        """Give the core the origin's ID if it is known only from the bundle's certificate."""
        core = self._core()
        if core.node_id_of(bundle.origin) is None:
            name = self._gate.name_of(bundle)
            if name is not None:
                core.origin_named(name)

    def may_spread(self, bundle: Bundle) -> bool:
        """Return whether a new bundle may be forwarded. Called once per bundle."""
        origin = self._core().node_id_of(bundle.origin)
        policy = self.policy
        # A relay with a different policy may forward bundles from an origin that is denied here.
        if origin is not None and not (
            policy.may_join(origin) and policy.may_publish(origin, bundle.topics)
        ):
            self._offences.published(origin, bundle)
            return False
        return self._judge is None or self._judge(bundle)

    def equivocated(self, effect: Equivocated, now: float) -> None:
        """Penalize an origin that signed two bundles with the same sequence number."""
        origin = self._core().table.node_id_of(effect.bundle.origin)
        self._offences.equivocated(effect, origin)
        if origin is not None:
            self._perform([Strike(origin, "two bundles with the same sequence number")], now)

    def lied(self, origin: NodeId, reason: str, now: float) -> None:
        """Penalize an origin whose signed chunks contradict each other."""
        self._offences.malformed(member_key(origin), reason, now)
        self._perform([Strike(origin, reason)], now)

    # --- timers -----------------------------------------------------------------------------------

    def advance(self, now: float) -> None:
        """Expire pending verifications, idle accounts and unused certificates."""
        deadline = self.next_deadline()
        if deadline is not None and deadline <= now:
            self._gate.advance(now)
        if now >= self._swept_at + SWEEP_S:
            self._swept_at = now
            self._offences.accounts.expire(now)
            self._keys.expire(
                now, {entry.record.key_id for entry in self._core().table if entry.lives}
            )

    def stats(self) -> dict[str, int]:
        """Return the verification counters."""
        return attrs.asdict(self._gate.counters) | self._keys.counters()
