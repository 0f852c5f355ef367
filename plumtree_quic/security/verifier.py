"""Verifies incoming frames before they reach the protocol core. Performs no I/O.

The driver passes every decoded frame to `admit` and hands the result to the core. A frame signed
with an unknown certificate waits in a bounded queue while the certificate is requested over the
same link. The peer must have the certificate, because it verified the frame itself.

An invalid signature earns the link a strike (a penalty point), because no honest peer forwards one.
Other rejections (unknown, expired or revoked certificates, future timestamps) are only counted,
because honest peers can disagree about them, for example through clock skew.
"""

from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Protocol, TypeVar

import attrs

from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.messages import (
    Ack,
    Bundle,
    Certificates,
    CertificatesWanted,
    Chunk,
    Digest,
    Fact,
    Facts,
    Gossip,
    Hello,
    IHave,
    Message,
    Ping,
    Record,
    Records,
    Repair,
    SignatureAlgorithm,
)
from plumtree_quic.rates import TokenBucket
from plumtree_quic.security.cert_cache import Verdict
from plumtree_quic.security.policy import Policy
from plumtree_quic.security.signatures import key_id_of

# Per-link limits on frames that are waiting for a certificate.
WAITING_MAX = 64
WAITING_BYTES_MAX = 1 << 20
WAITING_S = 2.0
# Limits on one certificate request and one reply (docs/wire.md).
WANTED_MAX = 64
CERTIFICATES_BYTES_MAX = 30_720
# Minimum interval between requests for the same certificate on one link.
ASK_AGAIN_S = 2.0
# Verified state updates are cached because each arrives over several links. The size is an
# estimate: a large cluster may have 80,000 updates, but a miss only costs another verification.
FACTS_REMEMBERED_MAX = 4_096
# Per-link rate limit for serving certificates. An honest peer requests each one only once.
SERVED_PER_S = 64.0
SERVED_BURST = 256.0


_Signed = TypeVar("_Signed", Bundle, Fact, Record)


class Verifier(Protocol):
    """Checks signatures. Implemented by CertificateCache and by the simulator."""

    def check_bundle(self, bundle: Bundle, now: float) -> Verdict:
        """Check a bundle's signature."""

    def check_record(self, record: Record, now: float) -> Verdict:
        """Check a record's signature and cache its certificates."""

    def check_fact(self, update: Fact, now: float) -> Verdict:
        """Check a state update's signature."""

    def offer(self, chain: Sequence[bytes], now: float) -> bool:
        """Cache a peer's certificate chain if it is valid. Return whether the leaf is cached."""

    def chain(self, key_id: bytes) -> tuple[bytes, ...] | None:
        """Return the chain to send to a peer that requests `key_id`."""

    def name_of(self, key_id: bytes) -> NodeId | None:
        """Return the identity in this certificate, or None if it is not cached."""


class Unsigned:
    """The checker for clusters with signing disabled. It rejects anything that is signed."""

    def check_bundle(self, bundle: Bundle, now: float) -> Verdict:  # noqa: ARG002
        """Accept only an unsigned bundle."""
        return _judge_unsigned(bundle)

    def check_record(self, record: Record, now: float) -> Verdict:  # noqa: ARG002
        """Accept only an unsigned record."""
        return _judge_unsigned(record)

    def check_fact(self, update: Fact, now: float) -> Verdict:  # noqa: ARG002
        """Accept only an unsigned state update."""
        return _judge_unsigned(update)

    def offer(self, chain: Sequence[bytes], now: float) -> bool:  # noqa: ARG002
        """Ignore the chain."""
        return False

    def chain(self, key_id: bytes) -> None:
        """Return None: no certificates are cached."""

    def name_of(self, key_id: bytes) -> None:
        """Return None: no certificates are cached."""


def _judge_unsigned(signed: Bundle | Record | Fact) -> Verdict:
    return Verdict.GOOD if signed.algorithm is SignatureAlgorithm.NONE else Verdict.UNTRUSTED


def _own_alone(frame: Message, key: MemberKey) -> Message | None:
    """Filter a frame from a peer that may not relay. Return None if nothing is left.

    Only bundles, announcements and digest entries of the peer's own origin pass. DigestHashes
    frames are queries, so they pass unchanged.
    """
    match frame:
        case Gossip(bundle=bundle) | Chunk(bundle=bundle) | Repair(bundle=bundle):
            return frame if bundle.origin == key else None
        case IHave(announcements):
            return IHave(tuple(item for item in announcements if item.origin == key))
        case Digest(rows):
            return attrs.evolve(frame, rows=tuple(item for item in rows if item.origin == key))
    return frame


@attrs.frozen
class Refusal:
    """A rejected item: its kind, the verdict, and the certificate and instance that it names."""

    what: str
    verdict: Verdict
    key_id: bytes
    instance: str = ""


@attrs.define
class Admitted:
    """The result of `admit` for one frame.

    Attributes:
        frames: The frames to hand to the core, in order.
        checked: The number of signatures and certificates that were verified.
        replies: The frames to send back on the same link.
        rejections: The items that were rejected.
    """

    messages: list[Message] = attrs.field(factory=list)
    checked: int = 0
    replies: list[Message] = attrs.field(factory=list)
    refusals: list[Refusal] = attrs.field(factory=list)

    @property
    def strikes(self) -> int:
        """The number of rejections that no honest peer would have caused."""
        return sum(refusal.verdict.is_strike for refusal in self.refusals)


@attrs.define
class GateCounters:
    """Counters since node start."""

    gate_waited: int = 0
    gate_wait_expired: int = 0
    gate_wait_refused: int = 0
    gate_certificates_asked: int = 0
    gate_certificates_served: int = 0
    gate_certificates_refused: int = 0
    gate_refused: int = 0
    gate_strikes: int = 0


@attrs.frozen
class _Waiting:
    """A frame that is waiting for the certificates in `key_ids`."""

    until: float
    message: Message
    key_ids: frozenset[bytes]
    size: int


@attrs.define
class _Link:
    waiting: list[_Waiting] = attrs.field(factory=list)
    waiting_bytes: int = 0
    asked: dict[bytes, float] = attrs.field(factory=dict)
    served: TokenBucket = attrs.field(factory=lambda: TokenBucket(SERVED_PER_S, SERVED_BURST))


class Gate:
    """Verifies the frames from all of a node's links.

    Args:
        checker: Checks signatures.
        seen: Whether every message of a bundle was already delivered or rejected. Such a duplicate
            is not verified, because it can only affect the shape of its origin's tree.
        differs: Whether a duplicate differs from the local copy. If so, it is verified: either the
            peer forged it or the origin equivocated (reused a sequence number).
    """

    def __init__(
        self,
        checker: Verifier,
        *,
        seen: Callable[[Bundle], bool],
        differs: Callable[[Bundle], bool],
    ) -> None:
        self._verifier = checker
        self._seen = seen
        self._differs = differs
        self._policy: Policy | None = None
        self._links: dict[NodeId, _Link] = {}
        # The peers that have pending frames, as an ordered set.
        self._waiting: dict[NodeId, None] = {}
        self._facts: OrderedDict[bytes, None] = OrderedDict()
        self.counters = GateCounters()

    # --- inputs ---------------------------------------------------------------------------------

    def link_up(self, peer: NodeId) -> None:
        """Reset the state for a new link to `peer`."""
        self._links[peer] = _Link()
        self._waiting.pop(peer, None)

    def link_down(self, peer: NodeId) -> None:
        """Discard the state of the link to `peer`, including its pending frames."""
        self._links.pop(peer, None)
        self._waiting.pop(peer, None)

    def check_hello(self, local_id: NodeId, hello: Hello, now: float) -> tuple[Hello, Verdict]:
        """Check the record in a Hello. The endpoint has already matched it to the TLS identity.

        The peer may include an older record of this node (`yours`). That record is removed from the
        returned Hello unless it has a valid signature from this node.
        """
        verdict = self._judge(self._verifier.check_record, hello.record, now)
        yours = hello.yours
        if yours is not None and (
            yours.node_id != local_id or self._verifier.check_record(yours, now) is not Verdict.GOOD
        ):
            hello = attrs.evolve(hello, yours=None)
        return hello, verdict

    def admit(self, peer: NodeId, frame: Message, now: float) -> Admitted:
        """Verify a frame that was received from `peer`."""
        policy = self._policy
        result = Admitted()
        if policy is not None and not policy.may_relay(peer):
            allowed = _own_alone(frame, member_key(peer))
            if allowed is None:
                result.refusals.append(Refusal("relayed bundle", Verdict.NOT_ALLOWED, b""))
                self.counters.gate_refused += 1
                return result
            frame = allowed
        match frame:
            case Gossip(bundle=bundle) | Chunk(bundle=bundle) | Repair(bundle=bundle):
                self._admit_bundle(peer, frame, bundle, now, result)
            case Facts() | Ping() | Ack() | Records():
                self._admit_facts(peer, frame, now, result)
            case CertificatesWanted(key_ids):
                self._serve(peer, key_ids, now, result)
            case Certificates(chains):
                self._on_certificates(peer, chains, now, result)
            case _:
                result.messages.append(frame)
        if result.refusals:
            self.counters.gate_refused += len(result.refusals)
            self.counters.gate_strikes += result.strikes
        return result

    def name_of(self, bundle: Bundle) -> NodeId | None:
        """Return a bundle's origin, or None if its certificate was evicted or signing is off."""
        identity = self._verifier.name_of(bundle.key_id)
        if identity is None:
            return None
        node_id = identity.with_instance(bundle.instance)
        return node_id if member_key(node_id) == bundle.origin else None

    def next_deadline(self) -> float | None:
        """Return the time at which `advance` must next be called, or None."""
        if not self._waiting:
            return None
        return min(self._links[peer].waiting[0].until for peer in self._waiting)

    def advance(self, now: float) -> None:
        """Drop pending frames that have timed out. Other links will deliver them again."""
        for peer in tuple(self._waiting):
            link = self._links[peer]
            while link.waiting and link.waiting[0].until <= now:
                link.waiting_bytes -= link.waiting.pop(0).size
                self.counters.gate_wait_expired += 1
            if not link.waiting:
                del self._waiting[peer]

    def use_policy(self, policy: Policy) -> None:
        """Set the policy for joining and relaying. Until one is set, every member may do both."""
        self._policy = policy
        self.judge_again()

    def judge_again(self) -> None:
        """Discard cached results after a change of trust anchors, CRLs or policy."""
        self._facts.clear()

    def _judge(
        self, check: Callable[[_Signed, float], Verdict], item: _Signed, now: float
    ) -> Verdict:
        """Return the verdict of `check`, or NOT_ALLOWED if the policy denies the instance."""
        verdict, policy = check(item, now), self._policy
        if verdict is Verdict.GOOD and item.instance and policy is not None:
            # A record carries its NodeId, so this also works with signing disabled.
            name = item.node_id if isinstance(item, Record) else self._verifier.name_of(item.key_id)
            if name is not None and policy.denies((), name.with_instance(item.instance)):
                return Verdict.NOT_ALLOWED
        return verdict

    # --- bundles --------------------------------------------------------------------------------

    def _admit_bundle(
        self, peer: NodeId, frame: Message, bundle: Bundle, now: float, result: Admitted
    ) -> None:
        if self._seen(bundle) and not self._differs(bundle):
            result.messages.append(frame)
            return
        result.checked += 1
        verdict = self._judge(self._verifier.check_bundle, bundle, now)
        if verdict is Verdict.GOOD:
            result.messages.append(frame)
        elif verdict is Verdict.UNKNOWN_KEY:
            self._wait(peer, frame, {bundle.key_id}, len(bundle.raw), now, result)
        else:
            result.refusals.append(Refusal("bundle", verdict, bundle.key_id, bundle.instance))

    # --- records and state updates ----------------------------------------------------------------

    def _admit_facts(
        self, peer: NodeId, frame: Facts | Ping | Ack | Records, now: float, result: Admitted
    ) -> None:
        # Check records first: they carry the certificates for the updates in the same frame.
        records: tuple[Record, ...] = ()
        if isinstance(frame, Records):
            records = self._good_records(frame.records, now, result)
        valid: list[Fact] = []
        pending: list[Fact] = []
        for update in frame.facts:
            result.checked += update.raw not in self._facts
            verdict = self._check_fact(update, now)
            if verdict is Verdict.GOOD:
                valid.append(update)
            elif verdict is Verdict.UNKNOWN_KEY:
                pending.append(update)
            else:
                result.refusals.append(Refusal("fact", verdict, update.key_id, update.instance))
        if len(valid) == len(frame.facts) and not isinstance(frame, Records):
            result.messages.append(frame)
        elif isinstance(frame, Records):
            result.messages.append(attrs.evolve(frame, records=records, facts=tuple(valid)))
        else:
            # A Ping must be acknowledged even if its updates were rejected.
            result.messages.append(attrs.evolve(frame, facts=tuple(valid)))
        if pending:
            size = sum(len(update.raw) for update in pending)
            keys = {update.key_id for update in pending}
            self._wait(peer, Facts(tuple(pending)), keys, size, now, result)

    def _good_records(
        self, records: tuple[Record, ...], now: float, result: Admitted
    ) -> tuple[Record, ...]:
        valid: list[Record] = []
        for record in records:
            # One check for the record and one for its chain.
            result.checked += 2
            verdict = self._judge(self._verifier.check_record, record, now)
            policy = self._policy
            if (
                verdict is Verdict.GOOD
                and policy is not None
                and not policy.may_join(record.node_id)
            ):
                verdict = Verdict.NOT_ALLOWED
            if verdict is Verdict.GOOD:
                valid.append(record)
            else:
                result.refusals.append(Refusal("record", verdict, record.key_id, record.instance))
        return tuple(valid)

    def _check_fact(self, update: Fact, now: float) -> Verdict:
        if update.raw in self._facts:
            self._facts.move_to_end(update.raw)
            return Verdict.GOOD
        verdict = self._judge(self._verifier.check_fact, update, now)
        if verdict is Verdict.GOOD:
            self._facts[update.raw] = None
            if len(self._facts) > FACTS_REMEMBERED_MAX:
                self._facts.popitem(last=False)
        return verdict

    # --- certificates ---------------------------------------------------------------------------

    def _wait(
        self,
        peer: NodeId,
        frame: Message,
        key_ids: set[bytes],
        size: int,
        now: float,
        result: Admitted,
    ) -> None:
        link = self._links.get(peer)
        if link is None:
            return
        if len(link.waiting) >= WAITING_MAX or link.waiting_bytes + size > WAITING_BYTES_MAX:
            # The bundle is not marked as seen, so an IHAVE on another link will trigger a fetch.
            self.counters.gate_wait_refused += 1
            return
        self.counters.gate_waited += 1
        link.waiting.append(_Waiting(now + WAITING_S, frame, frozenset(key_ids), size))
        link.waiting_bytes += size
        self._waiting[peer] = None
        for key_id in [key for key, retry_at in link.asked.items() if retry_at <= now]:
            del link.asked[key_id]
        unrequested = [key for key in sorted(key_ids) if key not in link.asked]
        capacity = WANTED_MAX - len(link.asked)
        requested = tuple(unrequested[: max(0, capacity)])
        if requested:
            link.asked.update(dict.fromkeys(requested, now + ASK_AGAIN_S))
            self.counters.gate_certificates_asked += len(requested)
            result.replies.append(CertificatesWanted(requested))

    def _serve(
        self, peer: NodeId, key_ids: tuple[bytes, ...], now: float, result: Admitted
    ) -> None:
        link = self._links.get(peer)
        if link is None:
            return
        chains: list[tuple[bytes, ...]] = []
        remaining = CERTIFICATES_BYTES_MAX - 16
        for key_id in dict.fromkeys(key_ids):
            chain = self._verifier.chain(key_id)
            if chain is None or not link.served.take(now):
                continue
            size = 4 + sum(len(der) + 4 for der in chain)
            if size > remaining:
                result.replies.append(Certificates(tuple(chains)))
                chains, remaining = [], CERTIFICATES_BYTES_MAX - 16
            chains.append(chain)
            remaining -= size
            self.counters.gate_certificates_served += 1
        if chains:
            result.replies.append(Certificates(tuple(chains)))

    def _on_certificates(
        self, peer: NodeId, chains: tuple[tuple[bytes, ...], ...], now: float, result: Admitted
    ) -> None:
        link = self._links.get(peer)
        if link is None or not link.asked:
            return
        added = False
        for chain in chains:
            # Ignore unsolicited chains, because each would cost a validation.
            if link.asked.pop(key_id_of(chain[0]), None) is None:
                continue
            result.checked += 2
            if self._verifier.offer(chain, now):
                added = True
            else:
                self.counters.gate_certificates_refused += 1
        if not added:
            return
        pending, link.waiting = link.waiting, []
        link.waiting_bytes = 0
        self._waiting.pop(peer, None)
        for entry in pending:
            if any(self._verifier.chain(key_id) is None for key_id in entry.key_ids):
                link.waiting.append(entry)
                link.waiting_bytes += entry.size
                self._waiting[peer] = None
                continue
            released = self.admit(peer, entry.message, now)
            result.messages += released.messages
            result.checked += released.checked
            result.replies += released.replies
            result.refusals += released.refusals
