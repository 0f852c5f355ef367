"""Decides what of a peer's messages the protocol may see, and who may have a link.

A message must be within its peer's quota, have a valid signature, and be allowed by the policy.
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

# How often the node forgets certificates that signed nothing lately, and quotas of peers that left.
SWEEP_S = 60.0


@attrs.define(eq=False, slots=False)
class Admission:
    """Judges the peers of one node.

    Args:
        keys: the node's identity, and the verifier of signatures.
        policy: who may join, relay and publish.
        judge: asked before the node forwards a bundle that the policy allows; None allows all.
        core: returns the node's core. A higher epoch needs a new one.
        offences: told who breaks a rule.
        counters: count the copies of bundles that arrive.
        perform: carries out effects of the core.
        pause: withholds credit from a peer on a lane until the given time.

    Attributes:
        policy: the one that holds now.
        next_deadline: returns when `advance` must be called, or None.
        trace_copy: called with each copy of a bundle that arrives.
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

    # --- rules ----------------------------------------------------------------------------------

    def use_policy(self, policy: Policy) -> None:
        """Use another policy for who may join, relay and publish."""
        self.policy = policy
        self._keys.use_policy(policy)
        self._gate.use_policy(policy)

    def judge_again(self) -> None:
        """Forget earlier verdicts: certificates, revocation lists or the date have changed."""
        self._keys.judge_again()
        self._gate.judge_again()

    # --- links ----------------------------------------------------------------------------------

    def may_link(self, peer: NodeId, key_id: bytes, now: float) -> bool:
        """Whether a process with this name or identity, and certificate, may have a link now."""
        return self.policy.may_join(peer) and self._offences.accounts.may_link(peer, key_id, now)

    def judge_hello(self, hello: Hello, now: float) -> tuple[Hello, str]:
        """Return what of `hello` is true, and why the link is refused; "" if it is not."""
        hello, verdict = self._gate.check_hello(self._keys.node_id, hello, now)
        if verdict is Verdict.GOOD:
            return hello, ""
        record = hello.record
        self._offences.refused(
            record.node_id, Refusal("hello", verdict, record.key_id, record.instance)
        )
        return hello, verdict.value

    def link_up(self, link: LinkFace) -> None:
        """Expect messages on `link`."""
        self._offences.accounts.link_up(link.peer, link.key_id)
        self._gate.link_up(link.peer)

    def link_replaced(self, link: LinkFace) -> None:
        """Expect messages on `link`, too. The peer may have proved a new certificate there."""
        self._offences.accounts.link_up(link.peer, link.key_id)

    def link_down(self, event: LinkDown, now: float) -> None:
        """Forget what waited for the peer's certificates."""
        if event.code == CloseCode.PROTOCOL_ERROR and not event.by_peer:
            # No honest peer sends such frames, however slow it is.
            self._offences.accounts.strike(event.peer, now)
        self._offences.accounts.link_down(event.peer, now)
        self._gate.link_down(event.peer)

    # --- messages -------------------------------------------------------------------------------

    def admit(
        self, link: LinkFace, peer: NodeId, message: Message, now: float
    ) -> Sequence[Message]:
        """Return what the protocol may see of a message, and of those that waited for it."""
        quota = self._offences.accounts.quota(peer)
        step = quota.charge(message, now) if quota is not None else Step.LOOK
        if step is Step.PAUSE and quota is not None:
            self._pause(peer, LANE_OF[type(message)], quota.paused_until)
        elif step is not Step.LOOK:
            self._offences.above_quota(link, step, now)
            if step is Step.DEMOTE:
                self._perform(self._core().broadcasts.demote(peer, now), now)
            return ()
        if isinstance(message, Gossip | Chunk | Repair):
            self._count_copy(message)
        admitted = self._gate.admit(peer, message, now)
        if admitted.checked and quota is not None:
            quota.note_signatures(admitted.checked, now)
        for reply in admitted.replies:
            link.send(reply)
        for refusal in admitted.refusals:
            self._offences.refused(peer, refusal)
            if refusal.verdict.is_strike:
                reason = f"{refusal.what}: {refusal.verdict.value}"
                self._perform([Strike(peer, reason)], now)
        if isinstance(message, Repair) and not admitted.messages:
            self._core().broadcasts.wants.came(peer, now)
        return admitted.messages

    def _count_copy(self, message: Gossip | Chunk | Repair) -> None:
        """Count a bundle, whatever its verdict will be."""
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
        """Tell the core the origin of an admitted bundle, if only its certificate names it."""
        core = self._core()
        if core.node_id_of(bundle.origin) is None:
            name = self._gate.name_of(bundle)
            if name is not None:
                core.origin_named(name)

    def may_spread(self, bundle: Bundle) -> bool:
        """Whether a new bundle of a known member may be forwarded. Asked once for each."""
        origin = self._core().node_id_of(bundle.origin)
        policy = self.policy
        # A relay with another policy may forward bundles from an origin that this one excludes.
        if origin is not None and not (
            policy.may_join(origin) and policy.may_publish(origin, bundle.topics)
        ):
            self._offences.published(origin, bundle)
            return False
        return self._judge is None or self._judge(bundle)

    def equivocated(self, effect: Equivocated, now: float) -> None:
        """An origin has signed two bundles under one number."""
        origin = self._core().table.node_id_of(effect.bundle.origin)
        self._offences.equivocated(effect, origin)
        if origin is not None:
            self._perform([Strike(origin, "two bundles under one number")], now)

    def lied(self, origin: NodeId, reason: str, now: float) -> None:
        """An origin has signed two contents that contradict each other."""
        self._offences.malformed(member_key(origin), reason, now)
        self._perform([Strike(origin, reason)], now)

    # --- time -----------------------------------------------------------------------------------

    def advance(self, now: float) -> None:
        """Forget what is out of date."""
        deadline = self.next_deadline()
        if deadline is not None and deadline <= now:
            self._gate.advance(now)
        if now >= self._swept_at + SWEEP_S:
            self._swept_at = now
            self._offences.accounts.expire(now)
            self._keys.expire(now, {row.record.key_id for row in self._core().table if row.lives})

    def stats(self) -> dict[str, int]:
        """Return the counters of verified and rejected messages by name."""
        return attrs.asdict(self._gate.counters) | self._keys.counters()
